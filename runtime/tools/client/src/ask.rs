//! Publishes a request once, and waits for its reply or for a workflow's result, at whichever node answers.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tidings_api::routes::{Publish, WaitForReply, WaitForRun};
use tidings_api::{
    EventBody, PublishQuery, PublishedInfo, ReplyQuery, Request, RequestOutcome, RunResultInfo,
    RunResultQuery,
};
use tidings_types::seam::millis;
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::ClientError;
use crate::node_client::NodeClient;

/// The longest wait of one request. A long wait is cut into parts of this length, so that a hung node is noticed.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// A node that takes this much longer than it was asked to wait counts as hung.
const PATIENCE: Duration = Duration::from_secs(3);
/// The time after the deadline in which a node can still say that the request is pending.
const GRACE: Duration = Duration::from_secs(1);
/// The pause after all nodes have failed.
const PAUSE: Duration = Duration::from_millis(200);

/// A request that is in the log.
#[derive(Clone, Debug)]
pub struct StoredRequest {
    /// The group that was asked.
    pub group: String,
    pub topic: String,
    pub offset: u64,
    /// The id of the event.
    pub id: String,
}

impl NodeClient {
    /// Publishes an event, and waits for the answer of a group until the timeout of the client has passed.
    ///
    /// # Errors
    /// Only if the event is not known to be stored. If the wait fails afterwards, the outcome is `Pending`, and `error`
    /// has the reason.
    pub async fn ask(
        &self,
        group: &str,
        topic: &str,
        event: &EventBody<'_>,
    ) -> Result<PublishedInfo, ClientError> {
        let deadline = Instant::now() + self.timeout();
        let wait_ms = millis(WAIT_MAX.min(self.timeout() / 2));
        let query = PublishQuery { reply_from: Some(group.to_owned()), wait_ms: Some(wait_ms) };
        let published = self.call(Publish::request(topic, &query, event)).await?;
        let (Some(RequestOutcome::Pending), Some(offset), Some(id)) =
            (&published.outcome, published.result.offset, published.id.clone())
        else {
            return Ok(published);
        };
        let request =
            StoredRequest { group: group.to_owned(), topic: topic.to_owned(), offset, id };
        Ok(match self.wait_until(&request, deadline).await {
            Ok(PublishedInfo { outcome, reply, error, .. }) => {
                PublishedInfo { outcome, reply, error, ..published }
            }
            Err(error) => PublishedInfo { error: Some(error.to_string()), ..published },
        })
    }

    /// Waits for the answer to a stored request until the timeout of the client has passed. It publishes nothing.
    ///
    /// # Errors
    /// If a node refuses the wait, or if the last attempt has reached no node.
    pub async fn wait_for_reply(
        &self,
        request: &StoredRequest,
    ) -> Result<PublishedInfo, ClientError> {
        self.wait_until(request, Instant::now() + self.timeout()).await
    }

    /// Waits for a workflow run to finish until the timeout of the client has passed, and returns its latest status.
    ///
    /// # Errors
    /// If the run does not exist, a node refuses the wait, or the last attempt has reached no node.
    pub async fn wait_for_run(
        &self,
        service: &str,
        key: &str,
        id: &str,
    ) -> Result<RunResultInfo, ClientError> {
        let part = |wait_ms| {
            let query =
                RunResultQuery { key: key.to_owned(), id: id.to_owned(), wait_ms: Some(wait_ms) };
            WaitForRun::request(service, &query)
        };
        self.long_poll(part, |run| !run.status.is_finished(), Instant::now() + self.timeout()).await
    }

    async fn wait_until(
        &self,
        request: &StoredRequest,
        deadline: Instant,
    ) -> Result<PublishedInfo, ClientError> {
        let StoredRequest { group, topic, offset, id } = request;
        let part = |wait_ms| {
            let query =
                ReplyQuery { reply_from: group.clone(), id: id.clone(), wait_ms: Some(wait_ms) };
            WaitForReply::request(topic, &offset.to_string(), &query)
        };
        self.long_poll(part, |answer| answer.outcome == Some(RequestOutcome::Pending), deadline)
            .await
    }

    /// Repeats a request that waits for the given milliseconds, until its response is final.
    async fn long_poll<T: DeserializeOwned>(
        &self,
        request: impl Fn(u64) -> Request<T>,
        is_pending: fn(&T) -> bool,
        deadline: Instant,
    ) -> Result<T, ClientError> {
        loop {
            let wait = WAIT_MAX.min(deadline.saturating_duration_since(Instant::now()));
            let part = request(millis(wait));
            let Ok(result) =
                timeout_at(deadline + GRACE, self.call_within(part, wait + PATIENCE)).await
            else {
                let server = self.url().to_owned();
                return Err(ClientError::TimedOut { server, waited_max: self.timeout() });
            };
            match &result {
                _ if Instant::now() >= deadline => return result,
                Ok(answer) if is_pending(answer) => {}
                Err(error) if is_transient(error) => sleep(PAUSE).await,
                Ok(_) | Err(_) => return result,
            }
        }
    }
}

fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. }
        | ClientError::TimedOut { .. }
        | ClientError::Lost { .. } => true,
        ClientError::Refused(problem) => matches!(problem.status, 408 | 429 | 500..),
        ClientError::NotUnderstood { .. } => false,
    }
}
