//! The delivery history of one event: how each group handled it, and its related events.
//!
//! An emitted event names its cause in a header. The other direction needs a search: an event was
//! emitted while its cause was handled, so only events that were stored then are read.

use std::mem;
use std::ops::RangeInclusive;
use std::time::Duration;

use tidings_api::{
    AttemptInfo, DeliveryHistoryInfo, DeliveryState, DuplicateInfo, EventInfo, RelatedEventInfo,
    ServiceDeliveryInfo, SettledAs, time_text,
};
use tidings_node::error::ReadError;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::reports::{Reports, Scope};
use tidings_node::storage::reader::search::LOOKUP_MAX;
use tidings_node::storage::reader::{EventReader, StoredEvent};
use tidings_node_core::work::UnsettledEvent;
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::cell::PLACEHOLDER_TYPE;
use tidings_types::derived_id::event_tag;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{Exception, NextAttempt};
use tidings_types::layout::dead_letter::DeadLetterKey;
use tidings_types::layout::journal::Journal;
use tidings_types::layout::records::{Event, only_event};
use tidings_types::name::{GroupName, TopicName, service_of};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::millis;

use crate::admin::Admin;
use crate::dead_letters::rows;
use crate::error::FindError;
use crate::events::search::Cause;
use crate::recorder::Recorder;
use crate::recorder::emitted_duplicates::EmittedDuplicate;
use crate::recorder::recent_attempts::AttemptRecord;
use crate::steps::{self, SHOWN_BYTES_MAX};
use crate::work::facts::RunningAttempt;

/// How much earlier than its stored time an event may seem to be handled, because clocks differ.
const CLOCK_SLACK_MS: u64 = 60_000;
/// The margin around the times of attempts. Clocks of nodes differ, and attempts are reported a moment after their end.
const ATTEMPT_SLACK_MS: u64 = 1_000;
/// How long after an event its handlers are expected to run, if their attempts are not known.
const HANDLED_WITHIN_MS: u64 = 60_000;
/// Time limit of the search for related events.
const RELATED_SEARCH_MAX: Duration = Duration::from_millis(500);
/// Time limit of the search for a dead letter that has moved to this cell.
const MOVED_SEARCH_MAX: Duration = Duration::from_millis(200);
const EMITTED_EVENTS_MAX: usize = 100;

const FORGOTTEN_NOTE: &str =
    "some attempt timings are missing: only the current leader's recent attempts are kept";

const INCOMPLETE_NOTE: &str = "the search for related events ran out of time and is incomplete";

/// Reports what each group did with an event.
#[derive(Clone, Copy)]
pub struct Deliveries<'a> {
    pub(super) admin: &'a Admin,
    pub(super) node: &'a NodeHandle,
    pub(super) reader: &'a EventReader,
    pub(super) reports: &'a Reports,
    pub(super) recorder: &'a Recorder,
}

impl Admin {
    pub fn deliveries(&self) -> Deliveries<'_> {
        Deliveries {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            recorder: &self.recorder,
        }
    }
}

impl Deliveries<'_> {
    /// The delivery history of the event with this id. Without the related events it needs no search
    /// in other topics.
    ///
    /// # Errors
    /// If the event does not exist, the search for it runs out of time, or the node does not reply.
    pub async fn history(
        self,
        id: &str,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        self.history_of(self.admin.events().find_event(id, LOOKUP_MAX).await?, with_related).await
    }

    /// The delivery history of the event at this offset, which needs no search for the event.
    ///
    /// # Errors
    /// If the topic or the event does not exist, or the node does not reply.
    pub async fn history_at(
        self,
        topic: &TopicName,
        offset: Offset,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        self.history_of(self.find_event_at(topic, offset).await?, with_related).await
    }

    pub(super) async fn find_event_at(
        self,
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
        self,
        mut found: StoredEvent,
        with_steps: bool,
    ) -> Result<(StoredEvent, Vec<ServiceDeliveryInfo>), FindError> {
        let mut groups: Vec<ServiceDeliveryInfo> = Vec::new();
        for delivered in self.reader.delivered_as(&found).await? {
            let has_dead_letter = groups.iter().any(|group| group.state == DeliveryState::Dead);
            groups.extend(self.group_deliveries(&delivered, with_steps).await?);
            // If the id is at several positions, operators need the position of the first dead letter.
            if !has_dead_letter {
                found = delivered;
            }
        }
        if self.node.cell_number() > 0 && !found.event.is_kind(PLACEHOLDER_TYPE) {
            self.follow_moves(&mut found, &mut groups, with_steps).await?;
        }
        Ok((found, groups))
    }

    /// Finds an event's dead letters that moved here from another cell, and so have offsets of their own.
    async fn follow_moves(
        self,
        found: &mut StoredEvent,
        groups: &mut [ServiceDeliveryInfo],
        with_steps: bool,
    ) -> Result<(), FindError> {
        let StoredEvent { topic, offset, .. } = *found;
        let query = move |state: &StateMachine| {
            state.cells().ownership().filter(|_| state.cells().is_shared(topic)).cloned()
        };
        let Some(ownership) = self.node.read_state(query).await? else { return Ok(()) };
        let tenure = ownership.tenure_of(&found.event);
        if tenure.epoch == 0 || !found.event.is_from_broker() {
            return Ok(());
        }
        let mut has_dead_letter = groups.iter().any(|it| it.state == DeliveryState::Dead);
        for info in groups {
            if matches!(info.settled_as, Some(SettledAs::DeadLettered | SettledAs::Unknown))
                && let Some(offset) =
                    self.find_moved_dead_letter(&info.service, found, offset).await?
            {
                let placed = StoredEvent { offset, ..found.clone() };
                let mut deliveries = self.group_deliveries(&placed, with_steps).await?.into_iter();
                if let Some(dead) = deliveries.find(|it| it.service == info.service) {
                    *info = dead;
                }
                if !mem::replace(&mut has_dead_letter, true) {
                    *found = placed;
                }
            }
        }
        Ok(())
    }

    /// The offset that the dead letter of an event has got in this cell, which is later than `after`.
    async fn find_moved_dead_letter(
        self,
        group: &str,
        StoredEvent { topic, event, .. }: &StoredEvent,
        after: Offset,
    ) -> Result<Option<Offset>, FindError> {
        let Ok(name) = GroupName::new(group) else { return Ok(None) };
        let group = self.admin.groups().find(&name).await?.id;
        let scope = rows::Scope::Range(DeadLetterKey::range_from(*topic, after));
        let is_same = |it: Event| it.id() == event.id() && it.key() == event.key();
        let deadline = self.node.now() + MOVED_SEARCH_MAX;
        let mut last = None;
        loop {
            let chunk = self.admin.dead_letters().read_chunk(group, &scope, last).await?;
            let row =
                chunk.rows.iter().find(|it| only_event(it.records.clone()).is_some_and(is_same));
            if row.is_some() || chunk.next.is_none() || self.node.now() >= deadline {
                return Ok(row.map(|it| it.offset));
            }
            last = chunk.next;
        }
    }

    async fn history_of(
        self,
        found: StoredEvent,
        with_related: bool,
    ) -> Result<DeliveryHistoryInfo, FindError> {
        let (found, mut groups) = self.deliveries_of(found, true).await?;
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
            note: note(&groups, is_complete),
            services: groups,
        })
    }

    /// Recent attempts of one group on an event, as recorded by this process.
    pub(crate) fn recent_attempts(
        self,
        group: GroupId,
        topic: TopicId,
        offset: Offset,
    ) -> Vec<AttemptInfo> {
        attempts_of(group, &self.recorder.attempts.of(topic, offset, 0))
    }

    /// Recent attempts of all groups on an event, as recorded by this process.
    fn attempts_on(self, found: &StoredEvent) -> Vec<AttemptRecord> {
        let since_ms = found.stored_ms.saturating_sub(CLOCK_SLACK_MS);
        self.recorder.attempts.of(found.topic, found.offset, since_ms)
    }

    /// The state of an event in each group, with the attempts that this process remembers.
    async fn group_deliveries(
        self,
        found: &StoredEvent,
        with_steps: bool,
    ) -> Result<Vec<ServiceDeliveryInfo>, FindError> {
        let stored = found.clone();
        let recorded = self.node.read_state(move |state| recorded(state, &stored)).await?;
        let attempts = self.attempts_on(found);
        let mut groups = Vec::with_capacity(recorded.len());
        for Recorded {
            group,
            name,
            state,
            settled_as,
            mut journal,
            is_cancelling,
            cancelled,
            has_workflows,
        } in recorded
        {
            let mut info = self.group_delivery_info(name, &state, attempts_of(group, &attempts));
            if has_workflows && settled_as == Some(SettledAs::Handled) {
                info.run_status = Box::pin(self.admin.runs().started_by(group, found)).await;
            }
            info.settled_as = settled_as;
            info.is_cancelling = is_cancelling;
            if matches!(state, EventState::Waiting { .. } | EventState::Redriven) {
                self.add_activity(&mut info, group, found).await?;
            } else if let Some(cancelled) = cancelled {
                info.settled_as = Some(SettledAs::Cancelled);
                info.cancelled_at = Some(time_text(cancelled.at_ms));
                info.cancelled_by = cancelled.by;
            } else if state == EventState::Settled {
                let position = found.event.position(found.offset);
                let key = DeadLetterKey { topic: found.topic, position, offset: found.offset };
                if let Some(dead_letter) = self.admin.dead_letters().read_row(group, key).await? {
                    info.state = DeliveryState::Dead;
                    info.is_cancelling = dead_letter.is_cancelling;
                    info.settled_as = None;
                    info.error = Some(dead_letter.message).filter(|error| !error.is_empty());
                    journal = dead_letter.journal.map(|it| *it);
                }
            }
            if with_steps {
                if state == EventState::Settled && info.state != DeliveryState::Dead {
                    let tag = event_tag(&found.event);
                    journal = steps::find_in_history(self.admin, group, found.topic, tag).await?;
                }
                if let Some(journal) = journal {
                    info.steps = steps::with_results(
                        self.admin,
                        group,
                        found.topic,
                        journal,
                        SHOWN_BYTES_MAX,
                    )
                    .await?;
                }
            }
            let duplicates =
                self.recorder.deliveries.lock().of(group).duplicates.caused_by(found.event.id());
            for EmittedDuplicate { topic, id, .. } in duplicates {
                info.duplicates.push(DuplicateInfo { topic: self.reader.topic_text(topic), id });
            }
            groups.push(info);
        }
        Ok(groups)
    }

    /// Adds where an unsettled event runs, or why it waits.
    async fn add_activity(
        self,
        info: &mut ServiceDeliveryInfo,
        group: GroupId,
        found: &StoredEvent,
    ) -> Result<(), FindError> {
        let event = TopicOffset::new(found.topic, found.offset);
        let Some(running) =
            self.admin.work().running_attempts(group, Some(event)).await?.remove(&event)
        else {
            let unsettled = UnsettledEvent { event, key_hash: found.event.key_hash };
            info.waits_for = self.admin.work().waits(group, vec![unsettled]).await?.remove(&event);
            return Ok(());
        };
        let RunningAttempt { instance, attempt, since_ms, progress, step, step_started_ms } =
            running;
        info.state = DeliveryState::Running;
        info.next_attempt_at = None;
        info.instance = Some(instance);
        info.attempt = Some(attempt);
        info.since_ms = Some(since_ms);
        info.duration_ms = Some(self.node.wall_ms().saturating_sub(since_ms));
        info.progress = progress;
        info.step = step;
        info.step_started_ms = step_started_ms;
        Ok(())
    }

    fn group_delivery_info(
        self,
        group: String,
        event_state: &EventState,
        attempts: Vec<AttemptInfo>,
    ) -> ServiceDeliveryInfo {
        let mut info = ServiceDeliveryInfo {
            base_service: service_of(&group).0.to_owned(),
            service: group,
            state: delivery_state(event_state),
            attempt_history: attempts,
            ..ServiceDeliveryInfo::default()
        };
        if let EventState::Waiting { attempts, n_uncounted, next, .. } = event_state {
            let due_ms = next.due_ms().filter(|_| *attempts > 0);
            info.failed_attempts = *attempts;
            info.uncounted_attempts = *n_uncounted;
            info.next_attempt_at = due_ms.map(|at_ms| self.admin.time_text_of(at_ms));
        }
        info
    }

    /// The event whose handler emitted this event.
    async fn cause_of(self, stored: &StoredEvent) -> Result<Option<RelatedEventInfo>, FindError> {
        let Some(cause) = Cause::of(&stored.event) else { return Ok(None) };
        match self.admin.events().find_cause(cause, stored.stored_ms, RELATED_SEARCH_MAX).await {
            Ok(found) => Ok(Some(self.related(&found, cause.group))),
            // Retention has deleted it, or another program has set the header.
            Err(FindError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Adds to each group the events that its handler emitted for this event. Returns `false` if
    /// the time was up before all topics were searched.
    async fn add_consequences(
        self,
        cause: &StoredEvent,
        groups: &mut [ServiceDeliveryInfo],
    ) -> Result<bool, FindError> {
        let is_handled = |group: &ServiceDeliveryInfo| {
            group.state == DeliveryState::Settled || group.state == DeliveryState::Dead
        };
        if !groups.iter().any(is_handled) {
            return Ok(true);
        }
        let times = self.handled_between(cause);
        let deadline = self.node.now() + RELATED_SEARCH_MAX;
        let mut spans = self.admin.events().spans().await?;
        spans.retain(|span| self.reader.has_stored_since(span.topic, *times.start()));
        // Topics to which services of this node publish come first, in case there are too many.
        spans.sort_by_cached_key(|span| {
            let name = self.node.publisher().topic_name(span.topic);
            name.is_none_or(|name| self.reports.publishers(&Scope::Topic(name)).is_empty())
        });
        let mut n_left = EMITTED_EVENTS_MAX;
        let add = |stored: StoredEvent| {
            let group = Cause::of(&stored.event).filter(|it| it.id == cause.event.id())?.group;
            let info = groups.iter_mut().find(|info| info.service == group)?;
            info.emitted.push(self.related(&stored, group));
            n_left -= 1;
            (n_left == 0).then_some(())
        };
        self.admin.events().scan_stored_within(&spans, times, deadline, add).await?;
        Ok(self.node.now() < deadline)
    }

    /// The wall times between which the event was handled.
    fn handled_between(self, found: &StoredEvent) -> RangeInclusive<u64> {
        let attempts = self.attempts_on(found);
        let started = |at_ms: u64, duration| at_ms.saturating_sub(millis(duration));
        let first = attempts.iter().map(|it| started(it.at_ms, it.duration)).min();
        let last = attempts.iter().map(|attempt| attempt.at_ms).max();
        let first = first.unwrap_or(found.stored_ms).saturating_sub(ATTEMPT_SLACK_MS);
        let last = last.unwrap_or(found.stored_ms + HANDLED_WITHIN_MS) + ATTEMPT_SLACK_MS;
        first..=last
    }

    fn related(self, stored: &StoredEvent, group: &str) -> RelatedEventInfo {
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

/// The state of an event as far as the log shows it, which knows neither running events nor dead letters.
pub(super) fn delivery_state(state: &EventState) -> DeliveryState {
    match state {
        EventState::Unknown => DeliveryState::NotSubscribed,
        EventState::Waiting { attempts: 0, .. } => DeliveryState::Pending,
        EventState::Waiting { next: NextAttempt::Paused, .. } => DeliveryState::Paused,
        EventState::Waiting { .. } => DeliveryState::Retrying,
        EventState::Settled => DeliveryState::Settled,
        EventState::Redriven => DeliveryState::Redriven,
    }
}

/// How a group settled an event, according to the replicated state.
pub(super) fn settled_as(state: &StateMachine, group: GroupId, stored: &StoredEvent) -> SettledAs {
    let StoredEvent { topic, offset, place, ref event, .. } = *stored;
    if state
        .groups()
        .cell_filter_of(group, topic)
        .is_some_and(|filter| !filter.accepts(event, place))
    {
        return SettledAs::OtherCell;
    }
    match state.subscriptions().exception_of(
        group,
        TopicOffset::new(topic, offset),
        event.type_hash(),
    ) {
        None => SettledAs::Handled,
        Some(Exception::Skipped) => SettledAs::Skipped,
        Some(Exception::Ignored) => SettledAs::Ignored,
        Some(Exception::DeadLettered) => SettledAs::DeadLettered,
        Some(Exception::Cancelled) => SettledAs::Cancelled,
        Some(Exception::NeverDelivered) => SettledAs::NeverDelivered,
        Some(Exception::Unknown) => SettledAs::Unknown,
    }
}

/// What a history lacks, and why. It is empty if nothing is missing.
fn note(groups: &[ServiceDeliveryInfo], is_complete: bool) -> String {
    let lacks_attempts = groups.iter().any(|group| {
        let has_run = matches!(group.settled_as, Some(SettledAs::Handled | SettledAs::Skipped));
        (has_run && group.attempt_history.is_empty())
            || group.attempt_history.len() < group.failed_attempts as usize
    });
    let notes =
        [(!is_complete).then_some(INCOMPLETE_NOTE), lacks_attempts.then_some(FORGOTTEN_NOTE)];
    notes.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// What the replicated state has about an event in one group.
struct Recorded {
    group: GroupId,
    name: String,
    state: EventState,
    settled_as: Option<SettledAs>,
    journal: Option<Journal>,
    is_cancelling: bool,
    cancelled: Option<Cancelled>,
    has_workflows: bool,
}

struct Cancelled {
    at_ms: u64,
    by: Option<String>,
}

fn recorded(state: &StateMachine, stored: &StoredEvent) -> Vec<Recorded> {
    let event = TopicOffset::new(stored.topic, stored.offset);
    let of_group = |group| {
        let event_state = state.subscriptions().event_state(group, event.topic, event.offset);
        Some(Recorded {
            group,
            name: state.groups().topics_of(group)?.0.to_string(),
            settled_as: match event_state {
                EventState::Settled => Some(settled_as(state, group, stored)),
                _ => None,
            },
            state: event_state,
            has_workflows: state.groups().has_workflows(group),
            journal: state.steps().journal(group, event).cloned(),
            is_cancelling: state.cancellations().is_cancelling(group, event),
            cancelled: state.cancellations().of_event(group, event).map(|it| Cancelled {
                at_ms: it.cancelled_ms,
                by: it.by.as_ref().map(|name| name.as_str().to_owned()),
            }),
        })
    };
    state.topics().readers(event.topic).filter_map(of_group).collect()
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
