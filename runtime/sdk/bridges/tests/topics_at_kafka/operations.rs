//! Dead letters and the commands of operators work as they do for topics in the log.

use std::collections::BTreeMap;
use std::env;
use std::process::{self, Command, Stdio};

use tidings_admin::{DeadLetterSelection, RetrySelection, SeekTo};
use tidings_api::DeliveryState;
use tidings_types::limits::EVENT_CRASHES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::EventPosition;

use super::keys::WINDOW;
use super::*;

const DEAD_LETTER_BRIDGE: &str = "broker.orders.shop.dead";
const KILLED: i32 = 42;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "payments", type = "payment.ended.v1", key = id)]
struct PaymentEnded {
    id: String,
}

/// Reports each call, and then behaves as the id of the order says.
#[derive(Clone)]
struct Payments<const REPLAYS: bool> {
    calls: UnboundedSender<String>,
    has_failed: bool,
}

impl<const REPLAYS: bool> Service for Payments<REPLAYS> {
    const NAME: &'static str = "shop";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = if REPLAYS { plan.replay_on_start() } else { plan };
        plan.workers(1).on(Self::placed).on_dead_letter(Self::cancel)
    }
}

impl<const REPLAYS: bool> Payments<REPLAYS> {
    async fn placed(&mut self, Placed { id }: Placed, cx: &mut Cx) -> Handled {
        self.calls.send(cx.event_id().to_owned())?;
        let error = Err::<(), _>(std::fmt::Error);
        match id.as_str() {
            "kill" => process::exit(KILLED),
            id if id.starts_with("wait") => error.retry_in(60.mins())?,
            "fail once" if !std::mem::replace(&mut self.has_failed, true) => error.fatal()?,
            "quiet" => {}
            _ => cx.emit(PaymentEnded { id }),
        }
        Ok(())
    }

    async fn cancel(&mut self, Placed { id }: Placed, _: &FinalError, cx: &mut Cx) -> Handled {
        cx.emit(PaymentEnded { id });
        Ok(())
    }
}

pub(super) async fn start_payments<const REPLAYS: bool>(
    config: Config,
) -> (Running, UnboundedReceiver<String>) {
    let (calls, received) = unbounded_channel();
    let payments = Payments::<REPLAYS> { calls, has_failed: false };
    (start(Node::with(config).service(move || payments.clone())).await, received)
}

async fn next_call(calls: &mut UnboundedReceiver<String>) -> String {
    timeout(LIMIT, calls.recv()).await.ok().flatten().expect("the handler is called in time")
}

pub(super) async fn ids_of_two_payments(running: &Running) -> [String; 2] {
    let ids = async {
        loop {
            match running
                .admin()
                .events()
                .read(&topic("payments"), Default::default(), 2)
                .await
                .as_deref()
            {
                Ok([(_, first), (_, second)]) => {
                    return [first, second].map(|it| it.id().to_owned());
                }
                _ => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(LIMIT, ids).await.expect("both are emitted in time")
}

fn group() -> GroupName {
    GroupName::new("shop").expect("the name is valid")
}

fn topic(name: &str) -> TopicName {
    TopicName::new(name).expect("the name is valid")
}

/// The test runs itself as the process that crashes, each time with the same data directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
#[expect(clippy::disallowed_methods, reason = "the child process gets its arguments this way")]
async fn an_event_that_kills_the_process_becomes_a_dead_letter() {
    if let (Ok(brokers), Ok(dir)) = (env::var("TEST_BROKERS"), env::var("TEST_DATA_DIR")) {
        let mut config = config(dir, &brokers);
        // The group waits so long for the process that crashed.
        config
            .broker
            .connection
            .options
            .insert("session.timeout.ms".to_owned(), Secret::new("3000"));
        let (running, _calls) = start_payments::<false>(config).await;
        wait_for_bridge(&running, DEAD_LETTER_BRIDGE, |it| it.copied == 1).await;
        return running.stop().await;
    }
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().unwrap();
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["kill"]).await;
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--ignored", "an_event_that_kills_the_process"]).stdout(Stdio::null());
    child.env("TEST_BROKERS", &brokers).env("TEST_DATA_DIR", dir.path());
    for _ in 0..EVENT_CRASHES_MAX {
        assert_eq!(child.status().unwrap().code(), Some(KILLED));
    }
    assert_eq!(child.status().unwrap().code(), Some(0));
    assert_eq!(position(&brokers).await, Offset::Offset(1));
}

/// With the same id, the second event would be dropped as a duplicate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_dead_letter_and_its_redrive_emit_different_ids() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().unwrap();
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["fail once"]).await;
    let (running, _calls) = start_payments::<false>(config(&dir, &brokers)).await;
    wait_for_bridge(&running, DEAD_LETTER_BRIDGE, |it| it.copied == 1).await;
    let node = running.admin();
    assert_eq!(node.dead_letters().redrive(&group(), DeadLetterSelection::All).await, Ok(1));
    let [first, second] = ids_of_two_payments(&running).await;
    assert_ne!(first, second);
    running.stop().await;
}

/// The restart of the service ends the session in which the event was copied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn an_operators_dead_letter_reaches_the_broker_and_can_be_redriven() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().unwrap();
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["wait"]).await;
    let (running, mut calls) = start_payments::<false>(config(&dir, &brokers)).await;
    let node = running.admin();
    let id = next_call(&mut calls).await;
    node.dead_letters().add(&group(), &topic("orders"), Default::default(), "stuck").await.unwrap();
    wait_for_bridge(&running, DEAD_LETTER_BRIDGE, |it| it.copied == 1).await;
    assert_eq!(position(&brokers).await, Offset::Offset(1));

    let history = node.deliveries().history(&id, false).await.unwrap();
    assert_eq!((&*history.topic, &history.services[0].state), ("orders", &DeliveryState::Dead));
    assert_eq!(history.event.position(), EventPosition::new(0, 0));

    node.services().restart(&group()).await.unwrap();
    assert_eq!(node.dead_letters().redrive(&group(), DeadLetterSelection::All).await, Ok(1));
    assert_eq!(next_call(&mut calls).await, id);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_restarted_service_replays_its_events() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().unwrap();
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["a"]).await;
    let (running, mut calls) = start_payments::<true>(config(&dir, &brokers)).await;
    let id = next_call(&mut calls).await;
    wait_for_bridge(&running, "broker.orders.shop", |it| it.lag == Some(0)).await;
    running.admin().services().restart(&group()).await.unwrap();
    assert_eq!(next_call(&mut calls).await, id);
    running.stop().await;
}

/// The service gives up its partitions while it has no worker, and must read them again afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn a_service_reads_from_the_broker_again_after_an_outage() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().unwrap();
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["a"]).await;
    let (calls, mut received) = unbounded_channel();
    let up_at = Instant::now() + Duration::from_secs(3);
    let connect = move |_| {
        let payments = Payments::<false> { calls: calls.clone(), has_failed: false };
        async move { if Instant::now() >= up_at { Ok(payments) } else { Err("down".into()) } }
    };
    let running = start(node(&dir, &brokers).service_with(connect)).await;
    next_call(&mut received).await;
    wait_for_bridge(&running, "broker.orders.shop", |it| it.lag == Some(0)).await;
    running.stop().await;
}

/// The local copy has offsets of its own, which mean nothing at the broker or in other processes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn operators_name_events_by_their_position_at_the_broker() {
    let cluster = Kafka::start(3).await;
    let dir = TempDir::new().unwrap();
    let (running, mut calls) =
        start_payments::<false>(config(&dir, &cluster.bootstrap_servers())).await;
    let node = running.admin();
    let group = group();
    let orders = topic("orders");
    let mut ids = BTreeMap::new();
    for n in 0..8 {
        let stored =
            running.publisher().publish(&Placed { id: format!("wait {n}") }).await.unwrap();
        ids.insert(
            EventPosition::new(stored.partition, stored.offset.get()),
            next_call(&mut calls).await,
        );
    }
    let (&last, last_id) = ids.last_key_value().unwrap();
    assert_ne!(last.partition, 0);
    let all_retrying = async {
        loop {
            match node.groups().retrying(&group, usize::MAX).await.unwrap() {
                (events, n_events) if n_events == ids.len() => return events,
                _ => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    for event in timeout(LIMIT, all_retrying).await.unwrap() {
        assert_eq!(event.id.unwrap(), ids[&EventPosition::new(event.partition, event.offset)]);
    }
    let named = vec![(orders.clone(), last)];
    assert_eq!(node.groups().retry_now(&group, RetrySelection::These(named.clone())).await, Ok(1));
    assert_eq!(next_call(&mut calls).await, *last_id);

    assert!(
        node.dead_letters()
            .add(&group, &orders, EventPosition::new(0, 7), "a local offset")
            .await
            .is_err()
    );
    for (&position, id) in &ids {
        assert_eq!(
            node.dead_letters().add(&group, &orders, position, "stuck").await.unwrap().event.id,
            *id
        );
    }
    let mut after = None;
    for &position in ids.keys() {
        let page = node.dead_letters().search(Some(&group), Default::default(), after, 1).await;
        assert_eq!(page.unwrap().dead_letters[0].event.position(), position);
        after = Some((orders.clone(), position));
    }
    assert_eq!(node.deliveries().history(last_id, false).await.unwrap().event.position(), last);
    assert_eq!(
        node.dead_letters()
            .edit(&group, &orders, last, br#"{"id":"a"}"#, None)
            .await
            .unwrap()
            .event
            .position(),
        last
    );
    assert_eq!(node.dead_letters().redrive(&group, DeadLetterSelection::These(named)).await, Ok(1));
    assert_eq!(next_call(&mut calls).await, *last_id);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn reading_stops_at_the_limit_and_resumes_without_a_gap() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().unwrap();
    let mut config = config(&dir, &cluster.bootstrap_servers());
    config.broker.connection.options.clear();
    let (running, mut calls) = start_payments::<false>(config).await;
    let node = running.admin();
    let publisher = running.publisher();
    let events = vec![Placed { id: "quiet".to_owned() }; 1_000];
    publisher.publish(&events[0]).await.unwrap();
    next_call(&mut calls).await;
    node.groups().pause(&group()).await.unwrap();
    let mut published = Vec::new();
    for _ in 0..(WINDOW + 8_000) / events.len() {
        published.extend(publisher.publish_all(&events).await.unwrap());
    }
    let is_full = |it: &BridgeInfo| it.copied >= WINDOW as u64 && it.lag.is_some();
    let bridge = wait_for_bridge(&running, "broker.orders.shop", is_full).await;
    assert!(bridge.copied < published.len() as u64, "{bridge:?}");

    node.groups().resume(&group()).await.unwrap();
    for event in published {
        assert_eq!(next_call(&mut calls).await, event.id.as_str());
    }
    running.stop().await;
}

/// A seek on the copy would commit events that no handler has got.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "broker"]
async fn the_local_copy_cannot_be_reached_by_its_name() {
    let cluster = Kafka::start(1).await;
    let dir = TempDir::new().unwrap();
    let brokers = cluster.bootstrap_servers();
    publish(&brokers, &["a"]).await;
    let (running, mut calls) = start_payments::<false>(config(&dir, &brokers)).await;
    next_call(&mut calls).await;
    let node = running.admin();
    let copy = topic("orders").copy_for(&group()).unwrap();
    assert!(node.topics().get(&copy).await.is_err());
    assert!(node.seeks().seek(&group(), &copy, SeekTo::End, false).await.is_err());
    running.stop().await;
}
