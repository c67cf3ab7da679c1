//! Repeating timers outlast an outage of their dependency, and a node that cannot reach it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tidings::prelude::*;
use tidings::testkit::{TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tokio::time::sleep;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "clocks", type = "clock.started.v1", key = key)]
struct Started {
    key: String,
    timer: String,
}

/// Counts the timers of each key. Only the timer `tick` needs no database.
struct Clocks {
    is_down: Arc<AtomicBool>,
}

impl Stateful for Clocks {
    type State = u32;
}

impl Service for Clocks {
    const NAME: &'static str = "clocks";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.millis()..=300.millis()).attempts(5);
        plan.on(Self::start).on(Self::fire.retry(retry))
    }
}

impl Clocks {
    async fn start(&mut self, _: &mut u32, event: Started, cx: &mut StateCx) -> Handled {
        cx.set_timer(event.timer, 1.secs());
        Ok(())
    }

    async fn fire(&mut self, count: &mut u32, timer: Timer, cx: &mut StateCx) -> Handled {
        if timer.name() != "tick" && self.is_down.load(Relaxed) {
            return Err(Failure::retryable("the database is down"));
        }
        *count += 1;
        cx.set_timer(timer.name(), 1.secs());
        Ok(())
    }
}

fn clocks(is_down: &Arc<AtomicBool>) -> TestNodeBuilder {
    let is_down = Arc::clone(is_down);
    TestNode::builder().service(move || Clocks { is_down: Arc::clone(&is_down) })
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn timers_that_succeed_do_not_use_up_the_attempts_of_other_timers() {
    for has_key_in_name in [false, true] {
        let is_down = Arc::new(AtomicBool::new(true));
        let node = clocks(&is_down).start().await;
        for number in 0..55 {
            let timer = match number {
                0..5 => "tick".to_owned(),
                _ if has_key_in_name => format!("sync-{number}"),
                _ => "sync".to_owned(),
            };
            node.publish(Started { key: number.to_string(), timer }).await;
        }
        sleep(20.secs()).await;
        is_down.store(false, Relaxed);
        sleep(4.secs()).await;
        assert_eq!(node.dead_letters().await.len(), 0);
        for number in 0..55 {
            assert!(node.state::<Clocks>(number).await > Some(1), "the timer of {number} goes on");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn timers_go_on_beside_a_broken_node() {
    let mut cluster = clocks(&Arc::default()).start_cluster(3).await;
    cluster.deploy(2, clocks(&Arc::new(true.into()))).await;
    for number in 0..30 {
        cluster.publish(Started { key: number.to_string(), timer: "sync".to_owned() }).await;
    }
    sleep(8.secs()).await;
    for number in 0..30 {
        assert!(cluster.state::<Clocks>(number).await > Some(5), "the timer of {number} goes on");
    }
    let problems =
        cluster.node(1).admin().health().status().await.expect("the node answers").problems;
    let titles: Vec<_> = problems.iter().map(|problem| problem.title.as_str()).collect();
    assert_eq!(titles, ["clocks is failing on n2"]);
}
