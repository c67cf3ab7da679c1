//! Maps the ids of consumer groups to their names, and counts the removals of this process.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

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
        // A panic cannot leave the map half-changed, so a poisoned lock is safe to use.
        let mut names = self.names.write().unwrap_or_else(PoisonError::into_inner);
        names.entry(group).or_insert_with(|| name.clone());
    }

    /// Forgets a group that was removed.
    pub fn remove(&self, group: GroupId) {
        self.names.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
        self.n_removals.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
    }

    /// Counts a removal of this process from a group, after which the events that it holds no longer count.
    pub(crate) fn count_removal(&self, group: GroupId) {
        *self
            .n_removals
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(group)
            .or_default() += 1;
    }

    pub fn n_removals(&self, group: GroupId) -> u64 {
        self.n_removals
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&group)
            .copied()
            .unwrap_or_default()
    }

    pub fn ids(&self) -> Vec<GroupId> {
        self.names.read().unwrap_or_else(PoisonError::into_inner).keys().copied().collect()
    }

    pub fn id_of(&self, name: &GroupName) -> Option<GroupId> {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        names.iter().find_map(|(&group, known)| (known == name).then_some(group))
    }

    pub fn name(&self, group: GroupId) -> Option<GroupName> {
        self.names.read().unwrap_or_else(PoisonError::into_inner).get(&group).cloned()
    }

    /// The group's name, or its id if the name is unknown.
    pub fn name_of(&self, group: GroupId) -> String {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        names.get(&group).map_or_else(|| group.to_string(), ToString::to_string)
    }
}
