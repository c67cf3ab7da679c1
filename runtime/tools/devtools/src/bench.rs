//! `tidings bench`: benchmarks with results that scripts can compare.

mod disk;

mod sample;

mod keys;

mod load;

mod commits;

mod sink;

pub mod counter;

mod member;

mod client;

mod node;

mod ideal;

mod publish;

mod e2e;

mod latency;

mod ask;

mod sizes;

mod watch;

use std::time::Duration;

use clap::Subcommand;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{Output, count, count_noun};

use crate::bench::ideal::Ideal;
use crate::interruption;

const IS_OPTIMIZED: bool = !cfg!(debug_assertions);
const UNOPTIMIZED_WARNING: &str = "\
this build is not optimized, so it is many times slower than a release build
  help: measure with `cargo run --release --bin tidings -- bench ...`";

/// The benchmarks.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Measure publish throughput: durably stored events per second
    Publish(publish::Args),
    #[command(about = e2e::ABOUT.lines().next(), long_about = e2e::ABOUT)]
    E2e(e2e::Args),
    /// Measure latency from publish to handler start, at a steady rate
    Latency(latency::Args),
    /// Measure request-reply latency to a stateful service, one request at a time, compared with a publish
    Ask(ask::Args),
    /// Compare CPU time per operation in small and large maps, asks and histories
    Sizes(sizes::Args),
    /// Measure how soon a change reaches many watchers, compared with a reply, and their memory
    Watch(watch::Args),
    /// Measure write and fdatasync as the log uses them: the upper bound for durable publishes
    Disk(disk::Args),
    /// An additional benchmark node; started by `e2e`
    #[command(hide = true)]
    Member(member::Args),
    /// A publisher, counter or reader; started by the comparison with Kafka
    #[command(hide = true)]
    Client(client::Args),
}

pub fn run(context: &Context, command: Command) -> Result<(), CliError> {
    if !IS_OPTIMIZED {
        context.output.warn(UNOPTIMIZED_WARNING);
    }
    // A signal is the regular end of these two.
    if !matches!(command, Command::Member(_) | Command::Client(_)) {
        interruption::exit_at_first_signal(&context.output)?;
    }
    match command {
        Command::Publish(args) => publish::run(context, args),
        Command::E2e(args) => e2e::run(context, args),
        Command::Latency(args) => latency::run(context, args),
        Command::Ask(args) => ask::run(context, args),
        Command::Sizes(args) => sizes::run(context, args),
        Command::Watch(args) => watch::run(context, args),
        Command::Disk(args) => disk::run(context, args),
        Command::Member(args) => member::run(args),
        Command::Client(args) => client::run(args),
    }
}

/// Result of a benchmark. Scripts rely on the names: fields are added and never renamed.
#[derive(Debug, Serialize)]
struct BenchResult {
    bench: &'static str,
    /// Whether a release build has measured. Other figures must not be compared with its figures.
    optimized: bool,
    events: u64,
    wall_s: f64,
    events_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
    size: usize,
    groups: usize,
    nodes: u16,
    /// When an event counts as published.
    durable: &'static str,
    /// Requested events per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<u64>,
    /// Time from the call to the result of the publish.
    #[serde(skip_serializing_if = "Option::is_none")]
    ack_p50_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ack_p99_us: Option<f64>,
    /// Delay of the calls behind the requested rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    late_p99_us: Option<f64>,
    /// The median of a request with its reply, divided by the median of a publish.
    #[serde(skip_serializing_if = "Option::is_none")]
    p50_in_publishes: Option<f64>,
    #[serde(flatten)]
    delivery: Option<Delivery>,
}

/// The part of a result that describes workers and handlers.
#[derive(Debug, Serialize)]
struct Delivery {
    /// Workers of each group, summed over all nodes.
    workers: u64,
    /// Whether each event has changed the state of its key.
    stateful: bool,
    failing_keys: u64,
    /// Failed attempts of all groups.
    failed_attempts: u64,
    /// The comparison with an ideal run, or `None` if handlers do nothing.
    #[serde(flatten)]
    ideal: Option<Ideal>,
}

impl Delivery {
    /// The result as indented lines.
    fn text(&self) -> String {
        let mut text = format!("  {} in each service", count_noun(self.workers, "worker"));
        if self.stateful {
            text += "; the counters of all keys add up to the events";
        }
        if self.failing_keys > 0 {
            let keys = count_noun(self.failing_keys, "failing key");
            text += &format!("; {keys} had {}", count_noun(self.failed_attempts, "attempt"));
        }
        self.ideal.iter().fold(text, |text, ideal| format!("{text}\n{}", ideal.text()))
    }
}

impl BenchResult {
    /// Sets the number of events and the figures that follow from it. `n_events` counts each event once, however many
    /// groups handled it.
    fn of_events(mut self, n_events: u64) -> Self {
        self.events = n_events;
        self.events_per_s = per_second(n_events, self.wall_s);
        self
    }

    fn at_rate(mut self, rate: u64, answers: &Times, late: &Times) -> Self {
        self.rate = Some(rate);
        self.ack_p50_us = Some(answers.us(0.5));
        self.ack_p99_us = Some(answers.us(0.99));
        self.late_p99_us = Some(late.us(0.99));
        self
    }
}

fn per_second(n_events: u64, wall_s: f64) -> f64 {
    (n_events as f64 / wall_s.max(1e-9)).round()
}

/// Histogram of durations: nanosecond resolution, up to one hour.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "TimeCounts", from = "TimeCounts")]
struct Times(Histogram<u64>);

/// Nanoseconds, and how often they were recorded.
type TimeCounts = Vec<(u64, u64)>;

impl From<Times> for TimeCounts {
    fn from(times: Times) -> Self {
        times.0.iter_recorded().map(|it| (it.value_iterated_to(), it.count_at_value())).collect()
    }
}

impl From<TimeCounts> for Times {
    fn from(counts: TimeCounts) -> Self {
        let mut times = Self::new();
        counts.into_iter().for_each(|(time, count)| times.0.saturating_record_n(time, count));
        times
    }
}

impl Default for Times {
    fn default() -> Self {
        Self::new()
    }
}

impl Times {
    fn new() -> Self {
        let longest = 3_600_000_000_000;
        Self(Histogram::new_with_bounds(1, longest, 3).expect("the bounds are valid"))
    }

    fn add(&mut self, time: Duration) {
        let time = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.0.saturating_record(time.max(1));
    }

    fn add_all(&mut self, other: &Self) {
        self.0.add(&other.0).expect("all have the same bounds");
    }

    fn n_events(&self) -> u64 {
        self.0.len()
    }

    fn us(&self, quantile: f64) -> f64 {
        let us = self.0.value_at_quantile(quantile) as f64 / 1e3;
        (us * 10.0).round() / 10.0
    }

    fn result(&self, bench: &'static str, wall: Duration, of: &Setup) -> BenchResult {
        let events = self.0.len();
        let wall_s = wall.as_secs_f64();
        BenchResult {
            bench,
            optimized: IS_OPTIMIZED,
            events,
            wall_s,
            events_per_s: per_second(events, wall_s),
            p50_us: self.us(0.5),
            p99_us: self.us(0.99),
            p999_us: self.us(0.999),
            max_us: self.us(1.0),
            size: of.size,
            groups: of.groups,
            nodes: of.nodes,
            durable: of.durable,
            rate: None,
            ack_p50_us: None,
            ack_p99_us: None,
            late_p99_us: None,
            p50_in_publishes: None,
            delivery: None,
        }
    }
}

/// Event size, groups and durability of a benchmark.
#[derive(Clone, Copy, Debug)]
struct Setup {
    size: usize,
    groups: usize,
    nodes: u16,
    durable: &'static str,
}

fn give(output: &Output, result: &BenchResult, unit: &str) -> Result<(), CliError> {
    if result.events == 0 {
        let why = format!("no {unit} were measured");
        return Err(CliError::inconclusive(&why, "raise --events or --for"));
    }
    output.one(result, |result| {
        let BenchResult { bench, events, wall_s, p50_us, p99_us, p999_us, max_us, .. } = result;
        let per_second = count(result.events_per_s as u64);
        let n_mib_per_second = result.events_per_s * result.size as f64 / f64::from(1 << 20);
        let delivery = result.delivery.as_ref().map(|it| it.text() + "\n").unwrap_or_default();
        let compare =
            |(n, us)| format!("  the median takes as long as {n:.2} publishes of {us} µs\n");
        let compared =
            result.p50_in_publishes.zip(result.ack_p50_us).map(compare).unwrap_or_default();
        format!(
            "{bench}: {per_second} {unit}/s ~ {n_mib_per_second:.2} MiB/s   ({} {unit} of {} B in \
             {wall_s:.2} s)\n{delivery}  p50 {p50_us} µs   p99 {p99_us} µs   p99.9 {p999_us} µs   \
             max {max_us} µs\n{compared}  durable: {}",
            count(*events),
            result.size,
            result.durable
        )
    })
}
