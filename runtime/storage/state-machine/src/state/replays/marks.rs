//! Replays: which events a group has handled before a seek, so that their handlers do not emit a second time.
//!
//! ```text
//!   offset              0 1 2 3 4 5 6 7 8 9
//!   settled             x x x x x x . x . .     the cursor at the time of the seek
//!   unhandled           x x . . x . . . . .     before the group's start, skipped by a seek, dead-lettered or cancelled
//!   handled, so silent  . . x x . x . x . .
//! ```
//!
//! An ack costs nothing here: only the rare events that are settled without a success are noted, and a seek subtracts
//! them from the cursor. Neither set ever loses an event, and `handled` outweighs `unhandled`.
//!
//! Events without a handler are not rare, and lie between the handled ones. So each type that was ignored has
//! [its own marks](TypeMarks), which hold only for the events of that type and can span all others:
//!
//! ```text
//!   offset              0 1 2 3 4 5 6 7 8 9
//!   type                a b a b a b a b a b
//!   had a handler       x x x . x . x x x x
//!   ignored, for b      . . x x x x . . . .     one range, however long the handler of b was missing
//! ```
//!
//! They follow the outcomes and not the declared types, because two versions of a service can run at once.
//!
//! A cancelled event is not replayed at all: a seek leaves it settled.
//!
//! Invariant: an event is silent only if it is known to be handled. A lost event is worse than a repeated one.

use std::collections::BTreeMap;
use std::iter::once;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tidings_types::id::{GroupId, TopicId, TypeHash};
use tidings_types::layout::acks::AckRange;
use tidings_types::layout::command::ReplayEmits;
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::row::RowTimer;
use tidings_types::layout::transfer::ReplayMark;
use tidings_types::limits::{REPLAY_TIMERS_MAX, REPLAY_TYPES_MAX, UNHANDLED_RANGES_MAX};
use tidings_types::offset::Offset;
use tidings_types::timer::timer_of;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::state::subscriptions::cursor::Cursor;

/// The log entries between two checks of the size of all marks. A check visits every subscription.
pub(crate) const LIMIT_EVERY_ENTRIES: u64 = 256;

/// The marks for which an ignored type counts besides its ranges, by its size in a checkpoint.
const MARKS_PER_TYPE: usize = 2;

/// Why a group cannot get events again without emitting again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilenceRefused {
    /// Its handlers or workflows would wait for the answers to their asks, and the earlier answers are not kept.
    Asks,
    /// It no longer knows which events it has handled below this offset.
    Forgotten { below: Offset },
}

/// A replay in which handled events emit again, although its seek has not asked for that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepeatingReplay {
    pub group: GroupId,
    pub topic: TopicId,
}

/// What a subscription remembers for replays. Each cursor serves as a set of offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplayMarks {
    /// The events that were acked before the latest seek, or in a redrive. It does not hold for the events of `types`.
    handled: Cursor,
    /// The events that were settled without a success, by the latest seek or since then.
    unhandled: Cursor,
    /// The events whose dead letters have had a reaction that emitted events.
    reacted: Cursor,
    /// The events that are cancelled or cancelling. A cancelling event leaves this set if it succeeds after all.
    cancelled: Cursor,
    /// The timers among them, by [`timer_hash`]. A replay sets these timers again, and they must not run when they fire.
    cancelled_timers: BTreeMap<u64, Offset>,
    /// The offset after the last cancelled event whose mark is forgotten.
    pub(crate) lost_cancellations_end: Offset,
    /// The types of which an event was ignored.
    types: BTreeMap<TypeHash, TypeMarks>,
    /// The sets mean nothing below this offset.
    known_from: Offset,
    /// The end of the events that the latest seek has made silent; zero if it lets them emit again.
    silent_until: Offset,
    /// Events below this offset may have emitted, even if `handled` lacks them.
    in_doubt_until: Offset,
    /// The part of `in_doubt_until` that is being delivered again, without the operator's consent to repeats.
    repeats_until: Offset,
    /// The offset after the last event that moved here from another cell.
    pub(crate) moved_until: Offset,
    /// The wall time at which a replay that should be silent last let a possibly handled event emit.
    repeated_ms: Option<u64>,
    /// Events of timers that may have a duplicate, by the hash of their id. See [`Self::note_timer`].
    timers: BTreeMap<u64, Offset>,
}

/// What remains of a subscription's marks after its group leaves the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DroppedMarks {
    /// No event from this offset on has emitted or is cancelled.
    pub(crate) end: Offset,
    /// The end of the replay that was running, if any.
    replay_end: Offset,
}

/// The marks of one type. Its sets say nothing about the events of other types that they contain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TypeMarks {
    /// Replaces [`ReplayMarks::handled`], and outweighs `ignored`.
    handled: Cursor,
    /// The events that were ignored since the latest seek.
    ignored: Cursor,
    /// No event from this offset on has succeeded since the latest seek, so a range of `ignored` may begin here.
    succeeded_until: Offset,
}

impl ReplayMarks {
    /// The marks of a subscription that starts with these settled events.
    pub(crate) const fn new(settled: Cursor) -> Self {
        Self {
            handled: Cursor::new(Offset::ZERO),
            unhandled: settled,
            reacted: Cursor::new(Offset::ZERO),
            cancelled: Cursor::new(Offset::ZERO),
            cancelled_timers: BTreeMap::new(),
            lost_cancellations_end: Offset::ZERO,
            types: BTreeMap::new(),
            known_from: Offset::ZERO,
            silent_until: Offset::ZERO,
            in_doubt_until: Offset::ZERO,
            repeats_until: Offset::ZERO,
            moved_until: Offset::ZERO,
            repeated_ms: None,
            timers: BTreeMap::new(),
        }
    }

    /// Summarizes the marks of a group that leaves the topic at the position `settled`.
    pub(crate) fn dropped(&self, settled: &Cursor) -> DroppedMarks {
        let replayed = self.after_seek(settled, Offset::ZERO, Offset::ZERO, ReplayEmits::Once);
        DroppedMarks {
            end: replayed.silent_until.max(self.in_doubt_until).max(self.cancelled.end()),
            replay_end: self.silent_until.max(self.repeats_until),
        }
    }

    /// Notes that the group rejoins the topic at the position `settled`. A silent seek to the events that it handled
    /// earlier is rejected, and those that are delivered again anyway are reported.
    pub(crate) fn rejoin(
        &mut self,
        DroppedMarks { end, replay_end }: DroppedMarks,
        settled: &Cursor,
    ) {
        self.forget_below(end.min(settled.end()));
        self.in_doubt_until = end;
        self.repeats_until = if settled.end() < end { end } else { replay_end };
    }

    pub(crate) const fn in_doubt_until(&self) -> Offset {
        self.in_doubt_until
    }

    pub(crate) const fn silent_until(&self) -> Offset {
        self.silent_until
    }

    pub(crate) const fn known_from(&self) -> Offset {
        self.known_from
    }

    pub(crate) const fn repeated_ms(&self) -> Option<u64> {
        self.repeated_ms
    }

    pub(crate) fn has_ignored_types(&self) -> bool {
        !self.types.is_empty()
    }

    /// Whether this type has its own marks.
    pub(crate) fn tracks(&self, type_hash: TypeHash) -> bool {
        self.types.contains_key(&type_hash)
    }

    /// The number of handled events. It includes the ignored ones, because only the log knows the type at an offset.
    pub(crate) fn n_handled_in(&self, offsets: Range<Offset>) -> u64 {
        self.handled.n_acked_in(offsets)
    }

    /// Whether all that a handler emits for this event is left out.
    pub(crate) fn is_silent(&self, offset: Offset, type_hash: TypeHash) -> bool {
        self.is_replayed(offset) && self.handled_of(type_hash).is_acked(offset)
    }

    /// Whether a reaction to a dead letter of this event has emitted before, and the latest seek wants no repeat.
    pub(crate) fn has_reacted(&self, offset: Offset) -> bool {
        self.is_replayed(offset) && self.reacted.is_acked(offset)
    }

    /// An event's mark at the position `settled`. A settled event without a mark reached a handler that acked it.
    pub(crate) fn mark_of(
        &self,
        offset: Offset,
        type_hash: TypeHash,
        settled: &Cursor,
    ) -> Option<ReplayMark> {
        let is_settled = settled.is_acked(offset);
        if offset < self.known_from && (is_settled || offset < self.silent_until) {
            return Some(ReplayMark::Forgotten);
        }
        if !is_settled {
            return self.is_silent(offset, type_hash).then_some(ReplayMark::Silent);
        }
        if self.is_cancelled(offset) {
            return Some(ReplayMark::Cancelled);
        }
        if self.handled_of(type_hash).is_acked(offset) {
            return None;
        }
        if self.unhandled.is_acked(offset) {
            // If only the marks of its type lack it, it was ignored before the latest seek.
            let was_acked = self.handled.is_acked(offset);
            if !was_acked && offset < self.in_doubt_until {
                return Some(ReplayMark::InDoubt);
            }
            return Some(if was_acked { ReplayMark::Ignored } else { ReplayMark::Unhandled });
        }
        let of_type = self.types.get(&type_hash)?;
        of_type.ignored.is_acked(offset).then_some(ReplayMark::Ignored)
    }

    /// Takes the mark of an event that has just come from another cell, at the position `settled`.
    pub(crate) fn adopt(
        &mut self,
        offset: Offset,
        type_hash: TypeHash,
        mark: ReplayMark,
        settled: &Cursor,
    ) {
        let emits_again = self.silent_until == Offset::ZERO && settled.floor() < self.handled.end();
        match mark {
            ReplayMark::Unhandled => self.note_unhandled(offset),
            ReplayMark::Cancelled => {
                self.note_unhandled(offset);
                self.note_cancelled(offset);
            }
            ReplayMark::Ignored => self.note_ignored(offset, type_hash, settled),
            ReplayMark::InDoubt => {
                self.note_unhandled(offset);
                self.in_doubt_until = offset.next();
            }
            ReplayMark::Forgotten => self.forget_below(offset.next()),
            // The replay of this cell decides, whose own events must not become silent.
            ReplayMark::Silent if emits_again => {
                self.in_doubt_until = offset.next();
                self.repeats_until = offset.next();
            }
            ReplayMark::Silent => self.silence(offset, type_hash),
        }
    }

    pub(crate) fn is_cancelled(&self, offset: Offset) -> bool {
        offset >= self.known_from && self.cancelled.is_acked(offset)
    }

    /// The cancelled and cancelling events from this offset on, as far as they are known.
    pub(crate) fn cancelled_from(&self, from: Offset) -> Cursor {
        let mut cancelled = self.cancelled.clone();
        cancelled.remove(Offset::ZERO..from.max(self.known_from));
        cancelled
    }

    pub(crate) fn note_cancelled(&mut self, offset: Offset) {
        if offset < self.known_from {
            self.lost_cancellations_end = self.lost_cancellations_end.max(offset.next());
        }
        self.cancelled.ack(offset..offset.next());
        if let Some(end) = excess_end(&self.cancelled) {
            self.forget_below(end);
        }
    }

    /// Notes that a cancelling event has succeeded after all.
    pub(crate) fn clear_cancelled(&mut self, offset: Offset) {
        if self.is_cancelled(offset) {
            self.cancelled.remove(offset..offset.next());
            self.cancelled_timers.retain(|_, cancelled| *cancelled != offset);
        }
    }

    /// Notes which timer the cancelled event at this offset stands for.
    pub(crate) fn note_cancelled_timer(&mut self, offset: Offset, key_hash: u64, timer: &RowTimer) {
        self.cancelled_timers.insert(timer_hash(key_hash, timer), offset);
    }

    pub(crate) fn has_cancelled_timers(&self) -> bool {
        !self.cancelled_timers.is_empty()
    }

    /// Whether an event of the timer topic repeats a timer that was cancelled.
    pub(crate) fn repeats_cancelled_timer(&self, event: &Event) -> bool {
        let Some(timer) = timer_of(event) else { return false };
        let earlier = self.cancelled_timers.get(&timer_hash(event.key_hash, &timer));
        earlier.is_some_and(|&offset| self.is_cancelled(offset))
    }

    /// Notes an event that is settled without a success.
    pub(crate) fn note_unhandled(&mut self, offset: Offset) {
        self.unhandled.ack(offset..offset.next());
        if let Some(end) = excess_end(&self.unhandled) {
            self.forget_below(end);
        }
    }

    /// Notes an event that is about to be acked without a handler, at the position `settled`.
    pub(crate) fn note_ignored(&mut self, offset: Offset, type_hash: TypeHash, settled: &Cursor) {
        if self.types.len() >= REPLAY_TYPES_MAX && !self.types.contains_key(&type_hash) {
            return self.note_unhandled(offset);
        }
        let of_type = self.types.entry(type_hash).or_insert_with(|| TypeMarks {
            handled: self.handled.clone(),
            ignored: Cursor::new(Offset::ZERO),
            succeeded_until: settled.end(),
        });
        of_type.ignored.ack(of_type.succeeded_until.min(offset)..offset.next());
        if let Some(end) = excess_end(&of_type.ignored) {
            self.forget_below(end);
        }
    }

    /// Notes that the ignored events of a type among these offsets are delivered after all. Their successes then need no
    /// marks.
    pub(crate) fn clear_ignored(&mut self, offsets: Range<Offset>, type_hash: TypeHash) {
        if let Some(of_type) = self.types.get_mut(&type_hash) {
            of_type.ignored.remove(offsets);
        }
    }

    /// Notes a success. Passing a type that the event does not have is harmless.
    pub(crate) fn note_success(&mut self, offset: Offset, type_hash: TypeHash) {
        let Some(of_type) = self.types.get_mut(&type_hash) else { return };
        of_type.succeeded_until = of_type.succeeded_until.max(offset.next());
        // The next seek finds all other successes in the cursor.
        if of_type.ignored.is_acked(offset) || self.unhandled.is_acked(offset) {
            of_type.handled.ack(offset..offset.next());
        }
    }

    /// Notes that an unsettled event could emit at this wall time. That is a repeat if a replay has lost its marks.
    pub(crate) fn note_emit(&mut self, offset: Offset, wall_ms: u64) {
        if !self.may_repeat(offset) {
            return;
        }
        let is_in_doubt = offset < self.repeats_until && !self.handled.is_acked(offset);
        if offset < self.known_from || is_in_doubt {
            self.note_repeat(wall_ms);
        }
    }

    /// Whether a replay covers this offset.
    pub(crate) fn may_repeat(&self, offset: Offset) -> bool {
        offset < self.silent_until.max(self.repeats_until)
    }

    /// Notes that an event may have emitted for the second time, at this wall time.
    pub(crate) const fn note_repeat(&mut self, wall_ms: u64) {
        self.repeated_ms = Some(wall_ms);
    }

    /// Notes that the reaction to a dead letter has emitted events.
    pub(crate) fn note_reaction(&mut self, offset: Offset) {
        self.reacted.ack(offset..offset.next());
        if let Some(end) = excess_end(&self.reacted) {
            self.forget_below(end);
        }
    }

    /// Notes the success of a redriven event.
    pub(crate) fn note_redriven(&mut self, offset: Offset) {
        // A moved dead letter has its own offset, so its event, which moved too, still looks unhandled.
        if offset < self.moved_until {
            self.in_doubt_until = self.in_doubt_until.max(self.moved_until);
        }
        self.handled.ack(offset..offset.next());
    }

    /// Notes the event of a timer that has fired during a replay, or that was replayed and has become a dead letter.
    ///
    /// A replay sets each timer again. If its replayed event fails, the timer stays set and fires a duplicate with the
    /// same id, before or after that failure. The duplicate repeats nothing that the first event has emitted.
    pub(crate) fn note_timer(&mut self, event: &Event, offset: Offset) {
        let hash = xxh3_64(event.id().as_bytes());
        let Some(other) = self.timers.get(&hash).copied().filter(|&other| other != offset) else {
            if self.timers.len() < REPLAY_TIMERS_MAX {
                self.timers.insert(hash, offset);
            }
            return;
        };
        self.timers.remove(&hash);
        let type_hash = event.type_hash();
        let first = other.min(offset);
        let duplicate = other.max(offset);
        if self.is_silent(first, type_hash) {
            self.silence(duplicate, type_hash);
        } else if self.has_reacted(first) {
            self.reacted.ack(duplicate..duplicate.next());
            self.silent_until = self.silent_until.max(duplicate.next());
        }
    }

    /// Notes the events of timers that have just been appended from `first` on, at the position `settled`.
    pub(crate) fn note_fired(&mut self, records: &Records, first: Offset, settled: &Cursor) {
        let is_replaying = settled.floor() < self.silent_until;
        if !is_replaying && self.timers.is_empty() {
            return;
        }
        let Self { timers, handled, reacted, .. } = self;
        if !is_replaying || timers.len() >= REPLAY_TIMERS_MAX {
            // Only the dead letters and the unsettled events can still meet a duplicate.
            timers.retain(|_, &mut offset| {
                handled.is_acked(offset) || reacted.is_acked(offset) || !settled.is_acked(offset)
            });
        }
        for (number, event) in (0_u64..).zip(records.events().flatten()) {
            if is_replaying || self.timers.contains_key(&xxh3_64(event.id().as_bytes())) {
                self.note_timer(&event, first.plus(number));
            }
        }
    }

    /// The marks after a seek to `to` from the position `settled`, on a topic that retains the events from `start` on.
    pub(crate) fn after_seek(
        &self,
        settled: &Cursor,
        start: Offset,
        to: Offset,
        emits: ReplayEmits,
    ) -> Self {
        let end = settled.end();
        let mut unhandled = self.unhandled.clone();
        add(&mut unhandled, &settled.gaps(end));
        // An earlier seek has left these settled without a success.
        self.cancelled_from(Offset::ZERO).spans().for_each(|events| unhandled.ack(events));
        let mut marks =
            Self { unhandled: Cursor::new(to), timers: BTreeMap::new(), ..self.clone() };
        add(&mut marks.handled, &unhandled.gaps(end));
        for of_type in marks.types.values_mut() {
            let mut unhandled = unhandled.clone();
            unhandled.ack(Offset::ZERO..of_type.ignored.floor());
            add(&mut unhandled, &of_type.ignored.ranges());
            add(&mut of_type.handled, &unhandled.gaps(end));
            of_type.ignored = Cursor::new(Offset::ZERO);
            of_type.succeeded_until = to;
        }
        marks.forget_below(start);
        marks.repeats_until = match emits {
            ReplayEmits::Once => self.in_doubt_until,
            ReplayEmits::Again => Offset::ZERO,
        };
        marks.silent_until = match emits {
            ReplayEmits::Once => marks.handled.end().max(marks.reacted.end()),
            ReplayEmits::Again => Offset::ZERO,
        };
        marks
    }

    /// Validates decoded marks on a topic that ends at `end`.
    pub(crate) fn is_sound(&self, end: Offset) -> bool {
        self.sets().all(|set| set.is_sound(end))
            && self.types.values().all(|it| it.succeeded_until <= end)
            && self.known_from <= end
            && self.silent_until <= end
            && self.timers.values().all(|&offset| offset < end)
    }

    /// The number of its ranges, types and timers.
    pub(crate) fn n_marks(&self) -> usize {
        let n_ranges: usize = self.sets().map(Cursor::n_ranges).sum();
        n_ranges
            + MARKS_PER_TYPE * self.types.len()
            + self.timers.len()
            + self.cancelled_timers.len()
    }

    /// Forgets the oldest ranges, then the timers, and then everything, until at most this many marks are left.
    pub(crate) fn shrink_to(&mut self, n_marks_max: usize) {
        // Each timer is dropped together with its event, the oldest first.
        let mut timers: Vec<_> =
            self.cancelled_timers.iter().map(|(&hash, &offset)| (offset, hash)).collect();
        timers.sort_unstable();
        let mut timers = timers.into_iter().peekable();
        while self.n_marks() > n_marks_max {
            if let Some((_, hash)) = timers.next_if(|&(offset, _)| offset < self.known_from) {
                self.cancelled_timers.remove(&hash);
                continue;
            }
            let oldest = self.sets().filter_map(Cursor::first_range_end).min();
            match oldest {
                Some(end) => self.forget_below(end),
                None if !self.timers.is_empty() => self.timers.clear(),
                None => {
                    let end = self.sets().map(Cursor::end).max().unwrap_or(self.known_from);
                    self.forget_below(end);
                    self.cancelled_timers.clear();
                    assert!(self.types.is_empty(), "no type differs once all is forgotten");
                }
            }
        }
    }

    fn is_replayed(&self, offset: Offset) -> bool {
        (self.known_from..self.silent_until).contains(&offset)
    }

    fn handled_of(&self, type_hash: TypeHash) -> &Cursor {
        self.types.get(&type_hash).map_or(&self.handled, |it| &it.handled)
    }

    /// Makes an event silent that has emitted at another position.
    fn silence(&mut self, offset: Offset, type_hash: TypeHash) {
        let of_type = self.types.get_mut(&type_hash).map(|it| &mut it.handled);
        for handled in once(&mut self.handled).chain(of_type) {
            handled.ack(offset..offset.next());
        }
        self.silent_until = self.silent_until.max(offset.next());
    }

    fn sets(&self) -> impl Iterator<Item = &Cursor> {
        let of_types = self.types.values().flat_map(|it| [&it.handled, &it.ignored]);
        [&self.handled, &self.unhandled, &self.reacted, &self.cancelled].into_iter().chain(of_types)
    }

    /// Forgets the marks below an offset, and the types whose marks no longer differ from the others.
    fn forget_below(&mut self, end: Offset) {
        let lost = self.cancelled.spans().take_while(|events| events.start < end).last();
        if let Some(lost) = lost
            && lost.end.min(end) > self.known_from
        {
            self.lost_cancellations_end = lost.end.min(end);
        }
        let Self { handled, unhandled, reacted, cancelled, types, known_from, .. } = self;
        *known_from = end.max(*known_from);
        let of_types = types.values_mut().flat_map(|it| [&mut it.handled, &mut it.ignored]);
        for set in [&mut *handled, unhandled, reacted, cancelled].into_iter().chain(of_types) {
            set.ack(Offset::ZERO..end);
        }
        types.retain(|_, it| it.ignored.end() > *known_from || it.handled != *handled);
    }
}

/// Identifies a timer as [`RowTimer::is_same_as`] does.
fn timer_hash(key_hash: u64, timer: &RowTimer) -> u64 {
    xxh3_64_with_seed(
        timer.name.as_bytes(),
        xxh3_64_with_seed(&timer.token.to_le_bytes(), key_hash),
    )
}

/// The end of the oldest range of a set that has one too many.
fn excess_end(set: &Cursor) -> Option<Offset> {
    if set.n_ranges() > UNHANDLED_RANGES_MAX { set.first_range_end() } else { None }
}

fn add(set: &mut Cursor, ranges: &[AckRange]) {
    for &AckRange { start, len } in ranges {
        set.ack(start..start.plus(len.into()));
    }
}
