//! `tidings bench e2e`: events per second that are stored, handled and committed by every group.

use std::time::{Duration, Instant};

use clap::ArgGroup;
use indicatif::ProgressBar;
use tidings::node::Running;
use tidings_admin::NodeInternals;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::{process, progress};

use crate::bench::commits::{Commits, failed};
use crate::bench::counter::check_sum;
use crate::bench::ideal::{Ideal, Work};
use crate::bench::load::{self, Load, refused};
use crate::bench::node::{BenchLocation, BenchNode};
use crate::bench::sample::Sample;
use crate::bench::sink::Handlers;
use crate::bench::{Delivery, give};

pub(super) const ABOUT: &str = "\
Measure end-to-end throughput: events per second handled and committed by every service

With --handler-time, every node runs the workers, and the result is compared with the ideal: the \
larger of total handler time divided by total workers, and the hottest key's handler time. The run publishes as \
many events as could ideally be handled in 10 s, or in the --for duration.

Without it, handlers do nothing, and run only in the process that publishes.

With --stateful, they also count each key's events in its state, and the command checks the sum.";

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("stateless").args(["failing", "data"]).multiple(true).conflicts_with("stateful")))]
pub struct Args {
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    handlers: Handlers,
    /// Number of additional keys, each with one event that always fails; these are not counted
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u64).range(..=1_000_000))]
    failing: u64,
    #[command(flatten)]
    node: BenchLocation,
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    process::run(async {
        let Args { load, handlers, failing, node } = args;
        let bench_node = BenchNode::start(context, node, Some(&handlers)).await?;
        let n_workers = bench_node.n_members() * handlers.workers;
        let load = load.for_handlers(n_workers, handlers.handler_time);
        let n_groups = handlers.groups as u64;
        let bar = progress::events(&context.output, load.n_events().map(|n| n * n_groups));
        let measured = measure(&bench_node.running, &load, &handlers, failing, &bar).await;
        bar.finish_and_clear();
        let setup = bench_node.setup(load.size as usize, handlers.groups);
        let tally = bench_node.stop().await;
        let (n_events, wall) = measured?;
        let tally = tally?;
        let n_handled = tally.ages.n_events();
        let n_wanted = n_events * n_groups;
        if n_handled < n_wanted {
            return Err(failed(format!("{n_wanted} events are settled, but {n_handled} handled")));
        }
        let ideal = handlers.is_slow().then(|| {
            let n_hottest = load.keys().n_of_hottest(n_events);
            let nominal = handlers.handler_time;
            let measured = tally.mean_handler_time();
            Ideal::new(Work { n_events, n_hottest, n_workers, nominal, measured }, wall)
        });
        let mut result = tally.ages.result("e2e", wall, &setup).of_events(n_events);
        result.delivery = Some(Delivery {
            workers: n_workers,
            stateful: handlers.stateful,
            failing_keys: failing,
            failed_attempts: tally.n_failures,
            ideal,
        });
        give(&context.output, &result, "events")?;
        context.output.next_here(&["tidings bench latency --rate 2000", "tidings bench publish"]);
        Ok(())
    })
}

/// Returns the number of events, and the time from the first publish to the last commit.
async fn measure(
    running: &Running,
    load: &Load,
    handlers: &Handlers,
    n_failing: u64,
    bar: &ProgressBar,
) -> Result<(u64, Duration), CliError> {
    let publisher = running.publisher();
    let mut receipts = Vec::new();
    for key in 0..n_failing {
        let sample = Sample::failing(key, load.size as usize);
        receipts.push(publisher.submit(&sample).await.map_err(refused)?);
    }
    for receipt in receipts {
        receipt.await.map_err(refused)?;
    }
    let commits = Commits::new(running.handle(), handlers.group_names());
    let first = commits.end().await?;
    let began = Instant::now();
    let (published, _) = load::publish(load, publisher, &ProgressBar::hidden()).await?;
    let n_events = published.n_events();
    commits.wait(first..first + n_events, handlers.longest_time(), bar).await?;
    let wall = began.elapsed();
    if handlers.stateful {
        check_sum(&running.publisher(), &load.keys(), n_events).await?;
    }
    Ok((n_events, wall))
}
