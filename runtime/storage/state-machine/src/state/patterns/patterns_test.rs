//! A group reads exactly the topics that its patterns match within its credentials, and loses no position.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::acks::{AckRange, Acks};
use tidings_types::layout::command::{Command, CredentialChange, DeclaredTypes, GroupStart};
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::GROUP_SUBSCRIPTIONS_MAX;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::retention::TopicRetention;

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::support_test::{GROUP, apply, command, filters, names};

/// A cluster with the one group `audit`.
#[derive(Default)]
struct Cluster(StateMachine);

impl Cluster {
    fn run(&mut self, it: Command) -> Result<(), Refused> {
        command(&mut self.0, it).map(drop)
    }

    fn change(&mut self, credential: &str, change: CredentialChange) {
        let name = CredentialName::new(credential).unwrap();
        self.run(Command::ChangeCredential { name, change }).unwrap();
    }

    fn allow(&mut self, credential: &str, pattern: &str) {
        let consume =
            [(GroupName::new("audit").unwrap(), [pattern.parse().unwrap()].into())].into();
        let permissions = Permissions { consume, ..Permissions::default() };
        let verifier = Verifier { stored_key: [0; 32], server_key: [0; 32] };
        let change = if self.0.credentials.contains_key(credential) {
            CredentialChange::SetPermissions(permissions)
        } else {
            CredentialChange::Create(Box::new(Credential::new(permissions, verifier, 0)))
        };
        self.change(credential, change);
    }

    fn declare_from(
        &mut self,
        credential: &str,
        pattern: &str,
        start: GroupStart,
    ) -> Result<(), Refused> {
        let name = GroupName::new("audit").unwrap();
        let types = DeclaredTypes::Add(filters(pattern, ["*"]));
        let create =
            Command::CreateGroup { name, topics: Vec::new(), start, types, credential: None };
        self.run(create.on_behalf_of(Some(&CredentialName::new(credential).unwrap())))
    }

    fn declare(&mut self, credential: &str, pattern: &str) -> Result<(), Refused> {
        self.declare_from(credential, pattern, GroupStart::Earliest)
    }

    fn create(&mut self, topic: &str) -> TopicId {
        let name = TopicName::new(topic).unwrap();
        self.run(Command::CreateTopic { name: name.clone(), creator: None }).unwrap();
        self.0.topic_id(&name).unwrap()
    }

    fn publish(&mut self, topic: &str) {
        let producer = ProducerId::new(u128::from(self.0.applied().get() + 1).to_le_bytes());
        let section = records(self.create(topic), 1, producer, Sequence::new(0));
        apply(&mut self.0, SectionKind::Records, &section);
    }

    fn settle(&mut self, topic: &str, offset: u64) {
        let topic = self.create(topic);
        let offset = Offset::new(offset);
        let group = group_mut(&mut self.0.groups, GROUP).unwrap();
        group.settle(topic, offset..offset.next(), &mut self.0.quota);
    }

    fn remove(&mut self, topic: &str) -> Result<(), Refused> {
        let topic = self.create(topic);
        self.run(Command::RemoveTopic { topic })
    }

    /// Each subscription as `TOPIC:LAG`, by name.
    fn lags(&self) -> Vec<String> {
        let subscriptions = self.0.groups().all().flat_map(|group| group.subscriptions);
        let lags: BTreeMap<_, _> =
            subscriptions.map(|it| (self.0.topic_name(it.topic).unwrap(), it.lag)).collect();
        lags.into_iter().map(|(topic, lag)| format!("{topic}:{lag}")).collect()
    }
}

#[derive(Clone, Debug)]
enum Op {
    Declare(String),
    Forget(String),
    Allow(String),
    Publish(String),
    SettleNewest(String),
    Remove(String),
}

fn op() -> impl Strategy<Value = Op> {
    let pattern = "[ab]?\\*";
    let topic = "[ab]{1,2}";
    prop_oneof![
        2 => pattern.prop_map(Op::Declare),
        1 => pattern.prop_map(Op::Forget),
        2 => prop_oneof![pattern, topic].prop_map(Op::Allow),
        6 => topic.prop_map(Op::Publish),
        4 => topic.prop_map(Op::SettleNewest),
        1 => topic.prop_map(Op::Remove),
    ]
}

/// Knows no subscriptions, and derives them from the patterns each time.
#[derive(Default)]
struct Model {
    patterns: BTreeSet<String>,
    allowed: String,
    /// Whether each event of a topic is settled.
    topics: BTreeMap<String, Vec<bool>>,
}

impl Model {
    /// `None` if the group does not read the topic.
    fn lag(&self, topic: &str) -> Option<usize> {
        let matches =
            |it: &String| it.strip_suffix('*').map_or(it == topic, |it| topic.starts_with(it));
        let is_read = matches(&self.allowed) && self.patterns.iter().any(matches);
        Some(self.topics.get(topic).filter(|_| is_read)?.iter().filter(|&&it| !it).count())
    }

    fn apply(&mut self, op: Op, cluster: &mut Cluster) {
        match op {
            Op::Declare(pattern) => {
                cluster.declare("team", &pattern).unwrap();
                self.patterns.insert(pattern);
            }
            Op::Forget(pattern) => {
                let forget = Command::ForgetType {
                    group: GROUP,
                    filters: filters(&pattern, ["*"]),
                    n_unsettled: 0,
                };
                assert_eq!(cluster.run(forget).is_ok(), self.patterns.remove(&pattern));
            }
            Op::Allow(pattern) => {
                cluster.allow("team", &pattern);
                self.allowed = pattern;
            }
            Op::Publish(topic) => {
                cluster.publish(&topic);
                self.topics.entry(topic).or_default().push(false);
            }
            Op::SettleNewest(topic) if self.lag(&topic).is_some() => {
                let events = self.topics.get_mut(&topic).unwrap();
                cluster.settle(&topic, events.len() as u64 - 1);
                *events.last_mut().unwrap() = true;
            }
            Op::SettleNewest(_) => {}
            Op::Remove(topic) => {
                let is_needed = self.lag(&topic).is_some_and(|lag| lag > 0);
                assert_eq!(cluster.remove(&topic).is_err(), is_needed);
                self.topics.retain(|name, _| is_needed || *name != topic);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Each step continues with the state from a checkpoint.
    #[test]
    fn subscriptions_follow_topics_patterns_and_credentials(ops in prop::collection::vec(op(), 0..60)) {
        let mut cluster = Cluster::default();
let mut model = Model::default();
        for op in [Op::Allow("*".to_owned())].into_iter().chain(ops) {
            model.apply(op, &mut cluster);
            cluster.0 = StateMachine::decode(&cluster.0.encode()).unwrap();
            let lags = model.topics.keys().filter_map(|it| Some(format!("{it}:{}", model.lag(it)?)));
            prop_assert_eq!(cluster.lags(), lags.collect::<Vec<_>>());
        }
    }
}

#[test]
fn a_pattern_from_now_skips_only_the_history_of_older_topics() {
    let mut cluster = Cluster::default();
    cluster.allow("team", "a*");
    ["a-old", "b-old"].into_iter().for_each(|it| cluster.publish(it));
    cluster.declare_from("team", "*", GroupStart::Now).unwrap();
    ["a-new", "b-new"].into_iter().for_each(|it| cluster.publish(it));
    cluster.allow("team", "*");
    cluster.declare_from("team", "*", GroupStart::Now).unwrap();
    assert_eq!(cluster.lags(), ["a-new:1", "a-old:0", "b-new:1", "b-old:0"]);
}

#[test]
fn a_pattern_from_now_skips_nothing_that_the_group_is_owed() {
    let mut cluster = Cluster::default();
    cluster.allow("team", "ab*");
    cluster.declare_from("team", "aa*", GroupStart::Now).unwrap();
    cluster.publish("aa");
    cluster.declare_from("team", "ab*", GroupStart::Now).unwrap();
    cluster.allow("team", "*");
    assert_eq!(cluster.lags(), ["aa:1"], "a second pattern has come");
    cluster
        .run(Command::ForgetType { group: GROUP, filters: filters("aa*", ["*"]), n_unsettled: 0 })
        .unwrap();
    cluster.declare_from("team", "aa*", GroupStart::Now).unwrap();
    assert_eq!(cluster.lags(), ["aa:1"], "the pattern has returned");
}

#[test]
fn the_backlog_of_a_forbidden_topic_is_not_removed_in_silence() {
    let mut cluster = Cluster::default();
    cluster.allow("team", "*");
    cluster.declare("team", "*").unwrap();
    cluster.publish("b");
    cluster.allow("team", "a*");
    let before = cluster.0.losses.clone();
    cluster.remove("b").unwrap();
    assert_ne!(cluster.0.losses, before);
}

#[test]
fn a_later_topic_locks_out_neither_of_two_credentials() {
    let mut cluster = Cluster::default();
    for (credential, allowed) in [("wide", "*"), ("narrow", "a*")] {
        cluster.allow(credential, allowed);
        cluster.declare(credential, "*").unwrap();
    }
    ["a", "b"].into_iter().for_each(|it| cluster.publish(it));
    assert_eq!(cluster.lags(), ["a:1"]);
    assert_eq!(cluster.0.patterns().scope(GROUP).unwrap().n_disputed, 1);
    cluster.change("narrow", CredentialChange::Revoke);
    cluster.allow("late", "a*");
    assert!(matches!(cluster.declare("late", "*"), Err(Refused::Forbidden(_))));
    assert_eq!(cluster.lags(), ["a:1", "b:1"]);
}

#[test]
fn a_revoked_credential_widens_nothing_and_its_heir_misses_nothing() {
    let mut cluster = Cluster::default();
    cluster.allow("old", "a*");
    cluster.declare("old", "*").unwrap();
    cluster.publish("aa");
    cluster.change("old", CredentialChange::Revoke);
    ["ab", "b"].into_iter().for_each(|it| cluster.publish(it));
    assert_eq!(cluster.lags(), ["aa:1"]);
    cluster.allow("new", "ab*");
    cluster.declare_from("new", "*", GroupStart::Now).unwrap();
    assert_eq!(cluster.lags(), ["ab:1"]);
}

#[test]
fn a_full_group_stops_no_publisher_and_catches_up_when_it_has_capacity() {
    let mut cluster = Cluster::default();
    cluster.allow("team", "*");
    for name in names("a", GROUP_SUBSCRIPTIONS_MAX) {
        cluster.create(&name);
    }
    cluster.declare("team", "a*").unwrap();
    ["az", "b"].into_iter().for_each(|it| cluster.publish(it));
    assert_eq!(cluster.0.patterns().scope(GROUP).unwrap().n_without_capacity, 1);
    assert_eq!(cluster.declare("team", "a*"), Ok(()), "the service can restart");
    assert_eq!(cluster.declare("team", "b*"), Err(Refused::TooManySubscriptions));
    cluster.remove("a-7").unwrap();
    assert_eq!(cluster.lags().last().unwrap(), "az:1");
}

/// The group starts before or after one team has created more topics than the group can read.
#[test]
fn one_team_does_not_crowd_others_out_of_a_pattern() {
    for starts_first in [true, false] {
        let mut cluster = Cluster::default();
        for credential in ["team", "hog", "other"] {
            cluster.allow(credential, "*");
        }
        if starts_first {
            cluster.declare("team", "*").unwrap();
        }
        let create = |cluster: &mut Cluster, credential: &str, topic: &str| {
            let create =
                Command::CreateTopic { name: TopicName::new(topic).unwrap(), creator: None };
            let credential = CredentialName::new(credential).unwrap();
            cluster.run(create.on_behalf_of(Some(&credential))).unwrap();
        };
        for name in names("a", GROUP_SUBSCRIPTIONS_MAX + 1) {
            create(&mut cluster, "hog", &name);
        }
        create(&mut cluster, "other", "b");
        cluster.declare("team", "*").unwrap();
        create(&mut cluster, "other", "c");
        ["b", "c", "d"].into_iter().for_each(|it| cluster.publish(it));

        let lags = cluster.lags();
        for expected in ["b:1", "c:1", "d:1"] {
            assert!(lags.iter().any(|it| it == expected), "{expected}");
        }
        assert!(cluster.0.patterns().scope(GROUP).unwrap().n_without_capacity > 0);
        assert_eq!(cluster.declare("team", "*"), Ok(()), "the service can restart");
    }
}

#[test]
fn a_pattern_survives_a_restore_and_matches_no_internal_topic() {
    let mut cluster = Cluster::default();
    cluster.allow("team", "*");
    cluster.declare("team", "*").unwrap();
    assert!(matches!(cluster.declare("team", "tidings.*"), Err(Refused::Forbidden(_))));
    let mut cluster = Cluster(cluster.0.for_new_cluster("lost", 0, &mut Vec::new()));
    let name = GroupName::new("saga").unwrap();
    let topics = vec![name.timer_topic().unwrap(), TopicName::new("orders").unwrap()];
    let start = GroupStart::Earliest;
    let types = DeclaredTypes::default();
    cluster.run(Command::CreateGroup { name, topics, start, types, credential: None }).unwrap();
    let topic = cluster.create("orders");
    assert_eq!(cluster.0.groups().topics_of(GROUP).unwrap().1.collect::<Vec<_>>(), [topic]);
    let unsubscribed = cluster.run(Command::Unsubscribe { group: GROUP, topic });
    assert!(matches!(unsubscribed, Err(Refused::MatchesPattern { .. })));
}

#[test]
fn compaction_of_waiting_events_is_reported_for_a_stateless_group() {
    for was_locked_out in [false, true] {
        let mut cluster = Cluster::default();
        let topic = cluster.create("prices.eu");
        let retention = TopicRetention { compacts: true, ..TopicRetention::default() };
        cluster.run(Command::SetRetention { topic, retention }).unwrap();
        cluster.publish("prices.eu");
        cluster.publish("prices.eu");
        cluster.allow("team", "prices.*");
        cluster.declare("team", "prices.*").unwrap();
        if was_locked_out {
            cluster.allow("team", "prices.us");
            cluster.allow("team", "prices.*");
        }
        let gaps = Acks {
            group: GROUP,
            topic,
            ranges: vec![AckRange { start: Offset::ZERO, len: 1 }],
            failed_attempts: Vec::new(),
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: true,
        };
        let effects = apply(&mut cluster.0, SectionKind::Acks, &gaps.encode());
        let is_reported = effects.contains(&Effect::MissedCompacted { group: GROUP, topic });
        assert_eq!(is_reported, was_locked_out);
    }
}
