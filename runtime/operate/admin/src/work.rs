//! The list of a group's work: the events that run, wait, have failed or are done.
//!
//! The list is put together for each request, and delivery keeps nothing for it. Its parts are read one after the
//! other, so an event that changes its state meanwhile can be missing.

pub(crate) mod handle;

pub(crate) mod facts;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tidings_api::{AttemptOutcome, WorkCounts, WorkInfo, WorkList, WorkPart, WorkState};
use tidings_node::error::ReadError;
use tidings_node_core::work::UnsettledEvent;
use tidings_state_machine::{EventState, GroupView, StateMachine};
use tidings_types::derived_id::event_tag;
use tidings_types::id::GroupId;
use tidings_types::layout::journal::Journal;
use tidings_types::layout::records::{Event, only_event};
use tidings_types::name::GroupName;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;
use tidings_types::step::Step;
use tidings_types::store::KeyRange;
use tidings_types::timer::{FiredTimer, TIMER_TYPE};
use tidings_types::workflow::WORKFLOW_TIMER_TYPE;

use crate::dead_letters::rows::Scope;
use crate::error::FindError;
use crate::recorder::recent_attempts::AttemptRecord;
use crate::steps;
use crate::work::facts::{RunningAttempt, step_times};
use crate::work::handle::Work;

/// The steps that the list has of each event. The history of an event has all of them.
const LISTED_STEPS_MAX: usize = 20;
/// The most unsettled events of a topic that are passed in the search for waiting events, because they run or retry.
const PASSED_EVENTS_MAX: usize = 20_000;

/// An event in the list.
struct Item {
    event: TopicOffset,
    key_hash: u64,
    info: WorkInfo,
}

impl Item {
    fn set_steps(&mut self, steps: &[Step]) {
        let listed = steps.iter().skip(steps.len().saturating_sub(LISTED_STEPS_MAX));
        self.info.steps = listed.map(step_times).collect();
        self.info.recorded_steps = steps.iter().filter(|it| it.result.is_finished()).count() as u32;
    }

    fn set_attempt(&mut self, attempt: &AttemptRecord) {
        let duration_ms = millis(attempt.duration);
        self.info.instance = Some(attempt.node.to_string());
        self.info.attempt = Some(attempt.attempt);
        self.info.since_ms = Some(attempt.at_ms.saturating_sub(duration_ms));
        self.info.duration_ms = Some(duration_ms);
        self.info.duration_us = u64::try_from(attempt.duration.as_micros()).ok();
        self.info.ended_ms.get_or_insert(attempt.at_ms);
    }
}

impl Work<'_> {
    /// The work of a group: one part of it or all four, with at most `limit` events of each part. Only the leader knows
    /// which events run, why others wait, and which are done.
    ///
    /// # Errors
    /// If the group does not exist, the log or the store cannot be read, or the node does not reply.
    pub async fn list(
        self,
        name: &GroupName,
        part: Option<WorkPart>,
        limit: usize,
    ) -> Result<WorkList, FindError> {
        let group = self.admin.groups().find(name).await?.id;
        let attempts = self.running_attempts(group, None).await?;
        let running: BTreeSet<_> = attempts.keys().copied().collect();
        let has = |wanted| part.is_none_or(|part| part == wanted);
        let mut items = Vec::new();
        if has(WorkPart::Running) {
            items.extend(self.running_work(group, attempts, limit).await?);
        }
        if has(WorkPart::Waiting) {
            items.extend(self.waiting_work(group, running.clone(), limit).await?);
        }
        if has(WorkPart::Failed) {
            let retrying = self.retrying_work(group, running.clone(), limit).await?;
            let n_left = limit.saturating_sub(retrying.len());
            items.extend(retrying);
            items.extend(self.dead_work(group, n_left).await?);
        }
        if has(WorkPart::Done) {
            items.extend(self.done_work(group, limit).await?);
        }
        let counts = self.node.read_state(move |state| counts(state, group, &running)).await?;
        let items = items.into_iter().map(|item| item.info).collect();
        Ok(WorkList { counts: counts.unwrap_or_default(), items })
    }

    async fn running_work(
        self,
        group: GroupId,
        attempts: BTreeMap<TopicOffset, RunningAttempt>,
        limit: usize,
    ) -> Result<Vec<Item>, FindError> {
        let mut attempts: Vec<_> = attempts.into_iter().collect();
        attempts.sort_by_key(|(_, attempt)| attempt.since_ms);
        attempts.truncate(limit);
        let mut items = Vec::new();
        for (event, RunningAttempt { instance, attempt, since_ms, progress, step, .. }) in attempts
        {
            let Some(mut item) = self.read_item(group, event, WorkState::Running).await? else {
                continue;
            };
            item.info.instance = Some(instance);
            item.info.attempt = Some(attempt);
            item.info.since_ms = Some(since_ms);
            item.info.duration_ms = Some(self.node.wall_ms().saturating_sub(since_ms));
            item.info.progress = progress;
            item.info.step = step;
            items.push(item);
        }
        self.with_recorded_steps(group, items).await
    }

    async fn waiting_work(
        self,
        group: GroupId,
        running: BTreeSet<TopicOffset>,
        limit: usize,
    ) -> Result<Vec<Item>, FindError> {
        let query = move |state: &StateMachine| first_waiting(state, group, &running, limit);
        let mut items = Vec::new();
        for event in self.node.read_state(query).await? {
            let Some(mut item) = self.read_item(group, event, WorkState::Waiting).await? else {
                continue;
            };
            // The log may no longer have a redriven event.
            let stored_ms = self.reader.stored_ms_at(event.topic, event.offset).await;
            item.info.since_ms = stored_ms.ok().flatten();
            item.info.duration_ms =
                item.info.since_ms.map(|since_ms| self.node.wall_ms().saturating_sub(since_ms));
            items.push(item);
        }
        items.sort_by_key(|item| item.info.since_ms);
        items.truncate(limit);
        self.add_waits(group, &mut items).await?;
        self.with_recorded_steps(group, items).await
    }

    async fn retrying_work(
        self,
        group: GroupId,
        running: BTreeSet<TopicOffset>,
        limit: usize,
    ) -> Result<Vec<Item>, FindError> {
        let query = move |state: &StateMachine| {
            let failing = state.subscriptions().failing(group);
            let resting =
                failing.filter(|it| !running.contains(&TopicOffset::new(it.topic, it.offset)));
            resting.take(limit).collect::<Vec<_>>()
        };
        let mut items = Vec::new();
        for view in self.node.read_state(query).await? {
            let event = TopicOffset::new(view.topic, view.offset);
            let Some(mut item) = self.read_item(group, event, WorkState::Retrying).await? else {
                continue;
            };
            item.info.attempt = Some(view.attempts);
            item.info.error = Some(view.message).filter(|error| !error.is_empty());
            items.push(item);
        }
        self.add_last_attempts(group, &mut items);
        self.add_waits(group, &mut items).await?;
        self.with_recorded_steps(group, items).await
    }

    async fn dead_work(self, group: GroupId, limit: usize) -> Result<Vec<Item>, FindError> {
        let chunk =
            self.admin.dead_letters().read_chunk(group, &Scope::Range(KeyRange::ALL), None).await?;
        let mut items = Vec::new();
        for row in chunk.rows.into_iter().take(limit) {
            let Some(event) = only_event(row.records) else { continue };
            let address = TopicOffset::new(row.topic, row.offset);
            let mut item = self.work_item(address, &event, WorkState::Dead);
            item.info.attempt = Some(row.attempts).filter(|&attempts| attempts > 0);
            item.info.ended_ms = Some(row.dead_at_ms);
            item.info.error = Some(row.message).filter(|error| !error.is_empty());
            item.set_steps(row.journal.as_deref().map(Journal::outlines).unwrap_or_default());
            items.push(item);
        }
        self.add_last_attempts(group, &mut items);
        Ok(items)
    }

    async fn done_work(self, group: GroupId, limit: usize) -> Result<Vec<Item>, FindError> {
        let mut seen = BTreeSet::new();
        let attempts = self.recorder.attempts.newest(limit, |attempt| {
            attempt.group == group
                && matches!(attempt.outcome, AttemptOutcome::Done | AttemptOutcome::Skipped)
                && seen.insert(attempt.event())
        });
        // A success counts only if it is committed, and if no cancellation was committed before it.
        let query = move |state: &StateMachine| {
            let is_done = |attempt: &AttemptRecord| {
                state.subscriptions().event_state(group, attempt.topic, attempt.offset)
                    == EventState::Settled
                    && state.cancellations().of_event(group, attempt.event()).is_none()
            };
            let done: Vec<_> = attempts.into_iter().filter(is_done).collect();
            let cancellations = state.cancellations().of_group(group).take(limit);
            let cancelled: Vec<_> = cancellations.map(|it| (it.event, it.cancelled_ms)).collect();
            (done, cancelled)
        };
        let (done, cancelled) = self.node.read_state(query).await?;
        let mut items = Vec::new();
        for attempt in done {
            if let Some(mut item) = self.read_item(group, attempt.event(), WorkState::Done).await? {
                item.set_attempt(&attempt);
                items.push(item);
            }
        }
        let mut cancelled_items = Vec::new();
        for (event, cancelled_ms) in cancelled {
            if let Some(mut item) = self.read_item(group, event, WorkState::Cancelled).await? {
                item.info.ended_ms = Some(cancelled_ms);
                cancelled_items.push(item);
            }
        }
        self.add_last_attempts(group, &mut cancelled_items);
        items.append(&mut cancelled_items);
        items.sort_by_key(|item| Reverse(item.info.ended_ms));
        items.truncate(limit);
        Ok(items)
    }

    /// The item of an event; `None` if the event was erased or is no longer retained.
    async fn read_item(
        self,
        group: GroupId,
        address: TopicOffset,
        state: WorkState,
    ) -> Result<Option<Item>, FindError> {
        let TopicOffset { topic, offset } = address;
        let event = match self.reader.event_at(topic, offset).await {
            Ok(Some(event)) => Some(event),
            Ok(None) | Err(ReadError::BelowStart { .. }) => {
                let query = move |state: &StateMachine| {
                    state.dead_letters().redriven(group, topic, offset).cloned()
                };
                self.node.read_state(query).await?.and_then(only_event)
            }
            Err(error) => return Err(error.into()),
        };
        let Some(event) = event else { return Ok(None) };
        let is_settled = matches!(state, WorkState::Done | WorkState::Cancelled);
        let mut item = self.work_item(address, &event, state);
        if is_settled
            && let Some(journal) =
                steps::find_in_history(self.admin, group, topic, event_tag(&event)).await?
        {
            item.set_steps(journal.outlines());
        }
        Ok(Some(item))
    }

    fn work_item(self, address: TopicOffset, event: &Event, state: WorkState) -> Item {
        let position = event.position(address.offset);
        let key = event.key();
        let info = WorkInfo {
            topic: self.reader.topic_text(address.topic),
            partition: position.partition,
            offset: position.offset.get(),
            id: event.id().to_owned(),
            kind: event.kind().to_owned(),
            key: (!key.is_empty()).then(|| String::from_utf8_lossy(key).into_owned()),
            timer: timer_name(event),
            state,
            ..WorkInfo::default()
        };
        Item { event: address, key_hash: event.key_hash, info }
    }

    async fn add_waits(self, group: GroupId, items: &mut [Item]) -> Result<(), FindError> {
        let events: Vec<_> = items
            .iter()
            .map(|it| UnsettledEvent { event: it.event, key_hash: it.key_hash })
            .collect();
        let mut waits = self.waits(group, events).await?;
        for item in items {
            item.info.waits_for = waits.remove(&item.event);
        }
        Ok(())
    }

    fn add_last_attempts(self, group: GroupId, items: &mut [Item]) {
        let mut wanted: BTreeSet<_> = items.iter().map(|item| item.event).collect();
        let attempts = self.recorder.attempts.newest(items.len(), |attempt| {
            attempt.group == group && wanted.remove(&attempt.event())
        });
        for item in items {
            if let Some(attempt) = attempts.iter().find(|attempt| attempt.event() == item.event) {
                item.set_attempt(attempt);
            }
        }
    }

    async fn with_recorded_steps(
        self,
        group: GroupId,
        mut items: Vec<Item>,
    ) -> Result<Vec<Item>, FindError> {
        let query = move |state: &StateMachine| {
            for item in &mut items {
                item.set_steps(state.steps().of_event(group, item.event));
            }
            items
        };
        Ok(self.node.read_state(query).await?)
    }
}

/// The counts of a group; `None` if it has been removed.
fn counts(
    state: &StateMachine,
    group: GroupId,
    running: &BTreeSet<TopicOffset>,
) -> Option<WorkCounts> {
    let GroupView { subscriptions, n_dead, .. } = state.group_by_id(group)?;
    let mut n_unsettled: u64 = subscriptions.iter().map(|it| it.lag).sum();
    let mut n_retrying: u64 = subscriptions.iter().map(|it| it.n_failed as u64).sum();
    for redriven in state.dead_letters().redriven_events(group) {
        let is_running = running.contains(&TopicOffset::new(redriven.topic, redriven.offset));
        n_unsettled += 1;
        n_retrying =
            n_retrying.saturating_sub(u64::from(redriven.failures.attempts > 0 && is_running));
    }
    let mut n_running = 0;
    for &TopicOffset { topic, offset } in running {
        match state.subscriptions().event_state(group, topic, offset) {
            EventState::Waiting { attempts, .. } => {
                n_running += 1;
                n_retrying = n_retrying.saturating_sub(u64::from(attempts > 0));
            }
            EventState::Redriven => n_running += 1,
            EventState::Unknown | EventState::Settled => {}
        }
    }
    Some(WorkCounts {
        running: n_running,
        waiting: n_unsettled.saturating_sub(n_running + n_retrying),
        failed: n_retrying + n_dead as u64,
    })
}

/// The first events of a group that neither run nor have failed. Only the log knows their order across topics, so the
/// topics take turns, and the result has up to twice `limit` events.
fn first_waiting(
    state: &StateMachine,
    group: GroupId,
    running: &BTreeSet<TopicOffset>,
    limit: usize,
) -> Vec<TopicOffset> {
    let is_waiting = |event: &TopicOffset| {
        let event_state = state.subscriptions().event_state(group, event.topic, event.offset);
        !running.contains(event) && matches!(event_state, EventState::Waiting { attempts: 0, .. })
    };
    let redriven = state
        .dead_letters()
        .redriven_events(group)
        .into_iter()
        .filter(|it| it.failures.attempts == 0);
    let redriven = redriven.map(|it| TopicOffset::new(it.topic, it.offset));
    let redriven = redriven.filter(|event| !running.contains(event));
    let mut ranked: Vec<(usize, TopicOffset)> = redriven.take(limit).enumerate().collect();
    for topic in state.groups().topics_of(group).into_iter().flat_map(|(_, topics)| topics) {
        let ranges = state.subscriptions().unsettled(group, topic).unwrap_or_default().into_iter();
        let offsets = ranges.flat_map(|it| (0..u64::from(it.len)).map(move |n| it.start.plus(n)));
        let events = offsets.take(PASSED_EVENTS_MAX).map(|offset| TopicOffset::new(topic, offset));
        ranked.extend(events.filter(is_waiting).take(limit).enumerate());
    }
    ranked.sort_unstable();
    ranked.into_iter().take(limit.saturating_mul(2)).map(|(_, event)| event).collect()
}

fn timer_name(event: &Event) -> Option<String> {
    if !event.is_kind(TIMER_TYPE) && !event.is_kind(WORKFLOW_TIMER_TYPE) {
        return None;
    }
    let timer: FiredTimer = serde_json::from_slice(event.payload()).ok()?;
    Some(timer.name)
}
