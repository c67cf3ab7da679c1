//! Which partitions of a topic this process owns, and which of their events are settled. No I/O.
//!
//! ```text
//!   read ──▶ open ──▶ settled ──▶ confirmed ──▶ committed to the broker
//! ```
//!
//! An event is settled once its group has finished with it, and confirmed once the broker has the
//! events that the handler emitted. A dead letter stays open until the broker has it, like an event that is
//! retried, so it holds back no other event. Each time that this process takes over a partition, a new
//! session begins. Copies of an older session are not handled: another process has their events, or
//! this process gets them again.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Instant;

use tidings_node::replica::progress::Progress;
use tidings_types::layout::headers::Origin;
use tidings_types::offset::{EventPosition, Offset};

/// The window of a partition: no further event is read while this many are unsettled. The copies
/// wait in the log, so each one costs only a few hundred bytes of memory.
pub(crate) const OPEN_EVENTS_MAX: usize = 50_000;

/// The partitions of one topic. `R` acknowledges an event at the broker.
#[derive(Debug)]
pub(crate) struct Partitions<R> {
    /// The number with which the feed's sessions begin. No other feed has the same number, in this
    /// process or in an earlier process.
    feed: u32,
    n_sessions: u32,
    owned: BTreeMap<u32, Partition<R>>,
    /// Events that became dead letters. An operator may redrive them.
    dead: BTreeSet<Origin>,
    /// Open events that only wait until the broker has their dead letters.
    awaiting_dead_letter: Vec<Origin>,
    /// Copies that are not settled, with their size, by their offset in the log.
    copies: BTreeMap<Offset, (Origin, usize)>,
    /// Size of all these copies.
    copy_bytes: usize,
    /// The window of a partition, unless the broker has a lower limit.
    open_events_max: usize,
    /// The size of the copies at which no further event is read.
    copy_bytes_max: usize,
    /// Events that are settled without a copy: they are instructions to the broker, or were repeated.
    refused: Vec<(Origin, R)>,
}

#[derive(Debug)]
struct Partition<R> {
    session: u64,
    /// When the session began, as wall time.
    since_ms: u64,
    state: State,
    /// The time until which this process may start events.
    expires: Instant,
    /// Events that were read and are not settled.
    open: BTreeMap<Offset, R>,
    /// The offset after the last event that was read.
    end: Offset,
    /// The highest event that was started.
    started: Option<Offset>,
    /// Events whose copies may be settled although no handler got them.
    left_out: BTreeSet<Offset>,
    /// The receipts that acknowledge the events which can be committed.
    confirmed: Vec<R>,
    /// The position below which all events are confirmed.
    position: Option<Offset>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Owned,
    /// Another process waits for the partition. Only events below the highest started event are
    /// finished, so that the next owner repeats no event.
    Leaving,
    /// An event was left out although this process still owns the partition. It has to be read again.
    Interrupted,
}

/// One session of this process in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionSession {
    pub(crate) partition: u32,
    /// The number that [`Partitions::gain`] has returned.
    pub(crate) session: u64,
}

/// Settled events whose emitted events may still be on their way to the broker.
#[derive(Debug)]
pub(crate) struct Settled<R>(Vec<(Origin, R)>);

impl<R> Partitions<R> {
    pub(crate) const fn new(feed: u32) -> Self {
        Self {
            feed,
            n_sessions: 0,
            owned: BTreeMap::new(),
            dead: BTreeSet::new(),
            awaiting_dead_letter: Vec::new(),
            copies: BTreeMap::new(),
            copy_bytes: 0,
            open_events_max: OPEN_EVENTS_MAX,
            copy_bytes_max: usize::MAX,
            refused: Vec::new(),
        }
    }

    /// Sets the window that the reader keeps to: events of each partition, and bytes of all.
    pub(crate) const fn set_window(&mut self, open_events_max: usize, copy_bytes_max: usize) {
        self.open_events_max = open_events_max;
        self.copy_bytes_max = copy_bytes_max;
    }

    /// Which limit of the window is used to at least this percentage, as a text for operators.
    pub(crate) fn window_used(&self, percent: usize) -> Option<String> {
        let events_max = self.open_events_max;
        let bytes_max = self.copy_bytes_max;
        let is_full = |partition: &u32| self.n_open(*partition) * 100 >= events_max * percent;
        if let Some(partition) = self.owned().find(is_full) {
            return Some(format!("{events_max} unsettled events of partition {partition}"));
        }
        (self.copy_bytes >= bytes_max / 100 * percent)
            .then(|| format!("{} MiB of unsettled events", bytes_max >> 20))
    }

    /// Takes over a partition, or starts again at its first event that is not committed. Returns the new
    /// session.
    pub(crate) fn gain(&mut self, partition: u32, since_ms: u64, expires: Instant) -> u64 {
        self.n_sessions += 1;
        let session = u64::from(self.feed) << 32 | u64::from(self.n_sessions);
        let gained = Partition {
            session,
            since_ms,
            state: State::Owned,
            expires,
            open: BTreeMap::new(),
            end: Offset::ZERO,
            started: None,
            left_out: BTreeSet::new(),
            confirmed: Vec::new(),
            position: None,
        };
        self.owned.insert(partition, gained);
        session
    }

    /// Notes until when this process surely owns the partition.
    pub(crate) fn extend(&mut self, partition: u32, expires: Instant) {
        if let Some(owned) = self.owned.get_mut(&partition) {
            owned.expires = expires;
        }
    }

    /// Starts no more events of the partition, except events that are needed to leave no gap.
    pub(crate) fn leave(&mut self, partition: u32) {
        if let Some(owned) = self.owned.get_mut(&partition) {
            owned.state = State::Leaving;
        }
    }

    /// Forgets a partition, because another process may have it.
    pub(crate) fn lose(&mut self, partition: u32) {
        self.owned.remove(&partition);
    }

    pub(crate) fn lose_all(&mut self) {
        self.owned.clear();
    }

    pub(crate) fn owned(&self) -> impl Iterator<Item = u32> {
        self.owned.keys().copied()
    }

    /// Notes events that were read in a session, before they are copied. Returns the time at which
    /// the session began, or `None` if the session is over: then the events are for another
    /// process, or come again.
    pub(crate) fn read(
        &mut self,
        PartitionSession { partition, session }: PartitionSession,
        events: impl Iterator<Item = (Offset, R)>,
    ) -> Option<u64> {
        let owned = self.owned.get_mut(&partition);
        let owned = owned.filter(|it| it.session == session && it.state == State::Owned)?;
        for (offset, receipt) in events {
            owned.position.get_or_insert(offset);
            owned.open.insert(offset, receipt);
            owned.end = offset.next();
        }
        Some(owned.since_ms)
    }

    /// Handles an event of this session that the broker has sent again, because it has forgotten that it had sent it.
    /// Takes the new receipt, so that the event is acknowledged and not handled twice. Returns the receipt if the event
    /// is new to the session.
    #[cfg_attr(
        not(feature = "nats"),
        allow(dead_code, reason = "only NATS repeats events within a session")
    )]
    pub(crate) fn take_repeat(
        &mut self,
        PartitionSession { partition, session }: PartitionSession,
        offset: Offset,
        receipt: R,
    ) -> Option<R> {
        let owned =
            self.owned.get_mut(&partition).filter(|it| it.session == session && offset < it.end);
        let Some(owned) = owned else { return Some(receipt) };
        match owned.open.get_mut(&offset) {
            Some(earlier) => *earlier = receipt,
            None => {
                // It is settled, but the events that its handler emitted may not be at the broker yet.
                owned.position = owned.position.min(Some(offset));
                let position = EventPosition { partition, offset };
                self.refused.push((Origin { session, position, fence: owned.since_ms }, receipt));
            }
        }
        None
    }

    /// Notes where in the log a copy is.
    pub(crate) fn copied(&mut self, at: Offset, from: Origin, n_bytes: usize) {
        self.copies.insert(at, (from, n_bytes));
        self.copy_bytes += n_bytes;
    }

    /// Settles a message that needs no copy.
    pub(crate) fn refuse(&mut self, from: Origin) {
        let settled = self.settle_one(from);
        self.refused.extend(settled);
    }

    pub(crate) fn take_refused(&mut self) -> Settled<R> {
        Settled(mem::take(&mut self.refused))
    }

    /// Keeps an event open whose dead letter is in the log, on its way to the broker.
    pub(crate) fn await_dead_letter(&mut self, event: Origin) {
        self.awaiting_dead_letter.push(event);
    }

    /// Takes the events that have begun to wait for their dead letters since the last call.
    pub(crate) fn take_dead_letters(&mut self) -> Vec<Origin> {
        mem::take(&mut self.awaiting_dead_letter)
    }

    /// The broker has the dead letters of these events, and everything that their handlers emitted.
    pub(crate) fn confirm_dead_letters(&mut self, events: Vec<Origin>) {
        let settled = events.into_iter().filter_map(|event| self.settle_one(event)).collect();
        self.confirm(Settled(settled));
    }

    /// Notes that the event becomes a dead letter. If an operator redrives it, it may start here even if another
    /// process owns its partition by then.
    pub(crate) fn dead_lettered(&mut self, event: Origin) {
        if self.is_own(event) {
            self.dead.insert(event);
        }
    }

    fn is_own(&self, event: Origin) -> bool {
        event.session >> 32 == u64::from(self.feed)
    }

    /// Whether a handler may start the event. If not, it counts as left out.
    pub(crate) fn try_start(&mut self, event: Origin, now: Instant) -> bool {
        let Origin { session, position: EventPosition { partition, offset }, .. } = event;
        // The copies of an earlier process are skipped at the start, unless an operator redrives one.
        let is_redriven = self.dead.contains(&event) || !self.is_own(event);
        let owned = self.owned.get_mut(&partition).filter(|owned| owned.session == session);
        let Some(owned) = owned.filter(|_| !is_redriven) else { return is_redriven };
        if owned.state == State::Owned && now >= owned.expires {
            owned.state = State::Interrupted;
        }
        let may_start = match owned.state {
            State::Owned => true,
            State::Leaving => {
                // The next owner handles an event that was left out, and it may have the same key.
                let would_overtake = owned.left_out.first().is_some_and(|first| *first < offset);
                now < owned.expires && Some(offset) <= owned.started && !would_overtake
            }
            State::Interrupted => false,
        };
        if may_start {
            owned.started = owned.started.max(Some(offset));
        } else {
            owned.left_out.insert(offset);
        }
        may_start
    }

    /// Takes out the events that the group has settled, except dead letters.
    pub(crate) fn settle(&mut self, progress: &Progress) -> Settled<R> {
        // The search looks only between the unsettled ranges, because most of a backlog is inside
        // them.
        let mut copies = Vec::new();
        let mut start = Offset::ZERO;
        let unsettled =
            progress.unsettled.iter().map(|it| (it.start, it.start.plus(it.len.into())));
        for (end, next) in unsettled.chain([(progress.end, progress.end)]) {
            while let Some((&at, _)) = self.copies.range(start..).next().filter(|it| *it.0 < end) {
                copies.extend(self.copies.remove(&at));
            }
            start = next;
        }
        self.copy_bytes -= copies.iter().map(|(_, n_bytes)| n_bytes).sum::<usize>();
        let mut settled = Vec::new();
        for (from, _) in copies {
            if self.dead.contains(&from) {
                self.await_dead_letter(from);
            } else {
                settled.extend(self.settle_one(from));
            }
        }
        Settled(settled)
    }

    fn settle_one(&mut self, from: Origin) -> Option<(Origin, R)> {
        let Origin { session, position: EventPosition { partition, offset }, .. } = from;
        let owned = self.owned.get_mut(&partition).filter(|owned| owned.session == session)?;
        if owned.left_out.contains(&offset) {
            return None;
        }
        Some((from, owned.open.remove(&offset)?))
    }

    /// Confirms these events, because the broker has everything that their handlers emitted.
    pub(crate) fn confirm(&mut self, Settled(settled): Settled<R>) {
        let mut changed = BTreeSet::new();
        for (Origin { session, position, .. }, receipt) in settled {
            let owned = self.owned.get_mut(&position.partition);
            if let Some(owned) = owned.filter(|owned| owned.session == session) {
                owned.confirmed.push(receipt);
                changed.insert(position.partition);
            }
        }
        for partition in changed {
            let Some(owned) = self.owned.get_mut(&partition) else { continue };
            // Events that were refused meanwhile are not open any more, but they are not confirmed either.
            let refused = self.refused.iter().filter(|(from, _)| from.session == owned.session);
            let refused = refused.map(|(from, _)| from.position.offset);
            let open = owned.open.keys().next().copied();
            owned.position = refused.chain(open).min().or(Some(owned.end));
        }
    }

    /// Takes the receipts of the events that can be acknowledged.
    pub(crate) fn take_confirmed(&mut self, partition: u32) -> Vec<R> {
        self.owned.get_mut(&partition).map_or_else(Vec::new, |it| mem::take(&mut it.confirmed))
    }

    /// The position below which all events of the partition are confirmed.
    #[cfg_attr(not(feature = "kafka"), allow(dead_code, reason = "NATS acknowledges each event"))]
    pub(crate) fn position(&self, partition: u32) -> Option<Offset> {
        self.owned.get(&partition)?.position
    }

    /// The number of events up to the highest started event that are not confirmed. If there are none,
    /// another process would repeat nothing. Events that wait for their confirmation count as one.
    pub(crate) fn n_unfinished(&self, partition: u32) -> usize {
        let Some(owned) = self.owned.get(&partition) else { return 0 };
        let Some(highest) = owned.started else { return 0 };
        // The position moves when the last event is confirmed.
        let is_confirmed = owned.position.is_none_or(|position| highest < position);
        owned.open.range(..=highest).count() + usize::from(!is_confirmed)
    }

    /// Whether the partition has to be read again from its first event that is not committed.
    pub(crate) fn is_interrupted(&self, partition: u32) -> bool {
        self.owned.get(&partition).is_some_and(|owned| owned.state == State::Interrupted)
    }

    /// Whether another process waits for a partition.
    pub(crate) fn is_leaving(&self) -> bool {
        self.owned.values().any(|owned| owned.state == State::Leaving)
    }

    /// Number of events without a result.
    pub(crate) fn n_open(&self, partition: u32) -> usize {
        self.owned.get(&partition).map_or(0, |owned| owned.open.len())
    }
}

#[cfg(test)]
mod partitions_test;
