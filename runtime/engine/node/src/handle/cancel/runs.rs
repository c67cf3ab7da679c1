//! Cancels workflow runs by adding due timers to their key's row. The service's library does the rest.
//!
//! Every delivery shows the pending timers, so they also reach a run that is inside its steps or has not begun.
//! A run advances from its start event to the queue, the open entry and the finished runs. Lookups read in that order,
//! so they cannot miss a run that advances meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::{CancelError, CancelOutcome, CancelRequest, Cancelled};
use tidings_actors::error::CommandError;
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::effect::Refused;
use tidings_types::id::{GroupId, TypeHash};
use tidings_types::layout::command::Command;
use tidings_types::layout::entries::{MapEntry, keys_of_map, store_key};
use tidings_types::layout::records::Event;
use tidings_types::layout::row::Row;
use tidings_types::leader_request::{CancelRuns, LeaderRequest};
use tidings_types::limits::{
    KEY_BYTES_MAX, KEY_CANCELLATIONS_MAX, STORE_PAGE_BYTES_MAX, STORE_PAGE_ITEMS_MAX,
    TIMER_NAME_BYTES_MAX,
};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::store::{Table, successor};
use tidings_types::workflow::{
    CANCEL_TIMER_PREFIX, Cancellation, DeclaredWorkflow, OPEN_RUN_ENTRY, OPEN_RUN_MAP,
    PARENT_HEADER, QUEUE_MAP, QueuedRun, RUNS_MAP, Run, RunState, TERMINATE_TIMER_PREFIX,
    WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE, token,
};
use tokio::time::sleep;

use super::{FOUND_EVENTS_MAX, ReadTopic, Scope, not_cancellable};
use crate::handle::parts::ServerParts;

/// A long queue is cancelled in batches. One that gets stuck leaves capacity for the oldest runs.
const BATCH_RUNS: usize = KEY_CANCELLATIONS_MAX / 2;
/// The pause while the service handles a batch, and how many pauses that may take.
const BATCH_PAUSE: Duration = Duration::from_millis(5);
const BATCH_PAUSES_MAX: usize = 200;

/// A stored run, or the run that an unhandled start event will begin.
struct FoundRun {
    token: String,
    topic: String,
    workflow: String,
    parent: Option<String>,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It waits behind another run.
    Behind,
    /// The key's running, retrying or paused event may be its activation.
    Active,
    /// It is active, and has stored a cancellation that it has not raised. A repeat lets it cancel its children again.
    Cancelling,
    /// It is active, and has raised a cancellation.
    Compensating,
    Finished,
}

/// A key's unsettled workflow events.
#[derive(Default)]
struct Backlog {
    /// The runs of the wanted start events.
    starts: Vec<FoundRun>,
    /// The events that may be the key's next: the redriven ones, and the first in each topic.
    heads: Vec<TopicOffset>,
}

/// One key's rows in the store.
struct StoredKey<'a> {
    store: &'a Store,
    group: GroupId,
    key: Bytes,
}

impl ServerParts {
    /// Cancels the run with this ID. Returns `None` if the caller can reach no such run.
    pub(super) async fn cancel_run(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        key: &[u8],
        id: &str,
    ) -> Result<Option<Cancelled>, CancelError> {
        if !scope.may_have_runs(key) {
            return Ok(None);
        }
        let Backlog { starts, heads } =
            self.backlog(request, scope, key, |start| start.id() == id).await?;
        let token = token(id);
        let find = move |stored: &StoredKey<'_>| match starts.into_iter().next() {
            Some(start) => stored.run_of_start(start).map(Some),
            None => stored.run(&token),
        };
        let Some(run) = self.read_key(scope.group, key, find).await? else { return Ok(None) };
        match scope.allows_run(request, &run) {
            None => Ok(None),
            Some(false) => Err(not_cancellable(request)),
            Some(true) if run.stage == Stage::Finished => Ok(Some(Cancelled::default())),
            Some(true) => {
                self.cancel_found(request, scope, key, vec![run], None, heads).await.map(Some)
            }
        }
    }

    /// Cancels a key's unfinished runs, or only those that the ask `parent` has started.
    pub(super) async fn cancel_runs(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        key: &[u8],
        parent: Option<&str>,
    ) -> Result<Cancelled, CancelError> {
        if !scope.may_have_runs(key) {
            return Ok(Cancelled::default());
        }
        let is_wanted = |start: &Event| parent.is_none() || start.header(PARENT_HEADER) == parent;
        let Backlog { starts, heads } = self.backlog(request, scope, key, is_wanted).await?;
        let wanted = parent.map(str::to_owned);
        let find = move |stored: &StoredKey<'_>| stored.unfinished(starts, wanted.as_deref());
        let mut runs = self.read_key(scope.group, key, find).await?;
        let n_found = runs.len();
        let n_refused =
            runs.iter().filter(|run| scope.allows_run(request, run) == Some(false)).count();
        runs.retain(|run| scope.allows_run(request, run) == Some(true));
        // One timer reaches all children, so it is an option only if the caller may cancel them all.
        let shared = parent.filter(|token| {
            runs.len() == n_found
                && TERMINATE_TIMER_PREFIX.len() + token.len() <= TIMER_NAME_BYTES_MAX
        });
        let mut result = self.cancel_found(request, scope, key, runs, shared, heads).await?;
        result.refused = n_refused as u64;
        Ok(result)
    }

    /// Cancels unfinished `runs`, given oldest first, each by its own token or all by the `shared` one.
    async fn cancel_found(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        key: &[u8],
        mut runs: Vec<FoundRun>,
        shared: Option<&str>,
        heads: Vec<TopicOffset>,
    ) -> Result<Cancelled, CancelError> {
        let mut result = Cancelled::default();
        if !runs.is_empty() {
            result.outcome = CancelOutcome::Cancelling;
            result.count = runs.len() as u64;
        }
        let is_forced = request.is_forced && request.is_operator;
        // A repeated cancellation must not interrupt the compensation.
        runs.retain(|run| is_forced || run.stage != Stage::Compensating);
        if runs.is_empty() {
            return Ok(result);
        }
        let group = scope.group;
        let prefix = if is_forced { TERMINATE_TIMER_PREFIX } else { CANCEL_TIMER_PREFIX };
        let edit_for = |runs: &[FoundRun]| {
            let mut timers: Vec<_> = runs
                .iter()
                .map(|run| format!("{prefix}{}", shared.unwrap_or(&run.token)))
                .collect();
            timers.dedup();
            let is_active = runs
                .iter()
                .any(|run| run.stage == Stage::Active || (is_forced && run.stage != Stage::Behind));
            let interrupts = if is_active { scope.activating_types() } else { Vec::new() };
            CancelRuns { group, key: Bytes::copy_from_slice(key), timers, interrupts }
        };
        let mut n_left = 0;
        // The newest runs go first, so that the end of the open run doesn't begin one that is about to be cancelled.
        while shared.is_none() && runs.len() > KEY_CANCELLATIONS_MAX {
            let edit = edit_for(&runs.split_off(runs.len() - BATCH_RUNS));
            let is_added = self.add_timers(&edit).await?;
            if !is_added || !self.wait_until_handled(&edit).await? {
                n_left = if is_added { runs.len() - BATCH_RUNS } else { runs.len() };
                runs.truncate(BATCH_RUNS);
            }
        }
        let edit = edit_for(&runs);
        if !self.add_timers(&edit).await? {
            n_left += runs.len();
        } else if !edit.interrupts.is_empty() {
            self.retry_failing(group, heads).await?;
        }
        if n_left > 0 {
            return Err(CancelError::TooManyPending { service: request.group.to_string(), n_left });
        }
        Ok(result)
    }

    /// Returns `false` if the row has no capacity for the timers.
    async fn add_timers(&self, edit: &CancelRuns) -> Result<bool, CancelError> {
        match self.run_repeatable(LeaderRequest::CancelRuns(Box::new(edit.clone()))).await {
            Ok(_) => Ok(true),
            Err(CommandError::Refused(Refused::TooManyCancellations)) => Ok(false),
            Err(error) => Err(CancelError::unfinished(error)),
        }
    }

    /// Returns `false` if the service doesn't handle the added timers in time.
    async fn wait_until_handled(&self, edit: &CancelRuns) -> Result<bool, CancelError> {
        self.replica.catch_up().await.map_err(CancelError::unfinished)?;
        for _ in 0..BATCH_PAUSES_MAX {
            sleep(BATCH_PAUSE).await;
            let row = self.read_key(edit.group, &edit.key, |stored| {
                stored.get(Table::State(stored.group), stored.key.clone())
            });
            let timers =
                Row::timers_in(row.await?.unwrap_or_default()).map_err(CancelError::unfinished)?;
            if timers.iter().all(|timer| !edit.timers.contains(&timer.name)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Ends the backoff or the pause of those events that have failed.
    async fn retry_failing(
        &self,
        group: GroupId,
        mut events: Vec<TopicOffset>,
    ) -> Result<(), CancelError> {
        if events.is_empty() {
            return Ok(());
        }
        self.replica.catch_up().await.map_err(CancelError::unfinished)?;
        let failing = move |state: &StateMachine| {
            events.retain(|at| {
                state.subscriptions().failing_since_ms(group, at.topic, at.offset).is_some()
            });
            events
        };
        let events = self.query(failing).await?;
        if !events.is_empty() {
            let retry = Command::RetryNow { group, events };
            self.run_repeatable(retry.into()).await.map_err(CancelError::unfinished)?;
        }
        Ok(())
    }

    /// Searches all the group's topics, because a run can be stuck at an event that the caller cannot reach.
    async fn backlog(
        &self,
        request: &CancelRequest,
        scope: &Scope,
        key: &[u8],
        is_wanted: impl Fn(&Event) -> bool,
    ) -> Result<Backlog, CancelError> {
        let group = scope.group;
        let all_topics = move |state: &StateMachine| {
            let Some(found) = state.group_by_id(group) else { return Vec::new() };
            let subscriptions = found.subscriptions.iter();
            subscriptions
                .filter_map(|it| ReadTopic::of(state, &found.name, group, it.topic, it.lag))
                .collect()
        };
        let topics = self.query(all_topics).await?;
        let _turn = self.turn_to_search(&topics).await;
        let redriven = self.redriven_of_key(scope, key).await?;
        let mut backlog = Backlog::default();
        for topic in &topics {
            let id = topic.span.topic;
            let reached = scope.topics.iter().find(|it| it.span.topic == id);
            let mut add = |offset: Offset, event: &Event, is_head: bool| {
                if is_head {
                    backlog.heads.push(TopicOffset::new(id, offset));
                }
                let is_reached =
                    reached.is_some_and(|it| offset < it.span.end && it.spared != Some(offset));
                if is_reached && scope.starts_run(topic, event) && is_wanted(event) {
                    backlog.starts.push(FoundRun::of_start(topic, event, is_head));
                }
                backlog.starts.len() < FOUND_EVENTS_MAX
            };
            for (at, event) in &redriven {
                if at.topic == id && scope.is_workflow_event(topic, event) {
                    add(at.offset, event, true);
                }
            }
            let mut is_head = true;
            let visit = |offset: Offset, event: &Event| {
                if event.key() != key || !scope.is_workflow_event(topic, event) {
                    return true;
                }
                add(offset, event, std::mem::take(&mut is_head))
            };
            let mut unread = self.unread_of_key(request, group, topic, key).await?;
            self.read_unsettled(&mut unread, visit).await?;
        }
        Ok(backlog)
    }

    async fn read_key<T: Send + 'static>(
        &self,
        group: GroupId,
        key: &[u8],
        read: impl FnOnce(&StoredKey<'_>) -> Result<T, CancelError> + Send + 'static,
    ) -> Result<T, CancelError> {
        let key = Bytes::copy_from_slice(key);
        let read = move |store: &Store| Ok(read(&StoredKey { store, group, key }));
        self.reader().read_store(read).await.map_err(CancelError::unfinished)?
    }
}

impl Scope {
    const fn may_have_runs(&self, key: &[u8]) -> bool {
        self.workflows.is_some() && !self.topics.is_empty() && key.len() <= KEY_BYTES_MAX
    }

    /// Whether the caller may cancel a run. `None` if its start topic is out of reach.
    fn allows_run(&self, request: &CancelRequest, run: &FoundRun) -> Option<bool> {
        // Operators also reach runs whose start topic the service has left.
        let reaches_all = request.is_operator && request.target.topic().is_none();
        self.topics
            .iter()
            .find(|it| it.name.shown() == run.topic || (reaches_all && it.name.is_timer_topic()))?;
        Some(
            self.handlers
                .as_ref()
                .is_none_or(|it| it.allow(&run.topic, &run.workflow) == Some(true)),
        )
    }

    fn activating_types(&self) -> Vec<TypeHash> {
        let filters = self.workflows.iter().flatten().flat_map(DeclaredWorkflow::filters);
        let mut types: Vec<_> = filters.map(|filter| TypeHash::of(filter.kind())).collect();
        types.extend([WORKFLOW_TIMER_TYPE, WORKFLOW_ANSWERS_TYPE].map(TypeHash::of));
        types
    }
}

impl FoundRun {
    fn of_start(topic: &ReadTopic, event: &Event, is_head: bool) -> Self {
        Self {
            token: token(event.id()),
            topic: topic.name.shown().to_owned(),
            workflow: event.kind().to_owned(),
            parent: event.header(PARENT_HEADER).map(str::to_owned),
            stage: if is_head { Stage::Active } else { Stage::Behind },
        }
    }

    fn of_stored(run: Run) -> Self {
        let stage = match run.state {
            RunState::Queued => Stage::Behind,
            RunState::Open => match run.cancellation {
                None => Stage::Active,
                Some(Cancellation::Requested) => Stage::Cancelling,
                Some(Cancellation::Raised) => Stage::Compensating,
            },
            RunState::Completed | RunState::Failed | RunState::Cancelled => Stage::Finished,
        };
        Self {
            token: token(&run.id),
            topic: run.topic,
            workflow: run.workflow,
            parent: run.parent,
            stage,
        }
    }
}

impl StoredKey<'_> {
    fn get(&self, table: Table, key: Bytes) -> Result<Option<Bytes>, CancelError> {
        Ok(self.store.get(table, &[key]).map_err(CancelError::unfinished)?.value.pop().flatten())
    }

    fn run_in(&self, map: &str, name: &str) -> Result<Option<FoundRun>, CancelError> {
        let value =
            self.get(Table::Entries(self.group), store_key(&self.key, map, name.as_bytes()))?;
        Ok(value.map(decode).transpose()?.map(FoundRun::of_stored))
    }

    fn open_run(&self) -> Result<Option<FoundRun>, CancelError> {
        self.run_in(OPEN_RUN_MAP, OPEN_RUN_ENTRY)
    }

    fn run(&self, token: &str) -> Result<Option<FoundRun>, CancelError> {
        for (map, name) in [(RUNS_MAP, token), (OPEN_RUN_MAP, OPEN_RUN_ENTRY), (RUNS_MAP, token)] {
            if let Some(run) = self.run_in(map, name)?.filter(|run| run.token == token) {
                return Ok(Some(run));
            }
        }
        Ok(None)
    }

    /// The stored run that a start event joins, or else the new run.
    fn run_of_start(&self, mut start: FoundRun) -> Result<FoundRun, CancelError> {
        if start.stage == Stage::Active && self.open_run()?.is_some() {
            start.stage = Stage::Behind;
        }
        Ok(self.run(&start.token)?.unwrap_or(start))
    }

    /// The open run, the queued runs and the runs of these starts, in that order. `parent` selects one ask's children.
    fn unfinished(
        &self,
        starts: Vec<FoundRun>,
        parent: Option<&str>,
    ) -> Result<Vec<FoundRun>, CancelError> {
        let is_wanted = |of_run: Option<&str>| parent.is_none() || of_run == parent;
        let mut runs = Vec::new();
        let mut range = keys_of_map(&self.key, QUEUE_MAP);
        let mut has_more = true;
        while has_more {
            let page = self.store.scan(
                Table::Entries(self.group),
                &range,
                STORE_PAGE_ITEMS_MAX,
                STORE_PAGE_BYTES_MAX,
            );
            let page = page.map_err(CancelError::unfinished)?.value;
            has_more = page.has_more;
            for (name, value) in page.rows {
                range.start = successor(&name);
                let queued: QueuedRun = decode(value)?;
                if is_wanted(queued.parent.as_deref()) {
                    runs.extend(self.run(&queued.run)?);
                }
            }
        }
        if let Some(open) = self.open_run()? {
            runs.insert(0, open);
        }
        for start in starts {
            runs.push(self.run_of_start(start)?);
        }
        let mut seen = BTreeSet::new();
        runs.retain(|run| {
            run.stage != Stage::Finished
                && is_wanted(run.parent.as_deref())
                && seen.insert(run.token.clone())
        });
        Ok(runs)
    }
}

fn decode<T: DeserializeOwned>(value: Bytes) -> Result<T, CancelError> {
    let entry = MapEntry::parse(value).map_err(CancelError::unfinished)?;
    // The parser's error could quote the run's data.
    serde_json::from_slice(&entry.json)
        .map_err(|_| CancelError::unfinished("a stored run of the key is malformed"))
}
