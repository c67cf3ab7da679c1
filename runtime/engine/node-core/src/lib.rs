//! The pure core of a node: the decisions that only a server makes, without actors, threads or a clock.
//!
//! [`NodeProcess`] is the process of a node as one struct: `turn(now, input, &mut outputs)`. It
//! holds the [`Process`](tidings_core::Process) that an instance has too, the replica, and the parts
//! that work while this node leads:
//!
//! - [`dispatcher`] decides which member handles which event.
//! - The failure detector finds the members that have fallen silent.
//! - The releaser and the ticker append scheduled events and the ticks of cron schedules.
//! - The answerer ends asks, appends their queued requests, and expires tickets.
//! - The sweeper discards the rows of the asks whose events are settled.
//! - The screening and the authorization check each message of an instance.
//!
//! A part is a plain struct with methods. It keeps its messages and proposals until the node takes
//! them and passes them on, to another part or to another process.
//!
//! Beside the outputs of every process, a node requests writes of the log and [tasks](task). The
//! PubSub actor drives it in a node, the simulator in a test. Both run the same code.
//!
//! The `README.md` of this crate explains scheduling by key, keyed state, asks and scheduled events.

// In reading order; each module uses only the modules above it.
pub mod backlog;

pub mod work;

mod screening;

mod authorization;

pub mod task;

mod input;
mod key_edit;

mod output;

mod held_keys;

pub mod asks;

pub mod dispatcher;

mod failure_detector;

mod long_jobs;

mod jobs;

mod process;

pub use dispatcher::BatchLimits;
pub use input::{NodeInput, StateEdit};
pub use output::{NodeNote, NodeOutput, Notice, PauseReason};
pub use process::{NextWork, NodeParts, NodeProcess, SelectionLimits};
pub use screening::Screened;
pub use task::{Task, TaskResult};
