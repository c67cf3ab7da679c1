//! Tests of the quota for dead letters, the window of redriven events, and commands with outdated reads.

use bytes::Bytes;
use tidings_types::effect::{CommandReply, OutcomeRefused, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::GroupId;
use tidings_types::layout::command::{Command, ReplayEmits};
use tidings_types::layout::dead_letter::{
    DeadLetterCount, DeadLetterRow, DeadLetterTotals, quota_bytes,
};
use tidings_types::layout::records::single_event;
use tidings_types::limits::{
    DEAD_LETTER_BYTES_MAX, GROUP_REDRIVEN_BYTES_MAX, GROUP_REDRIVEN_EVENTS_MAX, MESSAGE_BYTES_MAX,
    REDRIVEN_BYTES_MAX,
};
use tidings_types::offset::Offset;
use tidings_types::stack_trace::StackTrace;

use crate::state::StateMachine;
use crate::state::groups::table::group_mut;
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, add_dead_letter_of, command, create_group, event_state,
    names, redrive, with_events,
};

const FULL: Result<DeadLetterRow, OutcomeRefused> = Err(OutcomeRefused::DeadLettersFull);

fn section(payload_bytes: usize) -> Bytes {
    let payload = &vec![0; payload_bytes];
    single_event(
        TOPIC,
        &NewEvent { id: "e", kind: "t.v1", key: b"k", time_ms: 0, headers: b"", payload },
    )
}

/// A state whose first events are dead letters, and their rows.
fn with_rows(n_rows: u64) -> (StateMachine, Vec<DeadLetterRow>) {
    let mut state = with_events(n_rows as u32 + 9);
    let rows =
        (0..n_rows).map(|at| add_dead_letter(&mut state, at, &section(1)).unwrap()).collect();
    (state, rows)
}

fn edit(state: &StateMachine, row: &DeadLetterRow, payload_bytes: usize) -> Command {
    let n_bytes_before = row.n_bytes();
    let edited = row.clone().edited(section(payload_bytes));
    Command::EditDeadLetter { group: GROUP, read_at: state.applied(), n_bytes_before, edited }
}

/// If the quota is used up, the next dead letter must be refused and its event stay unsettled. A redriven
/// event must keep its quota, and other groups must not be affected.
#[test]
fn each_group_has_a_quota() {
    let (mut state, rows) = with_rows(4);
    let event = section(1);
    let n_bytes = 5 * quota_bytes(&event, None);
    command(&mut state, Command::SetDeadLetterQuota { group: GROUP, n_bytes }).unwrap();
    assert_eq!(add_dead_letter(&mut state, 4, &event).unwrap().message.len(), MESSAGE_BYTES_MAX);
    assert_eq!(add_dead_letter(&mut state, 5, &event), FULL);
    assert!(matches!(event_state(&state, 5), EventState::Waiting { .. }));
    let larger = edit(&state, &rows[0], 2);
    assert_eq!(command(&mut state, larger), Err(Refused::DeadLettersFull));
    create_group(&mut state, "other", &names("topic", 1)).unwrap();
    add_dead_letter_of(&mut state, GroupId::new(2), 5, &event).unwrap();

    // A redrive releases no quota, so that the event can be dead-lettered again.
    assert_eq!(redrive(&mut state, GROUP, &rows[3..]), Ok(CommandReply::Redriven(1)));
    assert_eq!(add_dead_letter(&mut state, 5, &event), FULL);
    assert_eq!(StateMachine::decode(&state.encode()).as_ref(), Ok(&state));
    // A redriven event keeps its payload, so a longer payload cannot exceed the quota.
    let again = add_dead_letter(&mut state, 3, &section(9)).unwrap();
    assert_eq!((&again.records, event_state(&state, 3)), (&event, EventState::Settled));

    // Once the event is acked, exactly one more dead letter fits.
    redrive(&mut state, GROUP, &[again]).unwrap();
    ack(&mut state, 3, 1);
    add_dead_letter(&mut state, 5, &event).unwrap();
    assert_eq!(add_dead_letter(&mut state, 6, &event), FULL);
}

/// A trace must count towards the quota until its dead letter is redriven, and must never keep a dead letter out.
#[test]
fn a_trace_takes_quota_if_there_is_some() {
    let (mut state, rows) = with_rows(1);
    let n_bytes = rows[0].n_bytes();
    let trace = Some(StackTrace::new("at main"));
    let traced =
        |at| DeadLetterRow { offset: Offset::new(at), trace: trace.clone(), ..rows[0].clone() };
    let dead_letters = &mut group_mut(&mut state.groups, GROUP).unwrap().dead_letters;
    dead_letters.bytes_max = 3 * n_bytes + 7;

    let first = dead_letters.add(traced(1), &mut state.quota).unwrap();
    assert_eq!((&first.trace, dead_letters.held_bytes()), (&trace, 2 * n_bytes + 7));
    let second = dead_letters.add(traced(2), &mut state.quota).unwrap();
    assert_eq!((second.trace, dead_letters.held_bytes()), (None, 3 * n_bytes + 7));

    assert_eq!(redrive(&mut state, GROUP, &[first]), Ok(CommandReply::Redriven(1)));
    let found = group_mut(&mut state.groups, GROUP).unwrap();
    assert_eq!(found.dead_letters.held_bytes(), 3 * n_bytes);
}

/// The checkpoint must not grow with the dead letters, and a redrive must take no more than the window.
#[test]
fn only_a_window_of_redriven_events_is_in_memory() {
    const N_MAX: usize = GROUP_REDRIVEN_EVENTS_MAX;
    let (mut state, rows) = with_rows(N_MAX as u64 + 5);
    assert_eq!(state.encode().len(), with_rows(1).0.encode().len());
    assert_eq!(redrive(&mut state, GROUP, &rows), Ok(CommandReply::Redriven(N_MAX as u32)));
    assert_eq!(redrive(&mut state, GROUP, &rows[N_MAX..]), Ok(CommandReply::Redriven(0)));
    ack(&mut state, 0, 2);
    assert_eq!(redrive(&mut state, GROUP, &rows[N_MAX..]), Ok(CommandReply::Redriven(2)));
    let group = state.groups().all().next().unwrap();
    assert_eq!((group.n_dead, group.n_redriven), (3, N_MAX));
}

/// The windows are limited in bytes, for each group and for all groups.
#[test]
fn size_of_redriven_events_is_limited() {
    const N_OF_GROUP: usize = 4;
    let n_groups = REDRIVEN_BYTES_MAX / GROUP_REDRIVEN_BYTES_MAX;
    let fixed_bytes = quota_bytes(&section(0), None) as usize;
    let event = section(GROUP_REDRIVEN_BYTES_MAX / N_OF_GROUP - fixed_bytes);
    let mut state = with_events(9);
    let row = add_dead_letter(&mut state, 0, &event).unwrap();
    let mut n_redriven = Vec::new();
    for (id, name) in (2..).map(GroupId::new).zip(names("group", n_groups + 1)) {
        create_group(&mut state, &name, &names("topic", 1)).unwrap();
        // Commands with such events are slow in a debug build.
        let dead_letters = &mut group_mut(&mut state.groups, id).unwrap().dead_letters;
        let rows = vec![row.clone(); N_OF_GROUP + 1];
        let n_fit = dead_letters.redrive_capacity(&state.quota).n_fitting(&rows);
        for offset in (0..n_fit as u64).map(Offset::new) {
            dead_letters.redrive(DeadLetterRow { offset, ..row.clone() }, &mut state.quota);
        }
        n_redriven.push(n_fit);
    }
    assert_eq!(n_redriven, [vec![N_OF_GROUP; n_groups], vec![0]].concat());
    let rows = [row];
    assert_eq!(redrive(&mut state, GROUP, &rows), Ok(CommandReply::Redriven(0)));
    command(&mut state, Command::RemoveGroup { group: GroupId::new(2) }).unwrap();
    assert_eq!(redrive(&mut state, GROUP, &rows), Ok(CommandReply::Redriven(1)));
}

/// Two operators read the same row, or a command is repeated because its leader was lost. The second
/// command must change nothing. A new dead letter in between must disturb only a seek.
#[test]
fn a_row_leaves_once() {
    let (mut state, rows) = with_rows(3);
    let group = GROUP;
    let read_at = state.applied();
    let row = &rows[2];
    let dead_letters = DeadLetterCount { read_at, totals: DeadLetterTotals::one(row.n_bytes()) };
    let commands = [
        Command::Redrive { group, read_at, dead_letters: vec![row.clone()] },
        Command::DiscardDeadLetters {
            group,
            read_at,
            dead_letters: vec![(row.key(), row.n_bytes())],
        },
        edit(&state, row, 2),
        Command::Seek {
            group,
            topic: TOPIC,
            to: row.offset,
            dead_letters,
            keeps_state: false,
            emits: ReplayEmits::Again,
        },
    ];
    for first in &commands {
        for second in &commands {
            let mut state = state.clone();
            command(&mut state, first.clone()).unwrap();
            let groups = state.groups.clone();
            assert_eq!(command(&mut state, second.clone()), Err(Refused::DeadLettersChanged));
            assert_eq!(state.groups, groups);
        }
        let mut state = state.clone();
        add_dead_letter(&mut state, 3, &section(1)).unwrap();
        let is_seek = matches!(first, Command::Seek { .. });
        assert_eq!(command(&mut state, first.clone()).is_err(), is_seek, "{first:?}");
    }
    let twice = redrive(&mut state, GROUP, &[row.clone(), row.clone()]);
    assert_eq!(twice, Err(Refused::NoSuchDeadLetter { topic: TOPIC, offset: row.offset }));
}

/// A row that fits into no command could never be redriven.
#[test]
fn an_edit_must_fit_beside_its_original() {
    let mut state = with_events(1);
    let row = add_dead_letter(&mut state, 0, &section(700_000)).unwrap();
    let capacity = DEAD_LETTER_BYTES_MAX - row.clone().edited(section(0)).n_bytes() as usize;
    let too_large = edit(&state, &row, capacity + 1);
    let largest = edit(&state, &row, capacity);
    let n_bytes = DEAD_LETTER_BYTES_MAX as u64 + 1;
    assert_eq!(command(&mut state, too_large), Err(Refused::DeadLetterTooLarge { n_bytes }));
    command(&mut state, largest).unwrap();
    let rows = [row.edited(section(capacity))];
    assert_eq!(redrive(&mut state, GROUP, &rows), Ok(CommandReply::Redriven(1)));
}
