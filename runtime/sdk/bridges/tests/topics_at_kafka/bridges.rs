//! The reports of bridges about Kafka, and which of Kafka's refusals are final.

use rdkafka::message::{Header, OwnedHeaders};
use tidings_api::BridgeState;
use tidings_config::config::BrokerConfig;

use super::*;

/// A node with only this bridge, named `it`, for the topic `orders` in its log.
async fn start_only(dir: &TempDir, brokers: &str, bridge: BridgeConfig) -> Running {
    let mut config = config(dir, brokers);
    config.broker = BrokerConfig::default();
    let connection = connection_to(brokers);
    let bridge = BridgeConfig { connection, topic: "orders".to_owned(), ..bridge };
    config.bridges.insert("it".to_owned(), bridge);
    start(Node::with(config)).await
}

fn reading() -> BridgeConfig {
    BridgeConfig { read: "source".to_owned(), ..BridgeConfig::default() }
}

/// The marker that commits a transaction has an offset, but no reader gets it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn the_end_of_a_transaction_is_no_lag() {
    let cluster = Kafka::start(1).await;
    let brokers = cluster.bootstrap_servers();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &brokers).set("transactional.id", "shop");
    let producer: BaseProducer = config.create().expect("the configuration is valid");
    producer.init_transactions(LIMIT).expect("the cluster has transactions");
    producer.begin_transaction().expect("it is the first one");
    for topic in ["source", "orders"] {
        let record = BaseRecord::to(topic).key("k").payload(r#"{"id":"a"}"#);
        producer.send(record).expect("the queue has capacity");
    }
    producer.commit_transaction(LIMIT).expect("the broker stores them");

    let dir = TempDir::new().expect("a temporary directory can be created");
    let mut config = super::config(&dir, &brokers);
    let connection = connection_to(&brokers);
    let topic = "copied".to_owned();
    config.bridges.insert("in".to_owned(), BridgeConfig { connection, topic, ..reading() });
    let (running, _calls) = operations::start_payments::<false>(config).await;
    for name in ["in", "broker.orders.shop"] {
        wait_for_bridge(&running, name, |it| (it.copied, it.lag) == (1, Some(0))).await;
    }
    running.stop().await;
}

/// The broker refuses whole requests. Only an event that it also refuses alone becomes a dead letter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn an_event_that_is_refused_alone_becomes_a_dead_letter() {
    let cluster = mock_cluster();
    let dir = TempDir::new().expect("a temporary directory can be created");
    let bridge = BridgeConfig { write: "source".to_owned(), ..BridgeConfig::default() };
    let running = start_only(&dir, &cluster.bootstrap_servers(), bridge).await;
    let events = vec![Placed { id: "a".to_owned() }; 3];
    let errors = [
        RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD,
        RDKafkaRespErr::RD_KAFKA_RESP_ERR_RECORD_LIST_TOO_LARGE,
        RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE,
    ];
    for (n_rounds, error) in (1..).zip(errors) {
        cluster.request_errors(RDKafkaApiKey::Produce, &[error; 2]);
        running.publisher().publish_all(&events).await.expect("the log stores them");
        let is_settled = |it: &BridgeInfo| it.copied + it.refused == 3 * n_rounds;
        let bridge = wait_for_bridge(&running, "it", is_settled).await;
        assert_eq!(bridge.refused, n_rounds, "{error:?}");
    }
    running.stop().await;
}

/// The client is connected, and retries by itself. That must not look healthy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_reader_that_cannot_fetch_is_failing() {
    let cluster = mock_cluster();
    let brokers = cluster.bootstrap_servers();
    produce(&brokers, ["a"]);
    let error = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNSUPPORTED_COMPRESSION_TYPE;
    cluster.request_errors(RDKafkaApiKey::Fetch, &[error; 1_000]);
    let dir = TempDir::new().expect("a temporary directory can be created");
    let running = start_only(&dir, &brokers, reading()).await;
    let bridge = wait_for_bridge(&running, "it", |it| it.state == BridgeState::Failing).await;
    assert!(bridge.last_error.as_ref().is_some_and(|it| it.contains("ompression")), "{bridge:?}");

    cluster.clear_request_errors(RDKafkaApiKey::Fetch);
    wait_for_bridge(&running, "it", |it| it.copied == 1).await;
    running.stop().await;
}

/// The bridge goes on with the oldest message if the broker no longer has the one at its position.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_lost_position_is_reported() {
    let cluster = Kafka::start(1).await;
    let brokers = cluster.bootstrap_servers();
    produce(&brokers, ["a"]);
    commit(&brokers, "source", 100).await;
    let dir = TempDir::new().expect("a temporary directory can be created");
    let bridge = BridgeConfig { group: "tidings-shop".to_owned(), ..reading() };
    let running = start_only(&dir, &brokers, bridge).await;
    wait_for_bridge(&running, "it", |it| format!("{it:?}").contains("was created again")).await;
    running.stop().await;
}

/// Brokers and handlers drop events whose ids they know. An id is only unique together with its source.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn equal_ids_from_two_sources_emit_different_ids() {
    let cluster = Kafka::start(1).await;
    let brokers = cluster.bootstrap_servers();
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", &brokers).create().expect("it is valid");
    for source in ["/shop", "/app"] {
        let attributes = [("ce_id", "1"), ("ce_source", source), ("ce_type", "order.placed.v1")];
        let add = |all: OwnedHeaders, (key, value)| all.insert(Header { key, value: Some(value) });
        let headers = attributes.into_iter().fold(OwnedHeaders::new(), add);
        let record = BaseRecord::to("orders").key("k").payload(r#"{"id":"a"}"#).timestamp(1_000);
        producer.send(record.headers(headers)).expect("the queue has capacity");
    }
    producer.flush(LIMIT).expect("the broker stores them");

    let dir = TempDir::new().expect("a temporary directory can be created");
    let (running, _calls) = operations::start_payments::<false>(config(&dir, &brokers)).await;
    let [first, second] = operations::ids_of_two_payments(&running).await;
    assert_ne!(first, second);
    running.stop().await;
}
