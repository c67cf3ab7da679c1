//! Queries about what a restored cluster inherits.

use tidings_types::id::TopicId;
use tidings_types::offset::{GroupEpoch, Offset};

use crate::state::StateMachine;
use crate::state::restore::ancestry::KnownUntil;

/// Queries about what a restored cluster inherits.
#[derive(Clone, Copy, Debug)]
pub struct RestoreQueries<'a> {
    pub(super) state: &'a StateMachine,
}

impl StateMachine {
    pub const fn restore(&self) -> RestoreQueries<'_> {
        RestoreQueries { state: self }
    }
}

impl<'a> RestoreQueries<'a> {
    /// The offset below which a topic has the same events as in the cluster with this id. `None` unless this cluster
    /// was restored or recovered from that cluster.
    pub fn common_end(self, cluster: &str, topic: TopicId) -> Option<Offset> {
        let ancestry = self.state.ancestry.as_ref().filter(|it| it.cluster == cluster)?;
        Some(ancestry.ends.get(&topic).copied().unwrap_or_default())
    }

    /// The id of the cluster from which this cluster was restored or recovered, and how far its retractions are known.
    pub fn restored_from(self) -> Option<(&'a str, KnownUntil)> {
        self.state.ancestry.as_ref().map(|it| (it.cluster.as_str(), it.known_until))
    }

    /// The epoch of a new group.
    pub(crate) fn first_epoch(self) -> GroupEpoch {
        let restored = self.state.ancestry.as_ref().map_or(GroupEpoch::FIRST, |it| it.first_epoch);
        let removed = self.state.added.removed_epoch;
        removed.map_or(restored, |epoch| restored.max(GroupEpoch::new(epoch.get().wrapping_add(1))))
    }
}
