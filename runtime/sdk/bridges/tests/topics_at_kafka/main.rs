//! Topics at Kafka, with nodes in the process of the test.
//!
//! Each test starts a broker, so all are ignored, and only `.ci/full` runs them.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tempfile::TempDir;
use tidings::api::BridgeInfo;
use tidings::node::Running;
use tidings::prelude::*;
use tidings_admin::NodeInternals;
use tidings_bridges::Bridges;
use tidings_config::config::{BridgeConfig, Config, ConnectionConfig, Secret};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

mod bridges;
mod keys;
mod operations;
mod read_models;
mod server;

use server::{Kafka, mock_cluster};

const LIMIT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "orders", type = "order.placed.v1", key = id, reply = ())]
struct Placed {
    id: String,
}

struct Shop {
    received: UnboundedSender<String>,
}

impl Service for Shop {
    const NAME: &'static str = "shop";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.from_now().on(Self::placed)
    }
}

impl Shop {
    async fn placed(&mut self, placed: Placed, _: &mut Cx) -> Handled {
        self.received.send(placed.id)?;
        Ok(())
    }
}

/// A process without any data from earlier processes.
fn node(dir: &TempDir, brokers: &str) -> Node {
    Node::with(config(dir, brokers))
}

fn config(dir: impl AsRef<Path>, brokers: &str) -> Config {
    let mut config = Config::default();
    config.http.port = 0;
    config.node.data_dir = dir.as_ref().to_owned();
    config.broker.connection = connection_to(brokers);
    config.broker.topics.insert("orders".to_owned(), "orders".to_owned());
    config.broker.connection.options.insert("message.max.bytes".to_owned(), Secret::new("1000"));
    config
}

fn connection_to(brokers: &str) -> ConnectionConfig {
    let mut connection = ConnectionConfig::default();
    connection.url = format!("kafka://{brokers}");
    connection
}

async fn start(node: Node) -> Running {
    node.bridges().expect("the feature is on").start().await.expect("the directory is new")
}

async fn publish(brokers: &str, ids: &[&str]) {
    let dir = TempDir::new().expect("a temporary directory can be created");
    let running = start(node(&dir, brokers)).await;
    for id in ids {
        let published = running.publisher().publish(&Placed { id: (*id).to_owned() }).await;
        published.expect("the broker stores it");
    }
    running.stop().await;
}

/// A client of the service's group.
fn member(brokers: &str) -> BaseConsumer {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers).set("group.id", "tidings-shop");
    config.create().expect("the configuration is valid")
}

/// Commits a position in the first partition for the group of the service. A new broker refuses that at first.
async fn commit(brokers: &str, topic: &str, offset: i64) {
    let consumer = member(brokers);
    let mut known = TopicPartitionList::new();
    known.add_partition_offset(topic, 0, Offset::Offset(offset)).expect("it is not negative");
    let began = Instant::now();
    while let Err(error) = consumer.commit(&known, CommitMode::Sync) {
        assert!(began.elapsed() < LIMIT, "{error}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// The position that the group of the service has committed.
async fn position(brokers: &str) -> Offset {
    let consumer = member(brokers);
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition("orders", 0);
    let began = Instant::now();
    while began.elapsed() < LIMIT {
        let committed = consumer.committed_offsets(partitions.clone(), REQUEST_TIMEOUT);
        let offset = committed.ok().and_then(|it| Some(it.elements().first()?.offset()));
        if let Some(offset) = offset.filter(|it| *it != Offset::Invalid) {
            return offset;
        }
        sleep(Duration::from_millis(50)).await;
    }
    panic!("the group has committed no position within {LIMIT:?}");
}

/// The service ends before it has got any event. Its group must still know where it started.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_group_that_starts_now_gets_what_is_published_while_it_is_down() {
    let cluster = Kafka::start(1).await;
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["before"]).await;

    let (sender, mut received): (_, UnboundedReceiver<String>) = unbounded_channel();
    let shop = move || Shop { received: sender.clone() };
    let dir = TempDir::new().expect("a temporary directory can be created");
    let first = start(node(&dir, &brokers).service(shop.clone())).await;
    assert_eq!(position(&brokers).await, Offset::Offset(1), "after the event from before");
    first.stop().await;
    publish(&brokers, &["while down"]).await;

    let dir = TempDir::new().expect("a temporary directory can be created");
    let second = start(node(&dir, &brokers).service(shop)).await;
    let id = timeout(LIMIT, received.recv()).await.expect("the event arrives in time");
    assert_eq!(id.as_deref(), Some("while down"));
    second.stop().await;
}

/// Only a new group starts at the newest event. A group that has a position in any partition reads
/// all other partitions from the first event on: partitions that were added, and events after a
/// position that no longer exists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_known_group_skips_nothing() {
    let cluster = Kafka::start(2).await;
    let brokers = cluster.bootstrap_servers();
    commit(&brokers, "orders", 100).await;
    let ids = ["a", "b", "c", "d", "e", "f", "g", "h"];
    publish(&brokers, &ids).await;

    let (sender, mut received) = unbounded_channel();
    let dir = TempDir::new().expect("a temporary directory can be created");
    let running =
        start(node(&dir, &brokers).service(move || Shop { received: sender.clone() })).await;
    let mut found = Vec::new();
    while found.len() < ids.len() {
        found.extend(timeout(LIMIT, received.recv()).await.expect("all events arrive in time"));
    }
    found.sort_unstable();
    assert_eq!(found, ids);
    running.stop().await;
}

/// Concurrent publishes are sent together. When one fails, the results of its remaining events must not go to
/// the next publisher, whose event would then be acknowledged without being stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn each_publisher_gets_its_own_result() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().expect("a temporary directory can be created");
    let running = start(node(&dir, &cluster.bootstrap_servers())).await;
    let publisher = running.publisher();
    let [too_large, small] = [1_000, 1].map(|n_bytes| Placed { id: "x".repeat(n_bytes) });
    publisher.publish(&small).await.expect("the broker stores it");

    let both = [too_large.clone(), small];
    let publishes =
        (0..20).map(|_| join(publisher.publish_all(&both), publisher.publish(&too_large)));
    for (first, second) in join_all(publishes).await {
        assert!(first.is_err() && second.is_err(), "{first:?} {second:?}");
    }
    running.stop().await;
}

/// The broker refuses the request with the first event. Later events of its key are queued already, and must not
/// be stored before its retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn events_do_not_overtake_a_refused_request() {
    let cluster = mock_cluster();
    let dir = TempDir::new().expect("a temporary directory can be created");
    let mut config = config(&dir, &cluster.bootstrap_servers());
    for name in ["batch.num.messages", "max.in.flight"] {
        config.broker.connection.options.insert(name.to_owned(), Secret::new("1"));
    }
    let running = start(Node::with(config)).await;
    let publisher = running.publisher();
    let event = Placed { id: "a".to_owned() };
    let first = publisher.publish(&event).await.expect("the broker stores it").offset.get();

    let error = RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD;
    cluster.request_errors(RDKafkaApiKey::Produce, &[error]);
    let published = publisher.publish_all(&vec![event; 3]).await.expect("the retry succeeds");
    let offsets: Vec<_> = published.iter().map(|it| it.offset.get()).collect();
    assert_eq!(offsets, [first + 1, first + 2, first + 3]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_request_for_a_reply_is_refused() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().expect("a temporary directory can be created");
    let running = start(Node::with(config(&dir, &cluster.bootstrap_servers()))).await;
    let asked = running.publisher().ask("shop", &Placed { id: "a".to_owned() }, LIMIT).await;
    assert_eq!(asked, Err(AskError::AtBroker { service: "shop".to_owned(), topic: "orders" }));
    running.stop().await;
}

/// Writes to the topic `source`, as another program would.
fn produce<'a>(brokers: &str, payloads: impl IntoIterator<Item = &'a str>) {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers).set("linger.ms", "1000");
    let producer: BaseProducer = config.create().expect("the configuration is valid");
    for payload in payloads {
        producer
            .send(BaseRecord::to("source").key("k").payload(payload))
            .expect("the queue has capacity");
    }
    producer.flush(LIMIT).expect("the broker stores them");
}

/// A node whose bridge `in` copies the topic `source`.
async fn start_bridge(dir: &TempDir, brokers: &str, topic: &str) -> Running {
    let mut config = config(dir, brokers);
    let connection = connection_to(brokers);
    let read = "source".to_owned();
    let topic = topic.to_owned();
    config
        .bridges
        .insert("in".to_owned(), BridgeConfig { connection, read, topic, ..Default::default() });
    start(Node::with(config)).await
}

async fn wait_for_bridge(
    running: &Running,
    name: &str,
    is_done: impl Fn(&BridgeInfo) -> bool,
) -> BridgeInfo {
    let began = Instant::now();
    loop {
        let bridges = running.admin().bridges().list().await.expect("the node runs");
        let bridge = bridges.into_iter().find(|it| it.name == name).expect("it is configured");
        if is_done(&bridge) {
            return bridge;
        }
        assert!(began.elapsed() < LIMIT, "{bridge:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// The broker that stores the topic can have a lower size limit than tidings.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_message_that_the_broker_refuses_does_not_stop_a_bridge() {
    let cluster = Kafka::start(1).await;
    let brokers = cluster.bootstrap_servers();
    produce(&brokers, ["before", &"x".repeat(2_000), "after"]);

    let dir = TempDir::new().expect("a temporary directory can be created");
    let running = start_bridge(&dir, &brokers, "orders").await;
    let bridge =
        wait_for_bridge(&running, "in", |it| it.copied == 2 || it.last_error.is_some()).await;
    assert_eq!((bridge.copied, bridge.refused, bridge.last_error), (2, 1, None));
    let stored = member(&brokers).fetch_watermarks("orders", 0, REQUEST_TIMEOUT);
    assert_eq!(stored, Ok((0, 2)), "the other messages are stored once");
    running.stop().await;
}
