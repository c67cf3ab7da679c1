//! Key transactions: each is applied completely or not at all.

use bytes::Bytes;
use tidings_types::effect::Effect;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{ENTRY_HEADER_BYTES, SECTION_HEADER_BYTES, SectionKind};
use tidings_types::layout::key_transactions::{KeyTransaction, KeyTransactions, RowWrite};
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::offset::{GroupEpoch, Offset};
use tidings_types::store::{KeyRange, StoreWrite, Table};

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::support_test::{GROUP, TOPIC, apply, command, create_group, event_state};
use crate::totals::StateTotals;
use crate::view::EventState;

/// A stateful group with four events.
fn stateful() -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &["topic".into(), "tidings.timers.group".into()]).unwrap();
    apply(&mut state, SectionKind::Records, &emitted(TOPIC, 4));
    state
}

fn emitted(topic: TopicId, n_events: u32) -> Bytes {
    Bytes::from(records(topic, n_events, ProducerId::NONE, Sequence::new(0)).to_vec())
}

fn timer(name: &str) -> RowTimer {
    RowTimer { due_ms: 9, token: 1, name: name.to_owned() }
}

fn row(timers: &[&str]) -> Bytes {
    Row { version: 1, timers: timers.iter().copied().map(timer).collect(), state: "7".into() }
        .encode()
}

fn transaction(key: &'static str, offsets: &[u64], (old, new): (Bytes, Bytes)) -> KeyTransaction {
    KeyTransaction {
        key: key.into(),
        events: offsets.iter().map(|&offset| (TOPIC, Offset::new(offset))).collect(),
        write: Some(RowWrite::new(&old, new).unwrap()),
        emitted: vec![emitted(TOPIC, 1)],
    }
}

fn section(epoch: GroupEpoch, transactions: Vec<KeyTransaction>) -> Bytes {
    KeyTransactions { group: GROUP, epoch, transactions }.encode()
}

fn writes(effects: Vec<Effect>) -> Vec<StoreWrite> {
    effects
        .into_iter()
        .filter_map(|it| if let Effect::Write(write) = it { Some(write) } else { None })
        .collect()
}

fn totals(state: &StateMachine) -> Option<StateTotals> {
    state.groups().next()?.state
}

#[test]
fn refused_transaction_changes_nothing_and_harms_no_other() {
    let (mut state, new) = (stateful(), || (Bytes::new(), row(&[])));
    let first = section(GroupEpoch::FIRST, vec![transaction("a", &[0], new())]);
    apply(&mut state, SectionKind::KeyTransactions, &first);
    let stale = section(GroupEpoch::ZERO, vec![transaction("b", &[1], new())]);
    assert_eq!(apply(&mut state, SectionKind::KeyTransactions, &stale), []);

    let half_settled = transaction("a", &[0, 1], new());
    let to_nowhere = KeyTransaction {
        emitted: vec![emitted(TopicId::new(9), 1)],
        ..transaction("b", &[2], new())
    };
    let body =
        section(GroupEpoch::FIRST, vec![half_settled, to_nowhere, transaction("c", &[3], new())]);
    let effects = apply(&mut state, SectionKind::KeyTransactions, &body);

    let is_acked = [0, 1, 2, 3].map(|offset| event_state(&state, offset) == EventState::Settled);
    assert_eq!(is_acked, [true, false, false, true]);
    let Some(Effect::Accepted(accepted)) = effects.first() else { panic!("{effects:?}") };
    let start = accepted.at as usize - ENTRY_HEADER_BYTES - SECTION_HEADER_BYTES;
    assert_eq!((accepted.offset_range.first.get(), &body[start..]), (5, &accepted.records[..]));
    let put = StoreWrite::Put { table: Table::State(GROUP), key: "c".into(), value: row(&[]) };
    assert_eq!(writes(effects), [put]);
    assert_eq!(totals(&state), Some(StateTotals { n_keys: 2, n_bytes: 14, n_timers: 0 }));
}

/// A timer that stays in its row may have fired, so it must not return to the index.
#[test]
fn index_of_timers_gets_only_the_differences() {
    let mut state = stateful();
    let rows = (row(&["kept", "old"]), row(&["kept", "new"]));
    let body = section(GroupEpoch::FIRST, vec![transaction("a", &[0], rows)]);
    let (table, key) = (Table::Timers(GROUP), |name| timer(name).index_key(b"a"));
    let expected = [
        StoreWrite::Delete { table, key: key("old") },
        StoreWrite::Put { table, key: key("new"), value: Bytes::new() },
    ];
    assert_eq!(writes(apply(&mut state, SectionKind::KeyTransactions, &body))[..2], expected);
}

#[test]
fn reset_refuses_the_transactions_that_were_validated_before() {
    let mut state = stateful();
    command(&mut state, Command::ResetState { group: GROUP }).unwrap();
    let late = section(GroupEpoch::FIRST, vec![transaction("a", &[0], (row(&[]), row(&["t"])))]);
    assert_eq!(apply(&mut state, SectionKind::KeyTransactions, &late), []);
}

#[test]
fn removed_group_leaves_no_rows_and_no_timer_topic() {
    let mut state = stateful();
    let remove = Command::RemoveGroup { group: GROUP }.encode();
    let writes = writes(apply(&mut state, SectionKind::Command, &remove));
    for table in [Table::State(GROUP), Table::Timers(GROUP)] {
        assert!(writes.contains(&StoreWrite::DeleteRange { table, keys: KeyRange::ALL }));
    }
    assert_eq!(state.topic_name(TopicId::new(2)), None);
}
