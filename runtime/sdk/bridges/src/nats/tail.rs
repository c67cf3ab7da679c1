//! Reads a stream of NATS from a sequence on, and leaves no position at the server.
//!
//! Its consumer lives in the memory of one server, and gets no acknowledgements. One request brings the messages of up
//! to a minute, so a single message costs only its delivery. The client's own stream of messages hides the heartbeats,
//! which are the only sign that the last messages were lost on their way.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_nats::header::{NATS_LAST_CONSUMER, NATS_LAST_STREAM};
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::{self, Context};
use async_nats::{HeaderName, Message, StatusCode, Subject, Subscriber};
use futures_util::StreamExt;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::connection::{Interruptions, unreachable};
use super::lane::{Allowance, BACKLOG_PULL_TIMEOUT, End, Grant, Lane};
use crate::broker::BrokerError;

const PULL_MESSAGES: usize = 1_000;
const PULL_TIMEOUT: Duration = Duration::from_secs(60);
/// All that one request can bring, with its heartbeats.
const DELIVERIES_MAX: usize = PULL_MESSAGES + 100;
/// The time without a request after which the server deletes the consumer.
const INACTIVE_MAX: Duration = Duration::from_secs(30);
/// The heartbeats that may be missing before the reader gives up.
const SILENT_HEARTBEATS_MAX: u32 = 2;

/// How long the other servers of a cluster may need to learn of a new consumer, and the pause between requests meanwhile.
const KNOWN_WITHIN: Duration = Duration::from_secs(1);
const UNKNOWN_PAUSE: Duration = Duration::from_millis(20);

/// Which messages to read.
pub(super) struct Start<'a> {
    pub(super) stream: &'a str,
    /// Empty for all subjects. With several filters, the server's work for each message would grow with the number of
    /// subjects.
    pub(super) filter: String,
    pub(super) sequence: u64,
    /// How often the server says that it has nothing to send.
    pub(super) heartbeat: Duration,
    /// The way of the messages.
    pub(super) lane: Arc<Lane>,
}

pub(super) enum Delivery {
    Message(Box<Delivered>),
    /// All wanted messages below this sequence were delivered.
    Passed(u64),
}

pub(super) struct Delivered {
    pub(super) message: Message,
    pub(super) sequence: u64,
    /// When the server has stored it, in milliseconds since 1970.
    pub(super) time_ms: u64,
    /// The number of later messages for this reader.
    pub(super) n_pending: u64,
}

pub(super) struct Tail {
    deliveries: mpsc::Receiver<Result<Delivery, BrokerError>>,
    /// The number of messages that were waiting when it was opened.
    pub(super) n_pending_at_start: u64,
    _puller: JoinSet<()>,
}

/// Makes the requests of a [`Tail`]. It is a task, so that its turn on the link ends even while nobody reads the tail.
struct Puller {
    context: Context,
    interruptions: Interruptions,
    inbox: Subject,
    subscriber: Subscriber,
    pull_subject: Subject,
    pull_messages: usize,
    allowance: Allowance,
    /// The consumer sequence of the last message.
    n_delivered: u64,
    first_sequence: u64,
    heartbeat: Duration,
    deliveries: mpsc::Sender<Result<Delivery, BrokerError>>,
}

impl Tail {
    /// `interruptions` must have begun before the caller has chosen the start.
    pub(super) async fn open(
        interruptions: Interruptions,
        start: Start<'_>,
    ) -> Result<Self, BrokerError> {
        let Start { stream, filter, sequence, heartbeat, lane } = start;
        let client = lane.context.client();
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
        // In a cluster, the server of another connection might not know the consumer yet.
        let created = Box::pin(lane.context.create_consumer_on_stream(config, stream)).await;
        let consumer: PullConsumer = created.map_err(unreachable)?;
        let info = consumer.cached_info();
        let (sender, deliveries) = mpsc::channel(DELIVERIES_MAX);
        let mut puller = Puller {
            context: lane.context.clone(),
            interruptions,
            inbox,
            subscriber,
            pull_subject: format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{}", info.name).into(),
            // The server can have a limit for requests. Zero means no limit.
            pull_messages: match usize::try_from(info.config.max_batch) {
                Ok(limit @ 1..) => PULL_MESSAGES.min(limit),
                _ => PULL_MESSAGES,
            },
            allowance: Allowance::new(lane),
            n_delivered: 0,
            first_sequence: sequence,
            heartbeat,
            deliveries: sender,
        };
        let mut task = JoinSet::new();
        task.spawn(async move {
            let Err(error) = puller.run().await;
            puller.deliver(Err(error)).await;
        });
        Ok(Self { deliveries, n_pending_at_start: info.num_pending, _puller: task })
    }

    /// Waits for the next message or heartbeat. Dropping the future loses none. The messages that have arrived come
    /// before the error of a broken connection.
    pub(super) async fn next(&mut self) -> Result<Delivery, BrokerError> {
        self.deliveries.recv().await.unwrap_or_else(|| Err(unreachable("the reader has ended")))
    }
}

impl Puller {
    async fn run(&mut self) -> Result<Infallible, BrokerError> {
        let created = Instant::now();
        loop {
            // Only one request's messages are in memory.
            drop(self.deliveries.reserve_many(DELIVERIES_MAX).await.map_err(unreachable)?);
            let mut grant = self.allowance.grant(usize::MAX).await;
            self.ask(&grant).await?;
            let end = loop {
                let message = self.receive().await?;
                // A publisher can give its message any status, but only stored messages come with a reply subject.
                if message.reply.is_some() {
                    let n_bytes = message.length;
                    let n_pending = self.take_message(message).await?;
                    // Only a request that has used exactly its bytes ends without a status.
                    if grant.take(n_bytes, n_pending, usize::MAX) {
                        break End::Filled;
                    }
                } else if message.status == Some(StatusCode::NO_RESPONDERS)
                    && created.elapsed() < KNOWN_WITHIN
                {
                    sleep(UNKNOWN_PAUSE).await;
                    self.ask(&grant).await?;
                } else if let Some(end) = self.take_status(&message).await? {
                    break end;
                }
            };
            self.allowance.end(grant, end);
        }
    }

    async fn ask(&self, grant: &Grant) -> Result<(), BrokerError> {
        let (expires, heartbeat) = if grant.is_for_backlog() {
            (BACKLOG_PULL_TIMEOUT, Duration::ZERO)
        } else {
            (PULL_TIMEOUT, self.heartbeat)
        };
        let request = json!({
            "batch": self.pull_messages,
            "max_bytes": grant.n_bytes,
            "expires": expires.as_nanos() as u64,
            "idle_heartbeat": heartbeat.as_nanos() as u64,
        });
        let client = self.context.client();
        let subject = self.pull_subject.clone();
        let sent =
            client.publish_with_reply(subject, self.inbox.clone(), request.to_string().into());
        sent.await.map_err(unreachable)
    }

    async fn receive(&mut self) -> Result<Message, BrokerError> {
        let silent_max = self.heartbeat * SILENT_HEARTBEATS_MAX + self.heartbeat / 2;
        tokio::select! {
            biased;
            message = timeout(silent_max, self.subscriber.next()) => {
                let message = message.map_err(|_| unreachable("the consumer's server is silent"))?;
                message.ok_or_else(|| unreachable("the subscription has ended"))
            }
            error = self.interruptions.next() => Err(error),
        }
    }

    async fn deliver(&self, delivery: Result<Delivery, BrokerError>) {
        // Without its tail, this task is about to be aborted.
        let _ = self.deliveries.send(delivery).await;
    }

    /// Returns the number of later messages.
    async fn take_message(&mut self, message: Message) -> Result<u64, BrokerError> {
        let message = jetstream::Message { message, context: self.context.clone() };
        let info = message.info().map_err(unreachable)?;
        self.n_delivered += 1;
        self.check_delivered(info.consumer_sequence)?;
        let sequence = info.stream_sequence;
        let n_pending = info.pending;
        let time_ms = u64::try_from(info.published.unix_timestamp_nanos() / 1_000_000);
        let time_ms = time_ms.unwrap_or_default();
        // A replica that is behind can begin too early.
        if sequence >= self.first_sequence {
            let delivered = Delivered { message: message.message, sequence, time_ms, n_pending };
            self.deliver(Ok(Delivery::Message(Box::new(delivered)))).await;
        }
        Ok(n_pending)
    }

    /// Returns `None` if the request goes on.
    async fn take_status(&self, message: &Message) -> Result<Option<End>, BrokerError> {
        let description = message.description.as_deref().unwrap_or_default();
        let number = |name: HeaderName| -> Option<u64> {
            message.headers.as_ref()?.get(name)?.as_str().parse().ok()
        };
        match (message.status.unwrap_or(StatusCode::OK), description) {
            (StatusCode::IDLE_HEARTBEAT, _) => {
                number(NATS_LAST_CONSUMER).map_or(Ok(()), |it| self.check_delivered(it))?;
                if let Some(last) = number(NATS_LAST_STREAM) {
                    self.deliver(Ok(Delivery::Passed(last + 1))).await;
                }
                Ok(None)
            }
            (StatusCode::REQUEST_TERMINATED, "Message Size Exceeds MaxBytes") => {
                Ok(Some(End::Exceeded))
            }
            (StatusCode::REQUEST_TERMINATED, "Batch Completed") => Ok(Some(End::Filled)),
            (StatusCode::TIMEOUT, _) => Ok(Some(End::Expired)),
            (StatusCode::NO_RESPONDERS, _) => Err(unreachable("the consumer is gone")),
            (status, _) => {
                Err(unreachable(format!("the consumer has ended: {status} {description}")))
            }
        }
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
