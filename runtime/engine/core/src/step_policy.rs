//! A durable step's retry policy: whether a failed call is final, and when the step is called again.
//!
//! The decisions are pure. Their only memory is the [`StepHistory`] in the journal, so counts survive crashes.

use std::time::Duration;

use tidings_types::backoff::Backoff;
use tidings_types::seam::{Rng, millis};
use tidings_types::step::StepHistory;

/// The backoff of a step that sets only a limit.
const DEFAULT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How a step is retried. Without any option it follows its event's policy, and only a fatal error is final.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepPolicy {
    /// The number of counted failures after which the step fails.
    pub attempts: Option<u32>,
    /// How long the step is retried after its first failure.
    pub retry_for: Option<Duration>,
    pub backoff: Option<Backoff>,
}

/// Why a call should be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallError {
    /// An ordinary error or a timeout. Only this kind counts against [`StepPolicy::attempts`].
    Ordinary,
    /// The called system is down.
    Unavailable,
    /// The called system asked for this delay.
    RetryIn(Duration),
}

/// What follows a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepDecision {
    /// The failure is final.
    Fail,
    /// The attempt ends with the call's error, as if the handler had returned it.
    FollowEvent,
    /// The step is called again after this delay, and its own policy limits the retries.
    RetryBounded(Duration),
    /// The step is called again after this delay, until the event's wait limit.
    RetryUnbounded(Duration),
}

impl StepPolicy {
    /// Whether the policy can run out. Such a step records the start of each call, so that interrupted calls count.
    pub const fn is_bounded(&self) -> bool {
        self.attempts.is_some() || self.retry_for.is_some()
    }

    /// Whether the step has no options, and so needs no count of its failures.
    pub const fn follows_event(&self) -> bool {
        !self.is_bounded() && self.backoff.is_none()
    }

    /// Whether the step has used all its attempts.
    pub fn is_out_of_attempts(&self, history: &StepHistory) -> bool {
        self.attempts.is_some_and(|attempts| history.n_failures >= attempts)
    }

    /// Adds a call that failed at `now_ms` to the history, and decides what follows.
    pub fn after_failure(
        &self,
        history: &mut StepHistory,
        error: CallError,
        now_ms: u64,
        rng: &mut impl Rng,
    ) -> StepDecision {
        if error == CallError::Ordinary {
            history.n_failures = history.n_failures.saturating_add(1);
        }
        let since_ms = *history.failing_since_ms.get_or_insert(now_ms);
        let failing_for = Duration::from_millis(now_ms.saturating_sub(since_ms));
        let time_left = self.retry_for.unwrap_or(Duration::MAX).saturating_sub(failing_for);
        if self.is_out_of_attempts(history) || time_left.is_zero() {
            return StepDecision::Fail;
        }
        let delay = match error {
            CallError::Unavailable => return StepDecision::FollowEvent,
            CallError::Ordinary if self.follows_event() => return StepDecision::FollowEvent,
            CallError::Ordinary => self.delay(history.n_failures, rng),
            CallError::RetryIn(delay) => delay,
        };
        let delay = delay.min(time_left);
        history.retry_at_ms = Some(now_ms.saturating_add(millis(delay)));
        if self.retry_for.is_some() || (self.attempts.is_some() && error == CallError::Ordinary) {
            StepDecision::RetryBounded(delay)
        } else {
            StepDecision::RetryUnbounded(delay)
        }
    }

    /// A random delay in the upper half of the backoff. With full jitter, a few attempts could be over in no time.
    fn delay(&self, n_failures: u32, rng: &mut impl Rng) -> Duration {
        let backoff = self.backoff.unwrap_or(DEFAULT_BACKOFF);
        let longest = backoff.delay_after(n_failures.saturating_sub(1));
        longest.saturating_sub(Duration::from_millis(rng.below(millis(longest) / 2 + 1)))
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::seam::SplitMix;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// The decisions after ten calls that fail a minute apart.
    fn decisions(policy: &StepPolicy, error: CallError) -> Vec<StepDecision> {
        let mut history = StepHistory::default();
        let mut rng = SplitMix::new(7);
        (0..10).map(|n| policy.after_failure(&mut history, error, n * 60_000, &mut rng)).collect()
    }

    #[test]
    fn a_step_without_options_never_fails() {
        let decisions = decisions(&StepPolicy::default(), CallError::Ordinary);
        assert_eq!(decisions, [StepDecision::FollowEvent; 10]);
    }

    #[test]
    fn only_ordinary_errors_use_attempts() {
        let policy = StepPolicy { attempts: Some(3), ..StepPolicy::default() };
        let ordinary = decisions(&policy, CallError::Ordinary);
        for (decision, range_ms) in ordinary.iter().zip([500..=1_000, 1_000..=2_000]) {
            let StepDecision::RetryBounded(delay) = *decision else { panic!("{decision:?}") };
            assert!(range_ms.contains(&millis(delay)), "{delay:?}");
        }
        assert_eq!(ordinary[2], StepDecision::Fail);
        assert_eq!(decisions(&policy, CallError::Unavailable), [StepDecision::FollowEvent; 10]);
        let throttled = decisions(&policy, CallError::RetryIn(MINUTE));
        assert_eq!(throttled, [StepDecision::RetryUnbounded(MINUTE); 10]);
    }

    #[test]
    fn the_total_time_limits_every_kind_of_error() {
        let policy = StepPolicy { retry_for: Some(MINUTE * 5), ..StepPolicy::default() };
        let throttled = CallError::RetryIn(MINUTE * 60);
        for error in [CallError::Ordinary, CallError::Unavailable, throttled] {
            let first = decisions(&policy, error).iter().position(|it| *it == StepDecision::Fail);
            assert_eq!(first, Some(5), "{error:?}");
        }
        assert_eq!(decisions(&policy, throttled)[4], StepDecision::RetryBounded(MINUTE));
    }
}
