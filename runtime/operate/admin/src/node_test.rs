//! Tests of a whole node in memory, as its admin sees it: delivery, failures, crashes and restarts.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tidings_actors::service::{
    Handler, HandlerPolicy, NewTask, OnMaxAttempts, ServiceSpec, TaskSpec, WorkerEvents,
};
use tidings_actors::status::bridge::{BridgeStatus, bridge_group};
use tidings_api::{BridgeInfo, BridgeState, DeadLetterReason, OverviewInfo};
use tidings_core::declaration::Declaration;
use tidings_core::retry::RetryPolicy;
use tidings_core::supervision::{Restart, Strategy};
use tidings_core::worker_batches::DeliveryResult;
use tidings_log::MemoryDisk;
use tidings_node::testkit::{TestCore, TestOptions};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::GroupStart;
use tidings_types::layout::headers;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tokio::time::{sleep, timeout};

use crate::{Admin, DeadLetterSelection, EventFilter, Recorder};

/// A node in memory with its admin.
pub(crate) struct TestNode {
    pub(crate) core: TestCore,
    pub(crate) admin: Arc<Admin>,
}

impl TestNode {
    pub(crate) async fn start(options: TestOptions) -> Self {
        let recorder = Arc::<Recorder>::default();
        let observer = Arc::<Recorder>::clone(&recorder);
        let core = TestCore::start(TestOptions { observer, ..options }).await.unwrap();
        Self { admin: Admin::start(&core.handle, recorder), core }
    }

    async fn with(disk: Arc<MemoryDisk>, service: ServiceSpec) -> Self {
        Self::start(TestOptions { disk, services: vec![service], ..TestOptions::default() }).await
    }
}

/// The start of an event by a handler.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Start {
    key: String,
    offset: u64,
    attempt: u32,
}

/// Records each start of an event by a handler, in order and across restarts of the node.
#[derive(Clone, Debug, Default)]
struct Journal(Arc<Mutex<Vec<Start>>>);

impl Journal {
    fn note(&self, key: &[u8], offset: Offset, attempt: u32) {
        let key = String::from_utf8_lossy(key).into_owned();
        self.0.lock().push(Start { key, offset: offset.get(), attempt });
    }

    fn entries(&self) -> Vec<Start> {
        self.0.lock().clone()
    }
}

/// A handler that behaves as the event's payload says.
struct Scripted(Journal);

impl Handler for Scripted {
    fn run<'a>(
        &'a mut self,
        events: &'a mut WorkerEvents,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async move {
            let mut next = events.next();
            while let Some(delivery) = next {
                self.0.note(delivery.event.key(), delivery.offset, delivery.attempt);
                let result = match (delivery.event.payload(), delivery.attempt) {
                    (b"panic", _) => panic!("meant to happen"),
                    (b"panic once", 1) => panic!("meant to happen once"),
                    (b"hang", _) => {
                        sleep(Duration::from_secs(3_600)).await;
                        DeliveryResult::Done
                    }
                    (b"fail twice", 1 | 2) => {
                        events.failed(&delivery, FailureClass::Error, "no luck".to_owned())
                    }
                    _ => DeliveryResult::Done,
                };
                next = events.finish(result);
            }
        })
    }
}

fn topic() -> TopicName {
    TopicName::new("users").unwrap()
}

pub(crate) fn group() -> GroupName {
    GroupName::new("readers").unwrap()
}

/// A service with two workers, whose handlers behave as the payloads say.
pub(crate) fn scripted_service() -> ServiceSpec {
    service(&Journal::default(), 2)
}

fn service(journal: &Journal, workers: usize) -> ServiceSpec {
    let journal = journal.clone();
    service_with(workers, move || Scripted(journal.clone()))
}

pub(crate) fn service_with<H: Handler + 'static>(
    workers: usize,
    new_handler: impl Fn() -> H + Send + Sync + 'static,
) -> ServiceSpec {
    let retry = RetryPolicy { attempts: Some(4), ..RetryPolicy::default() };
    ServiceSpec {
        tasks: Vec::new(),
        actors: Vec::new(),
        strategy: Strategy::OneForOne,
        escalate_after: None,
        group: group(),
        topics: vec![topic()],
        start: GroupStart::Earliest,
        is_broadcast: false,
        workers,
        new_handler: tidings_actors::service::new_handler(new_handler),
        bridge: None,
        declaration: Declaration::default(),
        schemas: Vec::new(),
        pausing_topics: Vec::new(),
        source: None,
        policy: Arc::new(move |_, _| HandlerPolicy {
            retry,
            timeout: Duration::from_secs(2),
            wait_limit: Duration::MAX,
            on_max_attempts: Some(OnMaxAttempts::DeadLetter),
            reacts: false,
        }),
    }
}

async fn start_on(disk: Arc<MemoryDisk>, journal: &Journal, workers: usize) -> TestNode {
    TestNode::with(disk, service(journal, workers)).await
}

pub(crate) async fn publish(node: &TestNode, key: &str, payload: &str) -> Offset {
    publish_with(node, key, payload, b"").await
}

async fn publish_with(node: &TestNode, key: &str, payload: &str, headers: &[u8]) -> Offset {
    let publisher = node.core.handle.publisher();
    let topic = publisher.topic(&topic()).await.unwrap();
    let mut buffer = [0; tidings_types::event::ID_BYTES];
    let event = NewEvent {
        id: publisher.new_id(publisher.wall_ms(), &mut buffer),
        kind: "test.v1",
        key: key.as_bytes(),
        time_ms: publisher.wall_ms(),
        headers,
        payload: payload.as_bytes(),
    };
    publisher.publish(topic, &event, DuplicateCheck::Off).await.unwrap().position.offset
}

/// Waits, in virtual time, until the group has settled all events.
async fn wait_until_settled(node: &TestNode) {
    let settled = async {
        loop {
            let group = node.admin.groups().get(&group()).await;
            if group.is_ok_and(|group| group.lag == 0 && group.redriven == 0) {
                return;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(600), settled).await.expect("events are not settled");
}

/// Each event must be handled once, in order per key, and must be readable afterwards. The test
/// publishes events of three keys to four workers.
#[tokio::test(start_paused = true)]
async fn events_are_handled_once_and_in_order_per_key() {
    let journal = Journal::default();
    let node = start_on(Arc::default(), &journal, 4).await;
    for n in 0..30_u64 {
        assert_eq!(publish(&node, &format!("key-{}", n % 3), "fine").await, Offset::new(n));
    }
    wait_until_settled(&node).await;

    let mut by_key: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for Start { key, offset, attempt } in journal.entries() {
        assert_eq!(attempt, 1);
        by_key.entry(key).or_default().push(offset);
    }
    assert_eq!(by_key.values().map(Vec::len).sum::<usize>(), 30);
    assert!(by_key.values().all(|offsets| offsets.is_sorted()), "{by_key:?}");

    let read = node.admin.events().read(&topic(), Offset::new(10), 5).await.unwrap();
    let offsets: Vec<_> = read.iter().map(|(offset, _)| offset.get()).collect();
    assert_eq!(offsets, [10, 11, 12, 13, 14]);
    assert!(node.admin.events().read(&topic(), Offset::new(30), 5).await.unwrap().is_empty());
}

/// A failing event must be retried by its policy and block only its own key, and must end as a dead
/// letter with its payload. One event always panics, one always hangs, one panics once and one
/// fails twice. Each is followed by another event of its key.
#[tokio::test(start_paused = true)]
#[ignore = "takes seconds"]
async fn failing_events_block_only_their_own_key() {
    let journal = Journal::default();
    let node = start_on(Arc::default(), &journal, 2).await;
    for payload in ["panic", "hang", "panic once", "fail twice"] {
        publish(&node, payload, payload).await;
        publish(&node, payload, "fine").await;
    }
    wait_until_settled(&node).await;

    let attempts = |offset: u64| {
        let entries = journal.entries();
        entries.iter().filter(|it| it.offset == offset).map(|it| it.attempt).collect::<Vec<_>>()
    };
    assert_eq!(attempts(0), [1, 2, 3, 4]);
    assert_eq!(attempts(2), [1, 2, 3, 4]);
    assert_eq!(attempts(4), [1, 2]);
    assert_eq!(attempts(6), [1, 2, 3]);
    for follower in [1, 3, 5, 7] {
        assert_eq!(attempts(follower), [1], "follower {follower}");
    }
    let entries = journal.entries();
    for Start { key, offset, .. } in entries.iter().filter(|it| it.offset % 2 == 1) {
        let last =
            entries.iter().rposition(|it| it.key == *key && it.offset + 1 == *offset).unwrap();
        let followed = entries.iter().position(|it| it.offset == *offset).unwrap();
        assert!(last < followed, "{key} was overtaken");
    }

    let dead = node.admin.dead_letters().list(None).await.unwrap();
    let shown: Vec<_> = dead.iter().map(|d| (d.event.offset, d.attempts, &d.reason)).collect();
    let exhausted = &DeadLetterReason::AttemptsExhausted;
    assert_eq!(shown, [(0, 4, exhausted), (2, 4, exhausted)]);
    assert!(dead[0].message.contains("meant to happen"), "{}", dead[0].message);
    assert!(dead[1].message.contains("timeout"), "{}", dead[1].message);

    // A redriven dead letter starts at attempt 1. It fails again, because the handler is unchanged.
    assert_eq!(node.admin.dead_letters().redrive(&group(), DeadLetterSelection::All).await, Ok(2));
    wait_until_settled(&node).await;
    assert_eq!(attempts(0), [1, 2, 3, 4, 1, 2, 3, 4]);
    assert_eq!(node.admin.dead_letters().list(Some(&group())).await.unwrap().len(), 2);
}

/// Acknowledged events must survive a crash, and settled events must not be redelivered. The power
/// fails twice after all events were acknowledged; after the first restart an event panics once.
#[tokio::test(start_paused = true)]
async fn acknowledged_events_survive_power_failures() {
    let journal = Journal::default();
    let node = start_on(Arc::default(), &journal, 2).await;
    for n in 0..20_u64 {
        publish(&node, &format!("key-{n}"), "fine").await;
    }
    wait_until_settled(&node).await;
    let before = journal.entries().len();
    let disk = node.core.crash().await;

    let node = start_on(disk, &journal, 2).await;
    wait_until_settled(&node).await;
    assert_eq!(journal.entries().len(), before, "settled events were redelivered");
    assert_eq!(publish(&node, "key", "panic once").await, Offset::new(20));
    let disk = node.core.crash().await;

    let node = start_on(disk, &journal, 2).await;
    wait_until_settled(&node).await;
    let last: Vec<_> = journal.entries().into_iter().filter(|it| it.offset == 20).collect();
    assert!(!last.is_empty(), "an acknowledged event was lost");
    assert_eq!(node.admin.topics().get(&topic()).await.unwrap().end, 21);
}

/// A drained node must finish running handlers, and must redeliver nothing at its next start.
#[tokio::test(start_paused = true)]
async fn drained_node_redelivers_nothing() {
    let journal = Journal::default();
    let node = start_on(Arc::default(), &journal, 2).await;
    for n in 0..50_u64 {
        publish(&node, &format!("key-{}", n % 7), "fine").await;
    }
    let disk = node.core.drain().await;
    let handled = journal.entries().len();

    let node = start_on(disk, &journal, 2).await;
    wait_until_settled(&node).await;
    let mut offsets: Vec<_> = journal.entries().into_iter().map(|it| it.offset).collect();
    assert!(handled <= 50);
    offsets.sort_unstable();
    assert_eq!(offsets, (0..50).collect::<Vec<_>>());
}

/// Waits, in virtual time, until the overview has this problem first, or none.
async fn wait_for_problem(node: &TestNode, title: Option<&str>) -> OverviewInfo {
    let found = async {
        loop {
            let overview = node.admin.health().overview().await.unwrap();
            if overview.problems.first().map(|problem| problem.title.as_str()) == title {
                return overview;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(600), found).await.expect("the problem never comes first")
}

/// A service whose task keeps failing must be named with the reason, and handle events meanwhile. The problem
/// must end by itself.
#[tokio::test(start_paused = true)]
async fn a_failing_task_is_named_until_it_recovers() {
    let journal = Journal::default();
    let has_port = Arc::new(AtomicBool::new(false));
    let run: NewTask = {
        let has_port = Arc::clone(&has_port);
        Arc::new(move |_| {
            let has_port = has_port.load(Ordering::Relaxed);
            Box::pin(async move {
                if has_port {
                    std::future::pending().await
                } else {
                    Err("the port is in use".to_owned())
                }
            })
        })
    };
    let task = TaskSpec { name: "port", restart: Restart::Permanent, run };
    let spec = ServiceSpec { tasks: vec![task], ..service(&journal, 1) };
    let node = TestNode::with(Arc::default(), spec).await;

    let overview =
        wait_for_problem(&node, Some("readers keeps restarting a worker or task on n1")).await;
    assert_eq!(overview.problems[0].command, "tidings service tree readers");
    let error = overview.problems[0].error.as_deref();
    assert!(error.is_some_and(|error| error.contains("the port is in use")), "{error:?}");
    publish(&node, "ada", "fine").await;
    wait_until_settled(&node).await;
    assert_eq!(journal.entries(), [Start { key: "ada".to_owned(), offset: 0, attempt: 1 }]);
    has_port.store(true, Ordering::Relaxed);
    wait_for_problem(&node, None).await;

    assert_eq!(node.admin.services().restart(&group()).await.unwrap().nodes, ["n1"]);
    let stranger = GroupName::new("strangers").unwrap();
    assert!(node.admin.services().restart(&stranger).await.is_err());
}

/// A bridge that reads has no events to deliver. It can be paused like every group, and stays paused when
/// its node starts again.
#[tokio::test(start_paused = true)]
async fn a_paused_bridge_stays_paused() {
    let group = GroupName::new(bridge_group("orders")).unwrap();
    let start = async |disk| {
        let info = BridgeInfo { name: "orders".to_owned(), ..BridgeInfo::default() };
        let bridge = Arc::new(BridgeStatus::new(info));
        let run: NewTask = Arc::new(|_| Box::pin(std::future::pending()));
        let task = TaskSpec { name: "copy", restart: Restart::Permanent, run };
        let spec = ServiceSpec::of_task(group.clone(), task);
        let spec = ServiceSpec { bridge: Some(Arc::clone(&bridge)), ..spec };
        (TestNode::with(disk, spec).await, bridge)
    };
    let state = async |node: &TestNode| node.admin.bridges().list().await.unwrap()[0].state.clone();
    let wait = Duration::from_secs(5);

    let (node, bridge) = start(Arc::default()).await;
    timeout(wait, bridge.wait_until(false)).await.unwrap();
    wait_for_problem(&node, None).await;
    while node.admin.groups().pause(&group).await.is_err() {
        sleep(Duration::from_millis(10)).await;
    }
    timeout(wait, bridge.wait_until(true)).await.unwrap();
    assert_eq!(state(&node).await, BridgeState::Paused);

    let (node, bridge) = start(node.core.crash().await).await;
    timeout(wait, bridge.wait_until(true)).await.unwrap();
    node.admin.groups().resume(&group).await.unwrap();
    timeout(wait, bridge.wait_until(false)).await.unwrap();
    assert_eq!(state(&node).await, BridgeState::Idle);
}

/// An event that a handler emitted names its cause, and the cause names the events that it led to.
#[tokio::test(start_paused = true)]
async fn causes_and_consequences_are_found() {
    let node = start_on(Arc::default(), &Journal::default(), 1).await;
    publish(&node, "ada", "first").await;
    wait_until_settled(&node).await;
    let first =
        node.admin.events().read(&topic(), Offset::new(0), 1).await.unwrap()[0].1.id().to_owned();
    let mut headers = Vec::new();
    headers::put(&mut headers, headers::CAUSE, &first);
    headers::put(&mut headers, headers::SOURCE, "readers");
    publish_with(&node, "ada", "second", &headers).await;
    wait_until_settled(&node).await;

    let history = node.admin.deliveries().history(&first, true).await.unwrap();
    assert_eq!(history.caused_by, None);
    let emitted = &history.services[0].emitted;
    assert_eq!(emitted.iter().map(|event| event.offset).collect::<Vec<_>>(), [1]);
    let history = node.admin.deliveries().history(&emitted[0].id, true).await.unwrap();
    let cause = history.caused_by.unwrap();
    assert_eq!((cause.id, cause.service), (first, "readers".to_owned()));
}

/// A search reads back from the newest event, and says from where the next search must continue.
#[tokio::test(start_paused = true)]
async fn searches_continue_where_the_last_one_ended() {
    let node = start_on(Arc::default(), &Journal::default(), 1).await;
    for n in 0..20 {
        publish(&node, &format!("key-{}", n % 2), &format!("Number {n}")).await;
    }
    let filter = |key: Option<&str>, text: Option<&str>| EventFilter {
        key: key.map(str::to_owned),
        kind: None,
        text: text.map(str::to_owned),
    };
    let search = async |before, filter| {
        let page = node.admin.events().search(&topic(), before, &filter, 3).await.unwrap();
        let offsets = page.events.iter().map(|(offset, _)| offset.get()).collect::<Vec<_>>();
        (offsets, page.searched_to.get())
    };
    assert_eq!(search(None, filter(Some("key-1"), None)).await, (vec![19, 17, 15], 15));
    let before = Some(Offset::new(4));
    assert_eq!(search(before, filter(Some("key-1"), None)).await, (vec![3, 1], 0));
    assert_eq!(search(None, filter(None, Some("number 7"))).await, (vec![7], 0));
    assert_eq!(search(None, filter(Some("key"), None)).await, (vec![], 0));
}
