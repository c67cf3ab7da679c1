//! The rules that the node applies before and after the handler of a client, so that no library has to repeat them.
//!
//! They are the rules that the Rust crate applies around its own handlers.

use std::sync::Arc;

use bytes::Bytes;
use tidings_actors::service::row_edits::{
    apply_checkpoint, diverged, row_of, take_fired, unreadable_state,
};
use tidings_actors::service::{WorkerEvents, WorkerParts};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::ask::is_answers_type;
use tidings_types::derived_id::timer_token;
use tidings_types::event::keyed_type;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::emitted_dead_letter::is_emitted_dead_letter;
use tidings_types::layout::records::emitted_bytes;
use tidings_types::layout::row::Row;
use tidings_types::limits::{STATE_BYTES_MAX, TRANSACTION_BYTES_MAX};
use tidings_types::name::TopicName;
use tidings_types::timer::{EXPIRY_TYPE, is_timer_type};

use crate::http_consumers::request::{Ack, Consumer, Outcome};
use crate::http_consumers::run::{Ending, KeyChange};

/// The rules for the events of one worker.
#[derive(Clone, Copy)]
pub(super) struct Rules<'a> {
    pub(super) consumer: &'a Consumer,
    pub(super) parts: &'a WorkerParts,
}

impl Rules<'_> {
    /// Returns the topic of an event that the client gets. `row` is the row of its key, unless the client may change
    /// that row before this event.
    ///
    /// # Errors
    /// The ending of an event that the client does not get.
    pub(super) fn admit(self, delivery: &Delivery, row: Option<&Row>) -> Result<TopicName, Ending> {
        let plan = &self.consumer.plan;
        let event = &delivery.event;
        let topic = self.parts.publisher.topic_name(delivery.topic);
        let topic = topic.expect("the name of a topic comes with its first event");
        let handler = plan.handler(&topic, event.kind());
        if delivery.given_up.is_some() {
            let policy = handler.map(|handler| handler.policy).unwrap_or_default();
            return match policy.result_without_reaction(delivery) {
                Some(result) => Err(Ending::new(result)),
                None => Ok(topic),
            };
        }
        // No handler can cancel answers, so they need no row and can follow other events of their key.
        if self.consumer.group.is_timer_topic(&topic)
            && !is_answers_type(event.kind())
            && !is_emitted_dead_letter(topic.as_str(), event.kind())
        {
            // An earlier handler may cancel the timer, so it waits for the next batch.
            let Some(mut row) = row.cloned() else {
                return Err(Ending::new(DeliveryResult::NotStarted));
            };
            take_fired(&mut row, delivery).map_err(Ending::new)?;
            if event.is_kind(EXPIRY_TYPE) {
                let entries = row.delete_state();
                let change = Some(KeyChange { row: row.encode(), entries });
                return Err(Ending { result: DeliveryResult::Done, change });
            }
        }
        if let Err(DeliveryResult::DeadLetter { reason, message, .. }) = handler {
            let policy = self.policy_of(delivery);
            return Err(Ending::new(match reason {
                DeadReason::Undecodable => policy.unknown_version(delivery, message),
                _ => policy.mismatched(delivery, reason, message),
            }));
        }
        let handler = handler.map_err(Ending::new)?;
        self.check_state(delivery, row).map_err(Ending::new)?;
        // The engine must see the outcomes of the key's earlier events, so its event waits for the next batch.
        if handler.is_routed && row.is_none() {
            return Err(Ending::new(DeliveryResult::NotStarted));
        }
        Ok(topic)
    }

    fn check_state(self, delivery: &Delivery, row: Option<&Row>) -> Result<(), DeliveryResult> {
        let Some(known) = self.consumer.plan.state_version else { return Ok(()) };
        let event = &delivery.event;
        if event.key().is_empty() && !self.consumer.plan.handles(&keyed_type(event.kind())) {
            let error = "the event has no key, but a stateful service needs one".to_owned();
            return Err(self.policy_of(delivery).fatal(delivery, error));
        }
        let Some(Row { version, .. }) = row.filter(|row| row.version > known) else {
            return Ok(());
        };
        let error = format!(
            "the state has version {version}, but this instance only supports version {known}"
        );
        Err(unreadable_state(delivery, &error))
    }

    /// The ending of an event with the outcome of its handler.
    pub(super) fn end(self, delivery: &Delivery, outcome: Outcome) -> Ending {
        if delivery.given_up.is_some() && !matches!(outcome, Outcome::Unavailable(_)) {
            let emitted = if let Outcome::Ack(ack) = outcome { ack.emitted } else { Vec::new() };
            return Ending::new(DeliveryResult::Reacted(emitted));
        }
        let policy = || self.policy_of(delivery);
        let result = match outcome {
            Outcome::Ack(ack) => match self.succeed(delivery, ack) {
                Ok(ending) => return ending,
                Err(error) => policy().unstorable(delivery, error),
            },
            Outcome::Checkpoint(_) if delivery.row.is_none() => {
                policy().unstorable(delivery, "a checkpoint needs a stateful service".to_owned())
            }
            Outcome::Checkpoint(writes) => {
                let mut row = row_of(delivery);
                match apply_checkpoint(&mut row, delivery, writes) {
                    Ok(entries) => {
                        let change = Some(KeyChange { row: row.encode_compressed(), entries });
                        return Ending { result: DeliveryResult::Checkpoint, change };
                    }
                    Err(error) => policy().unstorable(delivery, error),
                }
            }
            Outcome::Skip(reason) => {
                // A timer ends with its event.
                let change = self.succeed(delivery, Ack::default()).ok().and_then(|it| it.change);
                return Ending { result: DeliveryResult::Skipped { reason }, change };
            }
            Outcome::Retry(error) => policy().failed(delivery, FailureClass::Error, error),
            Outcome::RetryIn(delay, error) => policy().retry_in(delivery, delay, error),
            Outcome::StepRetry(delay, error) => WorkerEvents::retry_step(delay, error),
            Outcome::StepFailed(error) => policy().step_failed(delivery, error),
            Outcome::Timeout(error) => policy().failed(delivery, FailureClass::Timeout, error),
            Outcome::WaitForCapacity(error) => WorkerEvents::wait_for_capacity(delivery, error),
            Outcome::Unavailable(error) => WorkerEvents::unavailable(delivery, error),
            Outcome::DeadLetter(error) => policy().fatal(delivery, error),
            Outcome::Undecodable(error) => policy().undecodable(delivery, error),
            Outcome::Unstorable(error) => policy().unstorable(delivery, error),
            Outcome::UnreadableState(error) => unreadable_state(delivery, &error),
            Outcome::Diverged(error) => diverged(delivery, &error),
            Outcome::Release | Outcome::Overdue => DeliveryResult::NotStarted,
        };
        Ending::new(result)
    }

    /// The ending of a success. The error says why its effects cannot be stored.
    fn succeed(self, delivery: &Delivery, ack: Ack) -> Result<Ending, String> {
        let Ack { emitted, state, mut edits, skip_reason } = ack;
        let n_emitted_bytes = emitted_bytes(&emitted);
        let result = if emitted.is_empty() {
            skip_reason.map_or(DeliveryResult::Done, |reason| DeliveryResult::Skipped { reason })
        } else {
            DeliveryResult::DoneEmitting(emitted)
        };
        let Consumer { group, plan, .. } = self.consumer;
        let Some(version) = plan.state_version.filter(|_| delivery.row.is_some()) else {
            return Ok(Ending::new(result));
        };
        let seen = row_of(delivery);
        let mut row = seen.clone();
        if is_timer_type(delivery.event.kind()) {
            // The row had the timer when the event was admitted.
            let _ = take_fired(&mut row, delivery);
        }
        if let Some(state) = state.or_else(|| edits.deletes().then(Bytes::new)) {
            row.version = version;
            row.state = state;
        }
        if row.state.len() > STATE_BYTES_MAX {
            return Err(format!(
                "the new state has {} bytes; the limit is {STATE_BYTES_MAX}",
                row.state.len()
            ));
        }
        edits.append_changes(&mut row, &seen.state, delivery)?;
        let entries = edits.apply(&mut row, delivery.revision_origin(), || {
            let topic = self.parts.publisher.topic_name(delivery.topic);
            let topic = topic.as_ref().map_or("", TopicName::shown);
            let former_names = self.parts.process.catalog().groups.former_names(group.as_str());
            timer_token(former_names.original(group.as_str()), topic, &delivery.event)
        })?;
        let n_bytes = row.n_bytes() + entries.n_bytes(delivery.event.key()) + n_emitted_bytes;
        if n_bytes > TRANSACTION_BYTES_MAX {
            let with_entries = if entries.is_empty() { "" } else { ", the written entries" };
            return Err(format!(
                "the new state{with_entries} and the emitted events have {n_bytes} bytes; the limit is {TRANSACTION_BYTES_MAX}"
            ));
        }
        Ok(Ending { result, change: row.replacing(&seen).map(|row| KeyChange { row, entries }) })
    }

    /// Judges a failure by the policy of the event's handler.
    fn policy_of(self, delivery: &Delivery) -> WorkerEvents {
        let topic = self.parts.publisher.topic_name(delivery.topic);
        let handler =
            topic.and_then(|it| self.consumer.plan.handler(&it, delivery.event.kind()).ok());
        let policy = handler.map(|handler| handler.policy).unwrap_or_default();
        WorkerEvents::new(WorkerParts {
            policy: Arc::new(move |_, _| policy),
            ..self.parts.clone()
        })
    }
}
