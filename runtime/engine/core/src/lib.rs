//! The pure core of every process: its decisions about events in flight, without actors, threads or a clock.
//!
//! [`Process`] is one process of the cluster as one struct: `turn(now, input, &mut outputs)`. It
//! finds the leader, sends commands to it, and holds these parts:
//!
//! - [`producer`] numbers the batches of publishers, and sends them until the log has a result.
//! - [`member`] connects the workers of this process with the leader's dispatcher.
//!
//! A part is a plain struct with methods. It keeps its messages and proposals until the process
//! takes them and passes them on.
//!
//! The outputs of a process are only real work: batches for workers, replies to callers, and
//! messages to other processes. The PubSub actor drives it in an instance, the simulator in a test.
//! Both run the same code. In a node, `tidings-node-core` puts the server around it.
//!
//! [`worker_batches`], [`retry`] and [`supervision`] are the decisions of workers and supervisors,
//! which run on other threads.

// In reading order; each module uses only the modules above it.
pub mod stored;

pub mod error;

pub mod retry;

pub mod step_policy;
pub mod supervision;

pub mod cron;

pub mod declaration;

pub mod worker_batches;

pub mod session;

pub mod selection;

pub mod message;

pub mod compression;

mod output;

pub mod producer;

pub mod member;

mod input;

mod process;

pub use input::Input;
pub use message::{CommandFailure, CommandResult, Message};
pub use output::{Note, Output, PublishedBatch};
pub use process::{ClusterView, Leader, Parts, Process};
