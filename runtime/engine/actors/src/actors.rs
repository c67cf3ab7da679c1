//! The four actors, and the supervision tree that they form in every node and instance.
//!
//! ```text
//!   process                    lifecycle/wiring.rs    a panic of a direct child aborts it
//!   ├─ PubSubActor             actors/pubsub.rs       one; drives `tidings_core::Process`
//!   └─ SupervisorActor …       actors/supervisor.rs   one for each service; restarts its children
//!      ├─ TaskActor …          actors/task.rs         runs a background task
//!      └─ WorkerActor …        actors/worker.rs       runs the handlers
//! ```
//!
//! The header of each actor names its state, its senders, and the effect of its crash.

pub(crate) mod abort_on_panic;
pub(crate) mod pubsub;
pub(crate) mod supervisor;
pub(crate) mod task;
pub(crate) mod worker;
