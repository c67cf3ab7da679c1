//! A socket's handle to its subscription.

use std::sync::Arc;
use std::{mem, thread};

use tokio::sync::Notify;

use crate::http_consumers::error::LeaseError;
use crate::http_consumers::request::Grant;
use crate::http_consumers::service::{Generation, Push, SharedService};
use crate::http_consumers::subscriber::Pulse;
use crate::http_consumers::token::Token;

/// A stream of leases. Dropping it before it has ended counts as a disconnection.
#[derive(Debug)]
pub struct Subscription {
    pub(super) service: Arc<SharedService>,
    pub(super) generation: Option<Generation>,
    /// The stale tokens for the first push.
    pub(super) fenced: Vec<Token>,
    pub(super) pulse: Pulse,
    pub(super) wake: Arc<Notify>,
}

impl Subscription {
    /// Waits for the next push, or returns `None` if the client must subscribe again. It is cancel-safe. Events are
    /// leased only during this call, so not calling it applies backpressure.
    ///
    /// # Errors
    /// If the client should subscribe at another node.
    pub async fn next(&mut self) -> Result<Option<Grant>, LeaseError> {
        loop {
            let push =
                self.service.turn(|service, now| match service.next_push(self.generation, now) {
                    Push::Ended => LeaseError::of_node(service.member.node.condition())
                        .map_or(Ok(Push::Ended), Err),
                    push => Ok(push),
                });
            match push.transpose()? {
                Some(Push::Ready(grant)) => {
                    return Ok(Some(Grant { fenced: mem::take(&mut self.fenced), ..grant }));
                }
                Some(Push::Pending) => self.wake.notified().await,
                Some(Push::Ended) | None => return Ok(None),
            }
        }
    }

    pub fn pulse(&self) -> Pulse {
        self.pulse.clone()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // A turn would mistake a socket's panic for its own, and abort the node. The subscription times out instead.
        if !thread::panicking() {
            self.service.turn(|service, now| service.unsubscribe(self.generation, now));
        }
    }
}
