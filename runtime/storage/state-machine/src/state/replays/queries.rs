//! Queries about what a seek would replay.

use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::ReplayEmits;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::timer::TIMER_TYPE;

use crate::state::StateMachine;
use crate::state::replays::marks::{RepeatingReplay, SilenceRefused};

/// Queries about what a seek would replay.
#[derive(Clone, Copy, Debug)]
pub struct ReplayQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn replays(&self) -> ReplayQueries<'_> {
        ReplayQueries { state: self }
    }
}

impl ReplayQueries<'_> {
    /// The number of offsets from `to` on whose events would be silent after a seek there, unless they were ignored.
    ///
    /// # Errors
    /// If that seek would repeat requests, or repeat emitted events against the operator's choice.
    pub fn n_silent_after_seek(
        self,
        group: GroupId,
        TopicOffset { topic, offset: to }: TopicOffset,
        emits: ReplayEmits,
    ) -> Result<u64, SilenceRefused> {
        let Some(found) = self.state.groups.get(&group) else { return Ok(0) };
        let Some(subscription) = found.subscriptions.get(&topic) else { return Ok(0) };
        // The seek itself refuses an offset that the topic does not have.
        let retained = self.state.topics.get(topic).filter(|it| (it.start..=it.end).contains(&to));
        let Some(retained) = retained else { return Ok(0) };
        let marks = subscription.marks.after_seek(subscription.cursor(), retained.start, to, emits);
        let n_handled = marks.n_handled_in(to..retained.end);
        if n_handled > 0 && (found.asks() || found.has_workflows()) {
            return Err(SilenceRefused::Asks);
        }
        if emits == ReplayEmits::Again {
            return Ok(0);
        }
        if to < marks.known_from() {
            return Err(SilenceRefused::Forgotten { below: marks.known_from() });
        }
        Ok(n_handled)
    }

    /// Checks a replay of all the group's topics from their start.
    ///
    /// # Errors
    /// As [`Self::n_silent_after_seek`].
    pub fn check_full_replay(
        self,
        group: GroupId,
        emits: ReplayEmits,
    ) -> Result<(), SilenceRefused> {
        let Some(found) = self.state.groups.get(&group) else { return Ok(()) };
        for &topic in found.subscriptions.keys() {
            let start = self.state.topics.get(topic).map_or(Offset::ZERO, |topic| topic.start);
            self.n_silent_after_seek(group, TopicOffset::new(topic, start), emits)?;
        }
        Ok(())
    }

    /// Whether a reset could repeat timers that fired in another cell. Events move with their keys, but fired timers do
    /// not.
    pub fn lacks_moved_timers(self, group: GroupId) -> bool {
        let Some(found) = self.state.groups.get(&group) else { return false };
        let has_moved_events = found.subscriptions.iter().any(|(&topic, subscription)| {
            self.state
                .topics
                .get(topic)
                .is_some_and(|topic| topic.start < subscription.marks.moved_until)
        });
        has_moved_events && found.filters.iter().any(|filter| filter.kind() == TIMER_TYPE)
    }

    /// The number of settled events from `from` on that no replay delivers, because they are cancelled.
    pub fn n_cancelled(self, group: GroupId, from: TopicOffset) -> u64 {
        let found = self.state.groups.get(&group).and_then(|it| it.subscriptions.get(&from.topic));
        let Some(subscription) = found else { return 0 };
        let cancelled = subscription.marks.cancelled_from(from.offset);
        cancelled.spans().map(|events| subscription.cursor().n_acked_in(events)).sum()
    }

    /// The number of events from `from` on that a replay delivers even if they were cancelled, because their marks are
    /// forgotten.
    pub fn n_forgotten(self, group: GroupId, from: TopicOffset) -> u64 {
        let found = self.state.groups.get(&group).and_then(|it| it.subscriptions.get(&from.topic));
        found.map_or(0, |it| it.marks.known_from().get().saturating_sub(from.offset.get()))
    }

    /// Whether a replay from `from` on would run cancelled events whose marks are forgotten. Returns the position after
    /// the last of them. It is in the timer topic if the replay could set a cancelled timer again.
    pub fn lost_cancellations(self, group: GroupId, from: TopicOffset) -> Option<TopicOffset> {
        let found = self.state.groups.get(&group)?;
        if from.offset >= found.subscriptions.get(&from.topic)?.cursor().end() {
            return None;
        }
        let lost_from = |topic, offset| {
            let end = found.subscriptions.get(&topic)?.marks.lost_cancellations_end;
            let start = self.state.topics.get(topic)?.start;
            (start.max(offset) < end).then_some(TopicOffset::new(topic, end))
        };
        lost_from(from.topic, from.offset)
            .or_else(|| lost_from(found.timer_topic(&self.state.topics)?, Offset::ZERO))
    }

    /// Whether the cells share a group's keyed copies. A reset in one cell cannot replace those that other cells have.
    pub fn shares_copies(self, group: GroupId) -> bool {
        let found = self.state.groups.get(&group);
        let topic = found.and_then(|found| found.keyed_topic(&self.state.topics));
        topic.is_some_and(|topic| self.state.cells().is_shared(topic))
    }

    /// Whether even a silent reset may copy an event again, as after the redrive of a dead letter that has moved here.
    pub fn may_copy_twice(self, group: GroupId) -> bool {
        let Some(found) = self.state.groups.get(&group) else { return false };
        found.subscriptions.iter().any(|(&topic, subscription)| {
            self.state.topics.get(topic).is_some_and(|topic| {
                topic.start < subscription.marks.in_doubt_until()
                    && found.filters.has_keyed_copies_of(topic.name.shown())
            })
        })
    }

    /// The number of copies that retention has removed from a keyed topic, and that a silent reset therefore lacks.
    pub fn n_lost_copies(self, topic: TopicId) -> u64 {
        let replaced = self.state.added.replaced_copies.get(&topic).copied().unwrap_or_default();
        self.state.topics.get(topic).map_or(0, |found| found.start.since(replaced))
    }

    /// The replays that have let events emit again since this wall time, against the operator's choice.
    pub fn repeating(self, since_ms: u64) -> Vec<RepeatingReplay> {
        let replays = self.state.groups.iter().flat_map(|(&group, found)| {
            found.subscriptions.iter().filter_map(move |(&topic, subscription)| {
                subscription.marks.repeated_ms().filter(|&wall_ms| wall_ms >= since_ms)?;
                Some(RepeatingReplay { group, topic })
            })
        });
        replays.collect()
    }
}
