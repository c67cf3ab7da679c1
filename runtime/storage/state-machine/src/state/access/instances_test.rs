//! Credentials and instances, through their commands.

use tidings_types::credential::{Permissions, Verifier};
use tidings_types::id::GroupId;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

use crate::state::access::*;
use crate::support_test::events_size;

fn run(state: &mut StateMachine, command: Command) -> Result<CommandReply, Refused> {
    let mut builder = EntryBuilder::with_capacity(0);
    let mut effects = Vec::new();
    builder.push(SectionKind::Command, &command.encode());
    let data = builder.finish(NodeId::new(1), 0, 0);
    state.apply(state.applied().next(), &data, &mut effects).unwrap();
    match effects.pop() {
        Some(Effect::CommandApplied { reply, .. }) => reply,
        other => panic!("{other:?}"),
    }
}

fn billing() -> CredentialName {
    CredentialName::new("billing").unwrap()
}

const fn verifier(byte: u8) -> Verifier {
    Verifier { stored_key: [byte; 32], server_key: [byte; 32] }
}

fn change(change: CredentialChange) -> Command {
    Command::ChangeCredential { name: billing(), change }
}

fn with_credential() -> StateMachine {
    let mut state = StateMachine::new();
    let permissions = Permissions::default();
    let credential = Credential::new(permissions, verifier(1), 0);
    run(&mut state, change(CredentialChange::Create(Box::new(credential)))).unwrap();
    state
}

fn open(state: &mut StateMachine, number: u128) -> Result<ProcessId, Refused> {
    let nonce = InstanceNonce::new(number.to_le_bytes());
    match run(state, Command::OpenInstance { credential: Some(billing()), nonce, host: None })? {
        CommandReply::Instance { instance, incarnation } => {
            Ok(ProcessId { node: instance, incarnation })
        }
        other => panic!("{other:?}"),
    }
}

fn create_group(
    state: &mut StateMachine,
    name: &str,
    start: GroupStart,
) -> Result<GroupId, Refused> {
    let name = GroupName::new(name).unwrap();
    let topics = vec![TopicName::new("orders").unwrap()];
    let types = DeclaredTypes::default();
    match run(state, Command::CreateGroup { name, topics, start, types, credential: None })? {
        CommandReply::Group(group, _) => Ok(group),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_closed_instance_cannot_act_for_the_next_one_with_its_id() {
    let mut state = with_credential();
    let group = create_group(&mut state, "billing", GroupStart::Earliest).unwrap();
    let first = open(&mut state, 1).unwrap();
    let ProcessId { node: instance, incarnation: old } = first;
    assert_eq!(open(&mut state, 1), Ok(first), "a repeat gets the same reply");
    let close = Command::CloseInstance { instance, incarnation: old };
    run(&mut state, close.clone()).unwrap();
    let own = create_group(&mut state, "view.i1", GroupStart::Earliest);
    assert_eq!(own, Err(Refused::InstanceClosed));

    let second = open(&mut state, 2).unwrap();
    assert!(second.node == instance && second.incarnation > old);
    let join = Command::JoinGroup { group, node: instance, incarnation: old, n_removals: 0 };
    assert_eq!(run(&mut state, join), Err(Refused::InstanceClosed));
    run(&mut state, close).unwrap();
    assert!(state.access().is_open(second));
}

#[test]
fn one_credential_cannot_use_up_the_instances_of_the_cluster() {
    let mut state = with_credential();
    for number in 0..CREDENTIAL_INSTANCES_MAX {
        open(&mut state, number as u128).unwrap();
    }
    assert_eq!(open(&mut state, u128::MAX), Err(Refused::TooManyInstances));
    assert_eq!(StateMachine::decode(&state.encode()), Ok(state));
}

#[test]
fn a_rotation_keeps_the_old_secret_for_a_while_and_a_revocation_keeps_none() {
    let mut state = with_credential();
    let rotate = CredentialChange::Rotate { verifier: verifier(2), wall_ms: 100, keep_old_ms: 50 };
    run(&mut state, change(rotate)).unwrap();
    let valid = |at_ms| state.credential(&billing()).unwrap().verifiers(at_ms).collect::<Vec<_>>();
    assert_eq!(valid(149), [verifier(2), verifier(1)]);
    assert_eq!(valid(150), [verifier(2)]);
    run(&mut state, change(CredentialChange::Revoke)).unwrap();
    assert_eq!(open(&mut state, 1), Err(Refused::NoSuchCredential { name: billing() }));
}

#[test]
fn a_group_that_needs_the_whole_history_is_refused_after_a_purge() {
    let mut state = StateMachine::new();
    let group = create_group(&mut state, "old", GroupStart::Beginning).unwrap();
    let name = TopicName::new("orders").unwrap();
    let topic = state.topic_id(&name).unwrap();
    let start = Offset::new(3);
    state.topics.assign_offsets(topic, events_size(3, 99), state.ts_ms);
    state.topics.move_start(topic, start);
    assert_eq!(create_group(&mut state, "old", GroupStart::Beginning), Ok(group));
    let refused = create_group(&mut state, "new", GroupStart::Beginning);
    assert_eq!(refused, Err(Refused::HistoryPurged { topic: name, start }));
    assert_eq!(state.groups().all().count(), 1);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn ten_thousand_starts_and_stops_leave_the_state_as_large_as_before() {
        let mut state = with_credential();
        let shared = create_group(&mut state, "billing", GroupStart::Earliest).unwrap();
        // A group remembers its last sole member, so it needs one from the start.
        let group = shared;
        let node = NodeId::new(1);
        let incarnation = Incarnation::new(1);
        run(&mut state, Command::JoinGroup { group, node, incarnation, n_removals: 0 }).unwrap();
        run(&mut state, Command::LeaveGroup { group, node, incarnation }).unwrap();
        let n_bytes = state.encode().len();
        for number in 0..10_000 {
            let ProcessId { node: instance, incarnation } = open(&mut state, number).unwrap();
            let own = create_group(&mut state, &format!("view.{instance}"), GroupStart::Earliest);
            for group in [shared, own.unwrap()] {
                run(
                    &mut state,
                    Command::JoinGroup { group, node: instance, incarnation, n_removals: 0 },
                )
                .unwrap();
            }
            if number % 2 == 0 {
                run(&mut state, Command::LeaveGroup { group: shared, node: instance, incarnation })
                    .unwrap();
            }
            run(&mut state, Command::CloseInstance { instance, incarnation }).unwrap();
        }
        assert_eq!(state.encode().len(), n_bytes);
    }
}
