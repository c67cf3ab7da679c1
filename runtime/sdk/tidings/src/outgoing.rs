//! An event to publish or emit, without its type, so that the code that sends it is compiled only once.

use std::fmt::Write;

use crate::codec::EncodeError;
use crate::event::{Event, EventType, decode_as};

/// The parts of [`Event`] that a sender needs, as a trait object.
pub(crate) trait Outgoing: Sync {
    fn event_type(&self) -> EventType;

    /// As [`Event::chosen_id`].
    fn id(&self) -> Option<&str>;

    /// As [`Event::headers`].
    fn header_pairs(&self) -> &[(String, String)];

    fn write_key(&self, target: &mut String);

    fn write_payload(&self, target: &mut Vec<u8>) -> Result<(), EncodeError>;

    /// Decodes `payload` as a consumer would, and encodes that copy into `target`.
    fn round_trip(&self, payload: &[u8], target: &mut Vec<u8>) -> Result<(), EncodeError>;
}

impl<E: Event> Outgoing for E {
    fn event_type(&self) -> EventType {
        self.type_of()
    }

    fn id(&self) -> Option<&str> {
        self.chosen_id()
    }

    fn header_pairs(&self) -> &[(String, String)] {
        self.headers()
    }

    fn write_key(&self, target: &mut String) {
        write!(target, "{}", self.key()).expect("writing to a String cannot fail");
    }

    fn write_payload(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.encode(target)
    }

    fn round_trip(&self, payload: &[u8], target: &mut Vec<u8>) -> Result<(), EncodeError> {
        match decode_as::<E>(self.type_of().name, payload) {
            Ok(copy) => copy.encode(target),
            Err(error) => Err(EncodeError::undecodable(error)),
        }
    }
}

/// A borrowed event with other headers.
pub(crate) struct Relabeled<'a> {
    pub(crate) event: &'a dyn Outgoing,
    pub(crate) headers: Vec<(String, String)>,
}

impl Outgoing for Relabeled<'_> {
    fn event_type(&self) -> EventType {
        self.event.event_type()
    }

    fn id(&self) -> Option<&str> {
        self.event.id()
    }

    fn header_pairs(&self) -> &[(String, String)] {
        &self.headers
    }

    fn write_key(&self, target: &mut String) {
        self.event.write_key(target);
    }

    fn write_payload(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.event.write_payload(target)
    }

    fn round_trip(&self, payload: &[u8], target: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.event.round_trip(payload, target)
    }
}
