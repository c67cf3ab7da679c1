//! A service whose constructor needs a database goes on by itself after an outage.

use std::future::pending;
use std::marker::PhantomData;

use tidings::api::{ProblemKind, Severity};
use tidings::testkit::{TestCluster, TestInstance};
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::name::GroupName;
use tokio::time::timeout;

use super::*;

/// Each call and each constructor needs the database.
impl<P: Version> Jobs<P> {
    async fn query(&mut self, job: Job, _: &mut Cx) -> Handled {
        if self.0.state().is_down {
            pending::<()>().await;
        }
        self.0.run(vec![job.task]).await
    }
}

version!(Querying, |plan| plan.workers(2).on(Jobs::query.timeout(1.secs())));
version!(Escalating, |plan| plan.on(Jobs::query).escalate_after(20.secs()));

/// While the database is down, a connection fails after `connect_time`.
async fn start<P: Version>(
    calls: &Calls,
    connect_time: Duration,
) -> (TestCluster, Vec<TestInstance>) {
    let cluster = TestNode::builder().start_cluster(1).await;
    let credential = cluster.create_credential("jobs", &["jobs=jobs"], &[]).await;
    let mut instances = Vec::new();
    for calls in vec![calls.clone(); 3] {
        let service = TestNode::builder().service_with(move |_| {
            let calls = calls.clone();
            async move {
                if calls.state().is_down {
                    sleep(connect_time).await;
                    return Err(Failure::retryable("connection refused"));
                }
                Ok(Jobs::<P>(calls, PhantomData))
            }
        });
        instances.push(
            cluster.start_instance(&credential, service).await.expect("the credential is valid"),
        );
    }
    (cluster, instances)
}

/// Waits until these are the problems from severity 3 on.
async fn until_problems(node: &TestNode, expected: &[&str]) {
    let began = Instant::now();
    loop {
        let problems = node.admin().health().overview().await.expect("the node runs").problems;
        let severe = problems
            .iter()
            .filter(|it| it.severity >= Severity::Error && it.kind != ProblemKind::Failing);
        if severe.map(|it| it.title.as_str()).eq(expected.iter().copied()) {
            return;
        }
        assert!(began.elapsed() < 40.secs(), "{problems:#?}");
        sleep(100.millis()).await;
    }
}

/// The outage begins before the instances start, or later, when timeouts of handlers restart their workers.
async fn recovers(outage: Duration, is_at_start: bool, connect_time: Duration) {
    let calls = Calls::default();
    calls.state().is_down = is_at_start;
    let (cluster, instances) = start::<Querying>(&calls, connect_time).await;
    let node = cluster.node(1);
    sleep(2.secs()).await;
    calls.state().is_down = true;
    publish::<Job>(node, keys("key", 20, 0, Ending::Done)).await;
    sleep(outage).await;
    until_problems(node, &["jobs keeps restarting on i1, i2, i3"]).await;
    assert!(instances.iter().all(|it| it.not_ready().is_some()));

    calls.state().is_down = false;
    let waited = calls.until_done("key", 20).await;
    eprintln!("20 of 20 events were handled {waited:.1?} after an outage of {outage:?}");
    assert!(waited <= 35.secs(), "{waited:?}");
    until_problems(node, &[]).await;
    assert!(instances.iter().all(|it| it.not_ready().is_none()));
    assert!(node.dead_letters().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_service_that_starts_during_an_outage_recovers() {
    recovers(10.secs(), true, Duration::ZERO).await;
}

#[tokio::test(start_paused = true)]
async fn a_service_recovers_from_a_short_outage() {
    recovers(10.secs(), false, Duration::ZERO).await;
}

/// The outage ends right after the constructors have begun another wait of 30 s.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_service_recovers_from_connections_that_hang() {
    recovers(62.secs(), false, 60.mins()).await;
}

#[tokio::test(start_paused = true)]
async fn escalation_ends_an_instance_after_its_limit() {
    let calls = Calls::default();
    calls.state().is_down = true;
    let (_cluster, instances) = start::<Escalating>(&calls, Duration::ZERO).await;
    assert!(timeout(19.secs(), instances[0].failed()).await.is_err());
    let error = timeout(11.secs(), instances[0].failed()).await.unwrap().to_string();
    assert!(error.contains("for 20s") && error.ends_with("connection refused"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_operators_restart_reaches_instances() {
    let (cluster, _instances) = start::<Querying>(&Calls::default(), Duration::ZERO).await;
    let admin = cluster.node(1).admin();
    let group = GroupName::new(GROUP).unwrap();
    sleep(3.secs()).await;
    assert_eq!(admin.services().restart(&group).await.unwrap().nodes, ["i1", "i2", "i3"]);
    sleep(10.secs()).await;
    assert_eq!(admin.groups().get(&group).await.unwrap().restarts, 6, "each worker restarts once");
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_group_was_deleted_says_so_and_can_create_it_again() {
    let mut cluster = TestNode::builder().start_cluster(3).await;
    let calls = Calls::default();
    cluster.deploy(3, calls.service::<Plain>()).await;
    sleep(3.secs()).await;
    cluster.isolate(3);
    sleep(5.secs()).await;
    let node = cluster.node(1);
    node.handle().run(Command::RemoveGroup { group: GroupId::new(1) }).await.unwrap();
    cluster.reconnect(3);
    until_problems(node, &["jobs has stopped on n3"]).await;
    node.admin().services().restart(&GroupName::new(GROUP).unwrap()).await.unwrap();
    publish::<Job>(node, keys("key", 20, 0, Ending::Done)).await;
    calls.until_done("key", 20).await;
    until_problems(node, &[]).await;
}

/// Otherwise the memory and the metrics of a node would grow with each group that has ever existed.
#[tokio::test(start_paused = true)]
async fn a_removed_group_leaves_no_metrics() {
    let mut cluster = TestNode::builder().start_cluster(3).await;
    let calls = Calls::default();
    let leader = cluster.leader().await;
    let member = leader % 3 + 1;
    cluster.deploy(member, calls.service::<Plain>()).await;
    publish::<Job>(cluster.node(leader), keys("key", 1, 0, Ending::Done)).await;
    calls.until_done("key", 1).await;
    sleep(3.secs()).await;
    cluster.isolate(member);
    sleep(5.secs()).await;
    let node = cluster.node(leader);
    assert!(node.admin().gauges().metrics().contains(r#"tidings_attempts_total{service="jobs""#));

    node.handle().run(Command::RemoveGroup { group: GroupId::new(1) }).await.unwrap();
    sleep(10.secs()).await;
    let metrics = node.admin().gauges().metrics();
    assert!(!metrics.contains("{service="), "{metrics}");
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_service_recovers_from_a_long_outage() {
        recovers(10.mins(), false, Duration::ZERO).await;
    }
}
