//! The delivery history of one event: how each group handled it, and its related events.
//!
//! An emitted event names its cause in a header. The other direction needs a search: an event was
//! emitted while its cause was handled, so only events that were stored then are read.

use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_api::{
    AttemptInfo, AttemptOutcome, DeliveryHistoryInfo, DeliveryState, DuplicateInfo, EventInfo,
    GroupDeliveryInfo, RelatedEventInfo, SettledAs, WaitInfo, WaitReason, time_text,
};
use tidings_node::error::ReadError;
use tidings_node::handle::reports::Scope;
use tidings_node::storage::reader::StoredEvent;
use tidings_node::storage::reader::search::LOOKUP_MAX;
use tidings_node_core::backlog::Backlog;
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::NextAttempt;
use tidings_types::layout::dead_letter::DeadLetterKey;
use tidings_types::name::{TopicName, service_of};
use tidings_types::offset::Offset;
use tidings_types::seam::millis;

use crate::admin::Admin;
use crate::backlog::wait_info;
use crate::error::FindError;
use crate::events::search::Cause;
use crate::lock::lock;
use crate::recorder::emitted_duplicates::EmittedDuplicate;
use crate::recorder::recent_attempts::AttemptRecord;

/// How much earlier than its stored time an event may seem to be handled, because clocks differ.
const CLOCK_SLACK_MS: u64 = 60_000;
/// The margin around the times of attempts. Clocks of nodes differ, and attempts are reported a moment after their end.
const ATTEMPT_SLACK_MS: u64 = 1_000;
/// How long after an event its handlers are expected to run, if their attempts are not known.
const HANDLED_WITHIN_MS: u64 = 60_000;
/// Time limit of the search for related events.
const RELATED_SEARCH_MAX: Duration = Duration::from_millis(500);
const EMITTED_EVENTS_MAX: usize = 100;

const NOTE: &str = "state and failed attempts come from the log; single attempts, and whether an \
    event was handled, skipped or ignored, come from the leader, which keeps the newest 100,000 \
    attempts since its start";

const INCOMPLETE_NOTE: &str = "the search for related events ran out of time and is incomplete";

impl Admin {
    /// The delivery history of the event with this id. Without the related events it needs no search
    /// in other topics.
    ///
    /// # Errors
    /// If the event does not exist, the search for it runs out of time, or the node does not reply.
    pub async fn delivery_history(
        &self,
        id: &str,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        self.history_of(self.find_event(id, LOOKUP_MAX).await?, with_related).await
    }

    /// The delivery history of the event at this offset, which needs no search for the event.
    ///
    /// # Errors
    /// If the topic or the event does not exist, or the node does not reply.
    pub async fn delivery_history_at(
        &self,
        topic: &TopicName,
        offset: Offset,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        self.history_of(self.find_event_at(topic, offset).await?, with_related).await
    }

    pub(super) async fn find_event_at(
        &self,
        topic: &TopicName,
        offset: Offset,
    ) -> Result<StoredEvent, FindError> {
        let view = self.reader.topic(topic).await?;
        if offset < view.start {
            let name = topic.to_string();
            let from = offset.get();
            let start = view.start.get();
            return Err(ReadError::BelowStart { name, from, start }.into());
        }
        let why = if offset < view.end { ", which was compacted or erased," } else { "" };
        let missing = || FindError::NotFound { what: format!("event {topic}@{offset}{why}") };
        self.reader.stored_event_at(view.id, offset).await?.ok_or_else(missing)
    }

    /// The event at the position that operators need, and its state in each group.
    pub(super) async fn deliveries_of(
        &self,
        mut found: StoredEvent,
    ) -> Result<(StoredEvent, Vec<GroupDeliveryInfo>), FindError> {
        let mut groups: Vec<GroupDeliveryInfo> = Vec::new();
        for delivered in self.reader.delivered_as(&found).await? {
            let has_dead_letter = groups.iter().any(|group| group.state == DeliveryState::Dead);
            groups.extend(self.group_deliveries(&delivered).await?);
            // If the id is at several positions, operators need the position of the first dead letter.
            if !has_dead_letter {
                found = delivered;
            }
        }
        Ok((found, groups))
    }

    async fn history_of(
        &self,
        found: StoredEvent,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        let (found, mut groups) = self.deliveries_of(found).await?;
        let kind = found.event.kind();
        self.mark_probably_ignored(groups.iter_mut().map(|group| (kind, group)).collect()).await?;
        let mut caused_by = None;
        let mut is_complete = true;
        if with_related {
            is_complete = self.add_consequences(&found, &mut groups).await?;
            match self.cause_of(&found).await {
                Err(FindError::Incomplete { .. }) => is_complete = false,
                cause => caused_by = cause?,
            }
        }
        Ok(DeliveryHistoryInfo {
            topic: self.reader.topic_text(found.topic),
            event: EventInfo::new(found.event.position(found.offset), &found.event),
            stored_at: time_text(found.stored_ms),
            published_by: found.event.shown_publisher().map(str::to_owned),
            caused_by,
            groups,
            note: if is_complete { NOTE.to_owned() } else { format!("{INCOMPLETE_NOTE}; {NOTE}") },
        })
    }

    /// Where no attempt is remembered, the handlers that a group has now are the best evidence.
    /// Each delivery comes with the type of its event.
    pub(super) async fn mark_probably_ignored(
        &self,
        mut deliveries: Vec<(&str, &mut GroupDeliveryInfo)>,
    ) -> Result<(), CallError> {
        deliveries.retain(|(_, group)| {
            group.settled_as == Some(SettledAs::Unknown) && group.attempt_history.is_empty()
        });
        if !deliveries.is_empty() {
            let groups = deliveries.iter().map(|(_, group)| group.group.clone()).collect();
            let view = self.view_of(Scope::Groups(groups)).await?;
            for (kind, group) in deliveries {
                if view.ignores(&group.group, kind) {
                    group.settled_as = Some(SettledAs::ProbablyIgnored);
                }
            }
        }
        Ok(())
    }

    /// Recent attempts of one group on an event, as recorded by this process.
    pub(crate) fn recent_attempts(
        &self,
        group: GroupId,
        topic: TopicId,
        offset: Offset,
    ) -> Vec<AttemptInfo> {
        attempts_of(group, &self.recorder.attempts.of(topic, offset, 0))
    }

    /// Recent attempts of all groups on an event, as recorded by this process.
    fn attempts_on(&self, found: &StoredEvent) -> Vec<AttemptRecord> {
        let since_ms = found.stored_ms.saturating_sub(CLOCK_SLACK_MS);
        self.recorder.attempts.of(found.topic, found.offset, since_ms)
    }

    /// The state of an event in each group, with the attempts that this process remembers.
    async fn group_deliveries(
        &self,
        found: &StoredEvent,
    ) -> Result<Vec<GroupDeliveryInfo>, FindError> {
        let &StoredEvent { topic, offset, .. } = found;
        let event_states =
            self.node.read_state(move |state| event_states(state, topic, offset)).await?;
        let attempts = self.attempts_on(found);
        let mut groups = Vec::with_capacity(event_states.len());
        let key = DeadLetterKey { topic, position: found.event.position(offset), offset };
        for (group, name, event_state) in event_states {
            let mut info =
                self.group_delivery_info(name, &event_state, attempts_of(group, &attempts));
            if matches!(event_state, EventState::Waiting { .. } | EventState::Redriven)
                && let Some(backlog) = self.reports.backlogs([group].into()).await?.remove(&group)
            {
                info.waits_for = self.waits_for(&backlog, found, info.failed_attempts > 0).await;
            }
            if event_state == EventState::Settled
                && let Some(dead_letter) = self.read_row(group, key).await?
            {
                let error = Some(dead_letter.message).filter(|error| !error.is_empty());
                info = GroupDeliveryInfo {
                    state: DeliveryState::Dead,
                    settled_as: None,
                    error,
                    ..info
                };
            }
            let duplicates =
                lock(&self.recorder.deliveries).of(group).duplicates.caused_by(found.event.id());
            for EmittedDuplicate { topic, id, .. } in duplicates {
                info.duplicates.push(DuplicateInfo { topic: self.reader.topic_text(topic), id });
            }
            groups.push(info);
        }
        Ok(groups)
    }

    fn group_delivery_info(
        &self,
        group: String,
        event_state: &EventState,
        attempts: Vec<AttemptInfo>,
    ) -> GroupDeliveryInfo {
        let (state, failed_attempts, next_attempt_at) = match event_state {
            EventState::Unknown => (DeliveryState::NotSubscribed, 0, None),
            EventState::Waiting { attempts: 0, .. } => (DeliveryState::Pending, 0, None),
            EventState::Waiting { attempts, next: NextAttempt::Paused, .. } => {
                (DeliveryState::Paused, *attempts, None)
            }
            EventState::Waiting { attempts, next, .. } => (
                DeliveryState::Retrying,
                *attempts,
                next.due_ms().map(|at_ms| self.time_text_of(at_ms)),
            ),
            EventState::Settled => (DeliveryState::Settled, 0, None),
            EventState::Redriven => (DeliveryState::Redriven, 0, None),
        };
        GroupDeliveryInfo {
            service: service_of(&group).0.to_owned(),
            group,
            state,
            settled_as: matches!(event_state, EventState::Settled).then(|| settled_as(&attempts)),
            failed_attempts,
            uncounted_attempts: match event_state {
                EventState::Waiting { n_uncounted, .. } => *n_uncounted,
                _ => 0,
            },
            next_attempt_at,
            attempt_history: attempts,
            error: None,
            waits_for: None,
            emitted: Vec::new(),
            duplicates: Vec::new(),
        }
    }

    /// Why an unsettled event waits, as far as the backlog of its group shows that.
    ///
    /// A backlog names only its largest keys. For the events of other keys, the event type can tell.
    async fn waits_for(
        &self,
        backlog: &Backlog,
        found: &StoredEvent,
        has_failed: bool,
    ) -> Option<WaitInfo> {
        for key in &backlog.keys {
            let mut wait = wait_info(&key.reason);
            if (key.topic, key.offset) == (found.topic, found.offset) {
                // The oldest event of a key has no earlier event, so it is running.
                return Some(wait).filter(|wait| wait.reason != WaitReason::EarlierEvent);
            }
            // The backlog has only the start of each key.
            let oldest = self.reader.event_at(key.topic, key.offset).await.ok().flatten();
            if oldest.is_some_and(|it| !it.key().is_empty() && it.key() == found.event.key()) {
                let earlier = WaitInfo::new(WaitReason::EarlierEvent, None);
                if wait != earlier {
                    wait.text = format!("{}, which waits for {}", earlier.text, wait.text);
                }
                return Some(wait);
            }
        }
        backlog.reasons.iter().map(|count| wait_info(&count.reason)).find(|wait| {
            wait.kind.as_deref() == Some(found.event.kind())
                && (has_failed || wait.reason == WaitReason::NoHandler)
        })
    }

    /// The event whose handler emitted this event.
    async fn cause_of(&self, stored: &StoredEvent) -> Result<Option<RelatedEventInfo>, FindError> {
        let Some(cause) = Cause::of(&stored.event) else { return Ok(None) };
        match self.find_cause(cause, stored.stored_ms, RELATED_SEARCH_MAX).await {
            Ok(found) => Ok(Some(self.related(&found, cause.group))),
            // Retention has deleted it, or another program has set the header.
            Err(FindError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Adds to each group the events that its handler emitted for this event. Returns `false` if
    /// the time was up before all topics were searched.
    async fn add_consequences(
        &self,
        cause: &StoredEvent,
        groups: &mut [GroupDeliveryInfo],
    ) -> Result<bool, FindError> {
        let is_handled = |group: &GroupDeliveryInfo| {
            group.state == DeliveryState::Settled || group.state == DeliveryState::Dead
        };
        if !groups.iter().any(is_handled) {
            return Ok(true);
        }
        let times = self.handled_between(cause);
        let deadline = self.node.now() + RELATED_SEARCH_MAX;
        let mut spans = self.spans().await?;
        spans.retain(|span| self.reader.has_stored_since(span.topic, *times.start()));
        // Topics to which services of this node publish come first, in case there are too many.
        spans.sort_by_cached_key(|span| {
            let name = self.node.publisher().topic_name(span.topic);
            name.is_none_or(|name| self.reports.publishers(&Scope::Topic(name)).is_empty())
        });
        let mut n_left = EMITTED_EVENTS_MAX;
        let add = |stored: StoredEvent| {
            let group = Cause::of(&stored.event).filter(|it| it.id == cause.event.id())?.group;
            let info = groups.iter_mut().find(|info| info.group == group)?;
            info.emitted.push(self.related(&stored, group));
            n_left -= 1;
            (n_left == 0).then_some(())
        };
        self.scan_stored_within(&spans, times, deadline, add).await?;
        Ok(self.node.now() < deadline)
    }

    /// The wall times between which the event was handled.
    fn handled_between(&self, found: &StoredEvent) -> RangeInclusive<u64> {
        let attempts = self.attempts_on(found);
        let started = |at_ms: u64, duration| at_ms.saturating_sub(millis(duration));
        let first = attempts.iter().map(|it| started(it.at_ms, it.duration)).min();
        let last = attempts.iter().map(|attempt| attempt.at_ms).max();
        let first = first.unwrap_or(found.stored_ms).saturating_sub(ATTEMPT_SLACK_MS);
        let last = last.unwrap_or(found.stored_ms + HANDLED_WITHIN_MS) + ATTEMPT_SLACK_MS;
        first..=last
    }

    fn related(&self, stored: &StoredEvent, group: &str) -> RelatedEventInfo {
        let &StoredEvent { topic, offset, ref event, .. } = stored;
        let position = event.position(offset);
        RelatedEventInfo {
            topic: self.reader.topic_text(topic),
            partition: position.partition,
            offset: position.offset.get(),
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            time: time_text(event.time_ms),
            service: service_of(group).0.to_owned(),
        }
    }
}

/// How an event was settled, as far as its attempts show it. An event that was delivered several times is handled if
/// any of its attempts handled it.
fn settled_as(attempts: &[AttemptInfo]) -> SettledAs {
    match attempts.last().map(|attempt| &attempt.outcome) {
        _ if attempts.iter().any(|attempt| attempt.outcome == AttemptOutcome::Done) => {
            SettledAs::Handled
        }
        Some(AttemptOutcome::Skipped) => SettledAs::Skipped,
        Some(AttemptOutcome::Ignored) => SettledAs::Ignored,
        _ => SettledAs::Unknown,
    }
}

type EventStates = Vec<(GroupId, String, EventState)>;

fn event_states(state: &StateMachine, topic: TopicId, offset: Offset) -> EventStates {
    let event_state = |group| {
        let (name, _) = state.group_topics(group)?;
        Some((group, name.to_string(), state.event_state(group, topic, offset)))
    };
    state.readers(topic).filter_map(event_state).collect()
}

fn attempts_of(group: GroupId, recorded: &[AttemptRecord]) -> Vec<AttemptInfo> {
    let of_group = recorded.iter().filter(|attempt| attempt.group == group);
    of_group.map(attempt_info).collect()
}

fn attempt_info(attempt: &AttemptRecord) -> AttemptInfo {
    AttemptInfo {
        at: time_text(attempt.at_ms),
        attempt: attempt.attempt,
        node: attempt.node.to_string(),
        worker: attempt.worker.get(),
        duration_us: u64::try_from(attempt.duration.as_micros()).unwrap_or(u64::MAX),
        outcome: attempt.outcome.clone(),
        message: attempt.message.as_deref().map(str::to_owned),
    }
}
