//! The means by which a test watches the steps of its services, and crashes their handlers.

#![cfg_attr(not(feature = "testkit"), allow(dead_code, unreachable_pub))]

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde_json::Value;
use tidings_actors::delivery::handler_panic::simulate_crash;
use tidings_types::step::{Step, StepResult};

use crate::metadata::Metadata;

/// A step of one event whose call has run in a test.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TestStep {
    /// The name of the service.
    pub service: String,
    /// The topic of the event whose handler has the step.
    pub topic: String,
    /// The id of that event.
    pub event_id: String,
    /// The name that the handler has given the step.
    pub name: String,
    /// How often its call has started. An attempt that gets the recorded result does not count.
    pub n_calls: u32,
    /// The recorded result, or the text of the recorded failure; `None` if nothing was recorded.
    pub result: Option<Result<Value, String>>,
}

/// The steps of all services of a test.
#[derive(Debug, Default)]
pub(crate) struct StepProbe {
    steps: Mutex<Vec<TestStep>>,
    must_crash: AtomicBool,
}

impl StepProbe {
    pub(crate) fn crash_after_each_step(&self) {
        self.must_crash.store(true, Ordering::Relaxed);
    }

    pub(crate) fn steps(&self) -> Vec<TestStep> {
        self.steps.lock().clone()
    }

    pub(crate) fn n_calls(&self, name: &str) -> u32 {
        self.steps.lock().iter().filter(|step| step.name == name).map(|step| step.n_calls).sum()
    }

    pub(crate) fn called(&self, service: &str, event: &Metadata, name: &str) {
        let mut steps = self.steps.lock();
        match steps.iter_mut().rfind(|step| step.is(service, event, name)) {
            Some(step) => step.n_calls += 1,
            None => steps.push(TestStep {
                service: service.to_owned(),
                topic: event.topic().to_owned(),
                event_id: event.event_id().to_owned(),
                name: name.to_owned(),
                n_calls: 1,
                result: None,
            }),
        }
    }

    /// Notes a record. It does not return if the test wants a crash.
    pub(crate) fn recorded(&self, service: &str, event: &Metadata, record: &Step) {
        let result = match &record.result {
            StepResult::Value(json) => Ok(serde_json::from_slice(json).unwrap_or_default()),
            StepResult::Failed(text) => Err(text.clone()),
        };
        if let Some(step) =
            self.steps.lock().iter_mut().rfind(|it| it.is(service, event, &record.name))
        {
            step.result = Some(result);
        }
        if self.must_crash.load(Ordering::Relaxed) {
            simulate_crash(format!(
                "the test crashes the handler after the step {:?}",
                record.name
            ));
        }
    }
}

impl TestStep {
    fn is(&self, service: &str, event: &Metadata, name: &str) -> bool {
        self.name == name
            && self.event_id == event.event_id()
            && self.topic == event.topic()
            && self.service == service
    }
}
