//! A route must be able to wait until the read model of its own process has an event.

use std::sync::atomic::{AtomicU64, Ordering};

use tidings::publish::{Position, WaitError};

use super::*;

/// Each process is one second slower than the process that started before it.
struct Directory {
    node: String,
    seconds: u64,
    notes: Notes,
}

impl Service for Directory {
    const NAME: &'static str = "directory";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.resume_on_start().workers(1).on(Self::placed)
    }
}

impl Directory {
    async fn placed(&mut self, _: Placed, _: &mut Cx) -> Handled {
        sleep(self.seconds.secs()).await;
        self.notes.add(&self.node);
        Ok(())
    }
}

fn builder(notes: &Notes) -> tidings::testkit::TestNodeBuilder {
    let notes = notes.clone();
    let n_started = AtomicU64::new(0);
    TestNode::builder().service_with(move |context| {
        let seconds = 1 + n_started.fetch_add(1, Ordering::Relaxed);
        std::future::ready(Ok(Directory { node: context.node(), seconds, notes: notes.clone() }))
    })
}

#[tokio::test(start_paused = true)]
async fn each_node_waits_for_its_own_read_model() {
    let notes = Notes::default();
    let cluster = builder(&notes).start_cluster(3).await;
    let Published { topic, offset, .. } = cluster.node(1).publish(placed("a")).await;
    let has_event_after_wait = async |node: u16| {
        let publisher = cluster.node(node).publisher();
        publisher.wait_for("directory", Position { topic, offset }, 10.secs()).await.unwrap();
        notes.all().last() == Some(&format!("n{node}"))
    };
    let found =
        tokio::join!(has_event_after_wait(1), has_event_after_wait(2), has_event_after_wait(3));
    assert_eq!(found, (true, true, true));
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_fails_says_why() {
    let node = builder(&Notes::default()).start().await;
    let published = node.publish(placed("a")).await;
    let wait = async |group| node.publisher().wait_for(group, &published, 200.millis()).await;
    let late = wait("directory").await.unwrap_err();
    assert_eq!(late.to_string(), "directory did not handle orders@0 within 200ms");
    assert!(matches!(wait("directroy").await, Err(WaitError::NotSubscribed { .. })));
}
