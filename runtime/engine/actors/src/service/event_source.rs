//! Lets a [topic store](crate::publish::TopicStore) decide which events a service handles, and with which result.

use std::pin::Pin;

use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::id::GroupId;

use crate::error::JoinFailure;
use crate::process::ProcessHandle;
use crate::publish::RawPublisher;

/// The source of a service's events, if they come from outside the log.
pub trait EventSource: Send + Sync {
    /// Runs before this process joins the group, and again after a restart or a recovery of the service. Two
    /// calls never overlap.
    fn start<'a>(
        &'a self,
        process: &'a ProcessHandle,
        group: GroupId,
    ) -> Pin<Box<dyn Future<Output = Result<(), JoinFailure>> + Send + 'a>>;

    /// Waits until a broadcast service has handled the events that the source has now, including those that are not
    /// in the log yet. Runs after [`start`](Self::start), and may be cancelled.
    fn wait_for_backlog<'a>(
        &'a self,
        process: &'a ProcessHandle,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

    /// The service handles no events until the next [`start`](Self::start), so other processes should get them.
    fn stop(&self);

    /// Whether a handler may start the event now. If not, it is skipped, and the source delivers it again
    /// to this process or to another process.
    fn try_start(&self, delivery: &Delivery) -> bool;

    /// Whether the source publishes something together with the dead letter of this event. Then the event
    /// is [given up](DeliveryResult::GiveUp) first, as for a service that reacts to dead letters.
    fn reacts_to(&self, delivery: &Delivery) -> bool;

    /// Returns the result that the log records for a delivery.
    fn finish(
        &self,
        delivery: &Delivery,
        result: DeliveryResult,
        publisher: &RawPublisher,
    ) -> DeliveryResult;
}
