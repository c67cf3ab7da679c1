//! Waits until a service has handled a published event, so that a route can read its own writes.

use std::time::Duration;

use thiserror::Error;
use tidings_actors::process::waits::NotSettled;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;

use super::{Published, Publisher};

/// An event's position in its topic. A client can carry it from one request to the next.
///
/// Offsets are reused after a restore. A client that keeps a position for a long time should also keep
/// [`Publisher::cluster_id`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position<'a> {
    /// Topic of the event.
    pub topic: &'a str,
    /// Offset of the event in its topic.
    pub offset: Offset,
}

impl From<&Published> for Position<'static> {
    fn from(published: &Published) -> Self {
        Self { topic: published.topic, offset: published.offset }
    }
}

/// Why [`Publisher::wait_for`] returned before the event was handled. The event stays stored.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The service is behind, or it is retrying the event.
    #[error("{service} did not handle {topic}@{offset} within {timeout:?}")]
    Timeout {
        /// The service's name.
        service: String,
        /// Topic of the event.
        topic: String,
        /// Offset of the event.
        offset: Offset,
        /// The caller's timeout.
        timeout: Duration,
    },
    /// No service of this name reads the topic from the log of this cluster.
    #[error("no service {service} reads the topic {topic} from the log of this cluster")]
    NotSubscribed {
        /// The service's name.
        service: String,
        /// Topic of the event.
        topic: String,
    },
}

impl Publisher {
    /// The cluster ID, as 32 hexadecimal digits. A restore or a recovery changes it, and may have rolled back events,
    /// so store it with any offsets and read models that you keep outside of tidings.
    pub fn cluster_id(&self) -> String {
        self.handle.cluster_id()
    }

    /// Waits until the service with this [`NAME`](crate::service::Service::NAME) has settled an event: handled, skipped
    /// or dead-lettered it. With cells, it waits for the cell that owns the key.
    ///
    /// For a [broadcast](crate::plan::Plan::broadcast) service, it waits for the service in this process. Afterward,
    /// this process's projection contains the event, unless its handler gave up on it. On another node, call it with
    /// the event's [`Position`].
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "users", type = "user.renamed.v1", key = id)]
    /// # struct UserRenamed { id: u64 }
    /// # async fn example(publisher: Publisher) -> anyhow::Result<()> {
    /// let published = publisher.publish(&UserRenamed { id: 7 }).await?;
    /// publisher.wait_for("directory", &published, 2.secs()).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// After `timeout`: [`WaitError::Timeout`] if the event is not settled, or
    /// [`WaitError::NotSubscribed`] if the service does not read the topic or an external broker stores it.
    pub async fn wait_for(
        &self,
        service: &str,
        event: impl Into<Position<'_>>,
        timeout: Duration,
    ) -> Result<(), WaitError> {
        let Position { topic, offset } = event.into();
        let not_subscribed =
            || WaitError::NotSubscribed { service: service.into(), topic: topic.into() };
        let (Ok(group_name), Ok(topic_name)) = (GroupName::new(service), TopicName::new(topic))
        else {
            return Err(not_subscribed());
        };
        let settled = self.handle.wait_until_settled(&group_name, topic_name, offset, timeout);
        settled.await.map_err(|error| match error {
            NotSettled::Timeout => {
                WaitError::Timeout { service: service.into(), topic: topic.into(), offset, timeout }
            }
            NotSettled::NotSubscribed => not_subscribed(),
        })
    }
}
