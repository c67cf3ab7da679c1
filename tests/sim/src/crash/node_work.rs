//! The work of a single node in crash enumeration, step by step.

use std::time::Duration;

use tidings_core::Input;
use tidings_core::worker_batches::DeliveryResult;
use tidings_node_core::NodeInput;
use tidings_replica::{MembershipChange, MembershipStep};
use tidings_types::effect::CommandReply;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, NodeId, ProducerId, Sequence, TopicId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::{Command, DeadReason, GroupStart};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::retention::Retention;
use tidings_types::seam::Rng;

use crate::crash::node_drive::Node;
use crate::crash::subject::Stop;

const TOPIC: TopicId = TopicId::new(1);
const GROUP: GroupId = GroupId::new(1);
const N_PRODUCERS: u8 = 2;

/// Creates topic and group, which is idempotent, and joins the group.
pub(crate) fn create(node: &mut Node<'_>) -> Result<(), Stop> {
    let name = |_| Stop::wrong("a name is refused");
    let topics = vec![TopicName::new("users").map_err(name)?];
    let name = GroupName::new("mail").map_err(name)?;
    let command = Command::CreateGroup {
        name,
        topics,
        start: GroupStart::Earliest,
        types: Default::default(),
        credential: None,
    };
    let result = node.command(Input::Request { request: command.into(), reply: () })?;
    if !matches!(result, Ok(CommandReply::Group(GROUP, _))) {
        return Err(Stop::wrong(format!("the group cannot be created: {result:?}")));
    }
    node.serve(GROUP)
}

fn producer(number: u8) -> ProducerId {
    ProducerId::new([number; 16])
}

/// Resends batches without a result, and the last acknowledged batch, which must be recognised.
pub(crate) fn resend(node: &mut Node<'_>) -> Result<(), Stop> {
    for number in 1..=N_PRODUCERS {
        let of_producer = (producer(number), 0)..=(producer(number), u64::MAX);
        let last = node.promises.sent.range(of_producer).next_back();
        let last = last.map(|(_, sent)| sent.section.clone());
        let unanswered =
            node.promises.unanswered.get(&producer(number)).map(|(_, section)| section.clone());
        for section in [last, unanswered].into_iter().flatten() {
            node.send(producer(number), section)?;
        }
    }
    Ok(())
}

fn publish(node: &mut Node<'_>, number: u8) -> Result<(), Stop> {
    let producer = producer(number);
    let of_producer = (producer, 0)..=(producer, u64::MAX);
    let last = node.promises.sent.range(of_producer).next_back();
    let sequence = last.map_or(0, |(&(_, sequence), _)| sequence + 1);
    let mut builder = RecordsBuilder::with_capacity(0);
    for event in 0..1 + node.promises.rng.below(3) {
        let id = format!("{number}-{sequence}-{event}");
        let payload = id.repeat(1 + node.promises.rng.below(120) as usize);
        let key = [b'a' + (sequence + event) as u8 % 3];
        let kind = "user.v1";
        let headers = b"";
        let payload = payload.as_bytes();
        builder.push(&NewEvent { id: &id, kind, key: &key, time_ms: 5, headers, payload });
    }
    let section = builder.finish(TOPIC, producer, Sequence::new(sequence));
    node.promises.unanswered.insert(producer, (sequence, section.clone()));
    node.send(producer, section)
}

/// Schedules an event that never becomes due, so that the store has rows of several pages.
fn schedule(node: &mut Node<'_>, step: u64) -> Result<(), Stop> {
    let mut builder = RecordsBuilder::with_capacity(0);
    let id = format!("later-{step}");
    let kind = "user.v1";
    let time_ms = u64::MAX - step;
    let payload = &[7; 1_500];
    builder.push(&NewEvent { id: &id, kind, key: b"", time_ms, headers: b"", payload });
    builder.mark_scheduled();
    let records = builder.finish(TOPIC, ProducerId::NONE, Sequence::new(0)).into();
    node.command(Input::Request { request: Command::Schedule { records }.into(), reply: () })
        .map(drop)
}

fn retry(after: Duration) -> DeliveryResult {
    let class = FailureClass::Error;
    let message = "no such address".to_owned();
    DeliveryResult::Retry { after, class, message }
}

fn dead_letter() -> DeliveryResult {
    DeliveryResult::DeadLetter {
        reason: DeadReason::Fatal,
        message: "it can never work".to_owned(),
        trace: None,
    }
}

/// One step of a run.
pub(crate) fn step(node: &mut Node<'_>, step: u64) -> Result<(), Stop> {
    publish(node, 1 + (step % u64::from(N_PRODUCERS)) as u8)?;
    let command = |command: Command| Input::Request { request: command.into(), reply: () };
    match step % 8 {
        // The first event is retried, so that the ack floor stays at it.
        1 => node.handle(GROUP, |event| match event {
            0 => retry(Duration::from_millis(300)),
            _ => DeliveryResult::Done,
        })?,
        // Time passes with each report. If every attempt failed, a retry would always be due.
        2 => node.handle(GROUP, |event| match event {
            0..3 => retry(Duration::from_millis(100)),
            _ => DeliveryResult::Done,
        })?,
        3 => node
            .handle(GROUP, |event| if event == 0 { dead_letter() } else { DeliveryResult::Done })?,
        4 => {
            schedule(node, step)?;
            publish(node, 1)?;
        }
        5 => {
            node.handle(GROUP, |_| DeliveryResult::Done)?;
            let result = node.command(command(Command::Checkpoint))?;
            result.map_err(|failure| Stop::wrong(format!("no checkpoint: {failure:?}")))?;
        }
        6 => {
            // The newest checkpoint may not be written yet, so the replica must delay the purge.
            // It copies the events to the archive, and a later trim deletes them there.
            if step % 16 == 14 {
                node.command(command(Command::Trim { retention: Retention::NONE })).map(drop)?;
            }
            let newest = node.replica().state().retention().checkpoints().last();
            if let Some(index) = newest.filter(|_| step > 12) {
                node.command(command(Command::Purge { index })).map(drop)?;
            }
        }
        7 => {
            node.write_checkpoint()?;
            let step = if step % 16 == 7 { MembershipStep::Learner } else { MembershipStep::Gone };
            let change = MembershipChange::new(vec![(step, NodeId::new(3))]);
            node.command(NodeInput::ChangeReplicas { change, reply: () }).map(drop)?;
        }
        _ => publish(node, 1)?,
    }
    node.maintain(step.is_multiple_of(3))
}
