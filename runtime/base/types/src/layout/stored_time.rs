//! The stored time that an event carries when it is appended a second time: as a keyed copy, or by a move between cells.

use super::headers;
use super::records::Event;
use crate::cell::Way;
use crate::name::TopicName;

/// The header with the time at which the event was first stored, in milliseconds since 1970.
pub const FIRST_STORED: &str = "tidings-stored-ms";
/// The value of [`FIRST_STORED`] if that time is lost.
pub const UNKNOWN: &str = "unknown";

/// Where the stored time of an event comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredTime {
    /// It is the time of the event's entry in this log.
    InLog,
    Carried {
        stored_ms: u64,
    },
    /// The event is the copy of one that its topic no longer had.
    Unknown,
}

impl StoredTime {
    /// A publisher can set any header, so it counts only where tidings has written it. Few events need their `topic`.
    pub fn of(event: &Event, topic: impl FnOnce() -> Option<TopicName>) -> Self {
        let Some(value) = event.header(FIRST_STORED) else { return Self::InLog };
        if event.way() != Way::Moved && !topic().is_some_and(|name| name.is_keyed_topic()) {
            return Self::InLog;
        }
        value.parse().map_or(Self::Unknown, |stored_ms| Self::Carried { stored_ms })
    }
}

/// The event with this [`FIRST_STORED`]. If it has no room for that, it only loses the one that its publisher has set.
pub fn with_stored_time(event: Event, stored_ms: u64) -> Event {
    let with_value = |value: String| {
        event.with_headers(&headers::replace(event.headers(), &[(FIRST_STORED.to_owned(), value)]))
    };
    with_value(stored_ms.to_string()).or_else(|| with_value(String::new())).unwrap_or(event)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cell::Serial;
    use crate::cell::mirror::Stamp;
    use crate::event::NewEvent;
    use crate::id::TopicId;
    use crate::layout::records::{only_event, single_event};

    fn time_in(topic: &str, event: &Event) -> StoredTime {
        StoredTime::of(event, || TopicName::new(topic).ok())
    }

    #[test]
    fn a_publisher_cannot_choose_the_stored_time() {
        let headers = &headers::encode([(FIRST_STORED, "1")].into_iter()).unwrap();
        let forged =
            NewEvent { id: "i", kind: "t.v1", key: b"k", time_ms: 0, headers, payload: b"" };
        let forged = only_event(single_event(TopicId::new(1), &forged)).unwrap();
        assert_eq!(time_in("bids", &forged), StoredTime::InLog);

        let sent = with_stored_time(forged, 7);
        let mut moved = Vec::new();
        headers::put_moved(
            sent.headers(),
            Stamp { epoch: 0, serial: Serial::default() },
            &mut moved,
        );
        let moved = sent.with_headers(&moved).unwrap();
        assert_eq!(time_in("bids", &moved), StoredTime::Carried { stored_ms: 7 });
        assert_eq!(time_in("tidings.keyed.bidders", &sent), StoredTime::Carried { stored_ms: 7 });
    }
}
