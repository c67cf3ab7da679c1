//! Resources that a node shares with the services in its process, and how it copes without them.
//!
//! A handler can use up all file descriptors or threads of the process. [`descriptors`] keeps some
//! for the node, and [`shortage`] counts the shortages, so that the node can report them. Both are
//! global, because the limits apply to the whole process.
//!
//! It shares the file system too, where [`private_dir`] keeps others out of its directories.

pub mod private_dir;

pub mod shortage;

pub mod descriptors;
