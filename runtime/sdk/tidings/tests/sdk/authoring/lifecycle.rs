//! Constructors may wait and fail, and the stop hook runs after the last event.

use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

struct Store {
    notes: Notes,
    hangs_in_stop: bool,
}

impl Service for Store {
    const NAME: &'static str = "store";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::placed)
    }

    async fn stop(&mut self) {
        sleep(2.secs()).await;
        self.notes.add("stopped");
        if self.hangs_in_stop {
            pending::<()>().await;
        }
    }
}

impl Store {
    async fn placed(&mut self, order: Placed, _: &mut Cx) -> Handled {
        sleep(100.millis()).await;
        self.notes.add(order.id);
        Ok(())
    }
}

/// Starts a node on which call number `n` of the constructor takes `seconds(n)`.
async fn start(seconds: fn(u32) -> u64, hangs_in_stop: bool) -> (TestNode, Notes) {
    let notes = Notes::default();
    let n_calls = AtomicU32::new(0);
    let shared = notes.clone();
    let builder = TestNode::builder().service_with(move |_| {
        let notes = shared.clone();
        let n = n_calls.fetch_add(1, Ordering::Relaxed);
        async move {
            sleep(seconds(n).secs()).await;
            Ok(Store { notes, hangs_in_stop })
        }
    });
    (builder.start().await, notes)
}

/// Only the last of four workers starts quickly. No event may wait for the others.
#[tokio::test(start_paused = true)]
async fn workers_start_together_and_get_events_only_then() {
    let (node, notes) = start(|n| if n == 3 { 1 } else { 20 }, false).await;
    let began = Instant::now();
    for id in ["a", "b", "c", "d"] {
        node.publish(placed(id)).await;
    }
    node.wait_until_settled("store").await;
    assert!(began.elapsed() < 5.secs(), "{:?}", began.elapsed());
    assert_eq!((notes.all().len(), node.attempts()), (4, 4));
}

#[tokio::test(start_paused = true)]
async fn a_service_is_starting_until_it_has_a_worker() {
    let (node, _) = start(|_| 10, false).await;
    let is_ready = || node.admin().health().checks().iter().all(|check| check.ok);
    sleep(9.secs()).await;
    assert!(!is_ready());
    sleep(2.secs()).await;
    assert!(is_ready(), "{:?}", node.admin().health().checks());
}

#[tokio::test(start_paused = true)]
async fn a_constructor_that_hangs_is_tried_again() {
    let (node, notes) = start(|n| if n < 4 { 100_000 } else { 0 }, false).await;
    let began = Instant::now();
    node.publish(placed("a")).await;
    node.wait_until_settled("store").await;
    assert!((29.secs()..35.secs()).contains(&began.elapsed()), "{:?}", began.elapsed());
    assert_eq!((notes.all(), node.attempts()), (vec!["a".to_owned()], 1));
}

#[tokio::test(start_paused = true)]
async fn a_constructor_does_not_delay_a_shutdown() {
    let (node, notes) = start(|_| 20, false).await;
    sleep(1.secs()).await;
    let began = Instant::now();
    node.stop().await;
    assert!(began.elapsed() < 1.secs(), "{:?}", began.elapsed());
    assert_eq!(notes.all(), [""; 0], "there was no service to stop");
}

#[tokio::test(start_paused = true)]
async fn the_stop_hook_runs_in_each_worker_after_its_last_event() {
    let (node, notes) = start(|_| 0, false).await;
    sleep(1.secs()).await;
    node.publish(placed("a")).await;
    sleep(50.millis()).await;
    node.stop().await;
    let notes = notes.all();
    assert_eq!((notes.len(), notes.last().map(String::as_str)), (5, Some("stopped")), "{notes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stop_hook_that_hangs_is_cancelled() {
    let (node, _) = start(|_| 0, true).await;
    sleep(1.secs()).await;
    let began = Instant::now();
    node.stop().await;
    assert!((5.secs()..6.secs()).contains(&began.elapsed()), "{:?}", began.elapsed());
}
