//! A ticket: the name of an open request, with which a later handler answers it.
//!
//! ```text
//!   text   t1.<topic u32 · offset u64 · identity u64 · cell u16 · check u32, in base64url>[.<deadline_ms>]
//! ```
//!
//! A ticket is no secret and gives no right: the replicated state knows which groups may answer, and until when. The
//! check only finds a ticket that was cut or edited, and the deadline only lets a handler see that it comes too late.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::id::TopicId;
use crate::offset::{Offset, TopicOffset};

/// The text of the ticket of an event for which nobody waits. An answer to it does nothing.
pub const VOID_TICKET: &str = "t1.void";

const PREFIX: &str = "t1.";
const FIELD_BYTES: usize = 22;

/// Names one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// Where the cluster looks for the request. It counts only if the request there has this `identity`.
    pub position: TopicOffset,
    /// See [`request_identity`].
    pub identity: u64,
    /// The number of the cell that has the request; 0 in a cluster that is no cell.
    pub cell: u16,
    /// The wall time at which the request expires, in milliseconds since 1970, if the text names it.
    pub deadline_ms: Option<u64>,
}

/// A text that tidings has not given out as a ticket.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{found:?} is not a ticket, or was modified in transit")]
pub struct BadTicket {
    /// The first 80 characters of the text.
    pub found: String,
}

/// The hash that tells a request from all others: from a request with its offset after a restore, and from a later
/// request with its id. `asked_ms` is that of its [reply address](crate::layout::headers::ReplyAddress).
pub fn request_identity(id: &str, asked_ms: u64) -> u64 {
    xxh3_64_with_seed(id.as_bytes(), asked_ms)
}

impl Ticket {
    /// Parses a text; `None` for the [`VOID_TICKET`].
    ///
    /// # Errors
    /// If the text is no ticket.
    pub fn parse(text: &str) -> Result<Option<Self>, BadTicket> {
        if text == VOID_TICKET { Ok(None) } else { text.parse().map(Some) }
    }

    /// Whether its deadline has passed at this wall time.
    pub fn is_expired(&self, wall_ms: u64) -> bool {
        self.deadline_ms.is_some_and(|deadline_ms| wall_ms >= deadline_ms)
    }

    fn read(text: &str) -> Option<Self> {
        let text = text.strip_prefix(PREFIX)?;
        let (name, deadline_ms) = match text.split_once('.') {
            Some((name, deadline)) => (name, Some(deadline.parse().ok()?)),
            None => (text, None),
        };
        let bytes = URL_SAFE_NO_PAD.decode(name).ok()?;
        let (mut fields, check) = bytes.split_at_checked(FIELD_BYTES)?;
        if check != crc32c::crc32c(fields).to_le_bytes() {
            return None;
        }
        let topic = TopicId::new(fields.get_u32_le());
        let offset = Offset::new(fields.get_u64_le());
        let identity = fields.get_u64_le();
        let cell = fields.get_u16_le();
        Some(Self { position: TopicOffset::new(topic, offset), identity, cell, deadline_ms })
    }
}

/// A payload in which each ticket is replaced by its request's identity. A restored cell gives the same request
/// another position.
pub fn without_positions(payload: &[u8]) -> Cow<'_, [u8]> {
    const NAME_CHARS: usize = PREFIX.len() + ((FIELD_BYTES + size_of::<u32>()) * 4).div_ceil(3);
    let mut replaced = Cow::Borrowed(payload);
    for (at, window) in payload.windows(NAME_CHARS).enumerate() {
        if window.starts_with(PREFIX.as_bytes())
            && let Some(ticket) = str::from_utf8(window).ok().and_then(Ticket::read)
            && let Some(name) = replaced.to_mut().get_mut(at..at + NAME_CHARS)
        {
            name.copy_from_slice(format!("{:0NAME_CHARS$}", ticket.identity).as_bytes());
        }
    }
    replaced
}

impl FromStr for Ticket {
    type Err = BadTicket;

    fn from_str(text: &str) -> Result<Self, BadTicket> {
        Self::read(text).ok_or_else(|| BadTicket { found: text.chars().take(80).collect() })
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = Vec::with_capacity(FIELD_BYTES + size_of::<u32>());
        bytes.put_u32_le(self.position.topic.get());
        bytes.put_u64_le(self.position.offset.get());
        bytes.put_u64_le(self.identity);
        bytes.put_u16_le(self.cell);
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))?;
        self.deadline_ms.map_or(Ok(()), |deadline_ms| write!(f, ".{deadline_ms}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket(deadline_ms: Option<u64>) -> Ticket {
        let position = TopicOffset::new(TopicId::new(1), Offset::new(2));
        Ticket { position, identity: request_identity("a", 3), cell: 4, deadline_ms }
    }

    #[test]
    fn a_ticket_survives_its_text_with_and_without_a_deadline() {
        for ticket in [ticket(None), ticket(Some(5))] {
            assert_eq!(Ticket::parse(&ticket.to_string()), Ok(Some(ticket)));
        }
        assert_eq!(Ticket::parse(VOID_TICKET), Ok(None));
    }

    #[test]
    fn payloads_whose_tickets_differ_only_in_their_positions_are_equal() {
        let payload = |ticket: Ticket| format!(r#"{{"a":"{ticket}","b":["t1.x","{ticket}"]}}"#);
        let first = ticket(Some(5));
        let moved = Ticket { position: TopicOffset::new(TopicId::new(1), Offset::new(9)), ..first };
        let [first, moved, other] = [first, moved, Ticket { identity: 1, ..first }]
            .map(|ticket| without_positions(payload(ticket).as_bytes()).into_owned());
        assert_eq!(first, moved);
        assert_ne!(first, other);
    }

    #[test]
    fn each_changed_or_missing_character_is_found() {
        let text = ticket(None).to_string();
        for idx in 0..text.len() {
            let (before, after) = text.split_at(idx);
            let other = if after.starts_with('A') { 'B' } else { 'A' };
            assert!(Ticket::parse(&format!("{before}{other}{}", after.split_at(1).1)).is_err());
            assert!(Ticket::parse(before).is_err());
        }
    }
}
