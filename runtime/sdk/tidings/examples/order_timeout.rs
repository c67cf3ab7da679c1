//! A handler that publishes a reminder for later, and a reaction to a dead letter.
//!
//! Run it with `cargo run -p tidings -F examples --example order_timeout`.

use tidings::prelude::*;
use tidings::testkit::TestNode;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = order_id)]
struct OrderPlaced {
    order_id: u64,
    card: String,
}

#[derive(Event, Serialize, Deserialize, Debug, PartialEq)]
#[event(topic = "reminders", type = "order.reminder.v1", key = order_id)]
struct Reminder {
    order_id: u64,
    text: String,
}

struct Payments;

impl Service for Payments {
    const NAME: &'static str = "payments";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::order_placed).on_dead_letter(Self::cancel)
    }
}

impl Payments {
    async fn order_placed(&mut self, order: OrderPlaced, cx: &mut Cx) -> Handled {
        order.card.parse::<u64>().fatal()?; // no retry can fix a bad number
        cx.emit_in(30.mins(), Reminder { order_id: order.order_id, text: "is it paid?".into() });
        Ok(())
    }

    async fn cancel(&mut self, order: OrderPlaced, error: &FinalError, cx: &mut Cx) -> Handled {
        cx.emit(Reminder {
            order_id: order.order_id,
            text: format!("cancelled: {}", error.message),
        });
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() {
    let node = TestNode::start(|| Payments).await;
    node.publish(OrderPlaced { order_id: 1, card: "4111".into() }).await;
    node.publish(OrderPlaced { order_id: 2, card: "none".into() }).await;
    tokio::time::sleep(31.mins()).await; // in virtual time
    let reminders = node.published::<Reminder>().await;
    let ids: Vec<_> = reminders.iter().map(|reminder| reminder.order_id).collect();
    assert_eq!(ids, [2, 1], "the bad card comes at once: {reminders:?}");
}
