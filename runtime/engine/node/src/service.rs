//! Services in this process: their description, and the actors that run them.

pub(crate) mod blocked_handlers;

pub(crate) mod policy;

mod event_source;

pub(crate) mod worker_events;

pub(crate) mod spec;

pub(crate) mod worker;

pub(crate) mod task;

pub(crate) mod child;

pub(crate) mod supervisor_context;

pub(crate) mod supervisor;

pub use event_source::EventSource;
pub use policy::{HandlerPolicy, OnMaxAttempts, PolicyLookup};
pub use spec::{
    BoxFuture, Handler, NewHandler, NewTask, ServiceEnv, ServiceSpec, TaskSpec, new_handler,
};
pub use worker_events::WorkerEvents;
