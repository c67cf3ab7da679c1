//! A retry never overlaps a call in `cx.blocking`.

use std::sync::mpsc;

use super::*;

struct Printer {
    notes: Notes,
    /// The first call blocks until this channel closes.
    release: Arc<Mutex<mpsc::Receiver<()>>>,
}

impl Service for Printer {
    const NAME: &'static str = "printer";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed.timeout(1.secs()))
    }
}

impl Printer {
    async fn placed(&mut self, order: Placed, cx: &mut Cx) -> Handled {
        self.notes.add("attempt");
        if cx.attempt() > 1 {
            return Ok(());
        }
        let release = Arc::clone(&self.release);
        let call = cx.blocking(move || _ = release.lock().expect("nothing panics").recv());
        if order.id == "dropped" {
            tokio::time::timeout(10.millis(), call).await?;
        } else {
            call.await;
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_waits_for_a_blocking_call_that_timed_out_or_was_dropped() {
    for id in ["timed out", "dropped"] {
        let notes = Notes::default();
        let (release, released) = mpsc::channel();
        let released = Arc::new(Mutex::new(released));
        let shared = notes.clone();
        let node = TestNode::start(move || Printer {
            notes: shared.clone(),
            release: Arc::clone(&released),
        })
        .await;
        node.wait_until_settled("printer").await;
        // Virtual time does not advance by itself while a blocking call runs.
        let five_seconds = async {
            for _ in 0..1_000 {
                tokio::time::advance(5.millis()).await;
            }
        };
        tokio::join!(node.publish(placed(id)), five_seconds);
        assert_eq!(notes.all().len(), 1, "{id}");

        drop(release);
        node.wait_until_settled("printer").await;
        assert_eq!(notes.all().len(), 2, "{id}");
    }
}
