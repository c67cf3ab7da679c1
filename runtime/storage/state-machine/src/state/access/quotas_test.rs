//! No credential can use up a limit of the cluster, and its schemas end with it.

use std::collections::BTreeSet;

use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::disk_quota::QuotaLimits;
use tidings_types::effect::Refused;
use tidings_types::layout::command::{
    Command, CredentialChange, DeclaredTypes, GroupStart, TopicCreator,
};
use tidings_types::limits::SCHEMA_BYTES_MAX;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::quota::{Quota, QuotaExceeded};
use tidings_types::schema::{RegisteredSchema, SchemaOwner};

use crate::state::StateMachine;
use crate::support_test::{TOPIC, command, events_size, filters, names};

/// The groups `NAME-0` and so on, and the topics that begin with `a`.
fn permissions(name: &str, n_groups: usize) -> Permissions {
    let publish = BTreeSet::from(["a*".parse().unwrap()]);
    let group = |name| (GroupName::new(name).unwrap(), publish.clone());
    let consume = names(name, n_groups).into_iter().map(group).collect();
    Permissions { consume, publish, ..Permissions::default() }
}

fn change(state: &mut StateMachine, name: &str, change: CredentialChange) {
    let name = CredentialName::new(name).unwrap();
    command(state, Command::ChangeCredential { name, change }).unwrap();
}

fn with_credentials() -> StateMachine {
    let mut state = StateMachine::new();
    for name in ["noise", "quiet"] {
        let verifier = Verifier { stored_key: [0; 32], server_key: [0; 32] };
        let credential = Credential::new(permissions(name, 8), verifier, 0);
        change(&mut state, name, CredentialChange::Create(Box::new(credential)));
    }
    state
}

fn run(state: &mut StateMachine, name: &str, inner: Command) -> Result<(), Refused> {
    command(state, inner.on_behalf_of(Some(&CredentialName::new(name).unwrap()))).map(drop)
}

fn group(name: &str, number: usize, topics: &[String], n_types: usize) -> Command {
    Command::CreateGroup {
        name: GroupName::new(format!("{name}-0.d{number:016x}")).unwrap(),
        topics: topics.iter().map(|it| TopicName::new(it).unwrap()).collect(),
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(filters("a", names("type", n_types))),
        credential: None,
    }
}

fn schema(name: &str, number: usize, topic: &str, n_bytes: usize) -> Command {
    let owner = SchemaOwner::Consumer(format!("{name}-{}", number % 8));
    let schema = RegisteredSchema::new(format!("t.v{number}"), owner, "x".repeat(n_bytes).into());
    Command::RegisterSchema { topic: TopicName::new(topic).unwrap(), schema }
}

#[test]
fn every_way_to_create_a_topic_counts() {
    let mut state = with_credentials();
    for number in 0..3 {
        run(&mut state, "noise", group("noise", number, &names(&format!("a{number}"), 833), 0))
            .unwrap();
    }
    run(&mut state, "noise", schema("noise", 0, "a", 1)).unwrap();
    let exceeded = QuotaExceeded { quota: Quota::Topics, limit: 2_500 };
    for further in [
        schema("noise", 0, "ab", 1),
        Command::CreateTopic { name: TopicName::new("ab").unwrap(), creator: None },
    ] {
        assert_eq!(run(&mut state, "noise", further), Err(exceeded.into()));
    }
}

#[test]
fn a_schema_creates_no_timer_topic() {
    let mut state = with_credentials();
    for topic in ["tidings.timers.noise-0", "tidings.timers.noise-0.i7"] {
        let refused = run(&mut state, "noise", schema("noise", 0, topic, 1));
        assert!(matches!(refused, Err(Refused::Forbidden(_))), "{refused:?}");
    }
    assert_eq!(state.topics().all().count(), 0);
}

#[test]
fn schemas_end_with_the_permission_to_register_them() {
    let mut state = with_credentials();
    for (name, number) in [("quiet", 0), ("noise", 0), ("noise", 1)] {
        run(&mut state, name, schema(name, number, "a", 1)).unwrap();
    }
    let owners = |state: &StateMachine| -> Vec<_> {
        state.schemas.of(TOPIC).iter().map(|it| it.owner.name().to_owned()).collect()
    };
    change(&mut state, "noise", CredentialChange::SetPermissions(permissions("noise", 1)));
    assert_eq!(owners(&state), ["noise-0", "quiet-0"]);
    change(&mut state, "noise", CredentialChange::Revoke);
    assert!(run(&mut state, "noise", schema("noise", 0, "a", 1)).is_err(), "it was on its way");
    assert_eq!(owners(&state), ["quiet-0"]);
}

#[test]
fn the_topics_under_a_prefix_have_one_quota_of_the_disk() {
    let mut state = with_credentials();
    let create = |state: &mut StateMachine, credential, number: u32| {
        let name = TopicName::new(format!("a.{credential}.{number}")).unwrap();
        run(state, credential, Command::CreateTopic { name, creator: None })?;
        state.topics.assign_offsets(state.topics.last_id(), events_size(1, 10 << 20), state.ts_ms);
        Ok(())
    };
    (0..5).for_each(|number| create(&mut state, "noise", number).unwrap());
    create(&mut state, "quiet", 0).unwrap();
    let quotas = state.disk().due_disk_quotas(QuotaLimits::of_spare(40 << 20)).unwrap();
    let owners = quotas.used_up.iter().map(|&it| state.disk().quota_owner(it).unwrap().as_str());
    assert_eq!(owners.collect::<Vec<_>>(), ["noise"; 5]);
    command(&mut state, Command::SetDiskQuotas(quotas)).unwrap();
    assert_eq!(
        create(&mut state, "noise", 5),
        Err(Refused::DiskQuotaUsedUp { quota_bytes: 40 << 20 })
    );
    create(&mut state, "quiet", 1).unwrap();
}

#[test]
fn one_topic_does_not_stop_the_others_of_its_outbox_but_many_do() {
    let mut state = StateMachine::new();
    let mut n_used_up_after = |name: &str, size_mib: u64| {
        let outbox = GroupName::new("bridge.shop").unwrap();
        let name = TopicName::new(name).unwrap();
        command(
            &mut state,
            Command::CreateTopic { name, creator: Some(TopicCreator::Outbox(outbox)) },
        )
        .unwrap();
        let size = events_size(1, size_mib << 20);
        state.topics.assign_offsets(state.topics.last_id(), size, state.ts_ms);
        state.disk().due_disk_quotas(QuotaLimits::of_spare(40 << 20)).unwrap().used_up.len()
    };
    assert_eq!(n_used_up_after("clicks", 900), 1);
    let n_used_up = ["a", "b", "c", "d", "e", "f", "g", "h", "i"].map(|it| n_used_up_after(it, 10));
    assert_eq!(n_used_up, [1, 1, 1, 1, 1, 1, 1, 1, 10]);
}

mod slow {
    use super::*;

    /// One credential repeats each command until it is refused. The other one must still get its first, and the
    /// first one must still be able to restart.
    #[test]
    #[ignore = "slow"]
    fn a_credential_gets_only_its_quota_of_each_limit() {
        type Case = (Quota, u64, usize, fn(&str, usize) -> Command);
        let cases: [Case; 5] = [
            (Quota::Topics, 2_500, 5, |name, n| {
                group(name, n, &names(&format!("a{name}{n}"), 500), 0)
            }),
            (Quota::Groups, 2_500, 2_500, |name, n| group(name, n, &[], 0)),
            (Quota::Subscriptions, 25_000, 25, |name, n| group(name, n, &names("a", 1_000), 0)),
            (Quota::EventTypes, 25_000, 25, |name, n| group(name, n, &[], 1_000)),
            (Quota::SchemaBytes, 4 << 20, 31, |name, n| schema(name, n, "a", SCHEMA_BYTES_MAX)),
        ];
        for (quota, limit, n_accepted, make) in cases {
            let mut state = with_credentials();
            (0..n_accepted).for_each(|n| run(&mut state, "noise", make("noise", n)).unwrap());
            let mut state = StateMachine::decode(&state.encode()).unwrap();
            let refused = run(&mut state, "noise", make("noise", n_accepted));
            assert_eq!(refused, Err(QuotaExceeded { quota, limit }.into()));
            assert_eq!(run(&mut state, "quiet", make("quiet", 0)), Ok(()), "{quota}");
            assert_eq!(run(&mut state, "noise", make("noise", 0)), Ok(()), "{quota}");
        }
    }
}
