//! The interface to a system that stores some topics in place of the log. `tidings-bridges` implements it.
//!
//! ```text
//!   publish ──▶ store ──▶ a copy of the topic in the log, for each group ──▶ workers
//!   handler emits ──▶ the topic in the log ──▶ store
//! ```
//!
//! The store fills the [copies](tidings_types::name::TopicSource::Copy) with services of its own, and gives
//! each service that reads one an [`EventSource`](crate::service::EventSource). The node delivers the
//! events of a copy like all others.

use std::fmt;
use std::pin::Pin;

use tidings_core::error::PublishError;
use tidings_types::event::NewEvent;
use tidings_types::layout::command::DeadLetter;
use tidings_types::layout::headers::Origin;
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::EventPosition;
use tidings_types::sync::Permit;

/// The result of publishing a batch: a position for each event, in order.
pub type Published = Result<Vec<EventPosition>, PublishError>;

/// Resolves when the store has confirmed a batch, or has not done so in time. Dropping it does not cancel
/// the publish.
pub type StoreReceipt = Pin<Box<dyn Future<Output = Published> + Send>>;

/// Stores some topics outside the log.
pub trait TopicStore: fmt::Debug + Send + Sync {
    /// The address at which the topic is stored; `None` if the log stores it.
    fn address_of(&self, topic: &TopicName) -> Option<&str>;

    /// Begins to store events of a topic that has an [address](Self::address_of). The permit is held
    /// until they have a result.
    ///
    /// # Errors
    /// No event is stored.
    fn publish(
        &self,
        topic: &TopicName,
        events: &[NewEvent<'_>],
        permit: Permit,
    ) -> Result<StoreReceipt, PublishError>;

    /// The topic of the log through which the dead letters of a copy reach the store.
    fn dead_letter_topic(&self, copy: &TopicName) -> Option<TopicName>;

    /// The event that belongs into that topic when an operator gives up `event`.
    fn dead_letter(&self, event: &Event, forced: &DeadLetter) -> Event;

    /// Notes that this event is published, and that its original becomes a dead letter.
    fn dead_lettered(&self, event: Origin);

    /// Finishes the events that have started, and leaves all others to other processes.
    fn hand_over(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
}
