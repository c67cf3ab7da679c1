//! Maps the ids of consumer groups to their names, and counts the removals of this process.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use tidings_types::id::GroupId;
use tidings_types::name::{FormerNames, GroupName};

/// The names of the groups that this process knows.
#[derive(Debug, Default)]
pub struct GroupTable {
    names: RwLock<BTreeMap<GroupId, GroupName>>,
    n_removals: RwLock<BTreeMap<GroupId, u64>>,
    /// The renamed groups, by their current names.
    former_names: RwLock<BTreeMap<GroupName, FormerNames>>,
}

impl GroupTable {
    pub fn insert(&self, group: GroupId, name: &GroupName) {
        let mut names = self.names.write();
        if names.get(&group) != Some(name) {
            names.insert(group, name.clone());
        }
    }

    pub fn set_former_names(&self, name: &GroupName, former: FormerNames) {
        let mut former_names = self.former_names.write();
        if former.as_slice().is_empty() {
            former_names.remove(name);
        } else {
            former_names.insert(name.clone(), former);
        }
    }

    /// The earlier names of the group with this name. An instance learns them when it joins the group.
    pub fn former_names(&self, name: &str) -> FormerNames {
        self.former_names.read().get(name).cloned().unwrap_or_default()
    }

    /// Forgets a group that was removed.
    pub fn remove(&self, group: GroupId) {
        let name = self.names.write().remove(&group);
        if let Some(name) = name {
            self.former_names.write().remove(&name);
        }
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
