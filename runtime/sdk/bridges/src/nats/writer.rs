//! Writes events to NATS JetStream, one by one or in batches.
//!
//! The client may send queued messages again after it has connected again. So of each key only one
//! message at a time waits for its confirmation.

use std::error::Error;
use std::sync::Arc;

use async_nats::jetstream::context::PublishErrorKind;
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::{self, Context, ErrorCode};
use async_nats::{HeaderMap, HeaderName, HeaderValue, RequestErrorKind};
use bytes::Bytes;
use tidings_cloudevents::{Binding, percent};
use tidings_config::config::BridgeConfig;
use tidings_types::cell::{Partitioner, partition_key};
use tidings_types::offset::{EventPosition, Offset};
use tokio::sync::Mutex;
use tracing::debug;

use super::connection::{Connection, check_version, connect, is_forbidden, unreachable};
use super::streams::{count_partitions, create_stream, find_stream};
use super::target::Target;
use super::{ID, MARKER};
use crate::broker::{
    Bridge, BrokerError, InFlight, Stored, Writer, check_sendable, send_by_key, send_in_turn,
    send_round_in_turns,
};
use crate::flow::Flow;
use crate::lineage::{CHECKSUM, Wire};
use crate::message::{Message, TOPIC};

/// The header with the id of an atomic batch. The server stores the messages with one batch id once the last message
/// says that it is complete.
const BATCH_ID: &str = "Nats-Batch-Id";
const BATCH_SEQUENCE: &str = "Nats-Batch-Sequence";
const EVENT_ID: &str = "ce-id";
const KEY: &str = "ce-partitionkey";
const BATCH_COMMIT: &str = "Nats-Batch-Commit";
/// The errors for a message that is too large for its stream. A stream can have lower limits than its server.
const TOO_LARGE: [ErrorCode; 2] =
    [ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM, ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM];
/// The bytes that a stream counts for a message besides its subject, its header lines and its
/// payload.
const MESSAGE_FIXED_BYTES: usize = 46;
/// The bytes of a header besides its name and its value: the colon, the space and the end of the line.
const HEADER_FIXED_BYTES: usize = 4;
/// The capacity for the three headers of a batch, which is more than they need.
const BATCH_HEADER_BYTES: usize = 128;

/// A message in the form in which the client publishes it.
struct NatsMessage {
    subject: String,
    headers: HeaderMap,
    payload: Bytes,
}

pub(crate) struct NatsWriter {
    connection: Connection,
    outgoing: Arc<Flow>,
    target: Mutex<Target>,
    /// The prefix of the subjects.
    subject: String,
    is_atomic: bool,
    /// The number of partitions; 0 if the subjects have no partition.
    n_partitions: u16,
}

impl Writer for NatsWriter {
    const BINDING: Binding = Binding::NATS;
    /// More workers than by default, because each has only few messages waiting at the same time: one message for each
    /// key.
    const WORKERS: usize = 8;

    async fn connect(bridge: &Bridge) -> Result<Self, BrokerError> {
        let connection = connect(bridge).await?;
        let Connection { context, incidents, .. } = &connection;
        let BridgeConfig { write, atomic, .. } = &bridge.config;
        let subject = write.clone();
        let is_atomic = *atomic;
        if bridge.config.create
            && context.stream_by_subject(format!("{subject}.none")).await.is_err()
        {
            create_stream(context, &subject, bridge).await.map_err(|it| incidents.explain(it))?;
        }
        let n_partitions = match bridge.n_partitions {
            0 => 0,
            _ => count_partitions(find_stream(context, &subject).await?.cached_info(), &subject),
        };
        if is_atomic {
            check_atomic(context, &subject).await?;
        }
        let target = Mutex::new(Target::new(bridge));
        let too_old = check_version(&context.client().server_info().version).err();
        bridge
            .status
            .set_warning("version", too_old.map(|reason| format!("At {subject}, {reason}.")));
        let outgoing = Arc::clone(&bridge.outgoing);
        Ok(Self { connection, outgoing, target, subject, is_atomic, n_partitions })
    }

    async fn send_all(
        &self,
        messages: &[Message],
        in_flight: InFlight,
    ) -> Vec<Result<Stored, BrokerError>> {
        let Connection { context, incidents, .. } = &self.connection;
        let mut target = self.target.lock().await;
        let bytes_max = match target.check(context, incidents).await {
            Ok(bytes_max) => bytes_max,
            Err(error) => return vec![Err(error); messages.len()],
        };
        incidents.server_error().take();
        if self.is_atomic && messages.len() > 1 {
            let n_bytes = messages.iter().map(Message::n_bytes).sum();
            let sending = Box::pin(self.send_atomic(messages, bytes_max));
            match send_in_turn(&self.outgoing, n_bytes, sending).await {
                Err(BrokerError::Busy) => return vec![Err(BrokerError::Busy); messages.len()],
                Ok(stored) => return stored.into_iter().map(Ok).collect(),
                Err(error @ BrokerError::Unreachable(_)) if incidents.server_error().is_none() => {
                    return vec![Err(error); messages.len()];
                }
                // One of the messages may be stored already, or is not valid. Alone, each gets its
                // own result.
                Err(reason) => debug!(%reason, "batch is refused; sending its events one by one"),
            }
        }
        let send = |message| self.send(message, bytes_max);
        let send_round = |round| send_round_in_turns(&self.outgoing, round, send);
        let sent = send_by_key(messages, in_flight, send_round).await;
        if sent.iter().any(Result::is_err) {
            target.expire();
        }
        sent
    }
}

impl NatsWriter {
    async fn send(
        &self,
        message: &Message,
        bytes_max: Option<usize>,
    ) -> Result<Stored, BrokerError> {
        let Connection { context, incidents, .. } = &self.connection;
        let NatsMessage { subject, headers, payload } = self.encode(message, bytes_max)?;
        let confirmed = match context.publish_with_headers(subject, headers, payload).await {
            Ok(confirmation) => confirmation.await,
            Err(error) => Err(error),
        };
        let error = match confirmed {
            Ok(PublishAck { stream, sequence, duplicate, .. }) => {
                let partition = self.partition_of(message).unwrap_or_default();
                let stored = stored_at(&stream, partition, sequence);
                return Ok(Stored { is_repeated: duplicate, ..stored });
            }
            Err(error) => error,
        };
        if error.kind() == PublishErrorKind::StreamNotFound {
            self.connection.note_no_responders().await;
        }
        let reason = self.in_target(&error);
        let answer = Error::source(&error).and_then(|it| it.downcast_ref::<jetstream::Error>());
        if answer.is_some_and(|it| TOO_LARGE.contains(&it.error_code())) {
            return Err(BrokerError::Permanent(reason));
        }
        Err(match error.kind() {
            PublishErrorKind::MaxPayloadExceeded => BrokerError::Permanent(reason),
            PublishErrorKind::TimedOut
            | PublishErrorKind::BrokenPipe
            | PublishErrorKind::MaxAckPending => match incidents.server_error().clone() {
                Some(reason) => unanswered(reason),
                None => BrokerError::Unreachable(reason),
            },
            // There may be no stream because the server has just started.
            _ => BrokerError::Retryable(reason),
        })
    }

    /// Stores all messages or none.
    async fn send_atomic(
        &self,
        messages: &[Message],
        bytes_max: Option<usize>,
    ) -> Result<Vec<Stored>, BrokerError> {
        let client = self.connection.context.client();
        let batch = client.new_inbox();
        let n_messages = messages.len() as u64;
        let mut reply = None;
        // The stream also stores the headers of the batch.
        let bytes_max = bytes_max.map(|max| max.saturating_sub(BATCH_HEADER_BYTES));
        let encoded = messages.iter().map(|message| self.encode(message, bytes_max));
        for (number, NatsMessage { subject, mut headers, payload }) in
            (1..).zip(encoded.collect::<Result<Vec<_>, _>>()?)
        {
            headers.insert(BATCH_ID, batch.as_str());
            headers.insert(BATCH_SEQUENCE, number.to_string());
            if number < n_messages {
                let sent = client.publish_with_headers(subject, headers, payload).await;
                sent.map_err(|error| BrokerError::Retryable(error.to_string()))?;
            } else {
                headers.insert(BATCH_COMMIT, "1");
                let sent = client.request_with_headers(subject, headers, payload).await;
                reply = Some(sent.map_err(|error| match error.kind() {
                    RequestErrorKind::TimedOut | RequestErrorKind::Other => {
                        unreachable(self.in_target(&error))
                    }
                    _ => BrokerError::Retryable(self.in_target(&error)),
                })?);
            }
        }
        let payload = reply.map(|reply| reply.payload).unwrap_or_default();
        match serde_json::from_slice(&payload).map_err(unreachable)? {
            Response::Ok(PublishAck { stream, sequence, .. }) => {
                let first = (sequence + 1).saturating_sub(n_messages);
                let partitions =
                    messages.iter().map(|message| self.partition_of(message).unwrap_or_default());
                let stored = (first..=sequence).zip(partitions);
                Ok(stored.map(|(at, partition)| stored_at(&stream, partition, at)).collect())
            }
            Response::Err { error } => Err(BrokerError::Retryable(self.in_target(&error))),
        }
    }

    /// Says which stream has failed. A writer knows only its subjects.
    fn in_target(&self, error: &impl Error) -> String {
        format!("the stream for {}.>: {error}", self.subject)
    }

    /// The id by which the server recognizes a repeat of this message. The server drops a message whose id it knows.
    /// The id of an event is only unique together with its topic and its source, and several bridges can write the same
    /// event to one stream. None of the parts has a space.
    fn unique_id(&self, message: &Message) -> String {
        let id = message.id.as_deref().unwrap_or_default();
        let [source, id] = [&message.source, id].map(|part| Self::BINDING.encode(part));
        let topic = message.header(TOPIC).unwrap_or_default();
        let content = message.content_hash.map(|hash| format!(" {hash:x}")).unwrap_or_default();
        format!("{source} {id} {} {topic}{content}", self.subject)
    }

    /// The partition of a message; `None` if the stream has no partitions.
    fn partition_of(&self, message: &Message) -> Option<u32> {
        let id = message.id.as_deref().unwrap_or_default();
        let key = partition_key(message.key.as_bytes(), id);
        (self.n_partitions > 0).then(|| Partitioner::Fnv1a.partition_of(key, self.n_partitions))
    }

    /// Subject, headers and payload of a message. Fails if a stream of `bytes_max` could never hold it: by default,
    /// the server would confirm it, and then delete it together with all other messages.
    fn encode(
        &self,
        message: &Message,
        bytes_max: Option<usize>,
    ) -> Result<NatsMessage, BrokerError> {
        check_sendable(message)?;
        let mut headers = HeaderMap::new();
        let mut n_bytes = MESSAGE_FIXED_BYTES;
        let id = self.unique_id(message);
        let mut subject = self.subject.clone();
        if let Some(partition) = self.partition_of(message) {
            subject.push_str(&format!(".{partition}"));
        }
        let subject = format!("{subject}.{}", subject_of(&message.key));
        let wire = Wire { address: &subject, key: b"", payload: &message.payload };
        let checksum = message.checksum(wire, &id);
        // Otherwise, readers would take the subject for the key.
        let is_binary = || message.header(EVENT_ID).is_some();
        let no_key = (message.key.is_empty() && is_binary()).then_some((KEY, ""));
        // Headers of NATS are instructions, such as to delete all earlier messages. A marker only
        // tells readers of a deletion.
        let is_instruction = |name: &str| {
            name.get(..5).is_some_and(|it| it.eq_ignore_ascii_case("nats-")) && name != MARKER
        };
        let others = message.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let others = others.filter(|(name, _)| !is_instruction(name));
        for (name, value) in
            others.chain([(ID, id.as_str()), (CHECKSUM, checksum.as_str())]).chain(no_key)
        {
            let (Ok(valid_name), Ok(valid_value)) =
                (name.parse::<HeaderName>(), value.parse::<HeaderValue>())
            else {
                return Err(BrokerError::Permanent(format!(
                    "NATS cannot carry the header {name:?}"
                )));
            };
            n_bytes += HEADER_FIXED_BYTES + name.len() + value.len();
            headers.append(valid_name, valid_value);
        }
        n_bytes += subject.len() + message.payload.len();
        if let Some(max) = bytes_max.filter(|max| n_bytes > *max) {
            let reason =
                format!("message of {n_bytes} bytes exceeds the stream's max_bytes of {max}");
            return Err(BrokerError::Permanent(reason));
        }
        Ok(NatsMessage { subject, headers, payload: message.payload.clone() })
    }
}

/// Why a message got no answer, if the server has complained meanwhile.
fn unanswered(server_error: String) -> BrokerError {
    if is_forbidden(&server_error) {
        BrokerError::Retryable(server_error)
    } else if server_error.to_ascii_lowercase().contains("maximum control line exceeded") {
        let reason =
            format!("{server_error}: the key is too long for the server's max_control_line");
        BrokerError::Disconnected(Box::new(BrokerError::Permanent(reason)))
    } else {
        BrokerError::Unreachable(server_error)
    }
}

fn stored_at(stream: &str, partition: u32, sequence: u64) -> Stored {
    let at = EventPosition { partition, offset: Offset::new(sequence) };
    Stored { position: Some(format!("nats:{stream}:{sequence}")), at, ..Stored::default() }
}

/// Checks that the stream of a subject allows atomic batches. Without this check, each batch would be refused, and its
/// events would be sent one by one.
async fn check_atomic(context: &Context, subject: &str) -> Result<(), BrokerError> {
    let name = context.stream_by_subject(format!("{subject}.none")).await;
    let name = name.map_err(|error| unreachable(format!("the stream for {subject}.>: {error}")))?;
    let stream = find_stream(context, &name).await?;
    if stream.cached_info().config.allow_atomic_publish {
        Ok(())
    } else {
        Err(unreachable(format!("stream {name} does not allow atomic batches")))
    }
}

/// The key as the end of a subject. Characters that subjects cannot contain are escaped.
fn subject_of(key: &str) -> String {
    if key.is_empty() {
        return "none".to_owned();
    }
    let has_empty_token = key.split('.').any(str::is_empty);
    let escaped = if has_empty_token {
        &const { percent::ESCAPED.add(b'*').add(b'>').add(b'.') }
    } else {
        &const { percent::ESCAPED.add(b'*').add(b'>') }
    };
    percent::encode(key, escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys are free text, and subjects are not.
    #[test]
    fn every_key_has_a_subject() {
        for (key, subject) in [
            ("user-1", "user-1"),
            ("eu.berlin", "eu.berlin"),
            ("", "none"),
            ("a..b", "a%2E%2Eb"),
            ("> 50 %", "%3E%2050%20%25"),
            ("ü*", "%C3%BC%2A"),
        ] {
            assert_eq!(subject_of(key), subject);
        }
    }
}
