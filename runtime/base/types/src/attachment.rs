//! Attachments: the records sections that a command carries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A records section in a [command](crate::layout::command). Attachments are equal if they have the same bytes.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// The position of `body` in the data of its entry; 0 until the command is parsed from an entry.
    #[serde(skip)]
    pub at: u32,
    pub body: Bytes,
}

impl From<Bytes> for Attachment {
    fn from(body: Bytes) -> Self {
        Self { at: 0, body }
    }
}

impl PartialEq for Attachment {
    fn eq(&self, other: &Self) -> bool {
        self.body == other.body
    }
}
