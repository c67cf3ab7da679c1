//! Checks the successes that ask or answer a ticket.

use std::time::Duration;

use bytes::Bytes;
use tidings_core::session::ToLeader;
use tidings_core::worker_batches::DeliveryResult;
use tidings_state_machine::Rejection;
use tidings_types::id::GroupId;
use tidings_types::layout::acks::cut_message;
use tidings_types::limits::{RETRY_DELAY_MAX, RETRY_DELAY_MIN};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::TurnTime;

use crate::process::NodeProcess;

impl<R> NodeProcess<R> {
    /// Replaces the successes in a message of any member by failures, if the replicated state objects to them. The log
    /// itself drops such sections from the reaction to a dead letter.
    pub(super) fn check_successes(&self, now: TurnTime, message: &mut ToLeader) {
        match message {
            ToLeader::Report { group, report, .. } => {
                for outcome in report.outcomes.exceptions_mut() {
                    let event = TopicOffset::new(outcome.topic, outcome.offset);
                    self.check_success(now, *group, event, outcome.attempt, &mut outcome.result);
                    self.skip_reaction_if_cancelling(*group, event, &mut outcome.result);
                }
            }
            ToLeader::Resume(resume) => {
                for batch in &mut resume.batches {
                    for resumed in &mut batch.events {
                        let event = TopicOffset::new(resumed.topic, resumed.offset);
                        if let Some(result) = &mut resumed.result {
                            self.check_success(now, batch.group, event, resumed.attempt, result);
                            self.skip_reaction_if_cancelling(batch.group, event, result);
                        }
                    }
                }
            }
            _ => {}
        }
    }

    fn check_success(
        &self,
        now: TurnTime,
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
            let mut after = back_off(attempt);
            if matches!(rejection, Rejection::NoSuchGroup { .. } | Rejection::NotSubscribed { .. })
            {
                after = after.min(self.remaining_wait_for_receiver(now, group, event, sections));
                if after.is_zero() {
                    return; // The log answers these requests with `unavailable`.
                }
            }
            *result = DeliveryResult::Retry {
                after,
                class: rejection.failure_class(),
                message: cut_message(&rejection.to_string()).to_owned(),
            };
        }
    }

    /// How much longer an event waits for the services that it asks. Each attempt sets a new deadline, so the ask's
    /// timeout counts from the event's first failure.
    fn remaining_wait_for_receiver(
        &self,
        now: TurnTime,
        group: GroupId,
        event: TopicOffset,
        sections: &[Bytes],
    ) -> Duration {
        let state = self.replica.state();
        let deadline_ms = state.asks().receiver_deadline_ms(sections).unwrap_or_default();
        let timeout_ms = deadline_ms.saturating_sub(now.wall_ms);
        let since_ms = state.subscriptions().failing_since_ms(group, event.topic, event.offset);
        let waited_ms = since_ms.map_or(0, |ms| self.replica.cluster_ms(now).saturating_sub(ms));
        Duration::from_millis(timeout_ms.saturating_sub(waited_ms))
    }
}

/// The wait after a rejection. It starts short, because a service that starts a moment later is the usual cause.
fn back_off(attempt: u32) -> Duration {
    RETRY_DELAY_MAX.min(RETRY_DELAY_MIN.saturating_mul(attempt.saturating_pow(2)))
}
