//! What an event caused, and what caused it: events that handlers emitted.
//!
//! An emitted event names its cause in a header. The other direction needs a search: an event was
//! emitted while its cause was handled, so only events of that time are read.

use std::time::Duration;

use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::layout::records::Event;
use tidings_types::name::service_of;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;

use crate::api::{GroupDeliveryInfo, RelatedEventInfo, time_text};
use crate::error::FindError;
use crate::handle::NodeHandle;
use crate::handle::delivery_history::{FoundEvent, Span};

/// Clocks of nodes differ, and attempts are reported a moment after their end.
const CLOCK_SLACK_MS: u64 = 1_000;
/// How long after an event its handlers are expected to run, if their attempts are not known.
const HANDLED_WITHIN_MS: u64 = 60_000;
/// Time limit of the search.
const SEARCH_MAX: Duration = Duration::from_millis(500);
const EMITTED_EVENTS_MAX: usize = 100;

impl NodeHandle {
    /// The event whose handler emitted this one.
    pub(super) async fn cause_of(
        &self,
        event: &Event,
    ) -> Result<Option<RelatedEventInfo>, FindError> {
        let Some((cause, group)) = cause_and_group(event) else { return Ok(None) };
        match self.find_event(cause).await {
            Ok(FoundEvent { topic, offset, event }) => {
                Ok(Some(self.related(topic, offset, &event, group)))
            }
            // Retention has deleted it, or another program has set the header.
            Err(FindError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Adds to each group the events that its handler emitted for this one.
    pub(super) async fn add_consequences(
        &self,
        cause: &FoundEvent,
        groups: &mut [GroupDeliveryInfo],
    ) -> Result<(), FindError> {
        let is_handled =
            |group: &GroupDeliveryInfo| group.state == "settled" || group.state == "dead";
        if !groups.iter().any(is_handled) {
            return Ok(());
        }
        let (from_ms, to_ms) = self.handled_between(cause);
        let deadline = self.shared.clock.now() + SEARCH_MAX;
        let mut spans = self.spans().await?;
        // Topics to which services of this node publish come first, in case there are too many.
        let publishers = self.shared.topics.publishers();
        spans.sort_by_key(|span| !publishers.contains_key(&self.topic_text(span.topic)));
        let mut n_left = EMITTED_EVENTS_MAX;
        for span in spans {
            let found = self.emitted_by(cause.event.id(), span, (from_ms, to_ms), deadline).await?;
            for (offset, event) in found.into_iter().take(n_left) {
                let group = cause_and_group(&event).map(|(_, group)| group);
                let of_group = groups.iter_mut().find(|it| Some(it.group.as_str()) == group);
                if let Some(info) = of_group {
                    let related = self.related(span.topic, offset, &event, &info.group);
                    info.emitted.push(related);
                    n_left -= 1;
                }
            }
            if n_left == 0 || deadline <= self.shared.clock.now() {
                break;
            }
        }
        Ok(())
    }

    async fn emitted_by(
        &self,
        cause: &str,
        Span { topic, start, end }: Span,
        (from_ms, to_ms): (u64, u64),
        deadline: Duration,
    ) -> Result<Vec<(Offset, Event)>, FindError> {
        let mut found = Vec::new();
        let first = self.first_since(topic, start..end, from_ms).await?;
        let collect = |offset: Offset, event: Event| {
            let is_over = to_ms < event.time_ms
                || (offset.get().is_multiple_of(1_000) && deadline <= self.shared.clock.now());
            if cause_and_group(&event).is_some_and(|(id, _)| id == cause) {
                found.push((offset, event));
            }
            is_over.then_some(())
        };
        self.scan(topic, first, collect).await?;
        Ok(found)
    }

    /// The wall times between which the event was handled.
    fn handled_between(&self, found: &FoundEvent) -> (u64, u64) {
        let attempts =
            self.shared.recent_attempts.of(found.topic, found.offset, found.published_after_ms());
        let started = |at_ms: u64, duration| at_ms.saturating_sub(millis(duration));
        let first = attempts.iter().map(|it| started(it.at_ms, it.duration)).min();
        let last = attempts.iter().map(|attempt| attempt.at_ms).max();
        let published_ms = found.event.time_ms;
        let first = first.unwrap_or(published_ms).saturating_sub(CLOCK_SLACK_MS);
        let last = last.unwrap_or(published_ms + HANDLED_WITHIN_MS) + CLOCK_SLACK_MS;
        (first, last)
    }

    fn related(
        &self,
        topic: TopicId,
        offset: Offset,
        event: &Event,
        group: &str,
    ) -> RelatedEventInfo {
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

/// The id of the event that caused this one, and the group that emitted it.
fn cause_and_group(event: &Event) -> Option<(&str, &str)> {
    if event.headers().is_empty() {
        return None;
    }
    let headers = headers::parse(event.headers()).ok()?;
    let get = |name| headers.iter().find(|header| header.0 == name).map(|header| header.1);
    get(headers::CAUSE).zip(get(headers::SOURCE))
}
