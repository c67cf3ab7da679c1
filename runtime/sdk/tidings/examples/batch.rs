//! A handler that takes batches, for sinks where one write per event would be slow.
//!
//! Run it with `cargo run -p tidings -F examples --example batch`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tidings::prelude::*;
use tidings::testkit::TestNode;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "readings", type = "reading.taken.v1", key = sensor)]
struct ReadingTaken {
    sensor: u32,
    celsius: i32,
}

/// Counts its writes.
struct Archive(Arc<AtomicUsize>);

impl Service for Archive {
    const NAME: &'static str = "archive";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        // A batch starts with 50 events, or when its oldest event has waited for 100 ms.
        plan.workers(1).on(Self::reading_taken).batch(50, 100.millis())
    }
}

impl Archive {
    async fn reading_taken(&mut self, batch: Batch<ReadingTaken>, cx: &mut BatchCx) -> Handled {
        for item in &batch {
            if item.event.celsius < -273 {
                // Fails this event only. The handler's result applies to the others.
                cx.fail(item.idx(), Failure::fatal("colder than absolute zero"));
            }
        }
        self.0.fetch_add(1, Ordering::Relaxed); // one write for the whole batch
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), PublishError> {
    let n_writes = Arc::new(AtomicUsize::new(0));
    let for_worker = Arc::clone(&n_writes);
    let node = TestNode::start(move || Archive(Arc::clone(&for_worker))).await;
    let celsius = |sensor| if sensor == 13 { -300 } else { 20 };
    let readings = (0..100).map(|sensor| ReadingTaken { sensor, celsius: celsius(sensor) });
    node.publisher().publish_all(&readings.collect::<Vec<_>>()).await?;

    node.wait_until_settled("archive").await;
    assert!(n_writes.load(Ordering::Relaxed) < 10, "a hundred events take a few writes");
    assert_eq!(node.dead_letters().await.len(), 1);
    Ok(())
}
