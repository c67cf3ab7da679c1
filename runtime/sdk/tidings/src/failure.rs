//! Handler errors, and what they do to the event.
//!
//! | in the handler | effect |
//! |---|---|
//! | `?` | the event is retried with backoff, by default for a day |
//! | `.retry_in(delay)?` | the event is retried after this delay without using up an attempt, for up to 24 hours |
//! | `.unavailable()?` | the event waits indefinitely for a system that is down, and `tidings status` shows the error |
//! | `.fatal()?` | the event becomes a dead letter at once |
//! | `.skip(reason)?` | the event is acknowledged without a retry; its history shows the reason |
//!
//! `?` is the safe default: the event is retried and nothing is lost. A failing event blocks only
//! later events of its key.
//!
//! Each event type has a circuit breaker. It opens when five different events have failed since the last success, and
//! any success closes it. While it is open, new events still get their first attempt, but retries take turns, one per
//! second, and failures don't use up attempts. So an outage does not turn the backlog into dead letters. Only errors
//! with `?` or `.unavailable()?`, panics and timeouts can open it. A few bad events at the end of a successful batch
//! don't.
//!
//! An event's last attempt is logged as an error, and its dead letter keeps a trace: the error's causes, and the line
//! of the `?`. With `RUST_BACKTRACE=1`, the trace also includes a backtrace. A panic's trace always does.

mod origin;

use std::error::Error;
use std::fmt;
use std::iter::successors;
use std::panic::Location;
use std::time::Duration;

use tidings_types::stack_trace::StackTrace;
#[cfg(feature = "postgres")]
use tokio_postgres::error::{DbError, SqlState};

use crate::failure::origin::Origin;

pub use origin::StepFailed;
pub use tidings_core::worker_batches::FinalError;
pub use tidings_types::layout::command::DeadReason;

/// Result of a handler. `Ok` acknowledges the event. If the event is a [request](crate::publish::Request), `T` is its
/// reply, a [`Ticket`](crate::reply::Ticket), or a [`Reply`](crate::reply::Reply).
pub type Handled<T = ()> = Result<T, Failure>;

/// The reason why an attempt failed, and its effect on the event.
///
/// Any type that converts into `Box<dyn Error + Send + Sync>` converts into it with `?`: error types, `anyhow::Error`,
/// that box itself, and strings. For that reason it does not implement [`Error`]. Its message is the error's message,
/// followed by those of its causes.
///
/// Rust does not allow another conversion for a `Box<dyn Error>` that is not `Send` and `Sync`. Write
/// `.map_err(Failure::retryable)?` for it; the methods of [`FailureExt`] accept it directly.
///
/// ```
/// # use tidings::prelude::*;
/// fn check(quantity: &str) -> Handled {
///     let quantity: u32 = quantity.parse().fatal()?;
///     if quantity > 100 {
///         return Err(Failure::retryable_in(1.hours(), "not in stock"));
///     }
///     Ok(())
/// }
///
/// assert!(check("many").is_err_and(|failure| failure.is_fatal()));
/// assert!(check("500").is_err_and(|failure| failure.to_string() == "not in stock"));
/// ```
pub struct Failure {
    action: FailureAction,
    message: String,
    /// The SQLSTATE of a database error, by which the inbox recognizes conflicts and outages.
    #[cfg(feature = "postgres")]
    pub(crate) sql_state: Option<SqlState>,
    /// It is in a box, because each result of a handler has the size of a failure.
    origin: Box<Origin>,
}

/// The effect of a failure on its event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureAction {
    Retry,
    RetryIn(Duration),
    /// A step waits for its backoff, within the limits of its own policy.
    RetryStep(Duration),
    /// A topic takes no more events for now. That is no fault of the event, so it waits without a limit.
    WaitForCapacity,
    Unavailable,
    Fatal,
    /// tidings rejects the handler's result. Unlike after `Fatal`, the key may pause.
    Unstorable,
    /// A step's final failure. The key may pause, unless the handler has compensated.
    StepFailed,
    /// A workflow's function does not fit its run, which waits for a deploy.
    Diverged,
    Skip,
}

impl Failure {
    /// A failure after which the event is retried with backoff.
    #[track_caller]
    pub fn retryable<K>(reason: impl Reason<K>) -> Self {
        Self { action: FailureAction::Retry, ..reason.into_failure() }
    }

    /// A failure after which the event is retried after `delay`, for example when a server sent `Retry-After`. It
    /// blocks later events with the same key, and does not use up an attempt: see [`FailureExt::retry_in`].
    #[track_caller]
    pub fn retryable_in<K>(delay: Duration, reason: impl Reason<K>) -> Self {
        Self { action: FailureAction::RetryIn(delay), ..reason.into_failure() }
    }

    /// A failure after which the event waits for a system that is down: see [`FailureExt::unavailable`].
    #[track_caller]
    pub fn unavailable<K>(reason: impl Reason<K>) -> Self {
        Self { action: FailureAction::Unavailable, ..reason.into_failure() }
    }

    pub(crate) fn without_capacity(message: String) -> Self {
        Self { action: FailureAction::WaitForCapacity, ..message.into() }
    }

    pub(crate) fn unstorable(message: impl Into<String>) -> Self {
        Self { action: FailureAction::Unstorable, ..Self::from(message.into()) }
    }

    pub(crate) fn diverged(message: impl Into<String>) -> Self {
        Self { action: FailureAction::Diverged, ..Self::from(message.into()) }
    }

    /// A failure that dead-letters the event immediately, because no retry can succeed.
    #[track_caller]
    pub fn fatal<K>(reason: impl Reason<K>) -> Self {
        Self { action: FailureAction::Fatal, ..reason.into_failure() }
    }

    /// A failure after which the event is acked as if the handler had succeeded, but events that it emitted are not
    /// published. The reason is logged and shown in the delivery history.
    pub fn skip<K>(reason: impl Reason<K>) -> Self {
        Self { action: FailureAction::Skip, ..reason.into_failure() }
    }

    /// Whether the event is not retried: it becomes a dead letter, or pauses its key.
    pub const fn is_fatal(&self) -> bool {
        matches!(
            self.action,
            FailureAction::Fatal | FailureAction::Unstorable | FailureAction::StepFailed
        )
    }

    /// The details of a step's recorded failure, if this is one. See [the example](crate::step#failures).
    ///
    /// In a workflow, this also covers a failed ask and a cancelled wait.
    pub fn step_failed(&self) -> Option<&StepFailed> {
        self.origin.step_failed.as_ref()
    }

    /// A step's recorded failure. It keeps the trace of `cause`, which only the first attempt has.
    pub(crate) fn of_step(failed: StepFailed, cause: Option<Self>) -> Self {
        let message = failed.to_string();
        let mut origin = cause.unwrap_or_else(|| message.as_str().into()).origin;
        origin.step_failed = Some(failed);
        Self {
            action: FailureAction::StepFailed,
            message,
            #[cfg(feature = "postgres")]
            sql_state: None,
            origin,
        }
    }

    /// Adds the step that the failure ends to its trace.
    pub(crate) fn in_step(mut self, name: &str, place: &'static Location<'static>) -> Self {
        self.origin.add_step(name, place);
        self
    }

    /// The causes, the places and the backtrace, as far as they are known. The first backtrace of a process is slow.
    pub(crate) fn trace(&self) -> Option<StackTrace> {
        self.origin.trace(&self.message)
    }

    /// The error from which the failure was made, for error trackers.
    pub(crate) fn error(&self) -> Option<&(dyn Error + 'static)> {
        self.origin.error.as_deref().map(|error| error as &(dyn Error + 'static))
    }

    pub(crate) const fn action(&self) -> FailureAction {
        self.action
    }

    pub(crate) fn with_action(self, action: FailureAction) -> Self {
        Self { action, ..self }
    }

    pub(crate) fn with_message(self, message: String) -> Self {
        Self { message, ..self }
    }

    /// A copy for one event of a failed batch, with the same action, text and trace.
    pub(crate) fn copy_for_event(&self) -> Self {
        Self {
            action: self.action,
            message: self.message.clone(),
            #[cfg(feature = "postgres")]
            sql_state: None,
            origin: self.origin.clone(),
        }
    }

    /// A copy that is retried, whatever the action of this failure is.
    pub(crate) fn copy_for_retry(&self) -> Self {
        Self { action: FailureAction::Retry, ..self.copy_for_event() }
    }

    #[track_caller]
    fn of_error(error: &(dyn Error + 'static)) -> Self {
        Self {
            action: FailureAction::Retry,
            message: with_causes(error),
            #[cfg(feature = "postgres")]
            sql_state: successors(Some(error), |&cause| cause.source())
                .find_map(|cause| Some(cause.downcast_ref::<DbError>()?.code().clone())),
            origin: Box::new(Origin::here()),
        }
    }
}

impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for Failure {
    #[track_caller]
    fn from(error: E) -> Self {
        let error: Box<dyn Error + Send + Sync> = error.into();
        let mut failure = Self::of_error(&*error);
        failure.origin.error = Some(error.into());
        failure
    }
}

/// The reason for a [`Failure`]: any error that `?` accepts, or a `Box<dyn Error>` that is not `Send` and `Sync`.
///
/// The compiler infers `K`. It only keeps the implementations from overlapping.
pub trait Reason<K> {
    /// Converts it into a failure whose message includes the error and its causes.
    #[track_caller]
    fn into_failure(self) -> Failure;
}

impl<E: Into<Failure>> Reason<Failure> for E {
    fn into_failure(self) -> Failure {
        self.into()
    }
}

impl Reason<()> for Box<dyn Error> {
    fn into_failure(self) -> Failure {
        Failure::of_error(&*self)
    }
}

impl Reason<()> for Box<dyn Error + Send> {
    fn into_failure(self) -> Failure {
        Failure::of_error(&*self)
    }
}

fn with_causes(error: &dyn Error) -> String {
    let mut message = error.to_string();
    for cause in successors(error.source(), |&cause| cause.source()) {
        // Many errors quote their cause in their own text.
        let cause = format!(": {cause}");
        if !message.ends_with(&cause) {
            message.push_str(&cause);
        }
    }
    message
}

/// The error and its causes in one line, as shown in logs and dead letters.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.action {
            FailureAction::Retry => write!(f, "retry: {self}"),
            FailureAction::RetryIn(delay) | FailureAction::RetryStep(delay) => {
                write!(f, "retry in {delay:?}: {self}")
            }
            FailureAction::WaitForCapacity => write!(f, "wait for capacity: {self}"),
            FailureAction::Unavailable => write!(f, "unavailable: {self}"),
            FailureAction::Fatal | FailureAction::StepFailed => write!(f, "fatal: {self}"),
            FailureAction::Unstorable => write!(f, "unstorable: {self}"),
            FailureAction::Diverged => write!(f, "diverged: {self}"),
            FailureAction::Skip => write!(f, "skip: {self}"),
        }
    }
}

/// Chooses what an error does to the event. Implemented for `Option`, and for `Result` with any [`Reason`] as its
/// error.
pub trait FailureExt<K>: Sized {
    /// The value if there is no error.
    type Value;

    /// Converts an error or `None` into a [`Failure`], and then applies `convert` to it. The other methods are
    /// shorthands for this one.
    ///
    /// # Errors
    /// The result of `convert`.
    #[track_caller]
    fn or_failure(self, convert: impl FnOnce(Failure) -> Failure) -> Result<Self::Value, Failure>;

    /// Dead-letters the event if this is an error: `user.email.parse::<Address>().fatal()?`.
    ///
    /// # Errors
    /// The same error, as a fatal [`Failure`].
    #[track_caller]
    fn fatal(self) -> Result<Self::Value, Failure> {
        self.or_failure(|failure| Failure { action: FailureAction::Fatal, ..failure })
    }

    /// Retries the event after this delay if this is an error:
    /// `mailer.send(&mail).await.retry_in(5.mins())?`.
    ///
    /// This does not use up an attempt. Retries stop at the type's
    /// [`wait_limit`](crate::handler::HandlerExt::wait_limit), by default 24 hours after the event's first failure. The
    /// delay is at least 100 ms and at most a year.
    ///
    /// # Errors
    /// The same error, as a [`Failure`] with this delay.
    #[track_caller]
    fn retry_in(self, delay: Duration) -> Result<Self::Value, Failure> {
        self.or_failure(|failure| Failure { action: FailureAction::RetryIn(delay), ..failure })
    }

    /// Lets the event wait if this is an error, because a system is down: `pool.begin().await.unavailable()?`.
    ///
    /// The event does not use up an attempt and never becomes a dead letter, so use this only for errors that no event
    /// can cause. It is retried within five seconds, or as a probe of the circuit breaker. `tidings status` shows the
    /// error.
    ///
    /// # Errors
    /// The same error, as a [`Failure`] that lets the event wait.
    #[track_caller]
    fn unavailable(self) -> Result<Self::Value, Failure> {
        self.or_failure(|failure| Failure { action: FailureAction::Unavailable, ..failure })
    }

    /// Skips the event, without a retry or a dead letter, if this is an error:
    /// `find(user.id).skip("user was deleted")?`.
    ///
    /// # Errors
    /// The same error, as a [`Failure`] that skips the event.
    #[track_caller]
    fn skip(self, reason: &str) -> Result<Self::Value, Failure> {
        self.or_failure(|failure| Failure::skip(format!("{reason}: {failure}")))
    }
}

impl<T, K, E: Reason<K>> FailureExt<K> for Result<T, E> {
    type Value = T;

    fn or_failure(self, convert: impl FnOnce(Failure) -> Failure) -> Result<T, Failure> {
        // A closure would hide the place of the caller.
        match self {
            Ok(value) => Ok(value),
            Err(error) => Err(convert(Failure::retryable(error))),
        }
    }
}

impl<T> FailureExt<()> for Option<T> {
    type Value = T;

    #[track_caller]
    fn or_failure(self, convert: impl FnOnce(Failure) -> Failure) -> Result<T, Failure> {
        let place = Location::caller();
        let absent = || Failure::retryable(format!("expected a value, found None at {place}"));
        self.ok_or_else(|| convert(absent()))
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;
    use std::time::Duration;

    use anyhow::Context;

    use super::{Failure, FailureAction, FailureExt, Handled};

    /// `?` must retry and `.fatal()?` must not, for errors, `None` and failures.
    #[test]
    fn question_mark_retries_and_fatal_does_not() {
        let number = |text: &str| -> Handled {
            text.parse::<u8>()?;
            Ok(())
        };
        let failure = number("x").expect_err("x is no number");
        assert!(!failure.is_fatal());
        assert_eq!(format!("{failure:?}"), "retry: invalid digit found in string");

        assert!(number("x").fatal().expect_err("still not").is_fatal());
        assert!("x".parse::<u8>().fatal().expect_err("still not").is_fatal());
        let absent = None::<u8>.fatal().expect_err("there is none");
        assert!(absent.to_string().starts_with("expected a value, found None at "));
        assert_eq!(Some(7).fatal().ok(), Some(7));
        assert!(!Failure::retryable("no answer").is_fatal());

        let delay = Duration::from_secs(60);
        let later = number("x").retry_in(delay).expect_err("still not");
        assert_eq!(later.action(), FailureAction::RetryIn(delay));
        assert_eq!(format!("{later:?}"), "retry in 60s: invalid digit found in string");
        assert_eq!(
            number("x").skip("no number").expect_err("still not").action(),
            FailureAction::Skip
        );
        assert_eq!(
            None::<u8>.skip("gone").expect_err("there is none").action(),
            FailureAction::Skip
        );
    }

    #[derive(Debug, thiserror::Error)]
    #[error("mail was not sent")]
    struct NotSent(#[source] std::num::ParseIntError);

    const NOT_SENT: &str = "mail was not sent: invalid digit found in string";

    fn send() -> Result<u8, NotSent> {
        "x".parse().map_err(NotSent)
    }

    /// Each kind of error must work in each place, and keep its causes.
    #[test]
    fn anyhow_and_boxed_errors_keep_their_causes() {
        let any = || "x".parse::<u8>().context("mail was not sent");
        let shared = || send().map_err(Box::<dyn Error + Send + Sync>::from);
        let local = || send().map_err(Box::<dyn Error>::from);
        let retried: [&dyn Fn() -> Result<u8, Failure>; 5] = [
            &|| Ok(send()? + 1),
            &|| Ok(any()? + 1),
            &|| Ok(shared()? + 1),
            &|| Ok(Err::<u8, _>(NOT_SENT)? + 1),
            &|| local().map_err(Failure::retryable),
        ];
        let shown = |result: Result<u8, Failure>| format!("{:?}", result.unwrap_err());
        for handler in retried {
            assert_eq!(shown(handler()), format!("retry: {NOT_SENT}"));
        }
        for result in [any().fatal(), shared().fatal(), local().fatal()] {
            assert_eq!(shown(result), format!("fatal: {NOT_SENT}"));
        }
        let delay = Duration::from_secs(1);
        for result in [any().retry_in(delay), shared().retry_in(delay), local().retry_in(delay)] {
            assert_eq!(shown(result), format!("retry in 1s: {NOT_SENT}"));
        }
        for result in [any().skip("gone"), shared().skip("gone"), local().skip("gone")] {
            assert_eq!(shown(result), format!("skip: gone: {NOT_SENT}"));
        }
    }

    /// The type of the value may follow from its use, although the type of the error depends on it.
    #[test]
    fn value_is_inferred_through_fatal() -> Handled {
        let number: u8 = "7".parse().fatal()?;
        assert_eq!(number, 7);
        Ok(())
    }

    #[test]
    fn quoted_cause_is_not_repeated() {
        #[derive(Debug, thiserror::Error)]
        #[error("order failed: {0}")]
        struct Quoting(#[source] NotSent);

        let failure = Failure::from(Quoting(send().unwrap_err()));
        assert_eq!(failure.to_string(), format!("order failed: {NOT_SENT}"));
    }
}
