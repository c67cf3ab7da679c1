//! The commit policy of a topic that Kafka stores: an event is committed once it is handled.
//!
//! Kafka's consumer groups share out the partitions. When another process should get some of them, the
//! client waits until this process has released them.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use tidings_types::offset::EventPosition;
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, info, warn};

use super::buffer::{Batch, Buffer};
use super::changes::{Change, Changes};
use super::inbound::KafkaReader;
use super::member::{Member, STORE_INTERVAL, log_refused, spawn};
use super::{REQUEST_TIMEOUT, Reports, backlog, topic, unreachable};
use crate::broker::{Bridge, BrokerError};
use crate::topics::feed::{Copier, Feed, Rebalancing};
use crate::topics::hand_over::HandOver;
use crate::topics::partitions::OPEN_EVENTS_MAX;

const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// The longest time between two polls. A process that was suspended for longer may have lost its partitions: the broker
/// waits twice as long.
const SUSPENDED_MAX: Duration = Duration::from_secs(3);

/// Size of the unsettled events of all partitions. More are not read.
const OPEN_BYTES_MAX: usize = 1 << 30;
/// How long polling stops for lack of capacity before the partitions are paused. Rebalances wait meanwhile.
const PAUSE_AFTER: Duration = Duration::from_millis(300);
const FULL_CHECK_INTERVAL: Duration = Duration::from_millis(2);

impl Rebalancing for KafkaReader {
    const SEPARATOR: char = '.';

    async fn run(copier: Copier<Self>) -> Result<(), BrokerError> {
        let feed = Arc::clone(&copier.feed);
        feed.partitions().set_window(OPEN_EVENTS_MAX, OPEN_BYTES_MAX);
        let bridge = &feed.bridge;
        topic::prepare(bridge, &bridge.config.read).await?;
        // The bridge of the dead letters tries again with the first of them. Other events need not wait.
        let dead_letters = &*feed.dead_letters;
        if let Err(error) = topic::prepare(dead_letters, &dead_letters.config.write).await {
            warn!(bridge = dead_letters.name, %error, "cannot create the topic for dead letters");
        }
        let (batches, mut to_store) = mpsc::channel::<Batch>(1);
        let (ending, ended) = oneshot::channel();
        let poll = {
            let feed = Arc::clone(&feed);
            move |member| {
                let mut poller = Poller::new(member, &feed, batches);
                let result = poller.run();
                poller.close();
                // The receiver is gone if the node stops.
                let _ = ending.send(result);
            }
        };
        let group = copier.consumer();
        let member =
            Member::join(bridge, &group, Changes::new(Reports::new(bridge, Some(&group))))?;
        spawn(bridge, move || poll(member))?;
        while let Some(batch) = to_store.recv().await {
            for (session, messages) in batch {
                copier.store(session, messages).await?;
            }
        }
        ended
            .await
            .unwrap_or_else(|_| Err(BrokerError::Unreachable("the thread has panicked".to_owned())))
    }

    async fn wait_for_backlog(bridge: &Bridge, consumer: &str) -> Result<(), BrokerError> {
        backlog::wait(bridge, consumer).await
    }
}

/// Polls the client of one topic.
struct Poller<'a> {
    member: Member<Changes>,
    feed: &'a Feed<KafkaReader>,
    batches: mpsc::Sender<Batch>,
    /// Messages that were read, and not yet taken by the task that stores them.
    buffer: Buffer,
    /// When the buffer or a partition became full.
    full_since: Option<Instant>,
    is_paused: bool,
    /// Whether the last check has found too many unsettled events.
    is_window_full: bool,
    /// Partitions that another process should get.
    leaving: Option<(TopicPartitionList, HandOver)>,
    /// Whether the consumer gives all partitions back, and leaves the group.
    is_ending: bool,
    /// When the consumer polled last.
    polled: Instant,
    /// When the consumer stored its positions last.
    stored: Instant,
}

impl<'a> Poller<'a> {
    fn new(
        member: Member<Changes>,
        feed: &'a Feed<KafkaReader>,
        batches: mpsc::Sender<Batch>,
    ) -> Self {
        let polled = Instant::now();
        Self {
            member,
            feed,
            batches,
            buffer: Buffer::default(),
            full_since: None,
            is_paused: false,
            is_window_full: false,
            leaving: None,
            is_ending: false,
            polled,
            stored: polled,
        }
    }

    /// Polls the client. Returns once the feed is not wanted any more and nothing is left to finish.
    fn run(&mut self) -> Result<(), BrokerError> {
        // Without its task, another consumer reads the partitions.
        while !self.batches.is_closed() {
            self.extend()?;
            for change in self.member.client.context().take() {
                self.change(change)?;
            }
            if !self.is_ending && !self.feed.is_wanted() {
                self.is_ending = true;
                let owned = self.member.client.assignment().map_err(unreachable)?;
                self.leave(owned);
            }
            self.release()?;
            if self.is_ending && self.leaving.is_none() {
                break;
            }
            self.store_positions();
            self.poll_if_capacity()?;
            if !self.buffer.is_empty()
                && let Ok(place) = self.batches.try_reserve()
            {
                place.send(self.buffer.take());
            }
        }
        Ok(())
    }

    /// Extends the time for which this process owns its partitions.
    fn extend(&mut self) -> Result<(), BrokerError> {
        let now = Instant::now();
        if now.duration_since(mem::replace(&mut self.polled, now)) > SUSPENDED_MAX {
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
                self.member.client.incremental_assign(&partitions).map_err(unreachable)?;
                has_start?;
                for partition in numbers(&partitions) {
                    let Some(session) = self.feed.gain(partition, self.polled + SUSPENDED_MAX)
                    else {
                        return Err(BrokerError::Unreachable("the group was left".to_owned()));
                    };
                    self.buffer.start_session(partition, session);
                }
                // The client keeps partitions paused when it gets other partitions.
                let owned = self.member.client.assignment().map_err(unreachable)?;
                self.member.client.resume(&owned).map_err(unreachable)?;
                self.member.start(&partitions).map_err(|error| self.member.failure(&error))?;
                info!(
                    bridge = self.feed.bridge.name,
                    n_partitions = partitions.count(),
                    "partitions gained"
                );
                self.is_paused = false;
            }
            Change::Revoked { partitions, is_lost: true } => {
                numbers(&partitions).for_each(|partition| self.feed.partitions().lose(partition));
                self.feed.note_interruption();
                self.leaving = None;
                log_refused(self.member.client.incremental_unassign(&partitions));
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
            self.member.client.fetch_metadata(Some(topic), REQUEST_TIMEOUT).map_err(unreachable)?;
        let partitions = found.topics().iter().flat_map(|topic| topic.partitions());
        let mut ends = TopicPartitionList::new();
        for partition in partitions {
            ends.add_partition(topic, partition.id());
        }
        let known = self.member.client.committed_offsets(ends.clone(), REQUEST_TIMEOUT);
        let known = known.map_err(unreachable)?;
        if known.elements().iter().any(|partition| partition.offset() != Offset::Invalid) {
            return Ok(());
        }
        for partition in known.elements() {
            let partition = partition.partition();
            let bounds = self.member.client.fetch_watermarks(topic, partition, REQUEST_TIMEOUT);
            let (_, end) = bounds.map_err(unreachable)?;
            ends.set_partition_offset(topic, partition, Offset::Offset(end))
                .map_err(unreachable)?;
        }
        self.member.client.commit(&ends, CommitMode::Sync).map_err(unreachable)
    }

    fn leave(&mut self, partitions: TopicPartitionList) {
        let hand_over = self.feed.leave(&numbers(&partitions).collect::<Vec<_>>());
        // A shutdown during a rebalance must not extend the time for which the coordinator waits.
        let hand_over =
            self.leaving.take().map_or(hand_over, |(_, earlier)| earlier.include_more());
        self.leaving = Some((partitions, hand_over));
    }

    /// Gives partitions to other processes once everything that was started is committed.
    fn release(&mut self) -> Result<(), BrokerError> {
        let Some((partitions, hand_over)) = &mut self.leaving else { return Ok(()) };
        let leaving: Vec<_> = numbers(partitions).collect();
        let n_unfinished = self.feed.n_unfinished(&leaving);
        let is_late = hand_over.is_overdue(n_unfinished, Instant::now());
        if !is_late && n_unfinished > 0 {
            return Ok(());
        }
        let partitions = partitions.clone();
        // Releasing commits the positions that were stored last.
        self.store_positions();
        self.member.store_positions(self.positions(leaving.iter().copied()));
        // The coordinator refuses the commit while members join.
        if let Err(error) = self.member.commit()
            && !is_late
        {
            debug!(%error, "commit is refused; retrying");
            return Ok(());
        }
        if !self.is_ending {
            self.member.client.incremental_unassign(&partitions).map_err(unreachable)?;
        }
        self.feed.warn_of_repeats(&leaving);
        debug!(bridge = self.feed.bridge.name, ?leaving, "partitions released");
        leaving.iter().for_each(|&partition| self.feed.partitions().lose(partition));
        self.leaving = None;
        Ok(())
    }

    /// Stores the positions that the client then commits by itself.
    fn store_positions(&mut self) {
        let confirmed: Vec<_> = {
            let mut partitions = self.feed.partitions();
            let owned: Vec<_> = partitions.owned().collect();
            let has_new = |it: &u32| !partitions.take_confirmed(*it).is_empty();
            owned.into_iter().filter(has_new).collect()
        };
        if !confirmed.is_empty() || self.stored.elapsed() >= STORE_INTERVAL {
            self.stored = Instant::now();
            self.member.store_positions(self.positions(confirmed.into_iter()));
        }
    }

    /// The first event of each partition that is not confirmed.
    fn positions(
        &self,
        partitions: impl Iterator<Item = u32>,
    ) -> impl Iterator<Item = EventPosition> {
        partitions.filter_map(|partition| {
            Some(EventPosition { partition, offset: self.feed.partitions().position(partition)? })
        })
    }

    fn poll(&mut self) -> Result<(), BrokerError> {
        self.member.poll(POLL_TIMEOUT, |message| {
            self.buffer.push(message);
            !self.buffer.is_full()
        })
    }

    /// Polls unless too many events are unsettled. Partitions are paused only if that lasts, because a pause
    /// drops prefetched messages, and resuming takes up to a second.
    fn poll_if_capacity(&mut self) -> Result<(), BrokerError> {
        // A pause that only a slow disk has caused must not halve the window.
        let percent = if self.is_paused && self.is_window_full { 50 } else { 100 };
        let is_full = {
            let partitions = self.feed.partitions();
            let open = partitions.owned().map(|it| partitions.n_open(it));
            let n_open = self.buffer.len() + open.sum::<usize>();
            self.member.reports().n_open.store(n_open, Ordering::Relaxed);
            self.is_window_full = partitions.window_used(percent).is_some();
            self.buffer.is_full() || self.is_window_full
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
        let owned = self.member.client.assignment().map_err(unreachable)?;
        let changed = if is_paused {
            self.member.client.pause(&owned)
        } else {
            self.member.client.resume(&owned)
        };
        self.is_paused = is_paused;
        changed.map_err(unreachable)
    }

    /// Answers the remaining changes, and drops the client. The client leaves the group when it is dropped. Before
    /// that, it waits until every change is answered.
    fn close(self) {
        let changes = self.member.client.context();
        self.member.reports().is_closing.store(true, Ordering::Relaxed);
        for change in changes.take() {
            log_refused(match change {
                Change::Gained(partitions) => self.member.client.incremental_assign(&partitions),
                Change::Revoked { partitions, .. } => {
                    self.member.client.incremental_unassign(&partitions)
                }
            });
        }
        if let Some((partitions, _)) = &self.leaving {
            log_refused(self.member.client.incremental_unassign(partitions));
        }
    }
}

fn numbers(partitions: &TopicPartitionList) -> impl Iterator<Item = u32> {
    let elements = partitions.elements();
    let numbers: Vec<_> = elements.iter().map(|it| it.partition().unsigned_abs()).collect();
    numbers.into_iter()
}
