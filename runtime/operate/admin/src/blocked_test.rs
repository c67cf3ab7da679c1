//! Tests of clusters whose handlers block real threads, in real time.

use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use tidings_actors::service::{Handler, ServiceSpec, WorkerEvents};
use tidings_api::{OverviewInfo, ProblemInfo, ProblemKind, ServiceInfo};
use tidings_core::worker_batches::DeliveryResult;
use tidings_node::testkit::{TestNetwork, TestOptions};
use tidings_types::id::NodeId;
use tidings_types::name::GroupName;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use crate::node_test::{TestNode, group, publish, service_with};

/// The nodes and payloads whose handlers block their threads.
#[derive(Default)]
struct Gate {
    closed: Mutex<Vec<(u32, &'static str)>>,
    changed: Condvar,
}

impl Gate {
    fn close_for(&self, closed: &[(u32, &'static str)]) {
        *self.closed.lock().unwrap() = closed.to_vec();
        self.changed.notify_all();
    }
}

struct Blocking(u32, Arc<Gate>);

impl Handler for Blocking {
    fn run<'a>(
        &'a mut self,
        events: &'a mut WorkerEvents,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async move {
            let Self(node, gate) = self;
            let mut next = events.next();
            while let Some(delivery) = next {
                let own = (*node, str::from_utf8(delivery.event.payload()).unwrap());
                let closed = gate.closed.lock().unwrap();
                drop(gate.changed.wait_while(closed, |closed| closed.contains(&own)));
                next = events.finish(DeliveryResult::Done);
            }
        })
    }
}

/// Three nodes. Each has its own threads for the group `readers` and the broadcast service `local`.
struct Cluster {
    nodes: Vec<TestNode>,
    gate: Arc<Gate>,
    threads: Vec<Runtime>,
}

impl Cluster {
    async fn start(n_threads: usize, n_workers: usize) -> Self {
        let network = TestNetwork::new(3);
        let mut cluster = Self { nodes: Vec::new(), gate: Arc::default(), threads: Vec::new() };
        for node in 1..=3 {
            let gate = Arc::clone(&cluster.gate);
            let shared = service_with(n_workers, move || Blocking(node, Arc::clone(&gate)));
            let local = service_with(1, || Blocking(0, Arc::default()));
            let local = ServiceSpec {
                group: GroupName::new("local").unwrap(),
                is_broadcast: true,
                ..local
            };
            let threads =
                Builder::new_multi_thread().worker_threads(n_threads).enable_all().build();
            let threads = threads.unwrap();
            let options = TestOptions {
                node: NodeId::new(node),
                network: Some(network.clone()),
                services: vec![shared, local],
                services_runtime: Some(threads.handle().clone()),
                timeout_factor: 5,
                ..TestOptions::default()
            };
            cluster.nodes.push(TestNode::start(options).await);
            cluster.threads.push(threads);
        }
        cluster.until("all have joined", |readers, _| readers.members.len() == 3).await;
        cluster
    }

    /// Waits until the group and the problems fulfil a condition.
    async fn until(
        &self,
        what: &str,
        holds: impl Fn(&ServiceInfo, &[ProblemInfo]) -> bool,
    ) -> OverviewInfo {
        let mut last = None;
        let found = timeout(Duration::from_secs(90), async {
            loop {
                let overview = last.insert(self.nodes[0].admin.health().overview().await.unwrap());
                let readers = overview.services.iter().find(|it| it.name == group().as_str());
                if readers.is_some_and(|readers| holds(readers, &overview.problems)) {
                    return overview.clone();
                }
                sleep(Duration::from_millis(100)).await;
            }
        });
        found.await.unwrap_or_else(|_| panic!("never: {what}: {last:#?}"))
    }

    /// Publishes events until one of them has blocked a handler of n2.
    async fn block_n2(&self) {
        self.gate.close_for(&[(2, "plain")]);
        let is_blocking = || {
            let service = self.nodes[1].admin.reports.service_tree(&group()).unwrap();
            service.children.iter().any(|child| child.blocked_ms.is_some_and(|ms| ms > 100))
        };
        for key in (0..2_000).take_while(|_| !is_blocking()) {
            let keys = [0, 1, 2, 3, 4, 5, 6, 7].map(|n| format!("{key}-{n}"));
            let one = |idx: usize| publish(&self.nodes[0], &keys[idx], "plain");
            tokio::join!(one(0), one(1), one(2), one(3), one(4), one(5), one(6), one(7));
            sleep(Duration::from_millis(10)).await;
        }
        assert!(is_blocking(), "n2 gets no event");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.gate.close_for(&[]);
        self.threads.drain(..).for_each(Runtime::shutdown_background);
    }
}

fn find(problems: &[ProblemInfo], kind: ProblemKind) -> Option<&ProblemInfo> {
    problems.iter().find(|problem| problem.kind == kind)
}

/// The other nodes must finish the events of a node without a free thread, and it must come back.
#[tokio::test]
#[ignore = "takes seconds"]
async fn a_node_with_blocked_threads_leaves_its_groups_until_they_run() {
    let cluster = Cluster::start(1, 2).await;
    cluster.block_n2().await;
    let has_left =
        |readers: &ServiceInfo, _: &_| readers.members == ["n1", "n3"] && readers.lag == 0;
    let found = cluster.until("the others have handled all events", has_left).await;
    let problem = find(&found.problems, ProblemKind::HandlersBlocked).unwrap();
    assert_eq!(problem.title, "The handlers of n2 are blocked");
    assert!(problem.detail.contains("readers worker"), "{problem:?}");
    assert_eq!(found.services.iter().find(|it| it.name == "local.n2").unwrap().members, ["n2"]);
    assert!(
        cluster.nodes[1].admin.health().checks().iter().any(|it| it.check == "handlers" && !it.ok)
    );
    let metrics = cluster.nodes[1].admin.gauges().metrics();
    assert!(
        metrics.contains("tidings_handlers_blocked_total{service=\"readers\"} 1\n"),
        "{metrics}"
    );

    cluster.gate.close_for(&[]);
    let is_back =
        |readers: &ServiceInfo, problems: &[_]| readers.members.len() == 3 && problems.is_empty();
    cluster.until("n2 has joined again", is_back).await;
    cluster.block_n2().await;
}

/// With more threads than workers the runtime still runs, but the service handles nothing there.
#[tokio::test]
#[ignore = "takes seconds"]
async fn a_node_whose_workers_are_all_blocked_leaves_their_group() {
    let cluster = Cluster::start(3, 1).await;
    cluster.block_n2().await;
    let has_left =
        |readers: &ServiceInfo, _: &_| readers.members == ["n1", "n3"] && readers.lag == 0;
    let found = cluster.until("the others have handled all events", has_left).await;
    assert_eq!(
        find(&found.problems, ProblemKind::Blocking).unwrap().title,
        "readers blocks a thread on n2"
    );
}

/// One event blocks each node that gets it. The last member must stay, and the event must be named.
#[tokio::test]
#[ignore = "takes seconds"]
async fn an_event_that_blocks_every_node_is_named() {
    let cluster = Cluster::start(1, 2).await;
    cluster.gate.close_for(&[(1, "poison"), (2, "poison"), (3, "poison")]);
    publish(&cluster.nodes[0], "k", "poison").await;
    let is_named = |_: &_, problems: &[ProblemInfo]| {
        problems.iter().any(|it| it.detail.contains("users@0 is blocking a thread in 3 processes"))
    };
    let found = cluster.until("the event is named", is_named).await;
    let problem = found.problems.iter().find(|it| it.title == "readers is blocked on n1, n2, n3");
    assert!(problem.unwrap().command.starts_with("tidings service dead-letter readers users@0 "));
    // Long enough for two checks and a commit.
    sleep(Duration::from_millis(1_500)).await;
    assert_eq!(cluster.nodes[0].admin.groups().get(&group()).await.unwrap().members.len(), 1);
    cluster.gate.close_for(&[]);
    cluster
        .until("all is handled", |readers, _| readers.members.len() == 3 && readers.lag == 0)
        .await;
}

/// The timeout cannot fire. Passing the event on would only cost the next node a thread too.
#[tokio::test]
#[ignore = "takes seconds"]
async fn one_blocked_handler_is_a_problem_and_its_node_stays() {
    let cluster = Cluster::start(3, 2).await;
    cluster.gate.close_for(&[(1, "poison"), (2, "poison"), (3, "poison")]);
    publish(&cluster.nodes[0], "k", "poison").await;
    let is_named = |readers: &ServiceInfo, problems: &[_]| {
        find(problems, ProblemKind::Blocking).is_some() && readers.oldest_unsettled_ms > 9_000
    };
    let found = cluster.until("the handler is named", is_named).await;
    let [problem] = &found.problems[..] else { panic!("{:?}", found.problems) };
    assert!(problem.command.starts_with("tidings service dead-letter readers users@0 "));
    assert_eq!(cluster.nodes[0].admin.groups().get(&group()).await.unwrap().members.len(), 3);
}
