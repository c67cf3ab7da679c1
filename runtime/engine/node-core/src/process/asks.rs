//! Checks the successes that ask or answer a ticket.

use std::time::Duration;

use tidings_core::session::ToLeader;
use tidings_core::worker_batches::DeliveryResult;
use tidings_types::id::GroupId;
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::{RETRY_DELAY_MAX, RETRY_DELAY_MIN};
use tidings_types::offset::TopicOffset;

use crate::process::NodeProcess;

impl<R> NodeProcess<R> {
    /// Replaces the successes in a message of any member by failures, if the replicated state objects to them. The log
    /// itself drops such sections from the reaction to a dead letter.
    pub(super) fn check_successes(&self, message: &mut ToLeader) {
        match message {
            ToLeader::Report { group, report, .. } => {
                for outcome in &mut report.outcomes {
                    let event = TopicOffset::new(outcome.topic, outcome.offset);
                    self.check_success(*group, event, outcome.attempt, &mut outcome.result);
                }
            }
            ToLeader::Resume(resume) => {
                for batch in &mut resume.batches {
                    for resumed in &mut batch.events {
                        let event = TopicOffset::new(resumed.topic, resumed.offset);
                        if let Some(result) = &mut resumed.result {
                            self.check_success(batch.group, event, resumed.attempt, result);
                        }
                    }
                }
            }
            _ => {}
        }
    }

    fn check_success(
        &self,
        group: GroupId,
        event: TopicOffset,
        attempt: u32,
        result: &mut DeliveryResult,
    ) {
        let DeliveryResult::DoneEmitting(sections) = &*result else { return };
        let capacity_bytes = || self.replica.state_capacity_bytes(group);
        if let Err(rejection) =
            self.replica.state().asks().check_success(group, event, sections, capacity_bytes)
        {
            *result = DeliveryResult::Retry {
                after: back_off(attempt),
                class: rejection.failure_class(),
                message: cut_message(&rejection.to_string()).to_owned(),
            };
        }
    }
}

/// The wait after a rejection. It starts short, because a service that starts a moment later is the usual cause.
fn back_off(attempt: u32) -> Duration {
    RETRY_DELAY_MAX.min(RETRY_DELAY_MIN.saturating_mul(attempt.saturating_pow(2)))
}
