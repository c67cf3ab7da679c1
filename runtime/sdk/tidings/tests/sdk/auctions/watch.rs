//! A watcher gets each change once and in order, wherever it reads and whatever fails.

use tidings::api::{MoveRequest, ResetRequest};
use tidings::query::Watch;
use tidings_admin::NodeInternals;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::*;
use crate::cells::join_as_cells;

fn watch(publisher: &Publisher, lot: &str) -> Watch<Auctions, Raised> {
    publisher.key::<Auctions>(lot).history(BIDS).watch()
}

/// The updates until there is none for ten seconds.
async fn drain(watch: &mut Watch<Auctions, Raised>) -> String {
    let mut texts = Vec::new();
    while let Ok(update) = timeout(10.secs(), watch.next()).await {
        texts.push(match update.unwrap() {
            Update::State(lot, at) => format!("state@{}={:?}", at.number, price(lot)),
            Update::Reset(lot, at) => format!("reset@{}={:?}", at.number, price(lot)),
            Update::Change(change) => format!("{}={}", change.number, change.value.cents),
        });
    }
    texts.join(" ")
}

/// Follows a lot without bids, whose nth bid will have n cents, up to the state after the last one.
async fn follow(mut watch: Watch<Auctions, Raised>, last: u64) -> JoinHandle<()> {
    assert!(matches!(watch.next().await, Ok(Update::State(None, _))));
    tokio::runtime::Handle::current().spawn(async move {
        let mut n_changes = 0;
        loop {
            match watch.next().await.unwrap() {
                Update::Change(change) => {
                    n_changes += 1;
                    assert_eq!((change.number, change.value.cents), (n_changes, n_changes));
                }
                Update::State(lot, _) => {
                    assert_eq!(price(lot), Some(n_changes));
                    if n_changes == last {
                        return;
                    }
                }
                Update::Reset(..) => panic!("a reset after {n_changes} changes"),
            }
        }
    })
}

#[tokio::test(start_paused = true)]
async fn a_watcher_resumes_from_any_position_or_is_reset() {
    let node = auctions(BIDS.keep(3)).start().await;
    let publisher = node.publisher();
    raise(publisher, "vase", [10]).await;
    let mut watcher = watch(publisher, "vase");
    assert_eq!(drain(&mut watcher).await, "state@1=Some(10)");
    raise(publisher, "vase", [20, 5, 30]).await;
    assert_eq!(drain(&mut watcher).await, "2=20 3=30 state@3=Some(30)");

    let second =
        publisher.key::<Auctions>("vase").history(BIDS).range(2..).await.unwrap()[0].position;
    assert_eq!(drain(&mut watch(publisher, "vase").after(second)).await, "3=30 state@3=Some(30)");

    raise(publisher, "vase", [40, 50, 60, 70]).await;
    assert_eq!(drain(&mut watcher).await, "reset@7=Some(70)");
    node.admin().seeks().reset_state(&group("auctions"), ResetRequest::default()).await.unwrap();
    node.wait_until_settled("auctions").await;
    assert_eq!(drain(&mut watcher).await, "reset@7=Some(70)");
    node.publish(Withdraw { lot: "vase".to_owned() }).await;
    assert_eq!(drain(&mut watcher).await, "reset@0=None");
    raise(publisher, "vase", [1]).await;
    assert_eq!(drain(&mut watcher).await, "1=1 state@1=Some(1)");
}

#[tokio::test(start_paused = true)]
async fn a_watcher_of_the_state_skips_to_the_latest_one() {
    let node = auctions(BIDS).start().await;
    raise(node.publisher(), "vase", [1]).await;
    let mut watcher = node.publisher().key::<Auctions>("vase").watch();
    assert_eq!(watcher.next().await.unwrap().position().number, 1);
    raise(node.publisher(), "vase", 2..=9).await;
    let update = watcher.next().await.unwrap();
    let sse = update.to_sse().unwrap();
    let start = format!(
        "event: state\nid: {}\ndata: {{\"highest\":{{\"bidder\":\"bidder-0\",\"cents\":9}}",
        update.position()
    );
    assert!(sse.starts_with(&start) && sse.ends_with("}\n\n"), "{sse}");
    assert!(timeout(20.secs(), watcher.next()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn no_watcher_misses_or_repeats_a_change_under_crashes_and_partitions() {
    let mut cluster = TestNode::builder().start_cluster(3).await;
    let credential =
        cluster.create_credential("site", &["auctions=bids"], &["bids", "sales"]).await;
    let site = cluster.start_instance(&credential, auctions(BIDS)).await.unwrap();
    sleep(3.secs()).await;
    // Node 1 is never crashed, so that it can have a watcher of its own.
    let watchers = [
        follow(watch(site.publisher(), "vase"), 600).await,
        follow(watch(cluster.node(1).publisher(), "vase"), 600).await,
    ];
    for round in 0..12 {
        let leader = cluster.leader().await;
        let bids: Vec<_> =
            (round * 50 + 1..=round * 50 + 50).map(|cents| bid("vase", cents)).collect();
        site.publisher().publish_all(&bids).await.unwrap();
        if round % 3 == 0 && leader != 1 {
            cluster.crash(leader).await;
            sleep(3.secs()).await;
            cluster.restart(leader).await;
        } else {
            let victim = if round % 3 == 1 { 1 } else { leader };
            cluster.isolate(victim);
            sleep(7.secs()).await;
            cluster.reconnect(victim);
        }
        sleep(3.secs()).await;
    }
    for watcher in watchers {
        timeout(1.mins(), watcher).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn watchers_in_both_cells_follow_a_key_that_moves_between_them() {
    let one = auctions(BIDS).start().await;
    let two = auctions(BIDS).start().await;
    let cell = join_as_cells([&one, &two], "bids").await;
    assert_eq!(cell.partition_of(b"b"), 1);
    sleep(5.secs()).await;
    let mut watchers = Vec::new();
    for node in [&one, &two].into_iter().cycle().take(80) {
        watchers.push(follow(watch(node.publisher(), "b"), 90).await);
    }
    for (round, to) in (0..).zip([1, 2, 1]) {
        raise(one.publisher(), "b", round * 30 + 1..=round * 30 + 30).await;
        let request = MoveRequest { to, partitions: Some(vec![1]), ..MoveRequest::default() };
        while !one
            .admin()
            .cells()
            .move_partitions(request.clone(), None)
            .await
            .unwrap()
            .moves
            .is_empty()
        {
            sleep(200.millis()).await;
        }
    }
    for watcher in watchers {
        timeout(1.mins(), watcher).await.unwrap().unwrap();
    }
    let bids = two.publisher().key::<Auctions>("b").history(BIDS);
    assert_eq!(bids.range(..).await.unwrap().len(), 90);
    assert_eq!(price(bids.state_at(45).await.unwrap()), Some(45));
}
