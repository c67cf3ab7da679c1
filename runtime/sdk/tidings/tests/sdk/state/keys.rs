//! Keys of several fields, and lists of the keys that begin with a prefix.

use tidings::prelude::*;
use tidings::testkit::TestNode;

#[derive(Event, Serialize, Deserialize, JsonSchema)]
#[event(topic = "parcels", type = "parcel.packed.v1", key = (seller, order.number))]
struct Packed {
    order: Order,
    seller: String,
    n_bytes: usize,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Order {
    number: u64,
}

fn packed(seller: &str, number: u64, n_bytes: usize) -> Packed {
    Packed { order: Order { number }, seller: seller.to_owned(), n_bytes }
}

struct Parcels;

impl Service for Parcels {
    const NAME: &'static str = "parcels";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::packed)
    }
}

impl Stateful for Parcels {
    type State = String;
}

impl Parcels {
    async fn packed(&mut self, label: &mut String, event: Packed, _: &mut Cx) -> Handled {
        *label = "x".repeat(event.n_bytes);
        Ok(())
    }
}

/// Nodes give the events of other publishers their keys by this keyword.
#[test]
fn schema_names_the_fields_of_the_key_in_their_order() {
    let schema: serde_json::Value = serde_json::from_str(&Packed::schema().unwrap()).unwrap();
    assert_eq!(schema["x-key"], serde_json::json!(["/seller", "/order/number"]));
}

/// The states of the seller `a` need two pages.
#[tokio::test(start_paused = true)]
async fn prefix_lists_the_keys_of_one_seller() {
    let node = TestNode::start(|| Parcels).await;
    for number in 1..=4 {
        node.publish(packed("a", number, 100_000)).await;
    }
    for seller in ["a/1", "ab", ""] {
        node.publish(packed(seller, 1, 2)).await;
    }
    node.wait_until_settled("parcels").await;

    let key = CompositeKey::new("a/1").and(1);
    assert_eq!(node.state::<Parcels>(&key).await.as_deref(), Some("xx"));
    let list = |seller| node.publisher().states::<Parcels>(CompositeKey::new(seller).prefix());
    assert_eq!(list("a/1").await, Ok(vec![("a%2F1/1".to_owned(), Some("xx".to_owned()))]));
    let keys = |found: Vec<(String, _)>| found.into_iter().map(|it| it.0).collect::<Vec<_>>();
    assert_eq!(keys(list("a").await.unwrap()), ["a/1", "a/2", "a/3", "a/4"]);
    assert_eq!(keys(list("a").after("a/1").limit(2).await.unwrap()), ["a/2", "a/3"]);
    assert_eq!(list("b").await, Ok(Vec::new()));
}
