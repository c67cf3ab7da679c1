//! The body of a message, which is encoded only when its link writes it.
//!
//! So the thread of the sender copies no payload, and the link encodes straight into its buffer.

use std::fmt;

use bytes::Bytes;
use serde::Serialize;
use tidings_types::codec::{encode_into, encoded_bytes};

/// A message of a known size.
pub struct Body {
    n_bytes: usize,
    append: Append,
}

type Append = Box<dyn FnOnce(&mut Vec<u8>) + Send>;

impl Body {
    /// A body with the [encoding](tidings_types::codec::encode) of a message.
    pub fn encoding(message: impl Serialize + Send + 'static) -> Self {
        let n_bytes = encoded_bytes(&message);
        Self { n_bytes, append: Box::new(move |buffer| encode_into(&message, buffer)) }
    }

    /// The encoded size, by which queues are limited.
    pub const fn n_bytes(&self) -> usize {
        self.n_bytes
    }

    /// Encodes the message on the calling thread.
    pub fn into_bytes(self) -> Bytes {
        let mut buffer = Vec::new();
        self.append_to(&mut buffer);
        buffer.into()
    }

    pub(crate) fn append_to(self, buffer: &mut Vec<u8>) {
        buffer.reserve(self.n_bytes);
        (self.append)(buffer);
    }
}

/// Bytes are sent as they are.
impl<B: AsRef<[u8]> + Send + 'static> From<B> for Body {
    fn from(bytes: B) -> Self {
        let n_bytes = bytes.as_ref().len();
        Self { n_bytes, append: Box::new(move |buffer| buffer.extend_from_slice(bytes.as_ref())) }
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Body").field("n_bytes", &self.n_bytes).finish_non_exhaustive()
    }
}
