//! The metadata of a delivered event: its id, key, headers, position and attempt.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tidings_actors::service::headers;
use tidings_core::worker_batches::Delivery;
use tidings_types::layout::headers::SOURCE;
use tidings_types::offset::Offset;

/// The metadata of a delivered event.
///
/// [`Cx`](crate::cx::Cx), the [`Item`](crate::batch::Item) of a batch and the [`Call`](crate::hook::Call) of a
/// hook dereference to it. So each of them has these methods, and a function that takes `&Metadata` accepts all three.
#[derive(Clone, Debug)]
pub struct Metadata {
    pub(crate) topic: Arc<str>,
    pub(crate) delivery: Delivery,
}

impl Metadata {
    /// Id of the event. It is the same at each attempt, so use it as the idempotency key for
    /// external effects.
    pub fn event_id(&self) -> &str {
        self.delivery.event.id()
    }

    /// The header `source`, or an empty text. An id is unique only together with its topic and its source.
    pub fn source(&self) -> &str {
        self.header(SOURCE).unwrap_or_default()
    }

    /// Type of the event, such as `user.signed_up.v1`.
    pub fn event_type(&self) -> &str {
        self.delivery.event.kind()
    }

    /// Key of the event; empty if it is unordered.
    pub fn key(&self) -> &[u8] {
        self.delivery.event.key()
    }

    /// The first value of a header of the event. The case of `name` does not matter.
    ///
    /// An emitted event has the headers `causationid`, which is the id of the event whose handler
    /// emitted it, and `source`, which is the group of that handler.
    pub fn header(&self, name: &str) -> Option<&str> {
        headers::find(&self.delivery, name)
    }

    /// Names and values of all headers of the event, in the order in which they were set.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        headers::all(&self.delivery)
    }

    /// Topic of the event.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Partition of the topic that has the event; 0 unless another broker stores it.
    pub fn partition(&self) -> u32 {
        self.delivery.position().partition
    }

    /// Offset of the event in its topic, or in its partition.
    pub fn offset(&self) -> Offset {
        self.delivery.position().offset
    }

    /// Number of this call for the event, starting at 1. It can exceed the attempts of the retry policy,
    /// because `retry_in` and failures during an outage do not count against that policy.
    pub const fn attempt(&self) -> u32 {
        self.delivery.attempt
    }

    /// Fencing token: grows whenever an instance joins or leaves the service, or a lease expires.
    ///
    /// A process that was suspended cannot know that its events were given to another process. If your own
    /// database keeps the highest token of each key and refuses writes with a lower one, a late
    /// handler changes nothing. For topics that another broker stores, it is the time at which the process
    /// got the partition, so the clocks of your machines must agree.
    pub fn fence(&self) -> u64 {
        self.delivery.fence()
    }

    /// When the event was published, by its publisher's clock.
    pub fn time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.delivery.event.time_ms)
    }
}
