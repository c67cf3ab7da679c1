//! The argument of a catch-all handler: an event whose type the service need not know.

use std::fmt::Display;

use serde::de::DeserializeOwned;
use tidings_types::filter::ANY_TYPE;

use crate::codec::{DecodeError, EncodeError, Json};
use crate::event::Event;

/// The content of an event of any type, for a handler of [`Plan::on_any`](crate::plan::Plan::on_any).
///
/// Its topic, type, key and headers are in the [`Metadata`](crate::metadata::Metadata) of the handler's context. It cannot be
/// published or emitted, because it has no topic; publish a [`RawEvent`](crate::publish::RawEvent) instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnyEvent {
    payload: Vec<u8>,
}

impl AnyEvent {
    /// The content as it was published, which is usually JSON. It is empty for a tombstone.
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// Decodes the content, for example as a `serde_json::Value`.
    ///
    /// # Errors
    /// A [`DecodeError`] if the content is not JSON of this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        Json::decode(&self.payload)
    }
}

#[diagnostic::do_not_recommend]
impl Event for AnyEvent {
    const TOPIC: &'static str = "*";
    const TYPE: &'static str = ANY_TYPE;

    fn key(&self) -> impl Display {
        ""
    }

    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        target.extend_from_slice(&self.payload);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { payload: payload.to_vec() })
    }

    fn tombstone() -> Option<Self> {
        Some(Self { payload: Vec::new() })
    }
}
