//! Turns the state of a lost cluster into the first state of a new cluster.

use std::sync::Arc;

use tidings_types::effect::Effect;
use tidings_types::offset::GroupEpoch;

use super::purge::remove_group;
use crate::state::StateMachine;

/// The lost cluster may have gone on after this state, and other systems remember its epochs as fencing tokens.
const EPOCHS_SKIPPED: u32 = 1 << 20;

impl StateMachine {
    /// Forgets all nodes, instances and producers. Topics, positions, dead letters, scheduled events, recent
    /// ids and credentials stay. The groups of broadcast services go, because their read models were lost with their
    /// processes. The log is empty: all retained events must be in the archive. `effects` gets the writes
    /// that delete the rows of these groups.
    #[must_use]
    pub fn for_new_cluster(mut self, effects: &mut Vec<Effect>) -> Self {
        (self.nodes, self.instances, self.producers, self.purge_points) = Default::default();
        for group in self.groups.values_mut().map(Arc::make_mut) {
            (group.members, group.removals) = Default::default();
            group.idle_since_ms = self.ts_ms;
            group.epoch = GroupEpoch::new(group.epoch.get().wrapping_add(EPOCHS_SKIPPED));
        }
        let broadcast = self.group_ids.iter().filter(|(name, _)| name.owner().is_some());
        for group in broadcast.map(|(_, &group)| group).collect::<Vec<_>>() {
            remove_group(&mut self, group, effects).expect("no group has members");
        }
        self.purged = self.applied;
        self.purge_points.add(self.purge_point());
        self
    }
}
