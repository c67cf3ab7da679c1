//! Carries an operator's request to retry rejected messages to the task of an inbound bridge.

use std::time::Duration;

use parking_lot::Mutex;
use thiserror::Error;
use tidings_api::{RetryRejectedInfo, RetryRejectedRequest};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// How long the bridge may work on one request.
pub const RETRY_TIME_MAX: Duration = Duration::from_secs(8);

/// Why a retry has no result. A later request continues at the same report.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RetryError {
    #[error("this node runs no such bridge that reads from Kafka, NATS or RabbitMQ")]
    NoReader,
    #[error("{0}")]
    Failed(String),
    #[error("the bridge has not finished; `tidings status` may say why")]
    Unknown,
}

/// A request that waits for the bridge.
#[derive(Debug)]
pub struct Retry {
    pub request: RetryRejectedRequest,
    pub reply: oneshot::Sender<Result<RetryRejectedInfo, RetryError>>,
}

/// The way to the task that serves the retries of one bridge, if it has one.
#[derive(Debug, Default)]
pub struct Retries(Mutex<Option<mpsc::Sender<Retry>>>);

impl Retries {
    /// The requests from now on. A task calls this each time it starts.
    pub fn serve(&self) -> mpsc::Receiver<Retry> {
        let (sender, requests) = mpsc::channel(1);
        *self.0.lock() = Some(sender);
        requests
    }

    /// Waits for one request's result.
    ///
    /// # Errors
    /// If no task serves retries, or if it fails or takes too long.
    pub async fn request(
        &self,
        request: RetryRejectedRequest,
    ) -> Result<RetryRejectedInfo, RetryError> {
        let task = self.0.lock().clone().ok_or(RetryError::NoReader)?;
        let (reply, result) = oneshot::channel();
        let replied = timeout(RETRY_TIME_MAX + Duration::from_secs(1), async {
            task.send(Retry { request, reply }).await.ok()?;
            result.await.ok()
        });
        replied.await.ok().flatten().unwrap_or(Err(RetryError::Unknown))
    }
}
