//! Events of one partition wait only for their own key, until the window is reached.

use std::sync::Arc;

use tokio::sync::Barrier;

use super::*;

const N_WORKERS: usize = 1_024;
/// Unsettled events of one partition that a process reads.
pub(super) const WINDOW: usize = 50_000;

/// The key `waits` never succeeds. Keys that begin with `slow` end only when all workers run such a
/// key. Each event of the key `hot` takes 100 ms.
#[derive(Clone)]
struct Crowd {
    all_busy: Arc<Barrier>,
    done: UnboundedSender<String>,
}

impl Service for Crowd {
    const NAME: &'static str = "shop";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(N_WORKERS).on(Self::placed)
    }
}

impl Crowd {
    async fn placed(&mut self, Placed { id }: Placed, _: &mut Cx) -> Handled {
        if id == "waits" {
            return Err(Failure::retryable_in(1.hours(), "not yet"));
        }
        if id == "hot" {
            sleep(100.millis()).await;
        }
        if id.starts_with("slow") {
            self.all_busy.wait().await;
        }
        Ok(self.done.send(id)?)
    }
}

async fn publish_ids(running: &Running, ids: impl Iterator<Item = String>) {
    for events in ids.map(|id| Placed { id }).collect::<Vec<_>>().chunks(500) {
        running.publisher().publish_all(events).await.expect("the broker stores them");
    }
}

/// Behind a waiting key with a long queue, other keys must use all workers. Once that queue fills the
/// window, operators must be told.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_waiting_key_holds_up_no_other_within_the_window() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().expect("a temporary directory can be created");
    let mut config = config(&dir, &cluster.bootstrap_servers());
    config.broker.connection.options.clear();
    config.broker.partitions = 1;
    let (done, mut received) = unbounded_channel();
    let crowd = Crowd { all_busy: Arc::new(Barrier::new(N_WORKERS)), done };
    let running = start(Node::with(config).service(move || crowd.clone())).await;
    let publish_waiting = async |n_events: usize| {
        publish_ids(&running, std::iter::repeat_n("waits".to_owned(), n_events)).await;
    };

    publish_waiting(15_000).await;
    publish_ids(&running, (0..N_WORKERS).map(|number| format!("slow {number}"))).await;
    for _ in 0..N_WORKERS {
        timeout(LIMIT, received.recv()).await.expect("all workers get an event");
    }

    publish_waiting(WINDOW - 15_000).await;
    let is_window = |warning: &String| warning.contains("50000 unsettled events of partition 0");
    let has_warned = |bridge: &BridgeInfo| bridge.warnings.iter().any(is_window);
    wait_for_bridge(&running, "broker.orders.shop", has_warned).await;
    running.stop().await;
}

/// Another key has run ahead of a hot key whose backlog takes 8 s. A graceful stop must finish that
/// backlog, or the next process would repeat the event of the other key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_graceful_stop_finishes_the_backlog_that_other_keys_have_passed() {
    let cluster = Kafka::start(1).await;
    let brokers = cluster.bootstrap_servers();
    let dir = TempDir::new().expect("a temporary directory can be created");
    let mut config = config(&dir, &brokers);
    config.broker.connection.options.clear();
    config.broker.partitions = 1;
    config.node.drain_timeout = 30.secs();
    let (done, mut received) = unbounded_channel();
    let crowd = Crowd { all_busy: Arc::new(Barrier::new(1)), done };
    let running = start(Node::with(config).service(move || crowd.clone())).await;

    publish_ids(&running, std::iter::repeat_n("hot".to_owned(), 80)).await;
    publish_ids(&running, std::iter::once("ahead".to_owned())).await;
    let mut next = async || timeout(LIMIT, received.recv()).await.expect("events are handled");
    while next().await.as_deref() != Some("ahead") {}
    running.stop().await;
    assert_eq!(position(&brokers).await, Offset::Offset(81));
}
