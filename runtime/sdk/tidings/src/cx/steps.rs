//! The steps of a context, and their checks at the end of its call.

use std::panic::Location;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Cx;
use crate::failure::{Failure, Handled};
use crate::step::Step;
use crate::step::call::{CallSteps, PlannedStep, StepFn};

impl Cx {
    /// Runs a call and commits its result, unless an earlier attempt of this event has done so. Returns the recorded
    /// result, decoded from JSON. See [the rules and more examples](crate::step).
    ///
    /// `call` gets an idempotency key of 32 hex digits, which derives from the service, the event and `name`. It can
    /// borrow from the handler, and can fail with any error that `?` takes.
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
    /// The failure of the call, or [a broken rule](crate::step#failures).
    #[track_caller]
    pub fn step<'a, T, E, F>(
        &'a self,
        name: impl Into<String>,
        call: impl FnOnce(String) -> F + Send + 'a,
    ) -> Step<'a, T>
    where
        T: Serialize + DeserializeOwned + Send + 'a,
        E: Into<Failure> + 'a,
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let begin = || Box::new(CallSteps::new(self.step_log.clone(), self.progress_reporter()));
        let steps: &CallSteps = self.steps.get_or_init(begin);
        if self.emitted.is_for_dead_letter {
            steps.refuse(Failure::unstorable(
                "a reaction to a dead letter has no steps; let it emit an event that the service handles",
            ));
        }
        let call: StepFn<'a, T> = Box::new(move |key| {
            let called = call(key);
            Box::pin(async move { called.await.map_err(Into::<Failure>::into) })
        });
        Step::new(PlannedStep {
            steps,
            context: &self.context,
            event: &self.metadata,
            name: name.into(),
            place: Location::caller(),
            input_hash: Ok(None),
            call,
        })
    }

    /// Fails if a step has broken a rule or was refused, whatever the handler has returned.
    pub(super) fn check_steps(&self) -> Handled {
        self.steps.get().map_or(Ok(()), |steps| steps.check_end())
    }

    /// Reports the recorded steps that a successful handler has not reached.
    pub(super) fn note_unreached_steps(&self) {
        if !self.metadata.delivery.has_steps() {
            return;
        }
        match self.steps.get().and_then(|steps| steps.unreached()) {
            Some(names) if names.is_empty() => {}
            names => self.step_log.note_unreached(&names.unwrap_or_default()),
        }
    }
}
