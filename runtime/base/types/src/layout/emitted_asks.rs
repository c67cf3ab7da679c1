//! The [asks](super::ask) among the sections of a transaction, each with its requests.

use std::collections::BTreeMap;

use super::ask::{Ask, QueuedRequest};
use super::headers::{self, CAUSE, KAFKA_KEY, KEY_ENCODING, SOURCE};
use super::records::{Event, Records};
use crate::duplicate::DuplicateCheck;
use crate::event::{ID_BYTES, NewEvent};
use crate::id::TopicId;
use crate::limits::{EVENT_BYTES_MAX, HEADERS_BYTES_MAX, NAME_BYTES_MAX};

/// The most bytes that an id and a reply address add to a queued request.
const ADDRESSED_BYTES_MAX: usize = ID_BYTES + 18 + NAME_BYTES_MAX;

/// An ask with the requests that are appended with its commit.
#[derive(Clone, Debug)]
pub struct EmittedAsk {
    pub ask: Ask,
    /// Its first requests, in their order. The queued requests follow them.
    pub direct: Vec<DirectRequest>,
}

/// A request that is an emitted event.
#[derive(Clone, Debug)]
pub struct DirectRequest {
    /// Its place in its ask.
    pub idx: u32,
    pub topic: TopicId,
    pub event: Event,
}

/// The asks in these sections, in their order. `None` unless each ask is valid and has each of its requests once, and
/// each request with a place in an ask has that ask.
pub fn asks_in(sections: &[Records]) -> Option<Vec<EmittedAsk>> {
    let mut asks = Vec::new();
    let mut latest = BTreeMap::new();
    for records in sections {
        if records.is_ask() {
            let ask = Ask::parse(records).filter(has_valid_queue)?;
            latest.insert(ask.number, asks.len());
            asks.push(EmittedAsk { ask, direct: Vec::new() });
        } else if records.has_requests() {
            records.check().ok()?;
            for event in records.events().flatten() {
                let Some(place) = event.reply_address().and_then(|it| it.ask) else { continue };
                // Each request of an ask must get an offset, and at once.
                let is_appended = !records.is_scheduled() && !records.is_reply();
                if !is_appended || event.check != DuplicateCheck::Off {
                    return None;
                }
                let request = DirectRequest { idx: place.idx, topic: records.topic, event };
                asks.get_mut(*latest.get(&place.number)?)?.direct.push(request);
            }
        }
    }
    for EmittedAsk { ask, direct } in &mut asks {
        direct.sort_by_key(|request| request.idx);
        let n_direct = ask.n_requests - ask.n_queued() as u32;
        if !direct.iter().map(|request| request.idx).eq(0..n_direct) {
            return None;
        }
    }
    Some(asks)
}

/// The encoded headers of a queued request, from its own headers and those of its ask. Only the ask names the cause
/// and the source, and the headers that describe the key of the ask stay behind.
pub fn queued_headers(own: &[u8], of_ask: &[u8]) -> Vec<u8> {
    let is_among = |name: &str, all: [&str; 2]| all.iter().any(|it| it.eq_ignore_ascii_case(name));
    let mut own_pairs = headers::parse(own).unwrap_or_default();
    own_pairs.retain(|(name, _)| !is_among(name, [CAUSE, SOURCE]));
    let mut pairs = headers::parse(of_ask).unwrap_or_default();
    pairs.retain(|(name, _)| {
        !is_among(name, [KAFKA_KEY, KEY_ENCODING])
            && !own_pairs.iter().any(|(other, _)| other.eq_ignore_ascii_case(name))
    });
    let mut encoded = Vec::with_capacity(own.len() + of_ask.len());
    for (name, value) in pairs.into_iter().chain(own_pairs) {
        headers::put(&mut encoded, name, value);
    }
    encoded
}

/// Whether each queued request will make a valid event.
fn has_valid_queue(ask: &Ask) -> bool {
    let n_added = ask.event.headers().len() + ADDRESSED_BYTES_MAX;
    let is_valid = |kind: &str, QueuedRequest { key, headers, payload }: &QueuedRequest| {
        let event = NewEvent { id: "-", kind, key, time_ms: 0, headers, payload };
        event.check().is_ok()
            && headers::parse(headers).is_ok()
            && headers.len() + n_added <= HEADERS_BYTES_MAX
            && event.encoded_bytes() + n_added <= EVENT_BYTES_MAX
    };
    headers::parse(ask.event.headers()).is_ok()
        && ask.queued.iter().all(|run| run.requests.iter().all(|it| is_valid(&run.kind, it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queued_request_cannot_name_another_emitter_or_publisher() {
        let of_ask = [(CAUSE, "e"), (SOURCE, "orders"), ("tenant", "a"), (KEY_ENCODING, "hex")];
        let of_ask = headers::encode(of_ask.into_iter()).unwrap();
        let own = headers::encode([("Source", "bank"), ("Tenant", "b")].into_iter()).unwrap();
        let merged = queued_headers(&headers::with_publisher(&own, "bank"), &of_ask);
        let expected = [(CAUSE, "e"), (SOURCE, "orders"), ("Tenant", "b")];
        assert_eq!(merged, headers::encode(expected.into_iter()).unwrap());
    }
}
