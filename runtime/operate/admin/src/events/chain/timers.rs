//! Links a timer with the event whose handler has set it.
//!
//! The event of a timer names no cause. But it has the key of its cause, and its token is a hash of that cause.

use std::time::Duration;

use bytes::Bytes;
use tidings_api::{PendingTimerInfo, ServiceDeliveryInfo, time_text};
use tidings_node::storage::reader::StoredEvent;
use tidings_types::derived_id::{timer_id, timer_token};
use tidings_types::event::ID_BYTES;
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::layout::row::RowTimer;
use tidings_types::name::{GroupName, TIMER_TOPIC_PREFIX};
use tidings_types::timer::{FiredTimer, is_timer_type};
use tidings_types::workflow::is_run_command;

use crate::error::FindError;
use crate::events::chain::handle::Chains;

/// A timer that has become an event.
pub(super) struct Timer {
    pub(super) group: String,
    pub(super) name: String,
    key: Vec<u8>,
    token: u64,
}

impl Chains<'_> {
    /// The timer that an event stands for; `None` unless the event is a timer. Only the leader appends to timer topics,
    /// so nobody can forge one.
    pub(super) fn timer_of(self, stored: &StoredEvent) -> Option<Timer> {
        if !is_timer_type(stored.event.kind()) {
            return None;
        }
        let topic = self.reader.topic_text(stored.topic);
        let group = topic.strip_prefix(TIMER_TOPIC_PREFIX)?.strip_prefix('.')?.to_owned();
        let FiredTimer { name, token, .. } = serde_json::from_slice(stored.event.payload()).ok()?;
        // No handler has set a cancellation, so there is no cause to search for.
        if is_run_command(&name) {
            return None;
        }
        Some(Timer { group, name, key: stored.event.key().to_vec(), token })
    }

    /// The event among `events` whose handler has set the timer.
    pub(super) fn setter_among<'a>(
        self,
        events: &'a [StoredEvent],
        timer: &Timer,
    ) -> Option<&'a StoredEvent> {
        events.iter().find(|stored| self.has_set(stored.topic, &stored.event, timer))
    }

    /// Searches the log for the event whose handler has set a timer that fired at the wall time `stored_ms`.
    pub(super) async fn find_setter(
        self,
        timer: &Timer,
        stored_ms: u64,
        limit: Duration,
    ) -> Result<StoredEvent, FindError> {
        let spans = self.admin.events().spans_of_group_until(&timer.group, stored_ms).await?;
        let what = format!("the event that set the timer {}", timer.name);
        let has_set = |topic, event: &Event| self.has_set(topic, event, timer);
        self.admin.events().find_in_turns(spans, what, has_set, self.node.now(), limit).await
    }

    /// The timers that these groups have set while they handled an event, and that are no events of the chain yet.
    pub(super) async fn pending_timers(
        self,
        StoredEvent { topic, event, .. }: &StoredEvent,
        groups: &[ServiceDeliveryInfo],
        chain: &[StoredEvent],
    ) -> Result<Vec<PendingTimerInfo>, FindError> {
        let names: Vec<_> =
            groups.iter().filter_map(|it| GroupName::new(&it.service).ok()).collect();
        let stateful = self.node.read_state(move |state| {
            let groups = names.iter().filter_map(|name| state.group(name));
            groups.filter(|group| group.state.is_some()).collect::<Vec<_>>()
        });
        let mut pending = Vec::new();
        for group in stateful.await? {
            let row = self
                .admin
                .keyed_states()
                .state_row(group.id, Bytes::copy_from_slice(event.key()))
                .await?;
            let token = self.timer_token(group.name.as_str(), *topic, event);
            for timer in row.unwrap_or_default().timers {
                let mut id = [0; ID_BYTES];
                let id = timer_id(&timer, event.key(), &mut id);
                let has_fired = chain.iter().any(|stored| stored.event.id() == id);
                if timer.token == token && timer.name != RowTimer::EXPIRY && !has_fired {
                    let group = group.name.to_string();
                    let due_at = time_text(timer.due_ms);
                    pending.push(PendingTimerInfo { service: group, name: timer.name, due_at });
                }
            }
        }
        Ok(pending)
    }

    fn has_set(self, topic: TopicId, event: &Event, timer: &Timer) -> bool {
        event.key() == timer.key && self.timer_token(&timer.group, topic, event) == timer.token
    }

    fn timer_token(self, group: &str, topic: TopicId, event: &Event) -> u64 {
        let former_names = self.admin.node.catalog().groups.former_names(group);
        timer_token(former_names.original(group), &self.reader.topic_text(topic), event)
    }
}
