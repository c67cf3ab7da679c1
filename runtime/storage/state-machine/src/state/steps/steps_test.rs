//! Tests of the life of steps: their records, their limits, dead letters, seeks and erasures.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_types::claim::ClientKey;
use tidings_types::derived_id::event_identity;
use tidings_types::disk_quota::{DiskQuotas, Holder};
use tidings_types::effect::{CommandReply, Effect, OutcomeRefused, Refused};
use tidings_types::event::NewEvent;
use tidings_types::id::GroupId;
use tidings_types::layout::acks::{AckRange, Acks, FailedAttempt, FailureClass, NextAttempt};
use tidings_types::layout::command::{Command, PoisonEvent, ReplayEmits};
use tidings_types::layout::dead_letter::{DeadLetterCount, DeadLetterRow, quota_bytes};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::journal::{EndedJournalRef, RowKind};
use tidings_types::layout::records::{only_event, single_event};
use tidings_types::limits::{
    ALL_STEPS_BYTES_MAX, DEAD_LETTER_BYTES_MAX, EVENT_BYTES_MAX, EVENT_STEPS_MAX,
    STEP_RESULT_BYTES_MAX,
};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::step::{
    EventIdentity, OpenSteps, Step, StepHistory, StepRecord, StepRefused, StepResult,
};
use tidings_types::store::{StoreWrite, Table};

use crate::state::groups::table::group_mut;
use crate::state::steps::table::Cancelling;
use crate::state::subscriptions::queries::EventState;
use crate::state::{StateMachine, steps};
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, create_group, event_state, names, redrive,
    with_events,
};

const NEW: Result<CommandReply, Refused> = Ok(CommandReply::StepRecorded { earlier: None });
const FENCED: Result<CommandReply, Refused> = Err(Refused::Step(StepRefused::Fenced));

const fn at(offset: u64) -> TopicOffset {
    TopicOffset::new(TOPIC, Offset::new(offset))
}

fn step(name: &str, n_bytes: usize) -> Step {
    let result = StepResult::Value(vec![b'1'; n_bytes].into());
    Step {
        name: name.to_owned(),
        input_hash: None,
        result,
        started_ms: 1,
        duration_ms: 2,
        attempt: 1,
        history: StepHistory::default(),
    }
}

fn record_of(offset: u64, step: Step) -> StepRecord {
    StepRecord {
        group: GROUP,
        event: at(offset),
        key_hash: 7,
        client: ClientKey::new(None, 7),
        tag: Default::default(),
        step,
    }
}

fn record(state: &mut StateMachine, offset: u64, step: Step) -> Result<CommandReply, Refused> {
    command(state, Command::RecordStep(record_of(offset, step)))
}

fn section(payload: &[u8]) -> Bytes {
    let event = NewEvent { id: "e", kind: "t.v1", key: b"k", time_ms: 0, headers: b"", payload };
    single_event(TOPIC, &event)
}

/// Opens the steps of an event for a handler that has got this payload.
fn open(state: &StateMachine, offset: u64, payload: &[u8]) -> Result<OpenSteps, StepRefused> {
    state.steps().open(GROUP, at(offset), event_identity(&only_event(section(payload)).unwrap()), 0)
}

fn acks(ranges: Vec<AckRange>, failed_attempts: Vec<FailedAttempt>) -> Bytes {
    Acks {
        group: GROUP,
        topic: TOPIC,
        ranges,
        failed_attempts,
        ignored: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    }
    .encode()
}

#[track_caller]
fn assert_survives_a_checkpoint(state: &StateMachine) {
    assert_eq!(StateMachine::decode(&state.encode()).as_ref(), Ok(state));
}

#[test]
fn the_first_record_counts_until_the_event_is_settled() {
    let mut state = with_events(2);
    assert_eq!(record(&mut state, 0, step("a", 1)), NEW);
    assert_eq!(record(&mut state, 0, step("a", 1)), NEW);
    let earlier = Some(Box::new(step("a", 1)));
    assert_eq!(record(&mut state, 0, step("a", 2)), Ok(CommandReply::StepRecorded { earlier }));
    assert_eq!(state.steps().of_event(GROUP, at(0)), [step("a", 1)]);
    assert_survives_a_checkpoint(&state);

    ack(&mut state, 0, 2);
    assert_eq!(state.steps().history_hours(GROUP), [0]);
    assert_eq!(record(&mut state, 0, step("b", 1)), FENCED);
    assert!(!state.steps().has_steps(GROUP));
    assert_survives_a_checkpoint(&state);
}

#[test]
fn only_a_new_step_renews_the_attempts() {
    let mut state = with_events(1);
    let fail = |state: &mut StateMachine| {
        let failed = FailedAttempt {
            offset: Offset::ZERO,
            epoch: GroupEpoch::FIRST,
            class: FailureClass::Error,
            is_counted: true,
            next: NextAttempt::NOW,
            message: String::new(),
        };
        apply(state, SectionKind::Acks, &acks(Vec::new(), vec![failed]));
    };
    fail(&mut state);
    let crashed = PoisonEvent { group: GROUP, topic: TOPIC, offset: Offset::ZERO, n_crashes: 0 };
    command(
        &mut state,
        Command::ReportCrash { events: vec![crashed], may_be_late: false, client: None },
    )
    .unwrap();
    assert_eq!(record(&mut state, 0, step("a", 1)), NEW);
    assert!(state.groups().snapshots()[0].poison_events.is_empty());
    fail(&mut state);
    assert_eq!(record(&mut state, 0, step("a", 1)), NEW);
    assert!(matches!(
        event_state(&state, 0),
        EventState::Waiting { attempts: 2, n_uncounted: 1, .. }
    ));
    assert_survives_a_checkpoint(&state);
}

#[test]
fn steps_follow_their_dead_letter_also_with_a_tight_quota() {
    let mut state = with_events(1);
    let set_quota = |state: &mut StateMachine, n_bytes| {
        command(state, Command::SetDeadLetterQuota { group: GROUP, n_bytes }).unwrap();
    };
    let event = section(b"1");
    record(&mut state, 0, step("a", 1)).unwrap();
    set_quota(&mut state, quota_bytes(&event, None));
    assert_eq!(add_dead_letter(&mut state, 0, &event), Err(OutcomeRefused::DeadLettersFull));
    assert_eq!(state.steps().of_event(GROUP, at(0)), [step("a", 1)]);

    let journal_bytes = state.steps().journal(GROUP, at(0)).unwrap().n_bytes();
    set_quota(&mut state, quota_bytes(&event, None) + journal_bytes as u64);
    let row = add_dead_letter(&mut state, 0, &event).unwrap();
    assert!(!state.steps().has_steps(GROUP));

    // A redriven event can always become a dead letter again, even with further steps.
    redrive(&mut state, GROUP, &[row]).unwrap();
    assert_eq!(record(&mut state, 0, step("b", 1_000)), NEW);
    assert_survives_a_checkpoint(&state);
    let row = add_dead_letter(&mut state, 0, &event).unwrap();
    let journal = row.journal.as_ref().unwrap();
    assert!(journal.contains(&step("a", 1)) && journal.contains(&step("b", 1_000)));
    assert_eq!(state.groups().all().next().unwrap().dead_letter_bytes, row.n_bytes());
}

#[test]
fn only_discarding_the_steps_changes_their_keys() {
    let mut state = with_events(1);
    let prefix = open(&state, 0, b"1").unwrap().key_prefix;
    assert_ne!(open(&state, 0, b"2").unwrap().key_prefix, prefix, "publishers reuse ids");
    let mut prefix_after = |edit: fn(&mut DeadLetterRow)| {
        let row = add_dead_letter(&mut state, 0, &section(b"1")).unwrap();
        let n_bytes_before = row.n_bytes();
        let mut edited = row.edited(section(b"2"));
        edit(&mut edited);
        let rows = [edited.clone()];
        let read_at = state.applied();
        let edit = Command::EditDeadLetter { group: GROUP, read_at, n_bytes_before, edited };
        command(&mut state, edit).unwrap();
        redrive(&mut state, GROUP, &rows).unwrap();
        open(&state, 0, b"2").unwrap().key_prefix
    };
    assert_eq!(prefix_after(|_| {}), prefix);
    let renewed = prefix_after(|row| row.discard_steps(9));
    assert_ne!(renewed, prefix);
    assert_eq!(prefix_after(|_| {}), renewed);
}

#[test]
fn a_seek_ends_only_the_steps_of_events_that_it_passes() {
    let mut state = with_events(2);
    record(&mut state, 0, step("a", 1)).unwrap();
    record(&mut state, 1, step("a", 1)).unwrap();
    let dead_letters = DeadLetterCount::default();
    let to = Offset::new(1);
    let seek = Command::Seek {
        group: GROUP,
        topic: TOPIC,
        to,
        dead_letters,
        keeps_state: false,
        emits: ReplayEmits::Again,
    };
    command(&mut state, seek).unwrap();
    assert_eq!([0, 1].map(|offset| state.steps().of_event(GROUP, at(offset)).len()), [0, 1]);
    assert_eq!(state.steps().history_hours(GROUP), [0]);
    assert_survives_a_checkpoint(&state);
}

/// The group's step rows, as a store would have them.
#[derive(Default)]
struct Rows(BTreeMap<Bytes, Bytes>);

impl Rows {
    fn apply(&mut self, state: &mut StateMachine, kind: SectionKind, body: &[u8]) {
        for effect in apply(state, kind, body) {
            match effect {
                Effect::Write(write) if write.table() != Table::Steps(GROUP) => {}
                Effect::Write(StoreWrite::Put { key, value, .. }) => _ = self.0.insert(key, value),
                Effect::Write(StoreWrite::Delete { key, .. }) => _ = self.0.remove(&key),
                Effect::Write(StoreWrite::DeleteRange { keys, .. }) => {
                    self.0.retain(|key, _| !keys.contains(key));
                }
                Effect::CommandApplied { reply, .. } => _ = reply.unwrap(),
                _ => {}
            }
        }
        assert_survives_a_checkpoint(state);
    }

    fn run(&mut self, state: &mut StateMachine, command: Command) {
        self.apply(state, SectionKind::Command, &command.encode());
    }

    fn record(&mut self, state: &mut StateMachine, offset: u64, step: Step) {
        self.run(state, Command::RecordStep(record_of(offset, step)));
    }

    fn ack(&mut self, state: &mut StateMachine, offset: u64) {
        let range = AckRange { start: Offset::new(offset), len: 1 };
        self.apply(state, SectionKind::Acks, &acks(vec![range], Vec::new()));
    }
}

fn use_up_disk_quota() -> Command {
    let used_up = [Holder::Steps(GROUP)].into();
    Command::SetDiskQuotas(DiskQuotas { used_up, ..DiskQuotas::default() })
}

#[test]
fn a_result_is_a_row_that_stays_until_its_history_is_discarded() {
    let mut state = with_events(2);
    let mut rows = Rows::default();
    let empty_bytes = state.encode().len();
    rows.record(&mut state, 0, step("a", 50_000));
    rows.record(&mut state, 1, step("a", 70_000));
    assert!(state.encode().len() < empty_bytes + 1_000);
    assert!(state.disk().usage().any(|it| it == (Holder::Steps(GROUP), 120_000)));
    assert_eq!(record(&mut state, 0, step("a", 50_000)), NEW);
    let refused = StepRefused::AlreadyRecorded { number: 0 };
    assert_eq!(record(&mut state, 0, step("a", 1)), Err(refused.into()));

    rows.ack(&mut state, 0);
    assert_eq!(rows.0.len(), 3);
    assert!(state.disk().usage().any(|it| it == (Holder::Steps(GROUP), 70_000)));
    let ended = rows.0.iter().filter_map(|(key, row)| EndedJournalRef::of_row(key, row).unwrap());
    let journals = ended.collect();
    let discard = Command::DiscardJournals { group: GROUP, read_at: state.applied(), journals };
    rows.run(&mut state, discard.clone());
    assert_eq!(rows.0.values().map(Bytes::len).collect::<Vec<_>>(), [70_000]);
    assert_eq!(state.steps().disk_bytes(GROUP), 70_000);
    assert_eq!(command(&mut state, discard), Err(Refused::JournalsChanged));
}

#[test]
fn a_replaced_error_text_and_a_job_beyond_the_disk_quota_leave_no_row() {
    let mut state = with_events(1);
    let mut rows = Rows::default();
    rows.record(&mut state, 0, call("a", 1, StepResult::Retrying("503".repeat(99))));
    assert_eq!(rows.0.len(), 1);
    rows.record(&mut state, 0, step("a", 1));
    assert!(rows.0.is_empty());

    rows.run(&mut state, use_up_disk_quota());
    rows.record(&mut state, 0, step("b", 999));
    rows.ack(&mut state, 0);
    assert!(rows.0.is_empty());
    assert_eq!(state.steps().disk_bytes(GROUP), 0);
}

/// The sweep has seen the journal's row, and then found no dead letter.
#[test]
fn a_sweep_cannot_delete_the_results_of_a_redriven_event() {
    let mut state = with_events(1);
    record(&mut state, 0, step("a", 999)).unwrap();
    let row = add_dead_letter(&mut state, 0, &section(b"1")).unwrap();
    let journal = row.journal.as_ref().unwrap();
    assert_eq!(state.steps().disk_bytes(GROUP), journal.disk_bytes());
    let journals = vec![EndedJournalRef::new(journal.key(TOPIC, RowKind::DeadLetter), journal)];
    let sweep = Command::DiscardJournals { group: GROUP, read_at: state.applied(), journals };
    redrive(&mut state, GROUP, &[row]).unwrap();
    assert_eq!(command(&mut state, sweep), Err(Refused::JournalsChanged));
    assert_eq!(state.steps().disk_bytes(GROUP), 999);
}

#[test]
fn erased_steps_leave_no_row_and_do_not_return() {
    let mut state = with_events(1);
    let mut rows = Rows::default();
    rows.record(&mut state, 0, step("a", 999));
    rows.run(&mut state, Command::SkipEvents { events: vec![at(0)] });
    assert!(rows.0.is_empty());
    assert_eq!(record(&mut state, 0, step("a", 1)), FENCED);
    assert!(!state.steps().has_steps(GROUP));
}

#[test]
fn the_largest_event_with_the_most_steps_fits_into_a_dead_letter() {
    let mut state = with_events(2);
    for number in 0..EVENT_STEPS_MAX {
        let failed = StepResult::Failed("x".repeat(99));
        assert_eq!(record(&mut state, 0, call(&format!("{number:0128}"), 1, failed)), NEW);
    }
    assert_eq!(record(&mut state, 0, step("a", 1)), Err(StepRefused::TooMany.into()));
    assert_eq!(record(&mut state, 1, step("", 1)), Err(StepRefused::BadName.into()));
    let row = add_dead_letter(&mut state, 0, &section(&vec![0; EVENT_BYTES_MAX - 99])).unwrap();
    assert!(row.n_bytes() <= DEAD_LETTER_BYTES_MAX as u64);
}

#[test]
fn a_lack_of_memory_stops_new_events_first_and_never_all_events() {
    let mut state = with_events(999);
    // Other groups have taken most of the memory.
    assert!(state.quota.reserve_steps(ALL_STEPS_BYTES_MAX - 100_000));
    assert_staggered_limits(state, step("a", 1));
}

#[test]
fn a_lack_of_disk_space_stops_new_events_first_and_never_all_events() {
    let mut state = with_events(999);
    command(&mut state, use_up_disk_quota()).unwrap();
    assert!(state.disk().state_capacity_bytes(GROUP, 1 << 30) > 0, "jobs can store their outcome");
    assert_staggered_limits(state, step("a", STEP_RESULT_BYTES_MAX / 4));
}

fn assert_staggered_limits(mut state: StateMachine, each: Step) {
    create_group(&mut state, "other", &names("topic", 1)).unwrap();
    let add = |state: &mut StateMachine, offset, name: &str| {
        let step = Step { name: name.to_owned(), ..each.clone() };
        steps::record_step(state, record_of(offset, step), &mut Vec::new())
    };
    assert_eq!([add(&mut state, 0, "a"), add(&mut state, 0, "b")], [NEW, NEW]);
    let mut offset = 1;
    while open(&state, offset, b"1").is_ok() {
        assert_eq!(add(&mut state, offset, "a"), NEW);
        offset += 1;
    }
    assert_eq!(open(&state, offset, b"1"), Err(StepRefused::NoCapacity));
    assert!(open(&state, 1, b"1").is_ok());

    // Events that have opened their steps before can use up the burst allowance. Then only the largest event goes on.
    let n_within_quota = offset;
    while add(&mut state, offset, "a") == NEW {
        offset += 1;
    }
    assert!(offset > n_within_quota * 4 / 3);
    assert_eq!(add(&mut state, 1, "b"), Err(StepRefused::NoCapacity.into()));
    assert_eq!(
        open(&state, 1, b"1"),
        Err(StepRefused::NoCapacity),
        "a retry would repeat its call"
    );
    assert!(open(&state, 0, b"1").is_ok());
    assert_eq!(add(&mut state, 0, "c"), NEW);
    assert!(state.steps().open(GroupId::new(2), at(0), EventIdentity([0; 16]), 0).is_ok());
    group_mut(&mut state.groups, GROUP).unwrap().steps.set_cancelling(at(1), Cancelling::Seen);
    assert!(open(&state, 1, b"1").is_ok());

    ack(&mut state, 0, offset as u32);
    assert!(open(&state, offset, b"1").is_ok());
}

/// The record of a step's `n_calls`th call.
fn call(name: &str, n_calls: u32, result: StepResult) -> Step {
    Step { result, history: StepHistory { n_calls, ..StepHistory::default() }, ..step(name, 0) }
}

#[test]
fn an_unfinished_record_only_moves_forward() {
    let mut state = with_events(1);
    let running = StepResult::Running { is_after_failure: false };
    let records = [
        call("ship", 1, running.clone()),
        call("ship", 1, StepResult::Retrying("503".to_owned())),
        call("ship", 2, running),
        call("ship", 2, StepResult::Failed("404".to_owned())),
    ];
    for (idx, latest) in records.iter().enumerate() {
        assert_eq!(record(&mut state, 0, latest.clone()), NEW);
        for delayed in &records[..idx] {
            let earlier = Some(Box::new(latest.clone()));
            let reply = record(&mut state, 0, delayed.clone());
            assert_eq!(reply, Ok(CommandReply::StepRecorded { earlier }));
        }
        assert_eq!(state.steps().of_event(GROUP, at(0)).len(), 1);
        assert_survives_a_checkpoint(&state);
    }
}

#[test]
fn retrying_a_paused_event_clears_only_failures_that_no_step_followed() {
    let failed = StepResult::Failed("401".to_owned());
    let retrying = StepResult::Retrying("401".to_owned());
    for (next, refund) in [(NextAttempt::Paused, &retrying), (NextAttempt::At(1 << 50), &failed)] {
        let mut state = with_events(1);
        for step in [
            call("ship", 1, failed.clone()),
            call("refund", 1, StepResult::Running { is_after_failure: true }),
            call("refund", 1, failed.clone()),
        ] {
            assert_eq!(record(&mut state, 0, step), NEW);
        }
        let attempt = FailedAttempt {
            offset: Offset::ZERO,
            epoch: GroupEpoch::FIRST,
            class: FailureClass::Error,
            is_counted: true,
            next,
            message: String::new(),
        };
        apply(&mut state, SectionKind::Acks, &acks(Vec::new(), vec![attempt]));
        let retry = Command::RetryNow { group: GROUP, events: vec![at(0)] };
        assert_eq!(command(&mut state, retry), Ok(CommandReply::Retried(1)));
        let steps = state.steps().of_event(GROUP, at(0));
        assert_eq!([&steps[0].result, &steps[1].result], [&failed, refund]);
        assert_survives_a_checkpoint(&state);
    }
}

#[test]
fn a_first_crash_in_a_step_starts_a_new_attempt_unless_its_report_may_be_late() {
    for may_be_late in [false, true] {
        let mut state = with_events(1);
        let running = StepResult::Running { is_after_failure: false };
        assert_eq!(record(&mut state, 0, call("ship", 1, running)), NEW);
        let event = PoisonEvent { group: GROUP, topic: TOPIC, offset: Offset::ZERO, n_crashes: 0 };
        command(
            &mut state,
            Command::ReportCrash { events: vec![event], may_be_late, client: None },
        )
        .unwrap();
        assert_eq!(state.subscriptions().failing(GROUP).count(), usize::from(!may_be_late));
    }
}
