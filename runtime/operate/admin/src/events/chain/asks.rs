//! Describes the requests in a chain, and the events with their answers.
//!
//! Both name the event whose handler has asked as their cause, so the search finds them like any emitted event.

use tidings_api::{ChainAnswersInfo, ChainRequestInfo, time_text};
use tidings_node::storage::reader::StoredEvent;
use tidings_types::ask::{ANSWERS_TYPE_PREFIX, EndedAsk};
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::TopicOffset;

use crate::error::FindError;
use crate::events::chain::handle::Chains;

/// The requests of one ask that are followed. More of them could fill the chain before their answers are found.
pub(super) const REQUESTS_MAX: u32 = 10;

impl Chains<'_> {
    /// The request that an event is; `None` unless its publisher has asked a group.
    pub(super) async fn request_of(
        self,
        stored: &StoredEvent,
    ) -> Result<Option<ChainRequestInfo>, FindError> {
        let Some(address) = stored.event.reply_address() else { return Ok(None) };
        let group = address.group.to_owned();
        let position = TopicOffset::new(stored.topic, stored.offset);
        let deadline_ms = self
            .node
            .read_state(move |state| state.requests().ticket_deadline_ms(position))
            .await?;
        Ok(Some(ChainRequestInfo { service: group, ticket_expires_at: deadline_ms.map(time_text) }))
    }

    /// The answers for which an event stands. Only the leader appends to timer topics, so nobody can forge them.
    pub(super) fn answers_of(self, stored: &StoredEvent) -> Option<ChainAnswersInfo> {
        let request_type = stored.event.kind().strip_prefix(ANSWERS_TYPE_PREFIX)?.to_owned();
        TopicName::new(self.reader.topic_text(stored.topic))
            .ok()
            .filter(TopicName::is_timer_topic)?;
        let EndedAsk { requests, timed_out, late, .. } =
            serde_json::from_slice(stored.event.payload()).ok()?;
        let late = late.map_or(0, |late| late.end.saturating_sub(late.start));
        Some(ChainAnswersInfo { request_type, requests, timed_out, late })
    }
}

/// Whether an event is a request of an ask, and comes after the requests that are followed.
pub(super) fn is_further_request(event: &Event) -> bool {
    let place = event.reply_address().and_then(|address| address.ask);
    place.is_some_and(|place| place.idx >= REQUESTS_MAX)
}
