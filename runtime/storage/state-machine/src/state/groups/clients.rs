//! Tracks since when no other member can have taken a client's events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidings_types::claim::ClientKey;
use tidings_types::id::NodeId;
use tidings_types::offset::GroupEpoch;

/// The clients of a group's hosted members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Clients {
    members: BTreeMap<NodeId, Tenure>,
    /// The client that has the group to itself. Its tenure outlasts disconnections, until somebody else joins.
    sole: Option<Tenure>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Tenure {
    client: ClientKey,
    since: GroupEpoch,
}

impl Clients {
    /// Notes the join that started this epoch.
    pub(crate) fn join(&mut self, node: NodeId, client: Option<ClientKey>, epoch: GroupEpoch) {
        self.sole.take_if(|sole| Some(sole.client) != client);
        if let Some(client) = client {
            self.members.insert(node, Tenure { client, since: epoch });
        }
    }

    /// Notes the removal that ends this epoch.
    pub(crate) fn leave(&mut self, node: NodeId, epoch: GroupEpoch) {
        if let Some(tenure) = self.members.remove(&node) {
            self.note_gap(tenure.client, epoch);
        }
    }

    /// Notes that a client's events may have returned to the leader in this epoch.
    pub(crate) fn note_gap(&mut self, client: ClientKey, epoch: GroupEpoch) {
        for tenure in self.members.values_mut().filter(|it| it.client == client) {
            tenure.since = GroupEpoch::new(epoch.get().saturating_add(1));
        }
    }

    /// Checks whether one client now has all of the group's members.
    pub(crate) fn find_sole(&mut self, n_members: usize) {
        if self.sole.is_none()
            && let Some(&oldest) = self.members.values().min_by_key(|it| it.since)
            && self.members.values().filter(|it| it.client == oldest.client).count() == n_members
        {
            self.sole = Some(oldest);
        }
    }

    /// See [`UntakenAttempts::since`](tidings_types::claim::UntakenAttempts::since).
    pub(crate) fn untaken_since(&self) -> BTreeMap<ClientKey, GroupEpoch> {
        let mut epochs = BTreeMap::new();
        for tenure in self.members.values().chain(&self.sole) {
            let since = epochs.entry(tenure.client).or_insert(tenure.since);
            *since = tenure.since.min(*since);
        }
        epochs
    }
}
