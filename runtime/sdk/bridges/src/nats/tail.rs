//! Reads a stream of NATS from a sequence on, and leaves no position at the server.
//!
//! Its consumer lives in the memory of one server, and gets no acknowledgements. One request brings the messages of up
//! to a minute, so a single message costs only its delivery. The client's own stream of messages hides the heartbeats,
//! which are the only sign that the last messages were lost on their way.

use std::pin::Pin;
use std::time::Duration;

use async_nats::header::{NATS_LAST_CONSUMER, NATS_LAST_STREAM};
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::{self, Context};
use async_nats::{Client, HeaderName, StatusCode, Subject, Subscriber};
use futures_util::StreamExt;
use serde_json::json;
use tokio::time::{Instant, Sleep, sleep};

use super::connection::unreachable;
use crate::broker::BrokerError;

const PULL_MESSAGES: i64 = 1_000;
/// The bytes that one request asks for, unless the next message is larger.
const PULL_BYTES: usize = 2 << 20;
const PULL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time without a request after which the server deletes the consumer.
const INACTIVE_MAX: Duration = Duration::from_secs(30);
/// The heartbeats that may be missing before the reader gives up.
const SILENT_HEARTBEATS_MAX: u32 = 2;

/// Which messages to read.
pub(super) struct Start<'a> {
    pub(super) stream: &'a str,
    /// Empty for all subjects. With several filters, the server's work for each message would grow with the number of
    /// subjects.
    pub(super) filter: String,
    pub(super) sequence: u64,
    /// How often the server says that it has nothing to send.
    pub(super) heartbeat: Duration,
}

pub(super) enum Delivery {
    Message(Box<Delivered>),
    /// All wanted messages below this sequence were delivered.
    Passed(u64),
}

pub(super) struct Delivered {
    pub(super) message: async_nats::Message,
    pub(super) sequence: u64,
    /// When the server has stored it, in milliseconds since 1970.
    pub(super) time_ms: u64,
    /// The number of later messages for this reader.
    pub(super) n_pending: u64,
}

pub(super) struct Tail {
    context: Context,
    client: Client,
    inbox: Subject,
    subscriber: Subscriber,
    pull_subject: Subject,
    pull_messages: i64,
    pull_bytes: usize,
    /// The bytes that the open request can still bring; 0 if no request is open.
    n_bytes_asked: usize,
    /// The consumer sequence of the last message.
    n_delivered: u64,
    first_sequence: u64,
    /// The number of messages that were waiting when it was opened.
    pub(super) n_pending_at_start: u64,
    heartbeat: Duration,
    silence: Pin<Box<Sleep>>,
}

impl Tail {
    pub(super) async fn open(context: &Context, start: Start<'_>) -> Result<Self, BrokerError> {
        let Start { stream, filter, sequence, heartbeat } = start;
        let client = context.client();
        let inbox = Subject::from(client.new_inbox());
        let subscriber = client.subscribe(inbox.clone()).await.map_err(unreachable)?;
        let config = pull::Config {
            deliver_policy: DeliverPolicy::ByStartSequence { start_sequence: sequence },
            filter_subject: filter,
            ack_policy: AckPolicy::None,
            inactive_threshold: INACTIVE_MAX,
            memory_storage: true,
            num_replicas: 1,
            ..pull::Config::default()
        };
        let created = Box::pin(context.create_consumer_on_stream(config, stream)).await;
        let consumer: PullConsumer = created.map_err(unreachable)?;
        let info = consumer.cached_info();
        Ok(Self {
            context: context.clone(),
            client,
            inbox,
            subscriber,
            pull_subject: format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{}", info.name).into(),
            // The server can have a limit for requests. Zero means no limit.
            pull_messages: match info.config.max_batch {
                limit @ 1.. => PULL_MESSAGES.min(limit),
                _ => PULL_MESSAGES,
            },
            pull_bytes: PULL_BYTES,
            n_bytes_asked: 0,
            n_delivered: 0,
            first_sequence: sequence,
            n_pending_at_start: info.num_pending,
            heartbeat,
            silence: Box::pin(sleep(Duration::ZERO)),
        })
    }

    /// Waits for the next message or heartbeat. Dropping the future loses none.
    pub(super) async fn next(&mut self) -> Result<Delivery, BrokerError> {
        loop {
            if self.n_bytes_asked == 0 {
                self.pull().await?;
            }
            let message = tokio::select! {
                biased;
                message = self.subscriber.next() => message,
                () = &mut self.silence => return Err(unreachable("the consumer's server is silent")),
            };
            let message = message.ok_or_else(|| unreachable("the subscription has ended"))?;
            self.expect_heartbeat();
            // A publisher can give its message any status, but only stored messages come with a reply subject.
            let delivery = match message.reply {
                Some(_) => self.take_message(message)?,
                None => self.take_status(&message)?,
            };
            if let Some(delivery) = delivery {
                return Ok(delivery);
            }
        }
    }

    async fn pull(&mut self) -> Result<(), BrokerError> {
        let request = json!({
            "batch": self.pull_messages,
            "max_bytes": self.pull_bytes,
            "expires": PULL_TIMEOUT.as_nanos() as u64,
            "idle_heartbeat": self.heartbeat.as_nanos() as u64,
        });
        let subject = self.pull_subject.clone();
        let payload = request.to_string().into();
        let sent = self.client.publish_with_reply(subject, self.inbox.clone(), payload).await;
        sent.map_err(unreachable)?;
        self.n_bytes_asked = self.pull_bytes;
        self.expect_heartbeat();
        Ok(())
    }

    fn expect_heartbeat(&mut self) {
        let silent_max = self.heartbeat * SILENT_HEARTBEATS_MAX + self.heartbeat / 2;
        self.silence.as_mut().reset(Instant::now() + silent_max);
    }

    fn take_message(
        &mut self,
        message: async_nats::Message,
    ) -> Result<Option<Delivery>, BrokerError> {
        // The server ends a request without a word if its messages have exactly the bytes that it has asked for.
        self.n_bytes_asked = self.n_bytes_asked.saturating_sub(message.length);
        let message = jetstream::Message { message, context: self.context.clone() };
        let info = message.info().map_err(unreachable)?;
        self.n_delivered += 1;
        self.check_delivered(info.consumer_sequence)?;
        let sequence = info.stream_sequence;
        let n_pending = info.pending;
        let time_ms = u64::try_from(info.published.unix_timestamp_nanos() / 1_000_000);
        let time_ms = time_ms.unwrap_or_default();
        let delivered = Delivered { message: message.message, sequence, time_ms, n_pending };
        // A replica that is behind can begin too early.
        Ok((sequence >= self.first_sequence).then(|| Delivery::Message(Box::new(delivered))))
    }

    fn take_status(
        &mut self,
        message: &async_nats::Message,
    ) -> Result<Option<Delivery>, BrokerError> {
        let description = message.description.as_deref().unwrap_or_default();
        let number = |name: HeaderName| -> Option<u64> {
            message.headers.as_ref()?.get(name)?.as_str().parse().ok()
        };
        match (message.status.unwrap_or(StatusCode::OK), description) {
            (StatusCode::IDLE_HEARTBEAT, _) => {
                number(NATS_LAST_CONSUMER).map_or(Ok(()), |it| self.check_delivered(it))?;
                return Ok(number(NATS_LAST_STREAM).map(|last| Delivery::Passed(last + 1)));
            }
            (StatusCode::REQUEST_TERMINATED, "Message Size Exceeds MaxBytes") => {
                if self.n_bytes_asked == self.pull_bytes {
                    self.pull_bytes *= 2;
                }
            }
            (StatusCode::TIMEOUT, _) | (StatusCode::REQUEST_TERMINATED, "Batch Completed") => {}
            (StatusCode::NO_RESPONDERS, _) => return Err(unreachable("the consumer is gone")),
            (status, _) => {
                return Err(unreachable(format!("the consumer has ended: {status} {description}")));
            }
        }
        self.n_bytes_asked = 0;
        Ok(None)
    }

    /// Fails if the server has sent another number of messages than have arrived.
    fn check_delivered(&self, n_sent: u64) -> Result<(), BrokerError> {
        if n_sent == self.n_delivered {
            Ok(())
        } else {
            Err(unreachable("messages were lost on their way from the server"))
        }
    }
}
