//! Load for the benchmarks: publishers that run in the node's process.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tidings::publish::{PublishError, Publisher, Receipt};
use tidings_command::error::CliError;
use tidings_config::quantity::{parse_duration, parse_size};
use tokio::task::JoinSet;

use crate::bench::Times;
use crate::bench::keys::Keys;
use crate::bench::sample::Sample;

const EVENTS_DEFAULT: u64 = 500_000;
const KEYS_DEFAULT: u64 = 1_000;
/// The default number of keys per worker, which is enough to keep every worker busy.
const KEYS_PER_WORKER: u64 = 10;
/// Ideal duration of a run with slow handlers.
const SLOW_RUN_DEFAULT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Load {
    /// Stop after this many events; 500,000 unless --for is given or handlers are slow
    #[arg(long, value_name = "N")]
    events: Option<u64>,
    /// Stop after this time, if that comes first
    #[arg(long = "for", value_parser = parse_duration, value_name = "DURATION")]
    wall: Option<Duration>,
    /// Payload bytes per event
    #[arg(long, default_value = "256", value_parser = parse_size)]
    pub(super) size: u64,
    /// Number of publishing tasks
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000))]
    publishers: u64,
    /// Events in flight per task
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    outstanding: u64,
    /// Events per call; each call is stored atomically
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    batch: u64,
    /// Number of keys, by default 1,000 or ten per worker; `zipf` or `zipf:N` for skewed keys
    ///
    /// With `zipf`, the k-th of 10,000 keys receives 1/k as many events as the first.
    #[arg(long, value_name = "N|zipf", value_parser = Keys::parse)]
    keys: Option<Keys>,
    /// Choose each event's ID, so that the node checks it for duplicates
    #[arg(long)]
    ids: bool,
}

impl Load {
    /// Number of events to publish; `None` if only the duration is limited.
    pub(super) fn n_events(&self) -> Option<u64> {
        match (self.events, self.wall) {
            (None, None) => Some(EVENTS_DEFAULT),
            (events, _) => events,
        }
    }

    pub(super) fn keys(&self) -> Keys {
        self.keys.clone().unwrap_or(Keys::Uniform(KEYS_DEFAULT))
    }

    /// Fits the defaults to the handlers of a group. `n_workers` counts all nodes.
    pub(super) fn for_handlers(mut self, n_workers: u64, handler_time: Duration) -> Self {
        let enough = Keys::Uniform(KEYS_DEFAULT.max(KEYS_PER_WORKER * n_workers));
        let keys = self.keys.get_or_insert(enough);
        if handler_time.is_zero() {
            return self;
        }
        // Publishers are far faster than slow handlers, so a time must become a number of events.
        let n_parallel = keys.parallelism().min(n_workers as f64);
        let n_within = |wall: Duration| {
            (wall.div_duration_f64(handler_time).round().max(1.0) * n_parallel) as u64
        };
        self.events = Some(match (self.events, self.wall.take()) {
            (None, None) => n_within(SLOW_RUN_DEFAULT).min(EVENTS_DEFAULT),
            (Some(n_events), None) => n_events,
            (n_events, Some(wall)) => n_within(wall).min(n_events.unwrap_or(u64::MAX)),
        });
        self
    }
}

/// State that all publishers share.
struct Shared {
    args: Load,
    keys: Keys,
    publisher: Publisher,
    began: Instant,
    /// Tells its IDs from those of an earlier run on the same data.
    run_id: u32,
    /// Events that publishers have claimed.
    n_taken: AtomicU64,
    n_stored: AtomicU64,
}

impl Shared {
    /// Claims the next events and returns the number of the first; `None` at the end.
    fn take(&self, n_events: u64) -> Option<u64> {
        if self.args.wall.is_some_and(|wall| self.began.elapsed() >= wall) {
            return None;
        }
        let first = self.n_taken.fetch_add(n_events, Ordering::Relaxed);
        let is_within = self.args.n_events().is_none_or(|n_events| first < n_events);
        is_within.then_some(first)
    }

    fn sample(&self, number: u64) -> Sample {
        let mut sample = Sample::now(self.keys.of_event(number), self.args.size as usize);
        if self.args.ids {
            sample.id = Some(format!("{:x}-{number}", self.run_id));
        }
        sample
    }
}

/// Runs all publishers and returns the time from each call to its result.
pub(super) async fn publish(
    args: &Load,
    publisher: Publisher,
    bar: &ProgressBar,
) -> Result<(Times, Duration), CliError> {
    let n_taken = AtomicU64::new(0);
    let n_stored = AtomicU64::new(0);
    let began = Instant::now();
    let keys = args.keys();
    let run_id = std::process::id();
    let shared =
        Arc::new(Shared { args: args.clone(), keys, publisher, began, run_id, n_taken, n_stored });
    let mut tasks = JoinSet::new();
    for _ in 0..args.publishers {
        if args.batch == 1 {
            tasks.spawn(publish_each(Arc::clone(&shared)));
        } else {
            for _ in 0..(args.outstanding / args.batch).max(1) {
                tasks.spawn(publish_batches(Arc::clone(&shared)));
            }
        }
    }
    let mut times = Times::new();
    let mut look = tokio::time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            ended = tasks.join_next() => match ended {
                Some(ended) => times.add_all(&ended.expect("a publisher does not panic")?),
                None => break,
            },
            _ = look.tick() => bar.set_position(shared.n_stored.load(Ordering::Relaxed)),
        }
    }
    Ok((times, began.elapsed()))
}

async fn publish_each(shared: Arc<Shared>) -> Result<Times, CliError> {
    let mut times = Times::new();
    let mut out: VecDeque<(Instant, Receipt)> = VecDeque::new();
    while let Some(number) = shared.take(1) {
        if out.len() as u64 >= shared.args.outstanding {
            settle(&shared, &mut out, &mut times).await?;
        }
        let sent = Instant::now();
        let receipt = shared.publisher.submit(&shared.sample(number)).await.map_err(refused)?;
        out.push_back((sent, receipt));
    }
    while !out.is_empty() {
        settle(&shared, &mut out, &mut times).await?;
    }
    Ok(times)
}

async fn settle(
    shared: &Shared,
    out: &mut VecDeque<(Instant, Receipt)>,
    times: &mut Times,
) -> Result<(), CliError> {
    if let Some((sent, receipt)) = out.pop_front() {
        receipt.await.map_err(refused)?;
        times.add(sent.elapsed());
        shared.n_stored.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

async fn publish_batches(shared: Arc<Shared>) -> Result<Times, CliError> {
    let mut times = Times::new();
    let n_events = shared.args.batch;
    while let Some(first) = shared.take(n_events) {
        let sent = Instant::now();
        let samples: Vec<_> = (first..first + n_events).map(|n| shared.sample(n)).collect();
        shared.publisher.publish_all(&samples).await.map_err(refused)?;
        let duration = sent.elapsed();
        samples.iter().for_each(|_| times.add(duration));
        shared.n_stored.fetch_add(n_events, Ordering::Relaxed);
    }
    Ok(times)
}

/// The error for a refused publish. A benchmark stops at the first refused publish, because its result would be
/// meaningless.
pub(super) fn refused(error: PublishError) -> CliError {
    let exit = if error.retry() == tidings_types::retry::RetryClass::Unknown { 4 } else { 1 };
    let help = "try fewer bytes in flight: --outstanding, --size".to_owned();
    CliError::Node { exit, code: "T0608", what: error.to_string(), help }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        load: Load,
    }

    fn n_events(flags: &str, n_workers: u64, handler_ms: u64) -> Option<u64> {
        let load = Line::parse_from(["e2e"].into_iter().chain(flags.split_whitespace())).load;
        load.for_handlers(n_workers, Duration::from_millis(handler_ms)).n_events()
    }

    /// Half a million events of 200 ms would take hours with eight workers.
    #[test]
    fn slow_handlers_get_the_events_of_ten_seconds() {
        assert_eq!(n_events("", 8, 0), Some(500_000));
        assert_eq!(n_events("--for 1s", 8, 0), None);
        assert_eq!(n_events("", 8, 200), Some(400));
        assert_eq!(n_events("", 1_024, 200), Some(51_200));
        assert_eq!(n_events("", 4_096, 1), Some(500_000));
        assert_eq!(n_events("", 8, 60_000), Some(8));
        assert_eq!(n_events("--keys 1", 8, 200), Some(50));
        assert_eq!(n_events("--keys zipf", 1_024, 10), Some(9_787));
        assert_eq!(n_events("--for 1s", 8, 200), Some(40));
        assert_eq!(n_events("--for 1s --events 30", 8, 200), Some(30));
        assert_eq!(n_events("--events 1000", 8, 200), Some(1_000));
    }
}
