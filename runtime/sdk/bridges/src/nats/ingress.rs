//! Reads some partitions of an ingress topic on NATS, whose subjects are `TOPIC.PARTITION.KEY`.
//!
//! Each partition has its own [`Tail`] and its own source offset. Its offsets are sequences of the whole stream, so they have
//! gaps. Heartbeats tell how far a partition has no messages, or the deletion of those gaps would look like a loss.
//! A partition without a backlog gets each message at once, so only one with a backlog can lose any.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::jetstream::Context;
use async_nats::jetstream::stream::{RetentionPolicy, Stream};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream, ReadyChunks, SelectAll, select_all};
use serde_json::json;
use tidings_actors::status::bridge::BridgeStatus;
use tidings_cloudevents::{Binding, percent};
use tokio::task::unconstrained;

use super::connection::{Connection, Interruptions, connect_for_reading, unreachable};
use super::positions::extent_of;
use super::settings::replicas_warning;
use super::streams::{count_partitions, create_stream, stream_error, stream_of, subjects_of};
use super::tail::{Delivered, Delivery, Start, Tail};
use super::unreadable::get;
use super::{BATCH_MESSAGES, REQUEST_TIMEOUT, headers_of, new_message};
use crate::broker::{Bridge, BrokerError, Reader, Resume};
use crate::message::Message;
use crate::source_offsets::{Extent, SourceOffsets};

const HEARTBEAT: Duration = Duration::from_secs(5);
/// The time between two reads from which on messages may have waited for the reader, as if it had a backlog.
const ABSENCE_MIN: Duration = HEARTBEAT.saturating_mul(2);
/// How often a reader without a backlog checks the stream.
const EXTENT_INTERVAL: Duration = Duration::from_secs(10);
/// The most unreadable messages of a partition that one connection passes.
const UNREADABLE_MAX: usize = 100;

/// What the tails bring, each with its partition.
type Deliveries = SelectAll<BoxStream<'static, (u16, Result<Delivery, BrokerError>)>>;

pub(crate) struct NatsIngress {
    connection: Connection,
    stream: Stream,
    /// The start of the subjects.
    topic: String,
    status: Arc<BridgeStatus>,
    deliveries: ReadyChunks<Deliveries>,
    partitions: BTreeMap<u16, Progress>,
    /// The end of the stream when the reader was connected.
    first_end: u64,
    /// The messages of the first read, which the client cannot parse.
    unreadable: Option<Vec<Message>>,
    /// The failure that has followed the messages of the last read.
    failure: Option<BrokerError>,
    extent_found: Instant,
    last_read: Instant,
    /// The sequence below which the last extents have passed all partitions, until the status shows it.
    all_passed: Option<u64>,
}

/// How far a partition is read.
struct Progress {
    n_pending: u64,
    /// The sequence below which all its messages were read, as far as the server has said so.
    passed: u64,
    /// See [`Extent::followed_below`].
    followed_below: u64,
    /// Whether it has had a backlog since its last extent, of which the stream may have deleted a part.
    was_behind: bool,
}

impl Progress {
    /// Notes that the server has no further message below a sequence.
    fn pass(&mut self, sequence: u64) {
        self.passed = self.passed.max(sequence);
        if !self.was_behind {
            self.followed_below = self.followed_below.max(sequence);
        }
    }

    fn set_pending(&mut self, n_pending: u64) {
        self.n_pending = n_pending;
        self.was_behind |= n_pending > 0;
    }

    /// The extent of the partition in a stream. Deletions only count after a backlog.
    fn take_extent(&mut self, partition: u16, whole: Extent) -> Extent {
        let was_behind = mem::replace(&mut self.was_behind, self.n_pending > 0);
        Extent {
            partition: partition.into(),
            oldest: if was_behind { whole.oldest } else { 0 },
            end: self.passed,
            is_drained: true,
            followed_below: self.followed_below,
            ..whole
        }
    }
}

/// A partition that is ready to be read.
struct Opened {
    partition: u16,
    unreadable: Vec<Message>,
    tail: Tail,
}

impl Reader for NatsIngress {
    const BINDING: Binding = Binding::NATS;
    const HAS_ORDERED_TIMES: bool = true;
    const HOLD_TIME: Duration = REQUEST_TIMEOUT;
    type Receipt = ();

    async fn connect(
        bridge: &Bridge,
        resume: Option<Resume<'_>>,
        has_failed: bool,
    ) -> Result<Self, BrokerError> {
        let Resume { source_offsets, partitions } =
            resume.expect("an ingress topic has source offsets");
        let partitions = partitions.expect("an ingress topic reads chosen partitions");
        let connection = Box::pin(connect_for_reading(bridge)).await?;
        let incidents = Arc::clone(&connection.incidents);
        let opened = Self::open(bridge, connection, partitions, source_offsets, has_failed).await;
        opened.map_err(|error| {
            stream_error(&stream_of(&bridge.config.read), incidents.explain(error))
        })
    }

    fn keeps_messages(&self) -> bool {
        true
    }

    async fn read(&mut self) -> Result<Vec<(Message, ())>, BrokerError> {
        // The last extents are committed by now.
        if let Some(sequence) = self.all_passed.take() {
            self.status.set_note(&format!("It needs no message below the sequence {sequence}."));
        }
        let messages = match self.unreadable.take() {
            Some(unreadable) => unreadable,
            None => self.next_messages().await.map_err(|error| self.explain(error))?,
        };
        self.status.set_lag(Some(self.n_pending() + messages.len() as u64));
        Ok(messages.into_iter().map(|message| (message, ())).collect())
    }

    async fn extents(&mut self) -> Result<Vec<Extent>, BrokerError> {
        let was_behind = self.partitions.values().any(|progress| progress.was_behind);
        let mut whole = Extent::default();
        if was_behind || self.extent_found.elapsed() >= EXTENT_INTERVAL {
            whole = self.find_extent().await.map_err(|error| self.explain(error))?;
        }
        self.all_passed = self.partitions.values().map(|progress| progress.passed).min();
        let partitions = self.partitions.iter_mut();
        Ok(partitions.map(|(&partition, it)| it.take_extent(partition, whole)).collect())
    }

    async fn acknowledge(&mut self, _: Vec<()>) -> Result<(), BrokerError> {
        self.status.set_lag(Some(self.n_pending()));
        Ok(())
    }
}

impl NatsIngress {
    async fn open(
        bridge: &Bridge,
        connection: Connection,
        partitions: &[u16],
        source_offsets: &mut SourceOffsets,
        has_failed: bool,
    ) -> Result<Self, BrokerError> {
        let context = &connection.context;
        let interruptions = connection.incidents.interruptions();
        let topic = &bridge.config.read;
        let stream = Box::pin(create_stream(context, topic, bridge)).await?;
        check_stream(bridge, &stream)?;
        let whole = extent_of(stream.cached_info());
        check_histories(context, topic, partitions, source_offsets).await?;
        let mut opening = Vec::new();
        for &partition in partitions {
            let next = source_offsets.resume(Extent { partition: partition.into(), ..whole }, None);
            opening.push(open_partition(
                &connection,
                interruptions.clone(),
                topic,
                partition,
                next,
                has_failed,
            ));
        }
        let mut progress = BTreeMap::new();
        let mut all_unreadable = Vec::new();
        let mut tails = Vec::new();
        for Opened { partition, unreadable, tail } in try_join_all(opening).await? {
            let n_pending = tail.n_pending_at_start;
            let passed = if n_pending == 0 { whole.end } else { 0 };
            progress.insert(
                partition,
                Progress { n_pending, passed, followed_below: 0, was_behind: true },
            );
            all_unreadable.extend(unreadable);
            let next =
                move |mut tail: Tail| async move { Some(((partition, tail.next().await), tail)) };
            tails.push(stream::unfold(tail, next).boxed());
        }
        bridge.status.repeated(0);
        Ok(Self {
            connection,
            stream,
            topic: topic.clone(),
            status: Arc::clone(&bridge.status),
            deliveries: select_all(tails).ready_chunks(BATCH_MESSAGES),
            partitions: progress,
            first_end: whole.end,
            unreadable: Some(all_unreadable),
            failure: None,
            extent_found: Instant::now(),
            last_read: Instant::now(),
            all_passed: None,
        })
    }

    /// The messages that have arrived count even if the connection has broken. So an unreadable message, which breaks
    /// it, is the first message of its partition for the next reader.
    async fn next_messages(&mut self) -> Result<Vec<Message>, BrokerError> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        // Tokio's cooperative budget would end each batch after 128 messages, and each batch costs an fsync.
        let deliveries = unconstrained(self.deliveries.next()).await;
        if mem::replace(&mut self.last_read, Instant::now()).elapsed() >= ABSENCE_MIN {
            self.partitions.values_mut().for_each(|progress| progress.was_behind = true);
        }
        let name = stream_of(&self.topic);
        let mut messages = Vec::new();
        for (partition, delivery) in deliveries.expect("a tail never ends") {
            let progress = self.partitions.get_mut(&partition).expect("each tail has one");
            match delivery {
                Ok(Delivery::Message(delivered)) => {
                    let Delivered { message, sequence, time_ms, n_pending } = *delivered;
                    if !progress.was_behind {
                        progress.pass(sequence);
                    }
                    progress.set_pending(n_pending);
                    if n_pending == 0 {
                        progress.pass(self.first_end);
                    }
                    let headers = headers_of(&message);
                    let async_nats::Message { subject, payload, .. } = message;
                    let message = new_message(&name, sequence, &subject, time_ms, headers, payload);
                    messages.push(in_partition(message, &self.topic, partition));
                }
                Ok(Delivery::Passed(sequence)) => progress.pass(sequence),
                Err(error) => _ = self.failure.get_or_insert(error),
            }
        }
        Ok(messages)
    }

    async fn find_extent(&mut self) -> Result<Extent, BrokerError> {
        let created = self.stream.cached_info().created;
        let info = self.stream.info().await.map_err(unreachable)?;
        if info.created != created {
            return Err(unreachable("the stream has changed"));
        }
        self.status.set_warning("replicas", replicas_warning(info));
        self.extent_found = Instant::now();
        Ok(extent_of(info))
    }

    fn n_pending(&self) -> u64 {
        self.partitions.values().map(|progress| progress.n_pending).sum()
    }

    fn explain(&self, error: BrokerError) -> BrokerError {
        stream_error(&stream_of(&self.topic), self.connection.incidents.explain(error))
    }
}

/// Fails if the stream does not have the partitions of the cells, or would delete messages that a cell needs again.
fn check_stream(bridge: &Bridge, stream: &Stream) -> Result<(), BrokerError> {
    let topic = &bridge.config.read;
    let info = stream.cached_info();
    bridge.check_partitions(count_partitions(info, topic).into()).map_err(|error| {
        let [first, last] = [0, bridge.n_partitions - 1].map(|it| subjects_of(topic, it));
        unreachable(format!("{error}. The stream must have exactly the subjects {first} to {last}"))
    })?;
    if info.config.retention != RetentionPolicy::Limits {
        return Err(unreachable(
            "it deletes messages by their readers, but an ingress topic needs the retention \"limits\"",
        ));
    }
    Ok(())
}

/// Rewinds each source offset whose last message the stream has replaced.
async fn check_histories(
    context: &Context,
    topic: &str,
    partitions: &[u16],
    source_offsets: &mut SourceOffsets,
) -> Result<(), BrokerError> {
    let stream = stream_of(topic);
    let mut known = Vec::new();
    let mut requests = Vec::new();
    for &partition in partitions {
        if let Some(sequence) = source_offsets.last_offset(partition.into()) {
            known.push(partition);
            requests.push(get(context, &stream, json!({ "seq": sequence })));
        }
    }
    for (partition, found) in known.into_iter().zip(try_join_all(requests).await?) {
        if let Some((last, _)) = found {
            source_offsets.check_history(&in_partition(last, topic, partition));
        }
    }
    Ok(())
}

/// After a failure, it first passes the messages that [the client cannot parse](super::unreadable).
async fn open_partition(
    connection: &Connection,
    interruptions: Interruptions,
    topic: &str,
    partition: u16,
    mut sequence: u64,
    has_failed: bool,
) -> Result<Opened, BrokerError> {
    let stream = stream_of(topic);
    let filter = subjects_of(topic, partition);
    let mut unreadable = Vec::new();
    while has_failed && unreadable.len() < UNREADABLE_MAX {
        let request = json!({ "seq": sequence, "next_by_subj": filter });
        let found = get(&connection.context, &stream, request).await?;
        let Some((message, at)) = found.filter(|(message, _)| message.error.is_some()) else {
            break;
        };
        unreadable.push(in_partition(message, topic, partition));
        sequence = at + 1;
    }
    let lane = Arc::clone(&connection.bulk);
    let start = Start { stream: &stream, filter, sequence, heartbeat: HEARTBEAT, lane };
    Ok(Opened { partition, unreadable, tail: Tail::open(interruptions, start).await? })
}

/// Gives a message its partition, and the key from the end of its subject.
fn in_partition(mut message: Message, topic: &str, partition: u16) -> Message {
    message.at.partition = partition.into();
    let rest = message.key.get(topic.len() + 1..).and_then(|rest| rest.split_once('.'));
    message.key = match rest {
        None | Some((_, "none")) => String::new(),
        Some((_, key)) => percent::decode(key).unwrap_or_else(|| key.to_owned()),
    };
    message
}
