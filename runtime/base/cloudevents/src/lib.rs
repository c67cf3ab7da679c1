//! The mapping between events and CloudEvents 1.0, which HTTP and all bridges share.
//!
//! ```text
//!   headers and body ── Binding::read ──▶ CloudEvent ── into_fields ──▶ event in a topic
//!   headers and body ◀── Binding::write ── CloudEvent ◀───── of ─────── event in a topic
//! ```
//!
//! A message that takes both ways is the same message to its reader. It only gains the attributes
//! that it lacked. The rules are from <https://github.com/cloudevents/spec/tree/v1.0.2/cloudevents>.

// In dependency order: each module uses only the modules above it.
pub mod percent;

pub mod attribute;

mod error;

mod cloud_event;

mod stored;

pub mod json;

mod binding;

#[cfg(test)]
mod mapping_test;

pub use binding::{Binding, check_batch};
pub use cloud_event::{CloudEvent, Header};
pub use error::BadCloudEvent;
pub use stored::{FORM, Fields};
