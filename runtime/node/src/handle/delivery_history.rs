//! Delivery history of one event: where it is stored, and what each group did with it.
//!
//! Ids made by tidings contain a timestamp, and times in a topic are nearly sorted, so these events
//! are found by binary search. Other ids are searched from the newest event back, with a time
//! limit.

use std::ops::Range;
use std::time::Duration;

use tidings_state::{EventState, StateMachine, TopicView};
use tidings_types::effect::NEVER_MS;
use tidings_types::event::id_time_ms;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Suspect;
use tidings_types::layout::records::Event;
use tidings_types::name::{TopicName, service_of};
use tidings_types::offset::Offset;
use tracing::warn;

use crate::api::{
    AttemptInfo, DeliveryHistoryInfo, EventInfo, GroupDeliveryInfo, SettledAs, time_text,
};
use crate::error::{CallError, FindError, ReadError};
use crate::handle::NodeHandle;
use crate::recent_attempts::AttemptRecord;

/// How far an event's time may be out of order in a topic, because clocks differ and events are
/// batched.
const TIME_SLACK_MS: u64 = 60_000;
/// The same for nearly all events, which are then found sooner.
const TIME_SLACK_USUAL_MS: u64 = 500;
/// Time limit of the search for an id without a timestamp.
pub(super) const SEARCH_MAX: Duration = Duration::from_secs(3);
/// Time limit of the search in one copy of a broker's topic.
const COPY_SEARCH_MAX: Duration = Duration::from_millis(500);
/// Suspects that are logged after the death of a process.
const SUSPECTS_LOGGED_MAX: usize = 100;

const NOTE: &str = "state and failed attempts come from the log; single attempts, and whether an \
    event was handled, skipped or ignored, come from the leader, which keeps the newest 100,000 \
    attempts since its start";

/// The retained events of one topic.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) topic: TopicId,
    pub(super) start: Offset,
    pub(super) end: Offset,
}

pub(super) struct FoundEvent {
    pub(super) topic: TopicId,
    pub(super) offset: Offset,
    pub(super) event: Event,
}

impl FoundEvent {
    /// The event was published after this wall time.
    pub(super) fn published_after_ms(&self) -> u64 {
        id_time_ms(self.event.id()).unwrap_or_default().saturating_sub(TIME_SLACK_MS)
    }
}

impl NodeHandle {
    /// The delivery history of the event with this id. Without the related events it needs no search
    /// in other topics.
    ///
    /// # Errors
    /// If the event is not found, or the node does not reply.
    pub async fn delivery_history(
        &self,
        id: &str,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        let mut found = self.find_event(id).await?;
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
        let mut caused_by = None;
        if with_related {
            caused_by = self.cause_of(&found.event).await?;
            self.add_consequences(&found, &mut groups).await?;
        }
        Ok(DeliveryHistoryInfo {
            topic: self.topic_text(found.topic),
            event: EventInfo::new(
                self.position_of(found.topic, found.offset, &found.event),
                &found.event,
            ),
            caused_by,
            groups,
            note: NOTE.to_owned(),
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
    async fn find_copies(&self, found: &FoundEvent) -> Result<Vec<FoundEvent>, FindError> {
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
            let copy = |(offset, event)| FoundEvent { topic: span.topic, offset, event };
            copies.extend(page.events.into_iter().map(copy));
        }
        Ok(copies)
    }

    /// Finds an event by its id.
    pub(super) async fn find_event(&self, id: &str) -> Result<FoundEvent, FindError> {
        let deadline = self.shared.clock.now() + SEARCH_MAX;
        let spans = self.spans().await?;
        let event_in = |topic| move |(offset, event)| FoundEvent { topic, offset, event };
        let time_ms = id_time_ms(id);
        if let Some(time_ms) = time_ms {
            for slack_ms in [TIME_SLACK_USUAL_MS, TIME_SLACK_MS] {
                for &span in &spans {
                    let found = self.find_by_time(span, id, time_ms, slack_ms).await?;
                    if let Some(found) = found.map(event_in(span.topic)) {
                        return Ok(found);
                    }
                }
            }
        }
        // What a handler emits for an event at a broker gets an id with the time of that event, which can
        // be old.
        if time_ms.is_none() || self.shared.broker.is_some() {
            for &span in &spans {
                let page = self.search_back(span, |event| event.id() == id, 1, deadline).await?;
                if let Some(found) = page.events.into_iter().next().map(event_in(span.topic)) {
                    return Ok(found);
                }
            }
        }
        let what = match self.shared.clock.now() < deadline {
            true => format!("event {id}"),
            false => {
                format!("event {id} in the part of the log that was read within {SEARCH_MAX:?}")
            }
        };
        Err(FindError::NotFound { what })
    }

    /// The retained events of all topics.
    pub(super) async fn spans(&self) -> Result<Vec<Span>, CallError> {
        let span = |topic: TopicView| Span { topic: topic.id, start: topic.start, end: topic.end };
        self.inspect(move |core| core.state().topics().map(span).collect()).await
    }

    async fn find_by_time(
        &self,
        span: Span,
        id: &str,
        time_ms: u64,
        slack_ms: u64,
    ) -> Result<Option<(Offset, Event)>, ReadError> {
        let earliest = time_ms.saturating_sub(slack_ms);
        let first = self.first_since(span.topic, span.start..span.end, earliest).await?;
        let found = self.scan(span.topic, first, |offset, event| {
            let is_too_late = time_ms + slack_ms < event.time_ms;
            let is_it = event.id() == id;
            (is_it || is_too_late).then(|| is_it.then_some((offset, event)))
        });
        Ok(found.await?.flatten())
    }

    /// The first event that was published at `time_ms` or later, by binary search.
    pub(super) async fn first_since(
        &self,
        topic: TopicId,
        events: Range<Offset>,
        time_ms: u64,
    ) -> Result<Offset, ReadError> {
        let (mut low, mut high) = (events.start, events.end);
        while low < high {
            let middle = low.plus(high.since(low) / 2);
            match self.event_at(topic, middle).await? {
                Some(event) if event.time_ms < time_ms => low = middle.next(),
                _ => high = middle,
            }
        }
        Ok(low)
    }

    /// The first event in the topic that was published at `time_ms` or later. Unlike
    /// [`Self::first_since`], it allows for times that are out of order by up to [`TIME_SLACK_MS`].
    pub(super) async fn first_at_or_after(
        &self,
        topic: TopicId,
        events: Range<Offset>,
        time_ms: u64,
    ) -> Result<Offset, ReadError> {
        let earliest = time_ms.saturating_sub(TIME_SLACK_MS);
        let first = self.first_since(topic, events.clone(), earliest).await?;
        let is_due = |offset, event: Event| (time_ms <= event.time_ms).then_some(offset);
        let found = self.scan(topic, first, is_due).await?;
        Ok(found.unwrap_or(events.end).min(events.end))
    }

    /// Logs the events that ran when the last process died, once the log has them. By then, the names
    /// of their groups and topics are known.
    pub(crate) async fn log_suspects(&self, suspects: &[Suspect]) {
        self.shared.wait_for_death_report().await;
        let n_more = suspects.len().saturating_sub(SUSPECTS_LOGGED_MAX);
        for &Suspect { group, topic, offset, .. } in suspects.iter().take(SUSPECTS_LOGGED_MAX) {
            let event = self.event_at(topic, offset).await.ok().flatten();
            let position =
                event.as_ref().map_or(offset.into(), |it| self.position_of(topic, offset, it));
            warn!(
                group = self.shared.groups.name_of(group),
                topic = self.topic_text(topic),
                partition = (position.partition != 0).then_some(position.partition),
                offset = position.offset.get(),
                event_id = event.as_ref().map(Event::id),
                "process died while this event was handled; it is delivered alone"
            );
        }
        if 0 < n_more {
            warn!(n_more, "process died while more events were handled; they are delivered alone");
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

    /// The state of an event in each group, with the attempts that this process remembers.
    async fn group_deliveries(
        &self,
        found: &FoundEvent,
    ) -> Result<Vec<GroupDeliveryInfo>, CallError> {
        let &FoundEvent { topic, offset, .. } = found;
        let event_states =
            self.inspect(move |core| event_states(core.state(), topic, offset)).await?;
        let attempts = self.shared.recent_attempts.of(topic, offset, found.published_after_ms());
        let groups = event_states.into_iter().map(|(group, name, event_state, error)| {
            let attempts = attempts_of(group, &attempts);
            GroupDeliveryInfo { error, ..self.group_delivery_info(name, &event_state, attempts) }
        });
        Ok(groups.collect())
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
            next_attempt_at,
            attempt_history: attempts,
            error: None,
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
