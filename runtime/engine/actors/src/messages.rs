//! The messages between actors and between processes, and the inboxes and links that carry them.

pub(crate) mod call;
pub(crate) mod command_client;
pub(crate) mod instance_links;
pub(crate) mod instance_question;
pub(crate) mod peer_message;
pub(crate) mod peers;
pub(crate) mod relay;
pub(crate) mod report_sender;
pub(crate) mod service_summary;
pub(crate) mod to_pubsub;
pub(crate) mod uplink;
pub(crate) mod waiters;
pub(crate) mod worker_inbox;
