//! The headers of a delivered event, and the headers that an emitted event inherits from it.

use tidings_core::worker_batches::Delivery;
use tidings_types::derived_id::looks_derived;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::NewEvent;
use tidings_types::layout::headers::{self, CAUSE, CHOSEN_ID, KAFKA_KEY, KEY_ENCODING, SOURCE};
use tidings_types::rounds::{self, ROUNDS};

/// The headers that are always propagated. Every emitted event inherits these: W3C Trace Context, and the CloudEvents
/// extension "Correlation".
const ALWAYS_PROPAGATED: [&str; 3] = ["traceparent", "tracestate", "correlationid"];
/// The headers that say which bytes the key has at Kafka. An emitted event inherits them together with the key.
const OF_KEY: [&str; 2] = [KEY_ENCODING, KAFKA_KEY];
/// The headers that tidings sets on emitted events, and that authors can neither set nor propagate.
const RESERVED: [&str; 4] = [CAUSE, SOURCE, ROUNDS, CHOSEN_ID];
/// The shortest delay that counts as intended. An event with this delay repeats on purpose, like a timer, so its rounds
/// are not counted.
const INTENDED_DELAY_MS: u64 = 50;
/// The bytes by which the headers of an emitted event usually exceed its own and those of its cause, at most.
const ADDED_BYTES: usize = 128;

/// The headers that the publisher has set. Malformed headers count as none.
pub fn all(delivery: &Delivery) -> impl Iterator<Item = (&str, &str)> {
    headers::parse(delivery.event.headers()).unwrap_or_default().into_iter()
}

/// The first value of a header. The case of names does not matter, as in HTTP.
pub fn find<'a>(delivery: &'a Delivery, name: &str) -> Option<&'a str> {
    all(delivery).find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

pub fn is_reserved(name: &str) -> bool {
    RESERVED.iter().any(|reserved| reserved.eq_ignore_ascii_case(name))
}

/// Encodes the headers of an event that is emitted with a delay: its cause, its source, its rounds, its own headers,
/// and the propagated headers of its cause that it does not have itself.
///
/// # Errors
/// If one of its own headers is reserved.
pub fn of_emitted(
    event: &NewEvent<'_>,
    check: DuplicateCheck,
    delay_ms: u64,
    cause: &Delivery,
    group: &str,
    propagated: &[&str],
) -> Result<Vec<u8>, String> {
    let counts_rounds = delay_ms < INTENDED_DELAY_MS && cause.event.header(CAUSE).is_some();
    let mut encoded = encode(event, counts_rounds, cause, group, propagated)?;
    // Events with a derived ID are the same whatever their key, so a chosen ID must not pass for one.
    if check != DuplicateCheck::Off && looks_derived(event.id) {
        headers::put(&mut encoded, CHOSEN_ID, "true");
    }
    Ok(encoded)
}

/// As [`of_emitted`], for a request of an ask or for the event with its answers. These have no rounds, because a key
/// that asks again and again is no cycle of events.
pub(super) fn of_asked(
    event: &NewEvent<'_>,
    cause: &Delivery,
    group: &str,
    propagated: &[&str],
) -> Result<Vec<u8>, String> {
    encode(event, false, cause, group, propagated)
}

fn encode(
    event: &NewEvent<'_>,
    counts_rounds: bool,
    cause: &Delivery,
    group: &str,
    propagated: &[&str],
) -> Result<Vec<u8>, String> {
    let own = headers::parse(event.headers).unwrap_or_default();
    let inherited = cause.event.headers();
    let mut encoded = Vec::with_capacity(event.headers.len() + inherited.len() + ADDED_BYTES);
    headers::put(&mut encoded, CAUSE, cause.event.id());
    headers::put(&mut encoded, SOURCE, group);
    if counts_rounds {
        let before = cause.event.header(ROUNDS).unwrap_or_default();
        headers::put(&mut encoded, ROUNDS, &rounds::after_step(before, group, event.kind));
    }
    for &(name, value) in &own {
        if is_reserved(name) {
            return Err(format!("the header {name} is set by tidings"));
        }
        headers::put(&mut encoded, name, value);
    }
    let inherits_key = !event.key.is_empty()
        && event.key == cause.event.key()
        && !own.iter().any(|(name, _)| OF_KEY.contains(name));
    for (name, value) in headers::raw_pairs(inherited) {
        let is_it = |other: &str| other.as_bytes().eq_ignore_ascii_case(name);
        let is_propagated = ALWAYS_PROPAGATED.iter().chain(propagated).any(|other| is_it(other))
            || (inherits_key && OF_KEY.iter().any(|other| other.as_bytes() == name));
        if is_propagated
            && !own.iter().any(|(other, _)| is_it(other))
            && let (Ok(name), Ok(value)) = (str::from_utf8(name), str::from_utf8(value))
        {
            headers::put(&mut encoded, name, value);
        }
    }
    Ok(encoded)
}
