//! A pattern takes later topics within its credential, and a withdrawn canary loses none of its events.

use tidings::api::{DeadLetterReason, ProblemKind};
use tidings::testkit::TestCluster;
use tidings_types::name::{GroupName, TopicName};

use super::*;

impl<P: Version> Jobs<P> {
    async fn any(&mut self, event: AnyEvent, _: &mut Cx) -> Handled {
        self.0.run(vec![event.json::<Job>()?.task]).await
    }

    /// Puts the topic and the attempt into the key.
    async fn traced(&mut self, _: AnyEvent, cx: &mut Cx) -> Handled {
        self.0.run(vec![task(&format!("{} {}", cx.topic(), cx.attempt()))]).await
    }

    async fn any_batch(&mut self, batch: Batch<AnyEvent>, _: &mut BatchCx) -> Handled {
        let tasks = batch.into_iter().map(|item| item.event.json::<Job>().map(Task::from));
        self.0.run(tasks.collect::<Result<_, _>>()?).await
    }

    async fn echo(&mut self, event: AnyEvent, cx: &mut Cx) -> Handled {
        cx.emit(Us::from(task("echo")));
        self.any(event, cx).await
    }
}

version!(Audit, |plan| plan.on_any("*", Jobs::any));

fn task(key: &str) -> Task {
    Task { key: key.to_owned(), ..Task::default() }
}

fn done(calls: &Calls) -> Vec<String> {
    let mut keys: Vec<_> = calls.state().done.iter().map(|(key, _)| key.clone()).collect();
    keys.sort();
    keys
}

async fn empty_cluster() -> (TestCluster, Calls) {
    (TestNode::builder().start_cluster(3).await, Calls::default())
}

#[tokio::test(start_paused = true)]
async fn an_instance_gets_later_topics_of_its_credential_at_the_first_attempt() {
    version!(Traced, |plan| plan.from_now().on_any("*", Jobs::traced));
    let (mut cluster, calls) = empty_cluster().await;
    let credential = cluster.create_credential("jobs", &["jobs=jobs.*"], &[]).await;
    let first = cluster.start_instance(&credential, calls.service::<Traced>()).await.unwrap();
    cluster.wait_until_settled(GROUP).await;
    cluster.publish(NewTopic::from(task("secret"))).await;
    cluster.publish(Eu::from(task("a"))).await;
    cluster.wait_until_settled(GROUP).await;
    first.stop().await;
    cluster.publish(Us::from(task("a"))).await;
    cluster.crash(cluster.leader().await).await;
    let _second = cluster.start_instance(&credential, calls.service::<Traced>()).await.unwrap();
    cluster.wait_until_settled(GROUP).await;
    assert_eq!(done(&calls), ["jobs.eu 1", "jobs.us 1"]);
}

/// The permission is withdrawn while events of the topic run and wait, and their keys have events in another topic.
#[tokio::test(start_paused = true)]
async fn a_narrowed_credential_goes_on_with_its_other_topics_and_loses_no_position() {
    let (cluster, calls) = empty_cluster().await;
    let credential = cluster.create_credential("jobs", &["jobs=*"], &[]).await;
    let _instance = cluster.start_instance(&credential, calls.service::<Audit>()).await.unwrap();
    publish::<Us>(cluster.node(1), keys("early", 5, 0, Ending::Done)).await;
    calls.until_done("early", 5).await;
    publish::<Us>(cluster.node(1), keys("key", 40, 500, Ending::Done)).await;
    cluster.set_permissions(&credential, &["jobs=jobs.eu"], &[]).await;
    cluster.publish(Us::from(task("secret"))).await;
    let next = keys("key", 40, 0, Ending::Done).map(|it| Task { number: 1, ..it });
    publish::<Eu>(cluster.node(1), next).await;
    cluster.wait_until_settled(GROUP).await;
    assert!((40..80).contains(&calls.n_done("key")) && calls.n_done("secret") == 0);
    cluster.set_permissions(&credential, &["jobs=*"], &[]).await;
    cluster.wait_until_settled(GROUP).await;
    assert_eq!((calls.n_done("key"), calls.n_done("secret"), calls.of("early").len()), (80, 1, 5));
}

/// Counts the events of each key, and answers with the count.
struct Counter;

impl Service for Counter {
    const NAME: &'static str = GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on_any("*", Self::count)
    }
}

impl Stateful for Counter {
    type State = u32;
}

impl Counter {
    async fn count(
        &mut self,
        count: &mut u32,
        event: AnyEvent,
        _: &mut Cx,
    ) -> Handled<serde_json::Value> {
        if let sleep_ms @ 1.. = event.json::<Job>()?.task.sleep_ms {
            sleep(sleep_ms.millis()).await;
        }
        *count += 1;
        Ok((*count).into())
    }
}

/// Runs of one key mix both topics, and are at every stage when the permission changes.
#[tokio::test(start_paused = true)]
async fn a_topic_that_comes_and_goes_changes_each_state_once() {
    let (cluster, _) = empty_cluster().await;
    let credential = cluster.create_credential("jobs", &["jobs=*"], &[]).await;
    let service = TestNode::builder().service(|| Counter);
    let _instance = cluster.start_instance(&credential, service).await.unwrap();
    cluster.wait_until_settled(GROUP).await;
    assert_eq!(cluster.ask(GROUP, Eu::from(task("creates the topic"))).await, 1);
    for round in 0..24 {
        let tasks = || keys("key", 4, round % 3, Ending::Done);
        let allowed = [if round % 2 == 0 { "jobs=jobs.eu" } else { "jobs=*" }];
        tokio::join!(
            publish::<Us>(cluster.node(1), tasks()),
            publish::<Eu>(cluster.node(1), tasks())
        );
        for _ in 0..round {
            tokio::task::yield_now().await;
        }
        cluster.set_permissions(&credential, &allowed, &[]).await;
        sleep((round % 5).millis()).await;
    }
    cluster.wait_until_settled(GROUP).await;
    for Task { key, .. } in keys("key", 4, 0, Ending::Done) {
        assert_eq!(cluster.state::<Counter>(key).await, Some(48));
    }
}

/// Withdraws the version `P`, which alone handles `E`. Returns the command that the status offers.
async fn remedy_after_canary<P: Version, E: Event + From<Task>>() -> String {
    let (cluster, calls) = empty_cluster().await;
    let credential = cluster.create_credential("jobs", &["jobs=*"], &[]).await;
    let _old =
        cluster.start_instance(&credential, calls.service::<Plain>()).await.expect("it starts");
    publish::<Job>(cluster.node(1), one_key("old", 1, 0)).await;
    calls.until_done("old", 1).await;
    let canary =
        cluster.start_instance(&credential, calls.service::<P>()).await.expect("it starts");
    while canary.not_ready().is_some() {
        sleep(10.millis()).await;
    }
    publish::<E>(cluster.node(1), keys("both", 20, 5, Ending::Done)).await;
    calls.until_done("both", 20).await;
    canary.stop().await;

    publish::<E>(cluster.node(1), one_key("blocked", 1, 0)).await;
    publish::<Job>(cluster.node(1), one_key("blocked", 2, 0).skip(1).chain([task("free")])).await;
    calls.until_done("free", 1).await;
    sleep(2.secs()).await;
    assert_eq!(calls.n_done("blocked"), 0);
    let problems =
        cluster.node(1).admin().health().status().await.expect("the node answers").problems;

    let _again =
        cluster.start_instance(&credential, calls.service::<P>()).await.expect("it starts");
    calls.until_done("blocked", 2).await;
    assert_eq!(calls.keys_out_of_order(), BTreeSet::new());
    problems
        .into_iter()
        .find(|it| it.kind == ProblemKind::NoHandler)
        .expect("the wait is a problem")
        .command
}

#[tokio::test(start_paused = true)]
async fn a_known_type_in_the_topic_of_a_withdrawn_canary_waits() {
    version!(Canary, |plan| plan.on(Jobs::one::<Job>).on_in("audits", Jobs::one::<Job>));
    let command = remedy_after_canary::<Canary, Misplaced>().await;
    assert_eq!(command, "tidings service unsubscribe jobs --topic audits --dry-run");
}

#[tokio::test(start_paused = true)]
async fn the_pattern_of_a_withdrawn_canary_waits() {
    version!(Canary, |plan| plan.on(Jobs::one::<Job>).on_any("jobs.*", Jobs::any));
    let command = remedy_after_canary::<Canary, Eu>().await;
    assert_eq!(command, "tidings service unsubscribe jobs --topic 'jobs.*' --dry-run");
}

#[tokio::test(start_paused = true)]
async fn the_catch_all_of_a_withdrawn_canary_waits() {
    version!(Canary, |plan| plan.on(Jobs::one::<Job>).on_any("jobs", Jobs::any));
    let command = remedy_after_canary::<Canary, NewType>().await;
    assert_eq!(command, "tidings service forget jobs --type '*' --topic jobs --dry-run");
}

#[tokio::test(start_paused = true)]
async fn a_typed_handler_takes_its_type_only_from_its_pattern() {
    version!(Typed, |plan| plan.on_in("jobs.*", Jobs::one::<Job>).on(Jobs::one::<NewTopic>));
    let calls = Calls::default();
    let node = calls.service::<Typed>().start().await;
    node.publish(Eu::from(task("right"))).await;
    node.publish(Us::from(task("unknown"))).await;
    node.publish(Misplaced::from(task("forged"))).await;
    node.wait_until_settled(GROUP).await;
    assert_eq!(done(&calls), ["right"]);
    let reasons: Vec<_> = node.dead_letters().await.into_iter().map(|it| it.reason).collect();
    assert_eq!(reasons, [DeadLetterReason::WrongTopic]);
}

#[tokio::test(start_paused = true)]
async fn each_catch_all_has_its_own_options() {
    version!(Two, |plan| {
        plan.on_any("jobs.eu", Jobs::any.timeout(1.secs()))
            .on_any("*", Jobs::any_batch)
            .batch(2, 1.mins())
    });
    let calls = Calls::default();
    let node = calls.service::<Two>().start().await;
    publish::<Us>(&node, one_key("batch-us", 1, 2_000)).await;
    publish::<Job>(&node, one_key("batch-job", 1, 2_000)).await;
    calls.until_done("batch", 2).await;
    publish::<Eu>(&node, one_key("slow", 1, 2_000)).await;
    sleep(3.secs()).await;
    assert_eq!((calls.of("batch").len(), calls.of("slow")[0].ended), (1, None));
}

#[tokio::test(start_paused = true)]
async fn a_catch_all_that_ignores_its_own_events_is_in_no_cycle() {
    version!(Echo, |plan| plan.on_any("jobs.*", Jobs::echo).ignore(Us::TYPE));
    let calls = Calls::default();
    let node = calls.service::<Echo>().start().await;
    node.publish(Eu::from(task("first"))).await;
    node.wait_until_settled(GROUP).await;
    let group = node.admin().groups().get(&GroupName::new(GROUP).unwrap()).await.unwrap();
    assert_eq!(group.subscriptions[1].ack_floor, Some(1));
    assert_eq!(done(&calls), ["first"]);
}

#[tokio::test(start_paused = true)]
async fn a_topic_can_be_removed_and_created_again_under_a_running_pattern() {
    let calls = Calls::default();
    let node = calls.service::<Audit>().start().await;
    let topic = TopicName::new(Eu::TOPIC).unwrap();
    for key in ["first", "second"] {
        publish::<Eu>(&node, one_key(key, 1, 5_000)).await;
        node.admin().topics().remove(&topic, false).await.expect_err("an event is pending");
        node.wait_until_settled(GROUP).await;
        node.admin().topics().remove(&topic, false).await.unwrap();
    }
    assert_eq!(done(&calls), ["first", "second"]);
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_service_is_ready_before_its_pattern_has_a_topic() {
    version!(Cache, |plan| plan.broadcast().on_any("jobs.*", Jobs::any));
    let (cluster, calls) = empty_cluster().await;
    let credential = cluster.create_credential("jobs", &["jobs=*"], &[]).await;
    let instance = cluster.start_instance(&credential, calls.service::<Cache>()).await.unwrap();
    sleep(2.secs()).await;
    assert_eq!(instance.not_ready(), None);
    cluster.publish(Eu::from(task("key"))).await;
    calls.until_done("key", 1).await;
}
