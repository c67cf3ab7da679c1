//! Key transactions: each is applied completely or not at all.

use bytes::Bytes;
use tidings_types::credential::Forbidden;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::{Effect, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId, TypeHash};
use tidings_types::layout::acks::AckKind;
use tidings_types::layout::command::{
    Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart, ReplayEmits,
};
use tidings_types::layout::emitted_dead_letter::EmittedDeadLetter;
use tidings_types::layout::entries::{
    EntryWrites, MapEntry, Revision, keys_of_key, keys_of_map, store_key,
};
use tidings_types::layout::entry::{ENTRY_HEADER_BYTES, SECTION_HEADER_BYTES, SectionKind};
use tidings_types::layout::key_transactions::{
    KeyTransaction, KeyTransactions, RowWrite, SettledEvent,
};
use tidings_types::layout::merged_transaction::MergedTransaction;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::limits::{GROUP_LARGE_STATES_MAX, LARGE_STATE_BYTES};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::retention::TopicRetention;
use tidings_types::store::{KeyRange, StoreWrite, Table};
use tidings_types::timer::TIMER_TYPE;
use tidings_types::version::ClusterVersion;
use tidings_types::workflow::{WAKE_TIMER, WORKFLOW_TIMER_TYPE};

use crate::naive_test::records;
use crate::state::StateMachine;
use crate::state::keyed_state::totals::StateTotals;
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{GROUP, TOPIC, apply, command, create_group, event_state, filters};

/// A stateful group with four events.
fn stateful() -> StateMachine {
    let mut state = StateMachine::new();
    declare(&mut state, &[TIMER_TYPE]);
    apply(&mut state, SectionKind::Records, &emitted(TOPIC, 4));
    state
}

/// Starts the only version of the service, which handles these types.
fn declare(state: &mut StateMachine, types: &[&str]) {
    let name = GroupName::new("group").unwrap();
    let topics = vec![TopicName::new("topic").unwrap(), name.timer_topic().unwrap()];
    let types = DeclaredTypes::Replace(filters("topic", types));
    command(
        state,
        Command::CreateGroup { name, topics, start: GroupStart::Earliest, types, credential: None },
    )
    .unwrap();
}

/// A stateful group whose first event has left this row, and has emitted an event.
fn after_first_event(types: &[&str], row: Bytes) -> StateMachine {
    let mut state = stateful();
    declare(&mut state, types);
    let body = section(GroupEpoch::FIRST, vec![transaction("a", &[0], Bytes::new(), row)]);
    apply(&mut state, SectionKind::KeyTransactions, &body);
    state
}

fn emitted(topic: TopicId, n_events: u32) -> Bytes {
    Bytes::from(records(topic, n_events, ProducerId::NONE, Sequence::new(0)).to_vec())
}

fn timer(name: &str) -> RowTimer {
    RowTimer { due_ms: 9, token: 1, name: name.to_owned() }
}

fn row(timers: &[&str]) -> Bytes {
    Row {
        version: 1,
        timers: timers.iter().copied().map(timer).collect(),
        state: "7".into(),
        ..Row::default()
    }
    .encode()
}

fn transaction(key: &'static str, offsets: &[u64], old: Bytes, new: Bytes) -> KeyTransaction {
    KeyTransaction {
        key: key.into(),
        events: offsets
            .iter()
            .map(|&offset| {
                SettledEvent::handled(
                    TopicOffset::new(TOPIC, Offset::new(offset)),
                    TypeHash::default(),
                )
            })
            .collect(),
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
    state.groups().all().next()?.state
}

#[test]
fn refused_transaction_changes_nothing_and_harms_no_other() {
    let mut state = stateful();
    let new = |key, offsets: &[u64]| transaction(key, offsets, Bytes::new(), row(&[]));
    let first = section(GroupEpoch::FIRST, vec![new("a", &[0])]);
    apply(&mut state, SectionKind::KeyTransactions, &first);
    let stale = section(GroupEpoch::ZERO, vec![new("b", &[1])]);
    assert_eq!(apply(&mut state, SectionKind::KeyTransactions, &stale), []);

    let half_settled = new("a", &[0, 1]);
    let to_nowhere =
        KeyTransaction { emitted: vec![emitted(TopicId::new(9), 1)], ..new("b", &[2]) };
    let body = section(GroupEpoch::FIRST, vec![half_settled, to_nowhere, new("c", &[3])]);
    let effects = apply(&mut state, SectionKind::KeyTransactions, &body);

    let is_acked = [0, 1, 2, 3].map(|offset| event_state(&state, offset) == EventState::Settled);
    assert_eq!(is_acked, [true, false, false, true]);
    let Some(Effect::Accepted(accepted)) = effects.first() else { panic!("{effects:?}") };
    let start = accepted.at as usize - ENTRY_HEADER_BYTES - SECTION_HEADER_BYTES;
    let mut section = Vec::new();
    accepted.records.encode(&mut section);
    assert_eq!((accepted.offset_range.first.get(), &body[start..]), (5, &section[..]));
    let put = StoreWrite::Put { table: Table::State(GROUP), key: "c".into(), value: row(&[]) };
    assert_eq!(writes(effects), [put]);
    assert_eq!(
        totals(&state),
        Some(StateTotals { n_keys: 2, n_bytes: 14, ..StateTotals::default() })
    );
}

/// Applies a write without events, as the edit of an operator has it.
fn edit(state: &mut StateMachine, key: &str, write: RowWrite) -> Vec<StoreWrite> {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let edit = KeyTransaction { key, events: Vec::new(), write: Some(write), emitted: Vec::new() };
    writes(apply(state, SectionKind::KeyTransactions, &section(GroupEpoch::FIRST, vec![edit])))
}

#[test]
fn entries_count_in_the_totals_and_leave_with_their_row() {
    let mut state = stateful();
    let entry = MapEntry { version: 1, json: "7".into() };
    let mut changes = EntryWrites::default();
    changes.clear("m");
    changes.set("m", "x".to_owned(), Some(entry.clone()));
    changes.set("m", "y".to_owned(), None);
    let reported =
        Row { revision: Some(Revision::default().after(&changes)), ..Row::default() }.encode();
    let write = RowWrite::with_entries(b"a", &Bytes::new(), reported, &changes, &[]).unwrap();
    let row = write.row.clone();
    let table = Table::Entries(GROUP);
    let expected = [
        StoreWrite::DeleteRange { table, keys: keys_of_map(b"a", "m") },
        StoreWrite::Put { table, key: store_key(b"a", "m", b"x"), value: entry.encode() },
        StoreWrite::Delete { table, key: store_key(b"a", "m", b"y") },
        StoreWrite::Put { table: Table::State(GROUP), key: "a".into(), value: row.clone() },
    ];
    assert_eq!(edit(&mut state, "a", write), expected);
    let n_bytes = 1 + row.len() as u64 + 11;
    assert_eq!(
        totals(&state),
        Some(StateTotals { n_keys: 1, n_entries: 1, n_bytes, ..StateTotals::default() })
    );

    let deleted = edit(&mut state, "a", RowWrite::new(&row, Bytes::new()).unwrap());
    assert_eq!(deleted[0], StoreWrite::DeleteRange { table, keys: keys_of_key(b"a") });
    assert_eq!(totals(&state), Some(StateTotals::default()));
}

#[test]
fn largest_states_are_known_until_they_shrink_or_are_deleted() {
    let set = |state: &mut StateMachine, key: &str, n_bytes: usize| {
        let row = Row { state: vec![b'1'; n_bytes].into(), ..Row::default() }.encode_compressed();
        edit(state, key, RowWrite::new(&Bytes::new(), row).unwrap());
    };
    let large = |state: &StateMachine| state.groups().all().next().unwrap().large_states;
    let mut state = stateful();
    set(&mut state, "small", LARGE_STATE_BYTES - 1);
    assert!(large(&state).is_empty());
    for number in 0..=GROUP_LARGE_STATES_MAX {
        set(&mut state, &number.to_string(), LARGE_STATE_BYTES + number);
    }
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    assert_eq!(large(&state).len(), GROUP_LARGE_STATES_MAX);
    assert_eq!(large(&state)[0].key, "8");

    set(&mut state, "8", 1);
    set(&mut state, "7", 0);
    assert_eq!(large(&state)[0].key, "6");
    assert_eq!(large(&state)[0].n_bytes, LARGE_STATE_BYTES as u64 + 6);
    command(&mut state, Command::ResetState { group: GROUP, emits: ReplayEmits::Once }).unwrap();
    assert!(large(&state).is_empty());
}

/// A timer that stays in its row may have fired, so it must not return to the index.
#[test]
fn index_of_timers_gets_only_the_differences() {
    let mut state = stateful();
    let old = row(&["kept", "old"]);
    let new = row(&["kept", "new"]);
    let body = section(GroupEpoch::FIRST, vec![transaction("a", &[0], old, new)]);
    let table = Table::Timers(GROUP);
    let key = |name| timer(name).index_key(b"a");
    let expected = [
        StoreWrite::Delete { table, key: key("old") },
        StoreWrite::Put { table, key: key("new"), value: Bytes::new() },
    ];
    assert_eq!(writes(apply(&mut state, SectionKind::KeyTransactions, &body))[..2], expected);
}

#[test]
fn reset_refuses_the_transactions_that_were_validated_before() {
    let mut state = stateful();
    command(&mut state, Command::ResetState { group: GROUP, emits: ReplayEmits::Once }).unwrap();
    let late = section(GroupEpoch::FIRST, vec![transaction("a", &[0], row(&[]), row(&["t"]))]);
    assert_eq!(apply(&mut state, SectionKind::KeyTransactions, &late), []);
}

#[test]
fn removed_group_leaves_no_rows_and_no_timer_topic() {
    let mut state = stateful();
    let remove = Command::RemoveGroup { group: GROUP }.encode();
    let writes = writes(apply(&mut state, SectionKind::Command, &remove));
    for table in [Table::State(GROUP), Table::Entries(GROUP), Table::Timers(GROUP)] {
        assert!(writes.contains(&StoreWrite::DeleteRange { table, keys: KeyRange::ALL }));
    }
    assert_eq!(state.topic_name(TopicId::new(2)), None);
}

#[test]
fn seek_needs_consent_to_repeat_an_event() {
    let mut state = after_first_event(&[], row(&[]));
    let mut seek = |to, keeps_state| {
        let to = Offset::new(to);
        let dead_letters = Default::default();
        command(
            &mut state,
            Command::Seek {
                group: GROUP,
                topic: TOPIC,
                to,
                dead_letters,
                keeps_state,
                emits: ReplayEmits::Once,
            },
        )
        .err()
    };
    assert_eq!(
        [seek(0, false), seek(1, false), seek(0, true)],
        [Some(Refused::AppliesTwice), None, None]
    );
}

#[test]
fn topic_that_is_read_again_does_not_repeat_its_events() {
    let mut state = after_first_event(&[], row(&[]));
    command(&mut state, Command::Unsubscribe { group: GROUP, topic: TOPIC }).unwrap();
    apply(&mut state, SectionKind::Records, &emitted(TOPIC, 1));
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    declare(&mut state, &[]);
    let is_settled = [0, 4, 5].map(|offset| event_state(&state, offset) == EventState::Settled);
    assert_eq!(is_settled, [true, true, false]);
}

#[test]
fn group_must_not_emit_its_own_events_again_and_cannot_ask_silently() {
    let refusals = |kind| {
        [ReplayEmits::Once, ReplayEmits::Again].map(|emits| {
            let reset = Command::ResetState { group: GROUP, emits };
            command(&mut after_first_event(&[kind], row(&[])), reset).err()
        })
    };
    assert_eq!(refusals("other.v1"), [None, None]);
    assert_eq!(refusals("t.v1"), [None, Some(Refused::AppliesTwice)]);
    assert_eq!(refusals("tidings.answers.t.v1"), [const { Some(Refused::AppliesTwice) }; 2]);
}

#[test]
fn run_with_old_and_new_events_is_refused_and_only_the_new_event_emits() {
    let mut state = after_first_event(&[], row(&[]));
    command(&mut state, Command::ResetState { group: GROUP, emits: ReplayEmits::Once }).unwrap();
    let epoch = state.groups().all().next().unwrap().epoch;
    let mut run = |offsets: &[u64]| {
        let body = section(epoch, vec![transaction("a", offsets, Bytes::new(), row(&[]))]);
        apply(&mut state, SectionKind::KeyTransactions, &body)
    };
    assert_eq!(run(&[0, 1]), []);
    assert!(matches!(run(&[0])[..], [Effect::Write(_), Effect::Settled { .. }]));
    assert!(matches!(
        run(&[1])[..],
        [Effect::Accepted(_), Effect::Write(_), Effect::Settled { .. }]
    ));
}

#[test]
fn ignored_event_does_not_split_a_silent_run() {
    let mut state = after_first_event(&[], row(&[]));
    command(&mut state, Command::ResetState { group: GROUP, emits: ReplayEmits::Once }).unwrap();
    let epoch = state.groups().all().next().unwrap().epoch;
    let mut run = transaction("a", &[0, 1], Bytes::new(), row(&[]));
    run.events[1].kind = AckKind::Ignored;
    let effects = apply(&mut state, SectionKind::KeyTransactions, &section(epoch, vec![run]));
    assert!(matches!(effects[..], [Effect::Write(_), Effect::Settled { .. }]));
}

#[test]
fn rollback_keeps_the_type_of_timers_while_there_are_timers() {
    let types_after_rollback = |timers| {
        let mut state = after_first_event(&[TIMER_TYPE], row(timers));
        declare(&mut state, &[]);
        state.groups().all().next().unwrap().filters.len()
    };
    assert_eq!([types_after_rollback(&["unpaid"]), types_after_rollback(&[])], [1, 0]);
}

#[test]
fn removing_all_workflows_keeps_their_timer_type_while_there_are_runs() {
    let has_workflows_after_deploy = |timers| {
        let mut state = after_first_event(&[WORKFLOW_TIMER_TYPE], row(timers));
        declare(&mut state, &[]);
        state.groups().has_workflows(GROUP)
    };
    assert!(has_workflows_after_deploy(&[WAKE_TIMER]));
    assert!(!has_workflows_after_deploy(&[]));
}

#[test]
fn timer_topic_drops_no_events() {
    let mut state = stateful();
    let retention = TopicRetention { drops: true, ..Default::default() };
    let mut set = |topic| command(&mut state, Command::SetRetention { topic, retention }).err();
    assert_eq!([set(TopicId::new(2)), set(TOPIC)], [Some(Refused::DropsTimers), None]);
}

#[test]
fn timer_topic_is_closed_to_publishers_and_other_groups() {
    let mut state = stateful();
    let timers = TopicId::new(2);
    let name = state.topic_name(timers).unwrap().clone();
    let closed = Some(Refused::from(Forbidden::InternalTopic { topic: name.clone() }));
    assert_eq!(create_group(&mut state, "other", &[name.to_string()]).err(), closed);
    assert_eq!(command(&mut state, Command::CreateTopic { name, creator: None }).err(), closed);
    apply(&mut state, SectionKind::Records, &emitted(timers, 1));
    assert_eq!(state.topics.end(timers), Offset::ZERO);
    let mut fire = |topic| {
        let index_keys = Vec::new();
        let records = emitted(topic, 1).into();
        command(&mut state, Command::FireTimers { group: GROUP, index_keys, records }).err()
    };
    assert_eq!([fire(timers), fire(TOPIC)], [None, Some(Refused::Malformed)]);
}

#[test]
fn broadcast_group_keeps_no_state() {
    let created = create_group(&mut StateMachine::new(), "a.n1", &["tidings.timers.a.n1".into()]);
    assert_eq!(created, Err(Refused::Stateful));
}

#[test]
fn id_that_two_handlers_schedule_is_stored_once() {
    let mut builder = RecordsBuilder::with_capacity(0);
    let event =
        NewEvent { id: "remind-7", kind: "t.v1", key: b"", time_ms: 9, headers: b"", payload: b"" };
    builder.push_with(&event, DuplicateCheck::Id);
    builder.mark_scheduled();
    let later = builder.finish(TOPIC, ProducerId::NONE, Sequence::new(0));
    let scheduling = |key, offset| KeyTransaction {
        emitted: vec![later.clone()],
        ..transaction(key, &[offset], Bytes::new(), row(&[]))
    };
    let mut state = stateful();
    let both = vec![scheduling("a", 0), scheduling("b", 1)];
    apply(&mut state, SectionKind::KeyTransactions, &section(GroupEpoch::FIRST, both));
    assert_eq!((totals(&state).unwrap().n_keys, state.scheduled().n_events()), (2, 1));
}

#[test]
fn replayed_timer_that_becomes_a_dead_letter_emits_nothing_when_it_fires_again() {
    let timers = TopicId::new(2);
    let fire = |state: &mut StateMachine| {
        let records = emitted(timers, 1).into();
        command(state, Command::FireTimers { group: GROUP, index_keys: Vec::new(), records })
            .unwrap();
    };
    let has_emitted = |state: &mut StateMachine, offset| {
        let epoch = state.groups().all().next().unwrap().epoch;
        let events = vec![SettledEvent::handled(
            TopicOffset::new(timers, Offset::new(offset)),
            TypeHash::default(),
        )];
        let handled = KeyTransaction { events, ..transaction("a", &[], Bytes::new(), row(&[])) };
        let effects = apply(state, SectionKind::KeyTransactions, &section(epoch, vec![handled]));
        assert!(effects.iter().any(|effect| matches!(effect, Effect::Settled { .. })));
        effects.iter().any(|effect| matches!(effect, Effect::Accepted(_)))
    };
    for fires_before_the_failure in [false, true] {
        let mut state = stateful();
        fire(&mut state);
        assert!(has_emitted(&mut state, 0));
        command(&mut state, Command::ResetState { group: GROUP, emits: ReplayEmits::Once })
            .unwrap();
        if fires_before_the_failure {
            fire(&mut state);
        }
        let dead_letter = DeadLetter {
            group: GROUP,
            topic: timers,
            offset: Offset::ZERO,
            epoch: state.groups().all().next().unwrap().epoch,
            reason: DeadReason::Fatal,
            message: "failed".to_owned(),
            attempts: 1,
            records: emitted(timers, 1).to_vec(),
            trace: None,
        };
        let add = Command::AddDeadLetter {
            dead_letter,
            wall_ms: 7,
            is_forced: false,
            emitted: Vec::new(),
        };
        command(&mut state, add).unwrap();
        if !fires_before_the_failure {
            fire(&mut state);
        }
        assert!(!has_emitted(&mut state, 1));
    }
}

#[test]
fn emitted_dead_letter_needs_the_transactions_key_and_timer_topic() {
    let mut state = stateful();
    let timers = state.groups[&GROUP].timer_topic(&state.topics).unwrap();
    // The last case repeats a committed transaction.
    for (topic, key, n_stored) in
        [(TOPIC, b"a", 0), (timers, b"b", 0), (timers, b"a", 1), (timers, b"a", 1)]
    {
        let event =
            NewEvent { id: "e", kind: "a.v1", key, time_ms: 0, headers: &[], payload: b"1" };
        let emitted = vec![EmittedDeadLetter::section(topic, &event, "no").unwrap()];
        let ack = KeyTransaction { emitted, ..transaction("a", &[0], Bytes::new(), row(&[])) };
        apply(&mut state, SectionKind::KeyTransactions, &section(GroupEpoch::FIRST, vec![ack]));
        let group = &state.groups[&GROUP];
        assert_eq!(group.dead_letters.stored().n_rows, n_stored);
        for topic in [TOPIC, timers] {
            assert_eq!(group.subscriptions[&topic].cursor().floor(), Offset::new(n_stored));
        }
    }
}

fn merged(epoch: GroupEpoch, transactions: Vec<KeyTransaction>) -> Bytes {
    let events = transactions.iter().flat_map(|it| it.events.clone()).collect();
    let emitted = transactions.iter().flat_map(|it| it.emitted.clone()).collect();
    let writes = transactions.into_iter().filter_map(|it| Some((it.key, it.write?))).collect();
    MergedTransaction { group: GROUP, epoch, events, writes, emitted }.encode()
}

fn stateful_of_version_2() -> StateMachine {
    let mut state = stateful();
    command(&mut state, Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    state
}

#[test]
fn merged_transaction_does_what_its_parts_would() {
    let new = |key, offsets: &[u64]| transaction(key, offsets, Bytes::new(), row(&["wake"]));
    let parts = vec![new("a", &[0, 3]), new("b", &[1])];
    let mut apart = stateful_of_version_2();
    let expected =
        apply(&mut apart, SectionKind::KeyTransactions, &section(GroupEpoch::FIRST, parts.clone()));

    let mut state = stateful_of_version_2();
    let body = merged(GroupEpoch::FIRST, parts);
    let effects = apply(&mut state, SectionKind::MergedTransaction, &body);

    assert_eq!(totals(&state), totals(&apart));
    let is_acked = [0, 1, 2, 3].map(|offset| event_state(&state, offset) == EventState::Settled);
    assert_eq!(is_acked, [true, true, false, true]);
    let mut n_sections = 0;
    for effect in &effects {
        if let Effect::Accepted(accepted) = effect {
            let start = accepted.at as usize - ENTRY_HEADER_BYTES - SECTION_HEADER_BYTES;
            assert!(body[start..].starts_with(&emitted(TOPIC, 1)), "readers find it at {start}");
            n_sections += 1;
        }
    }
    assert_eq!(n_sections, 2);
    assert_eq!(writes(effects), writes(expected));
}

/// Its emitted events may share a section, so no part may count alone.
#[test]
fn merged_transaction_with_one_refused_part_changes_nothing() {
    let new = |key, offsets: &[u64]| transaction(key, offsets, Bytes::new(), row(&[]));
    let mut state = stateful_of_version_2();
    let first = section(GroupEpoch::FIRST, vec![new("a", &[1])]);
    apply(&mut state, SectionKind::KeyTransactions, &first);
    let to_nowhere =
        KeyTransaction { emitted: vec![emitted(TopicId::new(9), 1)], ..new("c", &[3]) };
    let refused = [
        merged(GroupEpoch::FIRST, vec![new("b", &[0]), new("a", &[1]), new("c", &[2])]),
        merged(GroupEpoch::FIRST, vec![new("b", &[0]), new("c", &[99])]),
        merged(GroupEpoch::FIRST, vec![new("b", &[0]), to_nowhere]),
        merged(GroupEpoch::ZERO, vec![new("b", &[0])]),
    ];
    for body in refused {
        assert_eq!(apply(&mut state, SectionKind::MergedTransaction, &body), []);
        assert_ne!(event_state(&state, 0), EventState::Settled);
    }
    let valid = merged(GroupEpoch::FIRST, vec![new("b", &[0])]);
    assert_eq!(apply(&mut stateful(), SectionKind::MergedTransaction, &valid), [], "version 1");
    apply(&mut state, SectionKind::MergedTransaction, &valid);
    assert_eq!(event_state(&state, 0), EventState::Settled);
}
