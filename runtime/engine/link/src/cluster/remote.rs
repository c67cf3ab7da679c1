//! The one message that another node can send to this node.
//!
//! The PubSub actor is the only actor of a node that other nodes can reach, and its message type
//! has one variant for their frames:
//!
//! ```
//! # use bytes::Bytes;
//! # use tidings_link::cluster::remote::{BoxedDowncastErr, SerializedMessage, frame};
//! enum ToPubSub {
//!     /// For `Carrier::receive`.
//!     Frame(Bytes),
//!     // Everything else comes from this process.
//! }
//!
//! impl ractor::Message for ToPubSub {
//!     fn serializable() -> bool {
//!         true
//!     }
//!
//!     fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
//!         frame(message).map(Self::Frame)
//!     }
//! }
//! ```
//!
//! With ractor_cluster's derive macro, a peer could send every variant.

use bytes::Bytes;
pub use ractor::message::{BoxedDowncastErr, SerializedMessage};
use ractor::registry::pid_registry;

/// The frame in a message from another node.
///
/// # Errors
/// If it is a call. Nodes send only casts.
pub fn frame(message: SerializedMessage) -> Result<Bytes, BoxedDowncastErr> {
    match message {
        SerializedMessage::Cast { args, .. } => Ok(args.into()),
        _ => Err(BoxedDowncastErr),
    }
}

/// Numbers of the actors of this process that accept messages from other nodes.
pub(crate) fn actors() -> Vec<u64> {
    let actors = pid_registry::get_all_pids().into_iter();
    actors.filter(|actor| actor.supports_remoting()).map(|actor| actor.get_id().pid()).collect()
}
