//! Validated names of topics and groups.
//!
//! Names are never used as paths: files on disk are named by number.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::id::NodeId;
use crate::limits::NAME_BYTES_MAX;

/// Why a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadName {
    #[error("name has {n_bytes} bytes; it must have 1 to {NAME_BYTES_MAX}")]
    Length { n_bytes: usize },
    /// A character other than a-z, 0-9, `.`, `_` and `-`.
    #[error("name has the character {found:?}; allowed are a-z, 0-9, '.', '_' and '-'")]
    Character {
        /// The first such character.
        found: char,
    },
    /// The name starts or ends with a dot, or has two in a row.
    #[error("name starts or ends with a dot, or has two dots in a row")]
    EmptyToken,
}

fn check(name: &str) -> Result<(), BadName> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(BadName::Length { n_bytes: name.len() });
    }
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    if let Some(found) = name.chars().find(|&c| !is_allowed(c)) {
        return Err(BadName::Character { found });
    }
    if name.split('.').any(str::is_empty) {
        return Err(BadName::EmptyToken);
    }
    Ok(())
}

/// The service of a group, and its node for a broadcast service: `users.n2` is `users` on
/// `n2`. Other groups have the name of their service.
pub fn service_of(group: &str) -> (&str, Option<&str>) {
    let is_node = |name: &str| name.starts_with('n') && name.parse::<NodeId>().is_ok();
    match group.rsplit_once('.') {
        Some((service, node)) if is_node(node) => (service, Some(node)),
        _ => (group, None),
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(String);

        impl $name {
            /// Checks the grammar `[a-z0-9._-]{1,128}`, with non-empty tokens between dots.
            ///
            /// # Errors
            /// The first rule that the name breaks.
            pub fn new(name: impl Into<String>) -> Result<Self, BadName> {
                let name = name.into();
                check(&name)?;
                Ok(Self(name))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = BadName;

            fn try_from(name: String) -> Result<Self, BadName> {
                Self::new(name)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }
    };
}

name!(
    /// Name of a topic, dot-separated: `users`, `orders.eu`.
    TopicName
);
name!(
    /// Name of a consumer group, which identifies a service's subscriptions durably.
    GroupName
);

impl GroupName {
    /// The group that a broadcast service with this name has on a node, such as `users.n2`.
    /// [`service_of`] is the reverse.
    ///
    /// # Errors
    /// [`BadName::Length`] if the name leaves no room for the name of the node.
    pub fn on_node(&self, node: NodeId) -> Result<Self, BadName> {
        Self::new(format!("{self}.{node}"))
    }
}

/// Separates the topic from the group in the name of a copy.
const COPY: &str = "._copy.";

/// Topics of another broker are copied into the log, once for each group.
impl TopicName {
    /// The copy of this topic for a group.
    ///
    /// # Errors
    /// If both names together are too long.
    pub fn copy_for(&self, group: &GroupName) -> Result<Self, BadName> {
        Self::new(format!("{self}{COPY}{group}"))
    }

    /// The topic and the group of a copy.
    pub fn copied(&self) -> Option<(&str, &str)> {
        self.0.split_once(COPY)
    }

    /// The name for people: a copy has the name of its original.
    pub fn shown(&self) -> &str {
        self.copied().map_or(&self.0, |(topic, _)| topic)
    }

    /// The topic with the dead letters of a copy, which the broker stores, too.
    pub fn dead_letter_topic(&self) -> Option<Self> {
        let (topic, group) = self.copied()?;
        Self::new(format!("{topic}.{group}.dead")).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_of_nodes_belong_to_one_service() {
        let group = GroupName::new("users").unwrap().on_node(NodeId::new(12)).unwrap();
        assert_eq!(service_of(group.as_str()), ("users", Some("n12")));
        for group in ["users", "users.eu", "users.north", "n2", "users.n"] {
            assert_eq!(service_of(group), (group, None));
        }
    }

    #[test]
    fn copies_are_shown_as_their_original() {
        let (topic, group) =
            (TopicName::new("orders.eu").unwrap(), GroupName::new("mail").unwrap());
        let copy = topic.copy_for(&group).unwrap();
        assert_eq!((copy.shown(), copy.copied()), ("orders.eu", Some(("orders.eu", "mail"))));
        assert_eq!(copy.dead_letter_topic().unwrap().as_str(), "orders.eu.mail.dead");
        assert_eq!((topic.shown(), topic.dead_letter_topic()), ("orders.eu", None));
    }

    #[test]
    fn names_outside_the_grammar_are_rejected() {
        for good in ["users", "orders.eu", "a", "x-1_2.y"] {
            assert!(TopicName::new(good).is_ok(), "{good}");
        }
        let long = "a".repeat(NAME_BYTES_MAX + 1);
        for bad in ["", "Users", "../x", "a b", "a..b", ".a", "a.", "ü", "a\0", long.as_str()] {
            assert!(TopicName::new(bad).is_err(), "{bad}");
        }
    }
}
