//! The messages between actors and between processes, and the ways by which they travel.

pub mod address;
pub mod peer_message;
pub mod pending_requests;
pub mod pubsub_client;
pub mod report_sender;
pub mod rpc;
pub mod to_pubsub;
pub mod transport;
