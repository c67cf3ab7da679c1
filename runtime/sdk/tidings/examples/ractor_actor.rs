//! A plain ractor actor joins a service. It panics on every tenth message, the leader is killed, and no order is lost.
//!
//! Run it with `cargo run -p tidings -F examples --example ractor_actor`.

use tidings::prelude::*;
use tidings::ractor::{self, Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use tidings::testkit::TestNode;

/// An existing actor, which knows nothing about tidings.
struct Printer;

enum PrinterMsg {
    Print { order_id: u64, reply: RpcReplyPort<String> },
}

// The one line to add, because tidings enables ractor's `cluster` feature.
impl ractor::Message for PrinterMsg {}

impl Actor for Printer {
    type Msg = PrinterMsg;
    /// The number of messages since its last start.
    type State = u32;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<PrinterMsg>, (): ()) -> Result<u32, ActorProcessingErr> {
        Ok(0)
    }

    async fn handle(
        &self,
        _: ActorRef<PrinterMsg>,
        PrinterMsg::Print { order_id, reply }: PrinterMsg,
        n_messages: &mut u32,
    ) -> Result<(), ActorProcessingErr> {
        *n_messages += 1;
        assert!(*n_messages < 10, "paper jam");
        tokio::time::sleep(10.millis()).await;
        Ok(reply.send(format!("label for order {order_id}"))?)
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = order_id)]
struct OrderPlaced {
    order_id: u64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "labels", type = "label.printed.v1", key = order_id)]
struct LabelPrinted {
    order_id: u64,
    label: String,
}

struct Shipping;

impl Service for Shipping {
    const NAME: &'static str = "shipping";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.actor("printer", |_| (Printer, ())).on(Self::placed)
    }
}

impl Shipping {
    async fn placed(&mut self, OrderPlaced { order_id }: OrderPlaced, cx: &mut Cx) -> Handled {
        // If the actor dies before it replies, the event is delivered again.
        let label =
            cx.actor::<Printer>().call(|reply| PrinterMsg::Print { order_id, reply }).await?;
        cx.emit(LabelPrinted { order_id, label });
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), PublishError> {
    let mut cluster = TestNode::builder().service(|| Shipping).start_cluster(3).await;
    let leader = cluster.leader().await;
    let orders: Vec<_> = (0..1_000).map(|order_id| OrderPlaced { order_id }).collect();
    cluster.node(leader).publisher().publish_all(&orders).await?;

    tokio::time::sleep(1.secs()).await; // in virtual time
    let n_printed = cluster.published::<LabelPrinted>().await.len();
    assert!((1..1_000).contains(&n_printed), "the leader dies in the middle of the work");
    cluster.crash(leader).await;

    cluster.wait_until_settled("shipping").await;
    let labels = cluster.published::<LabelPrinted>().await;
    let mut printed: Vec<_> = labels.iter().map(|label| label.order_id).collect();
    printed.sort_unstable();
    assert_eq!(printed, Vec::from_iter(0..1_000));
    Ok(())
}
