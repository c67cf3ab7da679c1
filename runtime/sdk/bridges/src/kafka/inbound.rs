//! The commit policy of a bridge: a message is committed once it is stored in the log.
//!
//! Batches come from the member's thread through a bounded channel, and the positions of the stored
//! messages go back.

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::{Duration, Instant};

use tidings_cloudevents::Binding;
use tidings_types::offset::EventPosition;
use tokio::sync::{mpsc as async_mpsc, oneshot};

use super::assignment::FixedConsumer;
use super::member::{Member, STORE_INTERVAL, log_refused, spawn};
use super::record::with_timestamp;
use super::{BATCH_MESSAGES, POLL_TIMEOUT, Reports, topic};
use crate::broker::{Bridge, BrokerError, Reader, Resume};
use crate::message::Message;
use crate::source_offsets::Extent;

/// How long messages that were read ahead stay usable. It is less than `session.timeout.ms`: if this process was
/// suspended for longer, another process has its messages.
const READ_AHEAD_MAX: Duration = Duration::from_secs(5);
/// Batches that are read ahead.
const BATCHES_MAX: usize = 2;
const BATCH_BYTES: usize = 1 << 20;
/// How often a consumer with fixed partitions looks for new partitions.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// How long such a consumer waits for a message. It has no group that must get an answer, and its commits can wait.
const FIXED_POLL_TIMEOUT: Duration = Duration::from_millis(500);

type Batch = Vec<Message>;

/// Messages, and when they were read.
struct Polled {
    batch: Result<Batch, BrokerError>,
    read_at: Instant,
    /// How far the partitions were read before these messages, including the offsets that no reader gets.
    extents: Vec<Extent>,
}

impl Polled {
    fn new(batch: Result<Batch, BrokerError>) -> Self {
        Self { batch, read_at: Instant::now(), extents: Vec::new() }
    }
}

pub(crate) struct KafkaReader {
    batches: async_mpsc::Receiver<Polled>,
    stored: mpsc::Sender<Vec<EventPosition>>,
    /// Whether it reads for a cell. The events of a cell never return to Kafka, so they need no header with their
    /// timestamp.
    is_cell: bool,
    read_ahead_max: Duration,
    /// Those of the last read.
    extents: Vec<Extent>,
}

impl Reader for KafkaReader {
    const BINDING: Binding = Binding::KAFKA;
    /// A time that is less than `max.poll.interval.ms`.
    const HOLD_TIME: Duration = Duration::from_secs(20);
    type Receipt = EventPosition;

    async fn connect(
        bridge: &Bridge,
        resume: Option<Resume<'_>>,
        _: bool,
    ) -> Result<Self, BrokerError> {
        let settings = topic::prepare(bridge, &bridge.config.read).await?;
        let (to_reader, batches) = async_mpsc::channel(BATCHES_MAX);
        let (stored, positions) = mpsc::channel();
        let is_cell = bridge.cell.is_some();
        let extents = Vec::new();
        let Some(Resume { source_offsets, partitions }) = resume else {
            let group = bridge.consumer();
            let member = Member::join(bridge, &group, Reports::new(bridge, Some(&group)))?;
            spawn(bridge, move || poll_all(&member, None, &to_reader, &positions))?;
            return Ok(Self { batches, stored, is_cell, read_ahead_max: READ_AHEAD_MAX, extents });
        };
        let (to_task, survey) = oneshot::channel();
        let (to_thread, starts) = oneshot::channel();
        let consumer = FixedConsumer::new(bridge, partitions)?;
        let trails = source_offsets.trails();
        // A send fails only if the other side has given up.
        spawn(bridge, move || {
            let _ = to_task.send(consumer.survey(&trails));
            let Ok((starts, n_partitions)) = starts.blocking_recv() else { return };
            match consumer.assign(starts) {
                Ok(()) => poll_all(&consumer.member, Some(n_partitions), &to_reader, &positions),
                Err(error) => _ = to_reader.blocking_send(Polled::new(Err(error))),
            }
        })?;
        let survey = survey.await.map_err(|_| ended())??;
        to_thread
            .send((survey.starts(bridge, &settings, source_offsets)?, survey.n_partitions))
            .map_err(|_| ended())?;
        Ok(Self { batches, stored, is_cell, read_ahead_max: Duration::MAX, extents })
    }

    fn keeps_messages(&self) -> bool {
        true
    }

    async fn read(&mut self) -> Result<Vec<(Message, EventPosition)>, BrokerError> {
        let is_cell = self.is_cell;
        let with_receipt = |message: Message| {
            let at = message.at;
            (if is_cell { message } else { with_timestamp(message) }, at)
        };
        match self.batches.recv().await {
            Some(Polled { batch, read_at, extents }) if read_at.elapsed() < self.read_ahead_max => {
                self.extents = extents;
                Ok(batch?.into_iter().map(with_receipt).collect())
            }
            Some(_) => {
                Err(BrokerError::Unreachable("another node may have the messages".to_owned()))
            }
            None => Err(ended()),
        }
    }

    async fn extents(&mut self) -> Result<Vec<Extent>, BrokerError> {
        Ok(mem::take(&mut self.extents))
    }

    async fn acknowledge(&mut self, stored: Vec<EventPosition>) -> Result<(), BrokerError> {
        self.stored.send(stored).map_err(|_| ended())
    }
}

fn ended() -> BrokerError {
    BrokerError::Unreachable("the consumer has ended".to_owned())
}

/// Runs until the reader is dropped, or the client cannot recover. A consumer with fixed partitions also ends when
/// the topic no longer has `n_partitions`.
fn poll_all(
    member: &Member<Reports>,
    n_partitions: Option<usize>,
    batches: &async_mpsc::Sender<Polled>,
    stored: &Receiver<Vec<EventPosition>>,
) {
    let wait = if n_partitions.is_some() { FIXED_POLL_TIMEOUT } else { POLL_TIMEOUT };
    let mut n_uncommitted = 0;
    let mut counted = Instant::now();
    let mut passed_gaps = Instant::now();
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
        if n_uncommitted >= BATCH_MESSAGES && n_partitions.is_none() {
            log_refused(member.commit());
            n_uncommitted = 0;
        }
        let mut has_other_partitions = false;
        if let Some(known) = n_partitions.filter(|_| counted.elapsed() >= COUNT_INTERVAL) {
            has_other_partitions = member.n_partitions().is_ok_and(|found| found != known);
            counted = Instant::now();
        }
        let polled = if has_other_partitions {
            let reason = format!("the number of partitions of {} has changed", member.topic);
            Some(Polled::new(Err(BrokerError::Unreachable(reason))))
        } else if passed_gaps.elapsed() >= STORE_INTERVAL {
            passed_gaps = Instant::now();
            store_positions(member, &[]);
            n_partitions.map(|_| drained(member))
        } else {
            poll_batch(member, wait).transpose().map(Polled::new)
        };
        if let Some(polled) = polled {
            let has_failed = polled.batch.is_err();
            if batches.blocking_send(polled).is_err() || has_failed {
                // The client commits them when it ends.
                stored.try_iter().for_each(|positions| store_positions(member, &positions));
                return;
            }
        }
    }
}

/// Tells the source offsets that nothing is lost when retention deletes the markers and the aborted messages that follow the
/// last message.
fn drained(member: &Member<Reports>) -> Polled {
    let extent = |EventPosition { partition, offset }| Extent {
        partition,
        end: offset.get(),
        is_drained: true,
        ..Extent::default()
    };
    let extents = member.polled().unwrap_or_default().into_iter().map(extent).collect();
    Polled { extents, ..Polled::new(Ok(Batch::new())) }
}

/// All messages that have arrived; `None` if there are none for a moment.
fn poll_batch(member: &Member<Reports>, wait: Duration) -> Result<Option<Batch>, BrokerError> {
    let mut batch = Batch::new();
    let mut n_bytes = 0;
    member.poll(wait, |message| {
        member.reports().n_open.fetch_add(1, Ordering::Relaxed);
        n_bytes += message.n_bytes();
        batch.push(message);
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
