//! The actors, and the supervision tree that they form in every node and instance.
//!
//! ```text
//!   process                    lifecycle/wiring.rs    a panic of a direct child aborts it
//!   ├─ PubSubActor             actors/pubsub.rs       one; drives the pure core of its role
//!   └─ SupervisorActor …       actors/supervisor.rs   one for each service; restarts its children
//!      ├─ HostActor …          actors/host.rs         runs one of the user's own ractor actors
//!      ├─ TaskActor …          actors/task.rs         runs a background task
//!      └─ WorkerActor …        actors/worker.rs       runs the handlers
//! ```
//!
//! The header of each actor names its state, its senders, and the effect of its crash.

pub mod abort_on_panic;
pub(crate) mod host;
pub mod pubsub;
pub(crate) mod supervisor;
pub(crate) mod task;
pub(crate) mod worker;
