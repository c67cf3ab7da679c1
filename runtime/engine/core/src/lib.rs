//! The pure core: all decisions about events in flight, without actors, threads or a clock.
//!
//! [`Process`] is one process of the cluster as one struct: `step(now, input, &mut outputs)`. It
//! holds the replica and these parts:
//!
//! - [`producer`] numbers the batches of publishers, and sends them until the log has a result.
//! - [`dispatcher`] runs on the leader, and decides which member handles which event.
//! - [`member`] connects the workers of this process with the dispatcher.
//!
//! A part is a plain struct with methods. It keeps its messages and proposals until the process
//! takes them and passes them on, to another part or to another process.
//!
//! The outputs of a process are only real work: writes, reads, batches for workers, replies to
//! callers, and messages to other processes. The PubSub actor drives it in a node, the simulator in
//! a test. Both run the same code.
//!
//! [`worker_batches`], [`retry`] and [`supervision`] are the decisions of workers and supervisors,
//! which run on other threads.
//!
//! The `README.md` of this crate explains scheduling by key, keyed state and scheduled events.

// In reading order; each module uses only the modules above it.
pub mod stored;

pub mod error;

pub mod retry;

pub mod supervision;

pub mod cron;

pub mod declaration;

pub mod backlog;

pub mod worker_batches;

pub mod session;

pub mod message;

mod screening;

mod authorization;

pub mod task;

pub mod compression;

mod output;

pub mod producer;

mod held_keys;

pub mod dispatcher;

mod failure_detector;

pub mod member;

mod input;

mod process;

pub use input::{Input, StateEdit};
pub use message::{CommandFailure, CommandResult, Message};
pub use output::{Note, Notice, Output, PauseReason, PublishedBatch};
pub use process::{Leader, NextWork, Parts, Process};
pub use screening::Screened;
pub use task::{Task, TaskResult};
