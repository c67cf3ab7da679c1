//! The position of a source and its events change together, or not at all.

use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::limits::{ALL_SOURCE_OFFSETS_BYTES_MAX, SOURCES_MAX};

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::sources::table::{Source, Sources};
use crate::support_test::{TOPIC, command, with_events};

/// Appends two events to each of the topics.
fn append(
    state: &mut StateMachine,
    source: &str,
    after: u64,
    through: u64,
    topics: &[TopicId],
) -> Result<CommandReply, Refused> {
    let sections = topics.iter().map(|&it| records(it, 2, ProducerId::NONE, Sequence::new(0)));
    let source = source.to_owned();
    let sections = sections.map(Into::into).collect();
    command(
        state,
        Command::AppendFromSource { source, after, through, source_offsets: [].into(), sections },
    )
}

fn position_and_end(state: &StateMachine) -> (u64, u64) {
    (state.sources().position("shop"), state.topics.end(TOPIC).get())
}

#[test]
fn a_batch_that_repeats_overlaps_or_skips_is_refused() {
    let mut state = with_events(1);
    append(&mut state, "shop", 0, 10, &[TOPIC]).unwrap();
    for (after, through) in [(0, 10), (5, 20), (11, 20)] {
        let refused = append(&mut state, "shop", after, through, &[TOPIC]);
        assert_eq!(refused, Err(Refused::SourceMoved { position: 10 }));
    }
    assert_eq!(append(&mut state, "shop", 10, 10, &[TOPIC]), Err(Refused::Malformed));
    assert_eq!(position_and_end(&state), (10, 3));
    append(&mut state, "other", 0, 7, &[TOPIC]).unwrap();
    append(&mut state, "shop", 10, 20, &[TOPIC]).unwrap();
    assert_eq!(position_and_end(&state), (20, 7));
}

#[test]
fn one_bad_section_keeps_the_position_and_all_topics() {
    let mut state = with_events(1);
    let topic = TopicId::new(9);
    let refused = append(&mut state, "shop", 0, 10, &[TOPIC, topic]);
    assert_eq!(refused, Err(Refused::NoSuchTopic { topic }));
    assert_eq!(position_and_end(&state), (0, 1));
}

#[test]
fn a_restored_cluster_keeps_the_position() {
    let mut state = with_events(1);
    append(&mut state, "shop", 0, 10, &[TOPIC]).unwrap();
    assert_eq!(position_and_end(&state.for_new_cluster("lost", 7, &mut Vec::new())), (10, 3));
}

#[test]
fn known_sources_go_on_at_the_limit() {
    let mut state = with_events(1);
    for number in 0..SOURCES_MAX {
        append(&mut state, &number.to_string(), 0, 1, &[]).unwrap();
    }
    assert_eq!(append(&mut state, "shop", 0, 1, &[TOPIC]), Err(Refused::TooManySources));
    append(&mut state, "0", 1, 2, &[TOPIC]).unwrap();
}

#[test]
fn source_offsets_are_replaced_one_by_one_within_their_limit() {
    let mut sources = Sources::default();
    let mut set = |part, n_bytes| {
        let source_offsets = [(part, vec![0; n_bytes].into())].into();
        sources.advance("shop".to_owned(), Source { position: 1, source_offsets })
    };
    let half = ALL_SOURCE_OFFSETS_BYTES_MAX / 2;
    assert_eq!(
        [set(0, half), set(0, half), set(1, half), set(1, 3)],
        [Ok(()), Ok(()), Err(Refused::TooManySources), Ok(())]
    );
    let sizes = sources.get("shop").unwrap().source_offsets.values().map(|it| it.len());
    assert_eq!(sizes.collect::<Vec<_>>(), [half, 3]);
}
