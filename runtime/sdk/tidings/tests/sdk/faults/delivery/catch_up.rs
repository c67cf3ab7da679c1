//! A handler that is deployed after its publisher must get the events that its service has passed over.

use tidings::api::{EraseRequest, ProblemInfo, ProblemKind};
use tidings_admin::SeekTo;
use tidings_types::filter::EventFilter;
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::name::{GroupName, TopicName};

use super::*;

version!(New, |plan| plan.on(Jobs::one::<Job>).on(Jobs::one::<NewType>));

/// Replaces the program of a standalone node.
async fn deploy<P: Version>(node: TestNode, calls: &Calls) -> TestNode {
    calls.service::<P>().start_on(node.stop().await).await
}

/// Restarts a node without its service, and waits until the service's member is removed.
async fn stop_service(node: TestNode) -> TestNode {
    let node = TestNode::builder().start_on(node.stop().await).await;
    sleep(30.secs()).await;
    node
}

/// Publishes one event, and waits until the service has settled it.
async fn settle<E: Event + From<Task>>(node: &TestNode, key: &str, number: u32) {
    let task = Task { key: key.to_owned(), number, ..Task::default() };
    publish::<E>(node, [task].into_iter()).await;
    node.wait_until_settled(GROUP).await;
}

async fn done(node: &TestNode, calls: &Calls) -> Vec<String> {
    node.wait_until_settled(GROUP).await;
    let mut done = calls.state().done.clone();
    done.sort_by(|left, right| left.0.cmp(&right.0));
    done.into_iter().map(|(key, number)| format!("{key}{number}")).collect()
}

async fn missed(node: &TestNode) -> Option<ProblemInfo> {
    let problems = node.admin().health().status().await.expect("the node runs").problems;
    problems.into_iter().find(|problem| problem.kind == ProblemKind::EventsMissed)
}

/// Key `b` moves on in another topic, so its first event can no longer be handled in order.
#[tokio::test(start_paused = true)]
async fn a_new_handler_gets_earlier_events_unless_their_key_has_moved_on() {
    version!(Before, |plan| plan.on(Jobs::one::<Job>).on(Jobs::one::<NewTopic>));
    version!(After, |plan| plan
        .on(Jobs::one::<Job>)
        .on(Jobs::one::<NewTopic>)
        .on(Jobs::one::<NewType>));
    let calls = Calls::default();
    let node = calls.service::<Before>().start().await;
    settle::<Job>(&node, "a", 0).await;
    settle::<NewType>(&node, "a", 1).await;
    settle::<NewType>(&node, "b", 0).await;
    settle::<NewTopic>(&node, "b", 1).await;
    settle::<NewType>(&node, "b", 2).await;
    sleep(1.mins()).await;

    let node = deploy::<After>(node, &calls).await;
    settle::<NewType>(&node, "a", 2).await;
    let expected = ["a0", "a1", "a2", "b1", "b2"];
    assert_eq!(done(&node, &calls).await, expected);
    let dead = node.dead_letters().await;
    assert!(
        dead.len() == 1 && format!("{dead:?}").contains("a later event of this key"),
        "{dead:?}"
    );
    assert!(missed(&node).await.is_none());

    let node = deploy::<After>(node, &calls).await;
    assert_eq!(done(&node, &calls).await, expected, "a restart repeats nothing");
}

#[tokio::test(start_paused = true)]
async fn older_events_appear_in_the_status_and_its_seek_delivers_only_them() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    settle::<NewType>(&node, "old", 0).await;
    settle::<Job>(&node, "handled", 0).await;
    tokio::time::advance(62.mins()).await;
    sleep(1.secs()).await;
    settle::<NewType>(&node, "recent", 0).await;

    let node = deploy::<New>(node, &calls).await;
    assert_eq!(done(&node, &calls).await, ["handled0", "recent0"]);
    let problem = missed(&node).await.expect("one event is too old");
    assert_eq!(problem.title, "jobs has missed 1 event of jobs");
    assert_eq!(problem.command, "tidings service seek jobs --topic jobs --to missed");

    let service = GroupName::new(GROUP).unwrap();
    let topic = TopicName::new("jobs").unwrap();
    let seek = node.admin().seek_to_missed(&service, &topic, false).await.unwrap();
    assert_eq!(seek.redelivers, 1);
    assert_eq!(done(&node, &calls).await, ["handled0", "old0", "recent0"]);
    assert!(missed(&node).await.is_none());
}

/// The new version declares its type and dies, so the search does not begin.
#[tokio::test(start_paused = true)]
async fn a_catch_up_that_takes_long_appears_in_the_status() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    settle::<NewType>(&node, "early", 0).await;
    let filter = EventFilter::new("jobs".parse().unwrap(), NewType::TYPE);
    let declare = Command::CreateGroup {
        name: GroupName::new(GROUP).unwrap(),
        topics: vec![TopicName::new("jobs").unwrap()],
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(vec![filter].into()),
        credential: None,
    };
    node.core().command(declare).await.unwrap();
    let titles = async |node: &TestNode| {
        let problems = node.admin().health().status().await.unwrap().problems;
        let behind = problems.into_iter().filter(|problem| problem.kind == ProblemKind::Behind);
        Vec::from_iter(behind.map(|problem| problem.title))
    };
    assert_eq!(titles(&node).await.len(), 0);
    sleep(11.secs()).await;
    assert_eq!(titles(&node).await, ["jobs waits for 1 earlier event"]);

    let node = deploy::<New>(node, &calls).await;
    assert_eq!(done(&node, &calls).await, ["early0"]);
    assert_eq!(titles(&node).await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn events_that_were_ignored_on_purpose_stay_settled() {
    version!(Ignores, |plan| plan.on(Jobs::one::<Job>).ignore(NewType::TYPE));
    let calls = Calls::default();
    let node = calls.service::<Ignores>().start().await;
    settle::<NewType>(&node, "ignored", 0).await;
    let node = deploy::<New>(node, &calls).await;
    settle::<NewType>(&node, "later", 0).await;
    assert_eq!(done(&node, &calls).await, ["later0"]);
}

/// The caller was told that no handler ran, so it may have sent the request again.
#[tokio::test(start_paused = true)]
async fn a_request_that_got_no_reply_does_not_run_later() {
    version!(After, |plan| plan.on(Jobs::one::<Job>).on(Jobs::one::<Asked>.without_reply()));
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    let request = Asked::from(Task { key: "asked".to_owned(), ..Task::default() });
    let answer = node.publisher().ask(GROUP, &request, 5.secs()).await;
    assert!(matches!(answer, Err(AskError::NoReply { .. })), "{answer:?}");
    settle::<Asked>(&node, "published", 0).await;
    let node = deploy::<After>(node, &calls).await;
    assert_eq!(done(&node, &calls).await, ["published0"]);
    assert_eq!(node.dead_letters().await.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_rollback_of_a_standalone_node_keeps_the_pending_events() {
    let calls = Calls::default();
    let node = deploy::<Plain>(calls.service::<New>().start().await, &calls).await;
    publish::<NewType>(&node, keys("key", 10, 0, Ending::Done)).await;
    sleep(5.secs()).await;
    let status = node.admin().health().status().await.unwrap();
    assert!(status.problems.iter().any(|problem| problem.kind == ProblemKind::NoHandler));
    let node = deploy::<New>(node, &calls).await;
    assert_eq!(done(&node, &calls).await.len(), 10);
}

/// Without the erasure, one event would be delivered, and the other would become a dead letter.
#[tokio::test(start_paused = true)]
async fn an_erased_event_is_neither_delivered_nor_dead_nor_missed() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    settle::<NewType>(&node, "erased", 0).await;
    settle::<Job>(&node, "erased", 1).await;
    settle::<NewType>(&node, "kept", 0).await;
    settle::<NewType>(&node, "erased", 2).await;
    let request = EraseRequest {
        keys: vec!["erased".to_owned()],
        topics: Some(vec!["jobs".to_owned()]),
        ..EraseRequest::default()
    };
    assert!(node.admin().erasures().erase(request, None).await.unwrap().id.is_some());
    settle::<Job>(&node, "erased", 3).await;

    let node = deploy::<New>(node, &calls).await;
    assert_eq!(done(&node, &calls).await, ["erased1", "erased3", "kept0"]);
    assert_eq!(node.dead_letters().await.len(), 0);
    assert!(missed(&node).await.is_none());
}

/// The old version handles its own event again after a seek to the start, and passes over the other again.
#[tokio::test(start_paused = true)]
async fn a_seek_before_the_deploy_neither_loses_nor_repeats_a_passed_over_event() {
    for (to, expected) in [
        (SeekTo::Start, &["handled0", "handled0", "passed0"][..]),
        (SeekTo::End, &["handled0", "passed0"]),
    ] {
        let calls = Calls::default();
        let node = calls.service::<Plain>().start().await;
        settle::<NewType>(&node, "passed", 0).await;
        settle::<Job>(&node, "handled", 0).await;
        let service = GroupName::new(GROUP).unwrap();
        let topic = TopicName::new("jobs").unwrap();
        node.admin().seeks().seek(&service, &topic, to, false).await.unwrap();
        node.wait_until_settled(GROUP).await;
        let node = deploy::<New>(node, &calls).await;
        assert_eq!(done(&node, &calls).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_renamed_service_catches_up_under_its_new_name() {
    struct Former;

    impl Service for Former {
        const NAME: &'static str = "former";

        fn plan(plan: Plan<Self>) -> Plan<Self> {
            plan.on(Self::job)
        }
    }

    impl Former {
        async fn job(&mut self, _: Job, _: &mut Cx) -> Handled {
            Ok(())
        }
    }

    let node = TestNode::start(|| Former).await;
    publish::<Job>(&node, one_key("handled", 1, 0)).await;
    publish::<NewType>(&node, one_key("passed", 1, 0)).await;
    node.wait_until_settled(Former::NAME).await;
    let node = stop_service(node).await;
    let [old, new] = [Former::NAME, GROUP].map(|name| GroupName::new(name).unwrap());
    node.admin().groups().rename(&old, new).await.unwrap();
    let calls = Calls::default();
    assert_eq!(done(&deploy::<New>(node, &calls).await, &calls).await, ["passed0"]);
}

/// The new topic uses the offsets of the passed-over events again.
#[tokio::test(start_paused = true)]
async fn a_topic_that_is_created_again_has_no_passed_over_events() {
    let calls = Calls::default();
    let node = calls.service::<Plain>().start().await;
    settle::<NewType>(&node, "removed", 0).await;
    settle::<NewType>(&node, "removed", 1).await;
    let node = stop_service(node).await;
    let topic = TopicName::new("jobs").unwrap();
    let service = GroupName::new(GROUP).unwrap();
    node.admin().groups().unsubscribe(&service, &topic, false).await.unwrap();
    node.admin().topics().remove(&topic, false).await.unwrap();

    let node = deploy::<New>(node, &calls).await;
    settle::<NewType>(&node, "new", 0).await;
    assert_eq!(done(&node, &calls).await, ["new0"]);
    assert!(missed(&node).await.is_none());
}

/// A stateful service that records its events. Only its second version handles `NewType`.
struct Ledger<const IS_NEW: bool>;

impl<const IS_NEW: bool> Service for Ledger<IS_NEW> {
    const NAME: &'static str = GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::opened).on(Self::timer);
        if IS_NEW { plan.on(Self::paid) } else { plan }
    }
}

impl<const IS_NEW: bool> Stateful for Ledger<IS_NEW> {
    type State = Vec<String>;
}

impl<const IS_NEW: bool> Ledger<IS_NEW> {
    async fn opened(&mut self, seen: &mut Vec<String>, job: Job, cx: &mut StateCx) -> Handled {
        seen.push("opened".to_owned());
        cx.set_timer("unpaid", u64::from(job.task.number).secs());
        Ok(())
    }

    async fn paid(&mut self, seen: &mut Vec<String>, paid: NewType, cx: &mut StateCx) -> Handled {
        seen.push("paid".to_owned());
        cx.emit(NewTopic::from(paid.task));
        Ok(())
    }

    async fn timer(&mut self, seen: &mut Vec<String>, _: Timer, _: &mut StateCx) -> Handled {
        seen.push("expired".to_owned());
        Ok(())
    }
}

/// A fired timer moves its key on, like any event.
#[tokio::test(start_paused = true)]
async fn a_stateful_service_applies_a_caught_up_event_once_and_emits() {
    let node = TestNode::start(|| Ledger::<false>).await;
    for (key, timer_secs) in [("expired", 5), ("open", 600)] {
        settle::<Job>(&node, key, timer_secs).await;
        settle::<NewType>(&node, key, 0).await;
    }
    sleep(10.secs()).await;
    let node = TestNode::builder().service(|| Ledger::<true>).start_on(node.stop().await).await;
    node.wait_until_settled(GROUP).await;
    assert_eq!(node.state::<Ledger<true>>("open").await.unwrap(), ["opened", "paid"]);
    assert_eq!(node.state::<Ledger<true>>("expired").await.unwrap(), ["opened", "expired"]);
    assert_eq!(node.published::<NewTopic>().await.len(), 1);
    assert_eq!(node.dead_letters().await.len(), 1);
}

/// The leader dies at various times after the declaration, while the old version keeps running on the other nodes.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn a_catch_up_survives_a_failover_in_order() {
    for delay_ms in [0, 5, 20, 100, 400] {
        let calls = Calls::default();
        let mut cluster = calls.service::<Plain>().start_cluster(3).await;
        let round =
            |number| keys("key", 50, 10, Ending::Done).map(move |task| Task { number, ..task });
        for number in 0..2 {
            publish::<NewType>(cluster.node(1), round(number)).await;
        }
        cluster.wait_until_settled(GROUP).await;
        let leader = cluster.leader().await;
        let canary = leader % 3 + 1;
        cluster.deploy(canary, calls.service::<New>()).await;
        sleep(delay_ms.millis()).await;
        cluster.crash(leader).await;
        cluster.leader().await;
        calls.until_done("key", 1).await;
        publish::<NewType>(cluster.node(canary), round(2)).await;
        cluster.wait_until_settled(GROUP).await;
        assert_eq!(calls.state().done.len(), 150);
        assert_eq!(calls.keys_out_of_order(), BTreeSet::new());
        assert_eq!(cluster.node(canary).dead_letters().await.len(), 0);
    }
}
