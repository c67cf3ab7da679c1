//! The metadata of a delivered event: its ID, key, headers, position and attempt.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tidings_actors::service::headers;
use tidings_core::worker_batches::Delivery;
use tidings_types::layout::headers::SOURCE;
use tidings_types::offset::Offset;

/// The metadata of a delivered event.
///
/// [`Cx`](crate::cx::Cx), a batch's [`Item`](crate::batch::Item) and a hook's [`Call`](crate::hook::Call) all
/// dereference to it, so a function that takes `&Metadata` accepts all three.
#[derive(Clone, Debug)]
pub struct Metadata {
    pub(crate) topic: Arc<str>,
    pub(crate) delivery: Delivery,
}

impl Metadata {
    /// The event's ID. It is the same on every attempt, so use it as the idempotency key for side effects.
    pub fn event_id(&self) -> &str {
        self.delivery.event.id()
    }

    /// The `source` header, or an empty string. An ID is unique only within its topic and source.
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

    /// The first value of the header `name`, which is case-insensitive.
    ///
    /// An emitted event has two extra headers: `causationid` is the ID of the event whose handler emitted it, and
    /// `source` is that handler's service.
    pub fn header(&self, name: &str) -> Option<&str> {
        headers::find(&self.delivery, name)
    }

    /// All header names and values, in the order they were set.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        headers::all(&self.delivery)
    }

    /// Topic of the event.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// The event's partition; 0 unless an external broker stores the topic.
    pub fn partition(&self) -> u32 {
        self.delivery.position().partition
    }

    /// Offset of the event in its topic, or in its partition.
    pub fn offset(&self) -> Offset {
        self.delivery.position().offset
    }

    /// The attempt number, starting at 1. It can exceed the retry policy's limit, because `retry_in` and failures
    /// during an outage do not count against that policy.
    pub const fn attempt(&self) -> u32 {
        self.delivery.attempt
    }

    /// Fencing token: increases whenever an instance joins or leaves the service, or a lease expires.
    ///
    /// A suspended process cannot know that its events were reassigned. If your database stores the highest token for
    /// each key and rejects writes with a lower one, a stale handler cannot change anything. For topics in an external
    /// broker, the token is the time at which the process was assigned the partition, so your machines' clocks must
    /// agree.
    pub fn fence(&self) -> u64 {
        self.delivery.fence()
    }

    /// When the event was published, by its publisher's clock.
    pub fn time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.delivery.event.time_ms)
    }
}
