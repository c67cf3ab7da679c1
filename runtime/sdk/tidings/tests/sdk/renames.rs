//! A renamed service keeps its position, state, timers and open requests.

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tidings_types::name::GroupName;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "stock", type = "stock.reserve.v1", key = sku, reply = u32)]
struct Reserve {
    sku: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = sku)]
struct Placed {
    sku: String,
}

/// The same code before and after its rename.
struct Stock<const IS_RENAMED: bool>;

#[derive(Default, Serialize, Deserialize, Debug, PartialEq)]
struct Item {
    n_reserved: u32,
    n_restocks: u32,
}

impl<const IS_RENAMED: bool> Service for Stock<IS_RENAMED> {
    const NAME: &'static str = if IS_RENAMED { "inventory" } else { "stock" };

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::reserve).on(Self::restock)
    }
}

impl<const IS_RENAMED: bool> Stateful for Stock<IS_RENAMED> {
    type State = Item;
}

impl<const IS_RENAMED: bool> Stock<IS_RENAMED> {
    async fn reserve(&mut self, item: &mut Item, _: Reserve, cx: &mut StateCx) -> Handled<u32> {
        item.n_reserved += 1;
        if item.n_reserved == 1 {
            cx.set_timer("restock", 1.days());
        }
        Ok(item.n_reserved)
    }

    async fn restock(&mut self, item: &mut Item, _: Timer, _: &mut StateCx) -> Handled {
        item.n_restocks += 1;
        Ok(())
    }
}

/// Keeps asking the old name.
struct Orders;

impl Service for Orders {
    const NAME: &'static str = "orders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::placed).on(Self::reserved)
    }
}

impl Stateful for Orders {
    type State = Vec<Option<u32>>;
}

impl Orders {
    async fn placed(
        &mut self,
        _: &mut Vec<Option<u32>>,
        order: Placed,
        cx: &mut StateCx,
    ) -> Handled {
        cx.ask("stock", Reserve { sku: order.sku }, 1.hours());
        Ok(())
    }

    async fn reserved(
        &mut self,
        replies: &mut Vec<Option<u32>>,
        answers: Answers<Reserve>,
        _: &mut StateCx,
    ) -> Handled {
        replies.extend(answers.all().await?.into_iter().map(|answer| answer.outcome.ok()));
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_renamed_service_continues_and_answers_requests_to_its_old_name() {
    let node = TestNode::start(|| Stock::<false>).await;
    assert_eq!(node.ask("stock", Reserve { sku: "tea".into() }).await, 1);

    let node = TestNode::builder().service(|| Orders).start_on(node.stop().await).await;
    node.publish(Placed { sku: "tea".into() }).await;
    node.wait_until_settled("orders").await;
    let [old, new] = ["stock", "inventory"].map(|name| GroupName::new(name).unwrap());
    // The node removes the member of its previous start.
    while !node.admin().groups().get(&old).await.unwrap().members.is_empty() {
        tokio::time::sleep(100.millis()).await;
    }
    assert_eq!(node.admin().groups().rename(&old, new).await.unwrap().lag, 1);

    let builder = TestNode::builder().service(|| Orders).service(|| Stock::<true>);
    let node = builder.start_on(node.stop().await).await;
    assert_eq!(node.ask("stock", Reserve { sku: "tea".into() }).await, 3);
    node.publish(Placed { sku: "tea".into() }).await;
    node.advance(2.days()).await;
    assert_eq!(node.state::<Orders>("tea").await, Some(vec![Some(2), Some(4)]));
    let item = node.state::<Stock<true>>("tea").await;
    assert_eq!(item, Some(Item { n_reserved: 4, n_restocks: 1 }));
}
