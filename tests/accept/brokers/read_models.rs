//! A handler must not see a read model that is behind its topic at the broker, and in a cell it has the whole topic.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;
use tidings::node::Running;
use tidings::prelude::*;
use tidings_bridges::Bridges;
use tidings_config::config::Config;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use crate::brokers::cells::{keys, publish};
use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind, new_place};
use crate::harness::{self, Cli as _, becomes};

const LAST_PRICE: u32 = 20;
const N_ORDERS: u32 = 32;
const LIMIT: Duration = Duration::from_secs(60);

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "prices", type = "price.changed.v1", key = product)]
struct PriceChanged {
    product: String,
    cents: u32,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "orders", type = "order.placed.v1", key = order)]
struct OrderPlaced {
    order: u32,
}

#[derive(Clone, Default)]
struct Prices {
    cents: Arc<AtomicU32>,
    is_stuck: Arc<AtomicBool>,
    /// The first attempts that have failed because the service was stuck.
    n_failed: Arc<AtomicU32>,
}

impl Service for Prices {
    const NAME: &'static str = "prices";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.replay_on_start().on(Self::changed)
    }
}

impl Prices {
    async fn changed(&mut self, price: PriceChanged, cx: &mut Cx) -> Handled {
        if self.is_stuck.load(Ordering::Relaxed) {
            self.n_failed.fetch_add(u32::from(cx.attempt() == 1), Ordering::Relaxed);
            return Err(Failure::retryable_in(200.millis(), "the exchange rates are missing"));
        }
        // The replay is slow, so an order that does not wait overtakes it.
        sleep(Duration::from_millis(50)).await;
        self.cents.store(price.cents, Ordering::Relaxed);
        Ok(())
    }

    fn set_stuck(&self, is_stuck: bool) {
        self.is_stuck.store(is_stuck, Ordering::Relaxed);
    }

    async fn wait_for_failures(&self, n_failed: u32) {
        let began = Instant::now();
        while self.n_failed.load(Ordering::Relaxed) < n_failed {
            assert!(began.elapsed() < LIMIT, "the read model gets no price");
            sleep(Duration::from_millis(20)).await;
        }
    }
}

#[derive(Clone)]
struct Carts {
    cents: Arc<AtomicU32>,
    charged: UnboundedSender<u32>,
}

impl Service for Carts {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
    }
}

impl Carts {
    async fn placed(&mut self, _: OrderPlaced, _: &mut Cx) -> Handled {
        self.charged.send(self.cents.load(Ordering::Relaxed))?;
        Ok(())
    }
}

/// The streams of a test. All prices have one key, so three of their four partitions are empty.
struct Market {
    broker: Broker,
    prices_stream: String,
    orders_stream: String,
}

impl Market {
    fn new(broker: Broker) -> Self {
        Self { broker, prices_stream: new_place(), orders_stream: new_place() }
    }

    fn config(&self) -> Config {
        let mut config = Config::default();
        config.http.port = 0;
        config.broker.connection.url.clone_from(&self.broker.url);
        config.broker.partitions = 4;
        config.broker.topics.insert("prices".to_owned(), self.prices_stream.clone());
        config.broker.topics.insert("orders".to_owned(), self.orders_stream.clone());
        config
    }

    /// Publishes all prices and orders through a process that has no services.
    async fn fill(&self) {
        let dir = TempDir::new().unwrap();
        let mut config = self.config();
        config.node.data_dir = dir.path().to_owned();
        let running = Node::with(config).bridges().unwrap().start().await.unwrap();
        for cents in 1..=LAST_PRICE {
            let price = PriceChanged { product: "tea".to_owned(), cents };
            running.publisher().publish(&price).await.unwrap();
        }
        for order in 0..N_ORDERS {
            running.publisher().publish(&OrderPlaced { order }).await.unwrap();
        }
        running.stop().await;
    }
}

/// A process whose carts read the prices of its read model.
struct Shop {
    running: Running,
    charges: UnboundedReceiver<u32>,
    _dir: TempDir,
}

impl Shop {
    async fn start(mut config: Config, prices: &Prices) -> Self {
        let dir = TempDir::new().unwrap();
        config.node.data_dir = dir.path().to_owned();
        let (charged, charges) = unbounded_channel();
        let carts = Carts { cents: Arc::clone(&prices.cents), charged };
        let prices = prices.clone();
        let node =
            Node::with(config).service(move || carts.clone()).service(move || prices.clone());
        Self { running: node.bridges().unwrap().start().await.unwrap(), charges, _dir: dir }
    }

    async fn assert_charges(&mut self, n_orders: u32, cents: u32) {
        for _ in 0..n_orders {
            assert_eq!(timeout(LIMIT, self.charges.recv()).await.unwrap(), Some(cents));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn orders_wait_for_the_replay_of_prices_at_nats() {
    let market = Market::new(Broker::any(Kind::Nats));
    market.fill().await;
    let mut shop = Shop::start(market.config(), &Prices::default()).await;
    shop.assert_charges(N_ORDERS, LAST_PRICE).await;
    shop.running.stop().await;
}

/// The log of a new cell is empty when its read model starts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn orders_wait_for_the_prices_that_the_broker_holds_for_a_cell() {
    let market = Market::new(Broker::any(Kind::chosen_with_log()));
    market.fill().await;
    let mut config = market.config();
    let broker = std::mem::take(&mut config.broker);
    config.cell.number = 1;
    config.cell.name = new_place();
    config.cell.connection = broker.connection;
    config.cell.topics = broker.topics;
    config.cell.partitions = broker.partitions;
    let mut shop = Shop::start(config, &Prices::default()).await;
    shop.assert_charges(N_ORDERS, LAST_PRICE).await;
    shop.running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_process_that_waits_for_its_read_model_leaves_all_orders_to_another_process() {
    let market = Market::new(Broker::any(Kind::Nats));
    market.fill().await;
    let stuck = Prices::default();
    stuck.set_stuck(true);
    let waiting = Shop::start(market.config(), &stuck).await;
    stuck.wait_for_failures(1).await;

    let mut other = Shop::start(market.config(), &Prices::default()).await;
    other.assert_charges(N_ORDERS, LAST_PRICE).await;
    waiting.running.stop().await;
    other.running.stop().await;
}

/// The orders of this process are in its log, so they do not need the broker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn orders_wait_after_the_read_model_has_lost_its_connection() {
    let mut market = Market::new(Broker::own(Kind::Nats, ""));
    market.fill().await;
    let mut config = market.config();
    config.broker.topics.remove("orders");
    let prices = Prices::default();
    let mut shop = Shop::start(config, &prices).await;
    shop.running.publisher().publish(&OrderPlaced { order: 0 }).await.unwrap();
    shop.assert_charges(1, LAST_PRICE).await;

    prices.set_stuck(true);
    let price = PriceChanged { product: "tea".to_owned(), cents: LAST_PRICE + 1 };
    shop.running.publisher().publish(&price).await.unwrap();
    prices.wait_for_failures(1).await;
    market.broker.crash();
    // A reader may not notice an outage that is shorter than the timeout of its requests.
    sleep(Duration::from_secs(7)).await;
    market.broker.start();
    // The read model has connected again, and has got a new copy of the price.
    prices.wait_for_failures(2).await;
    shop.running.publisher().publish(&OrderPlaced { order: 1 }).await.unwrap();
    prices.set_stuck(false);
    shop.assert_charges(1, LAST_PRICE + 1).await;
    shop.running.stop().await;
}

fn start_with_list(broker: &Broker, node: &mut harness::Node, cell: &str) {
    node.start(broker.cell_command(node, "marks-and-list", cell));
}

fn cell_with_list(broker: &Broker, cell: &str) -> harness::Node {
    let mut node = harness::Node::new();
    start_with_list(broker, &mut node, cell);
    node
}

/// Waits until the read model of a cell has exactly these keys, and each of them exactly these numbers.
#[track_caller]
fn assert_lists(cell: &harness::Node, keys: impl Iterator<Item = String>, numbers: Range<u64>) {
    let numbers: Value = numbers.collect();
    let expected: Value = keys.map(|key| (key, numbers.clone())).collect();
    becomes(PATIENCE, expected, || cell.json("/list"));
}

/// Each move follows a publish at once, so some events are not mirrored yet.
#[test]
#[ignore = "broker"]
fn a_read_model_gets_each_event_once_in_each_cell_while_partitions_move_there_and_back() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let one = cell_with_list(&broker, "1/1");
    publish(&one, 0..10);
    let two = cell_with_list(&broker, "2/1");
    one.wait_for_cells(2);
    publish(&one, 10..20);
    one.run("cell move --to 2 --partitions 1,3,5");
    publish(&one, 20..30);

    let mut three = cell_with_list(&broker, "3/1");
    assert_lists(&three, keys(), 0..30);
    three.kill();
    publish(&one, 30..40);
    two.run("cell move --to 1 --partitions 1,3");
    publish(&one, 40..50);
    start_with_list(&broker, &mut three, "3/1");
    for cell in [&one, &two, &three] {
        assert_lists(cell, keys(), 0..50);
    }
}

#[test]
#[ignore = "broker"]
fn a_route_reads_its_own_write_in_the_read_model_of_any_cell() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let [one, two] = ["1/1", "2/1"].map(|cell| cell_with_list(&broker, cell));
    one.wait_for_cells(2);
    one.run("cell move --to 2 --partitions 1,3,5");
    for key in [1, 2].map(|cell| broker.keys_of(cell).remove(0)) {
        assert_eq!(one.json(&format!("/list/{key}/0")), json!([0]));
        assert_eq!(two.json(&format!("/list/{key}/1")), json!([0, 1]));
    }
}

#[test]
#[ignore = "broker"]
fn a_read_model_starts_again_without_erased_keys_and_without_the_cell_that_owns_the_others() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let [mut one, mut two] = ["1/2", "2/2"].map(|cell| cell_with_list(&broker, cell));
    publish(&two, 0..5);
    for cell in [&one, &two] {
        assert_lists(cell, keys(), 0..5);
    }
    let erased = broker.keys_of(2).remove(0);
    two.run(&format!("erase --topic * --key {erased} --discard-unhandled"));
    two.kill();
    start_with_list(&broker, &mut one, "1/2");
    assert_lists(&one, keys().filter(|key| *key != erased), 0..5);
    one.bridge_becomes("cell", json!({ "warnings": "get no events from cell 2" }));

    // The other services of the process do not wait for that cell.
    let own = broker.keys_of(1).remove(0);
    publish(&one, 5..6);
    becomes(PATIENCE, (0..6).collect::<Value>(), || one.state_of("marks", &own));
}
