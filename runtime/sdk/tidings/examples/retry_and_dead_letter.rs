//! Errors in handlers: `?` retries with back-off, `.fatal()?` makes the event a dead letter.
//!
//! Run it with `cargo run -p tidings -F examples --example retry_and_dead_letter`.
//!
//! On a real node, `tidings dead ls` lists dead letters and `tidings dead redrive` delivers them again.

use std::io::{self, ErrorKind};

use tidings::prelude::*;
use tidings::testkit::{DeadLetterReason, TestNode};

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "payments", type = "payment.requested.v1", key = customer)]
struct PaymentRequested {
    customer: String,
    cents: String,
}

struct Payments;

impl Service for Payments {
    const NAME: &'static str = "payments";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(100.millis()..=30.secs()).attempts(5);
        plan.on(Self::payment_requested.retry(retry).on_max_attempts(DeadLetter))
    }
}

impl Payments {
    async fn payment_requested(&mut self, payment: PaymentRequested, cx: &mut Cx) -> Handled {
        let cents = payment.cents.parse::<u64>().fatal()?; // no retry can help
        charge(cents, cx.attempt())?; // may work later
        Ok(())
    }
}

/// A payment service that is down during the first two attempts.
fn charge(_cents: u64, attempt: u32) -> io::Result<()> {
    if attempt < 3 { Err(ErrorKind::ConnectionRefused.into()) } else { Ok(()) }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() {
    let node = TestNode::start(|| Payments).await;
    for (customer, cents) in [("ada", "250"), ("bob", "a lot")] {
        node.publish(PaymentRequested { customer: customer.into(), cents: cents.into() }).await;
    }

    node.wait_until_settled("payments").await; // the test node skips the delays
    assert_eq!(node.attempts(), 3 + 1);
    let reasons = node.dead_letters().await.into_iter().map(|dead| (dead.reason, dead.message));
    let expected = (DeadLetterReason::Fatal, "invalid digit found in string".to_owned());
    assert_eq!(reasons.collect::<Vec<_>>(), [expected]);
}
