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
const ADDRESSED_BYTES_MAX: usize = ID_BYTES + 19 + NAME_BYTES_MAX;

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

/// The encoded headers of a queued request, from its own headers and those of the event of its ask. Only the ask names
/// the cause and the source. As with any emitted event, the headers that describe a key are inherited only with that key.
pub fn queued_headers(request: &NewEvent<'_>, ask: &NewEvent<'_>) -> Vec<u8> {
    let is_among = |name: &str, all: [&str; 2]| all.iter().any(|it| it.eq_ignore_ascii_case(name));
    let is_of_key = |name: &str| is_among(name, [KAFKA_KEY, KEY_ENCODING]);
    let mut own_pairs = headers::parse(request.headers).unwrap_or_default();
    own_pairs.retain(|(name, _)| !is_among(name, [CAUSE, SOURCE]));
    let inherits_key = request.key == ask.key && !own_pairs.iter().any(|(name, _)| is_of_key(name));
    let mut pairs = headers::parse(ask.headers).unwrap_or_default();
    pairs.retain(|(name, _)| {
        (inherits_key || !is_of_key(name))
            && !own_pairs.iter().any(|(other, _)| other.eq_ignore_ascii_case(name))
    });
    let mut encoded = Vec::with_capacity(request.headers.len() + ask.headers.len());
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

    const EVENT: NewEvent<'static> =
        NewEvent { id: "-", kind: "t.v1", key: b"ff", time_ms: 0, headers: b"", payload: b"" };

    #[test]
    fn a_queued_request_cannot_name_another_emitter_or_publisher() {
        let of_ask = [(CAUSE, "e"), (SOURCE, "orders"), ("tenant", "a")];
        let of_ask = headers::encode(of_ask.into_iter()).unwrap();
        let own = headers::encode([("Source", "bank"), ("Tenant", "b")].into_iter()).unwrap();
        let own = headers::with_publisher(&own, "bank");
        let ask = NewEvent { headers: &of_ask, ..EVENT };
        let merged = queued_headers(&NewEvent { headers: &own, ..EVENT }, &ask);
        let expected = [(CAUSE, "e"), (SOURCE, "orders"), ("Tenant", "b")];
        assert_eq!(merged, headers::encode(expected.into_iter()).unwrap());
    }

    #[test]
    fn a_queued_request_inherits_the_kafka_key_only_with_the_key() {
        let of_key = [(KAFKA_KEY, "ff"), (KEY_ENCODING, "hex")];
        let of_key = headers::encode(of_key.into_iter()).unwrap();
        let ask = NewEvent { headers: &of_key, ..EVENT };
        assert_eq!(queued_headers(&EVENT, &ask), of_key);
        assert!(queued_headers(&NewEvent { key: b"other", ..EVENT }, &ask).is_empty());
    }
}
