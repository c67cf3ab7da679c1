//! Replicas of two releases get the same state, or the older replica stops.

use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::NodeId;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::name::TopicName;
use tidings_types::offset::LogIndex;
use tidings_types::version::{ClusterVersion, UnknownVersion};

use crate::apply::ApplyError;
use crate::state::StateMachine;
use crate::support_test::command;

fn create_topic() -> Command {
    Command::CreateTopic { name: TopicName::new("orders").unwrap(), creator: None }
}

#[test]
fn a_command_is_refused_below_its_version() {
    let mut state = StateMachine { version: ClusterVersion::new(0), ..StateMachine::new() };
    let refused = Refused::NeedsUpgrade { needed: ClusterVersion::FIRST };
    assert_eq!(command(&mut state, create_topic()), Err(refused));
    assert_eq!(state.topics().all().count(), 0);
}

/// A former leader may have proposed a lower version.
#[test]
fn the_version_never_falls() {
    let mut state = StateMachine::new();
    for version in [ClusterVersion::NEWEST, ClusterVersion::new(0)] {
        assert_eq!(command(&mut state, Command::RaiseVersion(version)), Ok(CommandReply::Done));
        assert_eq!(state.version(), ClusterVersion::NEWEST);
    }
}

#[test]
fn no_part_of_an_entry_with_an_unknown_version_is_applied() {
    let mut entry = EntryBuilder::with_capacity(0);
    entry.push(SectionKind::Command, &create_topic().encode());
    entry.push(SectionKind::Command, &Command::RaiseVersion(ClusterVersion::new(999)).encode());
    let mut state = StateMachine::new();
    let mut effects = Vec::new();
    let applied = state.apply(LogIndex::new(1), &entry.finish(NodeId::new(1), 3, 0), &mut effects);
    assert_eq!(applied, Err(ApplyError::Version(UnknownVersion::Newer(999))));
    assert_eq!((state, effects), (StateMachine::new(), Vec::new()));
}
