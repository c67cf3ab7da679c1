//! A rename keeps a group, and never lets two groups share a name.

use tidings_types::effect::{CommandReply, Refused, RenameRefused};
use tidings_types::id::{GroupId, Incarnation, NodeId};
use tidings_types::layout::command::Command;
use tidings_types::name::{GroupName, TopicName};

use crate::state::StateMachine;
use crate::support_test::{GROUP, ack, command, create_group, names, with_events};

fn name(text: &str) -> GroupName {
    GroupName::new(text).unwrap()
}

fn rename(state: &mut StateMachine, group: GroupId, to: &str) -> Result<CommandReply, Refused> {
    let reply = command(state, Command::RenameGroup { group, name: name(to) });
    assert!(StateMachine::decode(&state.encode()).unwrap() == *state);
    reply
}

#[test]
fn the_old_name_stays_reserved_until_the_group_is_removed() {
    let mut state = with_events(5);
    ack(&mut state, 0, 3);
    let before = state.group(&name("group")).unwrap();
    rename(&mut state, GROUP, "renamed").unwrap();
    assert_eq!(state.group(&name("renamed")).unwrap().subscriptions, before.subscriptions);
    assert!(
        state.group(&name("group")).is_none(),
        "an operator must not remove it by its old name"
    );

    let renamed = RenameRefused::Renamed { former: name("group"), current: name("renamed") };
    assert_eq!(create_group(&mut state, "group", &names("topic", 1)), Err(renamed.clone().into()));
    create_group(&mut state, "other", &names("topic", 1)).unwrap();
    assert_eq!(rename(&mut state, GroupId::new(2), "group"), Err(renamed.into()));

    rename(&mut state, GROUP, "group").unwrap();
    assert_eq!(state.groups().former_names(GROUP).as_slice(), [name("group"), name("renamed")]);
    command(&mut state, Command::RemoveGroup { group: GROUP }).unwrap();
    create_group(&mut state, "renamed", &names("topic", 1)).unwrap();
}

#[test]
fn the_timer_topic_follows_the_name() {
    let mut state = StateMachine::new();
    create_group(&mut state, "stock", &["tidings.timers.stock".to_owned()]).unwrap();
    let topic_id = |state: &StateMachine, text| state.topic_id(&TopicName::new(text).unwrap());
    let timers = topic_id(&state, "tidings.timers.stock");
    let long = "x".repeat(120);
    let too_long = RenameRefused::NameTooLong { name: name(&long) };
    assert_eq!(rename(&mut state, GROUP, &long), Err(too_long.into()));
    rename(&mut state, GROUP, "inventory").unwrap();
    assert_eq!(topic_id(&state, "tidings.timers.inventory"), timers);
    assert_eq!(topic_id(&state, "tidings.timers.stock"), None);
}

#[test]
fn a_running_group_and_a_name_in_use_are_rejected() {
    let mut state = with_events(1);
    create_group(&mut state, "cache.n1", &names("topic", 1)).unwrap();
    let taken = RenameRefused::NameTaken { name: name("cache") };
    assert_eq!(rename(&mut state, GROUP, "cache"), Err(taken.into()));
    let broadcast = RenameRefused::NotAService { name: name("cache.n1") };
    assert_eq!(rename(&mut state, GroupId::new(2), "free"), Err(broadcast.into()));

    let node = NodeId::new(1);
    let incarnation = Incarnation::new(1);
    command(&mut state, Command::JoinGroup { group: GROUP, node, incarnation, n_removals: 0 })
        .unwrap();
    assert_eq!(rename(&mut state, GROUP, "free"), Err(Refused::GroupInUse { group: GROUP }));
}

/// The process was only cut off, and still believes in the old name.
#[test]
fn a_member_from_before_the_rename_cannot_rejoin() {
    let mut state = with_events(1);
    let node = NodeId::new(1);
    let join = |state: &mut StateMachine, start, n_removals| {
        let incarnation = Incarnation::new(start);
        command(state, Command::JoinGroup { group: GROUP, node, incarnation, n_removals })
    };
    join(&mut state, 1, 0).unwrap();
    let incarnation = Incarnation::new(1);
    command(&mut state, Command::LeaveGroup { group: GROUP, node, incarnation }).unwrap();
    rename(&mut state, GROUP, "renamed").unwrap();
    assert_eq!(join(&mut state, 1, 1), Err(Refused::NoSuchGroup { group: GROUP }));
    join(&mut state, 2, 0).unwrap();
}
