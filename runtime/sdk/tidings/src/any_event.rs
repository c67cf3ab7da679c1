//! The argument of a catch-all handler: an event whose type the service need not know.

use serde::de::DeserializeOwned;

use crate::codec::{DecodeError, Json};

/// The payload of an event of any type, for a handler of [`Plan::on_any`](crate::plan::Plan::on_any).
///
/// Its topic, type, key and headers are in the context's [`Metadata`](crate::metadata::Metadata). It cannot be
/// published or emitted, because it has no topic; publish a [`RawEvent`](crate::publish::RawEvent) instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnyEvent {
    pub(crate) payload: Vec<u8>,
}

impl AnyEvent {
    /// The payload as it was published, which is usually JSON. It is empty for a tombstone.
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// Decodes the payload, for example as a `serde_json::Value`.
    ///
    /// # Errors
    /// A [`DecodeError`] if the payload is not valid JSON for this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        Json::decode(&self.payload)
    }
}
