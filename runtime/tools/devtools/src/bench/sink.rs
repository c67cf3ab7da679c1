//! The services of the benchmarks: each takes its time for an event, and records the event's age.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tidings::Node;
use tidings::plan::WORKERS_DEFAULT;
use tidings::prelude::{Cx, Failure, Handled, HandlerExt, Plan, Retry, Service};
use tidings_actors::service::ServiceSpec;
use tidings_config::quantity::{parse_duration, show_duration};
use tidings_node::lifecycle::Extensible;
use tidings_types::limits::{
    GROUP_WORKERS_MAX, HANDLER_TIMEOUT_DEFAULT, RETRY_DELAY_MAX, RETRY_DELAY_MIN,
};
use tidings_types::name::GroupName;

use crate::bench::Times;
use crate::bench::sample::Sample;

/// The log filter, which hides the warnings about events that fail on purpose.
pub(super) const LOG_LEVEL: &str = "warn,tidings::worker_context=error";
/// The group of `--stateful`.
pub(super) const COUNTER_GROUP: &str = "bench-counter";
/// Most groups in one benchmark.
const GROUPS_MAX: u64 = 32;
/// A worker whose handler does nothing takes the lock of the tally once for this many events.
const AGES_BUFFERED_MAX: usize = 256;
const HANDLER_TIME_MAX: Duration = Duration::from_secs(600);

/// The behaviour of all handlers. A plan has no arguments, and a process runs one benchmark.
static HANDLERS: OnceLock<Handlers> = OnceLock::new();

/// The services of a benchmark, and the behaviour of their handlers.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Handlers {
    /// Number of services; each handles every event
    #[arg(long = "services", default_value_t = 1, value_name = "N", value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=GROUPS_MAX))]
    pub(super) groups: usize,
    /// Workers per service in each process
    #[arg(long, default_value_t = WORKERS_DEFAULT as u64, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=GROUP_WORKERS_MAX as u64))]
    pub(super) workers: u64,
    /// How long a handler sleeps, to simulate a call to another system
    #[arg(long, default_value = "0s", value_parser = parse_handler_time, value_name = "DURATION")]
    pub(super) handler_time: Duration,
    /// How long a handler sleeps before it fails; defaults to the handler time
    #[arg(long, value_parser = parse_handler_time, value_name = "DURATION")]
    fail_after: Option<Duration>,
    /// Count each key's events in its state, and check the sum
    #[arg(long, conflicts_with_all = ["groups", "handler_time", "fail_after"])]
    pub(super) stateful: bool,
}

impl Handlers {
    /// One group whose handlers do nothing.
    pub(super) const IDLE: Self = Self {
        groups: 1,
        workers: WORKERS_DEFAULT as u64,
        handler_time: Duration::ZERO,
        fail_after: None,
        stateful: false,
    };

    /// One group that counts the events of each key.
    pub(super) const COUNTER: Self = Self { stateful: true, ..Self::IDLE };

    pub(super) const fn is_slow(&self) -> bool {
        !self.handler_time.is_zero()
    }

    fn failure_time(&self) -> Duration {
        self.fail_after.unwrap_or(self.handler_time)
    }

    /// The longest call of a handler.
    pub(super) fn longest_time(&self) -> Duration {
        self.handler_time.max(self.failure_time())
    }

    pub(super) fn group_names(&self) -> Vec<GroupName> {
        if self.stateful {
            return vec![GroupName::new(COUNTER_GROUP).expect("it is valid")];
        }
        let name = |number| GroupName::new(format!("bench-{number}")).expect("it is valid");
        (0..self.groups).map(name).collect()
    }

    /// The flags that give another process the same handlers.
    pub(super) fn flags(&self) -> [String; 4] {
        [
            format!("--services={}", self.groups),
            format!("--workers={}", self.workers),
            format!("--handler-time={}", show_duration(self.handler_time)),
            format!("--fail-after={}", show_duration(self.failure_time())),
        ]
    }
}

fn parse_handler_time(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if time > HANDLER_TIME_MAX {
        return Err(format!("{text} exceeds {}", show_duration(HANDLER_TIME_MAX)));
    }
    Ok(time)
}

/// The measurements of the handlers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Tally {
    /// Age of each event at the start of a handler that succeeded.
    pub(super) ages: Times,
    /// The sum over these handlers.
    handler_time: Duration,
    pub(super) n_failures: u64,
}

impl Tally {
    pub(super) fn add(&mut self, other: &Self) {
        self.ages.add_all(&other.ages);
        self.handler_time += other.handler_time;
        self.n_failures += other.n_failures;
    }

    pub(super) fn mean_handler_time(&self) -> Duration {
        self.handler_time.div_f64(self.ages.n_events().max(1) as f64)
    }
}

/// The tally of all workers of a process.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedTally(Arc<Mutex<Tally>>);

impl SharedTally {
    /// Returns the tally, and starts a new one. Slow handlers record at once, and other handlers at the latest when
    /// their worker stops.
    pub(super) fn take(&self) -> Tally {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Tally> {
        self.0.lock()
    }
}

/// A worker of one of the groups.
pub(super) struct Sink {
    handlers: Handlers,
    tally: SharedTally,
    /// The ages of the events that are not in the tally yet.
    ages: Vec<Duration>,
}

impl Sink {
    fn record(&mut self, handler_time: Duration) {
        let mut tally = self.tally.lock();
        self.ages.drain(..).for_each(|age| tally.ages.add(age));
        tally.handler_time += handler_time;
    }

    pub(super) async fn sample(&mut self, sample: Sample, cx: &mut Cx) -> Handled {
        if Sample::is_failing_key(cx.key()) {
            sleep(self.handlers.failure_time()).await;
            self.tally.lock().n_failures += 1;
            return Err(Failure::retryable("failed on purpose"));
        }
        let age = sample.age();
        let handler_time = sleep(self.handlers.handler_time).await;
        self.ages.push(age);
        if self.handlers.is_slow() || self.ages.len() >= AGES_BUFFERED_MAX {
            self.record(handler_time);
        }
        Ok(())
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.record(Duration::ZERO);
    }
}

/// Returns how long it really took. A timer would take up to a millisecond even for no time.
async fn sleep(time: Duration) -> Duration {
    if time.is_zero() {
        return time;
    }
    let began = Instant::now();
    tokio::time::sleep(time).await;
    began.elapsed()
}

impl Service for Sink {
    /// [`add`] gives each group a name of its own.
    const NAME: &'static str = "bench";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let handlers = handlers();
        // Failing keys must fail for the whole run.
        let retry = Retry::exponential(RETRY_DELAY_MIN..=RETRY_DELAY_MAX).attempts(1_000);
        let timeout = handlers.longest_time() + HANDLER_TIMEOUT_DEFAULT;
        let plan = plan.from_now().workers(handlers.workers as usize);
        plan.on(Self::sample.without_reply().retry(retry).timeout(timeout))
    }
}

/// The handlers of this process, for plans.
pub(super) fn handlers() -> &'static Handlers {
    HANDLERS.get().expect("`constructor` has set it")
}

/// Decides the handlers of this process, and returns the constructor of their workers.
pub(super) fn constructor(handlers: &Handlers, tally: &SharedTally) -> impl Fn() -> Sink + use<> {
    let handlers = *HANDLERS.get_or_init(|| *handlers);
    let tally = tally.clone();
    move || Sink { handlers, tally: tally.clone(), ages: Vec::new() }
}

/// Adds the stateless groups to a node that has no other service.
pub(super) fn add(node: Node, new_sink: impl Fn() -> Sink + Send + Sync + 'static) -> Node {
    node.service(new_sink).extend(move |options| {
        let sink = options.services.pop().expect("the service was just added");
        let named = |group| ServiceSpec { group, ..sink.clone() };
        options.services.extend(handlers().group_names().into_iter().map(named));
        Ok(())
    })
}
