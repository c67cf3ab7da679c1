//! The services of a run: one needs a database, one fails on purpose, one is slow.

use std::fmt::Display;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};

use tidings::Event;
use tidings::codec::{DecodeError, EncodeError};
use tidings::cx::Cx;
use tidings::failure::{Failure, Handled};
use tidings::handler::HandlerExt;
use tidings::node::Node;
use tidings::plan::Plan;
use tidings::retry::Retry;
use tidings::service::Service;
use tidings::units::Units;

use crate::harness::database::{Database, Health};
use crate::harness::handler_script::{ATTEMPTS_MAX, HandlerScript, ScriptedOutcome};
use crate::harness::key_class::KeyClass;
use crate::harness::payload::is_whole;
use crate::harness::workload::{KIND, TOPIC, number_of};

/// The groups of the services.
pub const GROUPS: [&str; 3] = [Plain::NAME, Flaky::NAME, Slow::NAME];

/// The group that fails only while its database does.
pub(super) const DEPENDENT_GROUP: &str = Plain::NAME;
/// The number of events per crash. While the database is down, one event in this many crashes its worker, which then
/// has to connect again.
const CRASH_EVERY: u64 = 8;

/// The number of workers of the slow group. A plan has no arguments, and a process runs one node.
static N_SLOW_WORKERS: AtomicUsize = AtomicUsize::new(0);

/// Adds the services to a node. The slow one gets this many workers.
pub fn add_to(
    node: Node,
    script: HandlerScript,
    n_slow_workers: usize,
    database: Database,
) -> Node {
    N_SLOW_WORKERS.store(n_slow_workers, Ordering::Relaxed);
    node.service_with(move |_| Plain::connect(database.clone()))
        .service(move || Flaky(script))
        .service(move || Slow(script))
}

/// An event of the run. Its number is in its id.
struct Probe;

impl Event for Probe {
    type Reply = ();

    const TOPIC: &'static str = TOPIC;
    const TYPE: &'static str = KIND;

    fn key(&self) -> impl Display {
        ""
    }

    fn encode(&self, _: &mut Vec<u8>) -> Result<(), EncodeError> {
        Err(EncodeError::new("events of the run come over HTTP"))
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        // Not an error that a service could handle: the run must fail.
        assert!(is_whole(payload), "a handler got a corrupted event");
        Ok(Self)
    }
}

fn number(cx: &Cx) -> u64 {
    number_of(cx.event_id()).unwrap_or(u64::MAX)
}

struct Plain(Database);

struct Flaky(HandlerScript);

struct Slow(HandlerScript);

fn retry() -> Retry {
    Retry::exponential(20.millis()..=200.millis()).attempts(ATTEMPTS_MAX)
}

impl Service for Plain {
    const NAME: &'static str = "verify-plain";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        // These attempts are used up long before a fault of the database ends.
        let retry = Retry::exponential(200.millis()..=400.millis()).attempts(ATTEMPTS_MAX);
        plan.workers(4).on(Self::probe.retry(retry))
    }
}

impl Service for Flaky {
    const NAME: &'static str = "verify-flaky";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::probe.retry(retry()))
    }
}

impl Service for Slow {
    const NAME: &'static str = "verify-slow";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(N_SLOW_WORKERS.load(Ordering::Relaxed)).on(Self::probe.retry(retry()))
    }
}

impl Plain {
    async fn connect(database: Database) -> Result<Self, Failure> {
        match database.health() {
            Health::Down => Err(Failure::retryable("the database is down on purpose")),
            Health::Up | Health::Slow | Health::Refusing => Ok(Self(database)),
        }
    }

    async fn probe(&mut self, _: Probe, cx: &mut Cx) -> Handled {
        match self.0.health() {
            Health::Up => Ok(()),
            Health::Slow => {
                tokio::time::sleep(100.millis()).await;
                Ok(())
            }
            Health::Down if number(cx).is_multiple_of(CRASH_EVERY) => {
                resume_unwind(Box::new("lost its connection on purpose"))
            }
            Health::Down | Health::Refusing => {
                Err(Failure::retryable("the database fails on purpose"))
            }
        }
    }
}

impl Flaky {
    async fn probe(&mut self, _: Probe, cx: &mut Cx) -> Handled {
        match self.0.flaky(number(cx), KeyClass::of(cx.key()), cx.attempt()) {
            ScriptedOutcome::Done => Ok(()),
            ScriptedOutcome::Again => Err(Failure::retryable("failed on purpose")),
            ScriptedOutcome::Wait => Err(Failure::retryable_in(10.millis(), "waits on purpose")),
            ScriptedOutcome::Fatal => Err(Failure::fatal("given up on purpose")),
            // Bypasses the panic hook, because intentional panics should not fill the log.
            ScriptedOutcome::Panic => resume_unwind(Box::new("panicked on purpose")),
        }
    }
}

impl Slow {
    async fn probe(&mut self, _: Probe, cx: &mut Cx) -> Handled {
        if let Some(time) = self.0.slow(number(cx), KeyClass::of(cx.key())) {
            tokio::time::sleep(time).await;
        }
        Ok(())
    }
}
