//! `tidings bench sizes`: whether an operation costs more in a large map, ask or history than in a small one.
//!
//! The small and the large case take turns, and have equally many operations in flight. So they meet the same machine,
//! and share the costs of a commit in the same way.

use std::error::Error;
use std::time::Duration;

use clap::value_parser;
use rustix::time::{ClockId, clock_gettime};
use tidings::prelude::*;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count;
use tidings_command::process;
use tokio::task::JoinSet;

use crate::bench::IS_OPTIMIZED;
use crate::bench::commits::failed;
use crate::bench::load::refused;
use crate::bench::node::{BenchLocation, BenchNode};

const SMALL_MAP: u64 = 10;
const SMALL_ASK: u64 = 100;
const SMALL_HISTORY: u64 = 100;
/// The changes on the newest page of a history.
const PAGE_CHANGES: usize = 20;
/// The number of keys with a small map, and of keys with a large map.
const MAP_KEYS: u64 = 4;
const FILL_ENTRIES_MAX: u64 = 1_000;
/// A prime beyond the size of any map, with which consecutive changes reach different and distant entries.
const STRIDE: u64 = 2_654_435_761;
const TURNS: u64 = 4;
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);

const ENTRIES: Map<u64, Entry> = Map::new("entries");

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Entries in the large map, which is compared with a map of 10
    #[arg(long, default_value_t = 50_000, value_name = "N", value_parser = value_parser!(u64).range(SMALL_MAP..=10_000_000))]
    entries: u64,
    /// Requests in the large ask, which is compared with an ask of 100
    #[arg(long, default_value_t = 5_000, value_name = "N", value_parser = value_parser!(u64).range(SMALL_ASK..=10_000))]
    requests: u64,
    /// Changes in the large history, which is compared with a history of 100
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = value_parser!(u64).range(SMALL_HISTORY..=10_000_000))]
    changes: u64,
    /// Operations in each case, rounded up
    #[arg(long, default_value_t = 40_000, value_name = "N", value_parser = value_parser!(u64).range(1..=100_000_000))]
    events: u64,
    #[command(flatten)]
    node: BenchLocation,
}

#[derive(Debug, Serialize)]
struct SizesResult {
    bench: &'static str,
    optimized: bool,
    nodes: u16,
    /// Of reading and writing one entry.
    change: Comparison,
    /// Of one request of an ask, with its reply and the reading of its answer.
    request: Comparison,
    /// Of appending one change to a history, and trimming its oldest one.
    append: Comparison,
    /// Of reading the newest page of a history.
    page: Comparison,
}

/// The CPU time of this process for one operation, at two sizes.
#[derive(Debug, Serialize)]
struct Comparison {
    small: u64,
    large: u64,
    small_cpu_us: f64,
    large_cpu_us: f64,
    ratio: f64,
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    process::run(async {
        let Args { entries, requests, changes, events, node } = args;
        let services = |node: Node| node.service(|| Keeper).service(|| Asker);
        let bench_node = BenchNode::start_with(context, node, None, services).await?;
        let publisher = bench_node.running.publisher();
        let n_per_turn = events.div_ceil(TURNS);
        let change = compare_maps(&publisher, entries, n_per_turn).await;
        let request = compare_asks(&publisher, requests, n_per_turn).await;
        let histories = compare_histories(&publisher, changes, n_per_turn).await;
        let nodes = bench_node.setup(0, 0).nodes;
        bench_node.stop().await?;
        let optimized = IS_OPTIMIZED;
        let [append, page] = histories?;
        let result = SizesResult {
            bench: "sizes",
            optimized,
            nodes,
            change: change?,
            request: request?,
            append,
            page,
        };
        context.output.one(&result, |result| {
            let change = result.change.text("a change in a map");
            let request = result.request.text("a request in an ask");
            let append = result.append.text("an append to a history");
            let page = result.page.text("the newest page of a history");
            format!("sizes: CPU time of the node that runs the services\n{change}\n{request}\n{append}\n{page}")
        })
    })
}

async fn compare_maps(
    publisher: &Publisher,
    n_large: u64,
    n_per_turn: u64,
) -> Result<Comparison, CliError> {
    let keys =
        |n_entries: u64| (0..MAP_KEYS).map(move |number| format!("map-{n_entries}-{number}"));
    for n_entries in [SMALL_MAP, n_large] {
        for key in keys(n_entries) {
            for first in (0..n_entries).step_by(FILL_ENTRIES_MAX as usize) {
                let end = n_entries.min(first + FILL_ENTRIES_MAX);
                ask::<Keeper, _>(publisher, Fill { key: key.clone(), first, end }).await?;
            }
        }
    }
    let n_rounds = n_per_turn.div_ceil(MAP_KEYS * SMALL_MAP);
    let turn = |n_entries: u64| -> Turn {
        keys(n_entries)
            .map(|key| change_entries(publisher.clone(), key, n_entries, n_rounds))
            .collect()
    };
    Comparison::measure(SMALL_MAP, n_large, turn).await
}

/// Changes entries of one key, and returns the number of changes. Those of a round have different entries, so that
/// a small map is not served from the writes of its batch.
async fn change_entries(
    publisher: Publisher,
    key: String,
    n_entries: u64,
    n_rounds: u64,
) -> Result<u64, CliError> {
    let change = || Change { key: key.clone(), n_entries };
    let mut n_before = publisher.state::<Keeper>(&key).await.map_err(to_failure)?.unwrap_or(0);
    for _ in 0..n_rounds {
        // The count in the reply shows that these are stored and handled.
        for _ in 1..SMALL_MAP {
            drop(publisher.submit(&change()).await.map_err(refused)?);
        }
        let n_changes = ask::<Keeper, _>(&publisher, change()).await?;
        if n_changes != n_before + SMALL_MAP {
            return Err(failed(format!("{key} has {n_changes} changes after {n_before}")));
        }
        n_before = n_changes;
    }
    Ok(n_rounds * SMALL_MAP)
}

async fn compare_asks(
    publisher: &Publisher,
    n_large: u64,
    n_per_turn: u64,
) -> Result<Comparison, CliError> {
    let n_rounds = n_per_turn.div_ceil(n_large);
    // Both cases ask the same keys: one asker asks all of them, or many askers ask a hundred each.
    let turn = |n_requests: u64| -> Turn {
        let firsts = (0..n_large / n_requests).map(|asker| asker * n_requests);
        let gathers = firsts.map(|first| Gather { first, end: first + n_requests });
        gathers.map(|request| gather(publisher.clone(), request, n_rounds)).collect()
    };
    Comparison::measure(SMALL_ASK, n_large, turn).await
}

/// Lets one key ask again and again, and returns the number of its requests. Fails unless each has a reply.
async fn gather(publisher: Publisher, request: Gather, n_rounds: u64) -> Result<u64, CliError> {
    let n_requests = request.end - request.first;
    for _ in 0..n_rounds {
        let n_replies = ask::<Asker, _>(&publisher, request).await?;
        if n_replies != n_requests {
            return Err(failed(format!(
                "an ask of {n_requests} keys received {n_replies} replies"
            )));
        }
    }
    Ok(n_rounds * n_requests)
}

/// Compares appends, and reads of the newest page. The key of a history is its length.
async fn compare_histories(
    publisher: &Publisher,
    n_large: u64,
    n_per_turn: u64,
) -> Result<[Comparison; 2], CliError> {
    for length in [SMALL_HISTORY, n_large] {
        for _ in 0..length.div_ceil(FILL_ENTRIES_MAX) {
            ask::<Keeper, _>(publisher, Append { length, n_changes: FILL_ENTRIES_MAX }).await?;
        }
    }
    let n_rounds = n_per_turn.div_ceil(SMALL_MAP);
    let appends = |length| Turn::from_iter([append(publisher.clone(), length, n_rounds)]);
    let reads = |length| Turn::from_iter([read_pages(publisher.clone(), length, n_rounds)]);
    Ok([
        Comparison::measure(SMALL_HISTORY, n_large, appends).await?,
        Comparison::measure(SMALL_HISTORY, n_large, reads).await?,
    ])
}

/// Appends ten changes at a time, each in a call of its own. Returns their number.
async fn append(publisher: Publisher, length: u64, n_rounds: u64) -> Result<u64, CliError> {
    for _ in 0..n_rounds {
        for _ in 1..SMALL_MAP {
            drop(publisher.submit(&Append { length, n_changes: 1 }).await.map_err(refused)?);
        }
        ask::<Keeper, _>(&publisher, Append { length, n_changes: 1 }).await?;
    }
    Ok(n_rounds * SMALL_MAP)
}

async fn read_pages(publisher: Publisher, length: u64, n_pages: u64) -> Result<u64, CliError> {
    let history = publisher.key::<Keeper>(length).history(History::<Entry>::new());
    for _ in 0..n_pages {
        let n_changes =
            history.range(..).rev().limit(PAGE_CHANGES).await.map_err(to_failure)?.len();
        if n_changes != PAGE_CHANGES {
            return Err(failed(format!("the newest page has {n_changes} changes")));
        }
    }
    Ok(n_pages)
}

async fn ask<S: Service, R: Request>(
    publisher: &Publisher,
    request: R,
) -> Result<R::Reply, CliError> {
    publisher.ask(S::NAME, &request, REPLY_TIMEOUT).await.map_err(to_failure)
}

fn to_failure(error: impl Error) -> CliError {
    failed(error.to_string())
}

/// The tasks of one turn. Each returns the number of its operations.
type Turn = JoinSet<Result<u64, CliError>>;

impl Comparison {
    async fn measure(
        small: u64,
        large: u64,
        start: impl Fn(u64) -> Turn,
    ) -> Result<Self, CliError> {
        let mut small_cpu_us = 0.0;
        let mut large_cpu_us = 0.0;
        for _ in 0..TURNS {
            small_cpu_us += cpu_us_per_operation(|| start(small)).await? / TURNS as f64;
            large_cpu_us += cpu_us_per_operation(|| start(large)).await? / TURNS as f64;
        }
        Ok(Self { small, large, small_cpu_us, large_cpu_us, ratio: large_cpu_us / small_cpu_us })
    }

    fn text(&self, operation: &str) -> String {
        let Self { small, large, small_cpu_us, large_cpu_us, ratio } = self;
        format!(
            "  {operation} of {small}: {small_cpu_us:.1} µs; of {}: {large_cpu_us:.1} µs, \
             or {ratio:.2} times as much",
            count(*large)
        )
    }
}

async fn cpu_us_per_operation(start: impl FnOnce() -> Turn) -> Result<f64, CliError> {
    let cpu_time =
        || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    let before = cpu_time();
    let n_operations = start().join_all().await.into_iter().sum::<Result<u64, _>>()?;
    Ok((cpu_time() - before).as_secs_f64() * 1e6 / n_operations as f64)
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bench-keeper", type = "bench.fill.v1", key = key, reply = bool)]
struct Fill {
    key: String,
    first: u64,
    end: u64,
}

/// Reads and writes the next entry of a map. The reply is the number of changes of its key.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bench-keeper", type = "bench.change.v1", key = key, reply = u64)]
struct Change {
    key: String,
    n_entries: u64,
}

/// Appends to the history that keeps `length` changes.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bench-keeper", type = "bench.append.v1", key = length, reply = bool)]
struct Append {
    length: u64,
    n_changes: u64,
}

/// Adds one to the state of its key, which is also the reply.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "bench-keeper", type = "bench.count.v1", key = key, reply = u64)]
struct Count {
    key: u64,
}

/// Asks these keys to count. The reply is the number of their replies.
#[derive(Event, Serialize, Deserialize, Clone, Copy)]
#[event(topic = "bench-asker", type = "bench.gather.v1", key = first, reply = u64)]
struct Gather {
    first: u64,
    end: u64,
}

/// About 100 bytes of JSON.
#[derive(Serialize, Deserialize)]
struct Entry {
    n_changes: u64,
    text: String,
}

/// The service that has the maps, and that is asked.
struct Keeper;

impl Service for Keeper {
    const NAME: &'static str = "bench-keeper";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::fill).on(Self::change).on(Self::count).on(Self::append)
    }
}

impl Stateful for Keeper {
    type State = u64;
}

impl Keeper {
    async fn fill(&mut self, _: &mut u64, fill: Fill, cx: &mut StateCx) -> Handled<bool> {
        let entry = Entry { n_changes: 0, text: "x".repeat(75) };
        let mut entries = cx.map(ENTRIES);
        (fill.first..fill.end).for_each(|name| entries.insert(name, &entry));
        Ok(true)
    }

    async fn change(&mut self, n: &mut u64, change: Change, cx: &mut StateCx) -> Handled<u64> {
        *n += 1;
        let name = n.wrapping_mul(STRIDE) % change.n_entries;
        let mut entries = cx.map(ENTRIES);
        let mut entry = entries.get(name).await?.ok_or("an entry is missing").fatal()?;
        entry.n_changes += 1;
        entries.insert(name, &entry);
        Ok(*n)
    }

    async fn append(&mut self, n: &mut u64, append: Append, cx: &mut StateCx) -> Handled<bool> {
        for _ in 0..append.n_changes {
            *n += 1;
            cx.append(
                History::new().keep(append.length),
                &Entry { n_changes: *n, text: "x".repeat(75) },
            );
        }
        Ok(true)
    }

    async fn count(&mut self, n: &mut u64, _: Count, _: &mut Cx) -> Handled<u64> {
        *n += 1;
        Ok(*n)
    }
}

/// The service that asks. Its state is the ticket of its running ask.
struct Asker;

impl Service for Asker {
    const NAME: &'static str = "bench-asker";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::gather).on(Self::counted)
    }
}

impl Stateful for Asker {
    type State = Ticket<u64>;
}

impl Asker {
    async fn gather(
        &mut self,
        ticket: &mut Ticket<u64>,
        gather: Gather,
        cx: &mut StateCx,
    ) -> Handled<Ticket<u64>> {
        let requests = (gather.first..gather.end).map(|key| Count { key });
        cx.ask_all(Keeper::NAME, requests, REPLY_TIMEOUT);
        *ticket = cx.ticket(REPLY_TIMEOUT);
        Ok(*ticket)
    }

    async fn counted(
        &mut self,
        ticket: &mut Ticket<u64>,
        answers: Answers<Count>,
        cx: &mut StateCx,
    ) -> Handled {
        let n_replies = answers.all().await?.iter().filter(|it| it.outcome.is_ok()).count();
        cx.reply_to(*ticket, n_replies as u64);
        Ok(())
    }
}
