//! The context that a workflow's function receives.
//!
//! Its generic methods are compiled again in each user's crate, so they only encode and decode.

mod ask;
mod branches;
mod receive;
mod select;
mod sleep;

use std::fmt;
use std::future::{pending, ready};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_types::workflow::Record;
use uuid::{Builder, Uuid};

use crate::codec::Json;
use crate::codec::renames::{Rename, rewrite};
use crate::event::Event;
use crate::failure::{Failure, Handled};
use crate::step::Step;
use crate::step::run::{Purpose, encode};
use crate::workflow::activation::Activation;
use crate::workflow::once_cx::OnceCx;
use crate::workflow::waits::{Handle, unfit};

pub use ask::Ask;
pub use branches::{Branch, Branches, Winner};
pub use receive::{Either, Receivable, Receive, ReceiveWithin, Signal};
pub use sleep::Sleep;

/// The context of a [workflow](crate::workflow): steps, waits and recorded values.
///
/// Each operation needs a name of 1 to 128 bytes that is unique within the run, such as `format!("charge {month}")`.
pub struct Workflow {
    pub(crate) activation: Activation,
}

impl Workflow {
    /// The run's key.
    pub fn key(&self) -> &str {
        &self.activation.key
    }

    /// The run's ID, which is its start event's ID.
    pub fn run_id(&self) -> &str {
        &self.activation.engine.run().id
    }

    /// Runs a call and records its result, exactly like [`Cx::step`](crate::cx::Cx::step). The idempotency key derives
    /// from the run and `name`.
    ///
    /// # Errors
    /// The step's final failure, or the run's [cancellation](crate::workflow#cancellation).
    #[track_caller]
    pub fn step<'a, T, E, F>(
        &'a self,
        name: impl Into<String>,
        call: impl Fn(String) -> F + Send + 'a,
    ) -> Step<'a, T>
    where
        T: Serialize + DeserializeOwned + Send + 'a,
        E: Into<Failure> + 'a,
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let waits = &self.activation.waits;
        if let Err(reason) = waits.check_running() {
            waits.steps.active.suspend(reason);
        }
        self.activation.host.cx.step(name, call)
    }

    /// Reads or changes the key's state, maps and timers exactly once, and records a result of up to 1 MiB. A replay
    /// returns that result without calling `change`.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # struct Billing;
    /// # impl Stateful for Billing { type State = u64; }
    /// # impl Billing {
    /// # async fn example(wf: &mut Workflow) -> Handled {
    /// let cents = wf.once("price", |cx| Ok(*cx.state::<Self>()?)).await?;
    /// # Ok(())
    /// # }
    /// # }
    /// ```
    ///
    /// The changes commit with the next wait, or at the run's end. Until then a retry calls `change` again on the same
    /// state, so put clocks, random values and external calls in steps instead.
    ///
    /// # Errors
    /// The function never sees an error from `change`. It fails the attempt, and a fatal one pauses the key.
    pub async fn once<T: Serialize + DeserializeOwned>(
        &mut self,
        name: impl Into<String>,
        change: impl FnOnce(&mut OnceCx) -> Handled<T>,
    ) -> Handled<T> {
        let name = name.into();
        let record = self.activation.enter_once(&name).transpose().unwrap_or_else(|| {
            let returned = change(&mut self.activation.host.cx);
            self.activation.finish_once(&name, returned.map(|value| encode(&value)))
        });
        self.leave_once(record).await
    }

    /// Like [`once`](Self::once), with an async closure that can read maps. It cannot run steps.
    ///
    /// # Errors
    /// As for [`once`](Self::once).
    pub async fn once_async<T: Serialize + DeserializeOwned>(
        &mut self,
        name: impl Into<String>,
        change: impl AsyncFnOnce(&mut OnceCx) -> Handled<T>,
    ) -> Handled<T> {
        let name = name.into();
        let record = match self.activation.enter_once(&name).transpose() {
            Some(record) => record,
            None => {
                let returned = change(&mut self.activation.host.cx).await;
                self.activation.finish_once(&name, returned.map(|value| encode(&value)))
            }
        };
        self.leave_once(record).await
    }

    async fn leave_once<T: Serialize + DeserializeOwned>(
        &mut self,
        record: Handled<Record>,
    ) -> Handled<T> {
        let value = record.and_then(|record| {
            let json = record.json().as_bytes();
            if let Some(rename) = Rename::find(json, rewrite::<T>) {
                return Err(unfit(&record.name, &rename.to_string()));
            }
            Json::decode(json).map_err(|error| unfit(&record.name, &error.reason))
        });
        Ok(self.activation.waits.leave(value).await)
    }

    /// Publishes an event exactly once, together with the next wait or the run's end. The limits of
    /// [`Cx::emit`](crate::cx::Cx::emit) apply to all events between two waits.
    pub fn emit<E: Event>(&mut self, name: impl Into<String>, event: E) {
        self.activation.emit(&name.into(), &event);
    }

    /// The cluster's time when the run first came here, in whole milliseconds.
    ///
    /// # Errors
    /// None in practice: a recorded value is a step that is never cancelled, and whose call cannot fail.
    pub async fn now(&self, name: impl Into<String>) -> Handled<SystemTime> {
        let now_ms = self.value(name.into(), |activation| activation.host.now_ms()).await?;
        Ok(SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms))
    }

    /// A recorded random number in `0.0..1.0`. Don't use it for secrets.
    ///
    /// # Errors
    /// As for [`now`](Self::now).
    pub async fn random(&self, name: impl Into<String>) -> Handled<f64> {
        const N_VALUES: u64 = 1 << f64::MANTISSA_DIGITS;
        self.value(name.into(), |_| (random_bits() % N_VALUES) as f64 / N_VALUES as f64).await
    }

    /// A recorded random UUID, version 4. Don't use it for secrets.
    ///
    /// # Errors
    /// As for [`now`](Self::now).
    pub async fn uuid(&self, name: impl Into<String>) -> Handled<Uuid> {
        self.value(name.into(), |_| {
            let bytes = Uuid::from_u64_pair(random_bits(), random_bits()).into_bytes();
            Builder::from_random_bytes(bytes).into_uuid()
        })
        .await
    }

    /// Whether this run takes a deploy's new branch: `false` if it may have passed this place under the old code.
    /// The answer is recorded. See [deploys](crate::workflow#deploys).
    ///
    /// # Errors
    /// As for [`now`](Self::now).
    pub async fn patched(&self, name: impl Into<String>) -> Handled<bool> {
        self.patch(name.into(), Purpose::Patch).await
    }

    /// Replaces [`patched`](Self::patched) once its old branch is deleted. A run that needs that branch pauses. Remove
    /// this call once the runs that began before it have finished.
    ///
    /// # Errors
    /// As for [`now`](Self::now).
    pub async fn deprecate_patch(&self, name: impl Into<String>) -> Handled {
        self.patch(name.into(), Purpose::DeprecatedPatch).await.map(drop)
    }

    /// A patch is a step that gets its answer without a call.
    fn patch(&self, name: String, purpose: Purpose) -> Step<'_, bool> {
        self.step(name, |_| pending::<Handled<bool>>()).with_purpose(purpose)
    }

    fn handle(&self, name: String) -> Handle {
        Handle::new(&self.activation.waits, name)
    }

    fn value<T>(&self, name: String, make: fn(&Activation) -> T) -> Step<'_, T>
    where
        T: Serialize + DeserializeOwned + Send + 'static,
    {
        self.step(name, move |_| ready(Handled::Ok(make(&self.activation))))
            .with_purpose(Purpose::Value)
    }

    /// Restarts the function with a new input and an empty journal: `return wf.continue_as_new(event).await`.
    ///
    /// Use it in endless loops, since each wake replays the whole journal. The run keeps its ID, callers and buffered
    /// signals. Names can be used again, and steps get new idempotency keys. A run that has caught its cancellation
    /// ends as cancelled instead.
    ///
    /// # Errors
    /// It never returns. The key pauses unless `event` has the workflow's start type and the run's key.
    pub async fn continue_as_new<T>(&mut self, event: impl Event) -> Handled<T> {
        let continued = self.activation.continue_as_new(&event);
        match self.activation.waits.leave(continued).await {}
    }

    /// Runs blocking code inside a step, like [`Cx::blocking`](crate::cx::Cx::blocking).
    pub fn blocking<F, T>(&self, call: F) -> impl Future<Output = T> + Send + use<F, T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        self.activation.host.cx.blocking(call)
    }

    /// Reports progress until the next wait, like [`Cx::progress`](crate::cx::Cx::progress).
    pub fn progress(&self, done: u64, total: u64) {
        self.activation.host.cx.progress(done, total);
    }

    /// Describes the current work, like [`Cx::progress_message`](crate::cx::Cx::progress_message).
    pub fn progress_message(&self, text: impl Into<String>) {
        self.activation.host.cx.progress_message(text);
    }
}

/// Each `RandomState` has new keys, which derive from the system's entropy.
fn random_bits() -> u64 {
    RandomState::new().hash_one(0_u8)
}

impl fmt::Debug for Workflow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workflow").field("run_id", &self.run_id()).finish_non_exhaustive()
    }
}
