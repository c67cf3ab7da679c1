//! A leaderboard counts each sale once under its bidder, and keeps no copy of an erased sale.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use tidings::api::{EraseInfo, EraseRequest, MoveRequest, ResetRequest};
use tidings_admin::error::EraseError;
use tidings_admin::{DeadLetterSelection, NodeInternals};
use tokio::time::sleep;

use super::*;
use crate::cells::join_as_cells;

fn sold(lot: &str, bidder: &str, cents: u64) -> Sold {
    Sold { lot: lot.to_owned(), bidder: Some(bidder.to_owned()), cents }
}

async fn spent(publisher: &Publisher) -> Vec<(String, Option<u64>)> {
    sleep(5.secs()).await;
    publisher.states::<Bidders>("").await.unwrap()
}

fn totals<const N: usize>(totals: [(&str, u64); N]) -> [(String, Option<u64>); N] {
    totals.map(|(bidder, cents)| (bidder.to_owned(), Some(cents)))
}

async fn reset(node: &TestNode, emit_again: bool) {
    let request = ResetRequest { emit_again, accept_gap: true, dry_run: false };
    node.admin().seeks().reset_state(&group("bidders"), request).await.unwrap();
}

async fn erase(
    node: &TestNode,
    key: &str,
    services: Option<&str>,
) -> Result<EraseInfo, EraseError> {
    let mut request = EraseRequest {
        keys: vec![key.to_owned()],
        topics: Some(vec!["sales".to_owned()]),
        services: services.map(|service| vec![service.to_owned()]),
        ..EraseRequest::default()
    };
    loop {
        match node.admin().erasures().erase(request.clone(), None).await? {
            EraseInfo { cursor: cursor @ Some(_), .. } => request.cursor = cursor,
            erased => return Ok(erased),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn both_kinds_of_reset_rebuild_the_same_totals() {
    let node = TestNode::start(|| Bidders).await;
    let unsold = Sold { lot: "rug".to_owned(), bidder: None, cents: 100 };
    // The third has no key of its own, and the key of the fourth is that of a bidder.
    let sales = [
        sold("vase", "ann", 1),
        sold("lamp", "bob", 2),
        sold("", "ann", 4),
        sold("ann", "bob", 8),
        unsold,
    ];
    node.publisher().publish_all(&sales).await.unwrap();
    for emit_again in [false, true, false, true] {
        assert_eq!(spent(node.publisher()).await, totals([("ann", 5), ("bob", 10)]));
        reset(&node, emit_again).await;
    }
    assert_eq!(spent(node.publisher()).await, totals([("ann", 5), ("bob", 10)]));
    assert_eq!(node.dead_letters().await.len(), 0);
    // The copies that the last reset has replaced are not missing.
    let plain = ResetRequest { emit_again: false, accept_gap: false, dry_run: false };
    node.admin().seeks().reset_state(&group("bidders"), plain).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_instance_needs_no_permission_and_counts_once_through_failovers() {
    let mut cluster = TestNode::builder().start_cluster(3).await;
    let credential = cluster.create_credential("board", &["bidders=sales"], &[]).await;
    let board =
        cluster.start_instance(&credential, TestNode::builder().service(|| Bidders)).await.unwrap();
    for _ in 0..4 {
        let leader = cluster.leader().await;
        let sales = (0..500).map(|lot| sold(&format!("lot-{lot}"), ["ann", "bob"][lot % 2], 1));
        cluster.node(leader).publisher().publish_all(&Vec::from_iter(sales)).await.unwrap();
        cluster.crash(leader).await;
        sleep(3.secs()).await;
        cluster.restart(leader).await;
    }
    sleep(30.secs()).await;
    assert_eq!(spent(board.publisher()).await, totals([("ann", 1_000), ("bob", 1_000)]));
}

#[tokio::test(start_paused = true)]
async fn erasing_a_sale_erases_its_copy() {
    let node = auctions(BIDS).service(|| Bidders).start().await;
    node.publisher().publish_all(&[sold("vase", "ann", 1), sold("lamp", "ann", 2)]).await.unwrap();
    assert_eq!(spent(node.publisher()).await, totals([("ann", 3)]));
    let refused = erase(&node, "vase", Some("auctions")).await.err();
    assert_eq!(refused, Some(EraseError::KeyedCopies { service: "bidders".to_owned() }));
    erase(&node, "vase", None).await.unwrap();
    // This reset counts only the copies.
    reset(&node, false).await;
    assert_eq!(spent(node.publisher()).await, totals([("ann", 2)]));
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "refunds", type = "lot.refunded.v1", key = lot)]
struct Refunded {
    lot: String,
    bidder: String,
}

/// When each of a bidder's sales and refunds was stored.
struct Times;

impl Service for Times {
    const NAME: &'static str = "times";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::sold.key_by(|sale: &Sold| sale.bidder.clone()))
            .on(Self::refunded.key_by(|refund: &Refunded| Some(refund.bidder.clone())))
    }
}

impl Stateful for Times {
    type State = Vec<SystemTime>;
}

impl Times {
    async fn sold(&mut self, times: &mut Vec<SystemTime>, _: Sold, cx: &mut Cx) -> Handled {
        times.push(cx.stored_at().await?);
        Ok(())
    }

    async fn refunded(&mut self, times: &mut Vec<SystemTime>, _: Refunded, cx: &mut Cx) -> Handled {
        times.push(cx.stored_at().await?);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_has_the_stored_time_of_its_original() {
    let node = TestNode::start(|| Times).await;
    node.admin().groups().pause(&group("times")).await.unwrap();
    let before = UNIX_EPOCH + Duration::from_millis(node.handle().wall_ms());
    node.publish(sold("vase", "ann", 1)).await;
    sleep(10.mins()).await;
    node.admin().groups().resume(&group("times")).await.unwrap();
    sleep(5.secs()).await;
    let times = node.state::<Times>("ann").await.unwrap();
    assert!(times.len() == 1 && (before..before + 1.secs()).contains(&times[0]), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn an_erasure_names_all_topics_whose_copies_it_would_reach() {
    let node = TestNode::start(|| Times).await;
    let refused = erase(&node, "vase", None).await.err();
    let topic = "refunds".to_owned();
    assert_eq!(refused, Some(EraseError::OtherCopies { service: "times".to_owned(), topic }));
}

#[tokio::test(start_paused = true)]
async fn an_empty_key_makes_a_dead_letter_and_holds_up_no_other_sale() {
    let node = TestNode::start(|| Bidders).await;
    node.publisher().publish_all(&[sold("vase", "", 1), sold("vase", "ann", 2)]).await.unwrap();
    assert_eq!(spent(node.publisher()).await, totals([("ann", 2)]));
    assert_eq!(node.dead_letters().await.len(), 1);
}

/// Sells a lot of each cell to a bidder of each cell. "a" and "c" belong to the first cell, "b" and "d" to the second.
async fn sell_across_cells(node: &TestNode) {
    let sales = [sold("c", "a", 1), sold("c", "b", 2), sold("d", "a", 4), sold("d", "b", 8)];
    node.publisher().publish_all(&sales).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn cells_count_each_sale_once_through_resets_and_moves() {
    let one = TestNode::start(|| Bidders).await;
    let two = TestNode::start(|| Bidders).await;
    join_as_cells([&one, &two], "sales").await;
    sell_across_cells(&one).await;
    sell_across_cells(&two).await;
    assert_eq!(spent(one.publisher()).await, totals([("a", 10), ("b", 20)]));
    reset(&two, false).await;
    assert_eq!(spent(one.publisher()).await, totals([("a", 10), ("b", 20)]));

    let again = ResetRequest { emit_again: true, accept_gap: true, dry_run: false };
    let error = two.admin().seeks().reset_state(&group("bidders"), again).await.unwrap_err();
    assert!(error.to_string().contains("uses key_by in a cell"), "{error}");

    let request = MoveRequest { to: 1, partitions: Some(vec![1]), ..MoveRequest::default() };
    while !one
        .admin()
        .cells()
        .move_partitions(request.clone(), None)
        .await
        .unwrap()
        .moves
        .is_empty()
    {
        sleep(1.secs()).await;
    }
    sell_across_cells(&two).await;
    assert_eq!(spent(two.publisher()).await, totals([("a", 15), ("b", 30)]));
    reset(&one, false).await;
    assert_eq!(spent(two.publisher()).await, totals([("a", 15), ("b", 30)]));
}

#[tokio::test(start_paused = true)]
async fn copies_wait_in_a_cell_that_gets_the_service_later() {
    let one = TestNode::start(|| Bidders).await;
    let two = TestNode::builder().start_cluster(1).await;
    join_as_cells([&one, two.node(1)], "sales").await;
    sell_across_cells(&one).await;
    sleep(10.secs()).await;
    assert_eq!(one.state::<Bidders>("a").await, Some(1));
    let problems = two.node(1).admin().health().overview().await.unwrap().problems;
    assert!(problems.iter().any(|problem| problem.title == "Events for bidders wait in this cell"));
    let refused = erase(&one, "unsold", None).await.unwrap_err().to_string();
    assert!(refused.contains("add --topic tidings.keyed.bidders"), "{refused}");

    let credential = two.create_credential("board", &["bidders=sales"], &[]).await;
    let _board =
        two.start_instance(&credential, TestNode::builder().service(|| Bidders)).await.unwrap();
    assert_eq!(spent(one.publisher()).await, totals([("a", 5), ("b", 10)]));
}

#[tokio::test(start_paused = true)]
async fn erasing_a_sale_erases_its_copy_in_another_cell() {
    let one = TestNode::start(|| Bidders).await;
    let two = TestNode::start(|| Bidders).await;
    join_as_cells([&one, &two], "sales").await;
    sell_across_cells(&one).await;
    assert_eq!(spent(one.publisher()).await, totals([("a", 5), ("b", 10)]));
    erase(&one, "c", None).await.unwrap();
    reset(&one, false).await;
    reset(&two, false).await;
    assert_eq!(spent(one.publisher()).await, totals([("a", 4), ("b", 8)]));
}

static IS_FIXED: AtomicBool = AtomicBool::new(false);

/// Its key function gives an empty key until it is fixed.
struct Mended;

impl Service for Mended {
    const NAME: &'static str = "bidders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let key = |_: &Sold| Some(if IS_FIXED.load(Ordering::Relaxed) { "a" } else { "" });
        plan.on(Self::sold.key_by(key))
    }
}

impl Stateful for Mended {
    type State = u64;
}

impl Mended {
    async fn sold(&mut self, spent: &mut u64, sale: Sold, _: &mut Cx) -> Handled {
        *spent += sale.cents;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_reset_is_rejected_if_it_would_copy_a_moved_and_redriven_sale_again() {
    let one = TestNode::start(|| Mended).await;
    let two = TestNode::start(|| Mended).await;
    join_as_cells([&one, &two], "sales").await;
    two.publish(sold("d", "a", 1)).await;
    assert_eq!(spent(one.publisher()).await, []);
    let request = MoveRequest { to: 1, partitions: Some(vec![1]), ..MoveRequest::default() };
    while !one
        .admin()
        .cells()
        .move_partitions(request.clone(), None)
        .await
        .unwrap()
        .moves
        .is_empty()
    {
        sleep(1.secs()).await;
    }
    IS_FIXED.store(true, Ordering::Relaxed);
    one.admin().dead_letters().redrive(&group("bidders"), DeadLetterSelection::All).await.unwrap();
    assert_eq!(spent(one.publisher()).await, totals([("a", 1)]));

    let plain = ResetRequest { emit_again: false, accept_gap: true, dry_run: false };
    let outcome = one.admin().seeks().reset_state(&group("bidders"), plain).await;
    assert_eq!(spent(one.publisher()).await, totals([("a", 1)]));
    assert!(outcome.unwrap_err().to_string().contains("uses key_by in a cell"));
}
