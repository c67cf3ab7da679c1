//! Delivery history of one event: where it is stored, and how each group handled it.

use std::time::Duration;

use tidings_state::{EventState, StateMachine};
use tidings_types::effect::NEVER_MS;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::PoisonEvent;
use tidings_types::layout::records::Event;
use tidings_types::name::{TopicName, service_of};
use tidings_types::offset::Offset;
use tracing::warn;

use crate::api::{
    AttemptInfo, DeliveryHistoryInfo, EventInfo, GroupDeliveryInfo, SettledAs, time_text,
};
use crate::error::{CallError, FindError, ReadError};
use crate::handle::NodeHandle;
use crate::handle::lookup::LOOKUP_MAX;
use crate::handle::read::StoredEvent;
use crate::recent_attempts::AttemptRecord;

/// How much earlier than its stored time an event may seem to be handled, because clocks differ.
const CLOCK_SLACK_MS: u64 = 60_000;
/// Time limit of the search in one copy of a broker's topic.
const COPY_SEARCH_MAX: Duration = Duration::from_millis(500);
/// The number of possible poison events that are logged after a process has crashed.
const POISON_EVENTS_LOGGED_MAX: usize = 100;

const NOTE: &str = "state and failed attempts come from the log; single attempts, and whether an \
    event was handled, skipped or ignored, come from the leader, which keeps the newest 100,000 \
    attempts since its start";

const INCOMPLETE_NOTE: &str = "the search for related events ran out of time and is incomplete";

impl NodeHandle {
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
        let view = self.find_topic_view(topic).await?;
        if offset < view.start {
            let (name, from, start) = (topic.to_string(), offset.get(), view.start.get());
            return Err(ReadError::BelowStart { name, from, start }.into());
        }
        let missing = || FindError::NotFound { what: format!("event {topic}@{}", offset.get()) };
        let found = self.stored_event_at(view.id, offset).await?.ok_or_else(missing)?;
        self.history_of(found, with_related).await
    }

    async fn history_of(
        &self,
        mut found: StoredEvent,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        let copies = self.find_copies(&found).await?;
        let mut groups =
            if copies.is_empty() { self.group_deliveries(&found).await? } else { Vec::new() };
        for copy in copies {
            let has_dead_letter = groups.iter().any(|group| group.state == "dead");
            groups.extend(self.group_deliveries(&copy).await?);
            // Only a copy knows the position at the broker. If the id is at several positions, operators
            // need the first dead letter's position.
            if !has_dead_letter {
                found = copy;
            }
        }
        self.mark_probably_ignored(found.event.kind(), &mut groups).await?;
        let (mut caused_by, mut is_complete) = (None, true);
        if with_related {
            is_complete = self.add_consequences(&found, &mut groups).await?;
            match self.cause_of(&found.event).await {
                Err(FindError::Incomplete { .. }) => is_complete = false,
                cause => caused_by = cause?,
            }
        }
        Ok(DeliveryHistoryInfo {
            topic: self.topic_text(found.topic),
            event: EventInfo::new(
                self.position_of(found.topic, found.offset, &found.event),
                &found.event,
            ),
            stored_at: time_text(found.stored_ms),
            caused_by,
            groups,
            note: if is_complete { NOTE.to_owned() } else { format!("{INCOMPLETE_NOTE}; {NOTE}") },
        })
    }

    /// Where no attempt is remembered, the handlers that a group has now are the best evidence.
    async fn mark_probably_ignored(
        &self,
        kind: &str,
        groups: &mut [GroupDeliveryInfo],
    ) -> Result<(), CallError> {
        let is_forgotten = |group: &GroupDeliveryInfo| {
            group.settled_as == Some(SettledAs::Unknown) && group.attempt_history.is_empty()
        };
        if groups.iter().any(is_forgotten) {
            let view = self.cluster_view().await?;
            for group in
                groups.iter_mut().filter(|it| is_forgotten(it) && view.ignores(&it.group, kind))
            {
                group.settled_as = Some(SettledAs::ProbablyIgnored);
            }
        }
        Ok(())
    }

    /// If a broker stores the event: the newest local copy of each group that has one.
    async fn find_copies(&self, found: &StoredEvent) -> Result<Vec<StoredEvent>, FindError> {
        // A dead letter on its way to the broker has the id of its event.
        let spans = self.spans().await?;
        let found_in = self.shared.topics.name(found.topic);
        let mut names = spans.iter().filter_map(|span| self.shared.topics.name(span.topic));
        let origin = names.find(|name| name.dead_letter_topic() == found_in).or(found_in);
        let topic = origin.as_ref().map_or("", TopicName::shown);
        let mut copies = Vec::new();
        for span in spans {
            if !self.is_copy(span.topic) || self.topic_text(span.topic) != topic {
                continue;
            }
            let deadline = self.shared.clock.now() + COPY_SEARCH_MAX;
            let is_copy = |event: &Event| event.id() == found.event.id();
            let page = self.search_back(span, is_copy, 1, deadline).await?;
            if let Some(&(offset, _)) = page.events.first() {
                copies.extend(self.stored_event_at(span.topic, offset).await?);
            }
        }
        Ok(copies)
    }

    /// Logs the events that ran when the last process crashed, once the log has them. By then, the
    /// names of their groups and topics are known.
    pub(crate) async fn log_poison_events(&self, poison_events: &[PoisonEvent]) {
        self.shared.wait_for_crash_report().await;
        let n_more = poison_events.len().saturating_sub(POISON_EVENTS_LOGGED_MAX);
        for &PoisonEvent { group, topic, offset, .. } in
            poison_events.iter().take(POISON_EVENTS_LOGGED_MAX)
        {
            let event = self.event_at(topic, offset).await.ok().flatten();
            let position =
                event.as_ref().map_or(offset.into(), |it| self.position_of(topic, offset, it));
            warn!(
                group = self.shared.groups.name_of(group),
                topic = self.topic_text(topic),
                partition = (position.partition != 0).then_some(position.partition),
                offset = position.offset.get(),
                event_id = event.as_ref().map(Event::id),
                "process crashed while this event was handled; it is delivered alone"
            );
        }
        if 0 < n_more {
            warn!(
                n_more,
                "process crashed while more events were handled; they are delivered alone"
            );
        }
    }

    /// Recent attempts of one group on an event, as recorded by this process.
    pub(super) fn recent_attempts(
        &self,
        group: GroupId,
        topic: TopicId,
        offset: Offset,
    ) -> Vec<AttemptInfo> {
        attempts_of(group, &self.shared.recent_attempts.of(topic, offset, 0))
    }

    /// Recent attempts of all groups on an event, as recorded by this process.
    pub(super) fn attempts_on(&self, found: &StoredEvent) -> Vec<AttemptRecord> {
        let since_ms = found.stored_ms.saturating_sub(CLOCK_SLACK_MS);
        self.shared.recent_attempts.of(found.topic, found.offset, since_ms)
    }

    /// The state of an event in each group, with the attempts that this process remembers.
    async fn group_deliveries(
        &self,
        found: &StoredEvent,
    ) -> Result<Vec<GroupDeliveryInfo>, CallError> {
        let &StoredEvent { topic, offset, .. } = found;
        let event_states =
            self.inspect(move |core| event_states(core.state(), topic, offset)).await?;
        let attempts = self.attempts_on(found);
        let mut groups = Vec::with_capacity(event_states.len());
        for (group, name, event_state, error) in event_states {
            let mut info =
                self.group_delivery_info(name, &event_state, attempts_of(group, &attempts));
            if matches!(event_state, EventState::Waiting { .. } | EventState::Redriven)
                && let Some(backlog) = self.backlog(group).await?
            {
                info.waits_for = self.waits_for(&backlog, found, 0 < info.failed_attempts).await;
            }
            groups.push(GroupDeliveryInfo { error, ..info });
        }
        Ok(groups)
    }

    fn group_delivery_info(
        &self,
        group: String,
        event_state: &EventState,
        attempts: Vec<AttemptInfo>,
    ) -> GroupDeliveryInfo {
        let (word, failed_attempts, next_attempt_at) = match event_state {
            EventState::Unknown => ("not_subscribed", 0, None),
            EventState::Waiting { attempts: 0, .. } => ("pending", 0, None),
            EventState::Waiting { attempts, retry_at_ms: NEVER_MS, .. } => {
                ("paused", *attempts, None)
            }
            EventState::Waiting { attempts, retry_at_ms, .. } => {
                ("retrying", *attempts, Some(self.time_text_of(*retry_at_ms)))
            }
            EventState::Acked => ("settled", 0, None),
            EventState::Dead => ("dead", 0, None),
            EventState::Redriven => ("redriven", 0, None),
        };
        let state = word.to_owned();
        GroupDeliveryInfo {
            service: service_of(&group).0.to_owned(),
            group,
            state,
            settled_as: matches!(event_state, EventState::Acked).then(|| settled_as(&attempts)),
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
        }
    }
}

/// An event that was delivered several times is handled if any of its attempts handled it.
fn settled_as(attempts: &[AttemptInfo]) -> SettledAs {
    match attempts.last().map(|attempt| attempt.outcome.as_str()) {
        _ if attempts.iter().any(|attempt| attempt.outcome == "done") => SettledAs::Handled,
        Some("skipped") => SettledAs::Skipped,
        Some("ignored") => SettledAs::Ignored,
        _ => SettledAs::Unknown,
    }
}

type EventStates = Vec<(GroupId, String, EventState, Option<String>)>;

fn event_states(state: &StateMachine, topic: TopicId, offset: Offset) -> EventStates {
    let event_state = |group: tidings_state::GroupView| {
        let dead_letter = state.dead_letter(group.id, topic, offset);
        let error = dead_letter.map(|it| it.message.clone()).filter(|error| !error.is_empty());
        (group.id, group.name.to_string(), state.event_state(group.id, topic, offset), error)
    };
    let reads = |group: &tidings_state::GroupView| {
        group.subscriptions.iter().any(|subscription| subscription.topic == topic)
    };
    state.groups().filter(reads).map(event_state).collect()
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
        outcome: attempt.outcome.to_owned(),
        message: attempt.message.as_deref().map(str::to_owned),
    }
}
