//! Only the attempt in flight opens and records steps, and neither waits for a timer. No time passes in these tests.

use std::time::Duration;

use tidings_core::worker_batches::{BatchId, BatchReport, Delivery, DeliveryResult, Outcome};
use tidings_core::{CommandFailure, CommandResult, Input, Output, member};
use tidings_types::derived_id::event_tag;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::GroupId;
use tidings_types::step::{
    EventIdentity, Step, StepAction, StepHistory, StepRefused, StepRequest, StepResult,
};

use super::{Node, PEER, WORKER};
use crate::dispatcher::AttemptState;
use crate::output::NodeOutput;

const GROUP: GroupId = GroupId::new(1);
const OPEN: StepAction = StepAction::Open { identity: EventIdentity([0; 16]), from_step: 0 };
const FENCED: CommandResult = Err(CommandFailure::Refused(Refused::Step(StepRefused::Fenced)));

/// A node whose worker has got the first of these events, which have the same key.
fn node_with(n_events: usize) -> Node {
    let mut node = Node::lone();
    assert_eq!(node.join(), GROUP);
    node.publish(n_events);
    node
}

fn next_batch(node: &mut Node) -> (BatchId, Vec<Delivery>) {
    while node.deliver() {}
    let delivered = node.outputs.drain(..).find_map(|output| match output {
        NodeOutput::Process(Output::Deliver { batch, deliveries, .. }) => Some((batch, deliveries)),
        _ => None,
    });
    delivered.unwrap()
}

/// Reports the first event of a batch, and returns the others.
fn report(node: &mut Node, batch: BatchId, deliveries: &[Delivery], result: DeliveryResult) {
    let Delivery { topic, offset, epoch, attempt, .. } = deliveries[0];
    let duration = Duration::ZERO;
    let outcomes = vec![Outcome { topic, offset, epoch, attempt, result, duration, change: None }];
    let n_returned = deliveries.len() as u32 - 1;
    let report = BatchReport {
        batch,
        outcomes: outcomes.into_iter().collect(),
        n_returned,
        is_last: true,
        duration,
    };
    node.turn(Input::Member(member::Input::Report { group: GROUP, worker: WORKER, report }));
}

fn request(delivery: &Delivery, action: StepAction) -> StepRequest {
    StepRequest { group: GROUP, event: delivery.address(), attempt: delivery.attempt, action }
}

fn ask(node: &mut Node, request: StepRequest) -> CommandResult {
    node.turn(Input::Request { request: request.into(), reply: 9 });
    while node.deliver() {}
    node.reply().unwrap().1
}

fn record(delivery: &Delivery) -> StepAction {
    let step = Step {
        name: "charge".to_owned(),
        input_hash: None,
        result: StepResult::Value("7".into()),
        started_ms: 1,
        duration_ms: 2,
        attempt: 1,
        history: StepHistory::default(),
    };
    StepAction::Record { step, tag: event_tag(&delivery.event) }
}

#[test]
fn only_the_attempt_in_flight_records_and_the_next_one_finds_its_step() {
    let mut node = node_with(1);
    let (batch, deliveries) = next_batch(&mut node);
    let first = &deliveries[0];
    assert!(!first.has_steps());
    let applied = node.process.replica().state().applied();
    assert!(ask(&mut node, request(first, OPEN)).is_ok());
    assert_eq!(ask(&mut node, StepRequest { attempt: 2, ..request(first, record(first)) }), FENCED);
    let of_peer =
        node.process.delivery.dispatcher.attempt_state(PEER, &request(first, record(first)));
    assert_eq!(of_peer, AttemptState::Fenced);
    for _ in 0..2 {
        let recorded = ask(&mut node, request(first, record(first)));
        assert_eq!(recorded, Ok(CommandReply::StepRecorded { earlier: None }));
    }
    assert_eq!(node.process.replica().state().applied(), applied.next(), "one entry is enough");

    report(&mut node, batch, &deliveries, DeliveryResult::NotStarted);
    let (_, again) = next_batch(&mut node);
    assert!(again[0].has_steps());
    let opened = ask(&mut node, request(&again[0], OPEN));
    assert!(matches!(opened, Ok(CommandReply::StepsOpened(it)) if it.steps.len() == 1));
}

#[test]
fn an_opening_waits_for_the_earlier_event_of_its_key_and_hurries_its_ack() {
    let mut node = node_with(2);
    let (batch, first) = next_batch(&mut node);
    report(&mut node, batch, &first, DeliveryResult::Done);
    let (_, second) = next_batch(&mut node);
    let is_unsettled = |node: &Node| {
        node.process.replica().state().steps().can_have_steps(GROUP, first[0].address())
    };
    assert!(is_unsettled(&node));
    assert!(ask(&mut node, request(&second[0], OPEN)).is_ok());
    assert!(!is_unsettled(&node));
    assert_eq!(ask(&mut node, request(&first[0], record(&first[0]))), FENCED);
}

#[test]
fn a_step_cannot_be_stored_under_another_key() {
    let mut node = node_with(1);
    let (_, deliveries) = next_batch(&mut node);
    let mut action = record(&deliveries[0]);
    let StepAction::Record { tag, .. } = &mut action else { unreachable!() };
    tag.partition_key = "somebody else".into();
    let refused = Err(CommandFailure::Refused(Refused::Malformed));
    assert_eq!(ask(&mut node, request(&deliveries[0], action)), refused);
}
