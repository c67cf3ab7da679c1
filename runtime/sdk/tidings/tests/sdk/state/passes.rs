//! How often a state is decoded and encoded, and what the next call of a batch must not inherit.

use std::cell::Cell;

use serde::{Deserializer, Serializer};
use tidings::prelude::*;
use tidings::testkit::TestNode;

use super::{Step, Told, edit, note, told};

thread_local! {
    /// The handlers of a test node run on the thread of its test.
    static N_DECODED: Cell<usize> = const { Cell::new(0) };
    static N_ENCODED: Cell<usize> = const { Cell::new(0) };
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Tally {
    #[serde(serialize_with = "encode", deserialize_with = "decode")]
    n_notes: usize,
    #[serde(skip)]
    is_touched: bool,
}

fn encode<S: Serializer>(number: &usize, to: S) -> Result<S::Ok, S::Error> {
    N_ENCODED.set(N_ENCODED.get() + 1);
    number.serialize(to)
}

fn decode<'de, D: Deserializer<'de>>(from: D) -> Result<usize, D::Error> {
    N_DECODED.set(N_DECODED.get() + 1);
    usize::deserialize(from)
}

struct Tallies;

impl Service for Tallies {
    const NAME: &'static str = "accounts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::told)
    }
}

impl Stateful for Tallies {
    type State = Tally;
}

impl Tallies {
    async fn told(&mut self, tally: &mut Tally, order: Told, _: &mut Cx) -> Handled {
        if std::mem::replace(&mut tally.is_touched, true) {
            return Err(Failure::fatal("a skipped field has outlived its call"));
        }
        for step in order.steps {
            match step {
                Step::Skip => return Err(Failure::skip("not needed")),
                _ => tally.n_notes += 1,
            }
        }
        Ok(())
    }
}

/// The decodings and the encodings that these events take.
async fn passes(node: &TestNode, events: &[Told]) -> [usize; 2] {
    N_DECODED.set(0);
    N_ENCODED.set(0);
    node.publisher().publish_all(events).await.expect("the events are stored");
    node.wait_until_settled("accounts").await;
    [N_DECODED.get(), N_ENCODED.get()]
}

#[tokio::test(start_paused = true)]
async fn state_is_decoded_once_for_each_event() {
    let node = TestNode::start(|| Tallies).await;
    passes(&node, &[told("ann", [note("a")])]).await;
    // Another test of this process can displace the hash of a text, but hardly twice.
    let reading = [told("ann", [])];
    assert_eq!(passes(&node, &reading).await.min(passes(&node, &reading).await), [1, 1]);
    // Each batch loads the state once, and each change is read back.
    let [n_decoded, n_encoded] = passes(&node, &vec![told("ann", [note("a")]); 200]).await;
    assert!((201..250).contains(&n_decoded) && n_encoded < 410, "{n_decoded} and {n_encoded}");
}

#[tokio::test(start_paused = true)]
async fn next_call_of_a_batch_gets_only_what_is_stored() {
    let node = TestNode::start(|| Tallies).await;
    let round = [vec![note("a")], vec![note("a")], vec![], vec![note("a"), Step::Skip], vec![]];
    let events: Vec<_> = (0..20).flat_map(|_| round.clone()).map(|it| told("ann", it)).collect();
    passes(&node, &events).await;
    assert_eq!(node.state::<Tallies>("ann").await.unwrap().n_notes, 40);

    // The digits are the same as before, so only an exact comparison sees the change.
    edit(&node, "bob", Some((1, r#"{"n_notes":12}"#))).await;
    passes(&node, &[told("bob", []), told("bob", vec![note("a"); 9])]).await;
    assert_eq!(node.state::<Tallies>("bob").await.unwrap().n_notes, 21);
    assert_eq!(node.dead_letters().await.len(), 0);
}
