//! The socket: a WebSocket that carries one client's concurrent requests, and pushes events to its subscriptions.
//!
//! Everything runs on the task of the connection. Each time that task is woken, it reads the messages that have arrived,
//! polls the requests that can go on, and writes all finished responses at once. So a message costs no task and no timer.
//!
//! ```text
//!   open ── the node stops, or the credential ends ──▶ closing ── no open request is left ──▶ close frame
//!     └──── the client closes, stalls or breaks the protocol; an eviction ──────────────────▶ close frame
//! ```
//!
//! A closing socket refuses new requests, so that their client knows that nothing was done.

mod deadlines;
mod frames;
pub(crate) mod message;
mod native;
mod requests;
mod wire;

use std::collections::HashMap;
use std::fmt::Display;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tidings_actors::cluster::BoxFuture;
use tidings_admin::Admin;
use tidings_api::{FrameOp, NodesNotice, error_codes};
use tidings_core::error::PublishError;
use tidings_http::connections::Connection;
use tidings_http::limits::{BODY_TIMEOUT, IDLE_TIMEOUT, LINGER_TIMEOUT, REVOKED_GRACE};
use tidings_http::responder::{Client, Responder, Stop, Upgraded};
use tidings_node::http_consumers::{GrantGuard, Notice, Notifier, Pulse};
use tidings_types::name::GroupName;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep, sleep};
use tokio_websockets::{CloseCode, Error, Message};

use self::deadlines::{Action, Deadline, Times};
use self::message::{
    ClientMessage, GenericHead, Head, NativeHead, RequestId, encode_notice, encode_push,
    encode_response,
};
use self::native::{NativeFrame, Operations, Output};
use self::requests::{Answer, Executor, RequestKind, request_body};
use self::wire::{Received, Wire};
use crate::api::Api;
use crate::api::leases::{EncodedGrant, Feed};
use crate::api::socket::Handshake;
use crate::body::HeldMemory;
use crate::caller::{Caller, invalid_secret};
use crate::limits::{
    SOCKET_LAZY_WAIT, SOCKET_PING_INTERVAL, SOCKET_REQUEST_BYTES, SOCKET_REQUESTS_MAX,
    SOCKET_UNCOUNTED_REQUESTS,
};
use crate::node_urls::NodeUrls;
use crate::problem::Problem;
use crate::routes::{Matched, NONE};

/// The messages that a socket reads before other tasks get their turn.
const MESSAGES_PER_TURN: usize = 64;
/// How long a socket lingers when others wait for its end. An idle client may not be reading at all.
const BRIEF_LINGER: Duration = Duration::from_millis(50);
/// The capacity for the reason in a close frame.
const REASON_BYTES_MAX: usize = 123;

/// Serves a connection whose upgrade `GET /v1/socket` has accepted, until it has closed.
pub(crate) async fn serve(
    api: &Api,
    responder: &dyn Responder,
    client: Client<'_>,
    upgraded: Upgraded,
) {
    let Upgraded { stream, mut extensions, stop } = upgraded;
    // A user's route can respond with that status too.
    let Some(Handshake { caller, headers }) = extensions.remove() else { return };
    let _counted = Counted::new(api.admin());
    let executor = Executor::new(responder, client, &headers);
    let (notifier, notices) = Notifier::channel();
    let operations = Operations { api, caller: &caller, headers: &headers, notifier };
    let mut socket = Socket {
        api,
        caller: &caller,
        connection: client.connection,
        executor: &executor,
        operations: &operations,
        wire: Wire::new(stream, api, &caller),
        open: HashMap::new(),
        work: FuturesUnordered::new(),
        n_running: 0,
        is_busy: false,
        heartbeats: Vec::new(),
        paused: Vec::new(),
        notices,
        has_told_of_drain: false,
        closing: None,
        must_flush: false,
        lazy_until: None,
        pinged_at: Instant::now(),
        timer: Box::pin(sleep(SOCKET_PING_INTERVAL)),
    };
    socket.watch(stop);
    let end = poll_fn(|ctx| socket.turn(ctx).err().map_or(Poll::Pending, Poll::Ready)).await;
    socket.close(end).await;
}

struct Socket<'a> {
    api: &'a Api,
    caller: &'a Caller,
    connection: &'a Connection,
    executor: &'a Executor<'a>,
    operations: &'a Operations<'a>,
    wire: Wire<'a>,
    /// The requests whose client waits for a response.
    open: HashMap<RequestId, OpenRequest>,
    /// The running requests, and the waits for news. Each is polled only when it was woken.
    work: FuturesUnordered<BoxFuture<'a, Event>>,
    /// The requests among that work, also those that are cancelled and not dropped yet.
    n_running: usize,
    /// Whether the connection counts as busy, and so cannot be evicted.
    is_busy: bool,
    heartbeats: Vec<Heartbeat>,
    /// The subscriptions that lease nothing until the client has read the queued messages.
    paused: Vec<Subscriber>,
    notices: mpsc::Receiver<Notice>,
    has_told_of_drain: bool,
    closing: Option<Closing>,
    /// Whether a queued message must not wait.
    must_flush: bool,
    /// When the oldest queued response to a lazy request must be written.
    lazy_until: Option<Instant>,
    pinged_at: Instant,
    /// It fires at the next deadline or earlier. It is not moved when a deadline is lifted, which most are.
    timer: Pin<Box<Sleep>>,
}

struct OpenRequest {
    reply_to: ReplyTo,
    kind: RequestKind,
    /// Dropping it cancels the request.
    _cancel: oneshot::Sender<()>,
}

/// A received request, without its head.
struct Incoming {
    reply_to: ReplyTo,
    body: Bytes,
    n_message_bytes: usize,
    /// A large message's memory, or why it got none.
    memory: Result<Option<HeldMemory>, Problem>,
}

/// The part of an open request that its running work holds.
struct Admission {
    id: RequestId,
    cancelled: oneshot::Receiver<()>,
    _memory: Option<HeldMemory>,
}

/// An open subscription.
struct Subscriber {
    admission: Admission,
    feed: Box<Feed>,
}

/// Keeps a subscription alive while its service reports on this socket.
struct Heartbeat {
    id: RequestId,
    service: GroupName,
    pulse: Pulse,
}

/// How the response to a request is sent.
#[derive(Clone, Copy)]
struct ReplyTo {
    id: RequestId,
    is_text: bool,
    is_lazy: bool,
}

/// The result of a part of the [work](Socket::work).
enum Event {
    Answered { id: RequestId, answer: Answer },
    Subscribed(Subscriber),
    Granted { subscriber: Subscriber, body: Vec<u8>, guard: GrantGuard },
    Cancelled,
    Draining,
    Stopping,
    Revoked(Problem),
    Evicted,
}

/// The state of a socket that only finishes its open requests.
struct Closing {
    /// The response to further requests.
    refusal: Problem,
    end: End,
    /// When it closes even with open requests. The server has its own deadline for a stop.
    deadline: Option<Instant>,
}

/// Why a socket ends.
#[derive(Clone, Debug)]
enum End {
    /// The client has sent a close frame.
    ClosedByClient,
    /// The connection has ended without a close frame, or its client has stopped reading.
    Broken,
    /// The node sends a close frame.
    Closed { code: CloseCode, reason: String },
}

/// Counts a socket in the metrics, also if its task is aborted.
struct Counted<'a>(&'a Admin);

impl<'a> Socket<'a> {
    /// Starts to wait for the news that concern a socket even while it is idle.
    fn watch(&mut self, mut stop: Stop) {
        let node = self.api.handle();
        let connection = self.connection;
        self.start(async move {
            stop.requested().await;
            Event::Stopping
        });
        self.start(async move {
            connection.evicted().await;
            Event::Evicted
        });
        if let Some(secret) = self.caller.sent_secret() {
            self.start(async move {
                node.revoked(secret).await;
                Event::Revoked(invalid_secret(node, secret))
            });
        }
        let Operations { headers, notifier, .. } = self.operations;
        let mut node_urls = NodeUrls::new(node);
        self.start(async move {
            loop {
                if let Some(urls) = node_urls.for_request(headers) {
                    notifier.send(Notice::Nodes(NodesNotice { cluster: node.cluster_id(), urls }));
                }
                node_urls.changed().await;
            }
        });
        // A client that has only this node would otherwise connect again and again.
        if !node.condition().is_draining() {
            self.start(async move {
                node.condition().wait_for_draining().await;
                Event::Draining
            });
        }
    }

    fn start(&mut self, work: impl Future<Output = Event> + Send + 'a) {
        self.work.push(Box::pin(work));
    }

    fn start_request(&mut self, work: impl Future<Output = Event> + Send + 'a) {
        self.n_running += 1;
        self.start(work);
    }

    /// Does all that can be done without waiting.
    ///
    /// # Errors
    /// If the socket ends.
    fn turn(&mut self, ctx: &mut Context<'_>) -> Result<(), End> {
        // A blocked write comes first, because the requests could use up the task's budget of operations in each turn.
        self.flush(ctx)?;
        let is_exhausted = self.read(ctx)?;
        while !self.wire.is_congested()
            && let Some(subscriber) = self.paused.pop()
        {
            self.await_grant(subscriber);
        }
        while let Poll::Ready(Some(event)) = self.work.poll_next_unpin(ctx) {
            self.handle(event)?;
        }
        if self.is_busy && self.open.is_empty() {
            self.is_busy = false;
            self.connection.end_request();
        }
        while !self.wire.is_congested()
            && let Poll::Ready(Some(notice)) = self.notices.poll_recv(ctx)
        {
            self.send(Message::text(encode_notice(notice)));
        }
        self.keep_deadlines(ctx)?;
        let was_congested = self.wire.is_congested();
        self.flush(ctx)?;
        if let Some(closing) = &self.closing
            && self.open.is_empty()
            && !self.must_flush
        {
            return Err(closing.end.clone());
        }
        // Messages, notices or paused subscriptions may be left, for which nothing else wakes the task. A blocked write does.
        if (!is_exhausted || was_congested) && !self.wire.is_congested() {
            ctx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Reads messages, and returns whether those were all that have arrived.
    fn read(&mut self, ctx: &mut Context<'_>) -> Result<bool, End> {
        for _ in 0..MESSAGES_PER_TURN {
            if self.wire.is_congested() {
                break;
            }
            match self.wire.poll_receive(ctx) {
                Poll::Pending => return Ok(true),
                Poll::Ready(Some(Ok(received))) => self.receive(received)?,
                Poll::Ready(None | Some(Err(Error::Io(_)))) => return Err(End::Broken),
                Poll::Ready(Some(Err(error @ Error::PayloadTooLong { .. }))) => {
                    return Err(End::closed(CloseCode::MESSAGE_TOO_BIG, error));
                }
                Poll::Ready(Some(Err(error))) => {
                    return Err(End::closed(CloseCode::PROTOCOL_ERROR, error));
                }
            }
        }
        Ok(false)
    }

    fn receive(&mut self, Received { message, memory }: Received) -> Result<(), End> {
        if message.is_close() {
            return Err(End::ClosedByClient);
        }
        if message.is_ping() || message.is_pong() {
            self.must_flush |= message.is_ping();
            return Ok(());
        }
        let parsed = ClientMessage::parse(message.as_payload());
        match parsed.map_err(|error| End::closed(CloseCode::POLICY_VIOLATION, error))? {
            ClientMessage::Cancel(id) => drop(self.open.remove(&id)),
            ClientMessage::Request { id, is_lazy, head, body } => {
                if self.open.contains_key(&id) {
                    let reason = format!("the ID {id} is already used by an open request");
                    return Err(End::closed(CloseCode::POLICY_VIOLATION, reason));
                }
                let incoming = Incoming {
                    reply_to: ReplyTo { id, is_text: message.is_text(), is_lazy },
                    // A copy, because a slice would keep the whole read buffer for as long as the request waits.
                    body: Bytes::copy_from_slice(body),
                    n_message_bytes: message.as_payload().len(),
                    memory,
                };
                match head {
                    Head::Native(head) => self.begin_native(head, incoming)?,
                    Head::Generic(head) => self.begin_generic(head, incoming)?,
                }
            }
        }
        Ok(())
    }

    fn begin_native(&mut self, head: NativeHead, incoming: Incoming) -> Result<(), End> {
        if head.op == FrameOp::Report {
            for heartbeat in self.heartbeats.iter().filter(|it| it.service.as_str() == head.name) {
                heartbeat.pulse.beat();
            }
        }
        let kind = if head.op == FrameOp::Subscribe {
            RequestKind::Subscription
        } else {
            RequestKind::Change
        };
        let Some(mut admission) = self.admit(&incoming, head.route().pattern(), kind)? else {
            return Ok(());
        };
        let frame =
            NativeFrame { head, body: incoming.body, memory: incoming.memory.unwrap_or_default() };
        let operations = self.operations;
        self.start_request(async move {
            let output = tokio::select! {
                biased;
                output = operations.run(frame) => output,
                () = admission.cancelled() => return Event::Cancelled,
            };
            match output {
                Output::Answer(answer) => Event::Answered { id: admission.id, answer },
                Output::Subscribed(feed) => Event::Subscribed(Subscriber { admission, feed }),
            }
        });
        Ok(())
    }

    fn begin_generic(&mut self, head: GenericHead, incoming: Incoming) -> Result<(), End> {
        let request = match head.into_request(self.executor.headers) {
            Ok(request) => request,
            Err(problem) => {
                self.refuse(incoming.reply_to, NONE, &problem);
                return Ok(());
            }
        };
        let matched = Matched::of(request.method(), request.uri().path());
        let kind = match RequestKind::of(matched) {
            Ok(kind) => kind,
            Err(problem) => {
                self.refuse(incoming.reply_to, matched.pattern, &problem);
                return Ok(());
            }
        };
        let Some(mut admission) = self.admit(&incoming, matched.pattern, kind)? else {
            return Ok(());
        };
        let request =
            request.map(|()| request_body(incoming.body, incoming.memory.unwrap_or_default()));
        let executor = self.executor;
        self.start_request(async move {
            tokio::select! {
                biased;
                answer = executor.answer(request, kind) => Event::Answered { id: admission.id, answer },
                () = admission.cancelled() => Event::Cancelled,
            }
        });
        Ok(())
    }

    /// Opens a request, or rejects it and returns `None`.
    fn admit(
        &mut self,
        incoming: &Incoming,
        pattern: &'static str,
        kind: RequestKind,
    ) -> Result<Option<Admission>, End> {
        let reply_to = incoming.reply_to;
        let reserved = match &incoming.memory {
            Ok(Some(_)) => self.reserve(incoming.n_message_bytes - incoming.body.len()),
            Ok(None) => self.reserve(incoming.n_message_bytes),
            Err(problem) => Err(problem.clone()),
        };
        let memory = match reserved {
            Ok(memory) => memory,
            Err(problem) => {
                self.refuse(reply_to, pattern, &problem);
                return Ok(None);
            }
        };
        if !self.is_busy && !self.connection.resume() {
            return Err(End::evicted());
        }
        self.is_busy = true;
        let (cancel, cancelled) = oneshot::channel();
        self.open.insert(reply_to.id, OpenRequest { reply_to, kind, _cancel: cancel });
        Ok(Some(Admission { id: reply_to.id, cancelled, _memory: memory }))
    }

    /// Checks that the socket can take another request, and takes the memory for `n_bytes` of its message.
    fn reserve(&self, n_bytes: usize) -> Result<Option<HeldMemory>, Problem> {
        if let Some(closing) = &self.closing {
            return Err(closing.refusal.clone());
        }
        if self.open.len() >= SOCKET_REQUESTS_MAX {
            let detail = format!("the socket already has {SOCKET_REQUESTS_MAX} open requests");
            return Err(Problem::new(error_codes::TOO_MANY_REQUESTS, detail));
        }
        if self.n_running + self.paused.len() < SOCKET_UNCOUNTED_REQUESTS {
            return Ok(None);
        }
        let mut memory = self.api.memory_of(self.caller);
        memory.grow(SOCKET_REQUEST_BYTES + n_bytes)?;
        Ok(Some(memory))
    }

    /// Responds to a request that the responder does not answer, and so does not count.
    fn refuse(&mut self, reply_to: ReplyTo, pattern: &'static str, problem: &Problem) {
        self.api.admin().gauges().count_request(pattern, problem.status().as_u16(), Duration::ZERO);
        self.respond(reply_to, &problem.into());
    }

    fn handle(&mut self, event: Event) -> Result<(), End> {
        self.n_running -= usize::from(event.is_from_request());
        match event {
            Event::Answered { id, answer } => self.answered(id, &answer),
            Event::Subscribed(subscriber) => self.subscribed(subscriber),
            Event::Granted { subscriber, body, guard } => self.push(subscriber, &body, guard),
            Event::Cancelled => {}
            Event::Draining => self.tell_of_drain(),
            Event::Stopping => {
                self.tell_of_drain();
                let refusal = PublishError::Stopping.into();
                self.reject_open(&refusal, |kind| kind == RequestKind::Subscription);
                self.closing.get_or_insert_with(|| Closing {
                    refusal,
                    end: End::closed(CloseCode::GOING_AWAY, "the node is stopping"),
                    deadline: None,
                });
            }
            Event::Revoked(refusal) => {
                // The refusal says that nothing was done, so a running change gets its own response or none.
                self.reject_open(&refusal, |kind| kind != RequestKind::Change);
                let end = End::closed(CloseCode::POLICY_VIOLATION, refusal.detail());
                let deadline = Some(Instant::now() + REVOKED_GRACE);
                self.closing = Some(Closing { refusal, end, deadline });
            }
            Event::Evicted => return Err(End::evicted()),
        }
        Ok(())
    }

    fn tell_of_drain(&mut self) {
        if !std::mem::replace(&mut self.has_told_of_drain, true) {
            self.operations.notifier.send(Notice::Draining);
        }
    }

    /// Ends the open requests of some kinds with an error.
    fn reject_open(&mut self, problem: &Problem, is_rejected: fn(RequestKind) -> bool) {
        let rejected: Vec<_> = self.open.extract_if(|_, it| is_rejected(it.kind)).collect();
        for (_, request) in rejected {
            self.respond(request.reply_to, &Answer::from(problem));
        }
    }

    fn subscribed(&mut self, subscriber: Subscriber) {
        let Subscriber { admission: Admission { id, .. }, ref feed } = subscriber;
        self.heartbeats.retain(|it| it.id != id && self.open.contains_key(&it.id));
        self.heartbeats.push(Heartbeat {
            id,
            service: feed.service().clone(),
            pulse: feed.pulse(),
        });
        self.await_grant(subscriber);
    }

    /// Waits for a subscription's next grant, or pauses the subscription while the socket is congested.
    fn await_grant(&mut self, mut subscriber: Subscriber) {
        if self.wire.is_congested() {
            self.paused.push(subscriber);
            return;
        }
        let operations = self.operations;
        self.start_request(async move {
            let next = tokio::select! {
                biased;
                () = subscriber.admission.cancelled() => return Event::Cancelled,
                next = subscriber.feed.next(operations.api) => next,
            };
            let answer = match next {
                Ok(Some(EncodedGrant { content, guard })) => {
                    let body = Answer::of(content).await.body;
                    return Event::Granted { subscriber, body, guard };
                }
                Ok(None) => Answer { status: StatusCode::OK, body: b"{}".into() },
                Err(problem) => operations.failure(problem).await,
            };
            Event::Answered { id: subscriber.admission.id, answer }
        });
    }

    fn push(&mut self, subscriber: Subscriber, body: &[u8], guard: GrantGuard) {
        let id = subscriber.admission.id;
        let Some(&OpenRequest { reply_to, .. }) = self.open.get(&id) else { return };
        if let Err(problem) = self.wire.make_room(body.len()) {
            self.answered(id, &Answer::from(&problem));
            return;
        }
        self.send(reply_to.message(encode_push(id, body)));
        self.wire.guard_grant(guard);
        self.await_grant(subscriber);
    }

    fn answered(&mut self, id: RequestId, answer: &Answer) {
        let Some(OpenRequest { reply_to, kind, .. }) = self.open.remove(&id) else { return };
        match self.wire.make_room(answer.body.len()) {
            Ok(()) => self.respond(reply_to, answer),
            Err(refusal) if kind == RequestKind::Change => {
                let detail = format!("no capacity for the response: {}", refusal.detail());
                let problem = Problem::new(error_codes::NO_ANSWER, detail);
                self.respond(reply_to, &Answer::from(&problem));
            }
            Err(refusal) => self.respond(reply_to, &Answer::from(&refusal)),
        }
    }

    fn respond(&mut self, reply_to: ReplyTo, answer: &Answer) {
        self.wire.queue(reply_to.message(encode_response(
            reply_to.id,
            answer.status,
            &answer.body,
        )));
        if reply_to.is_lazy && answer.status.is_success() && !self.wire.is_congested() {
            self.lazy_until.get_or_insert_with(|| Instant::now() + SOCKET_LAZY_WAIT);
        } else {
            self.must_flush = true;
        }
    }

    fn send(&mut self, message: Message) {
        self.wire.queue(message);
        self.must_flush = true;
    }

    fn flush(&mut self, ctx: &mut Context<'_>) -> Result<(), End> {
        if self.must_flush
            && let Poll::Ready(result) = self.wire.poll_flush(ctx)
        {
            result.map_err(|_| End::Broken)?;
            self.must_flush = false;
            self.lazy_until = None;
        }
        Ok(())
    }

    /// Acts on the deadlines that have passed, and sets the timer for the next one.
    fn keep_deadlines(&mut self, ctx: &mut Context<'_>) -> Result<(), End> {
        loop {
            let times = Times {
                heard_at: self.wire.heard_at(),
                pinged_at: self.pinged_at,
                unfinished_since: self.wire.unfinished_since(),
                lazy_until: self.lazy_until,
                closing_until: self.closing.as_ref().and_then(|closing| closing.deadline),
            };
            let Deadline { at, action } = times.next_deadline();
            if at < self.timer.deadline() {
                self.timer.as_mut().reset(at);
            }
            if self.timer.as_mut().poll(ctx).is_pending() {
                return Ok(());
            }
            if at > self.timer.deadline() {
                self.timer.as_mut().reset(at);
                continue;
            }
            match action {
                Action::FinishClosing => {
                    return Err(self.closing.take().expect("it has set the deadline").end);
                }
                Action::CloseStalled => {
                    let reason = format!("a message was not read within {BODY_TIMEOUT:?}");
                    return Err(End::closed(CloseCode::POLICY_VIOLATION, reason));
                }
                Action::CloseSilent => {
                    let reason = format!("the client was silent for {IDLE_TIMEOUT:?}");
                    return Err(End::closed(CloseCode::GOING_AWAY, reason));
                }
                Action::Ping => {
                    self.pinged_at = Instant::now();
                    self.send(Message::ping(""));
                }
                Action::Flush => {
                    self.lazy_until = None;
                    self.must_flush = true;
                }
            }
        }
    }

    /// Closes the connection, and ends the open requests. After a close frame of the client, changes are completed.
    async fn close(mut self, end: End) {
        tracing::debug!(?end, "socket closes");
        let is_clean = matches!(end, End::ClosedByClient);
        self.open.retain(|_, request| is_clean && request.kind == RequestKind::Change);
        // The client ignores further pushes, unless the node closes in an orderly way.
        if !matches!(end, End::Closed { .. }) {
            self.wire.release_grants();
        }
        self.paused.clear();
        let Self { wire, open, mut work, mut n_running, .. } = self;
        let ending_requests = async {
            while n_running > 0 {
                let event = work.next().await.expect("a request is running");
                n_running -= usize::from(event.is_from_request());
            }
            drop(open);
        };
        tokio::join!(ending_requests, disconnect(wire, end));
    }
}

/// Writes what can still be written, and closes the connection.
async fn disconnect(mut wire: Wire<'_>, end: End) {
    match end {
        End::Broken => {}
        End::ClosedByClient => wire.shut_down(BRIEF_LINGER).await,
        End::Closed { code, reason } => {
            wire.queue(Message::close(Some(code), &reason));
            let is_awaited = code == CloseCode::GOING_AWAY;
            wire.shut_down(if is_awaited { BRIEF_LINGER } else { LINGER_TIMEOUT }).await;
        }
    }
}

impl Admission {
    /// Resolves when the request is no longer open.
    async fn cancelled(&mut self) {
        let _ = (&mut self.cancelled).await;
    }
}

impl ReplyTo {
    fn message(self, bytes: Vec<u8>) -> Message {
        if self.is_text { Message::text(bytes) } else { Message::binary(bytes) }
    }
}

impl Event {
    const fn is_from_request(&self) -> bool {
        matches!(
            self,
            Self::Answered { .. } | Self::Subscribed(_) | Self::Granted { .. } | Self::Cancelled
        )
    }
}

impl End {
    fn closed(code: CloseCode, reason: impl Display) -> Self {
        let mut reason = reason.to_string();
        while reason.len() > REASON_BYTES_MAX {
            reason.pop();
        }
        Self::Closed { code, reason }
    }

    fn evicted() -> Self {
        Self::closed(
            CloseCode::GOING_AWAY,
            "the socket is idle, and another client needs its connection",
        )
    }
}

impl<'a> Counted<'a> {
    fn new(admin: &'a Admin) -> Self {
        admin.gauges().count_socket_opened();
        Self(admin)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.gauges().count_socket_closed();
    }
}
