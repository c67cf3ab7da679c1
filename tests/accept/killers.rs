//! Poison events: each may crash its handler's process three times, and all other events go on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tidings_client::{Connection, JSON};
use tokio::time::sleep;

use crate::node::Process;
use crate::unattended::{Harm, handled, publish, start};
use crate::{Failed, Item};

const N_ORDERS: u64 = 5_000;
const N_ABORTS: u64 = 10;
/// A node without progress for this long is killed, as by an orchestrator whose probe fails.
const STALL: Duration = Duration::from_secs(3);
const TIME_MAX: Duration = Duration::from_secs(120);

/// The orders and their harm, spread evenly.
fn orders() -> BTreeMap<u64, Harm> {
    let mut orders: BTreeMap<_, _> = (0..N_ORDERS).map(|number| (number, Harm::None)).collect();
    orders.extend((0..N_ABORTS).map(|n| (n * N_ORDERS / N_ABORTS + 250, Harm::Abort)));
    orders.extend([(1_000, Harm::Overflow), (3_000, Harm::Loop)]);
    orders
}

async fn dead_letters(node: &Process) -> Result<Vec<Value>, Failed> {
    let page: Value =
        Connection::local(node.port).get("/v1/groups/payment/dead?limit=1000").await?.json()?;
    Ok(page["dead_letters"].as_array().cloned().unwrap_or_default())
}

/// Restarts the node whenever it ends, until all orders are handled or dead letters.
pub(crate) async fn killers() -> Result<Item, Failed> {
    let folder = tempfile::tempdir()?;
    let mut node = start(&folder).await?;
    let mut expected = orders();
    // All orders are there before the first order is handled.
    let mut client = Connection::local(node.port);
    client.post("/v1/groups/payment/pause", JSON, "{}".to_owned()).await?.json::<Value>()?;
    let all: Vec<_> = expected.iter().map(|(&number, &harm)| (number, harm)).collect();
    publish(&node, "order.placed.v1", &all).await?;
    // The node can end before it answers.
    drop(client.post("/v1/groups/payment/resume", JSON, "{}".to_owned()).await);
    expected.retain(|_, harm| *harm == Harm::None);
    let n_killers = all.len() - expected.len();

    let began = Instant::now();
    let (mut n_crashes, mut n_kills, mut n_new) = (0, 0, 0);
    let mut last = (Instant::now(), (usize::MAX, 0));
    while began.elapsed() < TIME_MAX {
        sleep(Duration::from_millis(50)).await;
        if node.restart_if_ended()? {
            n_crashes += 1;
            last.0 = Instant::now();
            continue;
        }
        // New orders between the crashes.
        if publish(&node, "order.placed.v1", &[(N_ORDERS + n_new, Harm::None)]).await.is_ok() {
            expected.insert(N_ORDERS + n_new, Harm::None);
            n_new += 1;
        }
        let Ok(dead) = dead_letters(&node).await else { continue };
        let done = handled(&node)?;
        let n_open = all.iter().filter(|(number, _)| !done.contains(number)).count() - dead.len();
        if n_open == 0 {
            break;
        }
        if last.1 != (n_open, dead.len()) {
            last = (Instant::now(), (n_open, dead.len()));
        } else if STALL < last.0.elapsed() {
            node.kill()?;
            node.start()?;
            n_kills += 1;
            last.0 = Instant::now();
        }
    }
    let took = began.elapsed();
    node.ready().await?;
    node.settled().await?;
    judge(&mut node, &expected, (n_killers, n_crashes, n_kills, n_new), took).await
}

async fn judge(
    node: &mut Process,
    expected: &BTreeMap<u64, Harm>,
    (n_killers, n_crashes, n_kills, n_new): (usize, u32, u32, u64),
    took: Duration,
) -> Result<Item, Failed> {
    let dead = dead_letters(node).await?;
    let done = handled(node)?;
    let starts = std::fs::read_to_string(node.data.with_extension("starts"))?;
    node.terminate().await?;
    let mut n_starts: BTreeMap<&str, u32> = BTreeMap::new();
    starts.lines().for_each(|number| *n_starts.entry(number).or_default() += 1);
    let n_starts_max = n_starts.values().copied().max().unwrap_or_default();
    let n_missing = expected.keys().filter(|number| !done.contains(number)).count();
    let is_killer = |dead: &&Value| {
        dead["reason"] == "process_crashed" && dead["event"]["data"]["harm"] != json!(Harm::None)
    };
    let killers: BTreeSet<_> = dead
        .iter()
        .filter(is_killer)
        .map(|dead| dead["event"]["data"]["number"].as_u64())
        .collect();
    let holds = n_missing == 0
        && (killers.len(), dead.len()) == (n_killers, n_killers)
        && n_starts_max <= 3
        && 0 < n_new
        && took < TIME_MAX;
    let line = format!(
        "{N_ORDERS} orders of which {n_killers} end the process: {n_missing} others not handled, {} \
         dead letters with reason process_crashed and their payload, each handled at most \
         {n_starts_max} times; {n_crashes} crashes, {n_kills} kills, {n_new} new orders accepted \
         meanwhile, {:.1} s",
        killers.len(),
        took.as_secs_f64()
    );
    Ok(Item { line, holds })
}
