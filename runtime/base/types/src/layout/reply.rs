//! The reply of a handler, or its deferral: one more records section among the events that it has emitted.
//!
//! So a reply takes the way of these events, and is committed with the ack or not at all. The section has
//! [`FLAG_REPLY`](super::records::FLAG_REPLY), the topic of the request, and the offset of the request as its
//! sequence. Its only event has the key of the handled event.
//!
//! ```text
//!   type      id           payload
//!   now       -            the reply, as JSON
//!   later     the ticket   the further groups that may answer, with commas between them
//!   ticket    the ticket   the reply, as JSON
//! ```
//!
//! A reply that is a failure has the header `outcome`: `failed`, with the error text as its payload, or `cancelled`.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::acks::cut_message;
use super::headers;
use super::records::{Event, RECORDS_HEADER_BYTES, Records, RecordsBuilder};
use crate::answer::Answer;
use crate::event::NewEvent;
use crate::id::{ProducerId, Sequence};
use crate::limits::{REPLY_BYTES_MAX, TICKET_GROUPS_MAX};
use crate::name::{CredentialName, FormerNames, GroupName};
use crate::offset::{Offset, TopicOffset};
use crate::ticket::{Ticket, request_identity};
use crate::workflow::{CALLER_HEADER, SERVICE_CALLER_PREFIX};

const NOW: &str = "now";
const LATER: &str = "later";
const TICKET: &str = "ticket";
const OUTCOME: &str = "outcome";
const FAILED: &str = "failed";
const CANCELLED: &str = "cancelled";

/// The reply of a handler to a request, or the deferral of that reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The reply to the handled event.
    Now { position: TopicOffset, body: ReplyBody },
    /// The handled event stays an open request until the deadline of its ticket, which has one. The group of the
    /// handler may answer it, and so may these services.
    Later { ticket: Ticket, groups: Vec<GroupName> },
    /// The reply to the request of a ticket.
    ToTicket { ticket: Ticket, body: ReplyBody },
}

/// What a handler tells its caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyBody {
    Json(Arc<str>),
    /// The work failed with this error. A long text is [truncated](cut_message).
    Failed(Arc<str>),
    Cancelled,
}

impl From<ReplyBody> for Answer {
    fn from(body: ReplyBody) -> Self {
        match body {
            ReplyBody::Json(json) => Self::Replied(json),
            ReplyBody::Failed(error) => Self::Failed(error),
            ReplyBody::Cancelled => Self::Cancelled,
        }
    }
}

/// Why a [`Reply`] cannot be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BadReply {
    #[error("reply of {n_bytes} bytes exceeds {REPLY_BYTES_MAX} bytes")]
    TooLarge { n_bytes: usize },
    #[error("a ticket names {n_groups} services; the limit is {TICKET_GROUPS_MAX}")]
    TooManyGroups { n_groups: usize },
}

/// The name under which an event asks a group: one of its former names, or else its current name.
pub fn asked_name<'a>(event: &'a Event, current: &'a str, former: &FormerNames) -> &'a str {
    match event.reply_address() {
        Some(address) if former.contains(address.group) => address.group,
        _ => current,
    }
}

/// Whether the publisher of an event has asked this group for a reply. Other replies need not be encoded.
pub fn is_wanted(event: &Event, group: &str) -> bool {
    event.reply_address().is_some_and(|address| address.group == group)
}

/// The ticket of the event at this position, without a deadline, and the wall time from which a deadline counts.
/// `None` unless its publisher has asked this group. Each attempt gets the same.
pub fn ticket_of(
    event: &Event,
    position: TopicOffset,
    group: &str,
    cell: u16,
) -> Option<(Ticket, u64)> {
    let asked_ms = event.reply_address().filter(|address| address.group == group)?.asked_ms;
    let identity = request_identity(event.id(), asked_ms);
    Some((Ticket { position, identity, cell, deadline_ms: None }, asked_ms))
}

/// The ticket that a section answers, if it is a [`Reply::ToTicket`]. It reads no reply, and so checks none.
pub fn answered_ticket(records: &Records) -> Option<Ticket> {
    let event = records.is_reply().then(|| records.events().next())??.ok()?;
    event.is_kind(TICKET).then(|| event.id().parse().ok())?
}

impl Reply {
    /// The position of its request.
    pub const fn position(&self) -> TopicOffset {
        match self {
            Self::Now { position, .. } => *position,
            Self::Later { ticket, .. } | Self::ToTicket { ticket, .. } => ticket.position,
        }
    }

    /// Encodes it for the handler of an event with this key.
    ///
    /// # Errors
    /// If it breaks a limit.
    pub fn section(&self, key: &[u8]) -> Result<Bytes, BadReply> {
        self.check()?;
        let position = self.position();
        let encode = |kind, id: &str, outcome: Option<&str>, payload: &str| {
            let mut pairs = Vec::new();
            if let Some(outcome) = outcome {
                headers::put(&mut pairs, OUTCOME, outcome);
            }
            let payload = payload.as_bytes();
            let event = NewEvent { id, kind, key, time_ms: 0, headers: &pairs, payload };
            let n_bytes = RECORDS_HEADER_BYTES + event.encoded_bytes();
            let mut records = RecordsBuilder::with_capacity(n_bytes);
            records.push(&event);
            records.mark_reply();
            records.finish(position.topic, ProducerId::NONE, Sequence::new(position.offset.get()))
        };
        let encode_body = |kind, id: &str, body: &ReplyBody| match body {
            ReplyBody::Json(json) => encode(kind, id, None, json),
            ReplyBody::Failed(error) => encode(kind, id, Some(FAILED), cut_message(error)),
            ReplyBody::Cancelled => encode(kind, id, Some(CANCELLED), ""),
        };
        Ok(match self {
            Self::Now { body, .. } => encode_body(NOW, "-", body),
            Self::Later { ticket, groups } => {
                let groups: Vec<_> = groups.iter().map(GroupName::as_str).collect();
                encode(LATER, &ticket.to_string(), None, &groups.join(","))
            }
            Self::ToTicket { ticket, body } => encode_body(TICKET, &ticket.to_string(), body),
        })
    }

    /// The reply in a section. `None` unless the section is a valid reply.
    pub fn parse(records: &Records) -> Option<Self> {
        if !records.is_reply() || records.n_events != 1 || records.check().is_err() {
            return None;
        }
        let position = TopicOffset::new(records.topic, Offset::new(records.sequence.get()));
        let event = records.events().next()?.ok()?;
        let payload = str::from_utf8(event.payload()).ok()?;
        let ticket = || event.id().parse().ok().filter(|it: &Ticket| it.position == position);
        let body = || match event.header(OUTCOME) {
            None => Some(ReplyBody::Json(payload.into())),
            Some(FAILED) => Some(ReplyBody::Failed(cut_message(payload).into())),
            Some(CANCELLED) => Some(ReplyBody::Cancelled),
            Some(_) => None,
        };
        let reply = match event.kind() {
            NOW => Self::Now { position, body: body()? },
            LATER => {
                let groups = payload.split_terminator(',').map(|name| GroupName::new(name).ok());
                let ticket = ticket().filter(|it| it.deadline_ms.is_some())?;
                Self::Later { ticket, groups: groups.collect::<Option<_>>()? }
            }
            TICKET => Self::ToTicket { ticket: ticket()?, body: body()? },
            _ => return None,
        };
        reply.check().is_ok().then_some(reply)
    }

    fn check(&self) -> Result<(), BadReply> {
        match self {
            Self::Now { body: ReplyBody::Json(json), .. }
            | Self::ToTicket { body: ReplyBody::Json(json), .. }
                if json.len() > REPLY_BYTES_MAX =>
            {
                Err(BadReply::TooLarge { n_bytes: json.len() })
            }
            Self::Later { groups, .. } if groups.len() > TICKET_GROUPS_MAX => {
                Err(BadReply::TooManyGroups { n_groups: groups.len() })
            }
            _ => Ok(()),
        }
    }
}

/// Who may read the result of the run that this event starts, besides the service's operators: a credential's name,
/// or [`SERVICE_CALLER_PREFIX`] and the service that has emitted it. It is empty if neither is known.
///
/// A request can join a run by its ID, so its caller is always the one who gets its answer.
pub fn caller_of(start: &Event) -> String {
    let emitter = || headers::emitter(&headers::parse(start.headers()).ok()?);
    if let Some(request) = start.reply_address() {
        if request.ask.is_none() {
            return request.caller.unwrap_or_default().to_owned();
        }
        let service = emitter().map(|service| service.to_string()).unwrap_or_default();
        return format!("{SERVICE_CALLER_PREFIX}{service}");
    }
    let credential = start.publisher().filter(|name| CredentialName::new(*name).is_ok());
    let named = start.header(CALLER_HEADER).filter(|name| CredentialName::new(*name).is_ok());
    match named.or(credential) {
        Some(caller) => caller.to_owned(),
        None => {
            emitter().map(|service| format!("{SERVICE_CALLER_PREFIX}{service}")).unwrap_or_default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::TopicId;

    #[test]
    fn each_kind_of_reply_survives_its_section() {
        let position = TopicOffset::new(TopicId::new(1), Offset::new(2));
        let ticket = Ticket { position, identity: 3, cell: 0, deadline_ms: Some(4) };
        let groups = ["a", "b"].map(|name| GroupName::new(name).unwrap()).to_vec();
        for reply in [
            Reply::Now { position, body: ReplyBody::Json("null".into()) },
            Reply::Now { position, body: ReplyBody::Failed("no".into()) },
            Reply::Now { position, body: ReplyBody::Cancelled },
            Reply::ToTicket { ticket, body: ReplyBody::Failed("".into()) },
            Reply::ToTicket { ticket, body: ReplyBody::Cancelled },
            Reply::Later { ticket, groups },
            Reply::Later { ticket, groups: Vec::new() },
            Reply::ToTicket { ticket, body: ReplyBody::Json("[1]".into()) },
        ] {
            let records = Records::parse(reply.section(b"k").unwrap()).unwrap();
            assert_eq!(Reply::parse(&records), Some(reply));
        }
    }
}
