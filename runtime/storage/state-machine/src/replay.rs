//! Replays: which events a group has handled before a seek, so that their handlers do not emit a second time.
//!
//! ```text
//!   offset              0 1 2 3 4 5 6 7 8 9
//!   settled             x x x x x x . x . .     the cursor at the time of the seek
//!   passed              x x . . x . . . . .     before the group's start, skipped by a seek, dead-lettered or cancelled
//!   handled, so silent  . . x x . x . x . .
//! ```
//!
//! An ack costs nothing here: only the rare events that are settled without a success are noted, and a seek subtracts
//! them from the cursor. No set ever loses an event, and `handled` outweighs `passed`.
//!
//! The ack of an event without a handler looks like a success. That matters only if the group gets a further handler,
//! so that moment is noted, and a seek to an earlier event needs the choice of the operator.
//!
//! Invariant: an event is silent only if it is known to be handled. A lost event is worse than a repeated one.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tidings_types::layout::acks::AckRange;
use tidings_types::layout::records::Records;
use tidings_types::limits::{PASSED_RANGES_MAX, REPLAY_TIMERS_MAX};
use tidings_types::offset::Offset;
use xxhash_rust::xxh3::xxh3_64;

use crate::cursor::Cursor;

/// The log entries between two checks of the size of all marks. A check visits every subscription.
pub(crate) const LIMIT_EVERY_ENTRIES: u64 = 256;

/// Why a group cannot get events again without emitting again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilenceRefused {
    /// Its handlers would wait for the answers to their asks, and the earlier answers are not kept.
    Asks,
    /// It no longer knows which events it has handled below this offset.
    Forgotten { below: Offset },
    /// It has got a further handler when the topic ended at this offset. Earlier events may have been acknowledged
    /// without a handler.
    NewHandler { since: Offset },
}

/// What a subscription remembers for replays. Each cursor serves as a set of offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplayMarks {
    /// The events that have succeeded before the latest seek, or in a redrive.
    handled: Cursor,
    /// The events that were settled without a success, by the latest seek or since then.
    passed: Cursor,
    /// The events whose dead letters have had a reaction that emitted events.
    reacted: Cursor,
    /// The sets mean nothing below this offset.
    known_from: Offset,
    /// The end of the events that the latest seek has made silent; zero if it lets them emit again.
    silent_until: Offset,
    /// The end of the topic at the latest time when the group got a handler for a further type in it.
    widened_at: Offset,
    /// Events of timers that may have a twin, by the hash of their id. See [`Self::note_timer`].
    timers: BTreeMap<u64, Offset>,
}

impl ReplayMarks {
    /// The marks of a subscription that starts with these settled events.
    pub(crate) const fn new(settled: Cursor) -> Self {
        Self {
            handled: Cursor::new(Offset::ZERO),
            passed: settled,
            reacted: Cursor::new(Offset::ZERO),
            known_from: Offset::ZERO,
            silent_until: Offset::ZERO,
            widened_at: Offset::ZERO,
            timers: BTreeMap::new(),
        }
    }

    pub(crate) const fn silent_until(&self) -> Offset {
        self.silent_until
    }

    pub(crate) const fn known_from(&self) -> Offset {
        self.known_from
    }

    pub(crate) const fn widened_at(&self) -> Offset {
        self.widened_at
    }

    pub(crate) fn n_handled_in(&self, offsets: Range<Offset>) -> u64 {
        self.handled.n_acked_in(offsets)
    }

    /// Whether all that a handler emits for this event is left out.
    pub(crate) fn is_silent(&self, offset: Offset) -> bool {
        self.is_replayed(offset) && self.handled.is_acked(offset)
    }

    /// Whether a reaction to a dead letter of this event has emitted before, and the latest seek wants no repeat.
    pub(crate) fn has_reacted(&self, offset: Offset) -> bool {
        self.is_replayed(offset) && self.reacted.is_acked(offset)
    }

    /// Whether no success of this settled event is known.
    pub(crate) fn is_passed(&self, offset: Offset) -> bool {
        offset < self.known_from.max(self.widened_at)
            || (self.passed.is_acked(offset) && !self.handled.is_acked(offset))
    }

    /// Notes an event that is settled without a success.
    pub(crate) fn note_passed(&mut self, offset: Offset) {
        if !self.handled.is_acked(offset) {
            self.passed.ack(offset..offset.next());
            self.limit();
        }
    }

    /// Notes that the reaction to a dead letter has emitted events.
    pub(crate) fn note_reaction(&mut self, offset: Offset) {
        self.reacted.ack(offset..offset.next());
        self.limit();
    }

    /// Notes the success of a redriven event.
    pub(crate) fn note_redriven(&mut self, offset: Offset) {
        self.handled.ack(offset..offset.next());
    }

    /// Notes a handler for a further type, on a topic that ends at `end`. The rest of a running replay emits, because
    /// nobody has chosen to leave out the events of that handler.
    pub(crate) const fn note_new_handler(&mut self, end: Offset) {
        self.widened_at = end;
        self.silent_until = Offset::ZERO;
    }

    /// Notes the event of a timer that has fired during a replay, or that was replayed and has become a dead letter.
    ///
    /// A replay sets each timer again. If its replayed event fails, the timer stays set and fires a twin with the same
    /// id, before or after that failure. The twin repeats nothing that the first event has emitted.
    pub(crate) fn note_timer(&mut self, id: &str, offset: Offset) {
        let hash = xxh3_64(id.as_bytes());
        let Some(other) = self.timers.get(&hash).copied().filter(|&other| other != offset) else {
            if self.timers.len() < REPLAY_TIMERS_MAX {
                self.timers.insert(hash, offset);
            }
            return;
        };
        self.timers.remove(&hash);
        let first = other.min(offset);
        let twin = other.max(offset);
        if self.is_silent(first) {
            self.handled.ack(twin..twin.next());
        } else if self.has_reacted(first) {
            self.reacted.ack(twin..twin.next());
        } else {
            return;
        }
        self.silent_until = self.silent_until.max(twin.next());
    }

    /// Notes the events of timers that have just been appended from `first` on, at the position `settled`.
    pub(crate) fn note_fired(&mut self, records: &Records, first: Offset, settled: &Cursor) {
        let is_replaying = settled.floor() < self.silent_until;
        if !is_replaying && self.timers.is_empty() {
            return;
        }
        let Self { timers, handled, reacted, .. } = self;
        if !is_replaying || timers.len() >= REPLAY_TIMERS_MAX {
            // Only the dead letters and the unsettled events can still meet a twin.
            timers.retain(|_, &mut offset| {
                handled.is_acked(offset) || reacted.is_acked(offset) || !settled.is_acked(offset)
            });
        }
        for (number, event) in (0_u64..).zip(records.events().flatten()) {
            if is_replaying || self.timers.contains_key(&xxh3_64(event.id().as_bytes())) {
                self.note_timer(event.id(), first.plus(number));
            }
        }
    }

    /// The marks after a seek to `to` from the position `settled`, on a topic that retains the events from `start` on.
    pub(crate) fn after_seek(
        &self,
        settled: &Cursor,
        start: Offset,
        to: Offset,
        emits_again: bool,
    ) -> Self {
        let end = settled.end();
        let mut unhandled = self.passed.clone();
        for unsettled in settled.gaps(end) {
            unhandled.ack(offsets(unsettled));
        }
        let mut marks = Self { passed: Cursor::new(to), timers: BTreeMap::new(), ..self.clone() };
        for handled in unhandled.gaps(end) {
            marks.handled.ack(offsets(handled));
        }
        marks.forget_below(start);
        marks.silent_until =
            if emits_again { Offset::ZERO } else { marks.handled.end().max(marks.reacted.end()) };
        marks
    }

    /// Validates decoded marks on a topic that ends at `end`.
    pub(crate) fn is_sound(&self, end: Offset) -> bool {
        [&self.handled, &self.passed, &self.reacted].into_iter().all(|set| set.is_sound(end))
            && self.known_from <= end
            && self.silent_until <= end
            && self.widened_at <= end
            && self.timers.values().all(|&offset| offset < end)
    }

    fn is_replayed(&self, offset: Offset) -> bool {
        (self.known_from..self.silent_until).contains(&offset)
    }

    /// Forgets the oldest range of a set that has one too many.
    fn limit(&mut self) {
        let sets = [&self.passed, &self.reacted].into_iter();
        let full = sets.filter(|set| set.n_ranges() > PASSED_RANGES_MAX);
        if let Some(end) = full.filter_map(Cursor::first_range_end).max() {
            self.forget_below(end);
        }
    }

    /// The number of its ranges and timers.
    pub(crate) fn n_marks(&self) -> usize {
        self.handled.n_ranges()
            + self.passed.n_ranges()
            + self.reacted.n_ranges()
            + self.timers.len()
    }

    /// Forgets the oldest ranges, and then the timers, until at most this many marks are left.
    pub(crate) fn shrink_to(&mut self, n_marks_max: usize) {
        while self.n_marks() > n_marks_max {
            let sets = [&self.handled, &self.passed, &self.reacted];
            let oldest = sets.into_iter().filter_map(Cursor::first_range_end).min();
            match oldest {
                Some(end) => self.forget_below(end),
                None => self.timers.clear(),
            }
        }
    }

    fn forget_below(&mut self, end: Offset) {
        self.known_from = self.known_from.max(end);
        for set in [&mut self.handled, &mut self.passed, &mut self.reacted] {
            set.ack(Offset::ZERO..end);
        }
    }
}

fn offsets(AckRange { start, len }: AckRange) -> Range<Offset> {
    start..start.plus(len.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const N_EVENTS: u64 = 12;

    #[derive(Clone, Copy, Debug)]
    enum Op {
        Succeed(u64),
        DeadLetter(u64),
        Seek { to: u64, emits_again: bool },
    }

    fn op() -> impl Strategy<Value = Op> {
        prop_oneof![
            6 => (0..N_EVENTS).prop_map(Op::Succeed),
            2 => (0..N_EVENTS).prop_map(Op::DeadLetter),
            1 => (0..=N_EVENTS, any::<bool>()).prop_map(|(to, emits_again)| Op::Seek { to, emits_again }),
        ]
    }

    proptest! {
        /// After any history, an unsettled event must be silent exactly if it has ever succeeded, unless the latest seek
        /// lets it emit again. A settled event succeeds only as the redrive of its dead letter.
        #[test]
        fn silent_events_are_those_that_have_succeeded(ops in prop::collection::vec(op(), 0..60)) {
            let mut cursor = Cursor::new(Offset::new(2));
            let mut marks = ReplayMarks::new(cursor.clone());
            let mut succeeded = BTreeSet::new();
            let mut wants_silence = true;
            for op in ops {
                match op {
                    Op::Succeed(number) => {
                        let offset = Offset::new(number);
                        if cursor.is_acked(offset) {
                            marks.note_redriven(offset);
                        }
                        cursor.ack(offset..offset.next());
                        succeeded.insert(offset);
                    }
                    Op::DeadLetter(number) => {
                        let offset = Offset::new(number);
                        if !cursor.is_acked(offset) {
                            marks.note_passed(offset);
                            cursor.ack(offset..offset.next());
                        }
                    }
                    Op::Seek { to, emits_again } => {
                        marks = marks.after_seek(&cursor, Offset::ZERO, Offset::new(to), emits_again);
                        cursor = Cursor::new(Offset::new(to));
                        wants_silence = !emits_again;
                    }
                }
                for offset in (0..N_EVENTS).map(Offset::new).filter(|&it| !cursor.is_acked(it)) {
                    prop_assert_eq!(marks.is_silent(offset), wants_silence && succeeded.contains(&offset));
                }
                prop_assert!(marks.is_sound(Offset::new(N_EVENTS)));
            }
        }
    }
}
