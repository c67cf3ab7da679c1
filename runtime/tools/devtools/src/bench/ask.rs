//! `tidings bench ask`: the time of a request with its reply, beside the time of a publish.
//!
//! Both take turns, so that they meet the same disk. No group reads the published events: their acks would slow
//! down the publishes, and so flatter the requests.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tidings::publish::{Publisher, RawEvent};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::process;
use tidings_config::quantity::parse_size;

use crate::bench::commits::failed;
use crate::bench::load::refused;
use crate::bench::sample::Sample;
use crate::bench::sink::{COUNTER_GROUP, Handlers};
use crate::bench::{Times, give, node};

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of requests
    #[arg(long, default_value_t = 2_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    events: u64,
    /// Payload bytes per event
    #[arg(long, default_value = "256", value_parser = parse_size)]
    size: u64,
    /// Number of distinct keys
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    #[command(flatten)]
    node: node::BenchLocation,
}

#[derive(Default)]
struct Measured {
    publishes: Times,
    requests: Times,
    /// The sum over the requests.
    wall: Duration,
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    process::run(async {
        let handlers = Handlers::COUNTER;
        let size = args.size as usize;
        let bench_node = node::BenchNode::start(context, args.node, Some(&handlers)).await?;
        let keys = (0..args.events).map(|number| number % args.keys);
        let measured = measure(&bench_node.running.publisher(), keys, size).await;
        let setup = bench_node.setup(size, 1);
        bench_node.stop().await?;
        let Measured { publishes, requests, wall } = measured?;
        let mut result = requests.result("ask", wall, &setup);
        result.ack_p50_us = Some(publishes.us(0.5));
        result.ack_p99_us = Some(publishes.us(0.99));
        result.p50_in_publishes = Some(requests.us(0.5) / publishes.us(0.5));
        give(&context.output, &result, "requests")?;
        context.output.next_here(&["tidings bench disk", "tidings bench latency"]);
        Ok(())
    })
}

/// Measures requests with replies. Fails unless each reply is the next count of its key.
async fn measure(
    publisher: &Publisher,
    keys: impl Iterator<Item = u64>,
    size: usize,
) -> Result<Measured, CliError> {
    let payload = vec![0; size];
    let unread =
        RawEvent { event_type: "bench.unread.v1", payload: &payload, ..RawEvent::default() };
    let mut measured = Measured::default();
    let mut counts = BTreeMap::new();
    for key in keys {
        let began = Instant::now();
        publisher.publish_raw("bench-unread", &unread).await.map_err(refused)?;
        measured.publishes.add(began.elapsed());

        let began = Instant::now();
        let reply = publisher.ask(COUNTER_GROUP, &Sample::now(key, size), REPLY_TIMEOUT).await;
        measured.requests.add(began.elapsed());
        measured.wall += began.elapsed();
        let count = reply.map_err(|error| failed(error.to_string()))?;
        if let Some(before) = counts.insert(key, count).filter(|before| before + 1 != count) {
            return Err(failed(format!("key {key} replied with {count} after {before}")));
        }
    }
    Ok(measured)
}
