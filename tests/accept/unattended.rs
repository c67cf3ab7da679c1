//! Events and handlers that misbehave on an unattended node: all other events must go on.

use std::collections::BTreeSet;
use std::hint::black_box;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tidings::prelude::*;
use tidings_client::Connection;
use tokio::time::sleep;

use crate::args::Args;
use crate::node::Process;
use crate::service_node::{self, Journal};
use crate::{Failed, Item};

/// How long the node under test waits for running handlers when it stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The behaviour of the handler of an order.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Harm {
    None,
    /// The handler ends the process.
    Abort,
    Overflow,
    /// The handler never returns, and never yields its thread.
    Loop,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "orders", type = "order.placed.v1", key = number)]
struct OrderPlaced {
    number: u64,
    harm: Harm,
}

struct Payment {
    /// Numbers of the handled orders.
    journal: Journal,
    /// Numbers of the harmful orders, each time that such an order starts.
    starts: Journal,
}

impl Service for Payment {
    const GROUP: &'static str = "payment";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::order_placed)
    }
}

impl Payment {
    async fn order_placed(&mut self, order: OrderPlaced, _: &mut Cx) -> Handled {
        if order.harm != Harm::None {
            self.starts.add(order.number)?;
        }
        match order.harm {
            Harm::None => {}
            Harm::Abort => std::process::abort(),
            Harm::Overflow => drop(black_box(overflow(0))),
            #[expect(clippy::infinite_loop, reason = "that is the harm")]
            Harm::Loop => loop {
                std::hint::spin_loop();
            },
        }
        self.journal.add(order.number)?;
        Ok(())
    }
}

/// Recurses until the stack is full.
fn overflow(depth: u64) -> u64 {
    let local = black_box([depth; 64]);
    if depth == u64::MAX { 0 } else { overflow(depth + 1) + local[0] }
}

/// The node under test: this program with the handler above.
pub(crate) fn node(args: &Args) -> ExitCode {
    let [journal, starts] = ["journal", "starts"].map(|name| Journal::open(args, name));
    let payment = move || Payment { journal: journal.clone(), starts: starts.clone() };
    service_node::run(args, |mut config| {
        config.node.drain_timeout = DRAIN_TIMEOUT;
        Node::with(config).service(payment)
    })
}

pub(crate) async fn start(folder: &tempfile::TempDir) -> Result<Process, Failed> {
    let this = std::env::current_exe()?;
    let mut node = Process::new(&this, &["unattended-node"], &folder.path().join("data"))?;
    node.start()?;
    node.ready().await?;
    Ok(node)
}

pub(crate) async fn publish(
    node: &Process,
    kind: &str,
    orders: &[(u64, Harm)],
) -> Result<(), Failed> {
    let mut client = Connection::local(node.port);
    for chunk in orders.chunks(500) {
        let line = |&(number, harm): &(u64, Harm)| {
            let data = json!(OrderPlaced { number, harm });
            json!({ "type": kind, "key": number.to_string(), "data": data }).to_string()
        };
        service_node::publish(&mut client, "orders", chunk.iter().map(line)).await?;
    }
    Ok(())
}

/// Numbers of the orders that were handled.
pub(crate) fn handled(node: &Process) -> Result<BTreeSet<u64>, Failed> {
    let journal = std::fs::read_to_string(node.data.with_extension("journal"))?;
    Ok(journal.lines().map(str::parse).collect::<Result<_, _>>()?)
}

/// Events of a version that no handler knows must not delay the valid events behind them.
pub(crate) async fn unknown_versions() -> Result<Item, Failed> {
    const N_EVENTS: u64 = 1_000;
    let folder = tempfile::tempdir()?;
    let mut node = start(&folder).await?;
    let orders: Vec<_> = (0..N_EVENTS).map(|number| (number, Harm::None)).collect();
    publish(&node, "order.placed.v2", &orders).await?;
    publish(&node, "order.placed.v1", &orders).await?;
    let began = Instant::now();
    while handled(&node)?.len() < orders.len() && began.elapsed() < Duration::from_secs(30) {
        sleep(Duration::from_millis(5)).await;
    }
    let (took, n_handled) = (began.elapsed(), handled(&node)?.len());
    node.settled().await?;
    let group: Value = Connection::local(node.port).get("/v1/groups/payment").await?.json()?;
    node.terminate().await?;
    let (dead_letters, state) = (&group["dead_letters"], &group["state"]);
    let holds = n_handled == orders.len()
        && took < Duration::from_secs(2)
        && *dead_letters == N_EVENTS
        && state == "running";
    let line = format!(
        "{N_EVENTS} events of an unknown version, then {N_EVENTS} good ones: {n_handled} handled \
         within {} ms, dead_letters={dead_letters} group={state}",
        took.as_millis()
    );
    Ok(Item { line, holds })
}

/// Handlers that never yield must make the node unready, and must not keep it from stopping.
pub(crate) async fn endless_loops() -> Result<Item, Failed> {
    let folder = tempfile::tempdir()?;
    let mut node = start(&folder).await?;
    publish(&node, "order.placed.v1", &[(1, Harm::Loop), (2, Harm::Loop)]).await?;
    let began = Instant::now();
    let mut detail = String::new();
    while detail.is_empty() && began.elapsed() < Duration::from_secs(30) {
        sleep(Duration::from_millis(50)).await;
        let answer = Connection::local(node.port).get("/readyz").await?;
        if answer.status == 503 {
            detail = String::from_utf8_lossy(&answer.body).into_owned();
        }
    }
    let unready_after = began.elapsed();
    let began = Instant::now();
    let status = node.terminate().await?;
    let stopped_after = began.elapsed();
    let holds = unready_after < Duration::from_secs(10)
        && detail.contains("blocked for 5 s by payment worker")
        && status.success()
        && stopped_after < DRAIN_TIMEOUT + Duration::from_secs(2);
    let line = format!(
        "two endless loops on two threads: not ready after {:.1} s, SIGTERM with a drain \
         timeout of {DRAIN_TIMEOUT:?} ended the process after {:.1} s",
        unready_after.as_secs_f64(),
        stopped_after.as_secs_f64()
    );
    Ok(Item { line, holds })
}
