//! The requests of a workflow's ask, from the function until its host sends them.

use std::time::Duration;

use crate::outgoing::Outgoing;

/// An ask without its request type.
pub(crate) struct NewAsk {
    pub(crate) service: String,
    pub(crate) requests: Vec<Box<dyn Outgoing + Send>>,
    pub(crate) timeout: Duration,
}
