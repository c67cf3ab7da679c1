//! A cell keeps its place, and no two events of its lineage get the same name.

use tidings_types::cell::{Cell, CellConflict, CellSettings, Partitioner};
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{ProducerId, Sequence};
use tidings_types::layout::command::Command;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::support_test::{TOPIC, command, with_events};

const CELL: Cell = Cell { number: 1, n_cells: 2, n_partitions: 4, partitioner: Partitioner::Fnv1a };

fn join(
    state: &mut StateMachine,
    cell: Cell,
    topic: &str,
    seed: u64,
) -> Result<CommandReply, Refused> {
    let settings = CellSettings { cell, topics: [TopicName::new(topic).unwrap()].into() };
    command(state, Command::JoinCells { settings, seed })
}

#[test]
fn a_cell_keeps_its_place_and_shares_no_topic_with_events() {
    let mut state = with_events(1);
    let topic = state.topic_name(TOPIC).unwrap().clone();
    let refused = join(&mut state, CELL, topic.as_str(), 1);
    assert_eq!(refused, Err(Refused::Cell(CellConflict::HasEvents { topic }.into())));
    assert_eq!(join(&mut state, Cell { n_cells: 0, ..CELL }, "shared", 1), Err(Refused::Malformed));
    assert_eq!(state.cell(), None);

    join(&mut state, CELL, "shared", 1).unwrap();
    for other in
        [Cell { number: 2, ..CELL }, Cell { n_cells: 3, ..CELL }, Cell { n_partitions: 8, ..CELL }]
    {
        let conflict = CellConflict::OtherCell { stored: CELL, given: Some(other) };
        assert_eq!(join(&mut state, other, "shared", 1), Err(Refused::Cell(conflict.into())));
    }
    assert!(StateMachine::decode(&state.encode()).unwrap().check_cell(None).is_err());
}

#[test]
fn only_the_new_events_of_a_restored_cell_get_a_new_branch() {
    let mut state = StateMachine::new();
    join(&mut state, CELL, "shared", 1).unwrap();
    let first = state.lineage(TOPIC).unwrap().current();
    let sections = vec![records(TOPIC, 2, ProducerId::NONE, Sequence::new(0)).into()];
    let (source, bookmarks) = Default::default();
    command(
        &mut state,
        Command::AppendFromSource { source, after: 0, through: 1, bookmarks, sections },
    )
    .unwrap();
    join(&mut state, CELL, "shared", 2).unwrap();

    let [[old, new], [_, again]] = [7, 8].map(|wall_ms| {
        let restored = state.clone().for_new_cluster("lost", wall_ms, &mut Vec::new());
        [1, 2].map(|offset| restored.lineage(TOPIC).unwrap().branch_of(Offset::new(offset)))
    });
    assert!(old == first && new != first && again != new);
    let lineage = state.lineage(TOPIC).unwrap();
    assert!(lineage.has_same_root(again) && !lineage.has_same_root(!first));
}
