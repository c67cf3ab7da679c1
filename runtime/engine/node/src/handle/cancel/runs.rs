//! Cancels workflow runs by adding due timers to their key's row. The service's library does the rest.
//!
//! Every delivery shows the pending timers, so they also reach a run that is inside its steps or has not begun.
//! A run advances from its start event to the queue, the open entry and the finished runs. Lookups read in that order,
//! so they cannot miss a run that advances meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::cluster::{CancelError, CancelOutcome, CancelRequest, Cancelled};
use tidings_actors::error::CommandError;
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::effect::Refused;
use tidings_types::id::{GroupId, TypeHash};
use tidings_types::layout::command::Command;
use tidings_types::layout::records::Event;
use tidings_types::leader_request::{CancelRuns, LeaderRequest};
use tidings_types::limits::{KEY_BYTES_MAX, KEY_CANCELLATIONS_MAX, TIMER_NAME_BYTES_MAX};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::workflow::{
    CANCEL_TIMER_PREFIX, Cancellation, DeclaredWorkflow, PARENT_HEADER, QUEUE_MAP, QueuedRun, Run,
    RunState, TERMINATE_TIMER_PREFIX, WORKFLOW_ANSWERS_TYPE, WORKFLOW_TIMER_TYPE, token,
};
use tokio::time::sleep;

use super::{FOUND_EVENTS_MAX, ReadTopic, Scope, not_cancellable};
use crate::error::ReadError;
use crate::handle::parts::ServerParts;
use crate::runs::stored::KeyStore;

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

/// Whether a caller may cancel a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Allowed,
    /// Its workflow is not cancellable.
    Denied,
    /// The caller cannot reach its start topic.
    Hidden,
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
        let find = move |stored: KeyStore<'_>| match starts.into_iter().next() {
            Some(start) => run_of_start(stored, start).map(Some),
            None => find_run(stored, &token),
        };
        let Some(run) = self.read_key(scope.group, key, find).await? else { return Ok(None) };
        match scope.access_to(request, &run) {
            Access::Hidden => Ok(None),
            Access::Denied => Err(not_cancellable(request)),
            Access::Allowed if run.stage == Stage::Finished => Ok(Some(Cancelled::default())),
            Access::Allowed => {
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
        let find = move |stored: KeyStore<'_>| unfinished_runs(stored, starts, wanted.as_deref());
        let mut runs = self.read_key(scope.group, key, find).await?;
        let n_found = runs.len();
        let n_refused =
            runs.iter().filter(|run| scope.access_to(request, run) == Access::Denied).count();
        runs.retain(|run| scope.access_to(request, run) == Access::Allowed);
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
            let timers =
                self.read_key(edit.group, &edit.key, |stored| stored.runs(None)).await?.timers;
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
        read: impl FnOnce(KeyStore<'_>) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, CancelError> {
        let key = Bytes::copy_from_slice(key);
        let read = move |store: &Store| Ok(read(KeyStore { store, group, key: &key }));
        let result = self.reader().read_store(read).await.map_err(CancelError::unfinished)?;
        result.map_err(CancelError::unfinished)
    }
}

impl Scope {
    const fn may_have_runs(&self, key: &[u8]) -> bool {
        self.workflows.is_some() && !self.topics.is_empty() && key.len() <= KEY_BYTES_MAX
    }

    fn access_to(&self, request: &CancelRequest, run: &FoundRun) -> Access {
        // Operators also reach runs whose start topic the service has left.
        let reaches_all = request.is_operator && request.target.topic().is_none();
        let reaches_run = |topic: &ReadTopic| {
            topic.name.shown() == run.topic || (reaches_all && topic.name.is_timer_topic())
        };
        if !self.topics.iter().any(reaches_run) {
            return Access::Hidden;
        }
        match &self.handlers {
            Some(handlers) if handlers.allow(&run.topic, &run.workflow) != Some(true) => {
                Access::Denied
            }
            _ => Access::Allowed,
        }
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

fn find_run(stored: KeyStore<'_>, run_token: &str) -> Result<Option<FoundRun>, ReadError> {
    let runs = stored.runs_by_token(Some(run_token))?;
    let open = runs.open.filter(|run| token(&run.id) == run_token);
    Ok(open.or(runs.other).map(FoundRun::of_stored))
}

/// The stored run that a start event joins, or else the new run.
fn run_of_start(stored: KeyStore<'_>, mut start: FoundRun) -> Result<FoundRun, ReadError> {
    if start.stage == Stage::Active && stored.runs(None)?.open.is_some() {
        start.stage = Stage::Behind;
    }
    Ok(find_run(stored, &start.token)?.unwrap_or(start))
}

/// The open run, the queued runs and the runs of these starts, in that order. `parent` selects one ask's children.
fn unfinished_runs(
    stored: KeyStore<'_>,
    starts: Vec<FoundRun>,
    parent: Option<&str>,
) -> Result<Vec<FoundRun>, ReadError> {
    let is_wanted = |of_run: Option<&str>| parent.is_none() || of_run == parent;
    let mut runs = Vec::new();
    stored.scan(QUEUE_MAP, "", "", &mut |_, queued: QueuedRun| {
        if is_wanted(queued.parent.as_deref()) {
            runs.extend(find_run(stored, &queued.run)?);
        }
        Ok(true)
    })?;
    if let Some(open) = stored.runs(None)?.open {
        runs.insert(0, FoundRun::of_stored(open));
    }
    for start in starts {
        runs.push(run_of_start(stored, start)?);
    }
    let mut seen = BTreeSet::new();
    runs.retain(|run| {
        run.stage != Stage::Finished
            && is_wanted(run.parent.as_deref())
            && seen.insert(run.token.clone())
    });
    Ok(runs)
}
