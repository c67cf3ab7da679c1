//! Versions of a state's type, alone and during a deploy.

use std::sync::atomic::{AtomicU64, Ordering};

use tidings::codec::Json;
use tidings::prelude::*;
use tidings::state::UnreadableState;
use tidings::testkit::TestNode;
use tokio::time::sleep;

use super::{Accounts, Told, accounts, edit, lines, note, state_after, told};

/// The next version of [`Accounts`], which only counts.
struct Counting;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Count {
    n_events: usize,
}

impl Service for Counting {
    const NAME: &'static str = Accounts::NAME;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::told)
    }
}

impl Stateful for Counting {
    type State = Count;
    const VERSION: u32 = 2;

    fn upgrade(_: u32, json: &[u8]) -> Result<Count, Failure> {
        assert_ne!(json, b"null", "a careless upgrade");
        Ok(Count { n_events: Json::decode::<Vec<String>>(json)?.len() })
    }
}

impl Counting {
    async fn told(&mut self, count: &mut Count, _: Told, _: &mut Cx) -> Handled {
        count.n_events += 1;
        Ok(())
    }
}

/// Two versions run at once. The old one must never overwrite an upgraded state, and no event may be given up.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn every_event_counts_once_during_a_deploy() {
    let mut cluster = accounts().start_cluster(3).await;
    for round in 0..3 {
        for number in 0..60 {
            cluster.publish(told(&format!("key-{}", number % 6), [note(number)])).await;
        }
        cluster.wait_until_settled("accounts").await;
        cluster.deploy(round + 1, TestNode::builder().service(|| Counting)).await;
    }
    for key in 0..6 {
        assert_eq!(
            cluster.state::<Counting>(format!("key-{key}")).await,
            Some(Count { n_events: 30 })
        );
    }
    assert_eq!(cluster.node(1).dead_letters().await.len(), 0);
}

/// After a rollback, and after a wrong edit, a key waits for as long as it takes, and holds up no other key.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn unreadable_state_is_never_overwritten() {
    let node = TestNode::start(|| Counting).await;
    state_after::<Counting>(node.publisher(), told("new", [])).await;
    let node = accounts().start_on(node.stop().await).await;
    state_after::<Accounts>(node.publisher(), told("healthy", [])).await;
    edit(&node, "wrong", Some((1, "7"))).await;
    for key in ["new", "wrong"] {
        node.publish(told(key, [note("waits")])).await;
    }
    sleep(5.mins()).await;
    assert_eq!(
        state_after::<Accounts>(node.publisher(), told("healthy", [note("a")])).await,
        lines(&["a"])
    );
    assert_eq!((node.attempts(), node.dead_letters().await.len()), (2, 0));
    let error = async |key| match node.publisher().state::<Accounts>(key).await {
        Err(StateError::Unreadable { source, .. }) => source,
        other => panic!("{other:?}"),
    };
    assert_eq!(error("new").await, UnreadableState::Newer { stored: 2, known: 1 });
    assert!(matches!(error("wrong").await, UnreadableState::Undecodable { version: 1, .. }));

    edit(&node, "wrong", Some((1, r#"["repaired"]"#))).await;
    sleep(10.secs()).await;
    assert_eq!(node.state::<Accounts>("wrong").await, lines(&["repaired", "waits"]));
    let node = TestNode::builder().service(|| Counting).start_on(node.stop().await).await;
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Counting>("new").await, Some(Count { n_events: 2 }));
}

#[tokio::test(start_paused = true)]
async fn upgrade_that_panics_gives_no_event_up() {
    let node = TestNode::start(|| Counting).await;
    state_after::<Counting>(node.publisher(), told("healthy", [])).await;
    edit(&node, "ann", Some((1, "null"))).await;
    node.publish(told("ann", [])).await;
    sleep(10.secs()).await;
    let error = node.publisher().state::<Counting>("ann").await.unwrap_err().to_string();
    assert!(error.ends_with("`Stateful::upgrade` has panicked"), "{error}");
    edit(&node, "ann", Some((1, "[]"))).await;
    node.wait_until_settled("accounts").await;
    assert_eq!(node.state::<Counting>("ann").await, Some(Count { n_events: 1 }));
}

/// serde writes the integer keys of this map as strings, and cannot read them inside a tagged enum.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "phase")]
enum Cart {
    #[default]
    New,
    Open {
        items: std::collections::BTreeMap<usize, u32>,
    },
}

struct Carts;

impl Service for Carts {
    const NAME: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::told)
    }
}

impl Stateful for Carts {
    type State = Cart;
}

impl Carts {
    async fn told(&mut self, cart: &mut Cart, order: Told, _: &mut Cx) -> Handled {
        *cart = Cart::Open { items: (0..order.steps.len()).map(|item| (item, 1)).collect() };
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_its_writer_cannot_read_is_not_stored() {
    let node = TestNode::start(|| Carts).await;
    let empty = state_after::<Carts>(node.publisher(), told("ann", [])).await;
    node.publish(told("ann", [note("book")])).await;
    let message = crate::skip_paused_event(&node, "carts").await;
    assert!(message.starts_with("the new state cannot be encoded"), "{message}");
    assert_eq!(node.state::<Carts>("ann").await, empty);
}

#[test]
fn default_upgrade_adds_fields_and_loses_none() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Renamed {
        cents: u64,
        n_orders: u64,
    }

    impl Service for Renamed {
        const NAME: &'static str = "renamed";

        fn plan(plan: Plan<Self>) -> Plan<Self> {
            plan
        }
    }

    impl Stateful for Renamed {
        type State = Self;
        const VERSION: u32 = 2;
    }

    assert_eq!(Renamed::upgrade(1, br#"{"cents":7}"#).unwrap().cents, 7);
    let error = Renamed::upgrade(1, br#"{"total":7}"#).unwrap_err().to_string();
    assert!(error.contains("the field total would be lost"), "{error}");
}

/// serde buffers the content of a tagged enum, which hides its ignored fields from a wrapper of the deserializer.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "phase")]
enum Parcel {
    #[default]
    New,
    Booked {
        #[serde(default, alias = "weight")]
        grams: u64,
        #[serde(default = "new_label")]
        label: u64,
    },
}

fn new_label() -> u64 {
    static N_LABELS: AtomicU64 = AtomicU64::new(0);
    N_LABELS.fetch_add(1, Ordering::Relaxed)
}

struct Parcels;

impl Service for Parcels {
    const NAME: &'static str = Accounts::NAME;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::read)
    }
}

impl Stateful for Parcels {
    type State = Parcel;
}

impl Parcels {
    async fn read(&mut self, _: &mut Parcel, _: Told, _: &mut Cx) -> Handled {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn alias_keeps_a_renamed_field_and_nothing_else_does() {
    let node = TestNode::start(|| Parcels).await;
    state_after::<Parcels>(node.publisher(), told("new", [])).await;
    edit(&node, "aliased", Some((1, r#"{"phase":"Booked","weight":7,"label":1}"#))).await;
    edit(&node, "renamed", Some((1, r#"{"phase":"Booked","mass":7,"label":1}"#))).await;
    let aliased = state_after::<Parcels>(node.publisher(), told("aliased", [])).await;
    assert_eq!(aliased, Some(Parcel::Booked { grams: 7, label: 1 }));
    let error = node.publisher().state::<Parcels>("renamed").await.unwrap_err().to_string();
    assert!(error.contains("the field mass would be lost, and grams is missing"), "{error}");
}

/// The handler only reads, but it may have given the label to somebody.
#[tokio::test(start_paused = true)]
async fn default_that_is_made_up_is_stored() {
    let node = TestNode::start(|| Parcels).await;
    state_after::<Parcels>(node.publisher(), told("new", [])).await;
    edit(&node, "ann", Some((1, r#"{"phase":"Booked","grams":7}"#))).await;
    let first = state_after::<Parcels>(node.publisher(), told("ann", [])).await;
    assert_eq!(node.state::<Parcels>("ann").await, first);
}
