//! NATS JetStream.
//!
//! All nodes share one durable consumer, and the server gives its messages only to the reader that
//! it has pinned. Messages sent to the previous reader are sent again only after a reset: consumer
//! sequences then start at 1. Messages that were on their way before are ignored, and a gap in the
//! sequences means that the client has dropped some.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::message::Info;
use async_nats::jetstream::stream::RetentionPolicy;
use async_nats::jetstream::{self, stream};
use async_nats::{HeaderMap, HeaderValue};
use bytes::Bytes;
use tidings_actors::status::bridge::BridgeStatus;
use tidings_cloudevents::Binding;
use tidings_types::offset::EventPosition;
use tokio::task::unconstrained;
use tokio::time::timeout;
use tracing::debug;

use crate::broker::{Bridge, BrokerError, Reader, Resume};
use crate::lineage::{Lineage, Wire};
use crate::message::Message;
use crate::source_offsets::Extent;

mod channels;

mod connection;

mod consumer;

mod ingress;

mod lane;

mod partitions;

mod positions;

mod pulls;

mod settings;

mod streams;

mod tail;

mod target;

mod unreadable;

mod writer;

pub(crate) use channels::NatsBroker;
use connection::{Connection, connect_for_reading, unreachable};
use consumer::{Source, find_consumer};
pub(crate) use ingress::NatsIngress;
use positions::extent_of;
use pulls::Pulls;
use streams::{create_stream, stream_error, stream_of};
pub(crate) use writer::NatsWriter;

/// The header by which the server recognizes duplicates.
const ID: &str = "Nats-Msg-Id";
/// Identifies the pinned reader. It changes when another reader is pinned.
const PIN: &str = "Nats-Pin-Id";
/// The header by which a message asks the server to publish a copy of it later, once or repeatedly.
const SCHEDULE: &str = "Nats-Schedule";
/// The header of such a copy that says when the next copy is due, or `purge` if this is the only copy.
const SCHEDULE_NEXT: &str = "Nats-Schedule-Next";
/// The header of an empty message that the server has written, because it has deleted the last message of the subject.
const MARKER: &str = "Nats-Marker-Reason";
/// The name of the group to which all readers of a consumer belong.
const PRIORITY_GROUP: &str = "tidings";
/// The time without a request after which a reader loses its pin.
const PIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a reader checks which reader is pinned. The server does not announce that the pinned
/// reader has crashed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Longest time of a request, which also renews the pin.
const PULL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the server waits for an acknowledgement. Messages without an acknowledgement are redelivered only after a
/// reset. So this is far longer than a handler lets an event wait by default.
const ACK_WAIT: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The most messages that are read and not yet acknowledged. After a crash, at most this many are read twice.
const UNACKED_MAX: usize = 10_000;
const PULL_MESSAGES: usize = 2_000;
const BATCH_MESSAGES: usize = 1_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Acknowledges a message.
#[derive(Debug)]
pub(crate) enum Receipt {
    /// Delivered by the consumer. The receipt keeps nothing else of the message, because thousands of receipts can wait
    /// for long.
    Read { reply: String, stream_sequence: u64, consumer_sequence: u64 },
    /// Read by its sequence in the stream, without the consumer.
    Sequence(u64),
}

pub(crate) struct NatsReader {
    connection: Connection,
    stream: stream::Stream,
    /// The bridge's setting `subjects`.
    wanted_subjects: Vec<String>,
    consumer: PullConsumer,
    /// The next messages, if the client cannot read them.
    unreadable: Vec<(Message, u64)>,
    /// The number of interruptions of the connection when this reader started.
    n_interruptions: u32,
    pulls: Pulls,
    /// The pin that this reader had last.
    pin: Option<String>,
    /// A pin in the current batch that the server has taken away. Saves a request for each message.
    lost_pin: Option<String>,
    /// Until when no other reader can be pinned, by the clock of this process.
    pinned_until: Option<Instant>,
    /// Consumer sequence of the last message; 0 after a reset.
    last: u64,
    /// The sequence up to which messages may have been copied already, by this reader or by the previous reader.
    delivered: u64,
    /// See [`Bridge::last_read`].
    last_read: Arc<AtomicU64>,
    /// The stream sequence that the next message has unless some were deleted; `None` if that is not known.
    expected: Option<u64>,
    /// Messages that the stream has deleted before this reader got them.
    n_missed: u64,
    status: Arc<BridgeStatus>,
    /// The last acknowledged message when this reader was idle, if later messages were not
    /// acknowledged, and [`Pulls::n_expired`] at that time.
    idle_floor: Option<(u64, u64)>,
    /// Whether the last check found no pinned reader, and messages that were not acknowledged.
    was_orphaned: bool,
    /// How long the server waits for requests of the pinned reader.
    pin_timeout: Duration,
    /// Whether messages are acknowledged in any order, and some of them late.
    is_out_of_order: bool,
    /// Readers that wait for messages, including this reader.
    n_waiting: usize,
    /// Whether its position is in the log, where source offsets also notice deleted messages.
    has_source_offsets: bool,
}

impl Reader for NatsReader {
    const BINDING: Binding = Binding::NATS;
    const HAS_ORDERED_TIMES: bool = true;
    const HOLD_TIME: Duration = PIN_TIMEOUT;
    type Receipt = Receipt;

    async fn connect(
        bridge: &Bridge,
        resume: Option<Resume<'_>>,
        has_failed: bool,
    ) -> Result<Self, BrokerError> {
        let source = Source {
            stream: bridge.config.read.clone(),
            // Names of consumers have no dots.
            consumer: bridge.consumer().replace('.', "_"),
            subjects: None,
            starts_at_end: false,
            inactive_max: Duration::ZERO,
            pin_timeout: PIN_TIMEOUT,
            is_out_of_order: false,
            unacked_max: UNACKED_MAX,
        };
        let connection = connect_for_reading(bridge).await?;
        let opening = Self::open(bridge, connection.clone(), source, resume, has_failed);
        let stream = stream_of(&bridge.config.read);
        opening.await.map_err(|error| stream_error(&stream, connection.incidents.explain(error)))
    }

    fn keeps_messages(&self) -> bool {
        self.stream.cached_info().config.retention == RetentionPolicy::Limits
    }

    async fn read(&mut self) -> Result<Vec<(Message, Receipt)>, BrokerError> {
        self.read_now().await.map_err(|error| self.explain(error))
    }

    async fn extents(&mut self) -> Result<Vec<Extent>, BrokerError> {
        self.find_extent().await.map(|extent| vec![extent]).map_err(|error| self.explain(error))
    }

    async fn acknowledge(&mut self, stored: Vec<Receipt>) -> Result<(), BrokerError> {
        self.send_acks(stored).await.map_err(|error| self.explain(error))
    }
}

impl NatsReader {
    async fn open(
        bridge: &Bridge,
        connection: Connection,
        source: Source,
        resume: Option<Resume<'_>>,
        has_failed: bool,
    ) -> Result<Self, BrokerError> {
        let Connection { context, incidents, .. } = &connection;
        let n_interruptions = incidents.n_interruptions();
        if bridge.config.create {
            create_stream(context, &bridge.config.read, bridge).await?;
        }
        let (stream, mut consumer) = find_consumer(context, &source).await?;
        let has_source_offsets = resume.is_some();
        let floor = match resume {
            Some(it) => {
                positions::resume(context, &stream, &mut consumer, it.source_offsets).await?
            }
            None => consumer.cached_info().ack_floor.stream_sequence,
        };
        let found = consumer.cached_info();
        let threshold = found.config.inactive_threshold;
        let wanted = source.inactive_max;
        let warning = settings::inactivity_warning(&source.stream, threshold, wanted);
        bridge.status.set_warning("inactive_threshold", warning.filter(|_| !has_source_offsets));
        bridge.status.set_warning("replicas", settings::replicas_warning(stream.cached_info()));
        let warning =
            settings::subjects_warning(&stream.cached_info().config, &bridge.config.subjects);
        bridge.status.set_warning("subjects", warning);
        let unreadable = if has_failed {
            unreadable::read_unreadable(context, &source, floor).await?
        } else {
            Vec::new()
        };
        // A higher sequence is from another stream that had the same name.
        let last_read = bridge.last_read.load(Ordering::Relaxed);
        let delivered =
            if last_read <= stream.cached_info().state.last_sequence { last_read } else { 0 };
        let pulls = Pulls::open(&connection, &consumer).await?;
        bridge.status.repeated(0);
        Ok(Self {
            connection,
            stream,
            wanted_subjects: bridge.config.subjects.clone(),
            consumer,
            unreadable,
            n_interruptions,
            pulls,
            pin: None,
            lost_pin: None,
            pinned_until: None,
            last: 0,
            delivered,
            last_read: Arc::clone(&bridge.last_read),
            expected: None,
            n_missed: 0,
            status: Arc::clone(&bridge.status),
            idle_floor: None,
            was_orphaned: false,
            pin_timeout: source.pin_timeout,
            is_out_of_order: source.is_out_of_order,
            n_waiting: 0,
            has_source_offsets,
        })
    }

    /// The next messages. There may be none for a moment.
    async fn read_now(&mut self) -> Result<Vec<(Message, Receipt)>, BrokerError> {
        // For example, this user may read but not acknowledge.
        if let Some(reason) = self.connection.incidents.server_error().take() {
            return Err(unreachable(reason));
        }
        if !self.unreadable.is_empty() {
            let read = mem::take(&mut self.unreadable).into_iter();
            return Ok(read.map(|(message, at)| (message, Receipt::Sequence(at))).collect());
        }
        // Tokio's cooperative budget would end each batch after 128 messages, and each batch costs an fsync.
        let Ok(batch) = timeout(CHECK_INTERVAL, unconstrained(self.pulls.next())).await else {
            return self.check_idle().await.map(|()| Vec::new());
        };
        self.idle_floor = None;
        self.lost_pin = None;
        let mut read = Vec::new();
        let mut n_pending = 0;
        let mut last_sequence = 0;
        for message in batch? {
            let info = message.info().map_err(unreachable)?;
            if self.is_next(&message, &info).await? {
                n_pending = info.pending;
                last_sequence = info.stream_sequence;
                self.count_missed(last_sequence);
                let read_message = to_message(&message, &info, self.delivered);
                let receipt = Receipt::Read {
                    reply: message.reply.as_ref().map(ToString::to_string).unwrap_or_default(),
                    stream_sequence: info.stream_sequence,
                    consumer_sequence: info.consumer_sequence,
                };
                read.push((read_message, receipt));
            }
        }
        if read.is_empty() {
            return Ok(read);
        }
        let retention = self.stream.cached_info().config.retention;
        if retention != RetentionPolicy::Limits && read.iter().any(|(it, _)| it.is_instruction) {
            // Schedules can be allowed at any time.
            settings::check_source(&self.stream.info().await.map_err(unreachable)?.config)?;
        }
        // A process that was suspended must not store the messages that another process has read in
        // the meantime.
        let is_late = |until: Instant| until < Instant::now() + self.hold_time() / 2;
        if self.pinned_until.is_none_or(is_late) {
            self.check_pin().await?;
        }
        if self.pinned_until.is_none() {
            return Ok(Vec::new());
        }
        self.status.set_lag(Some(n_pending));
        self.delivered = self.delivered.max(last_sequence);
        self.last_read.store(self.delivered, Ordering::Relaxed);
        Ok(read)
    }

    /// Nothing is being stored now. If messages stay unacknowledged although none is on its way, they or their
    /// acknowledgements were lost with a connection.
    async fn check_idle(&mut self) -> Result<(), BrokerError> {
        self.check_connection()?;
        let Some(floor) = self.check_pin().await? else { return Ok(()) };
        let n_expired = self.pulls.n_expired();
        match self.idle_floor {
            Some((before, n_before)) if before == floor => {
                if n_expired > n_before {
                    self.idle_floor = None;
                    self.reset().await?;
                }
            }
            _ => self.idle_floor = Some((floor, n_expired)),
        }
        Ok(())
    }

    async fn find_extent(&mut self) -> Result<Extent, BrokerError> {
        let created = self.stream.cached_info().created;
        let info = self.stream.info().await.map_err(unreachable)?;
        if info.created != created {
            return Err(unreachable("the stream has changed"));
        }
        self.status.set_warning("replicas", settings::replicas_warning(info));
        self.status.set_warning(
            "subjects",
            settings::subjects_warning(&info.config, &self.wanted_subjects),
        );
        let extent = extent_of(info);
        // A server that has restarted may have lost messages. The next connection checks that.
        self.check_connection()?;
        Ok(extent)
    }

    async fn send_acks(&mut self, stored: Vec<Receipt>) -> Result<(), BrokerError> {
        let client = self.connection.context.client();
        let mut skipped = Vec::new();
        let n_stored = stored.len();
        for (number, receipt) in (1..).zip(stored) {
            match receipt {
                // The server applies acks in the background, in order. The partition must not be
                // handed over before that, or the next owner would repeat these events.
                Receipt::Read { reply, .. } if self.is_out_of_order && number == n_stored => {
                    let request = client.request(reply, Bytes::new());
                    let confirmed = timeout(REQUEST_TIMEOUT, request).await;
                    confirmed.map_err(unreachable)?.map_err(unreachable)?;
                }
                Receipt::Read { reply, .. } => {
                    client.publish(reply, Bytes::new()).await.map_err(unreachable)?;
                }
                Receipt::Sequence(sequence) => skipped.push(sequence),
            }
        }
        let Some(last) = skipped.iter().max() else { return Ok(()) };
        self.remove_from_work_queue(&skipped).await?;
        self.reset_to(Some(last + 1)).await
    }

    /// Adds the name of the stream and the server's last complaint to an error.
    fn explain(&self, error: BrokerError) -> BrokerError {
        let stream = &self.stream.cached_info().config.name;
        stream_error(stream, self.connection.incidents.explain(error))
    }

    fn check_connection(&self) -> Result<(), BrokerError> {
        let n_interruptions = self.connection.incidents.n_interruptions();
        if n_interruptions != self.n_interruptions {
            return Err(unreachable("the connection was interrupted"));
        }
        Ok(())
    }

    /// Warns if the stream has deleted the messages right before this message.
    fn count_missed(&mut self, sequence: u64) {
        let Some(expected) = &mut self.expected else { return };
        let n_missed = sequence.saturating_sub(mem::replace(expected, sequence + 1));
        if n_missed > 0 {
            self.n_missed += n_missed;
            let warning = format!(
                "The stream {} deleted {} messages before the bridge could read them, the last one at \
                 sequence {}. See its max_age, max_msgs and max_bytes.",
                self.stream.cached_info().config.name,
                self.n_missed,
                sequence - 1,
            );
            self.status.lost(warning);
        }
    }

    /// Deletes these messages if the stream is a work queue. A work queue deletes a message when it is acknowledged,
    /// but not when a reset skips it.
    async fn remove_from_work_queue(&self, sequences: &[u64]) -> Result<(), BrokerError> {
        let stream::Config { name, retention, deny_delete, .. } = &self.stream.cached_info().config;
        if *retention != RetentionPolicy::WorkQueue {
            return Ok(());
        }
        if *deny_delete {
            let warning = format!(
                "The work queue {name} has deny_delete. So a message with unreadable headers stays in it, \
                 and so do the messages that were read together with that one."
            );
            self.status.set_warning("deny_delete", Some(warning));
            return Ok(());
        }
        for sequence in sequences {
            self.stream.delete_message(*sequence).await.map_err(unreachable)?;
        }
        Ok(())
    }

    /// Whether this message follows the last message. Everything else is redelivered after a reset.
    async fn is_next(
        &mut self,
        message: &jetstream::Message,
        info: &Info<'_>,
    ) -> Result<bool, BrokerError> {
        // A message that was copied from another stream can have an older one, too.
        let headers = message.headers.as_ref();
        let pin = headers.and_then(|headers| headers.get_last(PIN)).map(HeaderValue::as_str);
        let sequence = info.consumer_sequence;
        if pin.is_some() && pin == self.lost_pin.as_deref() {
            return Ok(false);
        }
        if pin != self.pin.as_deref() {
            debug!(consumer = self.name(), old = ?self.pin, new = ?pin, "pinned");
            self.delivered = self.delivered.max(info.stream_sequence - 1);
            self.pin = pin.map(str::to_owned);
            self.reset_if_pinned().await?;
        } else if sequence == self.last + 1 {
            self.last = sequence;
            return Ok(true);
        } else if self.last > 0 {
            debug!(consumer = self.name(), sequence, last = self.last, "messages are missing");
            self.reset_if_pinned().await?;
        }
        Ok(false)
    }

    fn name(&self) -> &str {
        &self.consumer.cached_info().name
    }

    /// How long the server keeps the pin at least, after it has said that there is a pin: the last
    /// request may have ended right before.
    fn hold_time(&self) -> Duration {
        self.pin_timeout.saturating_sub(PULL_TIMEOUT)
    }

    /// Resets the consumer if this reader is still pinned. Messages can be older than a suspension of this process. A
    /// reset would then make the new owner repeat its events.
    async fn reset_if_pinned(&mut self) -> Result<(), BrokerError> {
        self.check_pin().await?;
        if self.pinned_until.is_some() { self.reset().await } else { Ok(()) }
    }

    async fn reset(&mut self) -> Result<(), BrokerError> {
        self.reset_to(None).await
    }

    /// Continues at a stream sequence; `None`: at the first message that is not acknowledged.
    async fn reset_to(&mut self, sequence: Option<u64>) -> Result<(), BrokerError> {
        self.last = 0;
        let info = self.consumer.reset(sequence).await.map_err(unreachable)?.info;
        let floor = info.ack_floor.stream_sequence;
        let reads_all = info.config.filter_subject.is_empty();
        let is_known =
            floor > 0 && reads_all && settings::has_no_gaps(&self.stream.cached_info().config);
        self.expected = (is_known && !self.has_source_offsets).then_some(floor + 1);
        Ok(())
    }

    /// Extends the time for which this reader is pinned, or learns that it is not. If it is, and
    /// messages that it should have acknowledged are not, returns the last message before them.
    async fn check_pin(&mut self) -> Result<Option<u64>, BrokerError> {
        let mut asked = Instant::now();
        let mut info = self.consumer.get_info().await.map_err(unreachable)?;
        // This process may have been suspended after the server replied.
        if asked.elapsed() >= self.hold_time() {
            asked = Instant::now();
            info = self.consumer.get_info().await.map_err(unreachable)?;
        }
        if info.paused {
            let reason = format!("consumer {} is paused at the server", info.name);
            return Err(unreachable(reason));
        }
        self.n_waiting = info.num_waiting;
        let pinned = info.priority_groups.into_iter().find_map(|group| group.pinned_client_id);
        let is_pinned = pinned.is_some() && pinned == self.pin;
        self.pinned_until = is_pinned.then(|| asked + self.hold_time());
        if !is_pinned {
            self.lost_pin = self.pin.take();
        }
        let is_responsible = is_pinned || pinned.is_none();
        self.status.set_lag(is_responsible.then_some(info.num_pending));
        // The pinned reader has crashed after it had received all messages, so no new message would
        // pin another reader. If a new message comes, the server pins a reader by itself, and a
        // reset would repeat the messages that this reader has.
        let is_orphaned = pinned.is_none() && info.num_ack_pending > 0;
        if mem::replace(&mut self.was_orphaned, is_orphaned) && is_orphaned {
            self.delivered = self.delivered.max(info.delivered.stream_sequence);
            debug!(consumer = self.name(), "no reader is pinned");
            self.reset().await?;
        }
        let has_pending = if self.is_out_of_order {
            // Received messages can stay unacknowledged for long. But messages are pending if they
            // were delivered and have not arrived.
            info.delivered.consumer_sequence > self.last
        } else {
            info.num_ack_pending > 0
        };
        Ok((is_pinned && has_pending).then_some(info.ack_floor.stream_sequence))
    }
}

/// Converts a message of the client. Messages up to `delivered` are repeated.
fn to_message(message: &jetstream::Message, info: &Info<'_>, delivered: u64) -> Message {
    let time_ms = info.published.unix_timestamp_nanos() / 1_000_000;
    let message = new_message(
        info.stream,
        info.stream_sequence,
        &message.subject,
        u64::try_from(time_ms).unwrap_or_default(),
        headers_of(message),
        message.payload.clone(),
    );
    Message { is_repeated: info.stream_sequence <= delivered, ..message }
}

fn headers_of(message: &async_nats::Message) -> Vec<(String, String)> {
    let own = message.headers.iter().flat_map(HeaderMap::iter);
    let headers = own.flat_map(|(name, values)| {
        values.iter().map(|value| (name.to_string(), value.to_string()))
    });
    headers.collect()
}

fn new_message(
    stream: &str,
    sequence: u64,
    subject: &str,
    time_ms: u64,
    mut headers: Vec<(String, String)>,
    payload: Bytes,
) -> Message {
    let find = |name| headers.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str());
    let id = find(ID).map(str::to_owned);
    let is_instruction = find(SCHEDULE).is_some_and(|when| !when.is_empty());
    // Each firing of a repeating schedule has the same headers, but is an event of its own.
    let is_id_shared = find(SCHEDULE_NEXT).is_some_and(|next| next != "purge");
    headers.retain(|(name, _)| !name.starts_with("Nats-") || name == MARKER);
    // The client has the names in any order. The values of one name keep their order.
    headers.sort_by(|(left, _), (right, _)| left.cmp(right));
    Message {
        position: format!("nats:{stream}:{sequence}"),
        at: EventPosition::new(0, sequence),
        id,
        is_id_shared,
        lineage: Lineage::of(&headers, Wire { address: subject, key: b"", payload: &payload }),
        key: subject.to_owned(),
        time_ms,
        headers,
        payload,
        is_instruction,
        ..Message::default()
    }
}
