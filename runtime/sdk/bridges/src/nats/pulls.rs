//! Pulls the messages of a pinned consumer, with one request at a time.
//!
//! The client's own stream of messages asks for a fixed amount, and renews the pin only after half of that has arrived.
//! One request at a time also lets the server's count of waiting requests stand for the number of readers.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::{HeaderValue, Message, StatusCode, Subject, Subscriber, jetstream};
use futures_util::{FutureExt, StreamExt};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::connection::{Connection, unreachable};
use super::lane::{Allowance, BACKLOG_PULL_TIMEOUT, End, Grant};
use super::{BATCH_MESSAGES, PIN, PRIORITY_GROUP, PULL_MESSAGES, PULL_TIMEOUT};
use crate::broker::BrokerError;

/// The time after which a request has ended at the server, although its messages may still be on their way.
const RENEW_AFTER: Duration = PULL_TIMEOUT.saturating_add(Duration::from_millis(100));
/// The silence after which a request counts as lost, as when the consumer's server has died.
const LOST_AFTER: Duration = PULL_TIMEOUT.saturating_add(Duration::from_secs(5));

pub(super) struct Pulls {
    connection: Connection,
    subject: Subject,
    /// The statuses of a request come to this subject with the request's number appended.
    inbox: String,
    subscriber: Subscriber,
    allowance: Allowance,
    /// Waits for the next request's turn. It is a task, so that those behind it need not wait while nobody polls this.
    turn: JoinSet<Grant>,
    /// The limits of the server for one request.
    messages_max: usize,
    bytes_max: usize,
    pin: Option<String>,
    renew_at: Instant,
    n_requests: u64,
    request: Option<Request>,
    /// Whether nothing has arrived since a request was lost.
    is_silent: bool,
    /// The requests that have ended because the server had nothing more to send.
    n_expired: u64,
    arrived: Vec<jetstream::Message>,
}

/// The open request, and what it can still bring.
struct Request {
    reply: String,
    grant: Grant,
    lost_at: Instant,
}

/// The bytes of a request that a message has used. The server counts them before it adds the pin, and ends a request
/// without a status if they reach exactly its limit.
fn charged_bytes(message: &Message) -> usize {
    let Some(headers) = &message.headers else { return message.length };
    let Some(pin) = headers.get_last(PIN) else { return message.length };
    let pin_bytes = PIN.len() + ": \r\n".len() + pin.as_str().len();
    let frame_bytes = if headers.len() == 1 { "NATS/1.0\r\n\r\n".len() } else { 0 };
    message.length.saturating_sub(pin_bytes + frame_bytes)
}

impl Pulls {
    pub(super) async fn open(
        connection: &Connection,
        consumer: &PullConsumer,
    ) -> Result<Self, BrokerError> {
        let info = consumer.cached_info();
        let client = connection.bulk.context.client();
        let inbox = client.new_inbox();
        let subscriber = client.subscribe(format!("{inbox}.*")).await.map_err(unreachable)?;
        // Zero means no limit.
        let limit = |limit: i64| match usize::try_from(limit) {
            Ok(limit @ 1..) => limit,
            _ => usize::MAX,
        };
        Ok(Self {
            connection: connection.clone(),
            subject: format!("$JS.API.CONSUMER.MSG.NEXT.{}.{}", info.stream_name, info.name).into(),
            inbox,
            subscriber,
            allowance: Allowance::new(Arc::clone(&connection.bulk)),
            turn: JoinSet::new(),
            messages_max: limit(info.config.max_batch).min(PULL_MESSAGES),
            bytes_max: limit(info.config.max_bytes),
            pin: None,
            renew_at: Instant::now(),
            n_requests: 0,
            request: None,
            is_silent: false,
            n_expired: 0,
            arrived: Vec::new(),
        })
    }

    /// Once this has grown, all messages that the server had sent before have arrived.
    pub(super) const fn n_expired(&self) -> u64 {
        self.n_expired
    }

    /// Waits for a message, and returns all that have arrived. Dropping the future loses none.
    pub(super) async fn next(&mut self) -> Result<Vec<jetstream::Message>, BrokerError> {
        loop {
            while self.request.is_some()
                && self.arrived.len() < BATCH_MESSAGES
                && let Some(message) = self.subscriber.next().now_or_never()
            {
                self.take(message).await?;
            }
            // Before the batch is stored, so that the link is busy meanwhile.
            self.keep_asking().await?;
            if !self.arrived.is_empty() {
                return Ok(mem::take(&mut self.arrived));
            }
            tokio::select! {
                biased;
                message = self.subscriber.next() => self.take(message).await?,
                Some(grant) = self.turn.join_next() => self.ask(grant.map_err(unreachable)?).await?,
                () = sleep_until(self.renew_at) => {}
            }
        }
    }

    /// Sends a request if none is open and its turn has come, or else renews the pin if that is due.
    async fn keep_asking(&mut self) -> Result<(), BrokerError> {
        let now = Instant::now();
        if let Some(lost) = self.request.take_if(|request| request.lost_at <= now) {
            self.allowance.end(lost.grant, End::Expired);
            // This socket's server may be cut off from the consumer, while the other socket's server still reaches it.
            if self.is_silent {
                self.connection.note_no_responders().await;
                return Err(unreachable("the consumer does not answer"));
            }
            self.is_silent = true;
        }
        if self.request.is_none() && self.turn.is_empty() {
            let mut turn = Box::pin(self.allowance.grant(self.bytes_max));
            if let Some(grant) = turn.as_mut().now_or_never() {
                return self.ask(grant).await;
            }
            self.turn.spawn(turn);
        }
        if self.renew_at <= now {
            self.renew_at = now + RENEW_AFTER;
            // No message fits into this request, and its status belongs to no number.
            let renewal =
                json!({"batch": 1, "max_bytes": 1, "no_wait": true, "expires": 1_000_000});
            self.send(format!("{}.renewal", self.inbox), renewal).await?;
        }
        Ok(())
    }

    async fn ask(&mut self, grant: Grant) -> Result<(), BrokerError> {
        let now = Instant::now();
        self.n_requests += 1;
        let reply = format!("{}.{}", self.inbox, self.n_requests);
        let expires = if grant.is_for_backlog() { BACKLOG_PULL_TIMEOUT } else { PULL_TIMEOUT };
        let expires = expires.as_nanos() as u64;
        let request =
            json!({"batch": self.messages_max, "max_bytes": grant.n_bytes, "expires": expires});
        self.send(reply.clone(), request).await?;
        self.renew_at = now + RENEW_AFTER;
        self.request = Some(Request { reply, grant, lost_at: now + LOST_AFTER });
        Ok(())
    }

    async fn send(&self, reply: String, mut request: Value) -> Result<(), BrokerError> {
        if let Some(fields) = request.as_object_mut() {
            fields.insert("group".to_owned(), PRIORITY_GROUP.into());
            fields.extend(self.pin.as_deref().map(|pin| ("id".to_owned(), pin.into())));
        }
        let client = self.connection.bulk.context.client();
        let sent =
            client.publish_with_reply(self.subject.clone(), reply, request.to_string().into());
        sent.await.map_err(unreachable)
    }

    async fn take(&mut self, message: Option<Message>) -> Result<(), BrokerError> {
        let message = message.ok_or_else(|| unreachable("the subscription has ended"))?;
        self.is_silent = false;
        // A publisher can give its message any status, but only stored messages come with a reply subject.
        if message.reply.is_some() {
            return self.take_message(message);
        }
        if message.status == Some(StatusCode::NO_RESPONDERS) {
            self.connection.note_no_responders().await;
            return Err(unreachable("no responders"));
        }
        self.take_status(&message)
    }

    fn take_message(&mut self, message: Message) -> Result<(), BrokerError> {
        // A message that was copied from another stream can have an older pin, too.
        let pin = message.headers.as_ref().and_then(|headers| headers.get_last(PIN));
        if let Some(pin) = pin.map(HeaderValue::as_str)
            && Some(pin) != self.pin.as_deref()
        {
            self.pin = Some(pin.to_owned());
        }
        let message = jetstream::Message { message, context: self.connection.context.clone() };
        let n_pending = message.info().map_err(unreachable)?.pending;
        if let Some(request) = &mut self.request {
            request.lost_at = Instant::now() + LOST_AFTER;
            if request.grant.take(charged_bytes(&message), n_pending, self.messages_max)
                && let Some(filled) = self.request.take()
            {
                self.allowance.end(filled.grant, End::Filled);
            }
        }
        self.arrived.push(message);
        Ok(())
    }

    fn take_status(&mut self, message: &Message) -> Result<(), BrokerError> {
        let Some(request) = self.request.take_if(|request| request.reply == *message.subject)
        else {
            return Ok(());
        };
        let description = message.description.as_deref().unwrap_or_default();
        let end = match (message.status.unwrap_or(StatusCode::OK), description) {
            (StatusCode::TIMEOUT, _) => {
                self.n_expired += 1;
                End::Expired
            }
            (StatusCode::PIN_ID_MISMATCH, _) => {
                self.pin = None;
                End::Expired
            }
            (StatusCode::REQUEST_TERMINATED, "Message Size Exceeds MaxBytes") => End::Exceeded,
            (StatusCode::REQUEST_TERMINATED, "Batch Completed") => End::Filled,
            (StatusCode::REQUEST_TERMINATED, "Leadership Change" | "Server Shutdown") => {
                End::Expired
            }
            (status, _) => {
                return Err(unreachable(format!("the consumer has ended: {status} {description}")));
            }
        };
        self.allowance.end(request.grant, end);
        Ok(())
    }
}
