//! A broker of Apache Kafka for one test, and librdkafka's mock for errors that no broker gives on demand.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use tempfile::TempDir;
use tokio::time::sleep;

use super::LIMIT;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/kafka/kafka.py");
const TOPICS: [&str; 3] = ["orders", "orders.shop.dead", "source"];

/// A broker, which is killed on drop.
pub(crate) struct Kafka {
    address: String,
    folder: TempDir,
}

impl Kafka {
    /// Starts a broker with the topics that most tests use.
    pub(crate) async fn start(n_partitions: i32) -> Self {
        let folder = TempDir::new().expect("a temporary directory can be created");
        let mut up = script("up", folder.path());
        let output = up.arg("group.min.session.timeout.ms=1000").output().expect("Python runs");
        let address = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        let kafka = Self { address, folder };
        assert!(output.status.success(), "Kafka has not started");
        for topic in TOPICS {
            kafka.create_topic(topic, n_partitions).await;
        }
        kafka
    }

    pub(crate) fn bootstrap_servers(&self) -> String {
        self.address.clone()
    }

    pub(crate) async fn freeze_for(&self, time: Duration) {
        let run = |action| script(action, self.folder.path()).status().expect("Python runs");
        assert!(run("freeze").success());
        sleep(time).await;
        assert!(run("thaw").success());
    }

    pub(crate) async fn create_topic(&self, name: &str, n_partitions: i32) {
        let admin = ClientConfig::new().set("bootstrap.servers", &self.address).create();
        let admin: AdminClient<DefaultClientContext> = admin.expect("the configuration is valid");
        let topic = NewTopic::new(name, n_partitions, TopicReplication::Fixed(1));
        let options = AdminOptions::new().operation_timeout(Some(LIMIT / 2));
        let created = admin.create_topics([&topic], &options).await.expect("the broker answers");
        assert_eq!(created, [Ok(name.to_owned())]);
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        let _ = script("kill", self.folder.path()).status();
    }
}

fn script(action: &str, folder: &Path) -> Command {
    let mut command = Command::new(SCRIPT);
    command.arg(action).arg(folder).stderr(Stdio::inherit());
    command
}

/// A mock with the same topics, of one partition each. It does not let clients create topics.
pub(crate) fn mock_cluster() -> MockCluster<'static, DefaultProducerContext> {
    let cluster = MockCluster::new(1).expect("a port is free");
    for topic in TOPICS {
        cluster.create_topic(topic, 1, 1).expect("the name is new");
    }
    cluster
}
