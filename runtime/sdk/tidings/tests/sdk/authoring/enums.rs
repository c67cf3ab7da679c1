//! One enum holds an actor's commands, and each variant is an event type of its own.

use serde_json::{Value, json};
use tidings::testkit::check_schema;

use super::*;

#[derive(Event, Serialize, Deserialize, JsonSchema, Debug, PartialEq)]
#[event(topic = "carts", key = cart, reply = usize)]
#[serde(rename_all = "snake_case", rename_all_fields = "camelCase")]
enum Command {
    #[event(type = "cart.add.v1")]
    Add { cart: String, item_name: String },
    #[event(type = "cart.clear.v1")]
    Clear(Clear),
    #[event(type = "cart.count.v1")]
    Count { cart: u32 },
}

#[derive(Serialize, Deserialize, JsonSchema, Debug, PartialEq)]
struct Clear {
    cart: String,
}

/// The same commands before `Clear` and `Count` were added.
#[derive(Event, Serialize, Deserialize)]
#[event(topic = "carts", key = cart, reply = usize)]
enum OldCommand {
    #[event(type = "cart.add.v1")]
    Add { cart: String },
}

struct Carts<const IS_NEW: bool>;

impl<const IS_NEW: bool> Stateful for Carts<IS_NEW> {
    type State = Vec<String>;
}

impl<const IS_NEW: bool> Service for Carts<IS_NEW> {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        if IS_NEW { plan.on(Self::command) } else { plan.on(Self::old_command) }
    }
}

impl<const IS_NEW: bool> Carts<IS_NEW> {
    async fn command(
        &mut self,
        items: &mut Vec<String>,
        command: Command,
        _: &mut Cx,
    ) -> Handled<usize> {
        match command {
            Command::Add { item_name, .. } => items.push(item_name),
            Command::Clear(_) => items.clear(),
            Command::Count { .. } => {}
        }
        Ok(items.len())
    }

    async fn old_command(
        &mut self,
        items: &mut Vec<String>,
        _: OldCommand,
        _: &mut Cx,
    ) -> Handled<usize> {
        items.push("old".to_owned());
        Ok(items.len())
    }
}

fn add(item: &str) -> Command {
    Command::Add { cart: "7".to_owned(), item_name: item.to_owned() }
}

fn clear() -> Command {
    Command::Clear(Clear { cart: "7".to_owned() })
}

#[tokio::test]
async fn one_handler_gets_every_variant_however_it_is_sent() {
    let node = TestNode::start(|| Carts::<true>).await;
    node.publisher().publish_all(&[add("tea"), clear(), add("rice")]).await.unwrap();
    let payload = br#"{"cart":"7","itemName":"salt"}"#;
    let raw = RawEvent { event_type: "cart.add.v1", key: "7", payload, ..RawEvent::default() };
    node.publisher().publish_raw("carts", &raw).await.unwrap();
    assert_eq!(node.ask("carts", Command::Count { cart: 7 }).await, 2);
    node.publish(clear().with_id("c1").with_header("tenant", "eu")).await;
    assert_eq!(node.ask("carts", add("oil")).await, 1);
    let count = Command::Count { cart: 7 };
    let expected = [add("tea"), clear(), add("rice"), add("salt"), count, clear(), add("oil")];
    assert_eq!(node.published::<Command>().await, expected);
}

#[tokio::test]
async fn a_new_variant_goes_to_the_version_that_knows_it() {
    let mut cluster = TestNode::builder().service(|| Carts::<true>).start_cluster(3).await;
    cluster.ask("carts", clear()).await;
    for node in [1, 3] {
        cluster.deploy(node, TestNode::builder().service(|| Carts::<false>)).await;
    }
    for cart in 0..20 {
        cluster.publish(Command::Add { cart: cart.to_string(), item_name: "tea".to_owned() }).await;
        cluster.publish(Command::Clear(Clear { cart: cart.to_string() })).await;
    }
    cluster.wait_until_settled("carts").await;
    assert!(cluster.dead_letters().await.is_empty());
    for cart in 0..20 {
        assert_eq!(cluster.ask("carts", Command::Count { cart }).await, 0);
    }
}

#[test]
fn each_variant_has_its_own_payload_and_schema() {
    let mut payload = Vec::new();
    add("tea").encode(&mut payload).unwrap();
    assert_eq!(payload, br#"{"cart":"7","itemName":"tea"}"#);
    let error = Command::upgrade("cart.count.v1", br#"{"cart":"7"}"#).unwrap_err().reason;
    assert!(error.contains("cart") && error.contains("u32"), "{error}");

    let folder = tempfile::tempdir().unwrap();
    check_schema::<Command>(folder.path());
    let described = |name: &str| {
        let text = std::fs::read_to_string(folder.path().join(format!("{name}.json"))).unwrap();
        let schema: Value = serde_json::from_str(&text).unwrap();
        json!([schema["required"], schema["x-key"]])
    };
    assert_eq!(described("cart.add.v1"), json!([["cart", "itemName"], "/cart"]));
    assert_eq!(described("cart.clear.v1"), json!([["cart"], "/cart"]));
    assert_eq!(described("cart.count.v1"), json!([["cart"], "/cart"]));
}
