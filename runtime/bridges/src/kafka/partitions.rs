//! Partitions of a topic that Kafka stores. Its consumer groups share them out.
//!
//! A thread of its own polls the client, because that blocks. When another process should get
//! partitions, the client waits until this process has released them.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::Message as _;
use rdkafka::{Offset, TopicPartitionList};
use tidings_types::offset;
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, info};

use super::buffer::{Batch, Buffer};
use super::changes::{Change, Changes, log_refused};
use super::{
    CONSUMER, HEADERS, REQUEST_TIMEOUT, Reports, client_config, create_topic, subscribe,
    to_message, unreachable,
};
use crate::broker::{BrokerError, wall_ms};
use crate::message::HeaderStyle;
use crate::topics::feed::{Copier, Feed, HAND_OVER_MAX, PartitionReader};
use crate::topics::partitions::OPEN_EVENTS_MAX;

const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// A process that was suspended for longer may have lost its partitions: the broker waits twice as long.
const SUSPENDED_MAX: Duration = Duration::from_secs(3);

/// Size of the unsettled events of all partitions. More are not read.
const OPEN_BYTES_MAX: usize = 1 << 30;
/// How long polling stops for lack of room before the partitions are paused. Rebalances wait meanwhile.
const PAUSE_AFTER: Duration = Duration::from_millis(300);
const FULL_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// How long the group coordinator may take to answer a new member. After that, a new client joins: a
/// coordinator that lost a member at the wrong moment can wait for it for ever.
const JOIN_MAX: Duration = Duration::from_secs(10);

/// Reads partitions of a topic.
pub(crate) struct KafkaPartitions;

impl PartitionReader for KafkaPartitions {
    const HEADERS: HeaderStyle = HEADERS;
    const SEPARATOR: char = '.';
    /// A position acknowledges all events before it.
    type Receipt = ();

    async fn run(copier: Copier<Self>) -> Result<(), BrokerError> {
        let feed = Arc::clone(&copier.feed);
        feed.partitions().set_window(OPEN_EVENTS_MAX, OPEN_BYTES_MAX);
        let bridge = &feed.bridge;
        for topic in [&bridge.config.read, &feed.dead_letters] {
            create_topic(bridge, topic).await?;
        }
        let mut config = client_config(&bridge.config, &CONSUMER);
        config.set("group.id", copier.consumer());
        let changes = Changes::new(Reports::new(bridge));
        let consumer = subscribe(&config, changes, &bridge.config.read)?;
        let (batches, mut to_store) = mpsc::channel::<Batch>(1);
        let (ending, ended) = oneshot::channel();
        let poll = {
            let feed = Arc::clone(&feed);
            move || {
                let mut poller = Poller::new(consumer, &feed, batches);
                let result = poller.run();
                poller.close();
                // The receiver is gone if the node stops.
                let _ = ending.send(result);
            }
        };
        let thread = thread::Builder::new().name(format!("feed {}", bridge.name)).spawn(poll);
        thread.map_err(|error| BrokerError::Unreachable(error.to_string()))?;
        while let Some(batch) = to_store.recv().await {
            for (session, messages) in batch {
                copier.store(session, messages).await?;
            }
        }
        ended
            .await
            .unwrap_or_else(|_| Err(BrokerError::Unreachable("the thread has died".to_owned())))
    }
}

/// Polls the client of one topic.
struct Poller<'a> {
    consumer: BaseConsumer<Changes>,
    feed: &'a Feed<KafkaPartitions>,
    batches: mpsc::Sender<Batch>,
    /// Messages that were read, and not yet taken by the task that stores them.
    buffer: Buffer,
    /// When the buffer or a partition became full.
    full_since: Option<Instant>,
    is_paused: bool,
    /// Partitions that another process should get, and since when.
    leaving: Option<(TopicPartitionList, Instant)>,
    /// The consumer gives all partitions back, and leaves the group.
    is_ending: bool,
    /// When the consumer polled last.
    polled: Instant,
    /// Since when the consumer waits to join the group; `None` if it is a member.
    joining: Option<Instant>,
}

impl<'a> Poller<'a> {
    fn new(
        consumer: BaseConsumer<Changes>,
        feed: &'a Feed<KafkaPartitions>,
        batches: mpsc::Sender<Batch>,
    ) -> Self {
        let polled = Instant::now();
        Self {
            consumer,
            feed,
            batches,
            buffer: Buffer::default(),
            full_since: None,
            is_paused: false,
            leaving: None,
            is_ending: false,
            polled,
            joining: Some(polled),
        }
    }

    /// Returns once the feed is not wanted any more and nothing is left to finish.
    fn run(&mut self) -> Result<(), BrokerError> {
        // Without its task, another consumer reads the partitions.
        while !self.batches.is_closed() {
            self.extend()?;
            for change in self.consumer.context().take() {
                self.joining = None;
                self.change(change)?;
            }
            if self.joining.is_some_and(|since| JOIN_MAX < since.elapsed()) {
                return Err(BrokerError::Unreachable(
                    "the consumer group does not answer".to_owned(),
                ));
            }
            if !self.is_ending && !self.feed.is_wanted() {
                self.is_ending = true;
                let owned = self.consumer.assignment().map_err(unreachable)?;
                self.leave(owned);
            }
            self.release()?;
            if self.is_ending && self.leaving.is_none() {
                break;
            }
            self.store_positions();
            self.poll_if_room()?;
            if !self.buffer.is_empty()
                && let Ok(place) = self.batches.try_reserve()
            {
                place.send(self.buffer.take());
            }
        }
        Ok(())
    }

    /// This process owns its partitions for a while longer.
    fn extend(&mut self) -> Result<(), BrokerError> {
        let now = Instant::now();
        if SUSPENDED_MAX < now.duration_since(mem::replace(&mut self.polled, now)) {
            return Err(BrokerError::Unreachable("this process was suspended".to_owned()));
        }
        let mut partitions = self.feed.partitions();
        let owned: Vec<_> = partitions.owned().collect();
        for partition in owned {
            partitions.extend(partition, now + SUSPENDED_MAX);
            if partitions.is_interrupted(partition) {
                return Err(BrokerError::Unreachable("this process was suspended".to_owned()));
            }
        }
        Ok(())
    }

    fn change(&mut self, change: Change) -> Result<(), BrokerError> {
        debug!(bridge = self.feed.bridge.name, ?change, "partitions change");
        match change {
            Change::Gained(partitions) => {
                let has_start = if self.feed.starts_at_end { self.commit_ends() } else { Ok(()) };
                // Also after an error: a client that waits for an answer cannot be closed.
                self.consumer.incremental_assign(&partitions).map_err(unreachable)?;
                has_start?;
                for partition in numbers(&partitions) {
                    let Some(session) = self.feed.gain(partition, self.polled + SUSPENDED_MAX)
                    else {
                        return Err(BrokerError::Unreachable("the group was left".to_owned()));
                    };
                    self.buffer.start_session(partition, session);
                }
                // The client keeps partitions paused when it gets other partitions.
                let owned = self.consumer.assignment().map_err(unreachable)?;
                self.consumer.resume(&owned).map_err(unreachable)?;
                info!(
                    bridge = self.feed.bridge.name,
                    n_partitions = partitions.count(),
                    "partitions gained"
                );
                self.is_paused = false;
            }
            Change::Revoked { partitions, is_lost: true } => {
                numbers(&partitions).for_each(|partition| self.feed.partitions().lose(partition));
                self.leaving = None;
                log_refused(self.consumer.incremental_unassign(&partitions));
            }
            // If the consumer leaves the group, it gives back all partitions anyway.
            Change::Revoked { .. } if self.is_ending => {}
            Change::Revoked { partitions, is_lost: false } => self.leave(partitions),
        }
        Ok(())
    }

    /// Gives a new group its positions: after the newest event of each partition, including
    /// partitions that are empty or belong to other processes. Partitions that are added later are
    /// read from their first event.
    fn commit_ends(&self) -> Result<(), BrokerError> {
        let topic = &self.feed.bridge.config.read;
        let found =
            self.consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT).map_err(unreachable)?;
        let partitions = found.topics().iter().flat_map(|topic| topic.partitions());
        let mut ends = TopicPartitionList::new();
        for partition in partitions {
            ends.add_partition(topic, partition.id());
        }
        let known = self.consumer.committed_offsets(ends.clone(), REQUEST_TIMEOUT);
        let known = known.map_err(unreachable)?;
        if known.elements().iter().any(|partition| partition.offset() != Offset::Invalid) {
            return Ok(());
        }
        for partition in known.elements() {
            let partition = partition.partition();
            let bounds = self.consumer.fetch_watermarks(topic, partition, REQUEST_TIMEOUT);
            let (_, end) = bounds.map_err(unreachable)?;
            ends.set_partition_offset(topic, partition, Offset::Offset(end))
                .map_err(unreachable)?;
        }
        self.consumer.commit(&ends, CommitMode::Sync).map_err(unreachable)
    }

    fn leave(&mut self, partitions: TopicPartitionList) {
        numbers(&partitions).for_each(|partition| self.feed.partitions().leave(partition));
        self.leaving = Some((partitions, Instant::now()));
    }

    /// Gives partitions to other processes once everything that was started is committed.
    fn release(&mut self) -> Result<(), BrokerError> {
        let Some((partitions, since)) = &self.leaving else { return Ok(()) };
        let is_late = HAND_OVER_MAX < since.elapsed();
        let is_finished = |partition| self.feed.partitions().is_finished(partition);
        if !is_late && !numbers(partitions).all(is_finished) {
            return Ok(());
        }
        // Releasing commits the positions that were stored last.
        self.store_positions();
        let positions = self.positions(numbers(partitions));
        if 0 < positions.count() {
            let committed = self.consumer.commit(&positions, CommitMode::Sync);
            // The coordinator refuses the commit while members join.
            if let Err(error) = committed
                && !is_late
            {
                debug!(%error, "commit is refused; retrying");
                return Ok(());
            }
        }
        if !self.is_ending {
            self.consumer.incremental_unassign(partitions).map_err(unreachable)?;
        }
        debug!(bridge = self.feed.bridge.name, after = ?since.elapsed(), "partitions released");
        numbers(partitions).for_each(|partition| self.feed.partitions().lose(partition));
        self.leaving = None;
        Ok(())
    }

    /// Stores the positions that the client then commits by itself.
    fn store_positions(&self) {
        let confirmed: Vec<_> = {
            let mut partitions = self.feed.partitions();
            let owned: Vec<_> = partitions.owned().collect();
            let has_new = |it: &u32| !partitions.take_confirmed(*it).is_empty();
            owned.into_iter().filter(has_new).collect()
        };
        if !confirmed.is_empty() {
            log_refused(self.consumer.store_offsets(&self.positions(confirmed.into_iter())));
        }
    }

    fn positions(&self, partitions: impl Iterator<Item = u32>) -> TopicPartitionList {
        let mut positions = TopicPartitionList::new();
        for partition in partitions {
            let position = self.feed.partitions().position(partition);
            if let Some(position) = position {
                let topic = &self.feed.bridge.config.read;
                let offset = Offset::Offset(position.get().cast_signed());
                let added = positions.add_partition_offset(topic, partition.cast_signed(), offset);
                added.expect("it is not negative");
            }
        }
        positions
    }

    fn poll(&mut self) -> Result<(), BrokerError> {
        let mut wait = POLL_TIMEOUT;
        // Polls at least once, because polling also answers the coordinator.
        loop {
            match self.consumer.poll(wait) {
                Some(Ok(message)) => {
                    let offset = offset::Offset::new(message.offset().unsigned_abs());
                    let partition = message.partition().unsigned_abs();
                    self.buffer.push(partition, offset, to_message(&message));
                }
                Some(Err(error)) => self.consumer.context().reports.check_interruption(&error)?,
                None => break,
            }
            if self.buffer.is_full() {
                break;
            }
            wait = Duration::ZERO;
        }
        if !self.buffer.is_empty() {
            self.feed.bridge.status.connected(wall_ms());
        }
        Ok(())
    }

    /// Polls unless too many events are unsettled. Partitions are paused only if that lasts, because a pause
    /// drops prefetched messages, and resuming takes up to a second.
    fn poll_if_room(&mut self) -> Result<(), BrokerError> {
        let percent = if self.is_paused { 50 } else { 100 };
        let is_full = {
            let partitions = self.feed.partitions();
            let open = partitions.owned().map(|it| partitions.n_open(it));
            let n_open = self.buffer.len() + open.sum::<usize>();
            self.consumer.context().reports.n_open.store(n_open, Ordering::Relaxed);
            self.buffer.is_full() || partitions.window_used(percent).is_some()
        };
        self.full_since = is_full.then(|| self.full_since.unwrap_or(self.polled));
        if self.full_since.is_some_and(|since| since.elapsed() < PAUSE_AFTER) {
            #[expect(clippy::disallowed_methods, reason = "the poller has a thread of its own")]
            thread::sleep(FULL_CHECK_INTERVAL);
            return Ok(());
        }
        self.set_paused(is_full)?;
        self.poll()
    }

    fn set_paused(&mut self, is_paused: bool) -> Result<(), BrokerError> {
        if is_paused == self.is_paused {
            return Ok(());
        }
        let owned = self.consumer.assignment().map_err(unreachable)?;
        let changed = match is_paused {
            true => self.consumer.pause(&owned),
            false => self.consumer.resume(&owned),
        };
        self.is_paused = is_paused;
        changed.map_err(unreachable)
    }

    /// The client leaves the group when it is dropped. Before that, it waits until every change is answered.
    fn close(self) {
        let changes = self.consumer.context();
        changes.is_closing.store(true, Ordering::Relaxed);
        for change in changes.take() {
            log_refused(match change {
                Change::Gained(partitions) => self.consumer.incremental_assign(&partitions),
                Change::Revoked { partitions, .. } => {
                    self.consumer.incremental_unassign(&partitions)
                }
            });
        }
        if let Some((partitions, _)) = &self.leaving {
            log_refused(self.consumer.incremental_unassign(partitions));
        }
    }
}

fn numbers(partitions: &TopicPartitionList) -> impl Iterator<Item = u32> {
    let elements = partitions.elements();
    let numbers: Vec<_> = elements.iter().map(|it| it.partition().unsigned_abs()).collect();
    numbers.into_iter()
}
