//! A history has every accepted bid with the state that it left, and deadlines count from the stored time.

use tidings::api::{MoveRequest, ProblemKind, ResetRequest};
use tidings::history::Change;
use tidings::query::ReadStateError;
use tidings_admin::NodeInternals;
use tokio::time::sleep;

use super::*;
use crate::cells::join_as_cells;

fn numbered(changes: Vec<Change<Raised>>) -> Vec<(u64, u64)> {
    changes.into_iter().map(|change| (change.number, change.value.cents)).collect()
}

#[tokio::test(start_paused = true)]
async fn changes_are_paged_both_ways_and_each_has_its_state() {
    let node = auctions(BIDS).start().await;
    raise(node.publisher(), "vase", (1..=1_500).flat_map(|n| [n * 10, n])).await;
    let bids = node.publisher().key::<Auctions>("vase").history(BIDS);
    assert_eq!(
        numbered(bids.range(..).await.unwrap()),
        Vec::from_iter((1..=1_500).map(|n| (n, n * 10)))
    );
    assert_eq!(
        numbered(bids.range(..).rev().limit(2).await.unwrap()),
        [(1_500, 15_000), (1_499, 14_990)]
    );
    assert_eq!(numbered(bids.range(7..9).await.unwrap()), [(7, 70), (8, 80)]);
    assert_eq!(bids.range(..=1_200).rev().await.unwrap().len(), 1_200);
    assert_eq!(bids.range(1_501..).await.unwrap(), []);
    for number in [1, 2, 32, 33, 64, 777, 1_500] {
        assert_eq!(price(bids.state_at(number).await.unwrap()), Some(number * 10));
    }
}

#[tokio::test(start_paused = true)]
async fn numbers_and_states_survive_trimming_and_an_operators_edit() {
    let node = auctions(BIDS.keep(3)).start().await;
    raise(node.publisher(), "vase", 1..=70).await;
    let states = node.admin().keyed_states();
    states
        .set(&group("auctions"), "vase", r#"{"highest":null,"ends_at":null}"#, None, None)
        .await
        .unwrap();
    raise(node.publisher(), "vase", [5]).await;
    let node = auctions(BIDS.keep(3)).start_on(node.crash().await).await;
    let bids = node.publisher().key::<Auctions>("vase").history(BIDS);
    assert_eq!(numbered(bids.range(..).await.unwrap()), [(69, 69), (70, 70), (71, 5)]);
    assert_eq!(price(bids.state_at(69).await.unwrap()), Some(69));
    assert_eq!(price(bids.state_at(71).await.unwrap()), Some(5));
    for number in [0, 68, 72] {
        let source = ReadStateError::NoSuchChange { number };
        assert_eq!(
            bids.state_at(number).await,
            Err(StateError::Read { service: "auctions", source })
        );
    }

    let withdrawn = node.publish(Withdraw { lot: "vase".to_owned() }).await;
    node.publisher().wait_for("auctions", &withdrawn, 1.secs()).await.unwrap();
    let totals = node.handle().read_state(|state| state.group(&group("auctions"))?.state).await;
    assert_eq!(totals.unwrap().map(|totals| (totals.n_keys, totals.n_entries)), Some((0, 0)));
    raise(node.publisher(), "vase", [9]).await;
    assert_eq!(numbered(bids.range(..).await.unwrap()), [(1, 9)]);
}

#[tokio::test(start_paused = true)]
async fn an_outage_neither_extends_a_deadline_nor_rejects_a_timely_bid() {
    let node = auctions(BIDS).service(|| Bidders).start().await;
    raise(node.publisher(), "vase", [1]).await;
    node.admin().groups().pause(&group("auctions")).await.unwrap();
    sleep(50.secs()).await;
    node.publish(bid("vase", 2)).await;
    sleep(63.secs()).await;
    node.publish(bid("vase", 3)).await;
    sleep(10.mins()).await;
    node.admin().groups().resume(&group("auctions")).await.unwrap();
    sleep(5.secs()).await;
    assert_eq!(price(node.state::<Auctions>("vase").await), Some(2));
    assert_eq!(node.state::<Bidders>("bidder-2").await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn the_status_names_a_reader_that_is_too_old_until_it_stops_reading() {
    let cluster = auctions(BIDS).start_cluster(1).await;
    let credential = cluster.create_credential("web", &["auctions=bids"], &[]).await;
    let web = cluster.start_instance(&credential, TestNode::builder()).await.unwrap();
    let admin = cluster.node(1).admin();
    cluster.wait_until_settled("auctions").await;
    admin.keyed_states().set(&group("auctions"), "vase", "{}", Some(2), None).await.unwrap();
    let titles = async || {
        let problems = admin.health().overview().await.unwrap().problems.into_iter();
        Vec::from_iter(
            problems
                .filter(|problem| problem.kind == ProblemKind::UnreadableState)
                .map(|problem| problem.title),
        )
    };
    assert!(matches!(
        web.publisher().state::<Auctions>("vase").await,
        Err(StateError::Unreadable { .. })
    ));
    sleep(3.secs()).await;
    assert_eq!(titles().await, ["web is too old to read the state of auctions"]);
    sleep(70.secs()).await;
    assert_eq!(titles().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_reset_after_a_move_judges_bids_by_their_first_stored_time() {
    let one = auctions(BIDS).start().await;
    let two = auctions(BIDS).start().await;
    join_as_cells([&one, &two], "bids").await;
    raise(two.publisher(), "b", [1]).await;
    let before = two.state::<Auctions>("b").await.unwrap();
    sleep(10.secs()).await;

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
    let reset = ResetRequest { emit_again: true, accept_gap: true, dry_run: false };
    one.admin().seeks().reset_state(&group("auctions"), reset).await.unwrap();
    sleep(5.secs()).await;
    assert_eq!(one.state::<Auctions>("b").await, Some(before));
}
