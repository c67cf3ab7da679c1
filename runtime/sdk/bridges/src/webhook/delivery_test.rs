//! Tests of webhooks on a whole node in virtual time, with receivers that answer as each test says.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tidings_actors::service::ServiceSpec;
use tidings_admin::{Admin, Recorder};
use tidings_api::{ProblemInfo, ProblemKind, ServiceInfo};
use tidings_config::config::{Secret, WebhookConfig, WebhookStart};
use tidings_node::testkit::{TestCore, TestDisk, TestNetwork, TestOptions};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::id::NodeId;
use tidings_types::name::{GroupName, TopicName};
use tokio::time::{Instant, advance, sleep};

use crate::webhook::receiver::{Answer, NoAnswer, Receiver};
use crate::webhook::request::Request;
use crate::webhook::{RETRY_DELAY_MAX, retry_policy, spec_for};

const SECOND: Duration = Duration::from_secs(1);
const PAID: &str = "order.paid.v1";

/// The answer to the event with this number.
type Script = fn(u64) -> Result<Answer, NoAnswer>;

fn status(code: u16) -> Result<Answer, NoAnswer> {
    Ok(Answer { status: code.try_into().unwrap(), retry_after: None, excerpt: "sorry".to_owned() })
}

fn unreachable() -> Result<Answer, NoAnswer> {
    Err(NoAnswer::NotSent("sorry".to_owned()))
}

fn busy_for(seconds: u32) -> Result<Answer, NoAnswer> {
    Ok(Answer { retry_after: Some(seconds * SECOND), ..status(429)? })
}

#[derive(Clone)]
struct Call {
    at: Instant,
    id: String,
    number: u64,
    is_accepted: bool,
}

#[derive(Clone)]
struct Scripted {
    script: Arc<Mutex<Script>>,
    calls: Arc<Mutex<Vec<Call>>>,
    latency: Duration,
}

impl Scripted {
    fn new(script: Script) -> Self {
        Self { script: Arc::new(Mutex::new(script)), calls: Arc::default(), latency: SECOND / 100 }
    }

    fn webhook(&self, name: &str, config: &WebhookConfig) -> ServiceSpec {
        spec_for(name, config, self.clone()).unwrap()
    }

    fn recover(&self) {
        *self.script.lock() = |_| status(204);
    }

    fn calls(&self) -> Vec<Call> {
        self.calls.lock().clone()
    }

    fn accepted(&self) -> Vec<u64> {
        self.calls().iter().filter(|call| call.is_accepted).map(|call| call.number).collect()
    }
}

impl Receiver for Scripted {
    fn address(&self) -> String {
        "https://example.com".to_owned()
    }

    async fn post(&self, request: Request) -> Result<Answer, NoAnswer> {
        let number =
            serde_json::from_str::<Value>(&request.body).unwrap()["data"].as_u64().unwrap();
        let id = request.headers["webhook-id"].to_str().unwrap().to_owned();
        let answer = self.script.lock()(number);
        let is_accepted = answer.as_ref().is_ok_and(|answer| answer.status.is_success());
        self.calls.lock().push(Call { at: Instant::now(), id, number, is_accepted });
        sleep(self.latency).await;
        answer
    }
}

fn config() -> WebhookConfig {
    let secret = Secret::new(format!("whsec_{}", "A".repeat(32)));
    WebhookConfig { topics: vec!["orders".to_owned()], secret, ..WebhookConfig::default() }
}

fn crm() -> GroupName {
    GroupName::new("bridge.crm").unwrap()
}

struct Node {
    core: TestCore,
    admin: Arc<Admin>,
}

impl Node {
    async fn start(services: Vec<ServiceSpec>) -> Self {
        Self::start_on(Arc::default(), None, services).await
    }

    async fn restart(self, services: Vec<ServiceSpec>) -> Self {
        let wall_ms = self.core.system_wall_ms();
        Self::start_on(self.core.crash().await, Some(wall_ms), services).await
    }

    async fn start_on(
        disk: Arc<TestDisk>,
        wall_ms: Option<u64>,
        services: Vec<ServiceSpec>,
    ) -> Self {
        Self::start_with(TestOptions { disk, wall_ms, services, ..TestOptions::default() }).await
    }

    async fn start_with(options: TestOptions) -> Self {
        let recorder = Arc::<Recorder>::default();
        let observer = Arc::<Recorder>::clone(&recorder);
        let core = TestCore::start(TestOptions { observer, ..options }).await.unwrap();
        let admin = Admin::start(&core.handle, recorder);
        sleep(SECOND).await;
        Self { core, admin }
    }

    async fn publish(&self, key: u64, number: u64) {
        self.publish_to("orders", PAID, key, number).await;
    }

    async fn publish_to(&self, topic: &str, kind: &str, key: u64, number: u64) {
        let publisher = self.core.handle.publisher();
        let topic = publisher.topic(&TopicName::new(topic).unwrap()).await.unwrap();
        let key = key.to_string();
        let id = number.to_string();
        let time_ms = publisher.wall_ms();
        let key = key.as_bytes();
        let payload = id.as_bytes();
        let event = NewEvent { id: &id, kind, key, time_ms, headers: b"", payload };
        publisher.publish(topic, &event, DuplicateCheck::Off).await.unwrap();
    }

    /// Waits until the webhook `crm` has settled all events.
    async fn settled_within(&self, limit: Duration) -> ServiceInfo {
        let began = Instant::now();
        loop {
            let group = self.admin.groups().get(&crm()).await.unwrap();
            if group.lag == 0 {
                return group;
            }
            assert!(began.elapsed() < limit, "{group:?}");
            sleep(SECOND / 4).await;
        }
    }

    async fn problems(&self) -> Vec<ProblemInfo> {
        sleep(2 * SECOND).await;
        self.admin.health().overview().await.unwrap().problems
    }
}

/// Lets time pass in jumps, after each of which the node does its due work. Every tick of a day would take minutes.
async fn pass(time: Duration) {
    let end = Instant::now() + time;
    let jump = 14 * SECOND;
    while Instant::now() + jump < end {
        advance(jump).await;
        sleep(SECOND / 10).await;
    }
    advance(end - Instant::now()).await;
    sleep(SECOND / 10).await;
}

/// Events keep coming while the receiver is down, and the node crashes halfway.
async fn outlast(script: Script, outage: Duration, n_keys: u64, n_events: u32) {
    let receiver = Scripted::new(script);
    let webhooks = || vec![receiver.webhook("crm", &config())];
    let mut node = Node::start(webhooks()).await;
    for number in 0..u64::from(n_events) {
        node.publish(number % n_keys, number).await;
        pass(outage / n_events).await;
        if number == u64::from(n_events / 2) {
            node = node.restart(webhooks()).await;
        }
    }
    let problem = node.problems().await.remove(0);
    assert_eq!(problem.title, "bridge.crm is failing");
    assert!(problem.error.unwrap().ends_with("sorry"));

    let n_failed = receiver.calls().len();
    let returned = Instant::now();
    receiver.recover();
    let n_dead = node.settled_within(RETRY_DELAY_MAX + 15 * SECOND).await.dead_letters;
    let accepted = receiver.accepted();
    let n_distinct = BTreeSet::from_iter(&accepted).len();
    let n_lost = n_events as usize - n_distinct;
    let n_doubled = accepted.len() - n_distinct;
    let mut last_of_key = BTreeMap::new();
    let is_late = |&number: &u64| Some(number) < last_of_key.insert(number % n_keys, number);
    let n_late = accepted.into_iter().filter(is_late).count();
    println!(
        "down for {outage:?}: {n_events} events of {n_keys} keys, {n_failed} failed requests; lost {n_lost}, \
         doubled {n_doubled}, out of order {n_late}, dead letters {n_dead}; caught up in {:?}",
        returned.elapsed()
    );
    assert_eq!((n_lost, n_doubled, n_late, n_dead), (0, 0, 0, 0));
    let ids: BTreeSet<_> = receiver.calls().into_iter().map(|call| call.id).collect();
    assert_eq!(ids.len(), n_distinct, "all attempts of an event have one id");
    assert!(node.problems().await.iter().all(|problem| problem.kind != ProblemKind::Failing));
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_is_down_for_minutes_loses_nothing() {
    outlast(|_| unreachable(), 120 * SECOND, 20, 100).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_webhook_gets_history_only_if_it_asks() {
    let node = Node::start(Vec::new()).await;
    node.publish(0, 1).await;
    let plain = Scripted::new(|_| status(200));
    let asking = Scripted::new(|_| status(200));
    let earliest = WebhookConfig { start: WebhookStart::Earliest, ..config() };
    let webhooks = vec![plain.webhook("crm", &config()), asking.webhook("audit", &earliest)];
    let node = node.restart(webhooks).await;
    node.publish(0, 2).await;
    node.settled_within(10 * SECOND).await;
    assert_eq!((plain.accepted(), asking.accepted()), (vec![2], vec![1, 2]));
}

#[tokio::test(start_paused = true)]
async fn a_pattern_takes_later_topics_and_other_types_use_no_rate() {
    let receiver = Scripted::new(|_| status(200));
    let topics = vec!["orders.*".to_owned()];
    let types = vec![PAID.to_owned()];
    let config = WebhookConfig { topics, types, rate: 1, ..config() };
    let node = Node::start(vec![receiver.webhook("crm", &config)]).await;
    node.publish_to("orders.eu", PAID, 0, 1).await;
    node.publish_to("users", PAID, 0, 2).await;
    for number in 3..30 {
        node.publish_to("orders.eu", "order.paid.v2", 0, number).await;
    }
    node.publish_to("orders.us", PAID, 0, 30).await;
    assert_eq!(node.settled_within(5 * SECOND).await.dead_letters, 0);
    assert_eq!(receiver.accepted(), [1, 30]);
    assert_eq!(node.problems().await, []);
}

#[tokio::test(start_paused = true)]
async fn a_type_that_names_its_topic_is_not_sent_from_another_topic() {
    let receiver = Scripted::new(|_| status(200));
    let topics = vec!["orders.*".to_owned(), "reviews".to_owned()];
    let types = vec![format!("{PAID} in orders.eu"), "review.v1".to_owned()];
    let config = WebhookConfig { topics, types, ..config() };
    let node = Node::start(vec![receiver.webhook("crm", &config)]).await;
    node.publish_to("reviews", PAID, 0, 1).await;
    node.publish_to("orders.us", PAID, 0, 2).await;
    node.publish_to("orders.eu", PAID, 0, 3).await;
    node.publish_to("reviews", "review.v1", 0, 4).await;
    assert_eq!(node.settled_within(5 * SECOND).await.dead_letters, 0);
    assert_eq!(receiver.accepted(), [3, 4]);
}

/// The nodes restart one by one without a topic and with a narrower pattern. All events have one key.
#[tokio::test(start_paused = true)]
async fn a_topic_that_leaves_the_list_blocks_no_key() {
    let receiver = Scripted::new(|_| status(200));
    let network = TestNetwork::new(3);
    let start = async |id, disk, topics: &[&str]| {
        let topics = topics.iter().map(ToString::to_string).collect();
        let services = vec![receiver.webhook("crm", &WebhookConfig { topics, ..config() })];
        let node = NodeId::new(id);
        let network = Some(network.clone());
        Node::start_with(TestOptions { node, network, disk, services, ..TestOptions::default() })
            .await
    };
    let mut old = Vec::new();
    for id in 1..=3 {
        old.push(start(id, Arc::default(), &["orders", "users", "shop.*"]).await);
    }
    sleep(10 * SECOND).await;
    old[0].publish_to("shop.us", PAID, 0, 0).await;
    old[0].settled_within(10 * SECOND).await;
    let mut new = Vec::new();
    for (id, node) in (1..).zip(old) {
        new.push(start(id, node.core.drain().await, &["orders", "shop.eu"]).await);
        sleep(10 * SECOND).await;
    }
    for (number, topic) in (1..).zip(["users", "shop.us", "shop.eu", "orders"]) {
        new[0].publish_to(topic, PAID, 0, number).await;
    }
    assert_eq!(new[0].settled_within(10 * SECOND).await.dead_letters, 0);
    assert_eq!(receiver.accepted(), [0, 3, 4]);
    assert_eq!(new[0].problems().await, []);
}

#[tokio::test(start_paused = true)]
async fn each_receiver_has_its_own_limits_and_harms_no_other() {
    let [healthy, limited] = [(); 2].map(|()| Scripted::new(|_| status(200)));
    let slow = Scripted { latency: 14 * SECOND, ..Scripted::new(|_| status(200)) };
    let node = Node::start(vec![
        slow.webhook("slow", &WebhookConfig { concurrency: 3, ..config() }),
        limited.webhook("limited", &WebhookConfig { rate: 5, ..config() }),
        Scripted::new(|_| status(500)).webhook("broken", &config()),
        healthy.webhook("crm", &config()),
    ])
    .await;
    for number in 0..50 {
        node.publish(number, number).await;
    }
    sleep(2 * SECOND).await;
    assert_eq!((healthy.calls().len(), slow.calls().len()), (50, 3));
    assert!((5..=12).contains(&limited.calls().len()), "{}", limited.calls().len());
}

#[tokio::test(start_paused = true)]
async fn gone_pauses_the_webhook_with_a_reason_that_outlasts_a_restart() {
    let receiver = Scripted::new(|_| status(410));
    let webhooks = || vec![receiver.webhook("crm", &config())];
    let mut node = Node::start(webhooks()).await;
    node.publish(0, 1).await;
    for number in [2, 3] {
        let problem = node.problems().await.remove(0);
        assert_eq!(problem.title, "bridge.crm is paused");
        assert!(problem.error.as_ref().is_some_and(|it| it.contains("410 Gone")), "{problem:?}");
        node = node.restart(webhooks()).await;
        node.publish(0, number).await;
    }
    assert_eq!(receiver.calls().len(), 1);
    receiver.recover();
    node.admin.groups().resume(&crm()).await.unwrap();
    node.settled_within(10 * SECOND).await;
    assert_eq!(receiver.accepted(), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn retry_after_uses_no_attempt_and_holds_back_only_its_key() {
    let receiver = Scripted::new(|number| if number == 1 { busy_for(10) } else { status(200) });
    let config = WebhookConfig { retry_for: Some(Duration::ZERO), ..config() };
    let node = Node::start(vec![receiver.webhook("crm", &config)]).await;
    let began = Instant::now();
    for (number, pause) in [(1, 1), (2, 14), (3, 1)] {
        node.publish(number, number).await;
        sleep(pause * SECOND).await;
    }
    receiver.recover();
    assert_eq!(node.settled_within(10 * SECOND).await.dead_letters, 0);
    let calls = receiver.calls().into_iter().map(|call| ((call.at - began).as_secs(), call.number));
    assert_eq!(calls.collect::<BTreeSet<_>>(), [(0, 1), (10, 1), (1, 2), (15, 3), (20, 1)].into());
}

#[tokio::test(start_paused = true)]
async fn a_refused_event_becomes_a_dead_letter_and_frees_its_key() {
    let receiver = Scripted::new(|number| status(if number == 1 { 500 } else { 200 }));
    let config = WebhookConfig { retry_for: Some(3 * SECOND), ..config() };
    let node = Node::start(vec![receiver.webhook("crm", &config)]).await;
    node.publish(0, 1).await;
    node.publish(0, 2).await;
    assert_eq!(node.settled_within(10 * SECOND).await.dead_letters, 1);
    let numbers: Vec<_> = receiver.calls().iter().map(|call| call.number).collect();
    assert_eq!(numbers, [1, 1, 1, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_defers_every_event_is_spared_the_backlog() {
    let receiver = Scripted::new(|_| busy_for(4));
    let config = WebhookConfig { concurrency: 1, ..config() };
    let node = Node::start(vec![receiver.webhook("crm", &config)]).await;
    for number in 0..30 {
        node.publish(number, number).await;
    }
    sleep(3 * SECOND).await;
    assert_eq!(receiver.calls().len(), 5);
    receiver.recover();
    node.settled_within(10 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn an_event_that_the_receiver_rejects_is_retried_rarely() {
    let receiver = Scripted::new(|_| status(422));
    let config = WebhookConfig { retry_for: Some(900 * SECOND), ..config() };
    let node = Node::start(vec![receiver.webhook("crm", &config)]).await;
    node.publish(0, 1).await;
    pass(880 * SECOND).await;
    assert_eq!(node.admin.groups().get(&crm()).await.unwrap().retrying, 1);
    pass(520 * SECOND).await;
    assert_eq!(node.settled_within(SECOND).await.dead_letters, 1);
    assert!(receiver.calls().len() < 20, "{}", receiver.calls().len());
}

#[test]
fn attempts_last_as_long_as_the_setting_says() {
    let times = [Some(Duration::ZERO), config().retry_for, None];
    assert_eq!(times.map(|time| retry_policy(time).attempts), [1, 8_646, u32::MAX].map(Some));
}

mod slow {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3_600);

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_receiver_that_is_down_for_a_day_loses_nothing() {
        outlast(|_| unreachable(), DAY, 50, 1_440).await;
    }

    /// So few keys open no circuit breaker, and each failure uses an attempt.
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn rare_events_outlast_a_day_too() {
        outlast(|_| status(502), DAY, 2, 24).await;
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn retry_after_is_obeyed_for_at_most_an_hour() {
        let receiver = Scripted::new(|_| busy_for(u32::MAX));
        let node = Node::start(vec![receiver.webhook("crm", &config())]).await;
        node.publish(1, 1).await;
        sleep(SECOND).await;
        receiver.recover();
        node.publish(2, 2).await;
        for seconds in [75, 3_515] {
            pass(seconds * SECOND).await;
            assert_eq!(receiver.accepted(), [2]);
        }
        node.settled_within(20 * SECOND).await;
    }
}
