//! `tidings bench watch`: how soon a change reaches the watchers of its key, and how much memory they take.
//!
//! One request at a time changes a key. The same requests are first timed without watchers.

use std::time::{Duration, Instant};

use clap::value_parser;
use rustix::process::{Resource, getrlimit};
use tidings::prelude::*;
use tidings_admin::NodeInternals;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;
use tidings_command::process;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::bench::commits::failed;
use crate::bench::node::{BenchLocation, BenchNode};
use crate::bench::{IS_OPTIMIZED, Times};

/// A node takes about 4,000 connections. Further watchers use the library in this process.
const STREAMS_MAX: u64 = 4_000;
/// Both ends of a stream are in this process, and a node leaves half of its files to other uses.
const FILES_PER_STREAM: u64 = 4;
const TIMEOUT: Duration = Duration::from_secs(60);
/// A node measures its memory less often than this.
const MEMORY_SAMPLE_WAIT: Duration = Duration::from_secs(2);

const PRICES: History<u64> = History::new();

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of watchers
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = value_parser!(u64).range(1..=100_000))]
    watchers: u64,
    /// Number of keys, among which the watchers are divided
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    keys: u64,
    /// Changes to measure
    #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = value_parser!(u64).range(1..=10_000_000))]
    events: u64,
    #[command(flatten)]
    node: BenchLocation,
}

#[derive(Debug, Serialize)]
struct WatchResult {
    bench: &'static str,
    optimized: bool,
    nodes: u16,
    watchers: u64,
    /// The watchers that read server-sent events.
    streams: u64,
    keys: u64,
    /// From a request to its reply, without watchers.
    reply_p50_us: f64,
    /// From a request until a watcher has its change.
    p50_us: f64,
    p99_us: f64,
    /// `p50_us` divided by `reply_p50_us`.
    p50_in_replies: f64,
    /// Of this process, with the node and all watchers.
    resident_bytes: u64,
}

/// Gets the time at which a watcher has had an update. The first state counts as one.
type Arrivals = mpsc::UnboundedSender<Instant>;

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    process::run(async {
        let Args { watchers, keys, events, node } = args;
        let keys = keys.min(watchers);
        let bench_node =
            BenchNode::start_with(context, node, None, |node| node.service(|| Lots)).await?;
        let result = measure(&bench_node, watchers, keys, events).await;
        bench_node.stop().await?;
        context.output.one(&result?, |result| {
            let WatchResult { reply_p50_us, p50_us, p99_us, p50_in_replies, .. } = result;
            format!(
                "watch: {} of {}, in {} MiB\n  a change arrives after p50 {p50_us} µs   p99 {p99_us} µs\n  \
                 the median takes as long as {p50_in_replies:.2} replies of {reply_p50_us} µs",
                count_noun(watchers, "watcher"),
                count_noun(keys, "key"),
                result.resident_bytes >> 20
            )
        })
    })
}

async fn measure(
    node: &BenchNode,
    watchers: u64,
    keys: u64,
    n_changes: u64,
) -> Result<WatchResult, CliError> {
    let publisher = node.running.publisher();
    let raise = async |key| {
        let asked = publisher.ask(Lots::NAME, &Raise { key }, TIMEOUT).await;
        asked.map_err(|error| failed(error.to_string()))
    };
    let mut replies = Times::new();
    for number in 0..n_changes {
        let began = Instant::now();
        raise(number % keys).await?;
        replies.add(began.elapsed());
    }

    let address = process::url(&node.running).replace("http://", "");
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let streams = watchers.min(STREAMS_MAX).min(files_max / FILES_PER_STREAM);
    // Each watcher has at most one arrival in it, because the next change waits for all of them.
    let (arrivals, mut arrived) = mpsc::unbounded_channel();
    let mut next_arrival = async || {
        let arrival = timeout(TIMEOUT, arrived.recv()).await.ok().flatten();
        arrival.ok_or_else(|| failed("a watcher has missed an update".to_owned()))
    };
    let mut tasks = JoinSet::new();
    for number in 0..watchers {
        if number < streams {
            tasks.spawn(read_stream(address.clone(), number % keys, arrivals.clone()));
        } else {
            tasks.spawn(read_watch(publisher.clone(), number % keys, arrivals.clone()));
        }
        next_arrival().await?;
    }
    let mut times = Times::new();
    for number in 0..n_changes {
        // A large prime spreads the changes over both kinds of watchers.
        let key = number * 7_919 % keys;
        let began = Instant::now();
        raise(key).await?;
        for _ in 0..(watchers - key).div_ceil(keys) {
            times.add(next_arrival().await? - began);
        }
    }
    sleep(MEMORY_SAMPLE_WAIT).await;
    Ok(WatchResult {
        bench: "watch",
        optimized: IS_OPTIMIZED,
        nodes: node.setup(0, 0).nodes,
        watchers,
        streams,
        keys,
        reply_p50_us: replies.us(0.5),
        p50_us: times.us(0.5),
        p99_us: times.us(0.99),
        p50_in_replies: times.us(0.5) / replies.us(0.5),
        resident_bytes: node.running.handle().reports().node().resident_bytes,
    })
}

/// Ends at the first failure, which the measurement then notices as a missed update.
async fn read_stream(address: String, key: u64, arrivals: Arrivals) -> Option<()> {
    let mut stream = TcpStream::connect(&address).await.ok()?;
    let path = format!("/v1/services/{}/state/watch?key={key}", Lots::NAME);
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n\r\n").as_bytes())
        .await
        .ok()?;
    let mut lines = BufReader::with_capacity(1_024, stream).lines();
    let mut awaited = "event: state";
    loop {
        if lines.next_line().await.ok()?? == awaited {
            arrivals.send(Instant::now()).ok()?;
            awaited = "event: change";
        }
    }
}

/// As [`read_stream`], through the library.
async fn read_watch(publisher: Publisher, key: u64, arrivals: Arrivals) -> Option<()> {
    let mut watch = publisher.key::<Lots>(key).history(PRICES).watch();
    watch.next().await.ok()?;
    loop {
        arrivals.send(Instant::now()).ok()?;
        while !matches!(watch.next().await.ok()?, Update::Change(_)) {}
    }
}

/// Adds one to the price of its key, which is also the reply.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bench-lots", type = "bench.raise.v1", key = key, reply = u64)]
struct Raise {
    key: u64,
}

struct Lots;

impl Service for Lots {
    const NAME: &'static str = "bench-lots";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::raise)
    }
}

impl Stateful for Lots {
    type State = u64;
}

impl Lots {
    async fn raise(&mut self, price: &mut u64, _: Raise, cx: &mut StateCx) -> Handled<u64> {
        *price += 1;
        cx.append(PRICES, price);
        Ok(*price)
    }
}
