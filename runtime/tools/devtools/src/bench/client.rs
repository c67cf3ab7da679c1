//! `tidings bench client`: the instances that `benches/peers/kafka.py` runs beside their twins in Java.
//!
//! A client prints `ready`, answers each line of its standard input with one line, and ends with that input. All times
//! are microseconds of the monotonic clock, which the processes of a machine share.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, mem};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings::Event;
use tidings::prelude::{Cx, Handled, Node, Plan, Publisher, Service, Stateful};
use tidings_actors::telemetry::handler_journal::now_us;
use tidings_command::error::CliError;
use tidings_command::process;
use tidings_types::seam::{Rng, SplitMix};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::bench::commits::failed;
use crate::bench::load::refused;
use crate::bench::sink::LOG_LEVEL;

const N_KEYS: u64 = 100_000;
/// The most publishes that wait for their acknowledgement.
const OUTSTANDING_MAX: usize = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The cluster and the credential come from variables, as for any instance.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    role: Role,
}

#[derive(Debug, clap::Subcommand)]
enum Role {
    /// For each line `EVENTS RATE`, publish orders and print when that began; rate 0 is no limit
    Publish {
        /// File with one order in JSON on each line
        orders: PathBuf,
    },
    /// For each line `EVENTS`, wait for that many orders in all, and print their times
    ReadFirst,
    /// Do the same in a second service
    ReadSecond,
    /// Count the orders of each key, and emit each new count
    Count,
    /// For each line `EVENTS`, wait for that many counts in all, and print their times and sum
    ReadCounts,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "bench.placed.v1", key = key)]
struct Placed {
    number: u64,
    sent_us: u64,
    key: u64,
    order: Box<RawValue>,
}

/// The count of a key after the order with this number.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "counts", type = "bench.counted.v1", key = key)]
struct Counted {
    number: u64,
    sent_us: u64,
    key: u64,
    count: u64,
}

pub(crate) fn run(args: Args) -> Result<(), CliError> {
    let loaded = tidings_config::load(tidings_config::load::Options::default())?;
    process::start_logging(&loaded, LOG_LEVEL)?;
    process::run(async {
        let node = Node::with(loaded.config);
        let meter = SharedMeter::default();
        let shared = meter.clone();
        let node = match args.role {
            Role::Publish { .. } => node,
            Role::ReadFirst => node.service(move || OrderReader::<1>(shared.clone())),
            Role::ReadSecond => node.service(move || OrderReader::<2>(shared.clone())),
            Role::Count => node.service(|| Counter),
            Role::ReadCounts => node.service(move || CountReader(shared.clone())),
        };
        let instance = node.start().await.map_err(process::not_started)?;
        while !instance.is_ready() {
            sleep(POLL_INTERVAL).await;
        }
        writeln!(io::stdout(), "ready")?;
        match &args.role {
            Role::Publish { orders } => publish(&instance.publisher(), orders).await,
            _ => report(&meter).await,
        }
    })
}

/// The numbers in the next line of the standard input, or `None` at its end.
async fn next_numbers<const N: usize>() -> Result<Option<[u64; N]>, CliError> {
    let line = spawn_blocking(|| io::stdin().lines().next().transpose()).await;
    let Some(line) = line.expect("reading a line does not panic")? else { return Ok(None) };
    let numbers: Vec<u64> = line.split(' ').map_while(|word| word.parse().ok()).collect();
    numbers.try_into().map(Some).map_err(|_| failed(format!("expected {N} numbers: {line}")))
}

async fn publish(publisher: &Publisher, path: &Path) -> Result<(), CliError> {
    let unreadable = |reason: String| CliError::File { path: path.to_owned(), reason };
    let text = fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
    let orders: Result<Vec<Box<RawValue>>, _> = text.lines().map(serde_json::from_str).collect();
    let orders = orders.map_err(|error| unreadable(error.to_string()))?;
    let mut numbered = (0..).zip(orders.iter().cycle());
    let mut rng = SplitMix::new(0);
    while let Some([n_events, rate]) = next_numbers::<2>().await? {
        let began_us = now_us();
        let mut receipts = VecDeque::new();
        for (idx, (number, order)) in (0..n_events).zip(&mut numbered) {
            // A paced event counts from the time when it is due, so a stall cannot hide its own delay.
            let due_us = (idx * 1_000_000).checked_div(rate).map(|after_us| began_us + after_us);
            let sent_us = due_us.unwrap_or_else(now_us);
            if let Some(early_us) = due_us.and_then(|due_us| due_us.checked_sub(now_us())) {
                sleep(Duration::from_micros(early_us)).await;
            }
            let placed = Placed { number, sent_us, key: rng.below(N_KEYS), order: order.clone() };
            receipts.push_back(publisher.submit(&placed).await.map_err(refused)?);
            if receipts.len() > OUTSTANDING_MAX {
                receipts.pop_front().expect("it is not empty").await.map_err(refused)?;
            }
        }
        for receipt in receipts {
            receipt.await.map_err(refused)?;
        }
        writeln!(io::stdout(), "{began_us}")?;
    }
    Ok(())
}

/// Prints the time of the last event, the p99 and the longest latency since the last report, and the sum of the counts.
async fn report(meter: &SharedMeter) -> Result<(), CliError> {
    while let Some([n_events]) = next_numbers::<1>().await? {
        while meter.lock().n_received < n_events {
            sleep(POLL_INTERVAL).await;
        }
        let mut meter = meter.lock();
        let mut latencies_us = mem::take(&mut meter.latencies_us);
        latencies_us.sort_unstable();
        let p99_us = latencies_us.get(latencies_us.len() * 99 / 100).unwrap_or(&0);
        let longest_us = latencies_us.last().unwrap_or(&0);
        let sum: u64 = meter.counts.values().sum();
        writeln!(io::stdout(), "{} {p99_us} {longest_us} {sum}", meter.last_us)?;
    }
    Ok(())
}

/// The events that a reader has received. A redelivered event counts once.
#[derive(Default)]
struct Meter {
    /// One bit for each number that has arrived, as in the Java twin.
    received: Vec<u64>,
    n_received: u64,
    last_us: u64,
    latencies_us: Vec<u64>,
    /// The highest count of each key.
    counts: HashMap<u64, u64>,
}

impl Meter {
    fn receive(&mut self, number: u64, sent_us: u64) {
        let word_idx = (number / 64) as usize;
        let bit = 1 << (number % 64);
        self.received.resize(self.received.len().max(word_idx + 1), 0);
        let word = self.received.get_mut(word_idx).expect("it was just added");
        if *word & bit != 0 {
            return;
        }
        *word |= bit;
        self.n_received += 1;
        self.last_us = now_us();
        self.latencies_us.push(self.last_us.saturating_sub(sent_us));
    }
}

#[derive(Clone, Default)]
struct SharedMeter(Arc<Mutex<Meter>>);

impl SharedMeter {
    fn lock(&self) -> MutexGuard<'_, Meter> {
        self.0.lock()
    }
}

struct OrderReader<const NUMBER: u8>(SharedMeter);

impl<const NUMBER: u8> Service for OrderReader<NUMBER> {
    const NAME: &'static str = if NUMBER == 1 { "read-first" } else { "read-second" };

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
    }
}

impl<const NUMBER: u8> OrderReader<NUMBER> {
    async fn placed(&mut self, placed: Placed, _: &mut Cx) -> Handled {
        self.0.lock().receive(placed.number, placed.sent_us);
        Ok(())
    }
}

struct Counter;

impl Service for Counter {
    const NAME: &'static str = "count";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
    }
}

impl Stateful for Counter {
    type State = u64;
}

impl Counter {
    async fn placed(&mut self, count: &mut u64, placed: Placed, cx: &mut Cx) -> Handled {
        *count += 1;
        let Placed { number, sent_us, key, .. } = placed;
        cx.emit(Counted { number, sent_us, key, count: *count });
        Ok(())
    }
}

struct CountReader(SharedMeter);

impl Service for CountReader {
    const NAME: &'static str = "read-counts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::counted)
    }
}

impl CountReader {
    async fn counted(&mut self, counted: Counted, _: &mut Cx) -> Handled {
        let mut meter = self.0.lock();
        meter.receive(counted.number, counted.sent_us);
        let highest = meter.counts.entry(counted.key).or_default();
        *highest = counted.count.max(*highest);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader gets events again after a kill. If they counted, the wait would end before the delayed events arrive.
    #[test]
    fn redelivered_events_count_once() {
        let mut meter = Meter::default();
        for number in [0, 2, 0, 2, 1, 2, 5] {
            meter.receive(number, 0);
        }
        assert_eq!(meter.n_received, 4);
        assert_eq!(meter.latencies_us.len(), 4);
    }
}
