//! Tests that each fault that a node knows of is a problem in the status, a metric and a log line.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Once};
use std::time::Duration;

use tidings_api::{DrainState, IncidentKind, LostEvents, OffsetSpan, ProblemInfo, ProblemKind};
use tidings_log::disk::{DiskCall, Fault};
use tidings_log::{Disk, MemoryDisk};
use tidings_node::handle::NodeHandle;
use tidings_node::testkit::{TestNetwork, TestOptions};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::id::NodeId;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::retention::{Retention, TopicRetention};
use tokio::time::{sleep, timeout};

use crate::Admin;
use crate::error::{FindError, GiveUpError};
use crate::node_test::TestNode;

const SEGMENT: &str = "log/0000000000000000.seg";
const PAYLOAD: &[u8] = b"the payload that gets corrupted";

thread_local! {
    /// The lines that this test has logged. All of its nodes run on its thread.
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

struct LogWriter;

impl io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn n_logged(text: &str) -> usize {
    LOG.with_borrow(|log| String::from_utf8_lossy(log).matches(text).count())
}

/// Waits, in virtual time, until `look` finds something.
async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let found = async {
        loop {
            match look().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    timeout(Duration::from_secs(60), found).await.unwrap_or_else(|_| panic!("never: {what}"))
}

fn topic() -> TopicName {
    TopicName::new("users").unwrap()
}

struct Cluster {
    network: TestNetwork,
    nodes: BTreeMap<u32, TestNode>,
}

impl Cluster {
    /// Three nodes with one event.
    async fn start() -> Self {
        static LOGGING: Once = Once::new();
        LOGGING.call_once(|| {
            tracing_subscriber::fmt().with_ansi(false).with_writer(|| LogWriter).init()
        });
        let mut cluster = Self { network: TestNetwork::new(3), nodes: BTreeMap::new() };
        for node in 1..=3 {
            cluster.start_node(node, Arc::default()).await;
        }
        cluster.publish(PAYLOAD).await;
        cluster
    }

    async fn start_node(&mut self, node: u32, disk: Arc<MemoryDisk>) {
        let id = NodeId::new(node);
        let network = Some(self.network.clone());
        let options = TestOptions { node: id, network, disk, ..TestOptions::default() };
        self.nodes.insert(node, TestNode::start(options).await);
    }

    async fn crash(&mut self, node: u32) -> Arc<MemoryDisk> {
        self.nodes.remove(&node).unwrap().core.crash().await
    }

    /// Afterwards, the first event is only on disk.
    async fn restart_all(&mut self) {
        // A later write stores that the first event is committed.
        self.publish(b"later").await;
        for node in 1..=3 {
            let disk = self.crash(node).await;
            self.start_node(node, disk).await;
        }
    }

    fn handle(&self, node: u32) -> &NodeHandle {
        &self.nodes[&node].core.handle
    }

    fn admin(&self, node: u32) -> &Admin {
        &self.nodes[&node].admin
    }

    /// The leader, then the other two of the first nodes.
    async fn roles(&self) -> [u32; 3] {
        let leads = |node: &u32| self.handle(*node).is_leader();
        let leader = until("a leader", async || self.nodes.keys().copied().find(leads)).await;
        [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    async fn publish(&self, payload: &[u8]) {
        let [leader, ..] = self.roles().await;
        let publisher = self.handle(leader).publisher();
        let topic = publisher.topic(&topic()).await.unwrap();
        let mut buffer = [0; tidings_types::event::ID_BYTES];
        let time_ms = publisher.wall_ms();
        let id = publisher.new_id(time_ms, &mut buffer);
        let event = NewEvent { id, kind: "test.v1", key: b"", time_ms, headers: b"", payload };
        publisher.publish(topic, &event, DuplicateCheck::Off).await.unwrap();
    }

    /// Flips a bit in the first event, or flips it back.
    fn flip(&self, node: u32) {
        let disk = &self.nodes[&node].core.disk;
        let bytes = disk.bytes(SEGMENT).unwrap();
        let at = bytes.windows(PAYLOAD.len() - 1).position(|it| it == &PAYLOAD[1..]).unwrap();
        assert!(disk.flip(SEGMENT, 8 * (at as u64 - 1)));
    }

    async fn can_read(&self, node: u32) -> bool {
        self.admin(node)
            .events()
            .read(&topic(), Offset::new(0), 1)
            .await
            .is_ok_and(|it| it.len() == 1)
    }

    async fn problems(&self, asked: u32) -> Vec<ProblemInfo> {
        self.admin(asked).health().overview().await.unwrap().problems
    }

    /// Waits until the log reports a problem although no client asks. Then the status and the metrics of
    /// the asked node must have it too.
    async fn problem(&self, asked: u32, kind: ProblemKind, node: u32) -> ProblemInfo {
        let name = format!("n{node}");
        let line = format!("kind=\"{kind}\" subject=\"{name}\"");
        until(&format!("a log line with {line}"), async || (n_logged(&line) > 0).then_some(()))
            .await;
        let is_it = |it: &ProblemInfo| it.kind == kind && it.node.as_ref() == Some(&name);
        let problem =
            until(kind.as_str(), async || self.problems(asked).await.into_iter().find(is_it)).await;
        let metric = format!("tidings_problem_severity{{kind=\"{kind}\",subject=\"{name}\"}}");
        let metrics = self.admin(asked).gauges().metrics();
        assert!(metrics.contains(&format!("{metric} {}\n", problem.severity.level())), "{metrics}");
        problem
    }

    async fn until_no_problem(&self, asked: u32) {
        until("no problem", async || self.problems(asked).await.is_empty().then_some(())).await;
        assert!(!self.admin(asked).gauges().metrics().contains("tidings_problem_severity{"));
    }

    async fn safe_to_stop(&self, asked: u32, node: u32) -> (bool, String) {
        let nodes = self.admin(asked).cluster().nodes().await.unwrap();
        let node = nodes.into_iter().find(|it| it.name == format!("n{node}")).unwrap();
        (node.safe_to_stop, node.safe_to_stop_reason)
    }

    async fn until_has_log(&self, node: u32) {
        let has_event = async || self.can_read(node).await.then_some(());
        until("the new node has the log", has_event).await;
    }
}

/// The service first holds its event back, and loses it only once the topic drops events. The checkpoint keeps the
/// nodes from applying the trim again at their start.
#[tokio::test(start_paused = true)]
async fn a_loss_is_a_problem_and_an_incident_on_every_node_after_a_restart() {
    let mut cluster = Cluster::start().await;
    let name = GroupName::new("nightly").unwrap();
    let types = DeclaredTypes::default();
    let create = Command::CreateGroup {
        name,
        topics: vec![topic()],
        start: GroupStart::Earliest,
        types,
        credential: None,
    };
    cluster.handle(1).run(create).await.unwrap();
    let waiting = until("a problem", async || {
        cluster.problems(1).await.into_iter().find(|it| it.kind == ProblemKind::NotRunning)
    })
    .await;
    assert!(waiting.detail.starts_with("1 event waits"), "{waiting:?}");

    let topics = cluster.admin(1).topics();
    let expire = |own: &mut TopicRetention| own.age = Some(Duration::ZERO);
    topics.change_retention(&topic(), expire, false).await.unwrap();
    let holding = until("a held topic", async || {
        cluster.problems(1).await.into_iter().find(|it| it.kind == ProblemKind::RetentionHeldBack)
    })
    .await;
    assert_eq!(holding.command, "tidings service rm nightly --dry-run");

    topics.change_retention(&topic(), |own| own.drops = true, false).await.unwrap();
    cluster.handle(1).run(Command::Trim { retention: Retention::NONE }).await.unwrap();
    // The restart publishes another event, which must stay.
    topics.change_retention(&topic(), |own| own.drops = false, false).await.unwrap();
    cluster.handle(1).run(Command::Checkpoint).await.unwrap();
    cluster.restart_all().await;
    for node in 1..=3 {
        let metric = "tidings_problem_severity{kind=\"events_lost\",subject=\"nightly\"} 3";
        until(metric, async || {
            cluster.admin(node).gauges().metrics().contains(metric).then_some(())
        })
        .await;
        let incidents = cluster.admin(node).health().incidents().await.into_iter();
        let lost: Vec<_> = incidents
            .filter(|it| it.kind == IncidentKind::EventsLost)
            .map(|it| it.message)
            .collect();
        assert_eq!(lost, ["Retention deleted 1 event of users that nightly had not handled"]);
    }
}

/// Each node logs one line when a problem begins and one when it ends, however long it lasts.
#[tokio::test(start_paused = true)]
async fn a_problem_is_a_metric_and_two_log_lines() {
    let mut cluster = Cluster::start().await;
    let [leader, follower, _] = cluster.roles().await;
    let disk = cluster.crash(follower).await;
    let problem = cluster.problem(leader, ProblemKind::NodeDown, follower).await;
    assert_eq!(problem.command, "tidings node ls", "`tidings chaos revive` needs `tidings up`");
    sleep(Duration::from_secs(15)).await;
    assert_eq!(n_logged(&format!("problem: n{follower} is down")), 2);
    cluster.start_node(follower, disk).await;
    cluster.until_no_problem(leader).await;
    sleep(Duration::from_secs(15)).await;
    assert_eq!(n_logged(&format!("problem has ended: n{follower} is down")), 2);
}

/// A learner is no part of any majority.
#[tokio::test(start_paused = true)]
async fn the_majority_counts_only_voters() {
    let mut cluster = Cluster::start().await;
    cluster.start_node(4, Arc::default()).await;
    cluster.until_has_log(4).await;
    let [leader, follower, other] = cluster.roles().await;
    cluster.crash(4).await;
    cluster.crash(follower).await;
    let titles = cluster.problems(leader).await.into_iter().map(|it| it.title);
    assert_eq!(titles.collect::<Vec<_>>(), [format!("n{follower} is down"), "n4 is down".into()]);
    cluster.crash(other).await;
    let detail = cluster.problems(leader).await.swap_remove(0).detail;
    assert!(detail.starts_with("1 of 3 voting nodes are up, and a majority of 2"), "{detail}");
}

/// The problem must name the node whose clock is wrong, and end when the clock is corrected.
#[tokio::test(start_paused = true)]
async fn a_wrong_clock_is_a_problem() {
    let cluster = Cluster::start().await;
    let [leader, follower, _] = cluster.roles().await;
    cluster.nodes[&leader].core.set_wall_clock(-5_400_000);
    let problem = cluster.problem(follower, ProblemKind::ClocksDiffer, leader).await;
    assert_eq!(problem.title, format!("The clock of n{leader} is 1h 30m behind"));
    assert_eq!(cluster.problems(follower).await.len(), 1);
    let metrics = cluster.admin(leader).gauges().metrics();
    assert!(metrics.contains("tidings_clock_offset_seconds -5400.0\n"), "{metrics}");
    cluster.nodes[&leader].core.set_wall_clock(5_400_000);
    cluster.until_no_problem(follower).await;
}

/// A client's read finds the corruption on a follower, and notices nothing of it.
#[tokio::test(start_paused = true)]
async fn a_read_waits_for_the_repair_which_is_reported() {
    let mut cluster = Cluster::start().await;
    cluster.restart_all().await;
    let [leader, corrupted, _] = cluster.roles().await;
    cluster.flip(corrupted);
    assert!(cluster.can_read(corrupted).await);
    let problem = cluster.problem(leader, ProblemKind::Repaired, corrupted).await;
    assert!(problem.error.unwrap().contains("offsets 0-1 of users"));
}

/// The cluster has no copy to spare until the event is given up.
#[tokio::test(start_paused = true)]
async fn an_event_without_a_good_copy_is_a_problem_until_it_is_given_up() {
    let mut cluster = Cluster::start().await;
    cluster.restart_all().await;
    let [leader, _, other] = cluster.roles().await;
    let give_up = async |offset: u64| {
        let offsets = vec![OffsetSpan { first: offset, last: offset }];
        let lost = LostEvents { offsets, force: false, dry_run: false };
        cluster.admin(leader).topics().give_up_events(&topic(), &lost).await
    };
    assert!(matches!(give_up(0).await, Err(GiveUpError::Readable { offset: 0, .. })));
    (1..=3).for_each(|node| cluster.flip(node));
    assert!(!cluster.can_read(leader).await);
    let problem = cluster.problem(other, ProblemKind::NoGoodCopy, leader).await;
    assert_eq!(problem.command, "tidings topic give-up users 0 --dry-run");
    let (is_safe, reason) = cluster.safe_to_stop(leader, other).await;
    assert!(!is_safe && reason.ends_with("is corrupted and must be repaired first"), "{reason}");
    assert!(matches!(give_up(1).await, Err(GiveUpError::Readable { offset: 1, .. })));
    assert!(matches!(give_up(9).await, Err(GiveUpError::NotRetained { .. })));

    assert_eq!(give_up(0).await.unwrap().events, 1);
    until("the problem ends", async || {
        let problems = cluster.problems(leader).await;
        problems.iter().all(|it| it.kind != ProblemKind::NoGoodCopy).then_some(())
    })
    .await;
    let events = cluster.admin(leader).events().read(&topic(), Offset::new(0), 9).await.unwrap();
    assert_eq!(events.len(), 1);
}

/// Only a read for a new node finds the corruption. Another node must send the log, and the corrupted
/// node must not lead again while a healthy node can.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_corrupted_leader_hands_over_and_does_not_take_it_back() {
    let mut cluster = Cluster::start().await;
    cluster.restart_all().await;
    let [corrupted, ..] = cluster.roles().await;
    // The node cannot store the good copy that it fetches, so it stays corrupted.
    cluster.nodes[&corrupted].core.disk.plan(Fault::on(DiskCall::Create).of("archive").for_ever());
    cluster.flip(corrupted);
    cluster.start_node(4, Arc::default()).await;
    cluster.until_has_log(4).await;
    cluster.problem(4, ProblemKind::Corrupted, corrupted).await;
    for _ in 0..6 {
        let [leader, ..] = cluster.roles().await;
        let disk = cluster.crash(leader).await;
        cluster.roles().await;
        cluster.start_node(leader, disk).await;
        sleep(Duration::from_secs(2)).await;
    }
    assert_eq!(cluster.handle(corrupted).reports().node().elections_won, 1);
}

/// Corrupted nodes still store new events, so one of them must lead, and keep leading.
#[tokio::test(start_paused = true)]
async fn a_corrupted_node_leads_if_no_healthy_one_can() {
    let mut cluster = Cluster::start().await;
    cluster.restart_all().await;
    let [healthy, one, other] = cluster.roles().await;
    cluster.crash(healthy).await;
    [one, other].into_iter().for_each(|node| cluster.flip(node));
    cluster.roles().await;
    for node in [one, other] {
        assert!(!cluster.can_read(node).await);
    }
    cluster.publish(b"more").await;
    sleep(Duration::from_secs(10)).await;
    let n_won = |node| cluster.handle(node).reports().node().elections_won;
    assert_eq!(n_won(one) + n_won(other), 1);
}

/// The log is purged up to a checkpoint, which a new node needs, and the leader's copy is corrupted.
#[tokio::test(start_paused = true)]
async fn a_leader_with_a_corrupted_snapshot_replaces_it() {
    let mut cluster = Cluster::start().await;
    let [corrupted, ..] = cluster.roles().await;
    let leader = &cluster.nodes[&corrupted].core;
    leader.command(Command::Checkpoint).await.unwrap();
    let index = leader.checkpoints().await[0];
    leader.command(Command::Purge { index }).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let name = leader.disk.list("ckpt/0").unwrap().swap_remove(0);
    assert!(leader.disk.flip(&format!("ckpt/0/{name}"), 8 * 70));
    cluster.start_node(4, Arc::default()).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(n_logged("snapshot transfer failed"), 1);
    let problem = cluster.problem(4, ProblemKind::Repaired, corrupted).await;
    assert!(problem.error.unwrap().contains(&name));
    cluster.handle(4).catch_up().await.unwrap();
}

/// The start needs no help, but a disk that changes bytes is worth a look.
#[tokio::test(start_paused = true)]
async fn corruption_that_a_start_repairs_is_reported() {
    let mut cluster = Cluster::start().await;
    let [leader, follower, _] = cluster.roles().await;
    cluster.nodes[&leader].core.command(Command::Checkpoint).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let disk = cluster.crash(follower).await;
    let name = disk.list("ckpt/0").unwrap().swap_remove(0);
    assert!(disk.flip(&format!("ckpt/0/{name}"), 8 * 70));
    cluster.start_node(follower, disk).await;
    let problem = cluster.problem(leader, ProblemKind::Repaired, follower).await;
    assert!(problem.error.unwrap().contains(&name));
}

/// Without checkpoints, retention deletes nothing.
#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_cannot_be_written_is_a_problem() {
    let cluster = Cluster::start().await;
    let [leader, follower, _] = cluster.roles().await;
    let disk = &cluster.nodes[&follower].core.disk;
    disk.plan(Fault::on(DiskCall::Create).of("ckpt").for_ever());
    cluster.nodes[&leader].core.command(Command::Checkpoint).await.unwrap();
    assert!(cluster.problem(leader, ProblemKind::CheckpointFailed, follower).await.error.is_some());
    disk.heal();
    cluster.publish(b"more").await;
    cluster.nodes[&leader].core.command(Command::Checkpoint).await.unwrap();
    cluster.until_no_problem(leader).await;
}

/// The middle node reaches both other nodes, but the leader does not reach the third node.
#[tokio::test(start_paused = true)]
async fn all_nodes_know_what_a_bridge_partition_means() {
    let cluster = Cluster::start().await;
    let [leader, middle, cut] = cluster.roles().await;
    cluster.network.cut(NodeId::new(leader), NodeId::new(cut));
    cluster.publish(b"more").await;
    for asked in [leader, middle, cut] {
        for node in [leader, middle] {
            let (is_safe, reason) = cluster.safe_to_stop(asked, node).await;
            assert!(!is_safe, "n{asked} about n{node}: {reason}");
        }
    }
    assert!(cluster.safe_to_stop(middle, cut).await.0);
    let problem = cluster.problem(middle, ProblemKind::NotCatchingUp, cut).await;
    assert!(problem.detail.contains(&format!("leader n{leader} gets no answer")), "{problem:?}");
}

/// Two followers that cannot reach each other cannot elect a leader.
#[tokio::test(start_paused = true)]
async fn the_leader_is_not_safe_to_stop_if_it_alone_connects_the_others() {
    let cluster = Cluster::start().await;
    let [leader, one, other] = cluster.roles().await;
    cluster.network.cut(NodeId::new(one), NodeId::new(other));
    sleep(Duration::from_secs(1)).await;
    for asked in [leader, one, other] {
        let (is_safe, reason) = cluster.safe_to_stop(asked, leader).await;
        assert!(!is_safe, "n{asked}: {reason}");
        assert!(cluster.safe_to_stop(asked, one).await.0, "n{asked}");
    }
}

/// A new node answers the leader and gets nothing, because no node can read the first event.
#[tokio::test(start_paused = true)]
async fn a_learner_without_progress_is_a_problem() {
    let mut cluster = Cluster::start().await;
    cluster.restart_all().await;
    cluster.roles().await;
    (1..=3).for_each(|node| cluster.flip(node));
    cluster.start_node(4, Arc::default()).await;
    cluster.problem(1, ProblemKind::NotCatchingUp, 4).await;
    (1..=3).for_each(|node| cluster.flip(node));
    cluster.until_has_log(4).await;
    until("only reports of repairs", async || {
        let problems = cluster.problems(1).await;
        problems.iter().all(|it| it.kind == ProblemKind::Repaired).then_some(())
    })
    .await;
}

/// At 160 ms everything works. At 300 ms the leader never has its lease.
#[tokio::test(start_paused = true)]
async fn a_round_trip_that_is_too_long_is_a_problem() {
    let cluster = Cluster::start().await;
    let [leader, follower, _] = cluster.roles().await;
    cluster.network.set_delay(Duration::from_millis(80));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.problems(leader).await, []);
    assert!(cluster.safe_to_stop(follower, follower).await.0);
    cluster.network.set_delay(Duration::from_millis(150));
    let problem = cluster.problem(follower, ProblemKind::RoundTrip, follower).await;
    assert_eq!(problem.severity.level(), 4);
    assert!(problem.detail.contains("relaxed"), "{problem:?}");
    cluster.network.set_delay(Duration::ZERO);
    cluster.until_no_problem(leader).await;
}

/// The admin of one node must reach the admins of the other nodes: for their incidents, and to drain
/// one of them. A node without a link cannot be drained.
#[tokio::test(start_paused = true)]
async fn an_admin_reaches_the_other_nodes() {
    let mut cluster = Cluster::start().await;
    let [leader, drained, other] = cluster.roles().await;
    let incidents = cluster.admin(other).health().incidents().await;
    assert_eq!(incidents.iter().filter(|it| it.kind == IncidentKind::NodeStarted).count(), 3);

    cluster.admin(other).cluster().drain_node(NodeId::new(drained)).await.unwrap();
    let drained_nodes = async || {
        let nodes = cluster.admin(leader).cluster().nodes().await.unwrap().into_iter();
        let nodes = nodes.filter(|it| it.drain == Some(DrainState::Drained));
        Some(nodes.map(|it| it.name).collect::<Vec<_>>()).filter(|names| !names.is_empty())
    };
    assert_eq!(until("a drained node", drained_nodes).await, [format!("n{drained}")]);

    cluster.crash(drained).await;
    cluster.problem(other, ProblemKind::NodeDown, drained).await;
    let refused = cluster.admin(other).cluster().drain_node(NodeId::new(drained)).await;
    assert!(matches!(refused, Err(FindError::NotFound { .. })), "{refused:?}");
}
