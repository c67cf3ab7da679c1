//! A renamed optional field stops the side that renamed it, so that no handler takes its default.

use std::marker::PhantomData;

use tidings::publish::PublishError;
use tidings::testkit::{TestCluster, TestInstance, TestNodeBuilder};

use super::*;

trait Order: Event {
    fn price(&self) -> u32;
}

macro_rules! order {
    ($name:ident, $(#[$serde:meta])* $field:ident) => {
        #[derive(Event, Serialize, Deserialize, JsonSchema)]
        #[event(topic = "orders", type = "order.priced.v1", unordered)]
        struct $name {
            cents: u32,
            $(#[$serde])*
            $field: Option<u32>,
        }

        impl Order for $name {
            fn price(&self) -> u32 {
                self.cents - self.$field.unwrap_or(0)
            }
        }
    };
}

order!(Old, discount);
order!(Renamed, rebate);
order!(
    WithAlias,
    #[serde(alias = "discount")]
    rebate
);

const OLD: Old = Old { cents: 1_000, discount: Some(300) };
const RENAMED: Renamed = Renamed { cents: 1_000, rebate: Some(300) };

struct Billing<O>(Notes, PhantomData<fn(O)>);

macro_rules! billing {
    ($($order:ident)*) => {$(
        impl Service for Billing<$order> {
            const NAME: &'static str = "billing";

            fn plan(plan: Plan<Self>) -> Plan<Self> {
                plan.on(Self::charge)
            }
        }

        impl Billing<$order> {
            async fn charge(&mut self, order: $order, _: &mut Cx) -> Handled {
                self.0.add(order.price().to_string());
                Ok(())
            }
        }
    )*};
}

billing!(Old Renamed WithAlias);

fn billing<O: 'static>(charges: &Notes) -> TestNodeBuilder
where
    Billing<O>: Service,
{
    let charges = charges.clone();
    TestNode::builder().service(move || Billing::<O>(charges.clone(), PhantomData))
}

#[track_caller]
fn assert_is_rejected<T: std::fmt::Debug>(result: Result<T, PublishError>) {
    let error = result.expect_err("the renamed field is rejected");
    assert!(matches!(error, PublishError::RenamedField { .. }), "{error}");
    assert!(error.to_string().contains("billing reads #/data/discount"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_publisher_on_a_node_fails_until_the_handler_knows_both_names() {
    let charges = Notes::default();
    let node = billing::<Old>(&charges).start().await;
    node.publish(OLD).await;
    node.wait_until_settled("billing").await;

    let node = billing::<Old>(&charges).start_on(node.stop().await).await;
    assert_is_rejected(node.publisher().publish(&RENAMED).await);
    assert_is_rejected(node.publisher().outbox_row(&RENAMED).await);

    let node = billing::<WithAlias>(&charges).start_on(node.stop().await).await;
    node.publish(RENAMED).await;
    node.wait_until_settled("billing").await;
    assert_eq!(charges.all(), ["700", "700"]);
}

async fn start(cluster: &TestCluster, name: &str, services: TestNodeBuilder) -> TestInstance {
    let credential = cluster.create_credential(name, &["billing=orders"], &["orders"]).await;
    let instance =
        cluster.start_instance(&credential, services).await.expect("the instance starts");
    sleep(5.secs()).await;
    instance
}

#[tokio::test(start_paused = true)]
async fn an_instance_neither_publishes_nor_handles_a_renamed_field() {
    let charges = Notes::default();
    let cluster = TestNode::builder().start_cluster(3).await;
    let old = start(&cluster, "old", billing::<Old>(&charges)).await;
    assert_is_rejected(old.publisher().publish(&RENAMED).await);
    old.stop().await;
    cluster.publish(OLD).await;

    let renamed = start(&cluster, "renamed", billing::<Renamed>(&charges)).await;
    assert!(renamed.not_ready().is_some() && charges.all().is_empty());
    renamed.stop().await;

    let _rolled_back = start(&cluster, "again", billing::<Old>(&charges)).await;
    cluster.wait_until_settled("billing").await;
    assert_eq!(charges.all(), ["700"]);
}
