//! Tests of several nodes in memory: what a node knows to be wrong is a problem in the status, a
//! metric and a log line.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Once};
use std::time::Duration;

use tidings_log::MemoryDisk;
use tidings_types::event::NewEvent;
use tidings_types::id::NodeId;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tokio::time::{sleep, timeout};

use crate::api::ProblemInfo;
use crate::handle::NodeHandle;
use crate::testkit::{TestCore, TestNetwork};

const PAYLOAD: &[u8] = b"the payload that gets damaged";

thread_local! {
    /// What this test has logged. All of its nodes run on its thread.
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn n_logged(text: &str) -> usize {
    LOG.with_borrow(|log| String::from_utf8_lossy(log).matches(text).count())
}

/// Waits, in virtual time, until `look` finds something.
async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let found = async {
        loop {
            match look().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    timeout(Duration::from_secs(60), found).await.unwrap_or_else(|_| panic!("never: {what}"))
}

fn topic() -> TopicName {
    TopicName::new("users").unwrap()
}

struct Cluster {
    network: TestNetwork,
    nodes: BTreeMap<u32, TestCore>,
}

impl Cluster {
    /// Three nodes with one event.
    async fn start() -> Self {
        static LOGGING: Once = Once::new();
        LOGGING.call_once(|| {
            tracing_subscriber::fmt().with_ansi(false).with_writer(|| LogWriter).init()
        });
        let mut cluster = Self { network: TestNetwork::new(3), nodes: BTreeMap::new() };
        for node in 1..=3 {
            cluster.start_node(node, Arc::default()).await;
        }
        cluster.publish(PAYLOAD).await;
        cluster
    }

    async fn start_node(&mut self, node: u32, disk: Arc<MemoryDisk>) {
        let (id, network) = (NodeId::new(node), Some(self.network.clone()));
        let started = TestCore::start_as(id, network, disk, Vec::new(), "nowhere".into());
        self.nodes.insert(node, started.await.unwrap());
    }

    async fn crash(&mut self, node: u32) -> Arc<MemoryDisk> {
        self.nodes.remove(&node).unwrap().crash().await
    }

    fn handle(&self, node: u32) -> &NodeHandle {
        &self.nodes[&node].handle
    }

    /// The leader, then the other two of the first nodes.
    async fn roles(&self) -> [u32; 3] {
        let leads = |node: &u32| self.handle(*node).is_leader();
        let leader = until("a leader", async || self.nodes.keys().copied().find(leads)).await;
        [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    async fn publish(&self, payload: &[u8]) {
        let [leader, ..] = self.roles().await;
        let publisher = self.handle(leader).publisher();
        let topic = publisher.topic(&topic()).await.unwrap();
        let mut buffer = [0; tidings_types::event::ID_BYTES];
        let time_ms = publisher.wall_ms();
        let id = publisher.new_id(time_ms, &mut buffer);
        let event = NewEvent { id, kind: "test.v1", key: b"", time_ms, headers: b"", payload };
        publisher.publish(topic, &event).await.unwrap();
    }

    async fn can_read(&self, node: u32) -> bool {
        self.handle(node).read(&topic(), Offset::new(0), 1).await.is_ok_and(|it| it.len() == 1)
    }

    async fn problems(&self, asked: u32) -> Vec<ProblemInfo> {
        self.handle(asked).overview().await.unwrap().problems
    }

    /// Waits until the log reports a problem although nobody asks. Then the status and the metrics of
    /// the asked node must have it too.
    async fn problem(&self, asked: u32, kind: &str, node: u32) -> ProblemInfo {
        let name = format!("n{node}");
        let line = format!("kind=\"{kind}\" subject=\"{name}\"");
        until(&format!("a log line with {line}"), async || (0 < n_logged(&line)).then_some(()))
            .await;
        let is_it = |it: &ProblemInfo| it.kind == kind && it.node.as_ref() == Some(&name);
        let problem =
            until(kind, async || self.problems(asked).await.into_iter().find(is_it)).await;
        let metric = format!("tidings_problem_severity{{kind=\"{kind}\",subject=\"{name}\"}}");
        let metrics = self.handle(asked).metrics().encode();
        assert!(metrics.contains(&format!("{metric} {}\n", problem.severity)), "{metrics}");
        problem
    }

    async fn until_no_problem(&self, asked: u32) {
        until("no problem", async || self.problems(asked).await.is_empty().then_some(())).await;
        assert!(!self.handle(asked).metrics().encode().contains("tidings_problem_severity{"));
    }

    async fn until_has_log(&self, node: u32) {
        let has_event = async || self.can_read(node).await.then_some(());
        until("the new node has the log", has_event).await;
    }
}

/// Each node logs one line when a problem begins and one when it ends, however long it lasts.
#[tokio::test(start_paused = true)]
async fn a_problem_is_a_metric_and_two_log_lines() {
    let mut cluster = Cluster::start().await;
    let [leader, follower, _] = cluster.roles().await;
    let disk = cluster.crash(follower).await;
    let problem = cluster.problem(leader, "node_down", follower).await;
    assert_eq!(problem.command, "tidings node ls", "`tidings revive` needs `tidings up`");
    sleep(Duration::from_secs(60)).await;
    assert_eq!(n_logged(&format!("problem: n{follower} is down")), 2);
    cluster.start_node(follower, disk).await;
    cluster.until_no_problem(leader).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(n_logged(&format!("problem has ended: n{follower} is down")), 2);
}

/// A learner is no part of any majority.
#[tokio::test(start_paused = true)]
async fn the_majority_counts_only_voters() {
    let mut cluster = Cluster::start().await;
    cluster.start_node(4, Arc::default()).await;
    cluster.until_has_log(4).await;
    let [leader, follower, other] = cluster.roles().await;
    cluster.crash(4).await;
    cluster.crash(follower).await;
    let titles = cluster.problems(leader).await.into_iter().map(|it| it.title);
    assert_eq!(titles.collect::<Vec<_>>(), [format!("n{follower} is down"), "n4 is down".into()]);
    cluster.crash(other).await;
    let detail = cluster.problems(leader).await.swap_remove(0).detail;
    assert!(detail.starts_with("1 of 3 voting nodes are up, and a majority of 2"), "{detail}");
}

/// The problem must name the node whose clock is wrong, and end when the clock is corrected.
#[tokio::test(start_paused = true)]
async fn a_wrong_clock_is_a_problem() {
    let cluster = Cluster::start().await;
    let [leader, follower, _] = cluster.roles().await;
    cluster.nodes[&leader].set_wall_clock(-5_400_000);
    let problem = cluster.problem(follower, "clocks_differ", leader).await;
    assert_eq!(problem.title, format!("The clock of n{leader} is 1h 30m behind"));
    assert_eq!(cluster.problems(follower).await.len(), 1);
    let metrics = cluster.handle(leader).metrics().encode();
    assert!(metrics.contains("tidings_clock_offset_seconds -5400.0\n"), "{metrics}");
    cluster.nodes[&leader].set_wall_clock(5_400_000);
    cluster.until_no_problem(follower).await;
}
