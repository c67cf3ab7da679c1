//! A publish that repeats an attempt with an unknown outcome, or that its client may have repeated meanwhile.
//!
//! Such a retry is safe only while the cluster remembers the ids of the first attempt. A long outage or a flood of ids
//! can end that, and only the client knows how old its first attempt is. So the client sends that age in a header.
//!
//! An attempt can also come after its own retry, because it has waited in the socket of a suspended node.

use std::time::Duration;

use axum::http::HeaderMap;
use tidings_api::PublishedInfo;
use tidings_api::error_codes;
use tidings_core::error::PublishError;
use tidings_node::handle::NodeHandle;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::id::TopicId;
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::name::GroupName;

use crate::problem::Problem;

/// The milliseconds since the client sent the first attempt whose outcome it does not know.
const RETRY_AGE: &str = "tidings-retry-age-ms";

const MAY_BE_STORED_TWICE: &str = "retried events may be stored twice, because the cluster no longer remembers the \
                                   IDs from their first attempt";

/// A retry whose events may be stored already.
pub(super) struct Retry {
    topic: TopicId,
    /// The group of a request.
    asked: Option<GroupName>,
    /// The age of the first attempt at `received_at`.
    age: Duration,
    received_at: Duration,
}

impl Retry {
    /// The retry that the headers of a publish describe; `None` unless they say that it is a retry.
    pub(super) fn of(
        node: &NodeHandle,
        headers: &HeaderMap,
        topic: TopicId,
    ) -> Result<Option<Self>, Problem> {
        let Some(value) = headers.get(RETRY_AGE) else { return Ok(None) };
        let Some(age_ms) = value.to_str().ok().and_then(|text| text.parse().ok()) else {
            let detail = format!("the header {RETRY_AGE} must be a whole number of milliseconds");
            return Err(Problem::new(error_codes::BAD_QUERY, detail));
        };
        let age = Duration::from_millis(age_ms);
        Ok(Some(Self { topic, asked: None, age, received_at: node.now() }))
    }

    /// Refuses the retry unless the cluster would recognize its first attempt. `asked` is the group of a request.
    pub(super) async fn admit(
        &mut self,
        node: &NodeHandle,
        asked: Option<&GroupName>,
    ) -> Result<(), Problem> {
        self.asked = asked.cloned();
        node.catch_up().await.map_err(|_| PublishError::Unavailable)?;
        let window = self.window(node).await.ok_or(PublishError::Unavailable)?;
        let age = self.age(node);
        if age < window {
            return Ok(());
        }
        let detail = format!(
            "the first attempt was sent {age:.1?} ago, and the topic remembers IDs only for {window:.1?}"
        );
        Err(Problem::new(error_codes::IDS_FORGOTTEN, detail))
    }

    /// Adds a warning if other publishers have displaced the ids between [`Retry::admit`] and the commit.
    pub(super) async fn warn_if_forgotten(&self, node: &NodeHandle, published: &mut PublishedInfo) {
        let is_recognized = match published.events.as_slice() {
            [] => published.result.is_duplicate,
            events => events.iter().all(|event| event.is_duplicate),
        };
        if !is_recognized && self.window(node).await.is_some_and(|window| self.age(node) >= window)
        {
            published.warnings.push(MAY_BE_STORED_TWICE.to_owned());
        }
    }

    fn age(&self, node: &NodeHandle) -> Duration {
        self.age + node.now().saturating_sub(self.received_at)
    }

    /// The duplicate window that applies to the retry; `None` if the node has stopped.
    async fn window(&self, node: &NodeHandle) -> Option<Duration> {
        duplicate_window(node, self.topic, self.asked.clone()).await
    }
}

/// When a publish has reached this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    /// The earliest possible time, by the monotonic clock.
    at: Duration,
    /// The age of the client's first attempt at that time.
    first_attempt_age: Duration,
}

impl Arrival {
    /// Notes the arrival of a publish. `at` is the [earliest arrival](NodeHandle::earliest_arrival) when the node began
    /// to handle the publish.
    pub(super) fn new(at: Duration, retry: Option<&Retry>) -> Self {
        Self { at, first_attempt_age: retry.map_or(Duration::ZERO, |retry| retry.age) }
    }

    /// Refuses events with chosen ids if they have waited for so long that another attempt may have stored them, and
    /// the topic may have forgotten that. A client that still waits for the response sends them again.
    pub(super) async fn admit(
        self,
        node: &NodeHandle,
        topic: TopicId,
        checks: &[DuplicateCheck],
    ) -> Result<(), Problem> {
        let waited = || node.now().saturating_sub(self.at);
        if waited() < PUBLISH_TIMEOUT || checks.iter().all(|&check| check == DuplicateCheck::Off) {
            return Ok(());
        }
        // Boxed, because most publishes have not waited, and their futures should stay small.
        let window = Box::pin(async {
            node.catch_up().await.ok()?;
            duplicate_window(node, topic, None).await
        });
        let window = window.await.ok_or(PublishError::Unavailable)?;
        let waited = waited();
        if self.first_attempt_age + waited < window {
            return Ok(());
        }
        let detail = format!(
            "the node was suspended or overloaded, so the request may have waited for {waited:.1?}, and the topic \
             remembers IDs only for {window:.1?}; nothing was stored, so send it again"
        );
        Err(Problem::new(error_codes::UNAVAILABLE, detail))
    }
}

/// How far back the topic recognizes ids. `asked` is the group of a request. `None` if the node has stopped.
async fn duplicate_window(
    node: &NodeHandle,
    topic: TopicId,
    asked: Option<GroupName>,
) -> Option<Duration> {
    let now_ms = node.cluster_ms();
    node.read_state(move |state| state.duplicates().window(topic, asked.as_ref(), now_ms))
        .await
        .ok()
}
