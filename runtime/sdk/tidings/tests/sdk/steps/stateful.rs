//! Steps of handlers with state.

use std::sync::Arc;

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::{NodeInternals, RetrySelection};
use tidings_types::name::GroupName;
use tokio::time::sleep;

use super::{Order, World, order};

#[derive(Default, Serialize, Deserialize, JsonSchema)]
struct Account {
    cents: u64,
    receipts: Vec<String>,
}

/// Adds up the orders of a buyer. An order of 0 cents charges the sum.
struct Tab {
    world: Arc<World>,
    publisher: Publisher,
}

impl Service for Tab {
    const NAME: &'static str = "tab";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::placed)
    }
}

impl Stateful for Tab {
    type State = Account;
}

impl Tab {
    async fn placed(&mut self, account: &mut Account, order: Order, cx: &mut StateCx) -> Handled {
        account.cents += order.cents;
        if order.cents == 0 {
            let receipt = cx.step("charge", |_| self.charge(&order.buyer, account)).await?;
            account.receipts.push(receipt);
        }
        Ok(())
    }

    /// Notes the sum that the handler sees, and the sum that is committed.
    async fn charge(&self, buyer: &str, account: &Account) -> Handled<String> {
        let committed = self.publisher.state::<Self>(buyer).await?.unwrap_or_default();
        self.world.note(format!("{} {}", account.cents, committed.cents));
        Ok(format!("{} cents", account.cents))
    }
}

/// The events wait until the service starts, so that one batch has many of them. A charge rests on the state of the
/// earlier events, so these must be committed before it. Crashes must change neither the charges nor the state.
#[tokio::test(start_paused = true)]
async fn earlier_events_of_a_key_are_committed_before_a_step() {
    for must_crash in [false, true] {
        let node = TestNode::builder().start().await;
        for _ in 0..3 {
            for cents in [1; 50].into_iter().chain([0]) {
                node.publish(order("ann", cents)).await;
            }
        }
        let world = Arc::<World>::default();
        let for_workers = Arc::clone(&world);
        let builder = TestNode::builder().service_with(move |context: ServiceContext| {
            let tab =
                Tab { world: Arc::clone(&for_workers), publisher: context.publisher().clone() };
            std::future::ready(Ok(tab))
        });
        let builder = if must_crash { builder.crash_after_each_step() } else { builder };
        let node = builder.start_on(node.stop().await).await;
        node.wait_until_settled("tab").await;

        assert_eq!(world.notes(), ["50 50", "100 100", "150 150"]);
        let account = node.state::<Tab>("ann").await.unwrap();
        assert_eq!(account.receipts, ["50 cents", "100 cents", "150 cents"]);
    }
}

/// An expired API key fails every charge. Ten keys are enough to open a circuit breaker.
#[tokio::test(start_paused = true)]
async fn unhandled_failures_pause_all_their_keys_until_one_retry() {
    let builder = TestNode::builder().service_with(|context: ServiceContext| {
        std::future::ready(Ok(Tab {
            world: Arc::default(),
            publisher: context.publisher().clone(),
        }))
    });
    let node = builder.start().await;
    node.fail_step("charge").fatal().times(10);
    for buyer in 0..10 {
        node.publish(order(&buyer.to_string(), 0)).await;
    }
    sleep(10.secs()).await;
    let tab = GroupName::new("tab").unwrap();
    assert_eq!(node.admin().groups().get(&tab).await.unwrap().paused_events, 10);

    assert_eq!(node.admin().groups().retry_now(&tab, RetrySelection::All).await, Ok(10));
    node.wait_until_settled("tab").await;
    assert_eq!(node.step_calls("charge"), 20);
    assert!(node.dead_letters().await.is_empty());
}
