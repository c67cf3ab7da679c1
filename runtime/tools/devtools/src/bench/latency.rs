//! `tidings bench latency`: age of each event when its handler starts, at a steady publish rate.
//!
//! The age counts from the publish call. A stalled node could delay those calls and so hide its own
//! latency, which is why the delay of the calls behind the requested rate is reported as well.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tidings::publish::{Publisher, Receipt};
use tidings_admin::NodeInternals;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::{process, progress};
use tidings_config::quantity::{parse_duration, parse_size};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::bench::commits::Commits;
use crate::bench::load::refused;
use crate::bench::sample::Sample;
use crate::bench::sink::Handlers;
use crate::bench::{Times, give, node};

const TICK: Duration = Duration::from_millis(1);
/// Most publishes in flight; a node that is this far behind has failed the rate.
const OUTSTANDING_MAX: usize = 100_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Events per second
    #[arg(long, default_value_t = 2_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Duration of the load
    #[arg(long = "for", default_value = "10s", value_parser = parse_duration, value_name = "DURATION")]
    wall: Duration,
    /// Payload bytes per event
    #[arg(long, default_value = "256", value_parser = parse_size)]
    size: u64,
    /// Number of distinct keys
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    #[command(flatten)]
    node: node::BenchLocation,
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    process::run(async {
        let Args { rate, wall, size, keys, node } = args;
        let bench_node = node::BenchNode::start(context, node, Some(&Handlers::IDLE)).await?;
        let commits = Commits::new(bench_node.running.handle(), Handlers::IDLE.group_names());
        let steady = Steady { rate, wall, size: size as usize, keys };
        let bar = progress::events(&context.output, Some(steady.n_events()));
        let began = Instant::now();
        let (sender, receiver) = mpsc::channel(OUTSTANDING_MAX);
        let publisher = bench_node.running.publisher();
        let published = async {
            let first = commits.end().await?;
            let both =
                tokio::try_join!(steady.publish(publisher, sender, &bar), answers(receiver))?;
            commits.wait(first..first + steady.n_events(), Duration::ZERO, &bar).await?;
            Ok::<_, CliError>(both)
        };
        let published = published.await;
        bar.finish_and_clear();
        let duration = began.elapsed();
        let setup = bench_node.setup(steady.size, 1);
        let tally = bench_node.stop().await;
        let (late, answers) = published?;
        let measured =
            tally?.ages.result("latency", duration, &setup).at_rate(rate, &answers, &late);
        give(&context.output, &measured, "events")?;
        context.output.next_here(&["tidings bench disk", "tidings bench publish"]);
        Ok(())
    })
}

/// Publishes at a steady rate.
struct Steady {
    rate: u64,
    wall: Duration,
    size: usize,
    keys: u64,
}

impl Steady {
    fn n_events(&self) -> u64 {
        (self.wall.as_secs_f64() * self.rate as f64) as u64
    }

    async fn publish(
        &self,
        publisher: Publisher,
        sender: mpsc::Sender<(Instant, Receipt)>,
        bar: &ProgressBar,
    ) -> Result<Times, CliError> {
        let mut late = Times::new();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let began = Instant::now();
        let mut n_sent = 0;
        while n_sent < self.n_events() {
            tick.tick().await;
            let n_due = (began.elapsed().as_secs_f64() * self.rate as f64) as u64;
            while n_sent < n_due.min(self.n_events()) {
                let due = began + Duration::from_secs_f64(n_sent as f64 / self.rate as f64);
                let called = Instant::now();
                late.add(called.saturating_duration_since(due));
                let sample = Sample::now(n_sent % self.keys, self.size);
                let receipt = publisher.submit(&sample).await.map_err(refused)?;
                // The receiving task stops early only with an error of its own.
                let _ = sender.send((called, receipt)).await;
                n_sent += 1;
            }
            bar.set_position(n_sent);
        }
        Ok(late)
    }
}

/// Records the time from each call to its result; results arrive in order.
async fn answers(mut receiver: mpsc::Receiver<(Instant, Receipt)>) -> Result<Times, CliError> {
    let mut times = Times::new();
    while let Some((called, receipt)) = receiver.recv().await {
        receipt.await.map_err(refused)?;
        times.add(called.elapsed());
    }
    Ok(times)
}
