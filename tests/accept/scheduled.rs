//! Events that are published later must come, and not before their time, although the node is killed.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::json;
use tidings::prelude::*;
use tidings_client::Connection;
use tidings_types::seam::{Rng, SplitMix};
use tokio::time::sleep;

use crate::args::Args;
use crate::node::Process;
use crate::service_node::{self, Journal};
use crate::{Failed, Item};

const N_EVENTS: u64 = 10_000;
const DELAY_MAX: Duration = Duration::from_secs(60);
const N_KILLS: u64 = 5;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "reminders", type = "reminder.due.v1", key = number)]
struct ReminderDue {
    number: u64,
}

struct Reminders {
    /// Number of each event, and by how many milliseconds it was late.
    journal: Journal,
}

impl Service for Reminders {
    const GROUP: &'static str = "reminders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::reminder_due)
    }
}

impl Reminders {
    async fn reminder_due(&mut self, reminder: ReminderDue, cx: &mut Cx) -> Handled {
        let late_ms = match cx.now().duration_since(cx.time()) {
            Ok(late) => late.as_millis().to_string(),
            Err(early) => format!("-{}", early.duration().as_millis()),
        };
        self.journal.add(format!("{} {late_ms}", reminder.number))?;
        Ok(())
    }
}

/// The node under test: this program with the handler above.
pub(crate) fn node(args: &Args) -> ExitCode {
    let journal = Journal::open(args, "journal");
    let reminders = move || Reminders { journal: journal.clone() };
    service_node::run(args, |config| Node::with(config).service(reminders))
}

/// For each event that was handled, by how much it was late the first time.
fn lateness(node: &Process) -> Result<BTreeMap<u64, i64>, Failed> {
    let journal = std::fs::read_to_string(node.data.with_extension("journal"))?;
    let mut first = BTreeMap::new();
    for line in journal.lines() {
        let (number, late_ms) = line.split_once(' ').ok_or("a line has two numbers")?;
        first.entry(number.parse()?).or_insert(late_ms.parse()?);
    }
    Ok(first)
}

pub(crate) async fn scheduled() -> Result<Item, Failed> {
    let folder = tempfile::tempdir()?;
    let this = std::env::current_exe()?;
    let mut node = Process::new(&this, &["scheduled-node"], &folder.path().join("data"))?;
    node.start()?;
    node.ready().await?;
    let mut rng = SplitMix::new(7);
    let mut client = Connection::local(node.port);
    let numbers: Vec<u64> = (0..N_EVENTS).collect();
    let began = Instant::now();
    for chunk in numbers.chunks(500) {
        let lines = chunk.iter().map(|&number| {
            let delay = format!("{}ms", rng.below(DELAY_MAX.as_millis() as u64));
            let data = json!(ReminderDue { number });
            json!({ "type": "reminder.due.v1", "deliver_at": delay, "data": data }).to_string()
        });
        service_node::publish(&mut client, "reminders", lines).await?;
    }
    let mut kills: Vec<_> = (0..N_KILLS).map(|_| 1 + rng.below(DELAY_MAX.as_secs() - 2)).collect();
    kills.sort_unstable();
    for at in kills {
        sleep((began + Duration::from_secs(at)).saturating_duration_since(Instant::now())).await;
        node.kill()?;
        node.start()?;
        node.ready().await?;
    }
    while lateness(&node)?.len() < numbers.len() && began.elapsed() < DELAY_MAX * 3 / 2 {
        sleep(Duration::from_millis(100)).await;
    }
    node.settled().await?;
    let handled = lateness(&node)?;
    node.terminate().await?;

    let n_early = handled.values().filter(|late_ms| **late_ms < 0).count();
    let mut late_ms: Vec<_> = handled.values().copied().collect();
    late_ms.sort_unstable();
    let percentile = |percent: usize| late_ms.get(late_ms.len() * percent / 100).or(late_ms.last());
    let [p50, p99, most] =
        [50, 99, 100].map(|percent| percentile(percent).copied().unwrap_or_default());
    let line = format!(
        "{N_EVENTS} events with delays up to {DELAY_MAX:?} and {N_KILLS} kills: {} handled, \
         {n_early} early; late by {p50} ms (median), {p99} ms (p99), {most} ms (most)",
        handled.len()
    );
    Ok(Item { line, holds: handled.len() == numbers.len() && n_early == 0 })
}
