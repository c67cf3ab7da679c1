//! The handler of a webhook: it sends an event, and turns the answer into the result of the attempt.
//!
//! | answer | result |
//! |---|---|
//! | 2xx | The event is acknowledged. |
//! | 410 | The group is paused, and the event waits. |
//! | 429 or 503, with `retry-after` | The event waits for that time, and uses no attempt. |
//! | 400, 409, 413 or 422 | The attempt has failed because of the event, so its retries become rare. |
//! | no connection | The event waits for the receiver, and uses no attempt. |
//! | any other, or none | The attempt has failed. |

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use reqwest::StatusCode;
use tidings_actors::cluster::BoxFuture;
use tidings_actors::service::{Handler, WorkerEvents};
use tidings_actors::status::bridge::BridgeStatus;
use tidings_core::declaration::Declaration;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_node::handle::NodeHandle;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::command::{Command, DeadReason};
use tidings_types::name::GroupName;
use tidings_types::seam::millis;
use tokio::time::sleep;
use tracing::warn;

use crate::webhook::receiver::{Answer, NoAnswer, Receiver};
use crate::webhook::request::Request;
use crate::webhook::secrets::Secrets;

const RETRY_AFTER_MIN: Duration = Duration::from_secs(1);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);
/// The longest time for which `retry-after` also holds back the events of other keys.
const QUIET_TIME_MAX: Duration = Duration::from_secs(5);
/// The number of new events in a row that must be deferred before `retry-after` holds back other keys. Beside
/// successes, it may concern only one tenant.
const QUIET_AFTER_EVENTS: u64 = 5;
/// The statuses that concern the event itself, so that they hardly change within minutes.
const REJECTIONS: [u16; 4] = [400, 409, 413, 422];
const REJECTED_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// The time after which a worker that may not send returns its event, so that it delays no shutdown or seek.
const RETURN_AFTER: Duration = Duration::from_millis(250);
/// The time between two log lines about failed requests.
const LOG_INTERVAL_MS: u64 = 60_000;

/// The parts that all workers of a webhook share on this node. Times are monotonic.
pub(super) struct Webhook<R> {
    receiver: R,
    secrets: Secrets,
    declaration: Declaration,
    status: Arc<BridgeStatus>,
    retry_for: Option<Duration>,
    /// First attempts that were answered with `retry-after` since the last success.
    n_deferred: AtomicU64,
    /// The time until which the receiver has asked for no requests.
    quiet_until_ms: AtomicU64,
    next_log_ms: AtomicU64,
}

impl<R> Webhook<R> {
    pub(super) fn new(
        receiver: R,
        secrets: Secrets,
        declaration: Declaration,
        status: Arc<BridgeStatus>,
        retry_for: Option<Duration>,
    ) -> Self {
        let (n_deferred, quiet_until_ms, next_log_ms) = Default::default();
        Self {
            receiver,
            secrets,
            declaration,
            status,
            retry_for,
            n_deferred,
            quiet_until_ms,
            next_log_ms,
        }
    }
}

/// One worker, which has one request open at a time.
pub(super) struct Sender<R> {
    webhook: Arc<Webhook<R>>,
    node: NodeHandle,
    group: GroupName,
}

impl<R: Receiver> Handler for Sender<R> {
    fn run<'a>(&'a mut self, events: &'a mut WorkerEvents) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut next = events.next();
            while let Some(delivery) = next {
                let result = self.attempt(&delivery, events).await;
                next = events.finish(result);
            }
        })
    }
}

impl<R: Receiver> Sender<R> {
    pub(super) const fn new(webhook: Arc<Webhook<R>>, node: NodeHandle, group: GroupName) -> Self {
        Self { webhook, node, group }
    }

    async fn attempt(&self, delivery: &Delivery, events: &WorkerEvents) -> DeliveryResult {
        // A follower can get an event before it knows the name of a new topic.
        let Some(topic) = events.topic_name(delivery.topic).filter(|_| self.may_send()) else {
            sleep(RETURN_AFTER).await;
            return DeliveryResult::NotStarted;
        };
        if !self.webhook.declaration.handles(&topic, delivery.event.kind()) {
            return DeliveryResult::Ignored;
        }
        match self.send(delivery, &topic).await {
            Ok(answer) if answer.status.is_success() => {
                self.webhook.status.copied(1, None, None, events.wall_ms());
                self.webhook.n_deferred.store(0, Ordering::Relaxed);
                DeliveryResult::Done
            }
            Ok(answer) => self.refused(delivery, events, answer).await,
            Err(NoAnswer::NotSent(reason)) => {
                self.report(&reason, "");
                WorkerEvents::unavailable(delivery, reason)
            }
            Err(NoAnswer::Interrupted(reason)) => {
                self.report(&reason, "");
                events.failed(delivery, FailureClass::Error, reason)
            }
        }
    }

    fn may_send(&self) -> bool {
        let Webhook { status, quiet_until_ms, .. } = &*self.webhook;
        !status.is_paused() && self.now_ms() >= quiet_until_ms.load(Ordering::Relaxed)
    }

    async fn send(&self, delivery: &Delivery, topic: &str) -> Result<Answer, NoAnswer> {
        let keys = self.webhook.secrets.keys().await.map_err(NoAnswer::NotSent)?;
        // The receiver compares it with its own clock, so it is the real time even if a test has advanced the node.
        let now_secs = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let request = Request::new(&delivery.event, topic, &keys, now_secs);
        self.webhook.receiver.post(request).await
    }

    async fn refused(
        &self,
        delivery: &Delivery,
        events: &WorkerEvents,
        answer: Answer,
    ) -> DeliveryResult {
        let reason = describe(answer.status);
        self.report(&reason, &answer.excerpt);
        match (answer.status, answer.retry_after) {
            (StatusCode::GONE, _) => {
                if let Err(error) = self.pause().await {
                    warn!(service = %self.group, %error, "the webhook cannot be paused yet");
                }
                events.retry_in(delivery, RETRY_AFTER_MIN, reason)
            }
            (StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE, Some(after)) => {
                let after = after.clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX);
                // An event that gets this answer every time must not stop the other keys every time.
                if delivery.attempt == 1
                    && self.webhook.n_deferred.fetch_add(1, Ordering::Relaxed) + 1
                        >= QUIET_AFTER_EVENTS
                {
                    let until_ms = self.now_ms() + millis(after.min(QUIET_TIME_MAX));
                    self.webhook.quiet_until_ms.fetch_max(until_ms, Ordering::Relaxed);
                }
                events.retry_in(delivery, after, reason)
            }
            (status, _) if REJECTIONS.contains(&status.as_u16()) => self.rejected(delivery, reason),
            _ => events.failed(delivery, FailureClass::Error, reason),
        }
    }

    /// The result for an event that the receiver has rejected. The delay grows with the time since the first failure,
    /// which makes about a hundred attempts in three days.
    fn rejected(&self, delivery: &Delivery, message: String) -> DeliveryResult {
        if self.webhook.retry_for.is_some_and(|limit| delivery.failing_for >= limit) {
            return DeliveryResult::DeadLetter {
                reason: DeadReason::AttemptsExhausted,
                message,
                trace: None,
            };
        }
        let after = (delivery.failing_for / 2).clamp(RETRY_AFTER_MIN, REJECTED_DELAY_MAX);
        DeliveryResult::Retry { after, class: FailureClass::Error, message }
    }

    async fn pause(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        let node = &self.node;
        let name = self.group.clone();
        let group = node.read_state(move |state| state.group(&name)).await?;
        let group = group.ok_or("this node does not know its service")?.id;
        node.run(Command::SetPaused { group, is_paused: true }).await?;
        warn!(service = %self.group, "the webhook is paused, because its receiver is gone");
        Ok(())
    }

    /// Reports a failed request. Only the status gets the excerpt of the answer, on a second line. The log gets the
    /// results of attempts, and the first line of a problem's error.
    fn report(&self, reason: &str, excerpt: &str) {
        let Webhook { status, next_log_ms, .. } = &*self.webhook;
        let shown = if excerpt.is_empty() { reason } else { &format!("{reason}\n{excerpt}") };
        status.event_failed(shown, self.node.wall_ms());
        if self.now_ms() >= next_log_ms.load(Ordering::Relaxed) {
            next_log_ms.store(self.now_ms() + LOG_INTERVAL_MS, Ordering::Relaxed);
            warn!(service = %self.group, reason, "a request of the webhook has failed");
        }
    }

    fn now_ms(&self) -> u64 {
        millis(self.node.now())
    }
}

fn describe(status: StatusCode) -> String {
    let consequence = match status {
        StatusCode::GONE => ", which pauses the webhook",
        _ if status.is_redirection() => ", and webhooks do not follow redirects",
        _ => "",
    };
    format!("the receiver answers {status}{consequence}")
}
