//! Resources that a node shares with the services in its process, and what it does without them.
//!
//! A handler can use up all file descriptors or threads of the process. [`descriptors`] keeps some
//! for the node, and [`shortage`] counts what was missing, so that the node can report it. Both are
//! global, because the limits are those of the process.

pub mod shortage;

pub mod descriptors;
