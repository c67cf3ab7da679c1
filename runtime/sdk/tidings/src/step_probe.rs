//! The means by which a test watches the steps of its services, makes them fail, and crashes their handlers.

#![cfg_attr(not(feature = "testkit"), allow(dead_code, unreachable_pub))]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tidings_actors::delivery::handler_panic::simulate_crash;
use tidings_types::seam::millis;
use tidings_types::step::{Step, StepResult};

use crate::failure::{Failure, FailureAction, Handled};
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
    /// The recorded result, or the text of the recorded failure; `None` if the step is not finished.
    pub result: Option<Result<Value, String>>,
}

/// The steps of all services of a test.
#[derive(Debug, Default)]
pub(crate) struct StepProbe {
    steps: Mutex<Vec<TestStep>>,
    must_crash: AtomicBool,
    faults: Mutex<Vec<Fault>>,
    /// The events whose workflow activation has crashed before its ack.
    crashed: Mutex<BTreeSet<String>>,
}

/// Makes the calls of a named step fail in a test, instead of running. By default the error is an ordinary one.
#[derive(Debug)]
#[must_use = "nothing fails until you call `times` or `during`"]
pub struct FailStep<'a> {
    probe: &'a StepProbe,
    name: String,
    action: FailureAction,
}

#[derive(Debug)]
struct Fault {
    name: String,
    action: FailureAction,
    extent: Extent,
}

#[derive(Debug)]
enum Extent {
    Calls { n_left: u32 },
    Period { length: Duration, since_ms: Option<u64> },
}

impl FailStep<'_> {
    /// Fails with a [fatal](Failure::fatal) error, which is final.
    pub fn fatal(self) -> Self {
        Self { action: FailureAction::Fatal, ..self }
    }

    /// Fails as if the called system were [unavailable](Failure::unavailable).
    pub fn unavailable(self) -> Self {
        Self { action: FailureAction::Unavailable, ..self }
    }

    /// Fails the next `n_calls` calls, over all services and events.
    pub fn times(self, n_calls: u32) {
        self.install(Extent::Calls { n_left: n_calls });
    }

    /// Fails all calls for this period of virtual time, which starts at the next call.
    pub fn during(self, period: Duration) {
        self.install(Extent::Period { length: period, since_ms: None });
    }

    fn install(self, extent: Extent) {
        let Self { probe, name, action } = self;
        let mut faults = probe.faults.lock();
        faults.retain(|fault| fault.name != name);
        faults.push(Fault { name, action, extent });
    }
}

impl StepProbe {
    pub(crate) fn fail_step(&self, name: &str) -> FailStep<'_> {
        FailStep { probe: self, name: name.to_owned(), action: FailureAction::Retry }
    }

    /// Fails if the test wants this call to fail.
    pub(crate) fn inject_failure(&self, name: &str, now_ms: u64) -> Handled {
        let mut faults = self.faults.lock();
        let Some(fault) = faults.iter_mut().find(|fault| fault.name == name) else { return Ok(()) };
        match &mut fault.extent {
            Extent::Calls { n_left: 0 } => return Ok(()),
            Extent::Calls { n_left } => *n_left -= 1,
            Extent::Period { length, since_ms } => {
                if now_ms.saturating_sub(*since_ms.get_or_insert(now_ms)) >= millis(*length) {
                    return Ok(());
                }
            }
        }
        Err(Failure::from(format!("the test fails the step {name:?}")).with_action(fault.action))
    }

    pub(crate) fn crash_after_each_step(&self) {
        self.must_crash.store(true, Ordering::Relaxed);
    }

    pub(crate) fn must_crash(&self) -> bool {
        self.must_crash.load(Ordering::Relaxed)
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

    /// If the test wants crashes, loses the first ack of each workflow activation.
    pub(crate) fn activation_ended(&self, service: &str, event: &Metadata) {
        let place = format!("{}@{} in {service}", event.topic(), event.offset());
        if self.must_crash.load(Ordering::Relaxed) && self.crashed.lock().insert(place.clone()) {
            simulate_crash(format!("the test crashes the workflow before it acks {place}"));
        }
    }

    /// Notes a finished record. It does not return if the test wants a crash.
    pub(crate) fn recorded(&self, service: &str, event: &Metadata, record: &Step) {
        let result = match &record.result {
            StepResult::Value(json) => Ok(serde_json::from_slice(json).unwrap_or_default()),
            failed => Err(failed.error().unwrap_or_default().to_owned()),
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
