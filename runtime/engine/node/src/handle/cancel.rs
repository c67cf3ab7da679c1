//! Cancels events: finds them in the log, checks the permission of the caller, and proposes the commands.
//!
//! Any node can do that, because the log decides between an ack and a cancellation. The events of a key are found by
//! reading the unsettled events of the group, so it does not matter how many of them the leader has in memory.

mod cells;
mod outboxes;
mod runs;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::cluster::{
    CancelError, CancelOutcome, CancelRequest, CancelTarget, Cancelled, SparedEvent,
};
use tidings_actors::error::CommandError;
use tidings_state_machine::{CancellableHandlers, EventState, StateMachine, SubscriptionView};
use tidings_types::effect::CommandReply;
use tidings_types::erasure::{ErasureScope, KeyDigest};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::key::key_hash;
use tidings_types::layout::cancellation::{CancelEvents, CancelledEvent};
use tidings_types::layout::command::Command;
use tidings_types::layout::records::{Event, only_event};
use tidings_types::leader_request::LeaderRequest;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::ownership::CellFilter;
use tidings_types::timer::{EXPIRY_TYPE, timer_of};
use tidings_types::workflow::{
    DeclaredWorkflow, PARENT_HEADER, WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE,
};
use tokio::sync::SemaphorePermit;
use tokio::time::sleep;

use crate::error::ReadError;
use crate::handle::parts::ServerParts;
use crate::storage::reader::StoredEvent;
use crate::storage::reader::search::{LOOKUP_MAX, Span};

/// The searches through a large backlog that a node runs at a time. Further ones wait.
pub(crate) const LARGE_SEARCHES_MAX: usize = 4;
/// The unsettled events from which a backlog is large.
const LARGE_BACKLOG_EVENTS: u64 = 10_000;
/// The events of one command. They fit into a section even if each has a timer.
const COMMAND_EVENTS_MAX: usize = 2_048;
/// The events that a search collects before it cancels them.
const FOUND_EVENTS_MAX: usize = 1 << 18;
/// The settled events that a search reads, rather than to begin a new read after them.
const SKIPPED_EVENTS_MAX: u64 = 1_024;
/// How long a cell looks for a settled event of a shared topic. The other cells may have to look too.
const SHARED_LOOKUP_MAX: Duration = Duration::from_millis(500);
/// How often a command is proposed if the leader changes before its reply.
const PROPOSALS_MAX: usize = 3;
/// The pause while the leader loads spilled asks, and how many pauses may pass without progress.
const LOAD_PAUSE: Duration = Duration::from_millis(20);
const LOAD_PAUSES_MAX: usize = 500;

/// The part of a group that a request may reach.
struct Scope {
    group: GroupId,
    /// `None` for an operator.
    handlers: Option<CancellableHandlers>,
    /// At least one topic, until the topics for another cell are taken out.
    topics: Vec<ReadTopic>,
    has_redriven: bool,
    /// `None` if the group cannot have runs.
    workflows: Option<Vec<DeclaredWorkflow>>,
}

/// A topic of the group, as it was when the request came.
struct ReadTopic {
    name: TopicName,
    span: Span,
    n_unsettled: u64,
    /// Present if the cells share the topic.
    cell_filter: Option<CellFilter>,
    /// Whether the owner of a key has its events: those of a shared topic, and the timers that follow from them.
    is_at_owner: bool,
    /// The offset of the event that the request leaves out.
    spared: Option<Offset>,
}

/// The unsettled events of a topic that a search has yet to read.
struct Unread {
    topic: TopicId,
    ranges: VecDeque<Range<Offset>>,
    cell_filter: Option<CellFilter>,
}

impl ServerParts {
    /// The part of its group that a request may reach, in a state that has all entries before this call.
    async fn scope_of(&self, request: &CancelRequest) -> Result<Scope, CancelError> {
        if let Some(topic) = request.target.topic()
            && self.reader().check_in_log(topic).is_err()
        {
            return Err(CancelError::AtBroker { topic: topic.shown().to_owned() });
        }
        self.replica.catch_up().await.map_err(CancelError::unfinished)?;
        let asked = request.clone();
        self.query(move |state| {
            let scope = Scope::of(state, &asked, None)?;
            // No search finds these requests, so they would start after their parent's cancellation.
            if let CancelTarget::Parent { key, token } = &asked.target
                && state.asks().has_queued_child(token, key.as_bytes())
            {
                return Err(CancelError::unfinished("the ask is still sending its requests"));
            }
            Ok(scope)
        })
        .await?
    }

    /// Cancels the events that are in the log.
    async fn cancel_stored(&self, request: &CancelRequest) -> Result<Cancelled, CancelError> {
        let scope = self.scope_of(request).await?;
        let first = scope.topics.first().expect("a scope has a topic");
        match &request.target {
            CancelTarget::Key { key, .. }
            | CancelTarget::Run { key, .. }
            | CancelTarget::Parent { key, .. } => {
                if key.is_empty() {
                    return Err(CancelError::EmptyKey);
                }
                self.cancel_key_at_owner(request, scope, key).await
            }
            // This comes before the search, whose result would tell which events exist.
            _ if scope.handlers.as_ref().is_some_and(|it| !it.read(first.name.shown())) => {
                Err(not_cancellable(request))
            }
            CancelTarget::Offset { offset, .. } => {
                self.cancel_at_owner(request, &scope, first, *offset).await
            }
            CancelTarget::Id { id, .. } => {
                match self.offset_of(scope.group, first, |event| event.id() == id).await? {
                    Some(offset) => self.cancel_at_owner(request, &scope, first, offset).await,
                    None if first.cell_filter.is_some() => {
                        self.cancel_id_in_other_cells(request, first, id).await
                    }
                    None => Err(first.missing(id)),
                }
            }
        }
    }

    async fn cancel_at(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        topic: &ReadTopic,
        offset: Offset,
    ) -> Result<Cancelled, CancelError> {
        let group = scope.group;
        let at = TopicOffset::new(topic.span.topic, offset);
        let missing = || CancelError::NotFound { what: format!("event {}@{offset}", topic.name) };
        let event = self.event_of_group(group, at).await?.ok_or_else(missing)?;
        if scope.allows(topic, &event) != Some(true) {
            return Err(not_cancellable(request));
        }
        let mut result = Cancelled::default();
        if topic.spared == Some(offset) {
            return Ok(result);
        }
        if scope.starts_run(topic, &event) {
            return Ok(self
                .cancel_run(request, scope, event.key(), event.id())
                .await?
                .unwrap_or_default());
        }
        // A settled event needs no entry, so no caller can fill the log with requests that change nothing.
        let is_cancelled_already = move |state: &StateMachine| {
            let is_settled = state.subscriptions().event_state(group, at.topic, offset)
                == EventState::Settled
                && !state.cancellations().awaits_asks(group, at);
            is_settled.then(|| state.cancellations().of_event(group, at).is_some())
        };
        if let Some(is_cancelled) = self.query(is_cancelled_already).await? {
            result.add_events(is_cancelled.into(), false);
            return Ok(result);
        }
        if scope.is_workflow_event(topic, &event) {
            return Err(CancelError::PartOfRun { service: request.group.to_string() });
        }
        let command = CancelEvents {
            group,
            by: request.by.clone(),
            is_forced: request.is_forced && request.is_operator,
            key_hash: event.key_hash,
            timer_key: Bytes::copy_from_slice(event.key()),
            events: Vec::new(),
        };
        self.commit_cancellations(
            &command,
            &mut vec![topic.cancelled(offset, &event)],
            &mut result,
        )
        .await?;
        Ok(result)
    }

    /// Cancels the runs and events of a key that the request's target selects.
    async fn cancel_key(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        key: &str,
    ) -> Result<Cancelled, CancelError> {
        let parent = match &request.target {
            CancelTarget::Run { id, .. } => {
                let result = self.cancel_run(request, scope, key.as_bytes(), id).await?;
                return result
                    .ok_or_else(|| CancelError::NotFound { what: format!("the run {id}") });
            }
            CancelTarget::Parent { token, .. } => Some(token.as_str()),
            _ => None,
        };
        // Runs go first, so that none begins when the event ahead of it is cancelled.
        let runs = self.cancel_runs(request, scope, key.as_bytes(), parent).await;
        let mut result = self.cancel_events_of_key(request, scope, key, parent).await?;
        result.merge(runs?);
        Ok(result)
    }

    /// Waits for a turn if these topics have a large backlog.
    async fn turn_to_search(&self, topics: &[ReadTopic]) -> Option<SemaphorePermit<'_>> {
        if topics.iter().map(|topic| topic.n_unsettled).sum::<u64>() < LARGE_BACKLOG_EVENTS {
            return None;
        }
        self.large_searches.acquire().await.ok()
    }

    /// Cancels a key's events of ordinary handlers, or only those that the ask `parent` has sent.
    async fn cancel_events_of_key(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        key: &str,
        parent: Option<&str>,
    ) -> Result<Cancelled, CancelError> {
        let _turn = self.turn_to_search(&scope.topics).await;
        let command = CancelEvents {
            group: scope.group,
            by: request.by.clone(),
            is_forced: request.is_forced && request.is_operator,
            key_hash: key_hash(key.as_bytes(), ""),
            timer_key: Bytes::copy_from_slice(key.as_bytes()),
            events: Vec::new(),
        };
        let mut result = Cancelled::default();
        let mut n_refused = 0;
        let mut select = |topic: &ReadTopic, offset: Offset, event: &Event| {
            // The expiry of a state is no work that anybody waits for.
            let is_target = event.key() == key.as_bytes()
                && topic.spared != Some(offset)
                && parent.is_none_or(|token| event.header(PARENT_HEADER) == Some(token))
                && !scope.is_workflow_event(topic, event)
                && !(topic.name.is_timer_topic() && event.is_kind(EXPIRY_TYPE));
            let is_allowed = if is_target { scope.allows(topic, event)? } else { return None };
            n_refused += u64::from(!is_allowed);
            is_allowed.then(|| topic.cancelled(offset, event))
        };
        let mut found = Vec::new();
        for (at, event) in self.redriven_of_key(scope, key.as_bytes()).await? {
            let topic = scope.topics.iter().find(|topic| topic.span.topic == at.topic);
            found.extend(topic.and_then(|topic| select(topic, at.offset, &event)));
        }
        for topic in &scope.topics {
            let mut unread =
                self.unread_of_key(request, scope.group, topic, key.as_bytes()).await?;
            while !unread.ranges.is_empty() {
                let visit = |offset: Offset, event: &Event| {
                    found.extend(select(topic, offset, event));
                    found.len() < FOUND_EVENTS_MAX
                };
                self.read_unsettled(&mut unread, visit).await?;
                if found.len() >= FOUND_EVENTS_MAX {
                    self.commit_cancellations(&command, &mut found, &mut result).await?;
                }
            }
        }
        // This comes last, because an event can be handled and ask during the search.
        for (at, event) in self.awaiting_asks(scope.group, command.key_hash).await? {
            if let Some(topic) = scope.topics.iter().find(|topic| topic.span.topic == at.topic)
                && at.offset < topic.span.end
                && found.iter().all(|it| it.event != at)
            {
                found.extend(select(topic, at.offset, &event));
            }
        }
        self.commit_cancellations(&command, &mut found, &mut result).await?;
        result.refused += n_refused;
        Ok(result)
    }

    /// Cancels the `found` events with commands like `template`, and adds them to `result`. The newest events go first,
    /// so that the end of a running handler does not start an event that is about to be cancelled.
    async fn commit_cancellations(
        &self,
        template: &CancelEvents,
        found: &mut Vec<CancelledEvent>,
        result: &mut Cancelled,
    ) -> Result<(), CancelError> {
        let mut n_pauses = 0;
        while !found.is_empty() {
            let first = found.len().saturating_sub(COMMAND_EVENTS_MAX);
            let events = found.iter().skip(first).rev().cloned().collect();
            let mut command = CancelEvents { events, ..template.clone() };
            if command.events.iter().all(|it| it.timer.is_none()) {
                command.timer_key = Bytes::new();
            }
            let reply = self.run_repeatable(Command::Cancel(command).into()).await;
            match reply.map_err(CancelError::unfinished)? {
                CommandReply::Cancelled(counts) => {
                    result.add_events(counts.n_events.into(), counts.was_running);
                    result.refused += u64::from(counts.n_refused);
                    result.in_other_cells += u64::from(counts.n_in_other_cells);
                    result.may_continue += u64::from(counts.n_may_continue);
                    if counts.n_cancelling > 0 {
                        result.outcome = CancelOutcome::Cancelling;
                    }
                    let n_left = first + counts.n_deferred as usize;
                    n_pauses = if n_left < found.len() { 0 } else { n_pauses + 1 };
                    found.truncate(n_left);
                }
                _ => return Err(CancelError::unfinished(CommandError::Unknown)),
            }
            if n_pauses > LOAD_PAUSES_MAX {
                return Err(CancelError::unfinished("its asks are still being loaded from disk"));
            } else if n_pauses > 0 {
                sleep(LOAD_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Runs a request that may be applied twice, again if the leader changes before its reply.
    async fn run_repeatable(&self, request: LeaderRequest) -> Result<CommandReply, CommandError> {
        for _ in 0..PROPOSALS_MAX {
            let reply = self.pubsub.run(request.clone()).await;
            if reply != Err(CommandError::Unknown) {
                return reply;
            }
        }
        Err(CommandError::Unknown)
    }

    /// The event that a group gets at a position. The log may no longer have a redriven event.
    async fn event_of_group(
        &self,
        group: GroupId,
        at: TopicOffset,
    ) -> Result<Option<Event>, CancelError> {
        let TopicOffset { topic, offset } = at;
        if let Some(records) =
            self.query(move |it| it.dead_letters().redriven(group, topic, offset).cloned()).await?
        {
            return Ok(only_event(records));
        }
        match self.reader().event_at(topic, offset).await {
            Err(ReadError::BelowStart { .. }) => Ok(None),
            read => read.map_err(CancelError::unfinished),
        }
    }

    /// The offset of the newest event that matches. Any unsettled event is found, and a settled event if it is recent.
    async fn offset_of(
        &self,
        group: GroupId,
        topic: &ReadTopic,
        matches: impl Fn(&Event) -> bool,
    ) -> Result<Option<Offset>, CancelError> {
        let lookup_max = if topic.cell_filter.is_some() { SHARED_LOOKUP_MAX } else { LOOKUP_MAX };
        let deadline = self.replica.clock.now() + lookup_max;
        let page = self.reader().search_back(topic.span, &matches, 1, deadline).await;
        let page = page.map_err(CancelError::unfinished)?;
        let mut found = page.events.first().map(|(offset, _)| *offset);
        if found.is_none() && page.searched_to > topic.span.start {
            let _turn = self.large_searches.acquire().await.ok();
            let mut unread = self.unread_of(group, topic).await?;
            let visit = |offset: Offset, event: &Event| {
                found = matches(event).then_some(offset);
                found.is_none()
            };
            self.read_unsettled(&mut unread, visit).await?;
        }
        Ok(found)
    }

    /// The handled events of a key that wait for their asks.
    async fn awaiting_asks(
        &self,
        group: GroupId,
        key_hash: u64,
    ) -> Result<Vec<(TopicOffset, Event)>, CancelError> {
        let mut events = Vec::new();
        for at in self.origins_of_asks(group, key_hash).await? {
            events.extend(self.event_of_group(group, at).await?.map(|event| (at, event)));
        }
        Ok(events)
    }

    /// The positions of these events. If a page of spilled asks is loaded during the search, the next round finds its asks
    /// in memory or in a newer page.
    async fn origins_of_asks(
        &self,
        group: GroupId,
        key_hash: u64,
    ) -> Result<BTreeSet<TopicOffset>, CancelError> {
        let mut origins = BTreeSet::new();
        let mut after_page = 0;
        loop {
            let snapshot = move |state: &StateMachine| {
                let in_memory = state.cancellations().awaiting_asks(group, key_hash);
                (in_memory, state.asks().spilled_cancellable(group, after_page))
            };
            let (in_memory, spilled) = self.query(snapshot).await?;
            origins.extend(in_memory);
            let Some(last_page) = spilled.last_page() else { return Ok(origins) };
            after_page = last_page;
            let reader = self.reader();
            let search = reader.search_spilled_asks(spilled, Vec::new(), move |found, asks| {
                found.extend(asks.origins(key_hash));
            });
            let (mut found, is_complete) = search.await.map_err(CancelError::unfinished)?;
            let still_waiting = move |state: &StateMachine| {
                found.retain(|&event| state.cancellations().awaits_asks(group, event));
                found
            };
            origins.extend(self.query(still_waiting).await?);
            if is_complete {
                return Ok(origins);
            }
        }
    }

    /// The redriven events of a key that the group has not settled.
    async fn redriven_of_key(
        &self,
        scope: &Scope,
        key: &[u8],
    ) -> Result<Vec<(TopicOffset, Event)>, CancelError> {
        if !scope.has_redriven {
            return Ok(Vec::new());
        }
        let group = scope.group;
        let keys = ErasureScope { keys: [KeyDigest::of(key)].into(), topics: None };
        self.query(move |state| {
            let own =
                state.dead_letters().redriven_in(&keys).into_iter().filter(|&(of, _)| of == group);
            let with_event = |(_, at): (GroupId, TopicOffset)| {
                Some((
                    at,
                    only_event(state.dead_letters().redriven(group, at.topic, at.offset)?.clone())?,
                ))
            };
            own.filter_map(with_event).collect()
        })
        .await
    }

    /// The events of a topic that were stored before the request, and that the group has not settled.
    async fn unread_of(&self, group: GroupId, topic: &ReadTopic) -> Result<Unread, CancelError> {
        let Span { topic: id, end, .. } = topic.span;
        let mut unsettled = Vec::new();
        if topic.n_unsettled > 0 {
            unsettled = self
                .query(move |it| it.subscriptions().unsettled(group, id))
                .await?
                .unwrap_or_default();
        }
        let ranges =
            unsettled.into_iter().map(|it| it.start..it.start.plus(it.len.into()).min(end));
        let ranges = ranges.filter(|it| !it.is_empty()).collect();
        Ok(Unread { topic: id, ranges, cell_filter: topic.cell_filter.clone() })
    }

    /// The unsettled events that may have this key. A cancelled workflow asks for each of its children's keys, so those
    /// searches share an index instead of each reading the whole backlog.
    async fn unread_of_key(
        &self,
        request: &CancelRequest,
        group: GroupId,
        topic: &ReadTopic,
        key: &[u8],
    ) -> Result<Unread, CancelError> {
        let mut unread = self.unread_of(group, topic).await?;
        if unread.ranges.is_empty() || !matches!(request.target, CancelTarget::Parent { .. }) {
            return Ok(unread);
        }
        let name = request.group.clone();
        let Some(view) = self.query(move |state| state.groups().asked(&name)).await? else {
            return Ok(unread);
        };
        let offsets = self.run_backlogs().offsets_of_key(&view, unread.topic, key).await;
        let Some(offsets) = offsets.map_err(CancelError::unfinished)? else { return Ok(unread) };
        let mut ranges = VecDeque::new();
        for offset in offsets {
            unread.skip_to(offset);
            if unread.next_offset() == Some(offset) {
                ranges.push_back(offset..offset.next());
            }
        }
        Ok(Unread { ranges, ..unread })
    }

    /// Reads unsettled events in their order, until `visit` returns `false` or none is left.
    async fn read_unsettled(
        &self,
        unread: &mut Unread,
        mut visit: impl FnMut(Offset, &Event) -> bool,
    ) -> Result<(), CancelError> {
        let reader = self.reader();
        let topic = unread.topic;
        while let Some(from) = unread.next_offset() {
            // It ends the read, and says whether the search goes on.
            let look = |StoredEvent { offset, place, event, .. }| {
                unread.skip_to(offset);
                let is_for_group = unread.next_offset() == Some(offset)
                    && unread.cell_filter.as_ref().is_none_or(|it| it.accepts(&event, place));
                let goes_on = !is_for_group || visit(offset, &event);
                unread.skip_to(offset.next());
                let is_near = |next: Offset| next < offset.plus(SKIPPED_EVENTS_MAX);
                (!goes_on || !unread.next_offset().is_some_and(is_near)).then_some(goes_on)
            };
            let read = reader.scan(topic, from, look).await;
            match read {
                Ok(Some(true)) => {}
                Ok(Some(false)) => break,
                Ok(None) => unread.ranges.clear(),
                // Retention has just deleted these events, and has settled them.
                Err(ReadError::BelowStart { start, .. }) => unread.skip_to(Offset::new(start)),
                Err(error) => return Err(CancelError::unfinished(error)),
            }
        }
        Ok(())
    }

    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&StateMachine) -> T + Send + 'static,
    ) -> Result<T, CancelError> {
        self.replica.read_state(query).await.map_err(CancelError::unfinished)
    }
}

impl Scope {
    /// `allowed` has the topics that the caller may use, if another cell has checked that.
    fn of(
        state: &StateMachine,
        request: &CancelRequest,
        allowed: Option<&[TopicName]>,
    ) -> Result<Self, CancelError> {
        let CancelRequest { group: name, target, except, by, is_operator, .. } = request;
        let credential = by.as_ref().filter(|_| !is_operator && allowed.is_none());
        let may_use = |topic: &TopicName| {
            credential.is_none_or(|credential| {
                state.credential(credential).is_some_and(|it| {
                    it.permissions.may_publish(topic) || it.permissions.may_consume(name, topic)
                })
            })
        };
        let forbidden = || CancelError::Forbidden {
            credential: credential.map(ToString::to_string).unwrap_or_default(),
            service: name.to_string(),
        };
        if target.topic().is_some_and(|topic| !may_use(topic)) {
            return Err(forbidden());
        }
        let missing = |what| CancelError::NotFound { what };
        let group =
            state.groups().asked(name).ok_or_else(|| missing(format!("the service {name}")))?;
        let describe = |&SubscriptionView { topic, lag, .. }: &SubscriptionView| {
            let is_here = |it: &&SparedEvent| {
                state.topic_name(topic).is_some_and(|name| it.topic == name.as_str())
            };
            let spared = except.as_ref().filter(is_here).map(|it| it.offset);
            let read = ReadTopic::of(state, name, group.id, topic, lag)?;
            let is_allowed = allowed.is_none_or(|it| it.contains(&read.name));
            is_allowed.then_some(ReadTopic { spared, ..read })
        };
        let is_reached = |topic: &ReadTopic| match target.topic() {
            Some(named) => topic.name == *named,
            None => TopicName::new(topic.name.shown()).is_ok_and(|shown| may_use(&shown)),
        };
        let topics: Vec<_> =
            group.subscriptions.iter().filter_map(describe).filter(is_reached).collect();
        if let Some(copy) = topics.iter().find(|topic| topic.name.is_copy()) {
            return Err(CancelError::AtBroker { topic: copy.name.shown().to_owned() });
        }
        if topics.is_empty() {
            return Err(match target.topic() {
                Some(topic) => missing(format!("a subscription of {name} to the topic {topic}")),
                None if credential.is_some() => forbidden(),
                None => missing(format!("a subscription of {name}")),
            });
        }
        Ok(Self {
            group: group.id,
            handlers: state.cancellations().cancellable_handlers(group.id).filter(|_| !is_operator),
            topics,
            has_redriven: group.n_redriven > 0,
            workflows: state
                .groups()
                .has_workflows(group.id)
                .then(|| state.groups().workflows(group.id)),
        })
    }

    fn starts_run(&self, topic: &ReadTopic, event: &Event) -> bool {
        let mut workflows = self.workflows.iter().flatten();
        !event.key().is_empty()
            && workflows.any(|it| it.is_started_by(topic.name.shown(), event.kind()))
    }

    /// Whether an event can activate a run. No cancellation settles such an event.
    fn is_workflow_event(&self, topic: &ReadTopic, event: &Event) -> bool {
        let mut filters = self.workflows.iter().flatten().flat_map(DeclaredWorkflow::filters);
        if topic.name.is_timer_topic() {
            // Signals that were buffered and then dead-lettered are redriven in this topic.
            return event.is_kind(WORKFLOW_TIMER_TYPE)
                || event.is_kind(WORKFLOW_ANSWERS_TYPE)
                || filters.any(|it| event.is_kind(it.kind()));
        }
        !event.key().is_empty()
            && filters.any(|it| event.is_kind(it.kind()) && it.topic.includes(topic.name.shown()))
    }

    /// The topics in which the caller may cancel some events.
    fn cancellable_topics(&self) -> impl Iterator<Item = &ReadTopic> {
        let topics = self.topics.iter();
        topics.filter(|topic| self.handlers.as_ref().is_none_or(|it| it.read(topic.name.shown())))
    }

    /// Whether the caller may cancel an event. `None` if it is no operator, and no handler takes the event.
    fn allows(&self, topic: &ReadTopic, event: &Event) -> Option<bool> {
        self.handlers.as_ref().map_or(Some(true), |it| it.allow(topic.name.shown(), event.kind()))
    }
}

impl ReadTopic {
    fn of(
        state: &StateMachine,
        group_name: &GroupName,
        group: GroupId,
        topic: TopicId,
        n_unsettled: u64,
    ) -> Option<Self> {
        let name = state.topic_name(topic)?.clone();
        let filter = |ownership| CellFilter {
            ownership: Arc::clone(ownership),
            is_for_read_model: group_name.owner().is_some(),
        };
        let cell_filter =
            state.cells().ownership().filter(|_| state.cells().is_shared(topic)).map(filter);
        let follows_shared = group_name.is_own_topic(&name) && state.cells().is_divided(group);
        Some(Self {
            span: Span::of(state, topic)?,
            n_unsettled,
            is_at_owner: cell_filter.is_some() || follows_shared,
            cell_filter,
            spared: None,
            name,
        })
    }

    fn missing(&self, id: &str) -> CancelError {
        let what = format!("an unsettled or recent event {id} in the topic {}", self.name);
        CancelError::NotFound { what }
    }

    /// An event of this topic as a part of a command.
    fn cancelled(&self, offset: Offset, event: &Event) -> CancelledEvent {
        let timer = timer_of(event).filter(|_| self.name.is_timer_topic()).map(Box::new);
        CancelledEvent {
            event: TopicOffset::new(self.span.topic, offset),
            is_running: false,
            timer,
        }
    }
}

impl Unread {
    fn next_offset(&self) -> Option<Offset> {
        self.ranges.front().map(|range| range.start)
    }

    /// Drops the events before this offset.
    fn skip_to(&mut self, offset: Offset) {
        while self.ranges.front().is_some_and(|range| range.end <= offset) {
            self.ranges.pop_front();
        }
        if let Some(range) = self.ranges.front_mut() {
            range.start = range.start.max(offset);
        }
    }
}

fn not_cancellable(request: &CancelRequest) -> CancelError {
    CancelError::NotCancellable { service: request.group.to_string() }
}
