//! The requests of a workflow's ask, from the function until its host sends them.

use std::time::Duration;

use tidings_workflow::changed_ask;

use crate::failure::Failure;
use crate::outgoing::Outgoing;

/// An ask without its request type.
pub(crate) struct NewAsk {
    pub(crate) name: String,
    pub(crate) service: String,
    pub(crate) requests: Vec<Box<dyn Outgoing + Send>>,
    pub(crate) timeout: Duration,
}

impl NewAsk {
    /// The rule error for a replay whose requests would get each other's replies.
    pub(crate) fn changed_requests(&self) -> Failure {
        Failure::unstorable(changed_ask(&self.name))
    }

    pub(super) fn keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        for request in &self.requests {
            let mut key = String::new();
            request.write_key(&mut key);
            keys.push(key);
        }
        keys
    }
}
