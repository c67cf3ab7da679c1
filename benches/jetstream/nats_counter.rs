//! A counter for each key in the key-value store of JetStream, which a consumer updates with compare-and-set.
//!
//! It is as fast as we could make it while a redelivered message still counts once. It takes up to 2,000
//! messages at a time, writes each of their keys once and all keys concurrently, and acknowledges them with
//! one message.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};

use async_nats::jetstream::consumer::{AckPolicy, pull};
use async_nats::jetstream::kv::{self, Store, UpdateErrorKind};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::Result;

use crate::at_nats::{STREAM, connect, retry};
use crate::client::{Load, next_question};

const BATCH_MAX: usize = 2_000;

/// The value of a key, and the revision at which the store has it.
#[derive(Clone, Copy, Default)]
struct Counter {
    revision: u64,
    n_events: u64,
    /// The sequence number of the last message that was counted.
    last_sequence: u64,
}

struct Counters {
    store: Store,
    /// Saves the read before each write. That works only while one process gets all events of a key.
    cache: Option<Mutex<HashMap<u32, Counter>>>,
}

/// Prints the time at which all events are counted. Answers the next question with the sum of the counters.
pub(crate) async fn count(servers: &str, load: Load, has_cache: bool) -> Result<()> {
    let context = connect(servers).await?;
    let bucket = "counters".to_owned();
    let num_replicas = servers.split(',').count();
    let config = kv::Config { bucket, history: 1, num_replicas, ..Default::default() };
    let store = retry(async || Ok(context.create_key_value(config.clone()).await?)).await?;
    let counters = Counters { store, cache: has_cache.then(Mutex::default) };
    let config = pull::Config {
        durable_name: Some("counter".to_owned()),
        ack_policy: AckPolicy::All,
        max_ack_pending: 10_000,
        ..Default::default()
    };
    let consumer =
        retry(async || Ok(context.create_consumer_on_stream(config.clone(), STREAM).await?))
            .await?;
    let messages = consumer.stream().max_messages_per_batch(2 * BATCH_MAX).messages().await?;
    let mut batches = messages.ready_chunks(BATCH_MAX);
    let mut last_sequence = 0;
    println!("ready");
    while last_sequence < u64::from(load.n_events) {
        let batch = batches.next().await.ok_or("the consumer has ended")?;
        let batch = batch.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut by_key = HashMap::<u32, Vec<u64>>::new();
        for message in &batch {
            let key = u32::from_le_bytes(*message.payload.last_chunk().ok_or("a foreign message")?);
            last_sequence = message.info()?.stream_sequence;
            by_key.entry(key).or_default().push(last_sequence);
        }
        try_join_all(by_key.iter().map(|(key, sequences)| counters.add(*key, sequences))).await?;
        batch.last().ok_or("an empty batch")?.ack().await?;
    }
    println!("{}", now_us());
    next_question().await?;
    let all = stream::iter(0..load.n_keys).map(|key| counters.read(key)).buffer_unordered(500);
    let all: Vec<Counter> = all.try_collect().await?;
    println!("{}", all.iter().map(|counter| counter.n_events).sum::<u64>());
    Ok(())
}

impl Counters {
    /// Counts the messages with these ascending sequence numbers, unless they were counted before.
    async fn add(&self, key: u32, sequences: &[u64]) -> Result<()> {
        let mut cached = self.cache().map(|cache| cache.get(&key).copied().unwrap_or_default());
        loop {
            let old = match cached.take() {
                Some(counter) => counter,
                None => self.read(key).await?,
            };
            let new = sequences.iter().filter(|sequence| **sequence > old.last_sequence);
            let Some(&last_sequence) = new.clone().next_back() else { return Ok(()) };
            let n_events = old.n_events + new.count() as u64;
            let value = [n_events, last_sequence].map(u64::to_le_bytes).concat();
            match self.store.update(key.to_string(), value.into(), old.revision).await {
                Ok(revision) => {
                    if let Some(mut cache) = self.cache() {
                        cache.insert(key, Counter { revision, n_events, last_sequence });
                    }
                    return Ok(());
                }
                // A replica that is behind has answered the read.
                Err(error) if error.kind() == UpdateErrorKind::WrongLastRevision => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn read(&self, key: u32) -> Result<Counter> {
        let Some(entry) = self.store.entry(key.to_string()).await? else {
            return Ok(Counter::default());
        };
        let parts = entry.value.first_chunk().zip(entry.value.last_chunk());
        let (n_events, last_sequence) = parts.ok_or("a foreign value")?;
        let [n_events, last_sequence] = [*n_events, *last_sequence].map(u64::from_le_bytes);
        Ok(Counter { revision: entry.revision, n_events, last_sequence })
    }

    fn cache(&self) -> Option<MutexGuard<'_, HashMap<u32, Counter>>> {
        self.cache.as_ref().map(|cache| cache.lock().expect("nothing panics here"))
    }
}
