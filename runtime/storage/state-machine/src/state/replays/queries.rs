//! Queries about what a seek would replay.

use tidings_types::ask::is_answers_type;
use tidings_types::id::GroupId;
use tidings_types::layout::command::ReplayEmits;
use tidings_types::offset::{Offset, TopicOffset};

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
    /// If that seek needs another choice of the operator.
    pub fn n_silent_after_seek(
        self,
        group: GroupId,
        TopicOffset { topic, offset: to }: TopicOffset,
        emits: ReplayEmits,
    ) -> Result<u64, SilenceRefused> {
        if emits == ReplayEmits::Again {
            return Ok(0);
        }
        let Some(found) = self.state.groups.get(&group) else { return Ok(0) };
        let Some(subscription) = found.subscriptions.get(&topic) else { return Ok(0) };
        // The seek itself refuses an offset that the topic does not have.
        let retained = self.state.topics.get(topic).filter(|it| (it.start..=it.end).contains(&to));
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
    pub fn can_replay_all(self, group: GroupId) -> bool {
        let mut topics =
            self.state.groups.get(&group).into_iter().flat_map(|it| it.subscriptions.keys());
        topics.all(|&topic| {
            let start = self.state.topics.get(topic).map_or(Offset::ZERO, |it| it.start);
            self.n_silent_after_seek(group, TopicOffset::new(topic, start), ReplayEmits::Once)
                .is_ok()
        })
    }

    /// The replays that have let events emit again since this wall time, because their marks were forgotten.
    pub fn repeating(self, since_ms: u64) -> Vec<RepeatingReplay> {
        let replays = self.state.groups.iter().flat_map(|(&group, found)| {
            found.subscriptions.iter().filter_map(move |(&topic, subscription)| {
                subscription.marks.repeated_ms().filter(|&wall_ms| wall_ms >= since_ms)?;
                let below = TopicOffset::new(topic, subscription.marks.known_from());
                Some(RepeatingReplay { group, below })
            })
        });
        replays.collect()
    }
}
