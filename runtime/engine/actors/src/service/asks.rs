//! The asks and the replies of one handler call, for a Rust handler and for the ack of a consumer alike.
//!
//! The sections of a call have this order: those of [`Asks::seal`], the emitted events, those of [`Replies::seal`].
//! The owner keeps their sum within the limit of a transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tidings_core::worker_batches::Delivery;
use tidings_types::ask::answers_type;
use tidings_types::derived_id::{DerivedIds, queued_request_id};
use tidings_types::event::{BadEvent, ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests, origin_of};
use tidings_types::layout::emitted_dead_letter::EmittedDeadLetter;
use tidings_types::layout::headers::{AskPlace, ReplyAddress};
use tidings_types::layout::records::{RECORDS_HEADER_BYTES, Records};
use tidings_types::layout::reply::{self, BadReply, Reply};
use tidings_types::limits::{
    ASK_CONTEXT_BYTES_MAX, ASK_DIRECT_BYTES_MAX, CALL_ASKS_MAX, REQUEST_OPEN_MAX,
};
use tidings_types::name::FormerNames;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;
use tidings_types::ticket::Ticket;

use super::headers;
use crate::process::ProcessHandle;

/// The size of the number, the count of requests, the origin, the priority and the context's length in an ask.
const ASK_FIXED_BYTES: usize = 23;
/// The size of the topic, the lengths of the names and the count in a run of queued requests.
const RUN_FIXED_BYTES: usize = 10;

/// The handler call that asks.
#[derive(Clone, Copy, Debug)]
pub struct AskingCall<'a> {
    /// The group of the handler.
    pub group: &'a str,
    /// The event that it handles.
    pub cause: &'a Delivery,
    /// The further headers that its plan propagates.
    pub propagated: &'a [&'a str],
    /// The agreed wall time, in milliseconds since 1970.
    pub now_ms: u64,
}

/// A request as its author has made it.
#[derive(Clone, Copy, Debug)]
pub struct NewRequest<'a> {
    /// The group that is asked.
    pub group: &'a GroupName,
    pub topic: &'a TopicName,
    /// The event, with a derived id and with only its own headers.
    pub event: NewEvent<'a>,
    /// Whether its author has chosen an id, which is refused.
    pub has_chosen_id: bool,
    /// Whether its author wants it published later, which is refused.
    pub is_delayed: bool,
}

/// The way in which a request reaches its topic.
#[derive(Debug, PartialEq, Eq)]
#[must_use = "the caller emits a direct request"]
pub enum Route {
    /// The caller emits the event with these headers, in the ordinary section of its topic.
    Direct { headers: Vec<u8> },
    /// It travels in its ask, and the leader appends it after the commit.
    Queued,
}

/// Why an ask cannot be stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadAsk {
    #[error("one call makes more than {CALL_ASKS_MAX} asks; one ask can have many requests")]
    TooMany,
    #[error("context of {n_bytes} bytes exceeds {ASK_CONTEXT_BYTES_MAX} bytes")]
    ContextTooLarge { n_bytes: usize },
    #[error("an ask's request cannot have a custom ID, because a duplicate would get no answer")]
    ChosenId,
    #[error("an ask's request cannot be scheduled for later; set a timer, and ask when it fires")]
    Delayed,
    #[error(
        "a broker stores the topic {topic}, and asks do not cross brokers yet; use a topic in \
         the built-in log"
    )]
    AtBroker { topic: TopicName },
    #[error("{reason}")]
    Header { reason: String },
    #[error(transparent)]
    Event(#[from] BadEvent),
}

/// Checks that requests can go to a topic.
///
/// # Errors
/// If a broker stores the topic.
pub fn check_topic(process: &ProcessHandle, topic: &TopicName) -> Result<(), BadAsk> {
    if process.topic_store().is_some_and(|store| store.address_of(topic).is_some()) {
        return Err(BadAsk::AtBroker { topic: topic.clone() });
    }
    Ok(())
}

/// The asks of one call. Contexts and requests belong to the ask that has begun last.
#[derive(Debug, Default)]
pub struct Asks {
    drafts: Vec<Draft>,
    /// The topics of all requests.
    topics: BTreeSet<TopicName>,
    /// The size of the sections of the asks.
    n_bytes: usize,
    /// Whether a request is queued. All further requests are queued too, so that none overtakes it.
    is_queueing: bool,
}

/// An ask whose topics have no ids yet.
#[derive(Debug)]
struct Draft {
    number: u16,
    n_requests: u32,
    deadline_ms: u64,
    context: Vec<u8>,
    id: String,
    kind: String,
    headers: Vec<u8>,
    runs: Vec<RequestRun>,
}

/// Consecutive queued requests with the same topic, group and type.
#[derive(Debug)]
struct RequestRun {
    topic: TopicName,
    group: GroupName,
    kind: String,
    requests: Vec<QueuedRequest>,
}

impl Asks {
    /// Begins an ask whose first request has the type `request_type`. It waits for at most [`REQUEST_OPEN_MAX`].
    ///
    /// # Errors
    /// If the call has too many asks, or the event with the answers would break a limit.
    pub fn begin(
        &mut self,
        request_type: &str,
        timeout: Duration,
        ids: &mut DerivedIds,
        call: &AskingCall<'_>,
    ) -> Result<(), BadAsk> {
        let number = u16::try_from(self.drafts.len() + 1).ok();
        let number =
            number.filter(|&it| usize::from(it) <= CALL_ASKS_MAX).ok_or(BadAsk::TooMany)?;
        let kind = answers_type(request_type);
        let id = ids.make("", &kind, &mut [0; ID_BYTES]).to_owned();
        let key = call.cause.event.key();
        let event = NewEvent { id: &id, kind: &kind, key, time_ms: 0, headers: &[], payload: &[] };
        let headers = call.headers_of(&event)?;
        let event = NewEvent { headers: &headers, ..event };
        event.check()?;
        self.n_bytes += RECORDS_HEADER_BYTES + event.encoded_bytes() + ASK_FIXED_BYTES;
        self.drafts.push(Draft {
            number,
            n_requests: 0,
            deadline_ms: call.now_ms.saturating_add(millis(timeout.min(REQUEST_OPEN_MAX))),
            context: Vec::new(),
            id,
            kind,
            headers,
            runs: Vec::new(),
        });
        Ok(())
    }

    /// Sets the JSON that returns with the answers.
    ///
    /// # Errors
    /// If it is too large.
    ///
    /// # Panics
    /// If no ask has begun.
    pub fn set_context(&mut self, json: Vec<u8>) -> Result<(), BadAsk> {
        if json.len() > ASK_CONTEXT_BYTES_MAX {
            return Err(BadAsk::ContextTooLarge { n_bytes: json.len() });
        }
        let draft = self.drafts.last_mut().expect("an ask has begun");
        self.n_bytes = self.n_bytes - draft.context.len() + json.len();
        draft.context = json;
        Ok(())
    }

    /// Adds a request. `n_emitted_bytes` is the size of all that the call has emitted so far.
    ///
    /// # Errors
    /// If the request has a chosen id, a delay or a reserved header, or breaks a limit of events.
    ///
    /// # Panics
    /// If no ask has begun.
    pub fn push(
        &mut self,
        request: &NewRequest<'_>,
        n_emitted_bytes: usize,
        call: &AskingCall<'_>,
    ) -> Result<Route, BadAsk> {
        let NewRequest { group, topic, event, has_chosen_id, is_delayed } = *request;
        if has_chosen_id {
            return Err(BadAsk::ChosenId);
        }
        if is_delayed {
            return Err(BadAsk::Delayed);
        }
        let draft = self.drafts.last_mut().expect("an ask has begun");
        let ask = Some(AskPlace {
            number: draft.number,
            idx: draft.n_requests,
            priority: call.cause.priority,
        });
        let address =
            ReplyAddress { group: group.as_str(), caller: None, asked_ms: call.now_ms, ask };
        // A queued request gets such headers from the leader, so it must have capacity for them too.
        let headers = address.before(&call.headers_of(&event)?);
        NewEvent { headers: &headers, ..event }.check()?;
        draft.n_requests += 1;
        if !self.topics.contains(topic) {
            self.topics.insert(topic.clone());
        }
        self.is_queueing |= n_emitted_bytes >= ASK_DIRECT_BYTES_MAX;
        if !self.is_queueing {
            return Ok(Route::Direct { headers });
        }
        self.n_bytes += draft.queue(request);
        Ok(Route::Queued)
    }

    /// The ID that the next request gets if it is queued. A workflow's direct requests use it too, so that their IDs do
    /// not depend on what else the call emits.
    ///
    /// # Panics
    /// If no ask has begun.
    pub fn next_request_id<'b>(&self, buffer: &'b mut [u8; ID_BYTES]) -> &'b str {
        let draft = self.drafts.last().expect("an ask has begun");
        queued_request_id(&draft.id, draft.n_requests, buffer)
    }

    /// Whether the call has not asked.
    pub const fn is_empty(&self) -> bool {
        self.drafts.is_empty()
    }

    /// The size of the sections of the asks, with their queued requests and without their direct ones.
    pub const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    /// The topics of all requests, direct or queued. Each must pass [`check_topic`].
    pub const fn topics(&self) -> &BTreeSet<TopicName> {
        &self.topics
    }

    /// Encodes a section for each ask of the handler of `cause`. `id_of` gives the id of each of the
    /// [topics](Self::topics).
    pub fn seal(self, cause: &Delivery, id_of: impl Fn(&TopicName) -> TopicId) -> Vec<Bytes> {
        let with_id = |RequestRun { topic, group, kind, requests }| QueuedRequests {
            topic: id_of(&topic),
            group,
            kind,
            requests,
        };
        let section = |draft: Draft| {
            let origin = origin_of(&cause.event, cause.address());
            let queued: Vec<_> = draft.runs.into_iter().map(&with_id).collect();
            let ask = NewAsk {
                number: draft.number,
                n_requests: draft.n_requests,
                deadline_ms: draft.deadline_ms,
                origin,
                priority: cause.priority,
                context: &draft.context,
                id: &draft.id,
                kind: &draft.kind,
                key: cause.event.key(),
                headers: &draft.headers,
                queued: &queued,
            };
            ask.section()
        };
        self.drafts.into_iter().map(section).collect()
    }
}

impl AskingCall<'_> {
    fn headers_of(&self, event: &NewEvent<'_>) -> Result<Vec<u8>, BadAsk> {
        headers::of_asked(event, self.cause, self.group, self.propagated)
            .map_err(|reason| BadAsk::Header { reason })
    }
}

impl Draft {
    /// Queues a request, and returns the bytes by which the ask grows.
    fn queue(&mut self, request: &NewRequest<'_>) -> usize {
        let NewRequest { group, topic, event, .. } = *request;
        let queued = QueuedRequest {
            key: Bytes::copy_from_slice(event.key),
            headers: Bytes::copy_from_slice(event.headers),
            payload: Bytes::copy_from_slice(event.payload),
        };
        let n_bytes = queued.n_bytes();
        if let Some(run) = self.runs.last_mut()
            && run.topic == *topic
            && run.group == *group
            && run.kind == event.kind
        {
            run.requests.push(queued);
            return n_bytes;
        }
        self.runs.push(RequestRun {
            topic: topic.clone(),
            group: group.clone(),
            kind: event.kind.to_owned(),
            requests: vec![queued],
        });
        RUN_FIXED_BYTES + group.as_str().len() + event.kind.len() + n_bytes
    }
}

/// Whether a caller would get the reply of this group. The answer for an event that is given up is its error.
pub fn wants_reply(request: &Delivery, group: &str, former: &FormerNames) -> bool {
    let group = reply::asked_name(&request.event, group, former);
    request.given_up.is_none() && reply::is_wanted(&request.event, group)
}

/// The ticket of a request, which expires `within` after the request was sent. `None` unless it [`wants_reply`].
pub fn ticket_within(
    within: Duration,
    request: &Delivery,
    group: &str,
    former: &FormerNames,
    cell: u16,
) -> Option<Ticket> {
    let group = reply::asked_name(&request.event, group, former);
    let position = TopicOffset::new(request.topic, request.offset);
    let (ticket, asked_ms) = reply::ticket_of(&request.event, position, group, cell)?;
    let deadline_ms = Some(asked_ms.saturating_add(millis(within)));
    request.given_up.is_none().then_some(Ticket { deadline_ms, ..ticket })
}

/// The replies, the deferral and the emitted dead letters of one handler call.
#[derive(Debug, Default)]
pub struct Replies {
    /// The section of the reply to the handled event, or of its deferral.
    own: Option<Bytes>,
    /// The sections of the replies to tickets.
    to_tickets: Vec<Bytes>,
    dead_letters: Vec<Bytes>,
    n_bytes: usize,
}

impl Replies {
    /// Adds a reply of the handler of `cause`. A reply to the handled event, now or later, replaces an earlier one.
    ///
    /// The handled event must [want](wants_reply) such a reply. The caller leaves a [`Reply::ToTicket`] out if its
    /// ticket [has expired](Ticket::is_expired).
    ///
    /// # Errors
    /// If the reply breaks a limit.
    pub fn push(&mut self, reply: &Reply, cause: &Delivery) -> Result<(), BadReply> {
        let section = reply.section(cause.event.key())?;
        self.n_bytes += section.len();
        if matches!(reply, Reply::ToTicket { .. }) {
            self.to_tickets.push(section);
        } else if let Some(replaced) = self.own.replace(section) {
            self.n_bytes -= replaced.len();
        }
        Ok(())
    }

    /// Adds an [`EmittedDeadLetter`]. It must have the handled event's key.
    ///
    /// # Errors
    /// If the event exceeds a limit.
    pub fn push_dead_letter(
        &mut self,
        timer_topic: TopicId,
        event: &NewEvent<'_>,
        error: &str,
    ) -> Result<(), BadEvent> {
        let section = EmittedDeadLetter::section(timer_topic, event, error)?;
        self.n_bytes += section.len();
        self.dead_letters.push(section);
        Ok(())
    }

    /// Whether it has no section.
    pub const fn is_empty(&self) -> bool {
        self.n_bytes == 0
    }

    /// The size of the sections.
    pub const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    /// The replies, in the order of their sections.
    pub fn iter(&self) -> impl Iterator<Item = Reply> {
        let sections = self.own.iter().chain(&self.to_tickets);
        sections.filter_map(|section| Reply::parse(&Records::parse(section.clone()).ok()?))
    }

    /// The sections. A deferral comes first, so that its call can also answer its own ticket.
    pub fn seal(self) -> impl Iterator<Item = Bytes> {
        self.own.into_iter().chain(self.to_tickets).chain(self.dead_letters)
    }
}
