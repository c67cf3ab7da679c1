//! Services that run as instances keep the promises of services on nodes, within their permissions.

use tidings::testkit::{TestCluster, TestCredential, TestInstance};
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::limits::INSTANCE_SILENT_MAX;
use tidings_types::retry::RetryClass;

use super::*;

impl<P: Version> Jobs<P> {
    async fn audit(&mut self, job: Job, cx: &mut Cx) -> Handled {
        cx.emit(NewTopic::from(job.task.clone()));
        self.0.run(vec![job.task]).await
    }

    async fn dump(&mut self, job: Job, cx: &mut Cx) -> Handled {
        let task = Task { key: "x".repeat(900_000), ..Task::default() };
        cx.emit(NewTopic { key: job.key, task });
        self.0.run(vec![job.task]).await
    }
}

version!(Dumping, |plan| plan.workers(40).on(Jobs::dump));
version!(Auditing, |plan| plan.on(Jobs::audit));
version!(Broadcast, |plan| plan.resume_on_start().on(Jobs::one::<Job>));
version!(Both, |plan| plan.on(Jobs::one::<Job>).on(Jobs::one::<NewTopic>));

/// Three nodes without services, and a credential for the service of these tests.
pub(super) struct Platform {
    pub(super) cluster: TestCluster,
    pub(super) credential: TestCredential,
    pub(super) calls: Calls,
}

impl Platform {
    pub(super) async fn new(publish: &[&str]) -> Self {
        let cluster = TestNode::builder().start_cluster(3).await;
        let credential = cluster.create_credential("jobs", &["jobs=jobs"], publish).await;
        Self { cluster, credential, calls: Calls::default() }
    }

    pub(super) async fn start<P: Version>(&self) -> TestInstance {
        self.start_with::<P>(&self.credential).await
    }

    async fn start_with<P: Version>(&self, credential: &TestCredential) -> TestInstance {
        let started = self.cluster.start_instance(credential, self.calls.service::<P>()).await;
        let instance = started.expect("the credential is valid");
        until(|| instance.not_ready().is_none()).await;
        instance
    }

    pub(super) fn node(&self) -> &TestNode {
        self.cluster.running().next().expect("a node runs")
    }

    /// Publishes the event with this number for each of 20 keys.
    async fn publish_round(&self, number: u32, sleep_ms: u64) {
        let tasks = keys("key", 20, sleep_ms, Ending::Done).map(|task| Task { number, ..task });
        publish::<Job>(self.node(), tasks).await;
    }

    /// The number of open instances, and the names of all groups.
    async fn records(&self) -> (usize, Vec<String>) {
        let node = self.node().handle();
        node.catch_up().await.expect("there is a leader");
        let read = node.read_state(|it| {
            (
                it.access().instances().count(),
                it.groups().names().map(ToString::to_string).collect(),
            )
        });
        read.await.expect("the node runs")
    }

    /// The number of unsettled events that are blamed for a crash.
    pub(super) async fn n_blamed(&self) -> usize {
        let read = self.node().handle().read_state(|state| state.groups().snapshots()).await;
        read.expect("the node runs").iter().map(|group| group.poison_events.len()).sum()
    }
}

pub(super) async fn until(holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < 2.mins(), "the condition does not come true");
        sleep(10.millis()).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn rolling_restarts_repeat_no_event_and_leave_no_record() {
    let platform = Platform::new(&["audits"]).await;
    let mut old = platform.start::<Auditing>().await;
    for round in 0..20 {
        platform.publish_round(round, 150).await;
        let new = platform.start::<Auditing>().await;
        std::mem::replace(&mut old, new).stop().await;
    }
    platform.cluster.wait_until_settled(GROUP).await;
    old.stop().await;
    assert_eq!(
        (platform.calls.of("key").len(), platform.calls.keys_out_of_order()),
        (400, [].into())
    );
    assert_eq!(platform.node().published::<NewTopic>().await.len(), 400);
    assert_eq!(platform.records().await, (0, vec![GROUP.to_owned()]));
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_change_of_leader_repeats_no_event() {
    let platform = Platform::new(&[]).await;
    let _instances = [platform.start::<Plain>().await, platform.start::<Plain>().await];
    for round in 0..5 {
        platform.publish_round(round, 3_000).await;
        let leader = platform.cluster.leader().await;
        platform.cluster.isolate(leader);
        platform.calls.until_done("key", 20 * (round as usize + 1)).await;
        platform.cluster.reconnect(leader);
        sleep(2.secs()).await;
    }
    platform.cluster.wait_until_settled(GROUP).await;
    assert_eq!(platform.calls.of("key").len(), 100);
}

/// The test ends each instance that starts the event, as an abort in its handler would.
#[tokio::test(start_paused = true)]
async fn an_event_that_crashes_its_instances_becomes_the_only_dead_letter() {
    let platform = Platform::new(&[]).await;
    publish::<Job>(platform.node(), one_key("poison", 1, 20_000)).await;
    platform.publish_round(0, 50).await;
    let mut n_crashes = 0;
    let mut instance = platform.start::<Plain>().await;
    while platform.node().dead_letters().await.is_empty() {
        assert!(n_crashes <= 3, "the event has crashed {n_crashes} instances");
        if platform.calls.of("poison").len() > n_crashes {
            n_crashes += 1;
            instance.crash().await;
            instance = platform.start::<Plain>().await;
        }
        sleep(10.millis()).await;
    }
    platform.cluster.wait_until_settled(GROUP).await;
    assert_eq!((n_crashes, platform.calls.n_done("key")), (3, 20));
    assert_eq!(platform.node().dead_letters().await.len(), 1);
}

#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_partition_blames_no_event_and_only_a_long_one_ends_the_instance() {
    let platform = Platform::new(&[]).await;
    let instance = platform.start::<Plain>().await;
    platform.publish_round(0, 500).await;
    until(|| !platform.calls.of("key").is_empty()).await;
    instance.isolate();
    sleep(10.secs()).await;
    assert_eq!((platform.n_blamed().await, instance.not_ready()), (0, None));
    instance.reconnect();
    platform.cluster.wait_until_settled(GROUP).await;

    instance.isolate();
    sleep(INSTANCE_SILENT_MAX + 5.secs()).await;
    let successor = platform.start::<Plain>().await;
    assert_eq!(successor.name(), instance.name(), "the id is free again");
    instance.reconnect();
    let refusal = tokio::time::timeout(60.secs(), instance.failed()).await.unwrap();
    assert!(refusal.to_string().contains("cluster closed this instance"));
    platform.publish_round(1, 0).await;
    platform.cluster.wait_until_settled(GROUP).await;
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_publish_fails_for_good_and_a_forbidden_emit_waits_for_its_permission() {
    let platform = Platform::new(&[]).await;
    let instance = platform.start::<Auditing>().await;
    let error = instance.publisher().publish(&Job::from(Task::default())).await.unwrap_err();
    assert!(
        error.to_string().contains("credential jobs may not publish to the topic jobs"),
        "{error}"
    );
    assert_eq!(error.retry(), RetryClass::Never);

    platform.publish_round(0, 0).await;
    until(|| platform.calls.of("key").len() >= 40).await;
    assert!(platform.node().published::<NewTopic>().await.is_empty());
    platform.cluster.set_permissions(&platform.credential, &["jobs=jobs"], &["audit*"]).await;
    platform.cluster.wait_until_settled(GROUP).await;
    assert_eq!(platform.node().published::<NewTopic>().await.len(), 20);
    assert!(platform.node().dead_letters().await.is_empty());
}

/// The instance still knows the ids of the topics, so only the leader can refuse.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_withdrawn_permission_applies_to_the_next_message() {
    let platform = Platform::new(&["audits", "jobs"]).await;
    let instance = platform.start::<Auditing>().await;
    let publisher = instance.publisher();
    let audit = NewTopic::from(Task::default());
    publisher.publish(&audit).await.unwrap();
    platform.cluster.set_permissions(&platform.credential, &["jobs=jobs"], &["jobs"]).await;
    assert_eq!(publisher.publish(&audit).await.unwrap_err().retry(), RetryClass::Never);
    publisher.publish(&Job::from(one_key("key", 1, 0).next().unwrap())).await.unwrap();
    until(|| platform.calls.of("key").len() >= 2).await;
    assert_eq!(platform.node().published::<NewTopic>().await.len(), 1);

    platform.cluster.set_permissions(&platform.credential, &[], &[]).await;
    // The leader notices it within half a second, and then waits until the lease has expired.
    sleep(2.secs()).await;
    let n_calls = platform.calls.of("key").len();
    sleep(60.secs()).await;
    assert_eq!(platform.calls.of("key").len(), n_calls, "the instance has left the group");
    assert!(instance.not_ready().is_some_and(|why| why.contains("jobs cannot start")));
    platform.cluster.set_permissions(&platform.credential, &["jobs=jobs"], &["audits"]).await;
    platform.cluster.wait_until_settled(GROUP).await;
    assert_eq!(platform.node().published::<NewTopic>().await.len(), 2);
    assert_eq!(instance.not_ready(), None);
}

#[tokio::test(start_paused = true)]
async fn an_instance_whose_group_was_deleted_ends() {
    let platform = Platform::new(&[]).await;
    let instance = platform.start::<Plain>().await;
    instance.isolate();
    let remove = Command::RemoveGroup { group: GroupId::new(1) };
    sleep(5.secs()).await;
    platform.node().handle().run(remove).await.expect("the group has no members");
    instance.reconnect();
    until(|| instance.not_ready().is_some_and(|why| why.contains("the service was deleted"))).await;
    let error = tokio::time::timeout(1.secs(), instance.failed()).await.unwrap();
    assert!(error.to_string().starts_with("the service jobs was deleted"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_service_with_a_foreign_topic_says_so_and_starts_once_it_is_allowed() {
    let platform = Platform::new(&[]).await;
    let services = platform.calls.service::<Both>();
    let instance = platform.cluster.start_instance(&platform.credential, services).await.unwrap();
    until(|| instance.not_ready().is_some_and(|why| why.contains("--consume jobs=audits"))).await;
    assert_eq!(platform.records().await, (1, Vec::new()));
    platform.cluster.set_permissions(&platform.credential, &["jobs=jobs,audits"], &[]).await;
    until(|| instance.not_ready().is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn a_revoked_credential_stops_its_instances_within_a_second() {
    let platform = Platform::new(&[]).await;
    let instance = platform.start::<Plain>().await;
    platform.cluster.revoke(&platform.credential).await;
    let refused = tokio::time::timeout(1.secs(), instance.failed()).await.unwrap();
    assert!(refused.to_string().contains("does not accept the credential jobs"), "{refused}");
    let next = platform.cluster.start_instance(&platform.credential, TestNode::builder()).await;
    assert_eq!(next.unwrap_err().to_string(), refused.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_service_starts_over_unless_it_has_a_data_directory() {
    let platform = Platform::new(&["jobs"]).await;
    let dir = tempfile::tempdir().unwrap();
    let durable = platform.credential.with_data_dir(dir.path());
    platform.publish_round(0, 100).await;
    for (credential, n_calls) in
        [(&platform.credential, 20), (&platform.credential, 40), (&durable, 60), (&durable, 60)]
    {
        let instance = platform.start_with::<Broadcast>(credential).await;
        assert_eq!(platform.calls.state().done.len(), n_calls, "it is ready when it has caught up");
        instance.stop().await;
    }
    let (n_open, groups) = platform.records().await;
    assert!(n_open == 0 && groups.len() == 1 && groups[0].starts_with("jobs.d"), "{groups:?}");

    let instance = platform.start_with::<Broadcast>(&durable).await;
    let job = Job::from(one_key("own", 1, 700).next().unwrap());
    let published = instance.publisher().publish(&job).await.unwrap();
    instance.publisher().wait_for(GROUP, &published, 5.secs()).await.unwrap();
    assert_eq!(platform.calls.n_done("own"), 1);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn crashes_of_instances_and_leaders_lose_no_event_and_repeat_no_emitted_event() {
        let mut platform = Platform::new(&["audits"]).await;
        let survivor = platform.start::<Auditing>().await;
        for round in 0..6 {
            let victim = platform.start::<Auditing>().await;
            platform.publish_round(round, 300).await;
            sleep(100.millis()).await;
            victim.crash().await;
            let leader = platform.cluster.leader().await;
            if round % 2 == 0 {
                platform.cluster.crash(leader).await;
                survivor
                    .publisher()
                    .publish(&NewTopic::from(Task::default()))
                    .await
                    .expect("there is a next leader");
                assert_eq!(survivor.not_ready(), None);
                platform.cluster.restart(leader).await;
                platform.cluster.leader().await;
            }
        }
        platform.cluster.wait_until_settled(GROUP).await;
        assert_eq!(
            (platform.calls.n_done("key"), platform.calls.keys_out_of_order()),
            (120, [].into())
        );
        assert_eq!(platform.node().published::<NewTopic>().await.len(), 123);
        sleep(INSTANCE_SILENT_MAX + 5.secs()).await;
        assert_eq!(platform.records().await.0, 1, "the crashed instances are closed");
    }

    /// The handlers finish while the instance has no leader, so it holds all their outcomes.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn outcomes_that_no_link_can_carry_are_produced_again() {
        let platform = Platform::new(&["audits"]).await;
        let instance = platform.start::<Dumping>().await;
        instance.publisher().publish(&NewTopic::from(Task::default())).await.unwrap();
        let task = |idx: u64| Task {
            key: format!("key{idx}"),
            sleep_ms: 3_000 + 10 * idx,
            ..Task::default()
        };
        publish::<Job>(platform.node(), (0..40).map(task)).await;
        until(|| platform.calls.of("key").len() == 40).await;
        instance.isolate();
        platform.calls.until_done("key", 40).await;
        instance.reconnect();
        until(|| platform.calls.of("key").len() == 80).await;
    }
}
