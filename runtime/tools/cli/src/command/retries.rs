//! Repeats the requests of a long command, so that it outlasts an election or the restart of a node.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tidings::api::Request;
use tidings_client::{ClientError, NodeClient};
use tokio::time::{Instant, sleep};

/// The time for which a request is repeated.
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Repeats requests after failures of the cluster. Only requests whose repeat is harmless may use it.
#[derive(Default)]
pub(super) struct Retries {
    /// Whether a node has answered. Before that, a node that cannot be reached is more likely a wrong address.
    has_reached_node: bool,
    pub(super) may_have_changed: bool,
    /// A search that fails at its end each time must not be repeated for ever, so progress does not reset it.
    spent: Duration,
}

impl Retries {
    /// For a request that follows one that a node has answered.
    pub(super) fn after_contact() -> Self {
        Self { has_reached_node: true, ..Self::default() }
    }

    pub(super) async fn call<T: DeserializeOwned>(
        &mut self,
        client: &NodeClient,
        request: impl Fn() -> Request<T>,
    ) -> Result<T, ClientError> {
        loop {
            let started = Instant::now();
            let result = client.call(request()).await;
            self.has_reached_node |= !matches!(result, Err(ClientError::Unreachable { .. }));
            let Err(error) = result else { return result };
            self.may_have_changed |= error.is_outcome_unknown();
            self.spent += started.elapsed() + RETRY_PAUSE;
            let is_temporary = match &error {
                ClientError::Refused(problem) => matches!(problem.status, 429 | 502..=504),
                ClientError::NotUnderstood { .. } => false,
                _ => self.has_reached_node,
            };
            if !is_temporary || self.spent > RETRY_FOR {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
