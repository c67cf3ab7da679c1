//! The steps of a context, and their checks at the end of its call.

use std::panic::Location;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Cx;
use crate::failure::{Failure, Handled};
use crate::step::Step;
use crate::step::call::CallSteps;
use crate::step::replay::Replay;
use crate::step::run::{PlannedStep, StepFn, StepOptions, encode};

impl Cx {
    /// Runs a call and commits its result, unless an earlier attempt at this event already did. Returns the recorded
    /// result, decoded from JSON. See [the rules and more examples](crate::step).
    ///
    /// `call` receives an idempotency key of 32 hex digits, derived from the service, the event and `name`. It can
    /// borrow from the handler, and can fail with any error that `?` accepts. It is an `Fn`, because any change that it
    /// made to the state or to the handler's variables would be missing in a later attempt.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
    /// # struct Order { id: u64, cents: u64 }
    /// # struct Bank;
    /// # impl Bank {
    /// #     async fn charge(&self, _: u64, key: String) -> std::io::Result<String> { Ok(key) }
    /// # }
    /// # async fn example(bank: Bank, order: Order, cx: &mut Cx) -> Handled {
    /// let receipt = cx.step("charge", |key| bank.charge(order.cents, key)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Only the step's [recorded, final failure](crate::step#failures). The runtime retries all other errors.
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
        let call: StepFn<'a> = Box::new(move |key| {
            let called = call(key);
            Box::pin(async move { Ok(encode(&called.await.map_err(Into::<Failure>::into)?)) })
        });
        Step::new(self.plan_step(name.into()), call)
    }

    pub(crate) fn new_steps(&self, replay: Option<Replay>) -> Arc<CallSteps> {
        let driver = Arc::clone(&self.context.driver);
        Arc::new(CallSteps::new(self.step_log.clone(), self.progress_reporter(), driver, replay))
    }

    #[track_caller]
    fn plan_step(&self, name: String) -> PlannedStep<'_> {
        let steps = self.steps.get_or_init(|| self.new_steps(None));
        PlannedStep {
            steps,
            context: &self.context,
            event: &self.metadata,
            is_in_reaction: self.emitted.is_for_dead_letter,
            name,
            place: Location::caller(),
            options: StepOptions::default(),
        }
    }

    /// Lets the steps overrule what the handler returned.
    pub(super) fn check_steps<T>(&self, handled: Handled<T>) -> Handled<T> {
        match self.steps.get() {
            Some(steps) => steps.conclude(handled),
            None => handled,
        }
    }

    /// Reports the recorded steps that a successful handler has not reached.
    pub(crate) fn note_unreached_steps(&self) {
        if !self.metadata.delivery.has_steps() {
            return;
        }
        match self.steps.get().and_then(|steps| steps.unreached()) {
            Some(names) if names.is_empty() => {}
            names => self.step_log.note_unreached(&names.unwrap_or_default()),
        }
    }
}
