//! What the [marks of replays](crate::replay) allow a seek, and the limits on marks and exceptions.

use std::sync::Arc;

use tidings_types::ask::is_answers_type;
use tidings_types::id::GroupId;
use tidings_types::layout::command::ReplayEmits;
use tidings_types::limits::{ALL_EXCEPTION_RANGES_MAX, ALL_REPLAY_MARKS_MAX};
use tidings_types::offset::{Offset, TopicOffset};

use crate::replay::{RepeatingReplay, SilenceRefused};
use crate::state::StateMachine;
use crate::subscription::Subscription;

impl StateMachine {
    /// The number of offsets from `to` on whose events would be silent after a seek there, unless they were ignored.
    ///
    /// # Errors
    /// If that seek needs another choice of the operator.
    pub fn n_silent_after_seek(
        &self,
        group: GroupId,
        TopicOffset { topic, offset: to }: TopicOffset,
        emits: ReplayEmits,
    ) -> Result<u64, SilenceRefused> {
        if emits == ReplayEmits::Again {
            return Ok(0);
        }
        let Some(found) = self.groups.get(&group) else { return Ok(0) };
        let Some(subscription) = found.subscriptions.get(&topic) else { return Ok(0) };
        // The seek itself refuses an offset that the topic does not have.
        let retained = self.topics.get(topic).filter(|it| (it.start..=it.end).contains(&to));
        let Some(retained) = retained else { return Ok(0) };
        let marks = subscription.marks.after_seek(subscription.cursor(), retained.start, to, emits);
        if to < marks.known_from() {
            return Err(SilenceRefused::Forgotten { below: marks.known_from() });
        }
        let n_silent = marks.n_handled_in(to..retained.end);
        if n_silent > 0 && found.filters.iter().any(|filter| is_answers_type(filter.kind())) {
            return Err(SilenceRefused::Asks);
        }
        Ok(n_silent)
    }

    /// Whether a seek to the start of each topic of the group can be silent.
    pub fn can_replay_all(&self, group: GroupId) -> bool {
        let mut topics = self.groups.get(&group).into_iter().flat_map(|it| it.subscriptions.keys());
        topics.all(|&topic| {
            let start = self.topics.get(topic).map_or(Offset::ZERO, |it| it.start);
            self.n_silent_after_seek(group, TopicOffset::new(topic, start), ReplayEmits::Once)
                .is_ok()
        })
    }

    /// The replays that have let events emit again since this wall time, because their marks were forgotten.
    pub fn repeating_replays(&self, since_ms: u64) -> Vec<RepeatingReplay> {
        let replays = self.groups.iter().flat_map(|(&group, found)| {
            found.subscriptions.iter().filter_map(move |(&topic, subscription)| {
                subscription.marks.repeated_ms().filter(|&wall_ms| wall_ms >= since_ms)?;
                let below = TopicOffset::new(topic, subscription.marks.known_from());
                Some(RepeatingReplay { group, below })
            })
        });
        replays.collect()
    }

    /// If all subscriptions together have too many marks, cuts the largest of them to an equal share. The events whose marks
    /// are forgotten emit again.
    pub(crate) fn limit_replay_marks(&mut self) {
        self.limit_subscriptions(
            ALL_REPLAY_MARKS_MAX,
            |subscription| subscription.marks.n_marks(),
            |subscription, share| subscription.marks.shrink_to(share),
        );
    }

    /// The same for exceptions. Forgotten outcomes read as unknown.
    pub(crate) fn limit_exceptions(&mut self) {
        self.limit_subscriptions(
            ALL_EXCEPTION_RANGES_MAX,
            |subscription| subscription.exceptions.n_ranges(),
            |subscription, share| subscription.exceptions.shrink_to(share),
        );
    }

    fn limit_subscriptions(
        &mut self,
        total_max: usize,
        size_of: fn(&Subscription) -> usize,
        shrink: fn(&mut Subscription, usize),
    ) {
        let subscriptions = self.groups.values().flat_map(|group| group.subscriptions.values());
        let sizes = subscriptions.map(size_of).filter(|&size| size > 0);
        let Some(share) = largest_share(sizes.collect(), total_max) else { return };
        for group in self.groups.values_mut() {
            if group.subscriptions.values().any(|subscription| size_of(subscription) > share) {
                for subscription in Arc::make_mut(group).subscriptions.values_mut() {
                    shrink(subscription, share);
                }
            }
        }
    }
}

/// The largest size to which the larger ones of these sizes can be cut so that all fit; `None` if they fit uncut.
fn largest_share(mut sizes: Vec<usize>, mut room: usize) -> Option<usize> {
    sizes.sort_unstable();
    for (n_smaller, &size) in sizes.iter().enumerate() {
        let share = room / (sizes.len() - n_smaller);
        if size > share {
            return Some(share);
        }
        room -= size;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_subscriptions_leave_their_room_to_the_large_ones() {
        assert_eq!(largest_share(vec![90, 1, 90, 1], 100), Some(49));
        assert_eq!(largest_share(vec![97, 1, 1, 1], 100), None);
    }
}
