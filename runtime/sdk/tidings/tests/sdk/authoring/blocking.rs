//! A call in `cx.blocking` is neither repeated because of a timeout, nor overlapped by a retry.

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
        let print = || {
            let release = Arc::clone(&self.release);
            cx.blocking(move || {
                _ = release.lock().expect("nothing panics").recv();
                Handled::Ok(())
            })
        };
        match order.id.as_str() {
            "dropped" => tokio::time::timeout(10.millis(), print()).await??,
            "in a step" => cx.step("print", |_| print()).timeout(100.millis()).await?,
            _ => print().await?,
        }
        sleep(if order.id == "hanging" { 1.hours() } else { 500.millis() }).await;
        self.notes.add("mail");
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_blocking_call_counts_and_a_retry_waits_for_it() {
    for (id, expected) in [
        ("late", ["attempt", "mail"]),
        ("in a step", ["attempt", "mail"]),
        ("hanging", ["attempt", "attempt"]),
        ("dropped", ["attempt", "attempt"]),
    ] {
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
        assert_eq!(notes.all(), expected, "{id}");
    }
}
