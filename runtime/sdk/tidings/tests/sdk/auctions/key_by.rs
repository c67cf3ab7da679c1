//! A leaderboard counts each sale once under its bidder, and keeps no copy of an erased sale.

use tidings::api::{EraseInfo, EraseRequest, ResetRequest};
use tidings_admin::NodeInternals;
use tidings_admin::error::EraseError;
use tidings_types::filter::EventFilter;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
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
    // The last reset has trimmed the timer topic, as retention might.
    let plain = ResetRequest { emit_again: false, accept_gap: false, dry_run: false };
    let error = node.admin().seeks().reset_state(&group("bidders"), plain).await.unwrap_err();
    assert!(error.to_string().contains("may have lost copies"), "{error}");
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

#[tokio::test(start_paused = true)]
async fn a_cell_rejects_key_by_instead_of_splitting_a_total() {
    let one = auctions(BIDS).start().await;
    let two = auctions(BIDS).start().await;
    join_as_cells([&one, &two], "bids").await;
    let name = group("bidders");
    let create = Command::CreateGroup {
        topics: vec![name.timer_topic().unwrap()],
        name,
        start: GroupStart::by_default(true),
        types: DeclaredTypes::Add(vec![EventFilter::of_type("tidings.keyed.lot.sold.v1")].into()),
        credential: None,
    };
    let error = one.core().command(create).await.unwrap_err().to_string();
    assert!(error.contains("key_by, which a cell cannot run"), "{error}");
}
