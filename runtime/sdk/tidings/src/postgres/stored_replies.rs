//! The replies of a handler in the column `reply` of the inbox, from which a repeat of its event gives them again.
//!
//! A plain reply is stored as it is, unless it has the text `$tidings`. All else is an object with one field, whose
//! parts are named as in an ack over HTTP:
//!
//! ```text
//!   {"$tidings": {"reply": JSON, "reply_later": {"within_ms": N, "services": […]}, "ticket_replies": [{"ticket": "…", "reply": JSON}]}}
//! ```

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use tidings_types::layout::reply::{Reply, ReplyBody};
use tidings_types::ticket::Ticket;

use crate::context::ServiceContext;
use crate::emit::Emitted;
use crate::failure::{Failure, Handled};
use crate::metadata::Metadata;
use crate::returned::Returned;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope {
    #[serde(rename = "$tidings")]
    replies: StoredReplies,
}

#[derive(Default, Serialize, Deserialize)]
struct StoredReplies {
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    reply: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reply_later: Option<Deferral>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ticket_replies: Vec<TicketReply>,
}

#[derive(Serialize, Deserialize)]
struct Deferral {
    within_ms: u64,
    #[serde(default)]
    services: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct TicketReply {
    ticket: String,
    reply: Box<RawValue>,
}

/// Reads a field whose value may be `null`.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

impl StoredReplies {
    fn parse(json: &str) -> Option<Self> {
        // Serde would also read a struct from a list.
        let envelope = Some(json).filter(|json| json.trim_start().starts_with('{'))?;
        serde_json::from_str::<Envelope>(envelope).ok().map(|it| it.replies)
    }
}

/// The value of the column for these replies to a request that was sent at `asked_ms`; `None` if there are none.
pub(super) fn encode(replies: &[Reply], asked_ms: u64) -> serde_json::Result<Option<String>> {
    match replies {
        [] => return Ok(None),
        [Reply::Now { body: ReplyBody::Json(json), .. }] if !json.contains("$tidings") => {
            return Ok(Some(json.to_string()));
        }
        _ => {}
    }
    let mut stored = StoredReplies::default();
    for reply in replies {
        match reply {
            Reply::Now { body: ReplyBody::Json(json), .. } => {
                stored.reply = Some(RawValue::from_string(json.to_string())?)
            }
            Reply::Later { ticket, groups: services } => {
                let within_ms = ticket.deadline_ms.unwrap_or_default().saturating_sub(asked_ms);
                let services = services.iter().map(ToString::to_string).collect();
                stored.reply_later = Some(Deferral { within_ms, services });
            }
            Reply::ToTicket { ticket, body: ReplyBody::Json(json) } => {
                let reply = RawValue::from_string(json.to_string())?;
                stored.ticket_replies.push(TicketReply { ticket: ticket.to_string(), reply });
            }
            Reply::Now { .. } | Reply::ToTicket { .. } => {
                unreachable!("only workflows reply with failures, and they have no database")
            }
        }
    }
    serde_json::to_string(&Envelope { replies: stored }).map(Some)
}

/// Gives the replies in the value of the column again, for a repeat of `event`.
pub(crate) fn replay(
    column: String,
    emitted: &mut Emitted,
    event: &Metadata,
    context: &ServiceContext,
) -> Handled {
    let Some(stored) = StoredReplies::parse(&column) else {
        emitted.reply(|| Returned::Now(Ok(column.into_bytes())), event, context);
        return Ok(());
    };
    if let Some(json) = stored.reply {
        emitted.reply(|| Returned::Now(Ok(json.get().into())), event, context);
    }
    if let Some(Deferral { within_ms, services }) = stored.reply_later {
        let ticket = emitted.ticket(services, Duration::from_millis(within_ms), event, context);
        emitted.reply(|| Returned::Later(ticket), event, context);
    }
    for TicketReply { ticket, reply } in stored.ticket_replies {
        let ticket = Ticket::parse(&ticket)
            .map_err(|error| Failure::unstorable(format!("the reply in the inbox: {error}")))?;
        emitted.reply_to(ticket, || Ok(reply.get().into()), event, context);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidings_types::id::TopicId;
    use tidings_types::name::GroupName;
    use tidings_types::offset::{Offset, TopicOffset};

    use super::*;

    fn position() -> TopicOffset {
        TopicOffset::new(TopicId::new(1), Offset::new(2))
    }

    fn now(json: &str) -> Reply {
        Reply::Now { position: position(), body: ReplyBody::Json(json.into()) }
    }

    #[test]
    fn a_plain_reply_is_stored_as_it_is_unless_it_looks_like_an_envelope() {
        assert_eq!(encode(&[], 0).unwrap(), None);
        for json in ["null", "[{}]", r#"{"reply":1}"#] {
            assert_eq!(encode(&[now(json)], 0).unwrap().as_deref(), Some(json));
            assert!(StoredReplies::parse(json).is_none());
        }
        for lookalike in [r#"{"$tidings":{}}"#, r#"{"$tidings":1,"other":2}"#] {
            let column = encode(&[now(lookalike)], 0).unwrap().unwrap();
            assert_eq!(StoredReplies::parse(&column).unwrap().reply.unwrap().get(), lookalike);
        }
    }

    #[test]
    fn a_deferral_and_the_replies_to_tickets_survive_the_column() {
        let ticket = Ticket { position: position(), identity: 3, cell: 0, deadline_ms: Some(70) };
        let later = Reply::Later { ticket, groups: vec![GroupName::new("orders").unwrap()] };
        let column = encode(&[later], 10).unwrap().unwrap();
        assert_eq!(
            column,
            r#"{"$tidings":{"reply_later":{"within_ms":60,"services":["orders"]}}}"#
        );

        let answer = Reply::ToTicket { ticket, body: ReplyBody::Json("[1]".into()) };
        let column = encode(&[now("null"), answer], 10).unwrap().unwrap();
        let stored = StoredReplies::parse(&column).unwrap();
        assert_eq!(stored.reply.unwrap().get(), "null");
        assert_eq!(stored.ticket_replies[0].ticket, ticket.to_string());
        assert_eq!(stored.ticket_replies[0].reply.get(), "[1]");
    }
}
