//! A handler must not see a read model that is still replaying a topic at the broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tidings::prelude::*;
use tidings_bridges::Bridges;
use tidings_config::config::Config;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use crate::brokers::server::{Broker, Kind, new_place};

const LAST_PRICE: u32 = 20;
const N_ORDERS: u32 = 32;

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

#[derive(Clone)]
struct Prices {
    cents: Arc<AtomicU32>,
}

impl Service for Prices {
    const GROUP: &'static str = "prices";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.replay_on_start().on(Self::changed)
    }
}

impl Prices {
    async fn changed(&mut self, price: PriceChanged, _: &mut Cx) -> Handled {
        // The replay is slow, so an order that does not wait overtakes it.
        sleep(Duration::from_millis(50)).await;
        self.cents.store(price.cents, Ordering::Relaxed);
        Ok(())
    }
}

#[derive(Clone)]
struct Carts {
    cents: Arc<AtomicU32>,
    charged: UnboundedSender<u32>,
}

impl Service for Carts {
    const GROUP: &'static str = "carts";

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

/// All prices have one key, so three of their four partitions are empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn orders_wait_for_the_replay_of_prices_at_nats() {
    let broker = Broker::any(Kind::Nats);
    let (prices_stream, orders_stream) = (new_place(), new_place());
    let node = |dir: &TempDir| {
        let mut config = Config::default();
        config.http.port = 0;
        config.node.data_dir = dir.path().to_owned();
        config.broker.url = broker.url.clone();
        config.broker.partitions = 4;
        config.broker.topics.insert("prices".to_owned(), prices_stream.clone());
        config.broker.topics.insert("orders".to_owned(), orders_stream.clone());
        Node::with(config)
    };

    let first_dir = TempDir::new().unwrap();
    let first = node(&first_dir).bridges().unwrap().start().await.unwrap();
    for cents in 1..=LAST_PRICE {
        let price = PriceChanged { product: "tea".to_owned(), cents };
        first.publisher().publish(&price).await.unwrap();
    }
    for order in 0..N_ORDERS {
        first.publisher().publish(&OrderPlaced { order }).await.unwrap();
    }
    first.stop().await;

    let (charged, mut charges) = unbounded_channel();
    let prices = Prices { cents: Arc::default() };
    let carts = Carts { cents: Arc::clone(&prices.cents), charged };
    let second_dir = TempDir::new().unwrap();
    let shop = node(&second_dir).service(move || carts.clone()).service(move || prices.clone());
    let second = shop.bridges().unwrap().start().await.unwrap();
    for _ in 0..N_ORDERS {
        let charge = timeout(Duration::from_secs(60), charges.recv()).await.unwrap();
        assert_eq!(charge, Some(LAST_PRICE));
    }
    second.stop().await;
}
