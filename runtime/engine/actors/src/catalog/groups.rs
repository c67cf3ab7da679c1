//! Maps the ids of consumer groups to their names, and counts the removals of this process.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use tidings_types::id::GroupId;
use tidings_types::name::GroupName;

/// The names of the groups that this process knows.
#[derive(Debug, Default)]
pub struct GroupTable {
    names: RwLock<BTreeMap<GroupId, GroupName>>,
    n_removals: RwLock<BTreeMap<GroupId, u64>>,
}

impl GroupTable {
    pub fn insert(&self, group: GroupId, name: &GroupName) {
        let mut names = self.names.write();
        names.entry(group).or_insert_with(|| name.clone());
    }

    /// Forgets a group that was removed.
    pub fn remove(&self, group: GroupId) {
        self.names.write().remove(&group);
        self.n_removals.write().remove(&group);
    }

    /// Counts a removal of this process from a group, after which the events that it holds no longer count.
    pub(crate) fn count_removal(&self, group: GroupId) {
        *self.n_removals.write().entry(group).or_default() += 1;
    }

    pub fn n_removals(&self, group: GroupId) -> u64 {
        self.n_removals.read().get(&group).copied().unwrap_or_default()
    }

    pub fn ids(&self) -> Vec<GroupId> {
        self.names.read().keys().copied().collect()
    }

    pub fn id_of(&self, name: &GroupName) -> Option<GroupId> {
        let names = self.names.read();
        names.iter().find_map(|(&group, known)| (known == name).then_some(group))
    }

    pub fn name(&self, group: GroupId) -> Option<GroupName> {
        self.names.read().get(&group).cloned()
    }

    /// The group's name, or its id if the name is unknown.
    pub fn name_of(&self, group: GroupId) -> String {
        let names = self.names.read();
        names.get(&group).map_or_else(|| group.to_string(), ToString::to_string)
    }
}
