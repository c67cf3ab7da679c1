//! The policy for an event of a given type when its handler fails.
//!
//! Rust workers and HTTP consumers both decide here. By default, an event is retried for a day, and then pauses a
//! stateful key. So an outage lets no later event or timer pass it.

use std::sync::Arc;
use std::time::Duration;

use tidings_core::retry::RetryPolicy;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::DeadReason;
use tidings_types::limits::{
    ATTEMPTS_DEFAULT, HANDLER_TIMEOUT_DEFAULT, RETRY_TIME_DEFAULT, WAIT_LIMIT_DEFAULT,
};

/// Retry, timeout and last resort for events of one type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandlerPolicy {
    /// Number of attempts and the delays between them.
    pub retry: RetryPolicy,
    /// Longest time that the handler may take for one event.
    pub timeout: Duration,
    /// How long after its first failure the handler may keep an event waiting without using attempts.
    pub wait_limit: Duration,
    /// The action after the last attempt, and after the wait limit; `None` if the service has not set one.
    pub on_max_attempts: Option<OnMaxAttempts>,
    /// Whether the handler takes events that are given up, to react before they become dead letters.
    pub reacts: bool,
}

impl Default for HandlerPolicy {
    fn default() -> Self {
        Self {
            retry: RetryPolicy::default(),
            timeout: HANDLER_TIMEOUT_DEFAULT,
            wait_limit: WAIT_LIMIT_DEFAULT,
            on_max_attempts: None,
            reacts: false,
        }
    }
}

impl HandlerPolicy {
    /// The retry policy that applies if this delivery fails. `n_timeouts` is the number of the event's timeouts in a
    /// row, including this attempt.
    pub(crate) fn retry_of(
        &self,
        delivery: &Delivery,
        is_broadcast: bool,
        n_timeouts: u32,
    ) -> RetryPolicy {
        let is_unlimited = self.retry.attempts.is_none()
            && delivery.failing_for < RETRY_TIME_DEFAULT
            // Each timeout has occupied a worker, and may have repeated the handler's side effects.
            && n_timeouts < ATTEMPTS_DEFAULT
            && may_block(delivery, is_broadcast);
        if is_unlimited {
            RetryPolicy { attempts: Some(u32::MAX), ..self.retry }
        } else {
            self.retry
        }
    }

    /// What happens to this delivery's event once it is no longer retried.
    pub(crate) fn last_resort(&self, delivery: &Delivery) -> OnMaxAttempts {
        let has_state = delivery.row.is_some() && !delivery.event.key().is_empty();
        match self.on_max_attempts {
            Some(chosen) => chosen,
            // A broadcast service has no state.
            None if has_state && may_block(delivery, false) => OnMaxAttempts::PauseKey,
            None => OnMaxAttempts::DeadLetter,
        }
    }

    /// The result of a given-up event that its service must not react to; `None` if the service gets the event.
    pub fn result_without_reaction(&self, delivery: &Delivery) -> Option<DeliveryResult> {
        let error = delivery.given_up.as_ref()?;
        // The leader gives events up for these reasons without knowing the policy.
        let class = match error.reason {
            DeadReason::ProcessCrashed => Some(FailureClass::ProcessCrashed),
            DeadReason::Unstorable => Some(FailureClass::StepFailed),
            _ => None,
        };
        if let Some(class) = class
            && self.last_resort(delivery) == OnMaxAttempts::PauseKey
        {
            return Some(DeliveryResult::Retry {
                after: Duration::MAX,
                class,
                message: error.message.clone(),
            });
        }
        let reacts = self.reacts && error.reason != DeadReason::Undecodable;
        (!reacts).then(|| DeliveryResult::Reacted(Vec::new()))
    }
}

/// Whether an event may block its key for long by default. In a broadcast service it can hold up the other services of
/// its process, and in a topic at a broker its whole partition. There, only a job that is half done is worth that.
pub(crate) fn may_block(delivery: &Delivery, is_broadcast: bool) -> bool {
    let blocks_others = is_broadcast || delivery.event.origin().is_some();
    !blocks_others || delivery.has_steps()
}

/// The action after the last attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnMaxAttempts {
    /// The event becomes a dead letter of its group, stored with its payload and the reason. Later
    /// events of its key are delivered. This is the default of a stateless service.
    #[default]
    DeadLetter,
    /// The key is paused: the event and all later events with the same key are blocked until an
    /// operator retries or dead-letters it. This is the default of a stateful service.
    ///
    /// That also happens at once if the event cannot be decoded, or if the state, an emitted event or the reply of its
    /// handler cannot be stored, and after the event has crashed three processes. Only a fatal error of the handler
    /// itself makes a dead letter.
    ///
    /// Other keys are not affected until 1,000,000 events of the group wait; then the group reads no
    /// further events.
    PauseKey,
}

/// Returns the policy for an event, given its topic and its type.
pub type PolicyLookup = Arc<dyn Fn(&str, &str) -> HandlerPolicy + Send + Sync>;
