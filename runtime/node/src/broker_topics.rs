//! Topics that another broker stores. `tidings-bridges` connects to it.
//!
//! ```text
//!   publish ──▶ broker ──▶ copy of the topic for each group ──▶ workers
//!   handler emits ──▶ topic in the log ──▶ broker
//! ```
//!
//! The position at the broker counts: copies are skipped when a process starts, and made again.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use tidings_core::error::PublishError;
use tidings_core::worker_batches::Delivery;
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::headers::{self, COPIED_FROM};
use tidings_types::layout::records::{Event, Records, RecordsBuilder};
use tidings_types::limits::PUBLISH_TIMEOUT;
use tidings_types::name::TopicName;
use tidings_types::offset::{EventPosition, Offset};
use tidings_types::sync::Permit;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The topics that a broker stores, and the way there.
#[derive(Clone, Debug)]
pub struct BrokerTopics {
    /// Addresses of the broker.
    pub url: String,
    /// For each topic, the channel that takes the batches which are published to it.
    pub publishers: BTreeMap<TopicName, mpsc::UnboundedSender<BrokerBatch>>,
}

/// The result that the publisher of a batch gets: a position for each event, in order.
pub type Published = Result<Vec<EventPosition>, PublishError>;

/// The events of one publish.
#[derive(Debug)]
pub struct BrokerBatch {
    pub events: Vec<Event>,
    pub reply: oneshot::Sender<Published>,
    /// Bounds the events without a result.
    _permit: Permit,
}

/// Resolves when the broker has confirmed a batch, or after [`PUBLISH_TIMEOUT`]. Then the events may still be
/// published.
pub struct BrokerReceipt(Pin<Box<dyn Future<Output = Published> + Send>>);

impl Future for BrokerReceipt {
    type Output = Published;

    fn poll(mut self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<Published> {
        self.0.as_mut().poll(ctx)
    }
}

impl fmt::Debug for BrokerReceipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerReceipt").finish_non_exhaustive()
    }
}

/// Hands events over to the publisher of their topic.
pub(crate) fn publish(
    publisher: &mpsc::UnboundedSender<BrokerBatch>,
    events: &[NewEvent<'_>],
    permit: Permit,
) -> Result<BrokerReceipt, PublishError> {
    let mut records = RecordsBuilder::with_capacity(0);
    events.iter().for_each(|event| records.push(event));
    // No topic of the log has this id.
    let records = records.finish(TopicId::new(0), ProducerId::NONE, Sequence::new(0));
    let records = Records::parse(records).expect("it was just built");
    let events = records.events().map(|event| event.expect("it was just built")).collect();
    let (reply, result) = oneshot::channel();
    let batch = BrokerBatch { events, reply, _permit: permit };
    publisher.send(batch).map_err(|_| PublishError::Stopping)?;
    let published = async {
        match timeout(PUBLISH_TIMEOUT, result).await {
            Ok(Ok(published)) => published,
            Ok(Err(_)) | Err(_) => Err(PublishError::Unknown),
        }
    };
    Ok(BrokerReceipt(Box::pin(published)))
}

/// Where the broker has an event whose copy is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CopiedFrom {
    /// A process gets a new session each time that it takes over a partition. Never reused.
    pub session: u64,
    pub position: EventPosition,
}

impl CopiedFrom {
    /// Adds this position to the headers of the copy. `since_ms` is when the session began, as wall
    /// time.
    pub fn put(&self, target: &mut Vec<u8>, since_ms: u64) {
        let Self { session, position: EventPosition { partition, offset } } = self;
        let text = format!("{session} {partition} {} {since_ms}", offset.get());
        headers::put(target, COPIED_FROM, &text);
    }

    /// `None` if the event is no copy.
    pub fn of(event: &Event) -> Option<Self> {
        let [session, partition, offset, _] = Self::numbers(event)?;
        let (partition, offset) = (partition.try_into().ok()?, Offset::new(offset));
        Some(Self { session, position: EventPosition { partition, offset } })
    }

    /// Grows when the partition of a copied event moves to another process, as far as their clocks agree.
    fn fence(event: &Event) -> Option<u64> {
        Self::numbers(event).map(|[.., since_ms]| since_ms)
    }

    fn numbers(event: &Event) -> Option<[u64; 4]> {
        let headers = headers::parse(event.headers()).ok()?;
        let (_, value) = headers.into_iter().find(|(name, _)| *name == COPIED_FROM)?;
        let numbers = value.split(' ').map(str::parse).collect::<Result<Vec<u64>, _>>();
        numbers.ok()?.try_into().ok()
    }

    /// Whether a header of an event is not for other programs.
    pub fn is_header(name: &str) -> bool {
        name == COPIED_FROM
    }
}

/// The position that users see: the broker's position for a copy, otherwise the local offset.
pub fn shown_position(offset: Offset, copy: Option<&Event>) -> EventPosition {
    copy.and_then(CopiedFrom::of).map_or(offset.into(), |copied| copied.position)
}

/// The fencing token of a delivery.
pub fn fence_of(delivery: &Delivery) -> u64 {
    CopiedFrom::fence(&delivery.event).unwrap_or_else(|| delivery.epoch.get().into())
}

/// Decides which copied events a service may handle.
pub trait EventSource: Send + Sync {
    /// Called with `false` before the copies of an earlier start are skipped and when the service
    /// has stopped, and with `true` when the group can take new copies.
    fn set_joined(&self, is_joined: bool);

    /// Whether a handler may start the event now. If not, another process gets it, or this process
    /// gets it again as a new copy.
    fn try_start(&self, event: CopiedFrom) -> bool;

    /// The event becomes a dead letter.
    fn dead_lettered(&self, event: CopiedFrom);

    /// Finishes the events that have started and leaves the rest to other processes.
    fn hand_over(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
}

impl fmt::Debug for dyn EventSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventSource").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::layout::records::single_event;

    use super::*;

    #[test]
    fn copies_know_their_position_at_the_broker() {
        let event = |headers: &[u8]| {
            let new =
                NewEvent { id: "e", kind: "a.v1", key: b"", time_ms: 0, headers, payload: b"" };
            let records = Records::parse(single_event(TopicId::new(1), &new)).unwrap();
            records.events().next().unwrap().unwrap()
        };
        let position = EventPosition { partition: 3, offset: Offset::new(17) };
        let copied = CopiedFrom { session: u64::MAX, position };
        let mut headers = Vec::new();
        headers::put(&mut headers, "source", "users");
        copied.put(&mut headers, 9);
        assert_eq!(CopiedFrom::of(&event(&headers)), Some(copied));
        assert_eq!(CopiedFrom::fence(&event(&headers)), Some(9));
        assert_eq!(CopiedFrom::of(&event(b"")), None);
    }
}
