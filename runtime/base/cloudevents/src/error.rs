//! The reasons for which a message is not a CloudEvent.

use thiserror::Error;
use tidings_api::json::Undecodable;
use tidings_types::limits::EVENT_BYTES_MAX;

/// Why a message cannot be read. Texts from the message are cut short.
#[derive(Debug, Error)]
pub enum BadCloudEvent {
    #[error(
        "the format {0:?} is not supported; send application/cloudevents+json, \
         application/cloudevents-batch+json, or binary mode"
    )]
    Format(String),
    #[error("the envelope cannot be read: {0}")]
    Envelope(#[from] serde_json::Error),
    #[error("the attribute {0} is required, and must be a non-empty string")]
    Missing(&'static str),
    #[error("specversion {0:?} is not supported; send 1.0")]
    Version(String),
    #[error("invalid attribute name {0:?}: must consist of a-z and 0-9, and must not be \"data\"")]
    Name(String),
    #[error("the header {0:?} is not percent-encoded UTF-8")]
    Encoding(String),
    #[error("the header {0:?} was sent twice, but an attribute has one value")]
    Repeated(String),
    #[error("time: {0}")]
    Time(String),
    #[error("data cannot be decoded: {0}")]
    Data(#[from] Undecodable),
    #[error("data_base64 is not base64: {0}")]
    Base64(String),
    #[error("the envelope has both data and data_base64; send only one")]
    DataTwice,
    #[error(
        "a batch of {n_events} events takes at least {n_bytes} bytes, which exceeds {EVENT_BYTES_MAX} bytes"
    )]
    BatchTooLarge { n_events: usize, n_bytes: usize },
    #[error("event {number} of the batch: {cause}")]
    InBatch {
        /// The number of the event in its batch, counted from 1.
        number: usize,
        cause: Box<Self>,
    },
}

impl BadCloudEvent {
    pub(crate) fn in_batch(self, number: usize) -> Self {
        Self::InBatch { number, cause: Box::new(self) }
    }
}

/// The start of a text for an error message; a message can hold megabytes.
pub(crate) fn cut_short(text: &str) -> String {
    text.chars().take(60).collect()
}
