//! The state that lies between the PubSub actor and the workers, and that outlives the crash of a worker.

pub mod activity;
pub mod blocking_calls;
pub mod handler_panic;
pub mod member_lease;
pub mod progress;
pub mod running_file;
pub mod worker_inbox;
