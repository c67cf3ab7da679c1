//! Validated names of topics, groups, credentials and schedules.
//!
//! Names are never used as paths: files on disk are named by number.

use std::borrow::Borrow;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use thiserror::Error;

use crate::id::NodeId;
use crate::limits::NAME_BYTES_MAX;

/// Why a name is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadName {
    #[error("name has {n_bytes} bytes; it must have 1 to {NAME_BYTES_MAX}")]
    Length { n_bytes: usize },
    /// A character other than a-z, 0-9, `.`, `_` and `-`.
    #[error("name has the character {found:?}; use only a-z, 0-9, '.', '_' and '-'")]
    Character {
        /// The first such character.
        found: char,
    },
    /// The name starts or ends with a dot, or has two in a row.
    #[error("name starts or ends with a dot, or has two dots in a row")]
    EmptyToken,
}

fn check_length(name: &str) -> Result<(), BadName> {
    let n_bytes = name.len();
    if (1..=NAME_BYTES_MAX).contains(&n_bytes) { Ok(()) } else { Err(BadName::Length { n_bytes }) }
}

/// Checks the grammar of all names, without making one.
///
/// # Errors
/// The first rule that the name breaks.
pub fn check(name: &str) -> Result<(), BadName> {
    check_length(name)?;
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    if let Some(found) = name.chars().find(|&c| !is_allowed(c)) {
        return Err(BadName::Character { found });
    }
    if name.split('.').any(str::is_empty) {
        return Err(BadName::EmptyToken);
    }
    Ok(())
}

/// The service of a group, and the name of its [`GroupOwner`] for a broadcast service: `users.n2` is
/// `users` on `n2`. Other groups have the name of their service.
pub fn service_of(group: &str) -> (&str, Option<&str>) {
    match group.rsplit_once('.') {
        Some((service, owner)) if GroupOwner::parse(owner).is_some() => (service, Some(owner)),
        _ => (group, None),
    }
}

/// The entry of the group with this name, and the entries of the groups of the broadcast service with this name.
pub fn groups_named<'a, K: Borrow<str> + Ord, V>(
    by_group: &'a BTreeMap<K, V>,
    name: &str,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let is_its = move |group: &str| group == name || service_of(group).0 == name;
    with_extensions(by_group, name, '.').filter(move |&(group, _)| is_its(K::borrow(group)))
}

/// The entries of the topics that are [shown](TopicName::shown) with this name: the original, and then its copies.
pub fn topics_shown_as<'a, V>(
    by_topic: &'a BTreeMap<TopicName, V>,
    name: &'a str,
) -> impl Iterator<Item = (&'a TopicName, &'a V)> {
    with_extensions(by_topic, name, COPY_SEPARATOR)
}

/// The entry of a name, and the entries whose names continue it with this separator. It visits no other entries.
fn with_extensions<'a, K: Borrow<str> + Ord, V>(
    by_name: &'a BTreeMap<K, V>,
    name: &str,
    separator: char,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let prefix = format!("{name}{separator}");
    let later = by_name.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
    let extended = later.take_while(move |&(key, _)| K::borrow(key).starts_with(&prefix));
    by_name.get_key_value(name).into_iter().chain(extended)
}

/// The owner of one group of a broadcast service. Its name ends the name of the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupOwner {
    /// A node, `n2`, or an instance without a data directory, `i7`. The groups of an instance are deleted
    /// when it closes.
    Process(NodeId),
    /// The data directory of an instance, with its random id: `d` and 16 hexadecimal digits. Its groups
    /// outlive the instance, as its read models do.
    Directory(u64),
}

impl GroupOwner {
    /// The reverse of `to_string`.
    pub fn parse(name: &str) -> Option<Self> {
        let owner = match name.split_at_checked(1)? {
            ("n", _) => Self::Process(name.parse().ok()?),
            ("i", number) => Self::Process(NodeId::instance(number.parse().ok()?)),
            ("d", id) => Self::Directory(u64::from_str_radix(id, 16).ok()?),
            _ => return None,
        };
        (owner.to_string() == name).then_some(owner)
    }
}

impl From<NodeId> for GroupOwner {
    fn from(process: NodeId) -> Self {
        Self::Process(process)
    }
}

impl fmt::Display for GroupOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process(process) => process.fmt(f),
            Self::Directory(id) => write!(f, "d{id:016x}"),
        }
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident) => {
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        $(#[$doc])*
        #[serde(into = "String")]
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

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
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
    ///
    /// The name also says whether the topic is a [copy](Self::is_copy).
    TopicName
);
name!(
    /// Name of a consumer group, which identifies a service's subscriptions durably.
    #[derive(Deserialize)]
    #[serde(try_from = "String")]
    GroupName
);

name!(
    /// Name of a credential, which is usually the name of the program that uses it.
    #[derive(Deserialize)]
    #[serde(try_from = "String")]
    CredentialName
);

name!(
    /// Name of a [cron schedule](crate::cron).
    #[derive(Deserialize)]
    #[serde(try_from = "String")]
    ScheduleName
);

/// The names of [internal topics](TopicName::is_internal) begin with this.
pub const INTERNAL_PREFIX: &str = "tidings.";
/// The name of a [timer topic](GroupName::timer_topic) begins with this and a dot.
pub const TIMER_TOPIC_PREFIX: &str = "tidings.timers";
/// The name of a [tick topic](GroupName::tick_topic) begins with this and a dot.
pub const TICK_TOPIC_PREFIX: &str = "tidings.schedules";
/// The name of a [keyed topic](GroupName::keyed_topic) begins with this and a dot.
pub const KEYED_TOPIC_PREFIX: &str = "tidings.keyed";
/// The prefixes of a group's [own topics](GroupName::is_own_topic). As a pattern, each stands for that topic of any group.
pub const OWN_TOPIC_PREFIXES: [&str; 3] =
    [TIMER_TOPIC_PREFIX, TICK_TOPIC_PREFIX, KEYED_TOPIC_PREFIX];
/// The topic in which the nodes record the changes of operators.
pub const AUDIT_TOPIC: &str = "tidings.audit";
/// The group of a bridge or an outbox has this before its name.
pub const BRIDGE_PREFIX: &str = "bridge.";
/// The topic with the refusal reports of a bridge or an outbox has this after the name of its group.
const REFUSED_SUFFIX: &str = ".refused";

impl GroupName {
    /// The group that a broadcast service with this name has for an owner, such as `users.n2`.
    /// [`service_of`] is the reverse.
    ///
    /// # Errors
    /// [`BadName::Length`] if the name leaves no capacity for the name of the owner.
    pub fn owned_by(&self, owner: impl Into<GroupOwner>) -> Result<Self, BadName> {
        Self::new(format!("{self}.{}", owner.into()))
    }

    /// The topic to which the timers of this group fire if it is stateful, such as `tidings.timers.orders`.
    ///
    /// # Errors
    /// [`BadName::Length`] if the name leaves no capacity for the prefix.
    pub fn timer_topic(&self) -> Result<TopicName, BadName> {
        TopicName::new(format!("{TIMER_TOPIC_PREFIX}.{self}"))
    }

    /// Whether this is the [timer topic](Self::timer_topic) of the group.
    pub fn is_timer_topic(&self, topic: &TopicName) -> bool {
        self.is_named_in(topic, TIMER_TOPIC_PREFIX)
    }

    /// The topic that gets the ticks of this group's schedules, such as `tidings.schedules.catalog`.
    ///
    /// # Errors
    /// [`BadName::Length`] if the name leaves no capacity for the prefix.
    pub fn tick_topic(&self) -> Result<TopicName, BadName> {
        TopicName::new(format!("{TICK_TOPIC_PREFIX}.{self}"))
    }

    /// Whether this is the [tick topic](Self::tick_topic) of the group.
    pub fn is_tick_topic(&self, topic: &TopicName) -> bool {
        self.is_named_in(topic, TICK_TOPIC_PREFIX)
    }

    /// The topic with this group's [keyed copies](crate::layout::keyed_copy), such as `tidings.keyed.bidders`.
    ///
    /// # Errors
    /// [`BadName::Length`] if the name leaves no capacity for the prefix.
    pub fn keyed_topic(&self) -> Result<TopicName, BadName> {
        TopicName::new(format!("{KEYED_TOPIC_PREFIX}.{self}"))
    }

    /// Whether this is an internal topic of the group.
    pub fn is_own_topic(&self, topic: &TopicName) -> bool {
        OWN_TOPIC_PREFIXES.iter().any(|prefix| self.is_named_in(topic, prefix))
    }

    fn is_named_in(&self, topic: &TopicName, prefix: &str) -> bool {
        topic.0.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.')) == Some(&self.0)
    }

    /// The owner, if this is a group of a broadcast service.
    pub fn owner(&self) -> Option<GroupOwner> {
        GroupOwner::parse(self.0.rsplit_once('.')?.1)
    }
}

/// The earlier names of a renamed group, the oldest first. Most groups have none.
///
/// Requests to these names still reach the group. Its derived IDs, timer tokens and idempotency keys keep using the
/// oldest name, so that work which is repeated after a rename is still recognized.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerNames(Vec<GroupName>);

impl FormerNames {
    pub fn as_slice(&self) -> &[GroupName] {
        &self.0
    }

    /// Records that the group no longer has this name.
    pub fn add(&mut self, name: GroupName) {
        if !self.0.contains(&name) {
            self.0.push(name);
        }
    }

    /// The name with which the group that is now called `current` was created.
    pub fn original<'a>(&'a self, current: &'a str) -> &'a str {
        self.0.first().map_or(current, GroupName::as_str)
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|former| former.as_str() == name)
    }
}

/// The name that a topic had while its reader was called `original`. Only its own topics are ever renamed.
pub fn topic_before_renames<'a>(topic: &'a str, original: &str) -> Cow<'a, str> {
    for prefix in OWN_TOPIC_PREFIXES {
        let group = topic.strip_prefix(prefix).and_then(|rest| rest.strip_prefix('.'));
        if group.is_some_and(|group| group != original) {
            return Cow::Owned(format!("{prefix}.{original}"));
        }
    }
    Cow::Borrowed(topic)
}

/// Separates the topic from the group in the name of a copy. The grammar does not allow this character,
/// so users can neither create nor address a copy.
const COPY_SEPARATOR: char = '/';

impl TopicName {
    /// The [`AUDIT_TOPIC`].
    pub fn audit() -> Self {
        Self(AUDIT_TOPIC.to_owned())
    }

    pub fn is_audit(&self) -> bool {
        self.0 == AUDIT_TOPIC
    }

    /// The group whose [own topic](GroupName::is_own_topic) this is.
    pub fn owning_group(&self) -> Option<GroupName> {
        let after = |prefix| self.0.strip_prefix(prefix)?.strip_prefix('.');
        GroupName::new(OWN_TOPIC_PREFIXES.into_iter().find_map(after)?).ok()
    }

    /// Whether it is the [timer topic](GroupName::timer_topic) of some group.
    pub fn is_timer_topic(&self) -> bool {
        self.0.strip_prefix(TIMER_TOPIC_PREFIX).is_some_and(|rest| rest.starts_with('.'))
    }

    /// Whether it is the [tick topic](GroupName::tick_topic) of some group.
    pub fn is_tick_topic(&self) -> bool {
        self.0.strip_prefix(TICK_TOPIC_PREFIX).is_some_and(|rest| rest.starts_with('.'))
    }

    /// Whether it is the [keyed topic](GroupName::keyed_topic) of some group.
    pub fn is_keyed_topic(&self) -> bool {
        self.0.strip_prefix(KEYED_TOPIC_PREFIX).is_some_and(|rest| rest.starts_with('.'))
    }

    /// The group of the bridge or the outbox that reports its refusals in this topic: `bridge.shop` for
    /// `bridge.shop.refused`.
    pub fn refusing_bridge(&self) -> Option<&str> {
        self.0.strip_suffix(REFUSED_SUFFIX).filter(|group| group.starts_with(BRIDGE_PREFIX))
    }

    /// The copy of this topic for a group.
    ///
    /// # Errors
    /// If both names together are too long.
    pub fn copy_for(&self, group: &GroupName) -> Result<Self, BadName> {
        let name = format!("{self}{COPY_SEPARATOR}{group}");
        check_length(&name).map(|()| Self(name))
    }

    /// Whether its events are copied for one group from a topic that a broker stores. Each of them has an
    /// [`Origin`](crate::layout::headers::Origin).
    pub fn is_copy(&self) -> bool {
        self.0.contains(COPY_SEPARATOR)
    }

    /// The topic of the log through which the dead letters of a copy reach the broker. `None` if this is no copy, or
    /// the name would be too long.
    pub fn dead_letter_topic(&self) -> Option<Self> {
        let (topic, group) = self.0.split_once(COPY_SEPARATOR)?;
        Self::new(format!("{topic}.{group}.dead")).ok()
    }

    /// Whether the topic belongs to tidings itself, as timer topics do. Only the leader creates such a topic and
    /// appends to it, and only its own group consumes it.
    pub fn is_internal(&self) -> bool {
        self.0.starts_with(INTERNAL_PREFIX)
    }

    /// The name by which users know the topic: a copy has the name of its original.
    pub fn shown(&self) -> &str {
        self.0.split_once(COPY_SEPARATOR).map_or(&self.0, |(of, _)| of)
    }
}

/// Only the binary formats of the log and the links can name a copy. Text comes from users.
impl<'de> Deserialize<'de> for TopicName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let is_binary = !deserializer.is_human_readable();
        let name = String::deserialize(deserializer)?;
        let checked = match name.split_once(COPY_SEPARATOR) {
            Some((of, group)) if is_binary => check_length(&name).and(check(of)).and(check(group)),
            _ => check(&name),
        };
        checked.map(|()| Self(name)).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::{self, StrDeserializer};

    use super::*;
    use crate::codec::{decode, encode};

    #[test]
    fn groups_of_nodes_belong_to_one_service() {
        let group = GroupName::new("users").unwrap().owned_by(NodeId::new(12)).unwrap();
        assert_eq!(service_of(group.as_str()), ("users", Some("n12")));
        for group in ["users", "users.eu", "users.north", "n2", "users.n"] {
            assert_eq!(service_of(group), (group, None));
        }
    }

    fn orders_and_mail() -> (TopicName, GroupName) {
        (TopicName::new("orders.eu").unwrap(), GroupName::new("mail").unwrap())
    }

    #[test]
    fn copies_are_shown_as_their_original() {
        let (topic, group) = orders_and_mail();
        let copy = topic.copy_for(&group).unwrap();
        assert_eq!([topic.shown(), copy.shown()], ["orders.eu"; 2]);
        assert!(copy.is_copy() && !topic.is_copy());
        assert_eq!(copy.dead_letter_topic().unwrap().as_str(), "orders.eu.mail.dead");
        assert_eq!(topic.dead_letter_topic(), None);
    }

    /// A seek on a copy would commit events that no handler has got.
    #[test]
    fn only_the_log_can_name_a_copy() {
        let (topic, group) = orders_and_mail();
        let copy = topic.copy_for(&group).unwrap();
        assert!(TopicName::new(copy.as_str()).is_err());
        let from_text = |name| TopicName::deserialize(StrDeserializer::<value::Error>::new(name));
        assert_eq!(from_text(topic.as_str()), Ok(topic.clone()));
        assert!(from_text(copy.as_str()).is_err());
        assert_eq!(decode(&encode(&copy)), Ok(copy));
        assert!(decode::<TopicName>(&encode(&"a/b/c")).is_err());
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
