//! Services that react to their dead letters, on a whole node in memory.

use tidings::failure::DeadReason;
use tidings::prelude::*;
use tidings::testkit::TestNode;

use super::{Dose, dose};

#[derive(Event, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[event(topic = "refunds", type = "dose.refunded.v1", key = who)]
struct Refunded {
    who: String,
    reason: String,
    error: String,
}

/// Cannot handle doses above 10, and refunds those that it gives up.
struct Pharmacy;

impl Service for Pharmacy {
    const NAME: &'static str = "pharmacy";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.secs()..=1.secs()).attempts(3);
        plan.on(Self::dose.retry(retry).timeout(5.secs())).on_dead_letter(Self::react)
    }
}

impl Pharmacy {
    async fn dose(&mut self, dose: Dose, _: &mut Cx) -> Handled {
        match dose.number {
            11 => Err(Failure::fatal("too much")),
            12 => Err(Failure::retryable("no stock")),
            13 | 15 | 16 => panic!("thirteen"),
            14 => std::future::pending().await,
            _ => Ok(()),
        }
    }

    async fn react(&mut self, dose: Dose, error: &FinalError, cx: &mut Cx) -> Handled {
        assert_ne!(dose.number, 15, "a reaction that panics");
        let reason = error.reason.as_str().to_owned();
        cx.emit(Refunded { who: dose.who, reason, error: error.message.clone() });
        if dose.number == 16 { Err(Failure::retryable("no money")) } else { Ok(()) }
    }
}

/// Whatever ended the last attempt, the service must react once, with the reason. What it emits must
/// be there together with the dead letter, and the dead letter must not depend on the reaction.
#[tokio::test(start_paused = true)]
async fn service_reacts_to_its_dead_letters() {
    let node = TestNode::start(|| Pharmacy).await;
    // Without the success in between, five failing events would open the circuit breaker.
    for numbers in [11..14, 10..11, 14..17] {
        for number in numbers {
            node.publish(dose(&number.to_string(), number)).await;
        }
        node.wait_until_settled("pharmacy").await;
    }
    let mut refunds = node.published::<Refunded>().await;
    refunds.sort_by(|a, b| a.who.cmp(&b.who));
    let shown: Vec<_> =
        refunds.iter().map(|it| (it.who.as_str(), it.reason.as_str(), it.error.as_str())).collect();
    let exhausted = DeadReason::AttemptsExhausted.as_str();
    assert_eq!(shown[..2], [("11", "fatal", "too much"), ("12", exhausted, "no stock")]);
    assert_eq!(
        (shown[2].0, shown[2].1, shown[3].0, shown[3].1),
        ("13", exhausted, "14", exhausted)
    );
    assert!(shown[2].2.contains("thirteen"), "{}", shown[2].2);
    assert!(shown[3].2.contains("timeout"), "{}", shown[3].2);
    assert_eq!(shown.len(), 4);

    let mut dead_letters = node.dead_letters().await;
    dead_letters.sort_by_key(|dead_letter| dead_letter.event.offset);
    let attempts: Vec<_> = dead_letters.iter().map(|it| (it.event.offset, it.attempts)).collect();
    assert_eq!(attempts, [(0, 1), (1, 3), (2, 3), (4, 3), (5, 3), (6, 3)]);
    assert!(dead_letters.iter().all(|dead_letter| !dead_letter.message.is_empty()));
}
