//! `TestCluster` must keep working right after any one node is crashed or isolated.

use tidings::prelude::*;
use tidings::testkit::{TestCluster, TestNode};

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "clicks", type = "click.v1", key = page, reply = u64)]
struct Click {
    page: u64,
}

struct Counter;

impl Service for Counter {
    const NAME: &'static str = "counter";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::click)
    }
}

impl Stateful for Counter {
    type State = u64;
}

impl Counter {
    async fn click(&mut self, count: &mut u64, _: Click, _: &mut Cx) -> Handled<u64> {
        *count += 1;
        Ok(*count)
    }
}

/// Runs `check` as the first call after each fault and each repair, on the leader and on the first node.
async fn under_each_fault(check: impl AsyncFn(&TestCluster)) {
    let mut cluster = TestNode::builder().service(|| Counter).start_cluster(3).await;
    assert_eq!(cluster.ask("counter", Click { page: 1 }).await, 1);
    for hits_leader in [true, false] {
        let victim = if hits_leader { cluster.leader().await } else { 1 };
        cluster.isolate(victim);
        check(&cluster).await;
        assert_ne!(cluster.leader().await, victim);
        cluster.reconnect(victim);
        check(&cluster).await;

        let victim = if hits_leader { cluster.leader().await } else { 1 };
        cluster.crash(victim).await;
        check(&cluster).await;
        cluster.restart(victim).await;
        check(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_survive_any_fault() {
    under_each_fault(async |cluster| {
        let published = cluster.publish(Click { page: 2 }).await;
        cluster.wait_until_settled("counter").await;
        assert_eq!(cluster.state::<Counter>(2).await, Some(published.offset.get()));
    })
    .await;
    under_each_fault(async |cluster| {
        let count = cluster.ask("counter", Click { page: 1 }).await;
        assert_eq!(cluster.published::<Click>().await.len() as u64, count);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn reads_survive_any_fault() {
    under_each_fault(async |cluster| {
        let (state, clicks, dead_letters, ()) = tokio::join!(
            cluster.state::<Counter>(1),
            cluster.published::<Click>(),
            cluster.dead_letters(),
            cluster.wait_until_settled("counter"),
        );
        assert_eq!((state, clicks.len(), dead_letters.len()), (Some(1), 1, 0));
    })
    .await;
}
