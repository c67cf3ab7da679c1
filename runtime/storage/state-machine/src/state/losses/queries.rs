//! Queries about events that were lost unhandled.

use std::ops::Range;
use std::sync::Arc;

use tidings_types::id::TopicId;
use tidings_types::offset::{Offset, TopicOffset};

use crate::state::StateMachine;
use crate::state::groups::table::Group;
use crate::state::losses::table::{Loss, LossCause, LossRecord};
use crate::state::losses::unsettled;

/// Queries about events that were lost unhandled.
#[derive(Clone, Copy, Debug)]
pub struct LossQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn losses(&self) -> LossQueries<'_> {
        LossQueries { state: self }
    }
}

impl<'a> LossQueries<'a> {
    /// The unsettled events that each group loses if these offsets are given up. The ranges must not overlap.
    pub fn within(self, topic: TopicId, offsets: &[Range<Offset>]) -> Vec<Loss> {
        let of_group = |group: &Arc<Group>| {
            let below = |end| {
                unsettled(self.state, group, TopicOffset::new(topic, end), LossCause::Corrupted)
            };
            let n_below = |end| below(end).map_or(0, |loss| loss.n_events);
            let n_within =
                offsets.iter().map(|it| n_below(it.end).saturating_sub(n_below(it.start)));
            Some(Loss { n_events: n_within.sum(), ..below(Offset::ZERO)? })
        };
        self.state.groups.values().filter_map(of_group).filter(|loss| loss.n_events > 0).collect()
    }

    /// The last losses of unhandled events, the newest first.
    pub fn newest_first(self) -> impl Iterator<Item = &'a LossRecord> {
        self.state.losses.newest_first()
    }

    /// The offsets of a topic that an operator has given up, because no node had a good copy of their events.
    pub fn given_up(self, topic: TopicId) -> impl Iterator<Item = Range<Offset>> {
        self.state.losses.given_up(topic)
    }
}
