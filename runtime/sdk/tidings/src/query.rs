//! Reads the state of a key, so that a route can answer from a stateful service.

use std::fmt::Display;
use std::time::Duration;

use thiserror::Error;
use tidings_types::name::GroupName;
use tidings_types::offset::Offset;

use crate::event::{Event, EventType};
use crate::publish::{PublishError, Published, Publisher, WaitError};
use crate::service::Service;
use crate::state::{Loaded, Stateful, UnreadableState};

pub use tidings_actors::cluster::ReadStateError;
pub use tidings_types::cell::ForeignKey;

/// Why [`Publisher::state`] or [`Publisher::ask_state`] has no state to return.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StateError {
    /// The node cannot read the state now, or the credential of this instance does not name the group.
    #[error("the state of {group} cannot be read: {source}")]
    Read {
        /// The group of the service.
        group: &'static str,
        /// Why the read has failed.
        source: ReadStateError,
    },
    /// The stored state does not fit the type of this process.
    #[error("key {key:?} of {group}: {source}")]
    Unreadable {
        /// The group of the service.
        group: &'static str,
        /// The key that was read.
        key: String,
        /// Why it does not fit.
        source: UnreadableState,
    },
    /// `ask_state` could not publish its event. [`PublishError::retry`] tells whether it may have been stored.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// The event of `ask_state` is stored, and was not handled in time. It may still change the state.
    #[error(transparent)]
    Wait(#[from] WaitError),
    /// The event of `ask_state` has become a dead letter, and has not changed the state.
    #[error("{group} has given up {topic}@{offset}: {message}")]
    DeadLetter {
        /// The group of the service.
        group: &'static str,
        /// Topic of the event.
        topic: &'static str,
        /// Offset of the event.
        offset: Offset,
        /// The last error of its handler.
        message: String,
    },
    /// A handler has called `ask_state`. Nothing was published.
    #[error(
        "a handler cannot ask {group}: two services that wait for each other would stop; emit an event, and \
         handle the reply"
    )]
    AskedByHandler {
        /// The group of the service that was asked.
        group: &'static str,
    },
}

impl Publisher {
    /// The state of a key in a stateful service, or `None` if the key has none. It includes every change that
    /// was committed before the call, whichever node or instance is asked.
    ///
    /// An event that is published is not handled yet. To read your own writes, use [`ask_state`](Self::ask_state), or first
    /// [wait for](Self::wait_for) the event.
    ///
    /// # Errors
    /// - [`StateError::Read`] if no leader answers for 5 s, if the group is not stateful, or if the credential of
    ///   this instance does not name the group.
    /// - [`StateError::Unreadable`] if the state has a newer version or cannot be decoded.
    pub async fn state<S: Service + Stateful>(
        &self,
        key: impl Display,
    ) -> Result<Option<S::State>, StateError> {
        self.read_state::<S>(key.to_string(), None).await
    }

    /// Publishes an event, waits until the service `S` has handled it, and returns the state of the event's key.
    /// Later events of the key may have changed that state too. For the result of this very event, use [`ask`](Self::ask).
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "pages", type = "page.viewed.v1", key = page)]
    /// # struct PageViewed { page: String }
    /// # struct Views;
    /// # impl Service for Views {
    /// #     const GROUP: &'static str = "views";
    /// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan }
    /// # }
    /// # impl Stateful for Views { type State = u64; }
    /// # async fn example(publisher: Publisher, page: String) -> anyhow::Result<()> {
    /// let n_views: Option<u64> = publisher.ask_state::<Views>(&PageViewed { page }, 2.secs()).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`StateError::AskedByHandler`] for the publisher of a handler.
    /// - [`StateError::Publish`] as [`publish`](Self::publish).
    /// - [`StateError::Wait`] if the event is not handled within `timeout` after it was stored. It stays stored.
    /// - [`StateError::DeadLetter`] if the service has given the event up.
    /// - The errors of [`state`](Self::state), after the event was handled.
    pub async fn ask_state<S: Service + Stateful>(
        &self,
        event: &impl Event,
        timeout: Duration,
    ) -> Result<Option<S::State>, StateError> {
        if self.is_used_by_handler() {
            return Err(StateError::AskedByHandler { group: S::GROUP });
        }
        let key = event.key().to_string();
        self.check_owner(S::GROUP, event, &key).await?;
        let published = self.publish(event).await?;
        self.wait_for(S::GROUP, &published, timeout).await?;
        self.read_state::<S>(key, Some(published)).await
    }

    /// Fails if another cell owns the key of this event.
    async fn check_owner<E: Event>(
        &self,
        group: &'static str,
        _: &E,
        key: &str,
    ) -> Result<(), StateError> {
        self.topic_of(&EventType::of::<E>()).await?;
        let owned = self.handle.check_key(E::TOPIC, key.as_bytes(), "");
        owned.map_err(|foreign| StateError::Read { group, source: foreign.into() })
    }

    async fn read_state<S: Service + Stateful>(
        &self,
        key: String,
        after: Option<Published>,
    ) -> Result<Option<S::State>, StateError> {
        let group = S::GROUP;
        let failed = |source| StateError::Read { group, source };
        let name = GroupName::new(group).map_err(|_| failed(ReadStateError::NotStateful))?;
        let event =
            after.as_ref().and_then(|it| Some((it.topic.to_owned().try_into().ok()?, it.offset)));
        let found = self.handle.read_key(name, key.clone(), event).await.map_err(failed)?;
        if let Some((Published { topic, offset, .. }, message)) = after.zip(found.dead_letter) {
            return Err(StateError::DeadLetter { group, topic, offset, message });
        }
        let decoded = found.state.map(|(version, json)| {
            Loaded::<S>::of_stored(version, json.as_bytes()).map(|loaded| loaded.state)
        });
        decoded.transpose().map_err(|source| StateError::Unreadable { group, key, source })
    }
}
