//! A caller's handle to a workflow run: start it, signal it, cancel it, and fetch its result.

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::time::Duration;

use serde::de::DeserializeOwned;
use thiserror::Error;
use tidings_actors::cluster::{CancelRequest, CancelTarget, RunLookupError, RunQuery};
use tidings_api::{RunResultInfo, RunStatus};
use tidings_types::name::GroupName;
use tidings_types::seam::millis;
use tidings_types::workflow::{CALLER_HEADER, RUN_HEADER, token};
use tokio::time::sleep;

use crate::codec::{DecodeError, Json};
use crate::event::Event;
use crate::outgoing::Relabeled;
use crate::publish::cancel::cancel_request;
use crate::publish::{CancelError, Cancelled, PublishError, Published, Publisher};

/// The longest wait of one lookup.
const LOOKUP_WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause between two lookups.
const LOOKUP_PAUSE: Duration = Duration::from_millis(100);

/// A workflow run whose result has the type `T`. Dropping the handle does not affect the run.
///
/// Only the credential that started the run, and the service's operators, can read its status and result.
///
/// It works until a day after the run has finished. To resume in another process, store [`key`](Self::key) and
/// [`id`](Self::id), and call [`Publisher::workflow_run`].
pub struct RunHandle<T> {
    run: RunAddress,
    result: PhantomData<fn() -> T>,
}

#[derive(Clone)]
struct RunAddress {
    publisher: Publisher,
    service: String,
    key: String,
    id: String,
}

/// Why a run was not started, signalled or cancelled, or has no result.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RunError {
    /// The start event's key is empty. Nothing was published.
    #[error("a workflow's start event needs a key")]
    NoKey,
    /// An event with another type or key has recently used the start event's ID. Nothing was published.
    #[error(
        "the ID {id:?} is in use by an event with another type or key; give each run its own ID"
    )]
    IdInUse {
        /// The start event's ID.
        id: String,
    },
    /// The signal's key differs from the run's. Nothing was published.
    #[error("the signal has the key {signal_key:?}, but its run has the key {run_key:?}")]
    WrongKey {
        /// The signal's key.
        signal_key: String,
        /// The run's key.
        run_key: String,
    },
    /// The start event or the signal could not be published.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// The run is unknown, or cannot be read.
    #[error(transparent)]
    Lookup(#[from] RunLookupError),
    /// An instance tried to force a cancellation.
    #[error("only operators can force a cancellation; run `tidings workflow cancel --force`")]
    NeedsOperator,
    /// The run could not be cancelled.
    #[error(transparent)]
    Cancel(#[from] CancelError),
    /// A handler tried to wait for a result.
    #[error(
        "a handler cannot wait for a run, because that could deadlock; ask the workflow with `wf.ask` or `cx.ask`"
    )]
    AwaitedByHandler,
    /// The run is still open. Call [`RunHandle::result`] again to keep waiting.
    #[error("run {id:?} is still {status} after {timeout:?}{}", cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default())]
    Timeout {
        /// The run's ID.
        id: String,
        /// Its latest status.
        status: RunStatus,
        /// How long the caller waited.
        timeout: Duration,
        /// Why it is retrying or paused. Only a node's own publisher, such as a `TestNode`'s, may see this.
        cause: Option<String>,
    },
    /// The run has failed.
    #[error("run {id:?} failed: {message}")]
    Failed {
        /// The run's ID.
        id: String,
        /// The error that ended it.
        message: String,
    },
    /// The run was cancelled.
    #[error("run {id:?} was cancelled")]
    Cancelled {
        /// The run's ID.
        id: String,
    },
    /// The run has completed, but its result does not fit the start event's reply type.
    #[error("the run's result: {0}")]
    Undecodable(#[from] DecodeError),
}

impl Publisher {
    /// Publishes a workflow's start event, and returns a handle once it is stored. It does not wait for `service`.
    ///
    /// Give the event [an ID](Event::with_id) to make the start idempotent: until a day after the run has finished, the
    /// same ID and key refer to that run. IDs must be unique in their topic, not only in their key.
    ///
    /// # Errors
    /// [`RunError::NoKey`], [`RunError::IdInUse`] or [`RunError::Publish`].
    pub async fn start_workflow<E: Event>(
        &self,
        service: &str,
        event: &E,
    ) -> Result<RunHandle<E::Reply>, RunError> {
        let key = event.key().to_string();
        if key.is_empty() {
            return Err(RunError::NoKey);
        }
        // Unlike an event that comes over HTTP, an instance's event does not name its publisher.
        let is_named = event.headers().iter().any(|(name, _)| name == CALLER_HEADER);
        let published = match self.handle.own_credential() {
            Some(caller) if !is_named => {
                let mut headers = event.headers().to_vec();
                headers.push((CALLER_HEADER.to_owned(), caller.to_string()));
                self.submit_erased(&Relabeled { event, headers }).await?.await
            }
            _ => self.publish(event).await,
        };
        match published {
            Ok(published) => Ok(self.workflow_run::<E>(service, key, published.id)),
            Err(PublishError::IdInUse { id }) => Err(RunError::IdInUse { id: id.to_string() }),
            Err(error) => Err(error.into()),
        }
    }

    /// A handle to the run that an event of type `E` has started. This does not check that the run exists.
    pub fn workflow_run<E: Event>(
        &self,
        service: &str,
        key: impl Display,
        id: impl Display,
    ) -> RunHandle<E::Reply> {
        let run = RunAddress {
            publisher: self.clone(),
            service: service.to_owned(),
            key: key.to_string(),
            id: id.to_string(),
        };
        RunHandle { run, result: PhantomData }
    }
}

impl<T: DeserializeOwned> RunHandle<T> {
    /// The run's key.
    pub fn key(&self) -> &str {
        &self.run.key
    }

    /// The run's ID, which is its start event's ID.
    pub fn id(&self) -> &str {
        &self.run.id
    }

    /// Waits up to `timeout` for the run to finish, also across a failover, and returns its result.
    ///
    /// # Errors
    /// [`RunError::Failed`], [`RunError::Cancelled`] or [`RunError::Timeout`], and [`RunError::Lookup`] if the run is
    /// unknown. A handler may only call this with a zero timeout.
    pub async fn result(&self, timeout: Duration) -> Result<T, RunError> {
        Ok(Json::decode(self.run.result(timeout).await?.as_bytes())?)
    }

    /// The run's current status.
    ///
    /// # Errors
    /// [`RunError::Lookup`] if the run is unknown, or no leader answers.
    pub async fn status(&self) -> Result<RunStatus, RunError> {
        Ok(self.run.look_up(Duration::ZERO).await?.status)
    }

    /// Publishes a signal that only this run can receive, even if it is still queued.
    ///
    /// # Errors
    /// [`RunError::WrongKey`] or [`RunError::Publish`].
    pub async fn signal(&self, event: impl Event) -> Result<Published, RunError> {
        let signal_key = event.key().to_string();
        if signal_key != self.run.key {
            return Err(RunError::WrongKey { signal_key, run_key: self.run.key.clone() });
        }
        let event = event.with_header(RUN_HEADER, token(&self.run.id));
        Ok(self.run.publisher.publish(&event).await?)
    }

    /// Requests the run's [cancellation](crate::workflow#cancellation), without waiting for its compensation. The
    /// outcome is `Cancelling`, or `TooLate` for a finished run.
    ///
    /// # Errors
    /// [`RunError::Cancel`] if the run is unknown, or this caller may not cancel it.
    pub async fn cancel(&self) -> Result<Cancelled, RunError> {
        self.run.cancel(false).await
    }

    /// Like [`cancel`](Self::cancel), but ends the run without running its code, so nothing is compensated.
    ///
    /// # Errors
    /// As for `cancel`. Only a node's own publisher has an operator's rights, so an instance gets
    /// [`RunError::NeedsOperator`].
    pub async fn force_cancel(&self) -> Result<Cancelled, RunError> {
        if self.run.publisher.handle.own_credential().is_some() {
            return Err(RunError::NeedsOperator);
        }
        self.run.cancel(true).await
    }
}

impl RunAddress {
    /// The result as JSON.
    async fn result(&self, timeout: Duration) -> Result<String, RunError> {
        if !timeout.is_zero() && self.publisher.is_used_by_handler() {
            return Err(RunError::AwaitedByHandler);
        }
        let deadline = self.publisher.handle.now().saturating_add(timeout);
        let time_left = || deadline.saturating_sub(self.publisher.handle.now());
        let found = loop {
            let found = self.look_up(time_left().min(LOOKUP_WAIT_MAX)).await;
            let is_final = match &found {
                Ok(found) => found.status.is_finished(),
                Err(error) => !matches!(error, RunLookupError::Unavailable { .. }),
            };
            if is_final || time_left().is_zero() {
                break found?;
            }
            sleep(LOOKUP_PAUSE.min(time_left())).await;
        };
        let id = self.id.clone();
        match found.status {
            RunStatus::Completed => {
                Ok(found.result.as_ref().map_or("null", |it| it.get()).to_owned())
            }
            RunStatus::Failed => {
                Err(RunError::Failed { id, message: found.error.unwrap_or_default() })
            }
            RunStatus::Cancelled => Err(RunError::Cancelled { id }),
            status => Err(RunError::Timeout { id, status, timeout, cause: found.error }),
        }
    }

    async fn look_up(&self, wait: Duration) -> Result<RunResultInfo, RunLookupError> {
        let key = self.key.clone();
        let id = self.id.clone();
        let Ok(group) = GroupName::new(&self.service) else {
            return Err(RunLookupError::NotFound { service: self.service.clone(), key, id });
        };
        let query = RunQuery { group, key, id, wait_ms: millis(wait), by: None };
        self.publisher.handle.run_result(query).await
    }

    async fn cancel(&self, is_forced: bool) -> Result<Cancelled, RunError> {
        let target = CancelTarget::Run { key: self.key.clone(), id: self.id.clone() };
        let request = CancelRequest {
            is_forced,
            is_operator: is_forced,
            ..cancel_request(&self.service, target)?
        };
        Ok(self.publisher.handle.cancel(request).await?)
    }
}

impl<T> Clone for RunHandle<T> {
    fn clone(&self) -> Self {
        Self { run: self.run.clone(), result: PhantomData }
    }
}

impl<T> fmt::Debug for RunHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RunAddress { service, key, id, .. } = &self.run;
        f.debug_struct("RunHandle")
            .field("service", service)
            .field("key", key)
            .field("id", id)
            .finish()
    }
}
