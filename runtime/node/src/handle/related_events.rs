//! The cause of an event and the events that it caused: events that handlers emitted.
//!
//! An emitted event names its cause in a header. The other direction needs a search: an event was
//! emitted while its cause was handled, so only events that were stored then are read.

use std::time::Duration;

use tidings_types::layout::headers;
use tidings_types::layout::records::Event;
use tidings_types::name::service_of;
use tidings_types::seam::millis;

use crate::api::{GroupDeliveryInfo, RelatedEventInfo, time_text};
use crate::error::FindError;
use crate::handle::NodeHandle;
use crate::handle::read::StoredEvent;

/// Clocks of nodes differ, and attempts are reported a moment after their end.
const CLOCK_SLACK_MS: u64 = 1_000;
/// How long after an event its handlers are expected to run, if their attempts are not known.
const HANDLED_WITHIN_MS: u64 = 60_000;
/// Time limit of the search.
const SEARCH_MAX: Duration = Duration::from_millis(500);
const EMITTED_EVENTS_MAX: usize = 100;

impl NodeHandle {
    /// The event whose handler emitted this event.
    pub(super) async fn cause_of(
        &self,
        event: &Event,
    ) -> Result<Option<RelatedEventInfo>, FindError> {
        let Some((cause, group)) = cause_and_group(event) else { return Ok(None) };
        match self.find_event(cause, SEARCH_MAX).await {
            Ok(found) => Ok(Some(self.related(&found, group))),
            // Retention has deleted it, or another program has set the header.
            Err(FindError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Adds to each group the events that its handler emitted for this event. Returns `false` if
    /// the time was up before all topics were searched.
    pub(super) async fn add_consequences(
        &self,
        cause: &StoredEvent,
        groups: &mut [GroupDeliveryInfo],
    ) -> Result<bool, FindError> {
        let is_handled =
            |group: &GroupDeliveryInfo| group.state == "settled" || group.state == "dead";
        if !groups.iter().any(is_handled) {
            return Ok(true);
        }
        let (from_ms, to_ms) = self.handled_between(cause);
        let deadline = self.shared.clock.now() + SEARCH_MAX;
        let mut spans = self.spans().await?;
        // Topics to which services of this node publish come first, in case there are too many.
        let publishers = self.shared.topics.publishers();
        spans.sort_by_key(|span| !publishers.contains_key(&self.topic_text(span.topic)));
        let mut n_left = EMITTED_EVENTS_MAX;
        for span in spans {
            let add = |stored: StoredEvent| {
                let (_, group) =
                    cause_and_group(&stored.event).filter(|it| it.0 == cause.event.id())?;
                let info = groups.iter_mut().find(|info| info.group == group)?;
                info.emitted.push(self.related(&stored, group));
                n_left -= 1;
                (n_left == 0).then_some(())
            };
            if self.scan_stored_within(span, from_ms..=to_ms, deadline, add).await?.is_some() {
                break;
            }
        }
        Ok(self.shared.clock.now() < deadline)
    }

    /// The wall times between which the event was handled.
    fn handled_between(&self, found: &StoredEvent) -> (u64, u64) {
        let attempts = self.attempts_on(found);
        let started = |at_ms: u64, duration| at_ms.saturating_sub(millis(duration));
        let first = attempts.iter().map(|it| started(it.at_ms, it.duration)).min();
        let last = attempts.iter().map(|attempt| attempt.at_ms).max();
        let first = first.unwrap_or(found.stored_ms).saturating_sub(CLOCK_SLACK_MS);
        let last = last.unwrap_or(found.stored_ms + HANDLED_WITHIN_MS) + CLOCK_SLACK_MS;
        (first, last)
    }

    fn related(&self, stored: &StoredEvent, group: &str) -> RelatedEventInfo {
        let &StoredEvent { topic, offset, ref event, .. } = stored;
        let position = self.position_of(topic, offset, event);
        RelatedEventInfo {
            topic: self.topic_text(topic),
            partition: position.partition,
            offset: position.offset.get(),
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            time: time_text(event.time_ms),
            service: service_of(group).0.to_owned(),
        }
    }
}

/// The id of the event that caused this event, and the group that emitted it.
fn cause_and_group(event: &Event) -> Option<(&str, &str)> {
    if event.headers().is_empty() {
        return None;
    }
    let headers = headers::parse(event.headers()).ok()?;
    let get = |name| headers.iter().find(|header| header.0 == name).map(|header| header.1);
    get(headers::CAUSE).zip(get(headers::SOURCE))
}
