//! A typed event arrives as it was sent, or its publisher learns that it cannot be sent.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::SystemTime;

use serde::Deserializer;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_types::seam::{Rng, SplitMix};

/// An event with one field of any type.
#[derive(Event, Serialize, Deserialize, Debug, PartialEq)]
#[event(topic = "readings", type = "reading.taken.v1", unordered)]
#[serde(bound = "")]
struct Reading<T: Serialize + DeserializeOwned + Send + Sync + 'static> {
    value: T,
}

/// Publishes a value on a new node. Returns the value that is read back, or why it was refused.
async fn sent<T>(value: T) -> Result<T, String>
where
    T: Serialize + DeserializeOwned + Send + Sync + 'static,
{
    let node = TestNode::builder().start().await;
    let published = node.publisher().publish(&Reading { value }).await;
    let mut stored = node.published::<Reading<T>>().await;
    assert_eq!(stored.len(), usize::from(published.is_ok()), "a refused event is not stored");
    published.map(|_| stored.remove(0).value).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(sent: Result<T, String>, reason: &str) {
    assert!(sent.as_ref().is_err_and(|error| error.contains(reason)), "{sent:?}");
}

/// By default, serde_json parses about one float in ten as its neighbour.
#[tokio::test(start_paused = true)]
async fn floats_keep_every_bit() {
    let mut rng = SplitMix::new(7);
    let mut floats = vec![943.847_061_751_595_1, -0.0, 5e-324, f64::MAX, f64::MIN_POSITIVE];
    floats.extend((0..2_000).map(|_| rng.next_u64() as f64 / u64::MAX as f64 * 1e3));
    floats.extend((0..2_000).map(|_| f64::from_bits(rng.next_u64())).filter(|it| it.is_finite()));
    let arrived = sent(floats.clone()).await.unwrap();
    let changed = floats.iter().zip(arrived).filter(|(sent, it)| sent.to_bits() != it.to_bits());
    assert_eq!(changed.count(), 0);
    let singles = vec![7.038_531e-26_f32, 0.1, f32::MAX];
    assert_eq!(sent(singles.clone()).await, Ok(singles));
}

/// serde_json writes these floats as `null`, which an `Option` reads as `None`.
#[tokio::test(start_paused = true)]
async fn floats_that_json_lacks_are_refused_wherever_they_are() {
    #[derive(Serialize, Deserialize, Debug)]
    enum Shape {
        Circle(Option<f64>),
        Line(u8, Option<f64>),
        Square { side: Option<f32> },
    }
    assert_refused(sent(Some(f64::INFINITY)).await, "field `value`: JSON has no number inf");
    assert_refused(sent(f64::NAN).await, "JSON has no number NaN");
    assert_refused(sent(vec![Some(f32::NEG_INFINITY)]).await, "JSON has no number -inf");
    assert_refused(sent(BTreeMap::from([(1, (2, Some(f64::NAN)))])).await, "no number NaN");
    assert_refused(sent(Shape::Circle(Some(f64::NAN))).await, "no number NaN");
    assert_refused(sent(Shape::Line(1, Some(f64::NAN))).await, "no number NaN");
    assert_refused(sent(Shape::Square { side: Some(f32::NAN) }).await, "field `side`");
    assert_eq!(sent(vec![None, Some(1.5)]).await, Ok(vec![None, Some(1.5)]));
}

/// `Some` around `null` looks like `None`, unless the type has its own way to tell them apart.
#[tokio::test(start_paused = true)]
async fn some_that_would_arrive_as_none_is_refused() {
    #[derive(Serialize, Deserialize, Debug, PartialEq)]
    struct Patch {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        name: Option<Option<String>>,
    }
    fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<String>>, D::Error> {
        Option::deserialize(from).map(Some)
    }
    assert_refused(sent(Some(None::<u8>)).await, "would arrive as `None`");
    assert_refused(sent(Some(())).await, "would arrive as `None`");
    assert_refused(sent(Some(Value::Null)).await, "would arrive as `None`");
    assert_eq!(sent(Some(vec![None::<u8>])).await, Ok(Some(vec![None])));
    assert_eq!(sent(Patch { name: Some(None) }).await, Ok(Patch { name: Some(None) }));
}

/// The limit equals the limit of the decoder, to the level, for each way in which serde opens a level.
#[tokio::test(start_paused = true)]
async fn nesting_is_refused_exactly_where_decoding_ends() {
    #[derive(Serialize, Deserialize, Clone, Debug)]
    enum Tree {
        Leaf,
        Newtype(Box<Tree>),
        Tuple(u8, Box<Tree>),
        Struct { tree: Box<Tree> },
    }
    let tree = |n: usize, wrap: fn(Box<Tree>) -> Tree| {
        (0..n).fold(Tree::Leaf, |tree, _| wrap(Box::new(tree)))
    };
    let wraps: [(usize, fn(_) -> _); 3] = [
        (126, Tree::Newtype),
        (63, |tree| Tree::Tuple(0, tree)),
        (63, |tree| Tree::Struct { tree }),
    ];
    for (n_max, wrap) in wraps {
        assert!(sent(tree(n_max, wrap)).await.is_ok());
        assert_refused(sent(Tree::Newtype(tree(n_max, wrap).into())).await, "than 127 levels");
    }
    let nested = (0..63).fold(json!(1), |inner, _| json!([{ "a": inner }]));
    assert!(sent(nested.clone()).await.is_ok());
    assert_refused(sent(json!([nested])).await, "deeper than 127 levels");
}

/// serde can write these values, but it cannot read them inside an internally tagged enum.
#[tokio::test(start_paused = true)]
async fn event_that_its_own_type_cannot_decode_is_refused() {
    #[derive(Serialize, Deserialize, Debug)]
    #[serde(tag = "kind")]
    enum Tagged {
        Large { amount: u128 },
        Counted { by_hour: BTreeMap<u32, u32> },
    }
    let counted = Tagged::Counted { by_hour: BTreeMap::from([(1, 2)]) };
    assert_refused(sent(counted).await, "its own type cannot decode it");
    assert_refused(sent(Tagged::Large { amount: 1 }).await, "its own type cannot decode it");
    assert_eq!(sent((u128::MAX, i128::MIN)).await, Ok((u128::MAX, i128::MIN)));
}

/// Each of these types decodes its own JSON, but loses a value in it.
#[tokio::test(start_paused = true)]
async fn event_that_its_own_type_decodes_as_another_value_is_refused() {
    #[derive(Serialize, Deserialize, Debug)]
    struct Renamed {
        #[serde(default, rename(serialize = "totalCents"))]
        cents: u64,
    }
    #[derive(Serialize, Deserialize, Debug)]
    #[serde(untagged)]
    enum Payment {
        Cash { cents: u64 },
        Card { cents: u64, card: u64 },
    }
    assert_refused(sent(vec![Renamed { cents: 500 }]).await, "field `value[0].totalCents`");
    assert_refused(sent(Payment::Card { cents: 5, card: 7 }).await, "field `value.card`");
    assert!(sent(Payment::Cash { cents: 5 }).await.is_ok());
    // The decoded copy has another order.
    let unordered: HashMap<u32, HashSet<u32>> = (0..50).map(|n| (n, (0..n).collect())).collect();
    assert_eq!(sent(unordered.clone()).await, Ok(unordered));
}

const INFINITE: Reading<Option<f64>> = Reading { value: Some(f64::INFINITY) };

#[tokio::test(start_paused = true)]
async fn every_way_to_publish_refuses() {
    let node = TestNode::builder().start().await;
    let publisher = node.publisher();
    let errors = [
        publisher.submit(&INFINITE).await.err(),
        publisher.try_submit(&INFINITE).await.err(),
        publisher.publish_at(SystemTime::UNIX_EPOCH, &INFINITE).await.err(),
        publisher.publish_all(&[Reading { value: None }, INFINITE]).await.err(),
    ];
    for error in errors {
        assert!(matches!(error, Some(PublishError::Encode { .. })), "{error:?}");
    }
    assert_eq!(node.published::<Reading<Option<f64>>>().await, []);
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "requests", type = "request.single.v1", unordered)]
struct Single {
    is_delayed: bool,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "requests", type = "request.batched.v1", unordered)]
struct Batched {
    is_delayed: bool,
}

struct Sensor;

impl Service for Sensor {
    const NAME: &'static str = "sensor";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::single).on(Self::batched)
    }
}

impl Sensor {
    async fn single(&mut self, request: Single, cx: &mut Cx) -> Handled {
        if request.is_delayed {
            cx.emit_in(1.secs(), INFINITE)
        } else {
            cx.emit(INFINITE)
        }
        Ok(())
    }

    async fn batched(&mut self, batch: Batch<Batched>, cx: &mut BatchCx) -> Handled {
        for item in batch {
            if item.event.is_delayed {
                cx.emit_in(item.idx(), 1.secs(), INFINITE)
            } else {
                cx.emit(item.idx(), INFINITE)
            }
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn every_way_to_emit_refuses() {
    let node = TestNode::start(|| Sensor).await;
    for is_delayed in [false, true] {
        node.publish(Single { is_delayed }).await;
        node.publish(Batched { is_delayed }).await;
    }
    node.wait_until_settled("sensor").await;
    tokio::time::sleep(5.secs()).await;
    assert_eq!(node.published::<Reading<Option<f64>>>().await, []);
    let dead_letters = node.dead_letters().await;
    assert_eq!(dead_letters.len(), 4);
    assert!(dead_letters.iter().all(|it| it.message.contains("no number inf")), "{dead_letters:?}");
}
