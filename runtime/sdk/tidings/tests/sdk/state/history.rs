//! A state is never built from a part of its events, unless a plan or an operator accepts the gap.

use tidings::api::{MoveRequest, ResetRequest};
use tidings_admin::error::SeekError;

use super::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "sales", type = "sale.made.v1", key = customer)]
struct Sale {
    customer: String,
    cents: u64,
}

/// Three services that add up each customer's sales, of which only the last names a start.
struct Totals<const N: u8>;
type Original = Totals<0>;
type Renamed = Totals<1>;
type Accepting = Totals<2>;

impl<const N: u8> Service for Totals<N> {
    const NAME: &'static str = match N {
        0 => "original",
        1 => "renamed",
        _ => "accepting",
    };

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::add);
        if N == 2 { plan.from_earliest() } else { plan }
    }
}

impl<const N: u8> Stateful for Totals<N> {
    type State = u64;
}

impl<const N: u8> Totals<N> {
    async fn add(&mut self, total: &mut u64, sale: Sale, _: &mut StateCx) -> Handled {
        *total += sale.cents;
        Ok(())
    }
}

/// Ada has bought for 900, which retention has deleted, and for 50.
async fn after_retention() -> TestNode {
    let node = TestNode::start(|| Original {}).await;
    node.publish(Sale { customer: "ada".to_owned(), cents: 900 }).await;
    node.wait_until_settled("original").await;
    node.core().trim().await;
    node.publish(Sale { customer: "ada".to_owned(), cents: 50 }).await;
    node.wait_until_settled("original").await;
    node
}

#[tokio::test(start_paused = true)]
async fn a_reset_must_accept_the_gap() {
    let node = after_retention().await;
    let name = GroupName::new(Original::NAME).unwrap();
    let reset = async |accept_gap, dry_run| {
        let request = ResetRequest { accept_gap, dry_run, emit_again: false };
        node.admin().seeks().reset_state(&name, request).await
    };
    assert!(reset(false, true).await.unwrap().has_gap);
    let rejected = reset(false, false).await;
    assert!(matches!(rejected, Err(SeekError::Gap { .. })), "{rejected:?}");
    assert_eq!(node.state::<Original>("ada").await, Some(950));

    reset(true, false).await.unwrap();
    node.wait_until_settled("original").await;
    assert_eq!(node.state::<Original>("ada").await, Some(50));
}

#[tokio::test(start_paused = true)]
async fn only_a_new_service_must_name_its_start() {
    let stopped = after_retention().await.stop().await;
    let services = TestNode::builder().service(|| Original {}).service(|| Accepting {});
    let node = services.start_on(stopped).await;
    node.wait_until_settled("accepting").await;
    assert_eq!(node.state::<Original>("ada").await, Some(950));
    assert_eq!(node.state::<Accepting>("ada").await, Some(50));

    let node = TestNode::builder().service(|| Renamed {}).start_on(node.stop().await).await;
    sleep(30.secs()).await;
    let problems = node.admin().health().overview().await.unwrap().problems;
    assert!(format!("{problems:?}").contains("`from_earliest()`"), "{problems:?}");
    assert!(node.admin().groups().get(&GroupName::new(Renamed::NAME).unwrap()).await.is_err());
}

/// The new cell's own topic is complete, but it never got the events that the old cell had deleted.
#[tokio::test(start_paused = true)]
async fn a_reset_must_accept_the_gap_of_moved_keys() {
    let nodes = [TestNode::start(|| Original {}).await, TestNode::start(|| Original {}).await];
    let cell = crate::cells::join_as_cells(nodes.each_ref(), "sales").await;
    let partition = cell.partition_of(b"ada");
    let old = &nodes[usize::from(partition)];
    let new = &nodes[usize::from(1 - partition)];
    sleep(10.secs()).await;
    old.publish(Sale { customer: "ada".to_owned(), cents: 900 }).await;
    sleep(10.secs()).await;
    old.core().trim().await;
    let name = GroupName::new(Original::NAME).unwrap();
    let reset = async || new.admin().seeks().reset_state(&name, ResetRequest::default()).await;
    reset().await.unwrap();

    let partitions = Some(vec![partition]);
    let request = MoveRequest { to: 2 - partition, partitions, ..MoveRequest::default() };
    let cells = new.admin().cells();
    while !cells.move_partitions(request.clone(), None).await.unwrap().moves.is_empty() {
        sleep(1.secs()).await;
    }
    sleep(10.secs()).await;
    let rejected = reset().await;
    assert!(matches!(rejected, Err(SeekError::Gap { .. })), "{rejected:?}");
    assert_eq!(new.state::<Original>("ada").await, Some(900));
}
