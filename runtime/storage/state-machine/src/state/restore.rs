//! Turns the state of a lost cluster into the first state of a new cluster.

pub(crate) mod ancestry;
pub(crate) mod queries;
pub(crate) mod retract;
pub(crate) mod retractions;

use std::sync::Arc;

use tidings_types::effect::Effect;
use tidings_types::offset::GroupEpoch;

use crate::state::cells::begin_recovery;
use crate::state::duplicates::producers::Producers;
use crate::state::erasures::erased_keys::ErasedKeys;
use crate::state::groups::remove_group;
use crate::state::restore::ancestry::{Ancestry, KnownUntil, first_epoch};
use crate::state::retention::purge_points::PurgePoints;
use crate::state::{StateMachine, requests};

impl StateMachine {
    /// Forgets all nodes, instances and producers. Topics, positions, dead letters, scheduled events, recent
    /// ids and credentials stay. The groups of broadcast services go, because their read models were lost with their
    /// processes. The log is empty: all retained events must be in the archive. `effects` gets the writes
    /// that delete the rows of these groups, and that answer the requests of asks to them.
    ///
    /// `lost` is the id of the cluster that had this state, and `wall_ms` the time in milliseconds since 1970.
    #[must_use]
    pub fn for_new_cluster(mut self, lost: &str, wall_ms: u64, effects: &mut Vec<Effect>) -> Self {
        let highest = self
            .groups
            .values()
            .map(|it| it.epoch)
            .fold(self.restore().first_epoch(), GroupEpoch::max);
        let first_epoch = first_epoch(highest, wall_ms);
        let ends = self.topics.iter().map(|(id, topic)| (id, topic.end)).collect();
        self.ancestry = Some(Arc::new(Ancestry {
            cluster: lost.to_owned(),
            ends,
            first_epoch,
            began_ms: self.ts_ms,
            known_until: KnownUntil::default(),
            erased_keys: ErasedKeys::default(),
        }));
        self.nodes.clear();
        self.instances = Arc::default();
        self.producers = Producers::default();
        self.purge_points = PurgePoints::default();
        begin_recovery(&mut self, wall_ms);
        self.erasures.by_node.clear();
        for group in self.groups.values_mut().map(Arc::make_mut) {
            group.members.clear();
            group.removals.clear();
            group.former_members.clear();
            group.claims.clear();
            group.kept_events.clear();
            group.clients = Default::default();
            group.sole_member = None;
            group.seek_epoch = first_epoch;
            group.idle_since_ms = self.ts_ms;
            group.epoch = first_epoch;
        }
        let broadcast = self.group_ids.iter().filter(|(name, _)| name.owner().is_some());
        let n_before = effects.len();
        for group in broadcast.map(|(_, &group)| group).collect::<Vec<_>>() {
            remove_group(&mut self, group, effects).expect("no group has members");
        }
        requests::follow_effects(&mut self, n_before, effects);
        self.purged = self.applied;
        self.purge_points.add(self.retention().purge_point());
        self
    }
}
