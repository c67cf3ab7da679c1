//! Writes events to a topic of Kafka.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::future_producer::{Delivery, DeliveryFuture};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer, PurgeConfig};
use tidings_cloudevents::Binding;
use tidings_config::mapping::KeyFormat;
use tidings_types::offset::{EventPosition, Offset};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::record::Record;
use super::topic::{find_fault, prepare};
use super::{PRODUCER, REQUEST_TIMEOUT, Reports, client_config, unreachable};
use crate::backoff::wall_ms;
use crate::broker::{
    Bridge, BrokerError, InFlight, Stored, Writer, by_key, check_sendable, in_batch_order,
    send_by_key, send_in_turn,
};
use crate::flow::Flow;
use crate::lineage::CHECKSUM;
use crate::message::Message;

const SEND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long messages wait for their confirmation before operators are told why, and how often that is repeated.
const DELAY_REPORT_INTERVAL: Duration = Duration::from_secs(4);
const UNCONFIRMED: &str = "no confirmation";
/// Settings for a producer that sends one message at a time. It needs no sequence numbers, and so
/// it outlives a refusal.
const ALONE: [(&str, &str); 3] =
    [("enable.idempotence", "false"), ("enable.gapless.guarantee", "false"), ("linger.ms", "0")];

pub(crate) struct KafkaWriter {
    /// The client; `None` only while the writer is dropped.
    producer: Option<FutureProducer<Reports>>,
    /// Whether a new client is needed, which sends the messages that this client has not sent.
    has_failed: AtomicBool,
    config: ClientConfig,
    outgoing: Arc<Flow>,
    needs_small_batches: Arc<AtomicBool>,
    reports: Reports,
    topic: String,
    key_format: KeyFormat,
    /// The topic's `min.insync.replicas`, if it is known.
    in_sync_min: Option<usize>,
    /// Why messages wait for their confirmation, as far as that was found out.
    delay: Mutex<Option<String>>,
    /// Held by the one worker that finds that out.
    reporter: Mutex<()>,
}

impl Writer for KafkaWriter {
    const BINDING: Binding = Binding::KAFKA;
    /// Many workers, because a request takes long, but can have thousands of events.
    const WORKERS: usize = 32;
    const IS_SHARED: bool = true;

    async fn connect(bridge: &Bridge) -> Result<Self, BrokerError> {
        let topic = bridge.config.write.clone();
        let settings = prepare(bridge, &topic).await?;
        let reports = Reports::new(bridge, None);
        let mut config = client_config(&bridge.config.connection, &PRODUCER);
        let needs_small_batches = Arc::clone(&bridge.needs_small_batches);
        if needs_small_batches.load(Ordering::Relaxed) {
            match settings.batch_bytes_max() {
                Some(n_bytes) => config.set("batch.size", n_bytes),
                None => {
                    warn!(
                        topic,
                        "the broker does not tell max.message.bytes; each event gets a request of its own"
                    );
                    config.set("batch.num.messages", "1")
                }
            };
        }
        let mut writer =
            Self::new(config, reports, topic, bridge.config.key_format, needs_small_batches)?;
        writer.in_sync_min = settings.in_sync_min();
        writer.outgoing = Arc::clone(&bridge.outgoing);
        Ok(writer)
    }

    /// Sends the messages of each key in order. Kafka keeps the order by sequence numbers, but checks them only once it
    /// has stored a message of this producer in the partition. So the first message of each key is confirmed before the
    /// rest are sent.
    async fn send_all(
        &self,
        messages: &[Message],
        in_flight: InFlight,
    ) -> Vec<Result<Stored, BrokerError>> {
        if in_flight == InFlight::One {
            return self.send_alone(messages).await;
        }
        let sending = async {
            let sending = join_all(by_key(messages).map(|of_key| self.send_key(of_key)));
            tokio::select! {
                biased;
                sent = sending => Ok(in_batch_order(sent.concat())),
                never = self.report_delay() => match never {},
            }
        };
        let n_bytes = messages.iter().map(Message::n_bytes).sum();
        let sent = send_in_turn(&self.outgoing, n_bytes, sending).await;
        let sent = sent.unwrap_or_else(|busy| vec![Err(busy); messages.len()]);
        if sent.iter().all(Result::is_ok) {
            // The errors that the client reported earlier no longer apply.
            self.reports.last_error().clear();
        }
        sent
    }
}

impl KafkaWriter {
    fn new(
        config: ClientConfig,
        reports: Reports,
        topic: String,
        key_format: KeyFormat,
        needs_small_batches: Arc<AtomicBool>,
    ) -> Result<Self, BrokerError> {
        let producer = Some(config.create_with_context(reports.clone()).map_err(unreachable)?);
        Ok(Self {
            producer,
            has_failed: AtomicBool::new(false),
            config,
            outgoing: Arc::default(),
            needs_small_batches,
            reports,
            topic,
            key_format,
            in_sync_min: None,
            delay: Mutex::default(),
            reporter: Mutex::default(),
        })
    }

    /// Shows why messages wait. The client retries without a word while a partition has no leader, or too few replicas.
    async fn report_delay(&self) -> Infallible {
        sleep(DELAY_REPORT_INTERVAL).await;
        let _turn = self.reporter.lock().await;
        loop {
            let reason = self.find_delay().await;
            self.reports.status.failed(&reason, wall_ms());
            *self.delay.lock().await = Some(reason);
            sleep(DELAY_REPORT_INTERVAL).await;
        }
    }

    async fn find_delay(&self) -> String {
        if self.reports.is_throttled() {
            return format!("{UNCONFIRMED}: Kafka delays the bridge because of a quota");
        }
        let producer = self.producer().clone();
        let topic = self.topic.clone();
        let in_sync_min = self.in_sync_min;
        let ask = move || {
            let metadata = producer.client().fetch_metadata(Some(&topic), REQUEST_TIMEOUT);
            metadata.map(|metadata| find_fault(&metadata, in_sync_min))
        };
        match spawn_blocking(ask).await {
            Ok(Ok(Some(fault))) => format!("{UNCONFIRMED}: {fault}"),
            Ok(Ok(None)) => self.reports.explain(format!(
                "{UNCONFIRMED}: check that the brokers of {} answer, and that a majority of Kafka's controllers \
                 are running",
                self.topic
            )),
            Ok(Err(_)) | Err(_) => self.reports.explain(format!("{UNCONFIRMED}: no broker answers")),
        }
    }

    /// Sends the messages one at a time. The broker refuses whole requests, and this producer fills them with the
    /// messages of all workers. So another producer finds out which of these messages the broker means.
    async fn send_alone(&self, messages: &[Message]) -> Vec<Result<Stored, BrokerError>> {
        let mut config = self.config.clone();
        for (name, value) in ALONE {
            config.set(name, value);
        }
        let alone = match Self::new(
            config,
            self.reports.clone(),
            self.topic.clone(),
            self.key_format,
            Arc::default(),
        ) {
            Ok(alone) => alone,
            Err(error) => return vec![Err(error); messages.len()],
        };
        let alone = &alone;
        let send = |message| async move { alone.delivered(alone.enqueue(message)?).await };
        send_by_key(messages, InFlight::One, |round| join_all(round.into_iter().map(send))).await
    }

    fn producer(&self) -> &FutureProducer<Reports> {
        self.producer.as_ref().expect("it is not dropped yet")
    }

    async fn send_key(
        &self,
        of_key: Vec<(usize, &Message)>,
    ) -> Vec<(usize, Result<Stored, BrokerError>)> {
        let Some((&(idx, first), rest)) = of_key.split_first() else { return Vec::new() };
        let first = self.confirmed(self.enqueue(first)).await;
        let mut refusal = first.as_ref().err().map(BrokerError::of_later_messages);
        let send = |&(idx, message)| {
            let enqueued = refusal.clone().map_or_else(|| self.enqueue(message), Err);
            refusal = enqueued.as_ref().err().map(BrokerError::of_later_messages);
            async move { (idx, self.confirmed(enqueued).await) }
        };
        let mut sent = join_all(rest.iter().map(send)).await;
        sent.push((idx, first));
        sent
    }

    fn enqueue(&self, message: &Message) -> Result<DeliveryFuture, BrokerError> {
        if self.has_failed.load(Ordering::Relaxed) {
            return Err(BrokerError::NotSent);
        }
        check_sendable(message)?;
        let record = Record::of(message, self.key_format).map_err(BrokerError::Permanent)?;
        let checksum = message.checksum(record.wire(&self.topic), "");
        let Record { key, payload, time_ms, mut headers } = record;
        headers.push((CHECKSUM.to_owned(), Some(checksum.into_bytes())));
        let headers = headers.iter().fold(OwnedHeaders::new(), |headers, (name, value)| {
            headers.insert(Header { key: name, value: value.as_deref() })
        });
        let record = FutureRecord {
            topic: &self.topic,
            partition: None,
            payload: payload.as_deref(),
            key: key.as_deref(),
            timestamp: time_ms,
            headers: Some(headers),
        };
        self.producer().send_result(record).map_err(|(error, _)| self.end(self.classify(&error)))
    }

    /// The result of a message that may have shared its request with other messages.
    async fn confirmed(
        &self,
        enqueued: Result<DeliveryFuture, BrokerError>,
    ) -> Result<Stored, BrokerError> {
        self.delivered(enqueued?).await.map_err(|error| match error {
            BrokerError::Permanent(_) => self.end(BrokerError::Disconnected(Box::new(error))),
            _ => self.end(error),
        })
    }

    async fn delivered(&self, enqueued: DeliveryFuture) -> Result<Stored, BrokerError> {
        match timeout(SEND_TIMEOUT, enqueued).await {
            Ok(Ok(Ok(Delivery { partition, offset, .. }))) => {
                let position = Some(format!("kafka:{}:{partition}:{offset}", self.topic));
                let partition = partition.unsigned_abs();
                let offset = offset.unsigned_abs();
                let at = EventPosition { partition, offset: Offset::new(offset) };
                Ok(Stored { position, at, ..Stored::default() })
            }
            Ok(Ok(Err((error, _)))) => {
                if error.rdkafka_error_code() == Some(Code::MessageSizeTooLarge) {
                    // Perhaps only the whole request was too large.
                    self.needs_small_batches.store(true, Ordering::Relaxed);
                }
                Err(self.classify(&error))
            }
            Ok(Err(_)) | Err(_) => {
                let reason = self.delay.lock().await.clone();
                Err(BrokerError::Unreachable(
                    reason.unwrap_or_else(|| self.reports.explain(UNCONFIRMED)),
                ))
            }
        }
    }

    /// Classifies an error for a message that is alone in its request.
    fn classify(&self, error: &KafkaError) -> BrokerError {
        let reason = error.to_string();
        match error.rdkafka_error_code() {
            Some(
                Code::MessageSizeTooLarge
                | Code::InvalidMessageSize
                | Code::MessageBatchTooLarge
                | Code::InvalidTimestamp,
            ) => BrokerError::Permanent(reason),
            // Older brokers call it a corrupt message.
            Some(Code::InvalidRecord | Code::InvalidDifferentRecord | Code::InvalidMessage) => {
                BrokerError::Permanent(format!(
                    "{reason}; if the topic is compacted, events need a key"
                ))
            }
            Some(
                Code::UnknownTopic
                | Code::UnknownTopicOrPartition
                | Code::UnknownPartition
                | Code::InvalidTopic
                | Code::TopicAuthorizationFailed
                | Code::PolicyViolation,
            ) => BrokerError::Retryable(self.reports.describe(error)),
            // After other errors, such as fatal errors, only a new producer can continue.
            _ => BrokerError::Unreachable(match self.producer().client().fatal_error() {
                Some((code, _)) => self.reports.describe(&KafkaError::MessageProduction(code)),
                None => self.reports.explain(reason),
            }),
        }
    }

    /// Drops the queued messages if a new client is needed: the new client sends these events
    /// again.
    fn end(&self, error: BrokerError) -> BrokerError {
        if !error.ends_connection() {
            return error;
        }
        if !self.has_failed.swap(true, Ordering::Relaxed) {
            self.producer().purge(PurgeConfig::default().queue().inflight().non_blocking());
        } else if matches!(error, BrokerError::Unreachable(_)) {
            // The first error has the reason.
            return BrokerError::NotSent;
        }
        error
    }
}

impl Drop for KafkaWriter {
    /// Drops the client on a thread of its own. The client waits for its threads, which must not stop the caller's.
    fn drop(&mut self) {
        let producer = self.producer.take();
        // Without a new thread, the producer is dropped here.
        let _ = thread::Builder::new().name("bridge end".to_owned()).spawn(move || drop(producer));
    }
}
