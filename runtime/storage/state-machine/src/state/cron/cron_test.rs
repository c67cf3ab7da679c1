//! Each tick is appended once, and schedules keep their limits and end with their group.

use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::cron::{
    Advance, Definition, ScheduleChange, ScheduleRefused, TickEvent, Timing,
};
use tidings_types::disk_quota::{DiskQuotas, Holder};
use tidings_types::effect::Refused;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::{Command, CredentialChange, DeclaredTypes, GroupStart};
use tidings_types::layout::records::single_event;
use tidings_types::limits::{GROUP_SCHEDULES_MAX, SCHEDULES_MAX};
use tidings_types::name::{CredentialName, GroupName, ScheduleName, TopicName};
use tidings_types::quota::{Quota, QuotaExceeded};

use crate::state::StateMachine;
use crate::state::cron::table::CronSchedule;
use crate::support_test::{GROUP, TOPIC, ack, command, create_group, names};

const NAME: &str = "shop.nightly";
const OF_GROUP: Owner = Owner { group: Some(GROUP), topic: TOPIC };

/// The group of a schedule, or `None` for an operator, with the topic of its ticks.
#[derive(Clone, Copy, Debug)]
struct Owner {
    group: Option<GroupId>,
    topic: TopicId,
}

/// Stores schedules that are first due 100 ms after `wall_ms`.
fn store(
    names: &[impl AsRef<str>],
    Owner { group, topic }: Owner,
    expression: &str,
    wall_ms: u64,
) -> Command {
    let schedules = names.iter().map(|name| {
        let name = ScheduleName::new(name.as_ref()).unwrap();
        let timing = Timing { expression: expression.to_owned(), zone: "nowhere".to_owned() };
        let definition = Definition { timing, topic, group, event: TickEvent::of(&name) };
        (name, definition, wall_ms + 100)
    });
    ScheduleChange::Store { wall_ms, schedules: schedules.collect() }.into()
}

fn with_schedule() -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "shop", &["tidings.schedules.shop".to_owned()]).unwrap();
    command(&mut state, store(&[NAME], OF_GROUP, "first", 0)).unwrap();
    state
}

fn schedule(state: &StateMachine) -> CronSchedule {
    state.cron().schedules()[NAME].clone()
}

/// The tick that a leader with this state proposes.
fn next_tick(state: &StateMachine) -> Command {
    let CronSchedule { revision, next_ms, .. } = schedule(state);
    let event =
        NewEvent { id: "e", kind: "t", key: b"k", time_ms: next_ms, headers: b"", payload: b"1" };
    let advance = Some(Advance { revision, next_ms: next_ms + 100 });
    let records = single_event(TOPIC, &event).into();
    ScheduleChange::Tick { name: ScheduleName::new(NAME).unwrap(), advance, records }.into()
}

/// Neither the expression nor the zone of this schedule means anything.
#[test]
fn a_search_of_cronexpr_1_7_0_may_not_return_so_the_state_machine_never_searches() {
    let mut state = with_schedule();
    let tick = next_tick(&state);
    command(&mut state, tick).unwrap();
    assert_eq!(schedule(&state).next_ms, 200);
    assert!(!["cron", "jiff"].iter().any(|it| include_str!("../../../Cargo.toml").contains(it)));
}

#[test]
fn a_repeated_tick_is_refused_also_after_a_restart_and_a_restore() {
    let mut state = with_schedule();
    let tick = next_tick(&state);
    command(&mut state, tick.clone()).unwrap();
    let restarted = StateMachine::decode(&state.encode()).unwrap();
    let restored = restarted.clone().for_new_cluster("lost", 1, &mut Vec::new());
    for mut state in [state, restarted, restored] {
        assert_eq!(command(&mut state, tick.clone()), Err(ScheduleRefused::Outdated.into()));
        assert!(state.cron().awaits_last_tick(&schedule(&state)));
        ack(&mut state, 0, 1);
        assert!(!state.cron().awaits_last_tick(&schedule(&state)));
        let next = next_tick(&state);
        command(&mut state, next).unwrap();
        assert_eq!(state.topics.end(TOPIC).get(), 2);
    }
}

#[test]
fn storing_again_changes_nothing_and_a_new_expression_keeps_an_overdue_tick() {
    let mut state = with_schedule();
    let before = schedule(&state);
    let tick = next_tick(&state);
    for wall_ms in [50, 5_000] {
        command(&mut state, store(&[NAME], OF_GROUP, "first", wall_ms)).unwrap();
        assert_eq!(schedule(&state), before);
    }
    command(&mut state, store(&[NAME], OF_GROUP, "second", 5_000)).unwrap();
    assert_eq!(schedule(&state).next_ms, 100);
    assert_eq!(command(&mut state, tick), Err(ScheduleRefused::Outdated.into()));
    command(&mut state, store(&[NAME], OF_GROUP, "third", 50)).unwrap();
    assert_eq!(schedule(&state).next_ms, 150);
}

#[test]
fn a_tick_stays_due_while_the_disk_is_full() {
    let mut state = with_schedule();
    let tick = next_tick(&state);
    let full = DiskQuotas {
        is_disk_full: true,
        used_up: [Holder::Events(TOPIC)].into(),
        ..DiskQuotas::default()
    };
    command(&mut state, Command::SetDiskQuotas(full)).unwrap();
    assert_eq!(command(&mut state, tick.clone()), Err(Refused::DiskFull));
    command(&mut state, Command::SetDiskQuotas(DiskQuotas::default())).unwrap();
    command(&mut state, tick).unwrap();
}

#[test]
fn a_schedule_needs_its_topic_and_ends_with_its_group() {
    let mut state = with_schedule();
    let topic = TopicId::new(2);
    command(
        &mut state,
        Command::CreateTopic { name: TopicName::new("reports").unwrap(), creator: None },
    )
    .unwrap();
    command(&mut state, store(&["report"], Owner { group: None, topic }, "", 0)).unwrap();
    for (removal, name) in [
        (Command::RemoveTopic { topic }, "report"),
        (Command::Unsubscribe { group: GROUP, topic: TOPIC }, NAME),
    ] {
        let name = ScheduleName::new(name).unwrap();
        assert_eq!(command(&mut state, removal), Err(ScheduleRefused::NeedsTopic { name }.into()));
    }
    // No owner can take the name or the topic of another owner.
    for (name, owner) in [
        (NAME, Owner { group: None, topic }),
        ("x", Owner { group: None, topic: TOPIC }),
        ("report", OF_GROUP),
        (NAME, Owner { group: Some(GROUP), topic }),
    ] {
        assert!(command(&mut state, store(&[name], owner, "", 0)).is_err(), "{name} {owner:?}");
    }
    command(&mut state, Command::RemoveGroup { group: GROUP }).unwrap();
    assert!(state.topics().was_removed(TOPIC));
    assert!(state.cron().schedules().keys().map(ScheduleName::as_str).eq(["report"]));
}

#[test]
fn a_group_a_credential_and_the_cluster_have_their_limits() {
    let mut state = StateMachine::new();
    let name = CredentialName::new("greedy").unwrap();
    let groups: Vec<_> = names("group", 6).iter().map(|it| GroupName::new(it).unwrap()).collect();
    let consume = groups.iter().map(|it| (it.clone(), Default::default())).collect();
    let verifier = Verifier { stored_key: [0; 32], server_key: [0; 32] };
    let change = CredentialChange::Create(Box::new(Credential::new(
        Permissions { consume, ..Permissions::default() },
        verifier,
        0,
    )));
    command(&mut state, Command::ChangeCredential { name: name.clone(), change }).unwrap();
    let exceeded = QuotaExceeded { quota: Quota::Schedules, limit: 500 };
    for (number, group) in (1..).zip(groups) {
        let own = names(&format!("{group}.job"), GROUP_SCHEDULES_MAX + 1);
        let topics = vec![group.tick_topic().unwrap()];
        let types = DeclaredTypes::default();
        let create = Command::CreateGroup {
            name: group,
            topics,
            start: GroupStart::Earliest,
            types,
            credential: None,
        };
        command(&mut state, create.on_behalf_of(Some(&name))).unwrap();
        let owner = Owner { group: Some(GroupId::new(number)), topic: TopicId::new(number) };
        assert_eq!(
            command(&mut state, store(&own, owner, "", 0)),
            Err(ScheduleRefused::TooMany.into())
        );
        let refused = command(&mut state, store(&own[1..], owner, "", 0)).err();
        assert_eq!(refused, (number == 6).then(|| exceeded.into()));
    }
    command(
        &mut state,
        Command::CreateTopic { name: TopicName::new("reports").unwrap(), creator: None },
    )
    .unwrap();
    let owner = Owner { group: None, topic: state.topics().last_id() };
    let rest = names("job", SCHEDULES_MAX - 499);
    assert_eq!(
        command(&mut state, store(&rest, owner, "", 0)),
        Err(ScheduleRefused::TooMany.into())
    );
    command(&mut state, store(&rest[1..], owner, "", 0)).unwrap();
}
