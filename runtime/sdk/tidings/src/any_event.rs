//! The argument of a catch-all handler: an event whose type the service need not know.

use serde::de::DeserializeOwned;

use crate::codec::{DecodeError, Json};

/// The content of an event of any type, for a handler of [`Plan::on_any`](crate::plan::Plan::on_any).
///
/// Its topic, type, key and headers are in the [`Metadata`](crate::metadata::Metadata) of the handler's context. It cannot be
/// published or emitted, because it has no topic; publish a [`RawEvent`](crate::publish::RawEvent) instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnyEvent {
    pub(crate) payload: Vec<u8>,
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
