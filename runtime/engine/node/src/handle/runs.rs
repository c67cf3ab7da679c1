//! Waits for a workflow run's result, at whichever cell owns its key.
//!
//! A caller sleeps until the run's final entry is written, or until its start event is settled.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::cluster::{Goal, RunLookupError, RunQuery, Wait};
use tidings_api::{RunResultInfo, RunStatus};
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::answer::{Answer, IdHash};
use tidings_types::cell::Channel;
use tidings_types::id::GroupId;
use tidings_types::layout::entries::store_key;
use tidings_types::limits::KEY_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::seam::millis;
use tidings_types::workflow::{RUNS_MAP, RunState, SERVICE_CALLER_PREFIX, token};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::handle::NodeHandle;
use crate::handle::cell_calls::CellCall;
use crate::handle::cell_rpcs::{AwaitRun, FlushForCell, FoundRun};
use crate::handle::parts::ServerParts;
use crate::replica::ToReplica;
use crate::runs::backlog::{Backlog, BacklogReader, Role, WorkflowService};
use crate::runs::status::KeyView;
use crate::runs::stored::{KeyRuns, KeyStore};

/// How often a waiting caller looks again, to notice an erasure, a snapshot or a partition move.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long the owner holds another cell's call. That cell does not tell it when a caller gives up.
const CELL_WAIT: Duration = Duration::from_secs(1);
/// The pause while the service has not declared its workflows, or the run cannot be read.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The key's oldest events in each topic that decide a caller's status.
const KEY_EVENTS_MAX: usize = 8;

/// Where a key's runs are.
enum Location {
    NoWorkflows,
    Here(Arc<WorkflowService>),
    Partition(u16),
}

impl NodeHandle {
    /// Searches the unhandled events of workflow services.
    pub fn run_backlogs(&self) -> BacklogReader<'_> {
        self.parts.run_backlogs()
    }

    /// Begins to watch the map entry with this store key. The future yields `true` at its next write.
    pub fn next_write(&self, group: GroupId, entry: Bytes) -> impl Future<Output = bool> + use<> {
        let (port, written) = oneshot::channel();
        self.parts.replica.address.tell(ToReplica::WaitForEntry(group, entry, port.into()));
        async { written.await.is_ok() }
    }
}

impl ServerParts {
    pub(super) fn run_backlogs(&self) -> BacklogReader<'_> {
        BacklogReader { reader: self.reader(), caches: &self.backlog_caches }
    }

    /// See [`Cluster::run_result`](tidings_actors::cluster::Cluster::run_result).
    pub(super) async fn wait_for_run(
        &self,
        query: RunQuery,
    ) -> Result<RunResultInfo, RunLookupError> {
        let deadline = self.client_clock.now().saturating_add(Duration::from_millis(query.wait_ms));
        let time_left = || deadline.saturating_sub(self.client_clock.now());
        self.replica.catch_up().await.map_err(RunLookupError::unavailable)?;
        self.authorize_run_query(&query, None).await?;
        let mut has_flushed = false;
        while query.key.len() <= KEY_BYTES_MAX {
            let wait = time_left();
            let found = match self.locate(&query).await? {
                Location::NoWorkflows if wait.is_zero() => break,
                // The caller may have started the run just before its service's first start.
                Location::NoWorkflows => {
                    sleep(RETRY_PAUSE.min(wait)).await;
                    continue;
                }
                Location::Here(service) => {
                    self.watch_run(&service, &query, wait.min(RECHECK_INTERVAL)).await?
                }
                Location::Partition(partition) => {
                    self.watch_foreign_run(partition, &query, wait.min(CELL_WAIT)).await?
                }
            };
            match found {
                Some(mut found) => {
                    let can_read_service = self.authorize_run_query(&query, Some(&found)).await?;
                    if found.result.status.is_finished() {
                        return Ok(found.result);
                    }
                    if wait.is_zero() {
                        // Unlike a run's outcome, an attempt's error is not meant for its caller.
                        if !can_read_service {
                            found.result.error = None;
                        }
                        return Ok(found.result);
                    }
                }
                None if has_flushed => break,
                None => {
                    self.flush_starts(&query.key).await?;
                    has_flushed = true;
                }
            }
        }
        let RunQuery { group, key, id, .. } = query;
        Err(RunLookupError::NotFound { service: group.to_string(), key, id })
    }

    /// Answers a request that was deduplicated against a start event which was not this caller's request.
    pub(super) async fn answer_from_run(&self, wait: Wait) -> Option<Answer> {
        let Goal::Answered { offset, id, caller } = wait.goal else { return None };
        let group = wait.group.clone();
        let service = self.replica.read_state(move |state| workflow_service(state, &group));
        let service = service.await.ok()??;
        let stored = self.stored_event(&wait.topic, offset).await?;
        if IdHash::of(stored.event.id()) != id || !service.is_start(stored.topic, &stored.event) {
            return None;
        }
        let query = RunQuery {
            group: wait.group,
            key: str::from_utf8(stored.event.key()).ok()?.to_owned(),
            id: stored.event.id().to_owned(),
            wait_ms: u64::MAX,
            by: caller,
        };
        drop(stored);
        let RunResultInfo { status, result, error } = loop {
            match self.wait_for_run(query.clone()).await {
                Err(RunLookupError::Unavailable { .. }) => sleep(RETRY_PAUSE).await,
                result => break result.ok()?,
            }
        };
        Some(match status {
            RunStatus::Completed => {
                Answer::Replied(result.as_ref().map_or("null", |it| it.get()).into())
            }
            RunStatus::Cancelled => Answer::Cancelled,
            _ => Answer::Failed(error.unwrap_or_default().into()),
        })
    }

    /// Serves [`AwaitRun`].
    pub(super) async fn watch_run_for_cell(
        &self,
        query: RunQuery,
    ) -> Result<Option<FoundRun>, RunLookupError> {
        let turn = self.cell.held_waits.try_acquire();
        let wait_max = if turn.is_ok() { CELL_WAIT } else { Duration::ZERO };
        let deadline = self.client_clock.now() + wait_max.min(Duration::from_millis(query.wait_ms));
        loop {
            let Location::Here(service) = self.locate(&query).await? else {
                return Err(RunLookupError::unavailable(
                    "the key's cell does not run this service",
                ));
            };
            let wait = deadline.saturating_sub(self.client_clock.now());
            let found = self.watch_run(&service, &query, wait).await?;
            if wait.is_zero() || found.as_ref().is_none_or(|it| it.result.status.is_finished()) {
                return Ok(found);
            }
        }
    }

    /// Reads a run. If it is unfinished, returns only after `wait` or once it may have finished. An unfinished
    /// status is exact only without a wait.
    async fn watch_run(
        &self,
        service: &Arc<WorkflowService>,
        query: &RunQuery,
        wait: Duration,
    ) -> Result<Option<FoundRun>, RunLookupError> {
        let group = service.group.id;
        let key = Bytes::from(query.key.clone());
        let (port, written) = oneshot::channel();
        let mut runs = self.read_runs(group, &key, &query.id).await?;
        let mut backlog = Backlog::default();
        if runs
            .with_id(&query.id)
            .is_none_or(|run| matches!(run.state, RunState::Queued | RunState::Open))
        {
            if !wait.is_zero() {
                let entry = store_key(&key, RUNS_MAP, token(&query.id).as_bytes());
                self.replica.address.tell(ToReplica::WaitForEntry(group, entry, port.into()));
            }
            // Both branches go through the same mailbox as the watch, so no write falls between it and the next read.
            if wait.is_zero() || runs.with_id(&query.id).is_none() {
                let found = self
                    .run_backlogs()
                    .of_key(service, &key, Some(&query.id), KEY_EVENTS_MAX)
                    .await;
                backlog = found.map_err(RunLookupError::unavailable)?;
            } else {
                self.replica.read_state(|_| ()).await.map_err(RunLookupError::unavailable)?;
            }
            runs = self.read_runs(group, &key, &query.id).await?;
        }
        let Some(view) = (KeyView { runs: &runs, events: backlog.of_key(&key) }).find(&query.id)
        else {
            if backlog.is_partial() {
                return Err(RunLookupError::unavailable(
                    "the service's backlog is too large to search",
                ));
            }
            return Ok(None);
        };
        let is_finished = view.info.status.is_finished();
        let result = RunResultInfo {
            status: view.info.status,
            result: runs.with_id(&query.id).and_then(|run| run.result.clone()),
            error: view.info.error,
        };
        let caller = match runs.with_id(&query.id) {
            Some(run) => run.caller.clone(),
            None => view.activation.as_ref().and_then(|start| start.caller.clone()),
        };
        if !is_finished && !wait.is_zero() {
            let start = view.activation.filter(|event| event.role == Role::Start);
            let start_settled = async {
                let Some(start) = start else { return pending().await };
                let Ok(topic) = TopicName::new(&start.topic) else { return pending().await };
                let goal = Goal::Settled(start.at.offset);
                _ = self.wait_here(Wait { group: query.group.clone(), topic, goal }).await;
            };
            tokio::select! {
                biased;
                _ = timeout(wait, written) => {}
                () = start_settled => {}
            }
        }
        Ok(Some(FoundRun { topic: view.info.topic, result, caller }))
    }

    async fn watch_foreign_run(
        &self,
        partition: u16,
        query: &RunQuery,
        wait: Duration,
    ) -> Result<Option<FoundRun>, RunLookupError> {
        let waited = sleep(wait);
        let rpc = AwaitRun(RunQuery { wait_ms: millis(wait), ..query.clone() });
        let reply = self.call_cell(CellCall::repeatable(Channel::Partition(partition)), &rpc).await;
        let found = reply.map_err(RunLookupError::unavailable)??;
        // A busy owner answers at once.
        if found.as_ref().is_some_and(|it| !it.result.status.is_finished()) {
            waited.await;
        }
        Ok(found)
    }

    async fn read_runs(
        &self,
        group: GroupId,
        key: &Bytes,
        id: &str,
    ) -> Result<KeyRuns, RunLookupError> {
        if let Some(run) = (KeyStore { store: &self.storage.store, group, key }).just_finished(id) {
            return Ok(KeyRuns { key: key.clone(), other: Some(run), ..KeyRuns::default() });
        }
        let key = key.clone();
        let id = id.to_owned();
        let read = move |store: &Store| KeyStore { store, group, key: &key }.runs(Some(&id));
        self.reader().read_store(read).await.map_err(RunLookupError::unavailable)
    }

    async fn locate(&self, query: &RunQuery) -> Result<Location, RunLookupError> {
        let RunQuery { group, key, .. } = query.clone();
        let locate = move |state: &StateMachine| {
            let Some(service) = workflow_service(state, &group) else {
                return Location::NoWorkflows;
            };
            match state.cells().check_key(service.group.id, key.as_bytes()) {
                Ok(()) => Location::Here(service),
                Err(foreign) => Location::Partition(foreign.partition),
            }
        };
        self.replica.read_state(locate).await.map_err(RunLookupError::unavailable)
    }

    /// Waits for the key's events that are still in an outbox, or on their way from a cell.
    async fn flush_starts(&self, key: &str) -> Result<(), RunLookupError> {
        let is_cell = self.catalog.cell.borrow().is_some();
        if is_cell {
            let replies = self.call_other_cells(&FlushForCell { key: Some(key.to_owned()) }).await;
            for reply in replies.map_err(RunLookupError::unavailable)? {
                reply.map_err(RunLookupError::unavailable)?;
            }
        }
        self.flush_for_cell(Some(key.to_owned())).await;
        self.replica.catch_up().await.map_err(RunLookupError::unavailable)
    }

    /// Checks that the credential is the run's caller, and may publish to its topic. Until the run is found, any of the
    /// service's topics will do. Returns whether the credential may read the service's state, and so all its runs.
    async fn authorize_run_query(
        &self,
        query: &RunQuery,
        run: Option<&FoundRun>,
    ) -> Result<bool, RunLookupError> {
        let Some(credential) = query.by.clone() else { return Ok(true) };
        let group = query.group.clone();
        let topic = run.map(|run| run.topic.clone());
        let caller = run.and_then(|run| run.caller.clone());
        let check = move |state: &StateMachine| {
            if state.credential(&credential).is_some_and(|it| it.permissions.may_join(&group)) {
                return Ok(true);
            }
            let is_allowed = state.credential(&credential).is_some_and(|found| {
                let may_publish = |name: &TopicName| found.permissions.may_publish(name);
                let is_caller = |caller: String| match caller.strip_prefix(SERVICE_CALLER_PREFIX) {
                    Some(service) => {
                        GroupName::new(service).is_ok_and(|name| found.permissions.may_join(&name))
                    }
                    None => caller == credential.as_str(),
                };
                if let Some(topic) = topic {
                    return caller.is_none_or(is_caller)
                        && TopicName::new(topic).is_ok_and(|name| may_publish(&name));
                }
                let Some(service) = state.groups().asked(&group) else { return true };
                service
                    .subscriptions
                    .iter()
                    .filter_map(|it| state.topic_name(it.topic))
                    .any(may_publish)
            });
            if is_allowed {
                return Ok(false);
            }
            Err(RunLookupError::Forbidden {
                credential: credential.to_string(),
                service: group.to_string(),
            })
        };
        self.replica.read_state(check).await.map_err(RunLookupError::unavailable)?
    }
}

fn workflow_service(state: &StateMachine, name: &GroupName) -> Option<Arc<WorkflowService>> {
    let group =
        state.groups().asked(name).filter(|group| state.groups().has_workflows(group.id))?;
    Some(WorkflowService::new(state, group))
}
