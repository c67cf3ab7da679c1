//! A handler must not see a read model that is behind its topic at Kafka.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rdkafka::message::{Header, OwnedHeaders};
use tidings_types::name::GroupName;

use super::*;

const LAST_PRICE: u32 = 20;
/// Longer than `session.timeout.ms`, after which a consumer without an answer gives up its partitions.
const SESSION_OUTLASTED: Duration = Duration::from_secs(10);

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "prices", type = "price.changed.v1", key = product)]
struct PriceChanged {
    product: String,
    cents: u32,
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
        sleep(100.millis()).await;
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
            sleep(20.millis()).await;
        }
    }
}

#[derive(Clone)]
struct Carts {
    cents: Arc<AtomicU32>,
    charged: UnboundedSender<u32>,
}

impl Service for Carts {
    const NAME: &'static str = "shop";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed)
    }
}

impl Carts {
    async fn placed(&mut self, _: Placed, _: &mut Cx) -> Handled {
        self.charged.send(self.cents.load(Ordering::Relaxed))?;
        Ok(())
    }
}

/// A process whose carts read the prices of its read model.
struct Checkout {
    running: Running,
    charges: UnboundedReceiver<u32>,
}

impl Checkout {
    async fn start(mut config: Config, prices: &Prices) -> Self {
        config.broker.topics.insert("prices".to_owned(), "prices".to_owned());
        let (charged, charges) = unbounded_channel();
        let carts = Carts { cents: Arc::clone(&prices.cents), charged };
        let prices = prices.clone();
        let node =
            Node::with(config).service(move || carts.clone()).service(move || prices.clone());
        Self { running: start(node).await, charges }
    }

    async fn place_order(&self) {
        let order = Placed { id: "a".to_owned() };
        self.running.publisher().publish(&order).await.expect("the order is stored");
    }

    async fn next_charge(&mut self) -> u32 {
        timeout(LIMIT, self.charges.recv()).await.ok().flatten().expect("it is charged in time")
    }

    fn is_ready(&self) -> bool {
        self.running.admin().health().checks().iter().all(|check| check.ok)
    }
}

/// One partition of the prices is empty. The other ends with the marker of a transaction, which no position passes.
async fn cluster_with_prices() -> Kafka {
    let cluster = Kafka::start(1).await;
    for topic in ["prices", "prices.prices.dead"] {
        cluster.create_topic(topic, 2).await;
    }
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster.bootstrap_servers()).set("transactional.id", "catalog");
    let producer: BaseProducer = config.create().expect("the configuration is valid");
    producer.init_transactions(LIMIT).expect("the cluster has transactions");
    producer.begin_transaction().expect("it is the first one");
    for cents in 1..=LAST_PRICE {
        let id = cents.to_string();
        let attributes = [
            ("ce_specversion", "1.0"),
            ("ce_id", id.as_str()),
            ("ce_source", "/catalog"),
            ("ce_type", "price.changed.v1"),
        ];
        let mut headers = OwnedHeaders::new();
        for (key, value) in attributes {
            headers = headers.insert(Header { key, value: Some(value) });
        }
        let payload = format!(r#"{{"product":"tea","cents":{cents}}}"#);
        let record = BaseRecord::to("prices").key("tea").payload(payload.as_str());
        producer.send(record.headers(headers)).expect("the queue has capacity");
    }
    producer.commit_transaction(LIMIT).expect("the broker stores them");
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn orders_wait_for_the_replay_of_prices_at_kafka() {
    let cluster = cluster_with_prices().await;
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["a", "b", "c"]).await;
    let dir = TempDir::new().unwrap();
    let mut checkout = Checkout::start(config(&dir, &brokers), &Prices::default()).await;
    for _ in 0..3 {
        assert_eq!(checkout.next_charge().await, LAST_PRICE);
    }
    checkout.running.stop().await;
}

/// The orders are in the log, so only the read model needs the broker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn orders_wait_after_the_read_model_has_lost_its_partitions() {
    let cluster = cluster_with_prices().await;
    let dir = TempDir::new().unwrap();
    let mut config = config(&dir, &cluster.bootstrap_servers());
    config.broker.topics.clear();
    let prices = Prices::default();
    let mut checkout = Checkout::start(config, &prices).await;
    checkout.place_order().await;
    assert_eq!(checkout.next_charge().await, LAST_PRICE);

    prices.set_stuck(true);
    let price = PriceChanged { product: "tea".to_owned(), cents: LAST_PRICE + 1 };
    checkout.running.publisher().publish(&price).await.unwrap();
    prices.wait_for_failures(1).await;
    cluster.freeze_for(SESSION_OUTLASTED).await;
    // The read model has joined again, and has got a new copy of the price.
    prices.wait_for_failures(2).await;
    checkout.place_order().await;
    prices.set_stuck(false);
    assert_eq!(checkout.next_charge().await, LAST_PRICE + 1);
    checkout.running.stop().await;
}

/// The first process has the only partition of the orders when a replay of its prices gets stuck. The second process
/// starts with a stuck replay, so a rolling deploy must wait for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_service_that_waits_for_long_hands_its_partitions_over() {
    let cluster = cluster_with_prices().await;
    let brokers = cluster.bootstrap_servers();
    let first_dir = TempDir::new().unwrap();
    let first_prices = Prices::default();
    let mut first = Checkout::start(config(&first_dir, &brokers), &first_prices).await;
    first.place_order().await;
    assert_eq!(first.next_charge().await, LAST_PRICE);
    assert_eq!(position(&brokers).await, Offset::Offset(1));
    first_prices.set_stuck(true);
    first.running.admin().services().restart(&GroupName::new("prices").unwrap()).await.unwrap();

    let second_dir = TempDir::new().unwrap();
    let second_prices = Prices::default();
    second_prices.set_stuck(true);
    let mut second = Checkout::start(config(&second_dir, &brokers), &second_prices).await;
    first_prices.wait_for_failures(1).await;
    second_prices.wait_for_failures(1).await;
    assert!(!second.is_ready());

    first.place_order().await;
    second_prices.set_stuck(false);
    assert_eq!(second.next_charge().await, LAST_PRICE);
    assert!(second.is_ready());
    first.running.stop().await;
    second.running.stop().await;
}
