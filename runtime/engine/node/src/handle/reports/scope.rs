//! The part of a cluster that a query is about, so that its cost does not grow with the other parts.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidings_state_machine::StateMachine;
use tidings_types::id::GroupId;
use tidings_types::name::{GroupName, TopicName, groups_named};

/// The groups and topics that a report describes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    Everything,
    /// These groups, and no topic. The name of a broadcast service stands for all its groups.
    Groups(BTreeSet<String>),
    /// This topic, and no group.
    Topic(TopicName),
}

impl Scope {
    /// No group and no topic.
    pub const NOTHING: Self = Self::Groups(BTreeSet::new());

    pub fn group(name: &GroupName) -> Self {
        Self::Groups([name.to_string()].into())
    }

    pub fn topic(name: &TopicName) -> Self {
        Self::Topic(name.clone())
    }

    /// The groups within the scope that exist.
    pub fn group_ids(&self, state: &StateMachine) -> BTreeSet<GroupId> {
        match self {
            Self::Everything => state.groups().ids().collect(),
            Self::Groups(names) => {
                names.iter().flat_map(|name| state.groups().named(name)).collect()
            }
            Self::Topic(_) => BTreeSet::new(),
        }
    }

    /// The entries of the groups within the scope.
    pub fn groups_in<'a, K: Borrow<str> + Ord, V>(
        &self,
        by_group: &'a BTreeMap<K, V>,
    ) -> Vec<(&'a K, &'a V)> {
        match self {
            Self::Everything => by_group.iter().collect(),
            Self::Groups(names) => names.iter().flat_map(|it| groups_named(by_group, it)).collect(),
            Self::Topic(_) => Vec::new(),
        }
    }

    /// The entries of the topics within the scope.
    pub fn topics_in<'a, V>(&self, by_topic: &'a BTreeMap<String, V>) -> Vec<(&'a String, &'a V)> {
        match self {
            Self::Everything => by_topic.iter().collect(),
            Self::Groups(_) => Vec::new(),
            Self::Topic(name) => Vec::from_iter(by_topic.get_key_value(name.as_str())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stands_for_its_group_and_for_the_groups_of_its_broadcast_service() {
        let names =
            ["mai", "mail", "mail-2", "mail.eu", "mail.eu.n1", "mail.n1", "mail.n2", "mailer"];
        let groups = BTreeMap::from(names.map(|name| (name, ())));
        let found = |name| {
            let scope = Scope::group(&GroupName::new(name).unwrap());
            scope.groups_in(&groups).into_iter().map(|(&name, ())| name).collect::<Vec<_>>()
        };
        assert_eq!(found("mail"), ["mail", "mail.n1", "mail.n2"]);
        assert_eq!(found("mail.n2"), ["mail.n2"]);
    }
}
