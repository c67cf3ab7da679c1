//! Steps, on whole nodes in memory.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test's helper may panic")]

mod failures;
mod limits;
mod peers;
mod recovery;
mod sagas;
mod stateful;
mod storage;

use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "orders", type = "order.placed.v1", key = buyer)]
struct Order {
    buyer: String,
    cents: u64,
}

fn order(buyer: &str, cents: u64) -> Order {
    Order { buyer: buyer.to_owned(), cents }
}

/// The world outside the service, which outlasts its crashes.
#[derive(Debug, Default)]
struct World {
    n_runs: AtomicU32,
    notes: Mutex<Vec<String>>,
}

impl World {
    /// Whether the handler runs for the first time. Later runs stand for the code after a deploy.
    fn is_first_run(&self) -> bool {
        self.n_runs.load(Ordering::Relaxed) == 1
    }

    /// Fails the first run.
    fn fail_once(&self) -> Handled {
        if self.is_first_run() { Err(Failure::retryable("the first run ends")) } else { Ok(()) }
    }

    fn note(&self, text: impl Into<String>) {
        self.notes.lock().unwrap().push(text.into());
    }

    fn notes(&self) -> Vec<String> {
        self.notes.lock().unwrap().clone()
    }
}

/// The body of a handler.
type Script =
    for<'a> fn(&'a World, Order, &'a Cx) -> Pin<Box<dyn Future<Output = Handled> + Send + 'a>>;

struct Shop {
    world: Arc<World>,
    script: Script,
}

impl Service for Shop {
    const NAME: &'static str = "shop";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.secs()..=1.secs()).attempts(2);
        plan.on(Self::placed.retry(retry).timeout(10.mins()))
    }
}

impl Shop {
    async fn placed(&mut self, order: Order, cx: &mut Cx) -> Handled {
        self.world.n_runs.fetch_add(1, Ordering::Relaxed);
        (self.script)(&self.world, order, cx).await
    }
}

fn shop(world: &Arc<World>, script: Script) -> TestNodeBuilder {
    let world = Arc::clone(world);
    TestNode::builder().service(move || Shop { world: Arc::clone(&world), script })
}

/// A node whose service has settled one order of Ann.
struct Settled {
    node: TestNode,
    world: Arc<World>,
}

impl Settled {
    async fn after(script: Script) -> Self {
        Self::with(|builder| builder, script).await
    }

    async fn after_crashes(script: Script) -> Self {
        Self::with(TestNodeBuilder::crash_after_each_step, script).await
    }

    async fn with(change: fn(TestNodeBuilder) -> TestNodeBuilder, script: Script) -> Self {
        let world = Arc::default();
        let node = change(shop(&world, script)).start().await;
        node.publish(order("ann", 950)).await;
        node.wait_until_settled("shop").await;
        Self { node, world }
    }

    /// Asserts that the order is acknowledged, and that the handler has made these notes.
    async fn assert_done(&self, notes: &[&str]) {
        let dead_letters = self.node.dead_letters().await;
        assert!(dead_letters.is_empty(), "{dead_letters:?}");
        assert_eq!(self.world.notes(), notes);
    }

    /// Asserts that the order is a dead letter with this text, after this number of runs.
    async fn assert_dead(&self, text: &str, n_runs: u64) {
        let dead_letters = self.node.dead_letters().await;
        assert!(
            dead_letters.len() == 1 && dead_letters[0].message.contains(text),
            "{dead_letters:?}"
        );
        assert_eq!(self.node.attempts(), n_runs);
    }

    /// The name of each step, and the number of its calls.
    fn calls(&self) -> Vec<String> {
        let mut calls: Vec<_> =
            self.node.steps().iter().map(|it| format!("{} {}", it.name, it.n_calls)).collect();
        calls.sort();
        calls
    }
}

/// A call that succeeds at once.
async fn gives<T>(value: T) -> Handled<T> {
    Ok(value)
}

/// A call that takes some time.
async fn gives_after(n_secs: u64, text: &str) -> Handled<String> {
    tokio::time::sleep(std::time::Duration::from_secs(n_secs)).await;
    Ok(text.to_owned())
}
