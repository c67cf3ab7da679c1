//! A cancellation settles open events once, is remembered within bounds, and is allowed handler by handler.

use bytes::Bytes;
use tidings_types::claim::{Claim, ClaimKind, ClientKey};
use tidings_types::effect::{CommandReply, Effect};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::id::{ProducerId, Sequence};
use tidings_types::key::key_hash;
use tidings_types::layout::acks::{Acks, FailedAttempt, FailureClass, NextAttempt};
use tidings_types::layout::cancellation::{CancelCounts, CancelEvents, CancelledEvent};
use tidings_types::layout::command::{
    Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart, ReplayEmits,
};
use tidings_types::layout::dead_letter::{DeadLetterCount, DeadLetterRow};
use tidings_types::layout::entry::SectionKind;
use tidings_types::limits::GROUP_CANCELLATIONS_MAX;
use tidings_types::name::GroupName;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::step::{Step, StepHistory, StepRecord, StepRefused, StepResult};
use tidings_types::store::StoreWrite;

use crate::naive_test::records;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, event_state, filters, join_to_claim,
    redrive, with_events,
};
use crate::{EventState, StateMachine};

fn at(offset: u64) -> TopicOffset {
    TopicOffset::new(TOPIC, Offset::new(offset))
}

/// The command that cancels these events of the key `k`. The event at offset 0 is running.
fn cancel(offsets: impl IntoIterator<Item = u64>) -> Command {
    let event = |offset| CancelledEvent { event: at(offset), is_running: offset == 0, timer: None };
    Command::Cancel(CancelEvents {
        group: GROUP,
        by: None,
        is_forced: false,
        key_hash: key_hash(b"k", ""),
        timer_key: Bytes::new(),
        events: offsets.into_iter().map(event).collect(),
    })
}

fn force(offset: u64) -> Command {
    let Command::Cancel(events) = cancel([offset]) else { unreachable!() };
    Command::Cancel(CancelEvents { is_forced: true, ..events })
}

fn remembered(state: &StateMachine) -> Vec<u64> {
    state.cancellations().of_group(GROUP).map(|it| it.event.offset.get()).collect()
}

#[test]
fn the_first_of_ack_and_cancellation_counts_and_a_repeat_gets_the_same_answer() {
    let mut state = with_events(4);
    ack(&mut state, 0, 1);
    let reply =
        Ok(CommandReply::Cancelled(CancelCounts { n_events: 2, ..CancelCounts::default() }));
    assert_eq!(command(&mut state, cancel([2, 1, 0, 99])), reply);
    assert_eq!(remembered(&state), [1, 2]);
    assert_eq!(event_state(&state, 2), EventState::Settled);
    assert!(matches!(event_state(&state, 3), EventState::Waiting { .. }));

    ack(&mut state, 1, 1);
    let effects = apply(&mut state, SectionKind::Command, &cancel([2, 1]).encode());
    assert_eq!(effects, [Effect::CommandApplied { section: 0, reply }]);
    assert!(StateMachine::decode(&state.encode()).unwrap() == state);
}

/// A step of the event at this offset.
fn charge(offset: u64) -> StepRecord {
    let step = Step {
        name: "charge".to_owned(),
        input_hash: None,
        result: StepResult::Value("7".into()),
        started_ms: 1,
        duration_ms: 2,
        attempt: 1,
        history: StepHistory::default(),
    };
    StepRecord {
        group: GROUP,
        event: at(offset),
        key_hash: 7,
        client: ClientKey::new(None, 7),
        tag: Default::default(),
        step,
    }
}

#[test]
fn a_forced_cancellation_takes_the_steps_of_its_event_and_fences_further_ones() {
    let mut state = with_events(1);
    let record = charge(0);
    command(&mut state, Command::RecordStep(record.clone())).unwrap();
    command(&mut state, cancel([0])).unwrap();
    command(&mut state, force(0)).unwrap();
    assert_eq!(state.steps().history_hours(GROUP), [0]);
    assert!(!state.steps().has_steps(GROUP));
    assert_eq!(command(&mut state, Command::RecordStep(record)), Err(StepRefused::Fenced.into()));
}

/// A state whose only event has a step, and is cancelling.
fn with_cancelling_event() -> StateMachine {
    let mut state = with_events(1);
    command(&mut state, Command::RecordStep(charge(0))).unwrap();
    for _ in 0..2 {
        let reply = command(&mut state, cancel([0]));
        assert!(matches!(reply, Ok(CommandReply::Cancelled(it)) if it.n_cancelling == 1));
    }
    StateMachine::decode(&state.encode()).unwrap()
}

/// Ends the attempts of the first event. Returns its dead letter, if it becomes one.
fn give_up(state: &mut StateMachine, reason: DeadReason) -> Option<DeadLetterRow> {
    let dead_letter = DeadLetter {
        group: GROUP,
        topic: TOPIC,
        offset: Offset::ZERO,
        epoch: state.groups[&GROUP].epoch,
        reason,
        message: "failed".to_owned(),
        attempts: 1,
        records: records(TOPIC, 1, ProducerId::NONE, Sequence::new(0)).to_vec(),
        trace: None,
    };
    let add =
        Command::AddDeadLetter { dead_letter, wall_ms: 7, is_forced: false, emitted: Vec::new() };
    apply(state, SectionKind::Command, &add.encode()).iter().find_map(|effect| match effect {
        Effect::Write(StoreWrite::Put { value, .. }) => DeadLetterRow::parse(value).ok(),
        _ => None,
    })
}

fn record(state: &mut StateMachine, name: &str, result: StepResult) {
    let mut record = charge(0);
    record.step = Step { name: name.to_owned(), result, ..record.step };
    command(state, Command::RecordStep(record)).unwrap();
}

fn pause(state: &mut StateMachine) {
    let failure = FailedAttempt {
        offset: Offset::ZERO,
        epoch: GroupEpoch::FIRST,
        class: FailureClass::Error,
        is_counted: true,
        next: NextAttempt::Paused,
        message: String::new(),
    };
    let acks = Acks {
        group: GROUP,
        topic: TOPIC,
        ranges: Vec::new(),
        failed_attempts: vec![failure],
        ignored: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    apply(state, SectionKind::Acks, &acks.encode());
}

fn is_paused(state: &StateMachine) -> bool {
    matches!(event_state(state, 0), EventState::Waiting { next: NextAttempt::Paused, .. })
}

#[test]
fn a_cancelling_event_is_cancelled_by_a_fatal_error_and_handled_by_a_success() {
    let mut state = with_cancelling_event();
    assert!(remembered(&state).is_empty());
    record(&mut state, "ship", StepResult::Cancelled);
    assert!(!state.cancellations().is_unseen(GROUP, at(0)));
    assert_eq!(give_up(&mut state, DeadReason::Fatal), None);
    assert_eq!(state.steps().history_hours(GROUP), [0]);

    let mut state = with_cancelling_event();
    ack(&mut state, 0, 1);
    let too_late = CommandReply::Cancelled(CancelCounts::default());
    assert_eq!(command(&mut state, cancel([0])), Ok(too_late));
}

#[test]
fn a_fatal_error_before_or_inside_the_compensation_makes_a_dead_letter() {
    assert!(give_up(&mut with_cancelling_event(), DeadReason::Fatal).is_some());
    for refund in
        [StepResult::Running { is_after_failure: true }, StepResult::Failed("401".to_owned())]
    {
        let mut state = with_cancelling_event();
        record(&mut state, "ship", StepResult::Cancelled);
        record(&mut state, "refund", refund);
        assert!(give_up(&mut state, DeadReason::Fatal).unwrap().is_cancelling);
    }
}

#[test]
fn a_cleanup_step_does_not_hide_a_failed_compensation() {
    let mut state = with_cancelling_event();
    record(&mut state, "ship", StepResult::Cancelled);
    record(&mut state, "refund", StepResult::Failed("401".to_owned()));
    record(&mut state, "unlock", StepResult::Running { is_after_failure: true });
    record(&mut state, "unlock", charge(0).step.result);
    assert!(give_up(&mut state, DeadReason::Fatal).unwrap().is_cancelling);
}

#[test]
fn a_bulk_cancellation_does_not_displace_an_unfinished_one() {
    let n_events = GROUP_CANCELLATIONS_MAX as u64 + 5;
    let mut state = with_events(n_events as u32);
    record(&mut state, "ship", StepResult::Running { is_after_failure: false });
    command(&mut state, cancel(0..n_events)).unwrap();
    let (_, events) = state.cancellations().cancelling_since(u64::MAX).next().unwrap();
    assert_eq!(Vec::from_iter(events), [at(0)]);
}

#[test]
fn a_compensation_waits_only_for_its_own_failures() {
    let mut state = with_events(1);
    command(&mut state, Command::RecordStep(charge(0))).unwrap();
    pause(&mut state);
    command(&mut state, cancel([0])).unwrap();
    assert!(!is_paused(&state));

    let mut state = with_cancelling_event();
    pause(&mut state);
    assert!(!is_paused(&state), "this attempt may have missed the cancellation");
    pause(&mut state);
    assert!(is_paused(&state));
}

#[test]
fn a_dead_letter_stays_cancelling_even_if_its_steps_are_discarded() {
    let mut state = with_cancelling_event();
    let row = give_up(&mut state, DeadReason::AttemptsExhausted).unwrap();
    redrive(&mut state, GROUP, &[row]).unwrap();
    assert!(state.cancellations().is_cancelling(GROUP, at(0)));

    let mut row = give_up(&mut state, DeadReason::AttemptsExhausted).unwrap();
    row.discard_steps(9);
    redrive(&mut state, GROUP, &[row]).unwrap();
    assert_eq!(event_state(&state, 0), EventState::Settled);
    assert_eq!(remembered(&state), [0]);
}

fn replay(state: &mut StateMachine) {
    let totals = state.groups[&GROUP].dead_letters.stored();
    let seek = Command::Seek {
        group: GROUP,
        topic: TOPIC,
        to: Offset::ZERO,
        dead_letters: DeadLetterCount { read_at: state.applied(), totals },
        keeps_state: false,
        emits: ReplayEmits::Again,
    };
    command(state, seek).unwrap();
}

#[test]
fn a_replay_restarts_a_cancelling_event_only_if_it_has_succeeded() {
    let mut state = with_cancelling_event();
    replay(&mut state);
    assert!(state.cancellations().is_cancelling(GROUP, at(0)));
    give_up(&mut state, DeadReason::AttemptsExhausted).unwrap();
    replay(&mut state);
    assert_eq!(event_state(&state, 0), EventState::Settled);

    let mut state = with_cancelling_event();
    ack(&mut state, 0, 1);
    replay(&mut state);
    assert!(matches!(event_state(&state, 0), EventState::Waiting { .. }));
}

#[test]
fn a_replay_skips_an_event_whose_handler_caught_its_cancellation() {
    let mut state = with_cancelling_event();
    record(&mut state, "pay", StepResult::Cancelled);
    ack(&mut state, 0, 1);
    replay(&mut state);
    assert_eq!(event_state(&state, 0), EventState::Settled);
}

/// No later event of the key may start beside a handler that has yet to be interrupted.
#[test]
fn a_cancelled_event_is_kept_and_a_handled_event_is_not() {
    let mut state = with_events(2);
    command(&mut state, cancel([0])).unwrap();
    ack(&mut state, 1, 1);
    let claim = Claim { kind: ClaimKind::Keep, ..join_to_claim(&mut state, 1) };
    let claims = [0, 1].map(|offset| Claim { event: at(offset), ..claim }).to_vec();
    command(&mut state, Command::Claim { group: GROUP, claims }).unwrap();
    assert_eq!(state.groups().claims(GROUP).collect::<Vec<_>>(), [&claim]);
}

#[test]
fn a_redriven_event_can_be_cancelled_and_a_dead_letter_cannot() {
    let mut state = with_events(1);
    let event = records(TOPIC, 1, ProducerId::NONE, Sequence::new(0));
    let row = add_dead_letter(&mut state, 0, &event).unwrap();
    let reply = |n_events| {
        Ok(CommandReply::Cancelled(CancelCounts {
            n_events,
            was_running: n_events > 0,
            ..CancelCounts::default()
        }))
    };
    assert_eq!(command(&mut state, cancel([0])), reply(0));
    redrive(&mut state, GROUP, &[row]).unwrap();
    assert_eq!(command(&mut state, cancel([0])), reply(1));
    let group = state.group_by_id(GROUP).unwrap();
    assert_eq!((group.n_dead, group.n_redriven, group.dead_letter_bytes), (0, 0, 0));
}

#[test]
fn records_outlast_a_seek_and_end_with_their_limit_or_an_erasure() {
    let n_events = GROUP_CANCELLATIONS_MAX as u64 + 5;
    let mut state = with_events(n_events as u32);
    command(&mut state, cancel((0..n_events).rev())).unwrap();
    assert_eq!(remembered(&state), Vec::from_iter(0..GROUP_CANCELLATIONS_MAX as u64));

    replay(&mut state);
    for (key, n_left) in [("other", GROUP_CANCELLATIONS_MAX), ("k", 0)] {
        let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
        let through = state.applied();
        let erase = Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false };
        command(&mut state, erase).unwrap();
        assert_eq!(remembered(&state).len(), n_left, "{key}");
    }
}

/// A cancellable catch-all must not expose the events of a handler that is not cancellable.
#[test]
fn records_end_with_their_topic() {
    let mut state = with_events(1);
    command(&mut state, cancel([0])).unwrap();
    command(&mut state, Command::Unsubscribe { group: GROUP, topic: TOPIC }).unwrap();
    assert_eq!(remembered(&state), [0]);
    command(&mut state, Command::RemoveTopic { topic: TOPIC }).unwrap();
    assert_eq!(state.cancellations().of_group(GROUP).count(), 0);
}

#[test]
fn the_handler_of_an_event_decides_and_a_version_speaks_only_for_its_own_handlers() {
    let mut state = with_events(1);
    let create = Command::CreateGroup {
        name: GroupName::new("group").unwrap(),
        topics: Vec::new(),
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(filters("topic-0", ["*", "entry.v1", "job.v1"])),
        credential: None,
    };
    command(&mut state, create).unwrap();
    let mut declare = |handled: &[&str], cancellable: &[&str]| {
        let handled = filters("topic-0", handled);
        let cancellable = filters("topic-0", cancellable);
        assert!(!state.cancellations().has_declared(GROUP, &handled, &cancellable, &[]));
        let declare =
            Command::DeclareHandlers { group: GROUP, handled, cancellable, workflows: Vec::new() };
        command(&mut state, declare).unwrap();
        let handlers = state.cancellations().cancellable_handlers(GROUP).unwrap();
        assert_eq!(handlers.allow("unread", "job.v1"), None);
        ["other.v1", "entry.v1", "job.v1"].map(|kind| handlers.allow("topic-0", kind).unwrap())
    };
    assert_eq!(declare(&["*", "entry.v1", "job.v1"], &["*", "job.v1"]), [true, false, true]);
    assert_eq!(declare(&["job.v1"], &[]), [true, false, false]);
}
