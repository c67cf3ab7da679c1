//! Source offsets: how far a bridge has read each partition of a broker. No I/O.
//!
//! They are committed with the events, so they decide which messages are new, and the position at the broker only
//! shows the lag. A source offset also describes the last message, because a partition that was created again has other
//! messages at the same offsets. A stream of NATS counts as one partition, unless it is the ingress topic of a cell.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::codec::{self, DecodeError};
use xxhash_rust::xxh3::xxh3_64;

use crate::landmarks::{Landmark, Landmarks};
use crate::message::Message;

/// The offsets of a partition, as the broker reports them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Extent {
    pub(crate) partition: u32,
    pub(crate) oldest: u64,
    /// The offset that the next message will get.
    pub(crate) end: u64,
    /// Whether the broker deletes messages on purpose, as in a work queue.
    pub(crate) has_gaps: bool,
    /// Whether the reader has got all messages before the end that are meant for it.
    pub(crate) is_drained: bool,
    /// The offset below which the reader has got each of its messages when that was new, so that none can be lost.
    pub(crate) followed_below: u64,
}

/// The source offsets of one bridge, with the changes that are not committed yet.
#[derive(Debug)]
pub(crate) struct SourceOffsets {
    /// The name of the stream or topic at the broker.
    remote: String,
    /// Whether the broker gives each message the time at which it has stored it.
    has_ordered_times: bool,
    is_first_read: bool,
    by_partition: BTreeMap<u32, SourceOffset>,
    changed: BTreeSet<u32>,
    /// The partitions whose next message must be their last message.
    expecting_last: BTreeSet<u32>,
    /// The end that each partition had when reading was resumed.
    backlog_ends: BTreeMap<u32, u64>,
    /// A sentence for each loss that is not reported yet.
    losses: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct SourceOffset {
    /// The offset below which messages are repeats.
    next: u64,
    /// The offset below which deletions are no loss, or were reported. `None` until the oldest message is known.
    accounted: Option<u64>,
    last: Option<LastMessage>,
    /// Messages before the last message. A broker with ordered times needs none.
    landmarks: Landmarks,
    /// The offset of a message whose events need several commits, and the number of them that are stored.
    partly_stored: Option<(u64, usize)>,
    /// The time up to which messages are repeats after a rewind. It stays present from the first rewind on, and is 0
    /// while no message is known by its time.
    known_through_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastMessage {
    offset: u64,
    time_ms: u64,
    payload_hash: u64,
}

impl LastMessage {
    fn of(message: &Message) -> Self {
        Self {
            offset: message.at.offset.get(),
            time_ms: message.time_ms,
            payload_hash: xxh3_64(&message.payload),
        }
    }

    const fn landmark(self) -> Landmark {
        Landmark { offset: self.offset, fingerprint: (self.payload_hash ^ self.time_ms) as u32 }
    }
}

/// What a reader needs to find its place in a partition that has lost its newest messages.
#[derive(Debug)]
pub(crate) struct Trail {
    last: Option<LastMessage>,
    landmarks: Landmarks,
}

impl Trail {
    /// The newest landmark that the partition still has, unless it may still have the last message. `read` gets the
    /// first message from an offset on.
    pub(crate) fn search<E>(
        &self,
        extent: Extent,
        mut read: impl FnMut(u64) -> Result<Option<Message>, E>,
    ) -> Result<Option<Message>, E> {
        if self.last.is_some_and(|last| last.offset < extent.end) {
            return Ok(None);
        }
        let offsets = extent.oldest..extent.end;
        for landmark in self.landmarks.newest_first().filter(|it| offsets.contains(&it.offset)) {
            let found = read(landmark.offset)?;
            if found.as_ref().is_some_and(|it| LastMessage::of(it).landmark() == landmark) {
                return Ok(found);
            }
        }
        Ok(None)
    }
}

impl SourceOffsets {
    pub(crate) fn decode(
        remote: &str,
        has_ordered_times: bool,
        stored: &BTreeMap<u32, Bytes>,
    ) -> Result<Self, DecodeError> {
        let decoded =
            stored.iter().map(|(&partition, bytes)| Ok((partition, codec::decode(bytes)?)));
        Ok(Self {
            remote: remote.to_owned(),
            has_ordered_times,
            is_first_read: stored.is_empty(),
            by_partition: decoded.collect::<Result<_, DecodeError>>()?,
            changed: BTreeSet::new(),
            expecting_last: BTreeSet::new(),
            backlog_ends: BTreeMap::new(),
            losses: Vec::new(),
        })
    }

    /// Whether this cluster has never been connected to the source.
    pub(crate) const fn is_first_read(&self) -> bool {
        self.is_first_read
    }

    /// The offset at which reading goes on. The first read begins at the position that the broker has `acknowledged`.
    pub(crate) fn resume(&mut self, extent: Extent, acknowledged: Option<u64>) -> u64 {
        let Extent { partition, oldest, end, .. } = extent;
        self.backlog_ends.insert(partition, end);
        if let Some(next) = acknowledged.filter(|_| self.is_first_read) {
            *self.change(partition) =
                SourceOffset { next, accounted: Some(next), ..SourceOffset::default() };
        }
        if end < self.change(partition).next {
            self.rewind(partition);
        }
        let source_offset = self.change(partition);
        source_offset.accounted = Some(source_offset.accounted.unwrap_or(oldest).min(end));
        self.check_deletions(extent, &[]);
        self.change(partition).next.max(oldest)
    }

    /// Whether some of the messages that the broker had when reading was resumed are still unread.
    #[cfg(any(feature = "nats", feature = "kafka"))]
    pub(crate) fn has_backlog(&self) -> bool {
        let accounted = |partition: &u32| self.by_partition.get(partition)?.accounted;
        self.backlog_ends.iter().any(|(partition, &end)| accounted(partition) < Some(end))
    }

    /// The offset of the message that [`Self::check_history`] can recognize.
    pub(crate) fn last_offset(&self, partition: u32) -> Option<u64> {
        Some(self.by_partition.get(&partition)?.last?.offset)
    }

    /// The trail of each partition that has a source offset.
    pub(crate) fn trails(&self) -> BTreeMap<u32, Trail> {
        let trail = |it: &SourceOffset| Trail { last: it.last, landmarks: it.landmarks.clone() };
        self.by_partition.iter().map(|(&partition, it)| (partition, trail(it))).collect()
    }

    /// Notes that reading begins at the last message, and that only another history can lack it. The marker of a
    /// transaction may then have its offset.
    pub(crate) fn expect_last(&mut self, partition: u32) {
        self.expecting_last.insert(partition);
    }

    /// Returns `false` if this message has taken the place of the last message. Reading must then resume.
    pub(crate) fn check_history(&mut self, message: &Message) -> bool {
        let must_be_last = self.expecting_last.remove(&message.at.partition);
        let last = self.by_partition.get(&message.at.partition).and_then(|it| it.last);
        let is_same = last.is_none_or(|it| {
            (it.offset != message.at.offset.get() && !must_be_last)
                || it == LastMessage::of(message)
        });
        if !is_same {
            self.rewind(message.at.partition);
        }
        is_same
    }

    /// Notes a loss if the broker has deleted unread offsets other than the messages that have just `arrived`.
    pub(crate) fn check_deletions(&mut self, extent: Extent, arrived: &[Message]) {
        let Extent { partition, oldest, end, has_gaps, is_drained, followed_below } = extent;
        let Some(known) = self.by_partition.get(&partition).and_then(|it| it.accounted) else {
            return;
        };
        let from = known.max(followed_below);
        let offsets =
            arrived.iter().filter(|it| it.at.partition == partition).map(|it| it.at.offset.get());
        // Later messages may be on their way.
        let deleted = from..offsets.clone().next_back().map_or(oldest, |last| last.min(oldest));
        let n_arrived = offsets.filter(|offset| deleted.contains(offset)).count();
        let n_missed = deleted.end.saturating_sub(from + n_arrived as u64);
        if n_missed > 0 && !has_gaps {
            self.losses.push(format!(
                "The broker deleted up to {n_missed} messages of {} before the bridge could read them, below \
                 position {partition}:{}. Give it a longer retention.",
                self.remote, deleted.end,
            ));
        }
        let accounted = if is_drained { end.max(deleted.end) } else { deleted.end };
        let accounted = accounted.max(from);
        if known < accounted {
            self.change(partition).accounted = Some(accounted);
        }
    }

    /// Whether this message was read before.
    pub(crate) fn has_read(&self, message: &Message) -> bool {
        self.by_partition.get(&message.at.partition).is_some_and(|source_offset| {
            message.at.offset.get() < source_offset.next
                || source_offset.known_through_ms.is_some_and(|ms| ms > 0 && message.time_ms <= ms)
        })
    }

    /// Whether the broker has ever reused offsets of this message's partition.
    pub(crate) fn is_rewound(&self, message: &Message) -> bool {
        let source_offset = self.by_partition.get(&message.at.partition);
        source_offset.is_some_and(|source_offset| source_offset.known_through_ms.is_some())
    }

    /// The number of events that are stored of a message which the source offset has not passed.
    pub(crate) fn n_stored(&self, message: &Message) -> usize {
        let partly = self.by_partition.get(&message.at.partition).and_then(|it| it.partly_stored);
        partly.filter(|it| it.0 == message.at.offset.get()).map_or(0, |(_, n_events)| n_events)
    }

    pub(crate) fn set_stored(&mut self, message: &Message, n_events: usize) {
        self.change(message.at.partition).partly_stored = Some((message.at.offset.get(), n_events));
    }

    /// Moves a source offset past a message, unless it is further already.
    pub(crate) fn pass(&mut self, message: &Message) {
        let needs_landmarks = !self.has_ordered_times;
        let source_offset = self.change(message.at.partition);
        let next = message.at.offset.next().get();
        if next > source_offset.next {
            source_offset.next = next;
            source_offset.accounted = source_offset.accounted.max(Some(next));
            match source_offset.last.replace(LastMessage::of(message)) {
                Some(last) if needs_landmarks => source_offset.landmarks.push(last.landmark()),
                Some(_) => {}
                // After a rewind, the later landmarks belong to the lost history.
                None => source_offset.landmarks.thin_out(message.at.offset.get()),
            }
            source_offset.partly_stored = None;
            if source_offset.known_through_ms.is_some_and(|known_ms| message.time_ms > known_ms) {
                source_offset.known_through_ms = Some(0);
            }
        }
    }

    pub(crate) fn take_losses(&mut self) -> Vec<String> {
        mem::take(&mut self.losses)
    }

    /// The encoded source offsets that have changed since the last call.
    pub(crate) fn take_changes(&mut self) -> BTreeMap<u32, Bytes> {
        let mut changes = BTreeMap::new();
        for partition in mem::take(&mut self.changed) {
            let Some(source_offset) = self.by_partition.get_mut(&partition) else { continue };
            if let Some(last) = source_offset.last {
                source_offset.landmarks.thin_out(last.offset);
            }
            changes.insert(partition, codec::encode(&*source_offset).into());
        }
        changes
    }

    fn rewind(&mut self, partition: u32) {
        self.losses.push(format!(
            "{} was created again at the broker, or has lost the newest messages of partition {partition}. Messages \
             that the bridge had not read yet are lost. It goes back to the newest message that it recognizes, or else \
             to the start, and can repeat messages.",
            self.remote,
        ));
        let SourceOffset { last, landmarks, known_through_ms, .. } =
            mem::take(self.change(partition));
        let last_ms = last.map(|it| it.time_ms).filter(|_| self.has_ordered_times);
        let known_through_ms = known_through_ms.max(last_ms).or(Some(0));
        *self.change(partition) =
            SourceOffset { landmarks, known_through_ms, ..SourceOffset::default() };
    }

    fn change(&mut self, partition: u32) -> &mut SourceOffset {
        self.changed.insert(partition);
        self.by_partition.entry(partition).or_default()
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::offset::EventPosition;

    use super::*;

    fn message(offset: u64, time_ms: u64) -> Message {
        Message { at: EventPosition::new(0, offset), time_ms, ..Message::default() }
    }

    fn extent(oldest: u64, end: u64) -> Extent {
        Extent { oldest, end, ..Extent::default() }
    }

    /// The source offsets of the next reader, after the message with offset 5 and time 100 was committed.
    fn after_five(has_ordered_times: bool) -> SourceOffsets {
        let mut first =
            SourceOffsets::decode("orders", has_ordered_times, &BTreeMap::new()).unwrap();
        assert_eq!(first.resume(extent(2, 9), Some(5)), 5);
        first.pass(&message(5, 100));
        assert!(first.take_losses().is_empty());
        SourceOffsets::decode("orders", has_ordered_times, &first.take_changes()).unwrap()
    }

    #[test]
    fn the_position_at_the_broker_counts_only_for_the_first_read() {
        for acknowledged in [None, Some(3), Some(9)] {
            let mut source_offsets = after_five(true);
            assert_eq!(source_offsets.resume(extent(2, 9), acknowledged), 6);
            assert!(
                source_offsets.check_history(&message(5, 100))
                    && source_offsets.take_losses().is_empty()
            );
            assert_eq!([5, 6].map(|it| source_offsets.has_read(&message(it, 100))), [true, false]);
        }
    }

    #[test]
    fn a_partition_with_another_history_is_read_from_its_start() {
        for (has_ordered_times, end) in [(true, 4), (true, 9), (false, 4), (false, 9)] {
            let mut source_offsets = after_five(has_ordered_times);
            assert!(!source_offsets.is_rewound(&message(6, 100)));
            assert!(end < 5 || !source_offsets.check_history(&message(5, 200)));
            assert_eq!(source_offsets.resume(extent(1, end), None), 1);
            assert_eq!(source_offsets.take_losses().len(), 1);
            assert_eq!(source_offsets.has_read(&message(1, 90)), has_ordered_times);
            assert!(!source_offsets.has_read(&message(2, 200)));
            source_offsets.pass(&message(2, 200));
            let untimed = message(3, 0);
            assert!(source_offsets.is_rewound(&untimed) && !source_offsets.has_read(&untimed));
        }
    }

    /// The broker loses the offsets from 90 on, and has a marker in the place of the last message.
    #[test]
    fn a_partition_that_has_lost_its_end_is_read_from_a_landmark() {
        let mut source_offsets = SourceOffsets::decode("orders", false, &BTreeMap::new()).unwrap();
        (0..100).for_each(|offset| source_offsets.pass(&message(offset, 100)));
        let mut source_offsets =
            SourceOffsets::decode("orders", false, &source_offsets.take_changes()).unwrap();
        source_offsets.expect_last(0);
        assert!(!source_offsets.check_history(&message(100, 200)));
        let read = |offset| Ok::<_, ()>(Some(message(offset, if offset < 90 { 100 } else { 200 })));
        let found = source_offsets.trails()[&0].search(extent(0, 120), read).unwrap().unwrap();
        source_offsets.pass(&found);
        assert_eq!(source_offsets.resume(extent(0, 120), None), 85);
        assert_eq!(source_offsets.take_losses().len(), 1);
    }

    #[test]
    fn only_unread_offsets_count_as_lost_and_only_once() {
        let mut source_offsets = after_five(true);
        source_offsets.check_deletions(extent(10, 20), &[message(6, 100), message(7, 100)]);
        source_offsets.pass(&message(7, 100));
        source_offsets.check_deletions(Extent { is_drained: true, ..extent(10, 20) }, &[]);
        assert_eq!(source_offsets.resume(extent(20, 20), None), 20);
        let losses = source_offsets.take_losses();
        assert!(matches!(&losses[..], [only] if only.contains("up to 2 messages")), "{losses:?}");
    }

    #[test]
    fn offsets_that_were_followed_are_no_loss() {
        let mut source_offsets = after_five(true);
        source_offsets.check_deletions(Extent { followed_below: 10, ..extent(10, 20) }, &[]);
        assert_eq!(source_offsets.resume(extent(10, 20), None), 10);
        assert!(source_offsets.take_losses().is_empty());

        source_offsets.check_deletions(Extent { followed_below: 12, ..extent(15, 20) }, &[]);
        let losses = source_offsets.take_losses();
        assert!(matches!(&losses[..], [only] if only.contains("up to 3 messages")), "{losses:?}");
    }

    /// The partitions of an ingress topic at NATS share the offsets of one stream.
    #[cfg(any(feature = "nats", feature = "kafka"))]
    #[test]
    fn a_backlog_ends_when_each_partition_is_read_or_known_to_be_empty() {
        let mut source_offsets = SourceOffsets::decode("orders", true, &BTreeMap::new()).unwrap();
        for partition in [0, 1] {
            source_offsets.resume(Extent { partition, ..extent(1, 10) }, None);
        }
        source_offsets.pass(&message(9, 100));
        assert!(source_offsets.has_backlog());
        source_offsets
            .check_deletions(Extent { partition: 1, is_drained: true, ..extent(1, 10) }, &[]);
        assert!(!source_offsets.has_backlog());

        source_offsets.check_deletions(Extent { partition: 1, ..extent(10, 10) }, &[]);
        assert!(source_offsets.take_losses().is_empty(), "the deleted messages were not its own");
    }
}
