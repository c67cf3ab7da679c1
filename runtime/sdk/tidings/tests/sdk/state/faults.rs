//! Keyed state while nodes and instances stop, crash and are cut off.

use tidings::prelude::*;
use tidings::query::ReadStateError;
use tidings::testkit::{TestCluster, TestNode};
use tokio::time::sleep;

use super::{Accounts, Counted, Step, accounts, lines, note, state_after, told};

const N_KEYS: usize = 10;

/// Publishes the next five events of each key. Their handlers are slow enough to run during the next fault.
async fn publish_round(cluster: &TestCluster, round: usize) {
    for number in 5 * round..5 * (round + 1) {
        for key in 0..N_KEYS {
            let steps = [Step::Sleep(300.millis()), note(number), Step::Emit];
            cluster.publish(told(&key.to_string(), steps)).await;
        }
    }
}

/// Each event must be in its state once and in order, and must have emitted once.
async fn assert_each_counts_once(cluster: &TestCluster, n_rounds: usize) {
    cluster.wait_until_settled("accounts").await;
    let expected: Vec<_> = (0..5 * n_rounds).map(|number| number.to_string()).collect();
    for node in cluster.running() {
        let counted = node.published::<Counted>().await;
        for key in (0..N_KEYS).map(|key| key.to_string()) {
            assert_eq!(node.state::<Accounts>(&key).await.as_ref(), Some(&expected));
            let counts = counted.iter().filter(|it| it.account == key).map(|it| it.n_lines);
            assert!(counts.eq(1..=expected.len()), "key {key}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn each_event_counts_once_while_leaders_crash_or_are_cut_off() {
    let mut cluster = accounts().start_cluster(3).await;
    for round in 0..4 {
        publish_round(&cluster, round).await;
        let leader = cluster.leader().await;
        if round % 2 == 0 {
            cluster.crash(leader).await;
            sleep(3.secs()).await;
            cluster.restart(leader).await;
        } else {
            cluster.isolate(leader);
            sleep(3.secs()).await;
            cluster.reconnect(leader);
        }
    }
    assert_each_counts_once(&cluster, 4).await;
}

/// The next leader must accept the outcomes of handlers that its predecessor has started.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn change_of_the_leader_repeats_no_handler() {
    let mut cluster = TestNode::builder().start_cluster(3).await;
    let credential =
        cluster.create_credential("accounts", &["accounts=commands"], &["counts"]).await;
    let services = accounts();
    let _instance = cluster.start_instance(&credential, services.clone()).await.unwrap();
    for round in 0..3 {
        publish_round(&cluster, round).await;
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
        cluster.restart(leader).await;
    }
    assert_each_counts_once(&cluster, 3).await;
    // All nodes and instances of one builder share their count of attempts.
    assert_eq!(services.start().await.attempts(), 15 * N_KEYS as u64);
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn each_event_counts_once_while_instances_crash_or_are_cut_off() {
    let cluster = TestNode::builder().start_cluster(3).await;
    let credential =
        cluster.create_credential("accounts", &["accounts=commands"], &["counts"]).await;
    let steady = cluster.start_instance(&credential, accounts()).await.unwrap();
    for round in 0..2 {
        let instance = cluster.start_instance(&credential, accounts()).await.unwrap();
        publish_round(&cluster, round).await;
        steady.isolate();
        sleep(2.secs()).await;
        steady.reconnect();
        instance.crash().await;
    }
    assert_each_counts_once(&cluster, 2).await;
}

#[tokio::test(start_paused = true)]
async fn instance_reads_only_the_groups_of_its_credential() {
    let cluster = TestNode::builder().start_cluster(3).await;
    let own = cluster.create_credential("accounts", &["accounts=commands"], &["commands"]).await;
    let instance = cluster.start_instance(&own, accounts()).await.unwrap();
    let timer = Step::SetTimer("due".to_owned(), 1.secs());
    let event = told("ann", [note("a"), timer]);
    assert_eq!(state_after::<Accounts>(instance.publisher(), event).await, lines(&["a"]));
    sleep(2.secs()).await;
    assert_eq!(instance.publisher().state::<Accounts>("ann").await, Ok(lines(&["a", "due"])));

    let foreign = cluster.create_credential("mail", &["mail=commands"], &[]).await;
    let other = cluster.start_instance(&foreign, TestNode::builder()).await.unwrap();
    let refused = StateError::Read { service: "accounts", source: ReadStateError::Forbidden };
    assert_eq!(other.publisher().state::<Accounts>("ann").await, Err(refused));
}
