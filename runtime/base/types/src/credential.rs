//! Credentials: the role, groups and topics of a service or a person, and the keys that recognise its secret.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::{
    BadName, CredentialName, GroupName, INTERNAL_PREFIX, KEYED_TOPIC_PREFIX, OWN_TOPIC_PREFIXES,
    TICK_TOPIC_PREFIX, TIMER_TOPIC_PREFIX, TopicName, service_of,
};

/// A credential, as the replicated state keeps it. It does not contain the secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    pub permissions: Permissions,
    /// Recognises the newest secret.
    pub verifier: Verifier,
    /// When the newest secret was made, as wall time in milliseconds since 1970.
    pub issued_ms: u64,
    /// The secret that the last rotation has replaced.
    pub previous: Option<PreviousSecret>,
    /// When the credential ends; `None` if it is valid until it is revoked.
    pub expiry: Option<Expiry>,
}

/// The end of a credential's validity. The credential keeps its permissions and schemas, so a rotation renews it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// The wall time from which on all of its secrets are refused, in milliseconds since 1970.
    pub at_ms: u64,
    /// How long the credential is valid after each rotation.
    pub lifetime_ms: u64,
}

impl Expiry {
    /// The end of a lifetime that begins at this wall time.
    pub const fn after(wall_ms: u64, lifetime_ms: u64) -> Self {
        Self { at_ms: wall_ms.saturating_add(lifetime_ms), lifetime_ms }
    }
}

/// A secret that stays valid for some time after a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousSecret {
    pub verifier: Verifier,
    /// The wall time from which on it is refused, in milliseconds since 1970.
    pub expires_ms: u64,
}

/// The two keys that a server keeps of a secret, as in section 3 of RFC 5802 (SCRAM). They do not suffice
/// to connect as a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verifier {
    /// Checks the proof of a client.
    pub stored_key: [u8; 32],
    /// Proves to a client that the server knows its credential.
    pub server_key: [u8; 32],
}

impl Credential {
    /// A credential with its first secret. `issued_ms` is the wall time, in milliseconds since 1970.
    pub const fn new(permissions: Permissions, verifier: Verifier, issued_ms: u64) -> Self {
        Self { permissions, verifier, issued_ms, previous: None, expiry: None }
    }

    /// The credential with a new secret, which gets a whole lifetime. The replaced secret stays valid for
    /// `keep_old_ms`, but never beyond its own expiry.
    #[must_use]
    pub fn rotated(self, verifier: Verifier, wall_ms: u64, keep_old_ms: u64) -> Self {
        let old_end_ms = self.expiry.map_or(u64::MAX, |expiry| expiry.at_ms);
        let expires_ms = wall_ms.saturating_add(keep_old_ms).min(old_end_ms);
        let previous = PreviousSecret { verifier: self.verifier, expires_ms };
        Self {
            verifier,
            issued_ms: wall_ms,
            previous: (expires_ms > wall_ms).then_some(previous),
            expiry: self.expiry.map(|expiry| Expiry::after(wall_ms, expiry.lifetime_ms)),
            ..self
        }
    }

    pub fn is_expired(&self, wall_ms: u64) -> bool {
        self.expiry.is_some_and(|expiry| wall_ms >= expiry.at_ms)
    }

    /// The verifiers of the secrets that are valid at this wall time.
    pub fn verifiers(&self, wall_ms: u64) -> impl Iterator<Item = Verifier> {
        let previous = self.previous.filter(|previous| wall_ms < previous.expires_ms);
        let is_valid = !self.is_expired(wall_ms);
        let all = [self.verifier].into_iter().chain(previous.map(|previous| previous.verifier));
        all.filter(move |_| is_valid)
    }
}

/// The groups and topics that a credential may use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// The groups that it may join, each with the topics that the group may read. The name of a broadcast
    /// service covers the groups of all its processes.
    pub consume: BTreeMap<GroupName, BTreeSet<TopicPattern>>,
    /// The topics to which it may publish, also by `emit`. It may create them, but not read or change them.
    pub publish: BTreeSet<TopicPattern>,
    /// The topics that it owns. It may publish to them, and its schemas come before those of other publishers. With
    /// the role `team`, it may also read, change and remove them.
    pub own: BTreeSet<TopicPattern>,
    /// The events per second that it may publish, schedule and emit in the whole cluster. `None` is no limit.
    pub publish_rate: Option<NonZeroU32>,
    pub role: Role,
}

/// What a credential may do over HTTP, besides using its groups and topics. The order is persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Nothing more.
    #[default]
    Service,
    /// Reads the metrics.
    Metrics,
    /// Looks at the whole cluster, without payloads, state and error texts.
    Viewer,
    /// A viewer who also reads all payloads, state and error texts.
    Reader,
    /// A viewer who also reads and operates the groups of the credential, and the topics that it owns.
    Team,
    /// Everything that the token of the nodes allows.
    Admin,
}

impl Role {
    pub const ALL: [Self; 6] =
        [Self::Service, Self::Metrics, Self::Viewer, Self::Reader, Self::Team, Self::Admin];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Metrics => "metrics",
            Self::Viewer => "viewer",
            Self::Reader => "reader",
            Self::Team => "team",
            Self::Admin => "admin",
        }
    }

    /// The strongest role that allows nothing beyond either role.
    fn intersection(self, other: Self) -> Self {
        match (self, other) {
            _ if self == other => self,
            (Self::Admin, role) | (role, Self::Admin) => role,
            (Self::Service, _) | (_, Self::Service) => Self::Service,
            (Self::Metrics, _) | (_, Self::Metrics) => Self::Metrics,
            (Self::Viewer | Self::Reader | Self::Team, _) => Self::Viewer,
        }
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|role| role.as_str() == text);
        found.ok_or_else(|| format!("expected one of {}", Self::ALL.map(Self::as_str).join(", ")))
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Permissions {
    pub fn may_publish(&self, topic: &TopicName) -> bool {
        self.published().any(|pattern| pattern.matches(topic))
    }

    pub fn owns(&self, topic: &TopicName) -> bool {
        self.own.iter().any(|pattern| pattern.matches(topic))
    }

    /// Whether it owns the topic, or reads the topic in one of its groups.
    pub fn may_read(&self, topic: &TopicName) -> bool {
        self.owns(topic) || self.consume.keys().any(|group| self.may_consume(group, topic))
    }

    /// Whether only a prefix lets it publish to the topic. Then no operator has chosen that topic.
    pub fn may_publish_by_prefix(&self, topic: &TopicName) -> bool {
        self.may_publish(topic) && self.published().all(|pattern| pattern.0 != topic.as_str())
    }

    /// Whether it names the group, or the broadcast service to which the group belongs.
    pub fn may_join(&self, group: &GroupName) -> bool {
        self.topics_of(group).is_some()
    }

    /// Whether it may read the topic in this group. The internal topics of a group need no pattern.
    pub fn may_consume(&self, group: &GroupName, topic: &TopicName) -> bool {
        self.topics_of(group).is_some_and(|patterns| {
            group.is_own_topic(topic) || patterns.iter().any(|pattern| pattern.matches(topic))
        })
    }

    /// The parts of a pattern that it may read in a group: `orders.*` of `*`, if it may read only `orders.*`.
    pub fn allowed_parts<'a>(
        &'a self,
        group: &GroupName,
        pattern: &'a TopicPattern,
    ) -> impl Iterator<Item = &'a TopicPattern> + use<'a> {
        self.topics_of(group).into_iter().flatten().filter_map(|it| it.intersection(pattern))
    }

    /// Whether it may publish to the topic, or read the topic in one of its groups.
    pub fn may_use(&self, topic: &TopicName) -> bool {
        self.may_publish(topic) || self.may_read(topic)
    }

    /// The number of groups and patterns, which [`PERMISSIONS_MAX`](crate::limits::PERMISSIONS_MAX) limits.
    pub fn n_names(&self) -> usize {
        let n_consumed: usize = self.consume.values().map(|topics| 1 + topics.len()).sum();
        self.publish.len() + self.own.len() + n_consumed
    }

    /// The patterns of the topics to which it may publish.
    fn published(&self) -> impl Iterator<Item = &TopicPattern> {
        self.publish.iter().chain(&self.own)
    }

    /// The permissions that both sides have.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        // An administrator may do everything, whatever its lists say.
        match (self.role, other.role) {
            (Role::Admin, Role::Admin) => {}
            (Role::Admin, _) => return other.clone(),
            (_, Role::Admin) => return self.clone(),
            _ => {}
        }
        let consume = self.consume.iter().filter_map(|(group, topics)| {
            Some((group.clone(), common_patterns(topics, other.consume.get(group)?)))
        });
        let own = common_patterns(&self.own, &other.own);
        let mut publish = common_patterns(&self.publish, &other.published().cloned().collect());
        // A former owner may still publish.
        let demoted = common_patterns(&self.own, &other.publish).into_iter();
        publish.extend(demoted.filter(|it| !own.iter().any(|kept| kept.includes(it.as_str()))));
        Self {
            consume: consume.collect(),
            publish,
            own,
            publish_rate: self.publish_rate.into_iter().chain(other.publish_rate).min(),
            role: self.role.intersection(other.role),
        }
    }

    fn topics_of(&self, group: &GroupName) -> Option<&BTreeSet<TopicPattern>> {
        self.consume.get(service_of(group.as_str()).0)
    }
}

/// The patterns for the topics that both sets match. A pattern of `own` stays as it is if `others` cover it.
fn common_patterns(
    own: &BTreeSet<TopicPattern>,
    others: &BTreeSet<TopicPattern>,
) -> BTreeSet<TopicPattern> {
    let mut common = BTreeSet::new();
    for pattern in own {
        if others.iter().any(|other| other == pattern || other.includes(&pattern.0)) {
            common.insert(pattern.clone());
        } else {
            common.extend(others.iter().filter(|other| pattern.includes(&other.0)).cloned());
        }
    }
    common
}

/// The name of a topic, or a prefix that ends in `*`: `orders`, `orders.*`, or `*` for all topics.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TopicPattern(String);

impl TopicPattern {
    /// The pattern `*`.
    pub fn all() -> Self {
        Self("*".to_owned())
    }

    /// Stands for the timer topic of a group, which can read no timer topic but its own.
    pub fn timers() -> Self {
        Self(TIMER_TOPIC_PREFIX.to_owned())
    }

    /// Stands for the tick topic of a group.
    pub fn ticks() -> Self {
        Self(TICK_TOPIC_PREFIX.to_owned())
    }

    /// Stands for the keyed topic of a group.
    pub fn keyed_copies() -> Self {
        Self(KEYED_TOPIC_PREFIX.to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The text before the `*`, unless the pattern is a name.
    pub fn prefix(&self) -> Option<&str> {
        self.0.strip_suffix('*')
    }

    /// Whether it stands for internal topics only.
    pub fn is_internal(&self) -> bool {
        self.0.starts_with(INTERNAL_PREFIX)
    }

    /// Whether a handler with this pattern takes the events of a topic, or of all topics of another pattern. A topic
    /// is given by its [shown](TopicName::shown) name.
    pub fn includes(&self, topic: &str) -> bool {
        Self::text_includes(&self.0, topic)
    }

    /// [`includes`](Self::includes) for the text of a pattern.
    #[inline]
    pub fn text_includes(pattern: &str, topic: &str) -> bool {
        if topic.starts_with(INTERNAL_PREFIX) {
            return OWN_TOPIC_PREFIXES.contains(&pattern) && topic.starts_with(pattern);
        }
        pattern
            .strip_suffix('*')
            .map_or_else(|| pattern == topic, |prefix| topic.starts_with(prefix))
    }

    /// The topics that both patterns match. If two patterns overlap, one includes the other.
    fn intersection<'a>(&'a self, other: &'a Self) -> Option<&'a Self> {
        if self.includes(&other.0) { Some(other) } else { other.includes(&self.0).then_some(self) }
    }

    /// The topic, unless the pattern is a prefix.
    pub fn name(&self) -> Option<TopicName> {
        TopicName::new(self.0.clone()).ok()
    }

    /// Whether the pattern matches a topic. No pattern matches an internal topic, or the copy of a topic that a broker
    /// stores.
    pub fn matches(&self, topic: &TopicName) -> bool {
        let name = topic.as_str();
        match self.prefix() {
            _ if topic.is_internal() => false,
            Some(prefix) => name.starts_with(prefix) && name == topic.shown(),
            None => self.0 == name,
        }
    }
}

impl TryFrom<String> for TopicPattern {
    type Error = BadName;

    fn try_from(pattern: String) -> Result<Self, BadName> {
        // The pattern is valid if it matches a valid name.
        let example = pattern.strip_suffix('*').map(|prefix| format!("{prefix}x"));
        TopicName::new(example.unwrap_or_else(|| pattern.clone())).map(|_| Self(pattern))
    }
}

impl FromStr for TopicPattern {
    type Err = BadName;

    fn from_str(pattern: &str) -> Result<Self, BadName> {
        pattern.to_owned().try_into()
    }
}

impl From<&TopicName> for TopicPattern {
    fn from(topic: &TopicName) -> Self {
        Self(topic.shown().to_owned())
    }
}

impl From<TopicPattern> for String {
    fn from(pattern: TopicPattern) -> Self {
        pattern.0
    }
}

impl fmt::Display for TopicPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An action that a credential does not allow.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Forbidden {
    #[error(
        "credential {credential} may not publish to the topic {topic}; an operator can allow it with \
         `tidings credential allow {credential} --publish {topic}`"
    )]
    Publish { credential: CredentialName, topic: TopicName },
    #[error(
        "credential {credential} may not read the topic {topic} as the service {group}; an operator can \
         allow it with `tidings credential allow {credential} --consume {group}={topic}`"
    )]
    Consume { credential: CredentialName, group: String, topic: TopicName },
    #[error("credential {credential} may not run the service {group}")]
    Group { credential: CredentialName, group: GroupName },
    /// Administration, or an action in the name of another process.
    #[error("an instance may not run this command")]
    Command,
    #[error(
        "credential {credential} may not publish on behalf of the service {group}; change the header `source`, \
         or leave out `causationid`"
    )]
    Emitter { credential: CredentialName, group: GroupName },
    /// No credential allows this action, and neither does the token of an operator.
    #[error(
        "the topic {topic} is closed, because names that begin with \"tidings.\" are reserved for internal \
         topics; choose another name"
    )]
    InternalTopic { topic: TopicName },
    #[error(
        "credential {credential} may not read any topic matching {pattern} as the service {group}; an operator can \
         allow it with `tidings credential allow {credential} --consume '{group}={pattern}'`"
    )]
    Pattern { credential: CredentialName, group: String, pattern: TopicPattern },
    #[error("the pattern {pattern} can match nothing, because internal topics are closed")]
    InternalPattern { pattern: TopicPattern },
    #[error("nobody may change or remove the audit topic")]
    AuditTopic,
}

impl Forbidden {
    /// Checks that operators may remove a topic, and change its retention.
    ///
    /// # Errors
    /// [`Self::AuditTopic`] for that topic.
    pub fn check_changeable(topic: &TopicName) -> Result<(), Self> {
        if topic.is_audit() { Err(Self::AuditTopic) } else { Ok(()) }
    }

    /// Checks that users may create a topic, publish to it and subscribe to it.
    ///
    /// # Errors
    /// [`Self::InternalTopic`] if the topic [is internal](TopicName::is_internal).
    pub fn check_public(topic: &TopicName) -> Result<(), Self> {
        if topic.is_internal() { Err(Self::InternalTopic { topic: topic.clone() }) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(name: &str) -> TopicName {
        TopicName::new(name).unwrap()
    }

    #[test]
    fn a_pattern_is_a_name_or_a_prefix() {
        let matches = |pattern: &str, name| pattern.parse::<TopicPattern>().unwrap().matches(&name);
        assert!(matches("orders", topic("orders")) && !matches("orders", topic("orders.eu")));
        assert!(matches("orders.*", topic("orders.eu")) && !matches("orders.*", topic("orders")));
        let copy = topic("orders").copy_for(&GroupName::new("billing").unwrap()).unwrap();
        assert!(matches("*", topic("orders")) && !matches("*", copy));
        for pattern in ["*", "t*", "tidings.timers.billing"] {
            assert!(!matches(pattern, topic("tidings.timers.billing")), "{pattern}");
        }
        for invalid in ["", "a*b", "**", "Orders", ".*", "a/b"] {
            assert!(invalid.parse::<TopicPattern>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn an_intersection_allows_only_what_both_sides_allow() {
        let of = |role, publish: &[&str], rate| Permissions {
            publish: publish.iter().map(|pattern| pattern.parse().unwrap()).collect(),
            publish_rate: NonZeroU32::new(rate),
            role,
            ..Permissions::default()
        };
        let old = of(Role::Team, &["pay.*", "mails", "orders"], 0);
        let later = of(Role::Reader, &["pay.fees", "m*", "users"], 5);
        assert_eq!(old.intersection(&later), of(Role::Viewer, &["pay.fees", "mails"], 5));
        assert_eq!(old.intersection(&of(Role::Team, &["*", "pay.fees"], 0)), old);
        let owner = Permissions { own: old.publish.clone(), ..of(Role::Team, &[], 0) };
        assert_eq!(owner.intersection(&owner), owner);
        assert_eq!(
            [owner.intersection(&old), old.intersection(&owner)],
            [old.clone(), old.clone()]
        );
        let admin = of(Role::Admin, &[], 0);
        assert_eq!([admin.intersection(&old), old.intersection(&admin)], [old.clone(), old]);
    }

    #[test]
    fn an_owner_may_publish_but_a_publisher_owns_and_reads_nothing() {
        let only = |pattern: &str| BTreeSet::from([pattern.parse().unwrap()]);
        let permissions =
            Permissions { publish: only("payments"), own: only("shop.*"), ..Default::default() };
        let rights = |name| {
            let topic = topic(name);
            [
                permissions.may_publish(&topic),
                permissions.may_read(&topic),
                permissions.owns(&topic),
            ]
        };
        assert_eq!(rights("payments"), [true, false, false]);
        assert_eq!(rights("shop.carts"), [true, true, true]);
    }

    #[test]
    fn a_rotation_renews_the_credential_but_not_its_old_secret() {
        let [old, new] = [1, 2].map(|n| Verifier { stored_key: [n; 32], server_key: [n; 32] });
        let expiry = Some(Expiry::after(0, 100));
        let first = Credential { expiry, ..Credential::new(Permissions::default(), old, 0) };
        let valid = |credential: &Credential, at_ms| Vec::from_iter(credential.verifiers(at_ms));
        assert_eq!([valid(&first, 99), valid(&first, 100)], [vec![old], vec![]]);

        let renewed = first.clone().rotated(new, 90, 1_000);
        let expected = [vec![new, old], vec![new], vec![new], vec![]];
        assert_eq!([99, 100, 189, 190].map(|at_ms| valid(&renewed, at_ms)), expected);
        assert_eq!(valid(&first.rotated(new, 500, 1_000), 500), [new]);
    }

    #[test]
    fn a_topic_may_be_read_only_in_the_group_that_names_it() {
        let group = |name| GroupName::new(name).unwrap();
        let reads = |name, topic: &str| (group(name), BTreeSet::from([topic.parse().unwrap()]));
        let consume = [reads("billing", "orders"), reads("audit", "users")].into();
        let permissions = Permissions { consume, ..Permissions::default() };
        assert!(permissions.may_consume(&group("billing"), &topic("orders")));
        assert!(permissions.may_consume(&group("billing.i3"), &topic("orders")));
        assert!(!permissions.may_consume(&group("billing"), &topic("users")));
        assert!(!permissions.may_join(&group("billing.eu")));
        assert!(!permissions.may_publish(&topic("orders")));
    }
}
