//! Reads the channels of cells at Kafka.
//!
//! One consumer fetches many channels together, so idle channels cost one request. Each has its own queue in the client,
//! which stops fetching only that partition while its reader is slow. A consumer can read a partition only once, so a
//! second reader of a channel gets a further consumer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};
use tidings_cells::broker::{BrokerFailure, ChannelReader, StoredMessage};
use tidings_config::config::CellConfig;
use tokio::sync::{Notify, watch};

use super::incidents::{Incidents, Place};
use super::member::log_refused;
use super::{FETCH_BYTES, PARTITION_FETCH_BYTES, client_config, unreachable};
use crate::broker::BrokerError;

const CONSUMER: [(&str, &str); 10] = [
    FETCH_BYTES,
    PARTITION_FETCH_BYTES,
    ("check.crcs", "true"),
    // A new reader has to wait until the open request ends, and an idle cell makes a request this often.
    ("fetch.wait.max.ms", "250"),
    ("fetch.error.backoff.ms", "100"),
    // For each partition.
    ("queued.max.messages.kbytes", "512"),
    ("fetch.queue.backoff.ms", "10"),
    ("socket.nagle.disable", "true"),
    ("reconnect.backoff.max.ms", "1000"),
    ("statistics.interval.ms", "2000"),
];
/// These settings override those of the user.
const WITHOUT_POSITIONS: [(&str, &str); 4] = [
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("enable.partition.eof", "false"),
    ("auto.offset.reset", "error"),
];
/// How often the thread of a consumer looks whether anybody needs the consumer.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(1);

/// The consumers of a cell.
pub(super) struct Consumers {
    config: ClientConfig,
    n_incidents: Arc<AtomicU64>,
    all: Mutex<Vec<Arc<SharedConsumer>>>,
}

struct SharedConsumer {
    client: Arc<BaseConsumer<Incidents>>,
    /// The partitions that have a reader.
    taken: Mutex<BTreeSet<Place>>,
}

impl Consumers {
    pub(super) fn new(cell: &CellConfig, n_incidents: Arc<AtomicU64>) -> Self {
        let mut config = client_config(&cell.connection, &CONSUMER);
        for (name, value) in WITHOUT_POSITIONS {
            config.set(name, value);
        }
        // The client assigns no partitions without the name of a group. It neither joins it nor commits for it.
        config.set("group.id", format!("{}.channels", cell.name));
        Self { config, n_incidents, all: Mutex::default() }
    }

    /// Begins to read a partition at an offset that it has. It does not wait for the broker.
    pub(super) fn open(
        &self,
        place: Place,
        from: u64,
        end: u64,
    ) -> Result<KafkaChannel, BrokerError> {
        let lease = self.lease(place)?;
        let Lease { consumer, place } = &lease;
        let client = &consumer.client;
        let queue = client.split_partition_queue(&place.topic, place.partition);
        let no_queue = || BrokerError::Unreachable(format!("topic {} has no queue", place.topic));
        let mut queue = queue.ok_or_else(no_queue)?;
        let arrived = Arc::new(Notify::new());
        let to_reader = Arc::clone(&arrived);
        queue.set_nonempty_callback(move || to_reader.notify_one());
        let cut_off = client.context().cut_off();
        let mut start = TopicPartitionList::new();
        let offset = Offset::Offset(from.cast_signed());
        start.add_partition_offset(&place.topic, place.partition, offset).map_err(unreachable)?;
        client.incremental_assign(&start).map_err(unreachable)?;
        Ok(KafkaChannel { queue, arrived, cut_off, end, lease })
    }

    /// Takes a partition in the first consumer that does not read it.
    fn lease(&self, place: Place) -> Result<Lease, BrokerError> {
        let mut all = self.all.lock();
        let free = all.iter().find(|it| !it.taken.lock().contains(&place)).cloned();
        let consumer = match free {
            Some(consumer) => consumer,
            None => {
                let consumer = Arc::new(self.start_consumer()?);
                all.push(Arc::clone(&consumer));
                consumer
            }
        };
        consumer.taken.lock().insert(place.clone());
        all.retain(|it| !it.taken.lock().is_empty());
        Ok(Lease { consumer, place })
    }

    fn start_consumer(&self) -> Result<SharedConsumer, BrokerError> {
        let incidents = Incidents::new(Arc::clone(&self.n_incidents));
        let client = self.config.create_with_context(incidents).map_err(unreachable)?;
        let client: Arc<BaseConsumer<Incidents>> = Arc::new(client);
        let polled = Arc::clone(&client);
        // Polling brings only reports, which go to `Incidents`. The thread also closes the client, because that blocks.
        let take_reports = move || {
            while Arc::strong_count(&polled) > 1 {
                let _ = polled.poll(REPORTS_TIMEOUT);
            }
        };
        let started = thread::Builder::new().name("cell reports".to_owned()).spawn(take_reports);
        started.map_err(|error| BrokerError::Unreachable(error.to_string()))?;
        Ok(SharedConsumer { client, taken: Mutex::default() })
    }
}

/// The right to read a partition with a consumer.
struct Lease {
    consumer: Arc<SharedConsumer>,
    place: Place,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut list = TopicPartitionList::new();
        list.add_partition(&self.place.topic, self.place.partition);
        // This waits only for a thread of the client.
        log_refused(self.consumer.client.incremental_unassign(&list));
        self.consumer.taken.lock().remove(&self.place);
    }
}

pub(super) struct KafkaChannel {
    queue: PartitionQueue<Incidents>,
    arrived: Arc<Notify>,
    cut_off: watch::Receiver<BTreeSet<Place>>,
    /// The end of the partition when the reader was opened.
    end: u64,
    /// It is dropped after the queue, whose end would otherwise remove the callback of the next reader.
    lease: Lease,
}

impl ChannelReader for KafkaChannel {
    fn next(&mut self) -> BoxFuture<'_, Result<StoredMessage, BrokerFailure>> {
        Box::pin(async move {
            loop {
                if let Some(message) = self.take_message()? {
                    return Ok(message);
                }
                tokio::select! {
                    biased;
                    () = self.arrived.notified() => {}
                    Ok(()) = self.cut_off.changed() => self.check_leader()?,
                }
            }
        })
    }
}

impl KafkaChannel {
    fn take_message(&self) -> Result<Option<StoredMessage>, BrokerError> {
        let Lease { consumer, place } = &self.lease;
        let incidents = consumer.client.context();
        let Some(polled) = self.queue.poll(Duration::ZERO) else { return Ok(None) };
        let message = polled.map_err(|error| {
            incidents.count();
            incidents.describe(&place.topic, &error)
        })?;
        let offset = message.offset().unsigned_abs();
        Ok(Some(StoredMessage {
            offset,
            stored_ms: message.timestamp().to_millis().unwrap_or_default().unsigned_abs(),
            bytes: Bytes::copy_from_slice(message.payload().unwrap_or_default()),
            n_pending: self.end.max(incidents.end_of(place)).saturating_sub(offset + 1),
        }))
    }

    fn check_leader(&self) -> Result<(), BrokerFailure> {
        let place @ Place { topic, partition } = &self.lease.place;
        if self.cut_off.borrow().contains(place) {
            let reason = format!("partition {partition} of {topic} has no leader that answers");
            return Err(BrokerFailure(reason));
        }
        Ok(())
    }
}
