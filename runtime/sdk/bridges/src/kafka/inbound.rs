//! The commit policy of a bridge: a message is committed once it is stored in the log.
//!
//! Batches come from the member's thread through a bounded channel, and the positions of the stored
//! messages go back.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use rdkafka::consumer::{CommitMode, Consumer};
use tidings_cloudevents::Binding;
use tidings_types::offset::EventPosition;
use tokio::sync::mpsc as async_mpsc;

use super::member::{Member, log_refused};
use super::record::with_timestamp;
use super::{BATCH_MESSAGES, POLL_TIMEOUT, Reports, create_topic};
use crate::broker::{Bridge, BrokerError, Reader};
use crate::message::Message;

/// Less than `session.timeout.ms`: if this process was suspended for longer, another process has
/// its messages.
const READ_AHEAD_MAX: Duration = Duration::from_secs(5);
/// Batches that are read ahead.
const BATCHES_MAX: usize = 2;
const BATCH_BYTES: usize = 1 << 20;

type Batch = Vec<(Message, EventPosition)>;

/// Messages, and when they were read.
type Polled = (Result<Batch, BrokerError>, Instant);

pub(crate) struct KafkaReader {
    batches: async_mpsc::Receiver<Polled>,
    stored: mpsc::Sender<Vec<EventPosition>>,
}

impl Reader for KafkaReader {
    const BINDING: Binding = Binding::KAFKA;
    /// Less than `max.poll.interval.ms`.
    const HOLD_TIME: Duration = Duration::from_secs(20);
    type Receipt = EventPosition;

    async fn connect(bridge: &Bridge, _: bool) -> Result<Self, BrokerError> {
        if bridge.config.create {
            create_topic(bridge, &bridge.config.read).await?;
        }
        let (to_reader, batches) = async_mpsc::channel(BATCHES_MAX);
        let (stored, positions) = mpsc::channel();
        let run = move |member| poll_all(&member, &to_reader, &positions);
        Member::spawn(bridge, &bridge.consumer(), Reports::new(bridge), run)?;
        Ok(Self { batches, stored })
    }

    async fn read(&mut self) -> Result<Batch, BrokerError> {
        match self.batches.recv().await {
            Some((batch, since)) if since.elapsed() < READ_AHEAD_MAX => batch,
            Some(_) => {
                Err(BrokerError::Unreachable("another node may have the messages".to_owned()))
            }
            None => Err(BrokerError::Unreachable("the consumer has ended".to_owned())),
        }
    }

    async fn acknowledge(&mut self, stored: Vec<EventPosition>) -> Result<(), BrokerError> {
        let ended = |_| BrokerError::Unreachable("the consumer has ended".to_owned());
        self.stored.send(stored).map_err(ended)
    }
}

/// Runs until the reader is dropped, or the client cannot recover.
fn poll_all(
    member: &Member<Reports>,
    batches: &async_mpsc::Sender<Polled>,
    stored: &Receiver<Vec<EventPosition>>,
) {
    let mut n_uncommitted = 0;
    loop {
        loop {
            match stored.try_recv() {
                Ok(positions) => {
                    store_positions(member, &positions);
                    n_uncommitted += positions.len();
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return,
            }
        }
        // Auto-commit is asynchronous. This commit blocks while the broker is away, so that prefetched messages
        // are not all stored now and again after the outage. Polling must go on after an error, for rebalances.
        if BATCH_MESSAGES <= n_uncommitted {
            log_refused(member.client.commit_consumer_state(CommitMode::Sync));
            n_uncommitted = 0;
        }
        let batch = poll_batch(member).transpose();
        if let Some(batch) = batch {
            let has_failed = batch.is_err();
            if batches.blocking_send((batch, Instant::now())).is_err() || has_failed {
                // The client commits them when it ends.
                stored.try_iter().for_each(|positions| store_positions(member, &positions));
                return;
            }
        }
    }
}

/// All messages that have arrived; `None` if there are none for a moment.
fn poll_batch(member: &Member<Reports>) -> Result<Option<Batch>, BrokerError> {
    let (mut batch, mut n_bytes) = (Batch::new(), 0);
    member.poll(POLL_TIMEOUT, |position, message| {
        member.reports().n_open.fetch_add(1, Ordering::Relaxed);
        n_bytes += message.payload.len();
        batch.push((with_timestamp(message), position));
        batch.len() < BATCH_MESSAGES && n_bytes < BATCH_BYTES
    })?;
    if !batch.is_empty() {
        member.reports().last_error().clear();
    }
    Ok(Some(batch).filter(|batch| !batch.is_empty()))
}

fn store_positions(member: &Member<Reports>, stored: &[EventPosition]) {
    member.reports().n_open.fetch_sub(stored.len(), Ordering::Relaxed);
    // A later position in the same partition replaces the earlier one.
    let next: BTreeMap<_, _> = stored.iter().map(|it| (it.partition, it.offset.next())).collect();
    member.store_positions(
        next.into_iter().map(|(partition, offset)| EventPosition { partition, offset }),
    );
}
