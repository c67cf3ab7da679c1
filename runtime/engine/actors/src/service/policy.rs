//! The policy for an event of a given type when its handler fails.

use std::sync::Arc;
use std::time::Duration;

use tidings_core::retry::RetryPolicy;
use tidings_types::limits::{HANDLER_TIMEOUT_DEFAULT, WAIT_LIMIT_DEFAULT};

/// Retry, timeout and last resort for events of one type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandlerPolicy {
    /// Number of attempts and the delays between them.
    pub retry: RetryPolicy,
    /// Longest time that the handler may take for one event.
    pub timeout: Duration,
    /// How long after its first failure the handler may keep an event waiting without using attempts.
    pub wait_limit: Duration,
    /// The action after the last attempt, and after the wait limit.
    pub on_max_attempts: OnMaxAttempts,
    /// Whether the handler takes events that are given up, to react before they become dead letters.
    pub reacts: bool,
}

impl Default for HandlerPolicy {
    fn default() -> Self {
        Self {
            retry: RetryPolicy::default(),
            timeout: HANDLER_TIMEOUT_DEFAULT,
            wait_limit: WAIT_LIMIT_DEFAULT,
            on_max_attempts: OnMaxAttempts::DeadLetter,
            reacts: false,
        }
    }
}

/// The action after the last attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnMaxAttempts {
    /// The event becomes a dead letter of its group, stored with its payload and the reason. Later
    /// events of its key are delivered.
    #[default]
    DeadLetter,
    /// The key is paused: the event and all later events with the same key are blocked until an
    /// operator retries it. Choose this if order matters more than progress.
    ///
    /// That also happens at once if the event cannot be decoded, or if the state, an emitted event or the reply of its
    /// handler cannot be stored. Only a fatal error of the handler itself makes a dead letter.
    ///
    /// Other keys are not affected until 1,000,000 events of the group wait; then the group reads no
    /// further events.
    PauseKey,
}

/// Returns the policy for an event, given its topic and its type.
pub type PolicyLookup = Arc<dyn Fn(&str, &str) -> HandlerPolicy + Send + Sync>;
