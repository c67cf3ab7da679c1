//! Starts and stops a process: a [`node`], which has a log, or an [`instance`], which only runs services.

pub(crate) mod hosted_instance;
pub mod instance;
mod instance_dir;
pub(crate) mod instance_port;
pub mod node;
pub(crate) mod running_instance;
mod threads;
pub(crate) mod wiring;
