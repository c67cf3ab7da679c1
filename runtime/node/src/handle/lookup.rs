//! Finds an event by its id.
//!
//! The time in a UUIDv7 is usually close to the time at which the event was stored, so the events
//! of that time are read first. That is only a hint, because callers can choose ids. All topics are
//! then read from their newest event back, until the event is found or the time is up.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_state::TopicView;
use tidings_types::event::id_time_ms;
use tidings_types::id::TopicId;
use tidings_types::offset::Offset;

use crate::error::{CallError, FindError, ReadError};
use crate::handle::NodeHandle;
use crate::handle::read::StoredEvent;

/// Time limit of a lookup that a caller has asked for.
pub(super) const LOOKUP_MAX: Duration = Duration::from_secs(3);
/// How far the stored time is from the time in the id: for nearly all events, and for events that
/// had to wait or come from a machine with another clock.
const HINT_SLACKS_MS: [u64; 2] = [500, 60_000];
/// How long one topic is read before the next topic has its turn. A large topic must not use up the
/// time of the other topics.
const TURN: Duration = Duration::from_millis(20);
/// The clock is read once for this many events.
const EVENTS_PER_CHECK: u64 = 256;

/// The retained events of one topic.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) topic: TopicId,
    pub(super) start: Offset,
    pub(super) end: Offset,
}

impl NodeHandle {
    /// The retained events of all topics.
    pub(super) async fn spans(&self) -> Result<Vec<Span>, CallError> {
        let span = |topic: TopicView| Span { topic: topic.id, start: topic.start, end: topic.end };
        self.inspect(move |core| core.state().topics().map(span).collect()).await
    }

    /// Finds an event by its id, within a time limit. [`FindError::NotFound`] means that all events
    /// were read.
    pub(super) async fn find_event(
        &self,
        id: &str,
        limit: Duration,
    ) -> Result<StoredEvent, FindError> {
        let started = self.shared.clock.now();
        let spans = self.spans().await?;
        if let Some(found) = self.find_by_hint(&spans, id, started + limit / 2).await? {
            return Ok(found);
        }
        let mut unread: VecDeque<_> = spans.into_iter().filter(|it| it.start < it.end).collect();
        while let Some(span) = unread.pop_front() {
            let now = self.shared.clock.now();
            if started + limit <= now {
                return Err(FindError::Incomplete { what: format!("event {id}"), limit });
            }
            let page = match self.search_back(span, |event| event.id() == id, 1, now + TURN).await {
                // Retention has just deleted the oldest events. The other events are still unread.
                Err(ReadError::BelowStart { start, .. }) => {
                    let start = Offset::new(start).max(span.start.next());
                    unread.extend((start < span.end).then_some(Span { start, ..span }));
                    continue;
                }
                page => page?,
            };
            if let Some(&(offset, _)) = page.events.first()
                && let Some(found) = self.stored_event_at(span.topic, offset).await?
            {
                return Ok(found);
            }
            if span.start < page.searched_to {
                unread.push_back(Span { end: page.searched_to, ..span });
            }
        }
        Err(FindError::NotFound { what: format!("event {id}") })
    }

    /// Looks among the events that were stored around the time in the id, if it has one.
    async fn find_by_hint(
        &self,
        spans: &[Span],
        id: &str,
        deadline: Duration,
    ) -> Result<Option<StoredEvent>, ReadError> {
        let Some(time_ms) = id_time_ms(id) else { return Ok(None) };
        for slack_ms in HINT_SLACKS_MS {
            for &span in spans {
                let times = time_ms.saturating_sub(slack_ms)..=time_ms + slack_ms;
                let is_it = |stored: StoredEvent| (stored.event.id() == id).then_some(stored);
                if let Some(found) = self.scan_stored_within(span, times, deadline, is_it).await? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    /// Reads the events that were stored within these wall times, until `each` returns a value or the
    /// deadline has come. It ends at the first later event, so it can miss events if a clock was set
    /// back.
    pub(super) async fn scan_stored_within<T>(
        &self,
        Span { topic, start, end }: Span,
        times: RangeInclusive<u64>,
        deadline: Duration,
        mut each: impl FnMut(StoredEvent) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        let is_late = || deadline <= self.shared.clock.now();
        if is_late() {
            return Ok(None);
        }
        let first = self.first_stored_since(topic, start..end, *times.start()).await?;
        let each = |stored: StoredEvent| {
            let is_over = *times.end() < stored.stored_ms
                || (stored.offset.get().is_multiple_of(EVENTS_PER_CHECK) && is_late());
            if is_over { Some(None) } else { each(stored).map(Some) }
        };
        Ok(self.scan(topic, first, each).await?.flatten())
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::event::NewEvent;
    use tidings_types::name::TopicName;

    use super::*;
    use crate::testkit::TestCore;

    /// Only a lookup that has read everything may say that an event does not exist.
    #[tokio::test(start_paused = true)]
    async fn lookup_that_runs_out_of_time_is_incomplete() {
        let node = TestCore::start(Vec::new(), "nowhere").await.unwrap();
        let publisher = node.handle.publisher();
        let topic = publisher.topic(&TopicName::new("users").unwrap()).await.unwrap();
        let event =
            NewEvent { id: "e-1", kind: "a.v1", key: b"", time_ms: 0, headers: b"", payload: b"1" };
        publisher.publish_all(topic, &[event]).await.unwrap();
        let find = async |id, limit| node.handle.find_event(id, limit).await.map(|it| it.offset);
        assert_eq!(find("e-1", LOOKUP_MAX).await, Ok(Offset::ZERO));
        assert!(matches!(find("e-2", LOOKUP_MAX).await, Err(FindError::NotFound { .. })));
        assert!(matches!(find("e-1", Duration::ZERO).await, Err(FindError::Incomplete { .. })));
    }
}
