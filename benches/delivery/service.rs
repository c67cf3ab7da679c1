//! The service in the nodes: each event describes how to handle it, and handlers keep a journal.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tidings::prelude::*;
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_benches::Result;

pub(crate) const GROUP: &str = "work";
/// Events per second that version `limited` allows each tenant.
pub(crate) const TENANT_RATE: u32 = 20;
/// While a file of this name is in the directory of the cluster, jobs with `fails` fail.
pub(crate) const OUTAGE: &str = "outage";
/// All nodes append a line to this file for each success.
const JOURNAL: &str = "journal";

/// The payload of all event types.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) key: String,
    /// Distinguishes the jobs of a key.
    pub(crate) number: u64,
    pub(crate) sleep_ms: u64,
    pub(crate) fails: bool,
    pub(crate) padding: String,
}

impl Job {
    pub(crate) fn new(key: impl Display, sleep_ms: u64) -> Self {
        Self { key: key.to_string(), sleep_ms, ..Self::default() }
    }
}

macro_rules! event_type {
    ($(#[$doc:meta])* $name:ident, $handler:ident, $topic:tt, $kind:tt) => {
        $(#[$doc])*
        #[derive(Event, Serialize, Deserialize)]
        #[event(topic = $topic, type = $kind, key = key)]
        pub(crate) struct $name {
            key: String,
            number: u64,
            sleep_ms: u64,
            fails: bool,
        }

        impl<const VERSION: u8> Worker<VERSION> {
            async fn $handler(&mut self, job: $name, _: &mut Cx) -> Handled {
                self.work(&job.key, job.number, job.sleep_ms, job.fails).await
            }
        }
    };
}

event_type!(
    /// Every version handles this event.
    Ordered, ordered, "orders", "order.placed.v1"
);
event_type!(
    /// A type that version `new` adds to the same topic.
    Refunded, refunded, "orders", "order.refunded.v1"
);
event_type!(
    /// A type on a topic that version `new` adds.
    Shipped, shipped, "parcels", "parcel.shipped.v1"
);

const OLD: u8 = 0;
const NEW: u8 = 1;
const LIMITED: u8 = 2;

struct Worker<const VERSION: u8>(Arc<File>);

impl<const VERSION: u8> Service for Worker<VERSION> {
    const NAME: &'static str = GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(100.millis()..=2.secs()).attempts(1_000);
        let plan = plan.workers(8).on(Self::ordered.retry(retry));
        match VERSION {
            NEW => plan.on(Self::refunded).on(Self::shipped),
            LIMITED => plan.limit_per_key_prefix(':', Limit::per_second(TENANT_RATE)),
            _ => plan,
        }
    }
}

impl<const VERSION: u8> Worker<VERSION> {
    async fn work(&self, key: &str, number: u64, sleep_ms: u64, fails: bool) -> Handled {
        let start_us = now_us();
        if sleep_ms > 0 {
            tokio::time::sleep(Duration::from_millis(sleep_ms)).await;
        }
        if fails && Path::new(OUTAGE).exists() {
            return Err(Failure::retryable("failed on purpose"));
        }
        let success = Success { key: key.to_owned(), number, start_us, end_us: now_us() };
        // One write, so that lines of different processes do not mix.
        Ok((&*self.0).write_all((serde_json::to_string(&success)? + "\n").as_bytes())?)
    }
}

/// Runs a node in the directory of its cluster. The versions are `old`, `new`, `limited`, and `none`
/// without the service.
pub(crate) async fn run_node(version: &str) -> Result<()> {
    let journal = Arc::new(File::options().create(true).append(true).open(JOURNAL)?);
    let node = Node::from_env()?;
    let node = match version {
        "old" => node.service(move || Worker::<OLD>(Arc::clone(&journal))),
        "new" => node.service(move || Worker::<NEW>(Arc::clone(&journal))),
        "limited" => node.service(move || Worker::<LIMITED>(Arc::clone(&journal))),
        "none" => node,
        _ => return Err(format!("the service has no version {version}").into()),
    };
    Ok(node.run().await?)
}

/// A handler that succeeded. All processes share the clock of its times.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Success {
    pub(crate) key: String,
    pub(crate) number: u64,
    pub(crate) start_us: u64,
    pub(crate) end_us: u64,
}

/// The successes of all nodes so far, in the order in which they ended.
pub(crate) fn read_journal(dir: &Path) -> Result<Vec<Success>> {
    let text = fs::read_to_string(dir.join(JOURNAL))?;
    let whole_lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    Ok(whole_lines.map(serde_json::from_str).collect::<Result<_, _>>()?)
}
