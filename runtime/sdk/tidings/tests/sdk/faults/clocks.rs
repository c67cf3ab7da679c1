//! Wrong clocks and downtime, on whole nodes in memory.

use std::time::{Duration, SystemTime};

use tidings::prelude::*;
use tidings::testkit::{TestCluster, TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tidings_admin::SeekTo;
use tidings_types::name::{GroupName, TopicName};
use tokio::time::{Instant, sleep};

use super::{Dose, Journal, dose};

const HOUR_MS: i64 = 3_600_000;
/// Time between the first and the second dose.
const DELAY: Duration = Duration::from_secs(15);
/// Enough patients that each node of a cluster handles some.
const PATIENTS: usize = 24;

struct Patient(Journal);

impl Service for Patient {
    const NAME: &'static str = "patients";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::dose)
    }
}

impl Patient {
    async fn dose(&mut self, dose: Dose, cx: &mut Cx) -> Handled {
        self.0.note(&dose, cx);
        if dose.number == 1 {
            cx.emit_in(DELAY, Dose { number: 2, ..dose });
        }
        Ok(())
    }
}

fn patients(journal: &Journal) -> TestNodeBuilder {
    let journal = journal.clone();
    TestNode::builder().service(move || Patient(journal.clone()))
}

fn n_second_doses(journal: &Journal) -> usize {
    journal.all().iter().filter(|seen| seen.1 == 2).count()
}

/// Gives each patient a first dose, and returns when the second ones are due.
async fn give_first_doses(node: &TestNode) -> Instant {
    let due = Instant::now() + DELAY;
    for who in 0..PATIENTS {
        node.publish(dose(&who.to_string(), 1)).await;
    }
    node.wait_until_settled("patients").await;
    due
}

/// The number of second doses shortly before they are due, and shortly after.
async fn second_doses_around(due: Instant, journal: &Journal) -> (usize, usize) {
    sleep(due - Instant::now() - 1.secs()).await;
    let n_early = n_second_doses(journal);
    sleep(3.secs()).await;
    (n_early, n_second_doses(journal))
}

/// Three nodes that share the events of the group.
async fn start_cluster(journal: &Journal) -> TestCluster {
    let cluster = patients(journal).start_cluster(3).await;
    sleep(2.secs()).await;
    cluster
}

/// The clock is wrong for five seconds: after events are emitted, or while they are.
#[tokio::test(start_paused = true)]
async fn short_jump_on_a_lone_node_moves_no_event() {
    let mut seen = Vec::new();
    for (before_ms, after_ms) in [(0, HOUR_MS), (-HOUR_MS, 0), (HOUR_MS, 0)] {
        let journal = Journal::default();
        let node = patients(&journal).start().await;
        node.set_wall_clock(before_ms);
        let due = give_first_doses(&node).await;
        node.set_wall_clock(after_ms);
        sleep(5.secs()).await;
        node.set_wall_clock(-before_ms - after_ms);
        seen.push(second_doses_around(due, &journal).await);
    }
    assert_eq!(seen, [(0, PATIENTS); 3]);
}

/// A clock that was corrected for good must be followed in the end.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn lasting_jump_on_a_lone_node_is_followed() {
    let node = patients(&Journal::default()).start().await;
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(node.handle().wall_ms());
    node.publisher().publish_at(now + 30.mins(), &dose("ann", 3)).await.unwrap();
    node.set_wall_clock(HOUR_MS);
    sleep(5.mins() + 5.secs()).await;
    assert_eq!(node.published::<Dose>().await, [dose("ann", 3)]);
}

/// Events that became due while nothing ran must come at once, on one node and on three.
#[tokio::test(start_paused = true)]
async fn events_that_became_due_during_downtime_come_at_the_restart() {
    let journal = Journal::default();
    let node = patients(&journal).start().await;
    give_first_doses(&node).await;
    let crashed = node.crash().await;
    sleep(120.mins()).await;
    let node = patients(&journal).start_on(crashed).await;
    sleep(3.secs()).await;
    assert_eq!(n_second_doses(&journal), PATIENTS);
    node.stop().await;

    let journal = Journal::default();
    let mut cluster = start_cluster(&journal).await;
    give_first_doses(cluster.node(1)).await;
    cluster.node(1).set_wall_clock(-3 * HOUR_MS);
    for node in 1..=3 {
        cluster.crash(node).await;
    }
    sleep(120.mins()).await;
    for node in 1..=3 {
        cluster.restart(node).await;
    }
    sleep(5.secs()).await;
    assert_eq!(n_second_doses(&journal), PATIENTS);
}

/// Stored times must be right after downtime, and a seek must not rely on their order: the node runs
/// once with a clock that is a day behind.
#[tokio::test(start_paused = true)]
async fn seek_is_right_after_downtime_and_with_unordered_times() {
    let journal = Journal::default();
    let mut node = patients(&journal).start().await;
    for (by_ms, n_events) in [(2 * HOUR_MS, 3), (-24 * HOUR_MS, 2), (24 * HOUR_MS, 9)] {
        for _ in 0..n_events {
            node.publish(dose("ann", 0)).await;
        }
        node.set_wall_clock(by_ms);
        node = patients(&journal).start_on(node.stop().await).await;
    }
    node.publish(dose("ann", 0)).await;
    let group = GroupName::new("patients").unwrap();
    let topic = TopicName::new("doses").unwrap();
    let mut offsets = Vec::new();
    for ago_ms in [HOUR_MS, 3 * HOUR_MS, -HOUR_MS] {
        let to = SeekTo::Time(node.handle().wall_ms().saturating_add_signed(-ago_ms));
        offsets.push(node.admin().seeks().seek(&group, &topic, to, true).await.unwrap().to);
    }
    assert_eq!(offsets, [3, 0, 15]);
}

mod slow {
    use super::*;

    /// A node starts with a wrong clock, and then one of the others fails, so that two clocks remain.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn clock_that_is_wrong_from_the_start_moves_no_event() {
        let mut seen = Vec::new();
        for (by_ms, failing) in [(HOUR_MS, 2), (HOUR_MS, 3), (-HOUR_MS, 2), (-HOUR_MS, 3)] {
            let journal = Journal::default();
            let mut cluster = start_cluster(&journal).await;
            cluster.node(1).set_wall_clock(by_ms);
            cluster.crash(1).await;
            cluster.crash(failing).await;
            cluster.restart(1).await;
            cluster.leader().await;
            sleep(5.secs()).await;
            let due = give_first_doses(cluster.node(1)).await;
            cluster.restart(failing).await;
            seen.push(second_doses_around(due, &journal).await);
        }
        assert_eq!(seen, [(0, PATIENTS); 4]);
    }

    /// The clock of the leader or of a follower jumps, before or after the events are emitted.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn one_wrong_clock_of_three_moves_no_event() {
        let mut seen = Vec::new();
        for by_ms in [HOUR_MS, -HOUR_MS] {
            for (leads, jumps_first) in [(true, true), (true, false), (false, true)] {
                let journal = Journal::default();
                let cluster = start_cluster(&journal).await;
                let leader = cluster.leader().await;
                let wrong = cluster.node(if leads { leader } else { leader % 3 + 1 });
                wrong.set_wall_clock(if jumps_first { by_ms } else { 0 });
                let due = give_first_doses(wrong).await;
                wrong.set_wall_clock(if jumps_first { 0 } else { by_ms });
                seen.push(second_doses_around(due, &journal).await);
            }
        }
        assert_eq!(seen, [(0, PATIENTS); 6]);
    }

    /// All nodes restart, one of them with a wrong clock. At first only two of them run.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn restart_of_the_cluster_with_a_wrong_clock_moves_no_event() {
        let mut seen = Vec::new();
        for (by_ms, wrong) in [(HOUR_MS, 1), (HOUR_MS, 2), (-HOUR_MS, 1), (-HOUR_MS, 2)] {
            let journal = Journal::default();
            let mut cluster = start_cluster(&journal).await;
            let due = give_first_doses(cluster.node(1)).await;
            cluster.node(wrong).set_wall_clock(by_ms);
            for node in 1..=3 {
                cluster.crash(node).await;
            }
            cluster.restart(1).await;
            cluster.restart(2).await;
            seen.push(second_doses_around(due, &journal).await);
        }
        assert_eq!(seen, [(0, PATIENTS); 4]);
    }
}
