//! The leader replaces a reported success to which the replicated state objects, and leaves all others as they are.

use std::time::Duration;

use bytes::Bytes;
use tidings_core::Input;
use tidings_core::session::{Resume, ResumeBatch, ResumeEvent, ToLeader};
use tidings_core::worker_batches::{BatchId, BatchReport, DeliveryResult, Outcome};
use tidings_state_machine::Rejection;
use tidings_types::id::{GroupId, TypeHash};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::limits::RETRY_DELAY_MIN;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset};
use tidings_types::priority::Priority;
use tidings_types::seam::TurnTime;

use super::{Node, TOPIC, WORKER};

const GROUP: GroupId = GroupId::new(1);

fn run(node: &mut Node, command: Command) {
    node.turn(Input::Request { request: command.into(), reply: 1 });
    assert!(matches!(node.reply(), Some((1, Ok(_)))));
}

/// A node whose stateful group `g` has one unsettled event.
fn node() -> Node {
    let mut node = Node::lone();
    let name = GroupName::new("g").unwrap();
    let topics = vec![TopicName::new("t").unwrap(), name.timer_topic().unwrap()];
    let start = GroupStart::Earliest;
    let types = DeclaredTypes::default();
    run(&mut node, Command::CreateGroup { name, topics, start, types, credential: None });
    while node.deliver() {}
    node.publish(1);
    assert_eq!(node.process.replica().state().topic(TOPIC).unwrap().end, Offset::new(1));
    node
}

/// A success that asks this group.
fn asking(group: &str) -> DeliveryResult {
    let request = QueuedRequest { key: "a".into(), headers: Bytes::new(), payload: "1".into() };
    let run = QueuedRequests {
        topic: TOPIC,
        group: GroupName::new(group).unwrap(),
        kind: "t.v1".into(),
        requests: vec![request],
    };
    let ask = NewAsk {
        number: 1,
        n_requests: 1,
        deadline_ms: 60_000,
        origin: None,
        priority: Priority::Normal,
        context: b"",
        id: "ask",
        kind: "tidings.answers.t.v1",
        key: b"order",
        headers: &[],
        queued: &[run],
    };
    DeliveryResult::DoneEmitting(vec![ask.section()])
}

/// The messages in which a member can report this result of its second attempt.
fn messages(result: &DeliveryResult) -> [ToLeader; 2] {
    let batch = BatchId::default();
    let outcome = Outcome {
        topic: TOPIC,
        offset: Offset::ZERO,
        epoch: GroupEpoch::FIRST,
        attempt: 2,
        result: result.clone(),
        duration: Duration::ZERO,
        change: None,
    };
    let outcomes = vec![outcome];
    let report = BatchReport {
        batch,
        outcomes: outcomes.into_iter().collect(),
        n_returned: 0,
        is_last: true,
        duration: Duration::ZERO,
    };
    let event = ResumeEvent {
        position: 0,
        topic: TOPIC,
        offset: Offset::ZERO,
        key_hash: 0,
        type_hash: TypeHash::default(),
        epoch: GroupEpoch::FIRST,
        attempt: 2,
        redrive: None,
        result: Some(result.clone()),
        change: None,
    };
    let resumed = ResumeBatch {
        group: GROUP,
        worker: WORKER,
        batch,
        n_events: 1,
        n_reported: 1,
        is_in_doubt: false,
        events: vec![event],
    };
    let resume = Resume {
        services: Vec::new(),
        batches: vec![resumed],
        newest_batch: batch,
        part_idx: 0,
        is_last: true,
    };
    [ToLeader::Report { group: GROUP, worker: WORKER, report }, ToLeader::Resume(resume)]
}

#[track_caller]
fn assert_becomes(node: &Node, reported: &DeliveryResult, expected: &DeliveryResult) {
    let mut checked = messages(reported);
    let now = TurnTime { mono: Duration::ZERO, wall_ms: 0 };
    checked.iter_mut().for_each(|message| node.process.check_successes(now, message));
    assert_eq!(checked, messages(expected));
}

fn retry(class: FailureClass, rejection: &Rejection) -> DeliveryResult {
    DeliveryResult::Retry { after: 4 * RETRY_DELAY_MIN, class, message: rejection.to_string() }
}

#[test]
fn an_ask_to_a_missing_group_becomes_a_counted_failure() {
    let node = node();
    let missing = Rejection::NoSuchGroup { group: "stock".into() };
    assert_becomes(&node, &asking("stock"), &retry(FailureClass::Error, &missing));
    assert_becomes(&node, &asking("g"), &asking("g"));
}

#[test]
fn an_ask_without_capacity_becomes_a_failure_that_uses_no_attempt() {
    let mut node = node();
    run(&mut node, Command::SetStateLimit { group: GROUP, n_bytes: Some(0) });
    assert_becomes(&node, &asking("g"), &retry(FailureClass::StateFull, &Rejection::StateFull));
    assert_becomes(&node, &DeliveryResult::Done, &DeliveryResult::Done);
}
