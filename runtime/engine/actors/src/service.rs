//! A service as its process sees it: its description, its policies, and the events that its handlers take.

pub mod asks;
pub mod child_actor;
mod event_source;
pub mod headers;
pub mod keyed_copy;
pub(crate) mod policy;
pub mod row_edits;
pub(crate) mod spec;
pub mod steps;
pub(crate) mod worker_events;

pub use event_source::EventSource;
pub use policy::{HandlerPolicy, OnMaxAttempts, PolicyLookup};
pub use spec::{
    ActorSpec, Handler, NewHandler, NewTask, ServiceEnv, ServiceSpec, SpawnActor, TaskSpec,
    new_handler,
};
pub use worker_events::{WorkerEvents, WorkerParts};
