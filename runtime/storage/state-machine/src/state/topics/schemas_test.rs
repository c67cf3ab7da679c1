//! Schemas keep their newest versions, stay within their quotas, and leave with their group or topic.

use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::ProcessId;
use tidings_types::layout::command::Command;
use tidings_types::limits::{ALL_SCHEMA_BYTES_MAX, OWNER_SCHEMA_BYTES_MAX, SCHEMA_BYTES_MAX};
use tidings_types::schema::{RegisteredSchema, SchemaOwner};

use crate::state::StateMachine;
use crate::support_test::{GROUP, TOPIC, command, with_events};

fn register(
    state: &mut StateMachine,
    owner: SchemaOwner,
    event_type: &str,
    json: &str,
) -> Result<CommandReply, Refused> {
    let schema = RegisteredSchema::new(event_type.to_owned(), owner, json.into());
    let topic = state.topic_name(TOPIC).unwrap().clone();
    command(state, Command::RegisterSchema { topic, schema })
}

fn publisher(name: &str) -> SchemaOwner {
    SchemaOwner::Publisher(name.to_owned())
}

fn texts(state: &StateMachine) -> Vec<&str> {
    state.schemas.of(TOPIC).iter().map(|schema| &*schema.json).collect()
}

/// A rollback registers an old version again, which must not push out the version that still runs.
#[test]
fn each_owner_keeps_its_newest_versions() {
    let mut state = with_events(1);
    register(&mut state, publisher("other"), "a.v1", "other").unwrap();
    for json in ["1", "2", "3", "4", "5", "3", "3"] {
        register(&mut state, publisher("shop"), "a.v1", json).unwrap();
    }
    assert_eq!(texts(&state), ["3", "5", "4", "2", "other"]);
    assert_eq!(StateMachine::decode(&state.encode()).as_ref(), Ok(&state));

    let remove = |owner: Option<&str>, keeps_newest| Command::RemoveSchemas {
        topic: TOPIC,
        event_type: "a.v1".to_owned(),
        owner: owner.map(str::to_owned),
        keeps_newest,
    };
    assert_eq!(command(&mut state, remove(None, true)), Ok(CommandReply::Discarded(3)));
    assert_eq!(texts(&state), ["3", "other"]);
    assert_eq!(command(&mut state, remove(Some("shop"), false)), Ok(CommandReply::Discarded(1)));
    assert_eq!(texts(&state), ["other"]);
}

#[test]
fn one_owner_cannot_use_up_the_capacity_of_the_others() {
    let mut state = with_events(1);
    let largest = "x".repeat(SCHEMA_BYTES_MAX);
    let refused = register(&mut state, publisher("0"), "a.v1", &format!("{largest}x"));
    assert!(matches!(refused, Err(Refused::SchemaTooLarge { .. })));
    let mut fill = |owner: usize| {
        let mut register =
            |n| register(&mut state, publisher(&owner.to_string()), &format!("a.v{n}"), &largest);
        (0..100).take_while(|&n| register(n) != Err(Refused::TooManySchemas)).count()
    };
    let n_accepted: Vec<_> = (0..10).map(&mut fill).collect();
    let n_per_owner = OWNER_SCHEMA_BYTES_MAX / SCHEMA_BYTES_MAX - 1;
    assert_eq!(n_accepted[..2], [n_per_owner; 2]);
    assert_eq!(n_accepted.iter().sum::<usize>(), ALL_SCHEMA_BYTES_MAX / SCHEMA_BYTES_MAX - 1);
    assert_eq!(fill(0), n_per_owner, "a restart at the limit must succeed");
}

#[test]
fn schemas_are_deleted_with_their_group_and_their_topic() {
    let mut state = with_events(1);
    let group = SchemaOwner::of_group(state.groups().names().next().unwrap());
    register(&mut state, group, "a.v1", "read").unwrap();
    register(&mut state, publisher("shop"), "a.v1", "written").unwrap();
    for (group, ProcessId { node, incarnation }) in state.groups().memberships().collect::<Vec<_>>()
    {
        command(&mut state, Command::LeaveGroup { group, node, incarnation }).unwrap();
    }
    command(&mut state, Command::RemoveGroup { group: GROUP }).unwrap();
    assert_eq!(texts(&state), ["written"]);
    command(&mut state, Command::RemoveTopic { topic: TOPIC }).unwrap();
    assert_eq!(state.schemas, Default::default());
}
