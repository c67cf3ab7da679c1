//! A handler that panics on one event in a thousand.
//!
//! All other events must be handled in order per key. The poison events must become dead letters,
//! and a redrive after the fix must deliver them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use serde_json::Value;
use tidings::prelude::*;
use tidings_client::Connection;

use crate::args::Args;
use crate::node::Process;
use crate::service_node::{self, Journal};
use crate::{Failed, Item};

const KEYS: u64 = 50;
/// One event in this many is poison.
const POISON_EACH: u64 = 1_000;
const ATTEMPTS: u32 = 3;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "doses", type = "dose.given.v1", key = key)]
struct DoseGiven {
    key: String,
    number: u64,
}

const fn is_poison(number: u64) -> bool {
    number % POISON_EACH == POISON_EACH / 2
}

struct Drinker {
    journal: Journal,
    is_fixed: bool,
}

impl Service for Drinker {
    const GROUP: &'static str = "drinkers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(10.millis()..=50.millis()).attempts(ATTEMPTS);
        plan.workers(4).on(Self::dose_given).retry(retry)
    }
}

impl Drinker {
    async fn dose_given(&mut self, dose: DoseGiven, _: &mut Cx) -> Handled {
        assert!(self.is_fixed || !is_poison(dose.number), "poison {}", dose.number);
        self.journal.add(format_args!("{} {}", dose.key, dose.number))?;
        Ok(())
    }
}

/// The node under test: this program with the handler above.
pub(crate) fn node(args: &Args) -> ExitCode {
    let (journal, is_fixed) = (Journal::open(args, "journal"), args.is_fixed);
    let new = move || Drinker { journal: journal.clone(), is_fixed };
    service_node::run(args, |config| Node::with(config).service(new))
}

pub(crate) async fn run(binary: PathBuf, events: u64) -> Result<Item, Failed> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let this = std::env::current_exe()?;
    let mut node = Process::new(&this, &["poison-node"], &data)?;
    node.start()?;
    node.ready().await?;
    publish(node.port, events).await?;
    node.settled().await?;

    let handled = journal(&data)?;
    let n_poison = (0..events).filter(|&n| is_poison(n)).count();
    let all: Vec<u64> = handled.values().flatten().copied().collect();
    let n_handled = all.len();
    let wanted: Vec<u64> = (0..events).filter(|&n| !is_poison(n)).collect();
    let mut unique = all.clone();
    unique.sort_unstable();
    unique.dedup();
    let in_order = handled.values().all(|numbers| first_times(numbers).is_sorted());
    let dead_letters: Value =
        Connection::local(node.port).get("/v1/groups/drinkers/dead").await?.json()?;
    let dead_letters = dead_letters["dead_letters"].as_array().cloned().unwrap_or_default();
    let kept = dead_letters.iter().filter(|dead_letter| {
        let has_reason =
            dead_letter["message"].as_str().is_some_and(|text| text.contains("poison"));
        let payload = dead_letter["event"]["data"]["number"].as_u64();
        has_reason && dead_letter["attempts"] == ATTEMPTS && payload.is_some_and(is_poison)
    });
    let n_kept = kept.count();

    // The fix: the same node with a handler that accepts all events.
    let status = node.terminate().await?;
    let mut fixed = Process::new(&this, &["poison-node", "--fixed"], &data)?;
    fixed.start()?;
    fixed.ready().await?;
    let server = format!("http://127.0.0.1:{}", fixed.port);
    let redrive = Command::new(&binary)
        .args(["dead", "redrive", "drinkers", "--all", "--server", &server, "-o", "json"])
        .output()?;
    fixed.settled().await?;
    let delivered = journal(&data)?.values().flatten().filter(|&&n| is_poison(n)).count();
    fixed.terminate().await?;

    // A panic returns the events that had not started, and finished events are reported: no
    // duplicates.
    let n_repeated = n_handled - unique.len();
    let holds = unique == wanted
        && n_repeated == 0
        && in_order
        && (dead_letters.len(), n_kept, delivered) == (n_poison, n_poison, n_poison)
        && status.success()
        && redrive.status.success();
    let line = format!(
        "events={events} poison={n_poison} handled={n_handled} missing={} repeated={n_repeated} in_order={in_order} \
         dead_letters={} with_payload_and_reason={n_kept} delivered_after_redrive={delivered} \
         redrive={}",
        wanted.len() - unique.len(),
        dead_letters.len(),
        redrive.status,
    );
    Ok(Item { line, holds })
}

async fn publish(port: u16, events: u64) -> Result<(), Failed> {
    let mut client = Connection::local(port);
    let numbers: Vec<u64> = (0..events).collect();
    for chunk in numbers.chunks(500) {
        let line = |n: &u64| {
            let key = format!("key-{}", n % KEYS);
            let data = serde_json::json!({ "key": key, "number": n });
            serde_json::json!({ "type": "dose.given.v1", "key": key, "data": data }).to_string()
        };
        service_node::publish(&mut client, "doses", chunk.iter().map(line)).await?;
    }
    Ok(())
}

fn journal(data: &std::path::Path) -> Result<BTreeMap<String, Vec<u64>>, Failed> {
    let mut handled: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for line in std::fs::read_to_string(data.with_extension("journal"))?.lines() {
        let (key, number) = line.split_once(' ').ok_or("a line of the journal has no space")?;
        handled.entry(key.to_owned()).or_default().push(number.parse()?);
    }
    Ok(handled)
}

/// Without duplicates: a redelivered event does not count as out of order.
fn first_times(numbers: &[u64]) -> Vec<u64> {
    let mut seen = std::collections::BTreeSet::new();
    numbers.iter().copied().filter(|number| seen.insert(*number)).collect()
}
