//! From a topic to a broker: a consumer group whose handler sends events and waits for confirmation.
//!
//! Retries, dead letters, lag, pause and seek work as in every other group. Only an unreachable
//! broker does not count as a failed attempt: the event returns as not started, and is delivered
//! again. A broker that refuses everything, as with a full stream, slows the bridge down, because
//! the circuit breaker holds back only retries.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tidings_actors::service::{
    Handler, HandlerPolicy, OnMaxAttempts, ServiceSpec, TaskSpec, WorkerEvents,
};
use tidings_api::{BridgeState, time_text};
use tidings_core::declaration::Declaration;
use tidings_core::retry::RetryPolicy;
use tidings_core::supervision::{Restart, Strategy};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_node::service::{node_handler, node_task};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::filter::{ANY_TYPE, EventFilter, EventFilters};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::GroupStart;
use tidings_types::layout::records::Event;
use tidings_types::limits::DELIVERY_EVENTS_MAX;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::backoff::{Backoff, wall_ms};
use crate::broker::{Bridge, BrokerError, InFlight, Stored, Writer};
use crate::envelope;
use crate::extra_headers::add_extra_headers;
use crate::message::Message;
use crate::record_ids::content_hash;

/// The longest first attempt after which a second attempt searches for the message that has ended the connection. After
/// a first attempt that took longer, there may be no time for a second attempt. It exceeds the timeout of a NATS
/// request, because a message that makes that server close the connection only times out.
const SEARCH_WITHIN: Duration = Duration::from_secs(8);

/// The number of refused batches in a row after which only the first event of a further batch fails.
const REFUSED_BATCHES_MAX: u32 = 4;

/// How long a failure outlasts its events, and how often that is checked.
const FAILURE_SHOWN_MS: u64 = 10_000;
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The group that copies events.
pub(crate) fn spec<W: Writer>(bridge: Arc<Bridge>) -> ServiceSpec {
    let policy = HandlerPolicy {
        // If the target does not accept an event now, that is not the event's fault. Later events
        // of its key wait.
        retry: RetryPolicy { attempts: Some(u32::MAX), ..RetryPolicy::default() },
        timeout: W::BATCH_TIMEOUT,
        wait_limit: Duration::MAX,
        on_max_attempts: Some(OnMaxAttempts::DeadLetter),
        reacts: false,
    };
    let group = bridge.group();
    let topics = vec![bridge.topic()];
    let status = Arc::clone(&bridge.status);
    let own_events = EventFilters::from(vec![EventFilter::new((&bridge.topic()).into(), ANY_TYPE)]);
    let watched = Arc::clone(&bridge);
    let run = node_task(move |_| forget_old_failures(Arc::clone(&watched)));
    let shared = Connection::new();
    let connection = move || if W::IS_SHARED { Arc::clone(&shared) } else { Connection::new() };
    ServiceSpec {
        group,
        topics,
        start: GroupStart::Earliest,
        is_broadcast: false,
        workers: W::WORKERS,
        tasks: vec![TaskSpec { name: "status", restart: Restart::Permanent, run }],
        actors: Vec::new(),
        strategy: Strategy::OneForOne,
        escalate_after: None,
        new_handler: node_handler(move |_, _| Sender::<W>::new(Arc::clone(&bridge), connection())),
        policy: Arc::new(move |_, _| policy),
        bridge: Some(status),
        // The bridge takes every type in batches, however long the broker takes to confirm a batch.
        declaration: Declaration {
            handled: Some(own_events.clone()),
            batched: own_events,
            ..Declaration::default()
        },
        schemas: Vec::new(),
        pausing_topics: Vec::new(),
        source: None,
    }
}

/// Clears a worker's failure once another node has sent its events. Otherwise only this node's next success would.
async fn forget_old_failures(bridge: Arc<Bridge>) {
    loop {
        sleep(FAILURE_CHECK_INTERVAL).await;
        let failed_ms = bridge.send_failed_ms.load(Ordering::Relaxed);
        let info = bridge.status.info(wall_ms());
        let is_latest = info.state == BridgeState::Failing
            && info.last_error_at == Some(time_text(failed_ms))
            && info.last_copied_at < info.last_error_at;
        let is_idle = bridge.sending.try_write().is_ok();
        if is_latest && is_idle && wall_ms() >= failed_ms + FAILURE_SHOWN_MS {
            bridge.status.stand_by(wall_ms());
        }
    }
}

/// The client of one worker, or of all workers.
pub(crate) struct Connection<W> {
    /// The client, or the last error and its time.
    writer: Mutex<Result<Arc<W>, (BrokerError, Instant)>>,
}

impl<W: Writer> Connection<W> {
    pub(crate) fn new() -> Arc<Self> {
        let none = (BrokerError::Unreachable("not connected yet".to_owned()), Instant::now());
        Arc::new(Self { writer: Mutex::new(Err(none)) })
    }

    async fn writer(&self, bridge: &Bridge) -> Result<Arc<W>, BrokerError> {
        let asked = Instant::now();
        let mut writer = self.writer.lock().await;
        match &*writer {
            Ok(writer) => return Ok(Arc::clone(writer)),
            // Another worker has just tried.
            Err((error, since)) if *since > asked => return Err(error.clone()),
            Err(_) => {}
        }
        // No event has been sent yet, so none can be given up for this.
        let connected = W::connect(bridge).await.map(Arc::new).map_err(|error| match error {
            BrokerError::Retryable(_) => error,
            _ => BrokerError::Unreachable(error.to_string()),
        });
        if connected.is_ok() {
            info!(bridge = bridge.name, to = bridge.config.write, "bridge connected");
        }
        *writer = connected.clone().map_err(|error| (error, Instant::now()));
        connected
    }

    /// Gives up a client that has failed, so that the next event gets a new client.
    async fn close(&self, failed: &Arc<W>, error: &BrokerError) {
        let mut writer = self.writer.lock().await;
        if writer.as_ref().is_ok_and(|writer| Arc::ptr_eq(writer, failed)) {
            *writer = Err((error.clone(), Instant::now()));
        }
    }
}

/// Sends events, and connects again when that fails.
pub(crate) struct Sender<W> {
    bridge: Arc<Bridge>,
    connection: Arc<Connection<W>>,
    /// How many messages of the next batch may be in flight together.
    in_flight: InFlight,
    backoff: Backoff,
    /// Whether the last batch could not be sent.
    is_unreachable: bool,
    /// Batches with first attempts that the broker has refused since it last stored an event.
    n_refused: u32,
    refused_backoff: Backoff,
}

impl<W: Writer> Handler for Sender<W> {
    fn run<'a>(
        &'a mut self,
        events: &'a mut WorkerEvents,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async move {
            let bridge = Arc::clone(&self.bridge);
            let _sending = bridge.sending.read().await;
            loop {
                let mut batch = Vec::new();
                // For each event, its result if it is not sent.
                let mut unsent = Vec::new();
                while unsent.len() < DELIVERY_EVENTS_MAX
                    && let Some(next) = events.next()
                {
                    let result = result_if_foreign(&self.bridge, &next, events);
                    batch.extend(result.is_none().then_some(next));
                    unsent.push(result);
                }
                if unsent.is_empty() {
                    return;
                }
                if batch.is_empty() {
                    events.finish_all(unsent.into_iter().flatten().collect());
                    continue;
                }
                let plain: Vec<_> = batch.iter().map(|it| it.event.clone()).collect();
                let mut sent = self.send(&plain).await;
                self.report(&batch, &sent);
                let has_first_attempt = batch.iter().any(|delivery| delivery.attempt == 1);
                self.wait_if_refused(&mut sent, has_first_attempt).await;
                self.wait_if_unreachable().await;
                let mut results = batch.iter().zip(sent).map(|(delivery, sent)| match sent {
                    Ok(_) => DeliveryResult::Done,
                    Err(BrokerError::Retryable(why)) => {
                        events.failed(delivery, FailureClass::Error, why)
                    }
                    Err(BrokerError::Permanent(why)) => events.fatal(delivery, why),
                    Err(_) => DeliveryResult::NotStarted,
                });
                let results =
                    unsent.into_iter().filter_map(|it| it.or_else(|| results.next())).collect();
                events.finish_all(results);
            }
        })
    }
}

/// The result for an event that is not known to come from the topic of the bridge. The group of a bridge keeps reading
/// the topic that an earlier configuration has named. These events must not be sent as events of the present topic.
fn result_if_foreign(
    bridge: &Bridge,
    delivery: &Delivery,
    events: &WorkerEvents,
) -> Option<DeliveryResult> {
    match events.topic_name(delivery.topic) {
        Some(topic) if *topic == *bridge.config.topic => None,
        Some(_) => Some(DeliveryResult::Ignored),
        // A follower can get an event before it knows the name of a new topic.
        None => Some(DeliveryResult::NotStarted),
    }
}

impl<W: Writer> Sender<W> {
    pub(crate) const fn new(bridge: Arc<Bridge>, connection: Arc<Connection<W>>) -> Self {
        let in_flight = InFlight::OnePerKey;
        let backoff = Backoff::new();
        Self {
            bridge,
            connection,
            in_flight,
            backoff,
            is_unreachable: false,
            n_refused: 0,
            refused_backoff: Backoff::new(),
        }
    }

    fn report(&self, batch: &[Delivery], sent: &[Result<Stored, BrokerError>]) {
        let stored =
            batch.iter().zip(sent).filter_map(|(it, sent)| Some((it, sent.as_ref().ok()?)));
        let Some((last, at)) = stored.clone().last() else { return };
        let position = at.position.clone();
        let offset = Some(last.offset.get());
        let status = &self.bridge.status;
        let n_skipped = stored.clone().filter(|(_, stored)| stored.is_skipped).count() as u64;
        status.skipped(n_skipped);
        status.copied(stored.clone().count() as u64 - n_skipped, position, offset, wall_ms());
        let n_repeated = stored.filter(|(_, stored)| stored.is_repeated).count() as u64;
        if n_repeated > 0 {
            status.repeated(n_repeated);
        }
    }

    /// After a batch that could not be sent, waits before the next attempt.
    pub(crate) async fn wait_if_unreachable(&mut self) {
        if self.is_unreachable {
            self.backoff.wait().await;
        }
    }

    /// Slows down while the broker stores nothing, so that the backlog does not fail event by event. One
    /// event of each batch still fails, so that keys that the broker accepts are reached.
    async fn wait_if_refused(
        &mut self,
        sent: &mut [Result<Stored, BrokerError>],
        has_first_attempt: bool,
    ) {
        if sent.iter().any(Result::is_ok) {
            self.n_refused = 0;
            self.refused_backoff = Backoff::new();
            return;
        }
        let mut refused = sent.iter_mut().filter(|it| matches!(it, Err(BrokerError::Retryable(_))));
        // Retries have their own back-off.
        if !has_first_attempt || refused.next().is_none() {
            return;
        }
        self.n_refused = self.n_refused.saturating_add(1);
        if self.n_refused > REFUSED_BATCHES_MAX {
            let returned = BrokerError::Unreachable("the broker refuses all events".to_owned());
            refused.for_each(|sent| *sent = Err(returned.clone()));
        }
        self.refused_backoff.wait().await;
    }

    /// Returns a result for each event.
    pub(crate) async fn send(&mut self, batch: &[Event]) -> Vec<Result<Stored, BrokerError>> {
        let config = &self.bridge.config;
        let message_of = |event: &Event| {
            let mut message = envelope::message_of(&event.as_new(), config, &W::BINDING);
            message.content_hash = match event.check {
                DuplicateCheck::Id => Some(event.type_and_key_hash()),
                check => content_hash(&event.as_new(), check),
            };
            add_extra_headers(&mut message, config);
            message
        };
        let messages = batch.iter().map(message_of).collect();
        self.send_messages(messages).await
    }

    async fn send_messages(&mut self, messages: Vec<Message>) -> Vec<Result<Stored, BrokerError>> {
        let began = Instant::now();
        let in_flight = std::mem::replace(&mut self.in_flight, InFlight::OnePerKey);
        let mut sent = self.attempt(&messages, in_flight).await;
        // The search for a refused event begins at once, because another worker may get the events
        // next. But no event may overtake an event that waits for its retry.
        let has_retry = sent.iter().any(|sent| matches!(sent, Err(BrokerError::Retryable(_))));
        if (in_flight, self.in_flight) == (InFlight::OnePerKey, InFlight::One)
            && !has_retry
            && began.elapsed() < SEARCH_WITHIN
        {
            let is_unsent = |(_, sent): &(_, &mut Result<_, BrokerError>)| {
                sent.as_ref().is_err_and(BrokerError::ends_connection)
            };
            let (unsent, slots): (Vec<_>, Vec<_>) =
                messages.into_iter().zip(&mut sent).filter(is_unsent).unzip();
            self.in_flight = InFlight::OnePerKey;
            let again = self.attempt(&unsent, InFlight::One).await;
            slots.into_iter().zip(again).for_each(|(slot, result)| *slot = result);
        }
        sent
    }

    /// Sends the messages once, and reports how that went.
    async fn attempt(
        &mut self,
        messages: &[Message],
        in_flight: InFlight,
    ) -> Vec<Result<Stored, BrokerError>> {
        let writer = self.connection.writer(&self.bridge).await;
        let mut sent = match &writer {
            Ok(writer) => writer.send_all(messages, in_flight).await,
            Err(error) => vec![Err(error.clone()); messages.len()],
        };
        let errors = || sent.iter().filter_map(|sent| sent.as_ref().err());
        let ending = errors().find(|error| error.ends_connection());
        if let (Ok(writer), Some(error)) = (&writer, ending) {
            self.connection.close(writer, error).await;
        }
        // Other errors of the batch follow from a refusal that has ended the connection.
        let has_culprit = errors().any(|error| matches!(error, BrokerError::Disconnected(_)));
        let unreachable =
            errors().find(|error| matches!(error, BrokerError::Unreachable(_)) && !has_culprit);
        self.is_unreachable = unreachable.is_some();
        if let Some(error) = unreachable {
            let now_ms = wall_ms();
            self.bridge.send_failed_ms.store(now_ms, Ordering::Relaxed);
            self.bridge.status.failed(&error.to_string(), now_ms);
        } else if ending.is_none() {
            self.backoff = Backoff::new();
        }
        if has_culprit {
            self.in_flight = InFlight::One;
        }
        for sent in &mut sent {
            if let Err(BrokerError::Disconnected(error)) = sent
                && in_flight == InFlight::One
            {
                *sent = Err(error.as_ref().clone());
            }
        }
        let is_refusal =
            |error: &BrokerError| !error.ends_connection() && *error != BrokerError::Busy;
        if let Some(Err(refusal)) = sent.iter().find(|sent| sent.as_ref().is_err_and(is_refusal)) {
            self.bridge.status.event_failed(&refusal.to_string(), wall_ms());
        }
        sent
    }

    /// Reports in the status whether events are retried. This is for events that have no group, which would know that.
    #[cfg(any(feature = "nats", feature = "kafka"))]
    pub(crate) fn report_retry(&self, sent: &[Result<Stored, BrokerError>]) {
        let is_retried = |sent: &&Result<_, _>| matches!(sent, Err(BrokerError::Retryable(_)));
        if let Some(Err(error)) = sent.iter().find(is_retried) {
            self.bridge.status.failed(&error.to_string(), wall_ms());
        } else if sent.iter().any(Result::is_ok) {
            self.bridge.status.connected(wall_ms());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use futures_util::future::join_all;
    use tidings_cloudevents::Binding;
    use tidings_config::config::BridgeConfig;
    use tidings_node::testkit::{TestCore, TestOptions};
    use tidings_types::event::NewEvent;
    use tidings_types::id::{ProducerId, Sequence, TopicId};
    use tidings_types::layout::records::{Records, RecordsBuilder};
    use tidings_types::name::TopicName;
    use tokio::time::sleep;

    use super::*;
    use crate::broker::send_by_key;
    use crate::message::TOPIC;

    /// A broker that refuses the events `large` and `retry`, and closes the connection because of the event `bad`.
    /// All that are in flight fail with it, and the client notices that only when its request times out.
    struct Strict {
        is_closed: AtomicBool,
    }

    impl Writer for Strict {
        const BINDING: Binding = Binding::NATS;

        async fn connect(_: &Bridge) -> Result<Self, BrokerError> {
            Ok(Self { is_closed: AtomicBool::new(false) })
        }

        async fn send_all(
            &self,
            messages: &[Message],
            in_flight: InFlight,
        ) -> Vec<Result<Stored, BrokerError>> {
            send_by_key(messages, in_flight, |round| {
                join_all(round.into_iter().map(|it| self.send(it)))
            })
            .await
        }
    }

    impl Strict {
        async fn send(&self, message: &Message) -> Result<Stored, BrokerError> {
            if self.is_closed.load(Ordering::Relaxed) {
                return Err(BrokerError::Unreachable("closed".to_owned()));
            }
            if message.id.as_deref() == Some("large") {
                return Err(BrokerError::Permanent("too large".to_owned()));
            }
            if message.id.as_deref() == Some("retry") {
                return Err(BrokerError::Retryable("not now".to_owned()));
            }
            if message.id.as_deref() == Some("bad") {
                self.is_closed.store(true, Ordering::Relaxed);
                sleep(Duration::from_secs(5)).await;
            }
            tokio::task::yield_now().await;
            if self.is_closed.load(Ordering::Relaxed) {
                Err(BrokerError::Disconnected(Box::new(BrokerError::Permanent("bad".to_owned()))))
            } else {
                Ok(Stored::default())
            }
        }
    }

    /// The key is the id up to a hyphen.
    fn events(ids: &[&str]) -> Vec<Event> {
        let mut builder = RecordsBuilder::with_capacity(0);
        for &id in ids {
            let key = id.split_once('-').map_or(id, |(key, _)| key).as_bytes();
            let headers = b"";
            let payload = b"";
            builder.push(&NewEvent { id, kind: "a.v1", key, time_ms: 0, headers, payload });
        }
        let records = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        let records = Records::parse(records).expect("it was just built");
        records.events().map(|event| event.expect("it is valid")).collect()
    }

    /// A broker that notes the topic and the id of each message.
    struct Recording;

    static RECORDED: Mutex<Vec<String>> = Mutex::const_new(Vec::new());

    impl Writer for Recording {
        const BINDING: Binding = Binding::NATS;

        async fn connect(_: &Bridge) -> Result<Self, BrokerError> {
            Ok(Self)
        }

        async fn send_all(
            &self,
            messages: &[Message],
            _: InFlight,
        ) -> Vec<Result<Stored, BrokerError>> {
            let describe = |it: &Message| {
                format!("{} {}", it.header(TOPIC).unwrap(), it.id.as_deref().unwrap())
            };
            RECORDED.lock().await.extend(messages.iter().map(describe));
            vec![Ok(Stored::default()); messages.len()]
        }
    }

    /// The bridge gets another topic, and its group still reads the first one. All events have one key.
    #[tokio::test(start_paused = true)]
    async fn the_earlier_topic_of_a_bridge_is_not_sent_and_blocks_no_key() {
        let mut disk = Arc::default();
        let mut wall_ms = None;
        for own in ["reviews", "payments"] {
            let config = BridgeConfig { topic: own.to_owned(), ..BridgeConfig::default() };
            let services = vec![spec::<Recording>(Arc::new(Bridge::new("out".to_owned(), config)))];
            let options = TestOptions { disk, wall_ms, services, ..TestOptions::default() };
            let core = TestCore::start(options).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            for (id, topic) in [("review", "reviews"), ("own", own)] {
                let publisher = core.handle.publisher();
                let topic = publisher.topic(&TopicName::new(topic).unwrap()).await.unwrap();
                let event = NewEvent {
                    id,
                    kind: "a.v1",
                    key: b"k",
                    time_ms: 0,
                    headers: b"",
                    payload: b"",
                };
                publisher.publish(topic, &event, DuplicateCheck::Off).await.unwrap();
            }
            sleep(Duration::from_secs(5)).await;
            wall_ms = Some(core.system_wall_ms());
            disk = core.drain().await;
        }
        assert_eq!(*RECORDED.lock().await, ["reviews review", "reviews own", "payments own"]);
    }

    /// An event that the broker refuses must be found, and must not cost the other events an
    /// attempt.
    #[tokio::test(start_paused = true)]
    async fn one_bad_event_fails_alone() {
        let bridge = Arc::new(Bridge::new("mail".to_owned(), BridgeConfig::default()));
        let mut sender = Sender::<Strict>::new(bridge, Connection::new());
        let mut results = async |ids: &[&str]| {
            let sent = sender.send(&events(ids)).await.into_iter();
            sent.map(|sent| match sent {
                Ok(_) => "stored",
                Err(BrokerError::Permanent(_)) => "failed",
                Err(BrokerError::Retryable(_)) => "retried",
                Err(_) => "not started",
            })
            .collect::<Vec<_>>()
        };
        assert_eq!(results(&["a", "bad", "c"]).await, ["stored", "failed", "not started"]);
        assert_eq!(results(&["c"]).await, ["stored"]);
        assert_eq!(results(&["bad", "bad-2"]).await, ["failed", "not started"], "same key");
    }

    /// While the broker refuses everything, a worker must fail few events and not its whole backlog. The
    /// first stored event must end that.
    #[tokio::test(start_paused = true)]
    async fn a_broker_that_refuses_everything_fails_few_events() {
        let bridge = Arc::new(Bridge::new("mail".to_owned(), BridgeConfig::default()));
        let mut sender = Sender::<Strict>::new(bridge, Connection::new());
        let refused = || vec![Err(BrokerError::Retryable("full".to_owned())); 64];
        let mut n_failed_of = async |mut sent: Vec<_>| {
            sender.wait_if_refused(&mut sent, true).await;
            sent.iter().filter(|sent| matches!(sent, Err(BrokerError::Retryable(_)))).count()
        };
        let began = Instant::now();
        let mut n_failed = 0;
        for _ in 0..200 {
            n_failed += n_failed_of(refused()).await;
        }
        assert_eq!(n_failed, 4 * 64 + 196);
        assert!(began.elapsed() > Duration::from_secs(600));
        n_failed_of(vec![Ok(Stored::default())]).await;
        assert_eq!(n_failed_of(refused()).await, 64);
    }

    /// An event that is never accepted becomes a dead letter. Later events of its key are delivered again
    /// after that, so they must be neither refused nor stored now.
    #[tokio::test]
    async fn a_refused_event_holds_back_later_ones() {
        let message = |id: &str| Message {
            id: Some(id.to_owned()),
            key: "order-7".to_owned(),
            ..Message::default()
        };
        let writer = Strict { is_closed: AtomicBool::new(false) };
        let sent = writer.send_all(&["a", "large", "b"].map(message), InFlight::OnePerKey).await;
        let errors: Vec<_> = sent.into_iter().map(Result::err).collect();
        let refused = BrokerError::Permanent("too large".to_owned());
        assert_eq!(errors, [None, Some(refused), Some(BrokerError::HeldBack)]);
    }

    #[tokio::test]
    async fn a_retry_holds_back_only_its_own_key() {
        let message = |(key, id): (&str, &str)| Message {
            id: Some(id.to_owned()),
            key: key.to_owned(),
            ..Message::default()
        };
        let messages =
            [("a", "1"), ("b", "retry"), ("c", "2"), ("b", "3"), ("c", "4")].map(message);
        let writer = Strict { is_closed: AtomicBool::new(false) };
        for in_flight in [InFlight::One, InFlight::OnePerKey] {
            let sent = writer.send_all(&messages, in_flight).await;
            let stored: Vec<_> = sent.iter().map(Result::is_ok).collect();
            assert_eq!(stored, [true, false, true, false, true]);
        }
    }
}
