//! When an erasure is pending, wiped and forgotten.

use std::ops::Range;

use bytes::Bytes;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{NodeId, ProducerId, Sequence};
use tidings_types::layout::cancellation::CancelEvents;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::offset::LogIndex;

use crate::state::StateMachine;
use crate::support_test::{GROUP, TOPIC, apply, command, with_events};

fn erase(state: &mut StateMachine, keys: Range<u32>) -> Result<CommandReply, Refused> {
    let keys = keys.map(|key| KeyDigest::of(&key.to_le_bytes())).collect();
    let scope = ErasureScope { keys, topics: None };
    let through = state.applied();
    command(state, Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false })
}

/// Reports for each member whether it has wiped all entries or none. Returns the number of pending erasures.
fn report(state: &mut StateMachine, members: &[bool]) -> usize {
    let index = |&has_wiped: &bool| if has_wiped { state.applied() } else { LogIndex::ZERO };
    let wiped = (1..).map(NodeId::new).zip(members.iter().map(index)).collect();
    command(state, Command::ReportWipes { wiped }).unwrap();
    state.erasures().pending().len()
}

fn publish(state: &mut StateMachine, key: u32, sequence: u64) {
    let mut records = RecordsBuilder::with_capacity(0);
    let key = &key.to_le_bytes();
    records.push(&NewEvent { id: "1", kind: "t.v1", key, time_ms: 1, headers: b"", payload: b"" });
    let section = records.finish(TOPIC, ProducerId::new([1; 16]), Sequence::new(sequence));
    apply(state, SectionKind::Records, &section);
}

#[test]
fn erasure_is_pending_until_every_member_has_wiped_and_is_forgotten_after_a_week() {
    let mut state = with_events(1);
    erase(&mut state, 0..1).unwrap();
    let index = state.applied();
    assert_eq!(report(&mut state, &[true, true, false]), 1);
    assert_eq!(report(&mut state, &[true, true]), 0, "the third member was removed");
    assert_eq!(report(&mut state, &[true, true, false]), 0, "a new member never had the data");
    assert_eq!(state.erasures().after(LogIndex::ZERO).count(), 1);
    state.ts_ms += 7 * 24 * 3_600_000;
    report(&mut state, &[true, true, true]);
    assert_eq!(state.erasures().after(LogIndex::ZERO).count(), 0);
    assert_eq!(state.erasures().last_forgotten_erasure(), index);
}

#[test]
fn a_source_gets_only_the_keys_that_it_has_not_deleted_yet() {
    let mut state = with_events(1);
    assert!(!state.erasures().has_erased_after(None));
    erase(&mut state, 0..1).unwrap();
    let first = Some(state.applied());
    assert!(!state.erasures().has_erased_after(first));
    erase(&mut state, 1..2).unwrap();
    assert!(state.erasures().has_erased_after(first));
    let covered = |index| {
        let keys = state.erasures().keys_erased_after(index);
        [0_u32, 1].map(|key| keys.covers("topic-0", &key.to_le_bytes(), 0))
    };
    assert_eq!(covered(None), [true, true]);
    assert_eq!(covered(first), [false, true]);
    assert_eq!(covered(Some(state.applied().next())), [true, true], "that history is lost");
}

#[test]
fn only_wiped_erasures_make_room() {
    let mut state = with_events(1);
    erase(&mut state, 0..50_000).unwrap();
    let index = state.applied();
    assert_eq!(erase(&mut state, 0..50_000), Err(Refused::TooManyErasures));
    report(&mut state, &[true]);
    erase(&mut state, 0..50_000).unwrap();
    assert_eq!(state.erasures().last_forgotten_erasure(), index);
}

#[test]
fn repeated_batch_of_an_erased_key_needs_another_wipe() {
    let mut state = with_events(1);
    publish(&mut state, 7, 0);
    publish(&mut state, 8, 1);
    erase(&mut state, 7..8).unwrap();
    report(&mut state, &[true]);
    publish(&mut state, 8, 1);
    publish(&mut state, 7, 2);
    assert!(state.erasures().pending().is_empty(), "another key and a new event are no late data");
    publish(&mut state, 7, 0);
    assert!(!state.erasures().has_wiped(NodeId::new(1), &state.erasures().pending()[0]));
    assert_eq!(report(&mut state, &[true]), 0);
}

#[test]
fn late_cancellation_of_a_timer_of_an_erased_key_needs_another_wipe() {
    let mut state = with_events(1);
    erase(&mut state, 7..8).unwrap();
    report(&mut state, &[true]);
    for (key, n_pending) in [(8_u32, 0), (7, 1)] {
        let timer_key = Bytes::copy_from_slice(&key.to_le_bytes());
        let events = Vec::new();
        let cancel = CancelEvents {
            group: GROUP,
            by: None,
            is_forced: false,
            key_hash: 0,
            timer_key,
            events,
        };
        command(&mut state, Command::Cancel(cancel)).unwrap();
        assert_eq!(state.erasures().pending().len(), n_pending, "key {key}");
    }
}
