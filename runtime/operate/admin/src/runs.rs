//! Workflow runs: list them, show one with its timeline, and resume or restart it.
//!
//! Among cells, a key's owner answers for its runs, and a list covers one cell.

pub(crate) mod deadlocks;
pub(crate) mod list;
mod restart;
mod timeline;

use std::sync::Arc;

use bytes::Bytes;
use serde_json::value::RawValue;
use tidings_actors::error::CommandError;
use tidings_api::{
    AuditRecord, ResumedRunInfo, RunDetail, RunPage, RunSelector, RunStatus, SignalTypeInfo,
    WorkflowInfo,
};
use tidings_node::error::ReadError;
use tidings_node::handle::cell_calls::CellCall;
use tidings_node::runs::backlog::{Role, SEARCHED_EVENTS_MAX, Stage, Unhandled, WorkflowService};
use tidings_node::runs::status::{KeyView, RunView};
use tidings_node::runs::stored::KeyStore;
use tidings_node::storage::reader::StoredEvent;
use tidings_node_core::work::UnsettledEvent;
use tidings_state_machine::StateMachine;
use tidings_store::{Direction, Store};
use tidings_types::effect::CommandReply;
use tidings_types::id::GroupId;
use tidings_types::key::key_hash;
use tidings_types::layout::command::Command;
use tidings_types::layout::dead_letter::DeadLetterKey;
use tidings_types::layout::entries::keys_of_map;
use tidings_types::layout::records::only_event;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::workflow::{DeclaredWorkflow, EXPIRY_MAP, Run, token};

use crate::admin::{Admin, unreadable};
use crate::dead_letters::selection::DeadLetterSelection;
use crate::error::{FindError, StateError};
use crate::groups::run_counts;
use crate::keyed_state::checked_key;
use crate::rpcs::cells::{ResumeRun, ShowRun};
use crate::runs::list::{RunCursor, RunFilter, Search};
use crate::steps;

/// The key's oldest events in each topic that decide one run's status.
const KEY_EVENTS_MAX: usize = 256;
/// The finished runs among which a key's latest is sought.
const EXPIRIES_MAX: usize = 1_000;

const LOST_TIMER: &str =
    "the timer event that wakes it was discarded, so the timer cannot fire again; cancel the run";

/// Reads, resumes and restarts workflow runs.
#[derive(Clone, Copy)]
pub struct Runs<'a> {
    admin: &'a Admin,
}

/// One run, with its stored record if it has one.
struct Found {
    view: RunView,
    run: Option<Run>,
    /// Whether its wake timer has fired, and no unhandled event stands for it.
    lacks_wake_event: bool,
}

impl Admin {
    pub const fn runs(&self) -> Runs<'_> {
        Runs { admin: self }
    }
}

impl Runs<'_> {
    /// A page of a service's runs, and the next page's cursor.
    ///
    /// # Errors
    /// If the service does not exist, or the log or the store cannot be read.
    pub async fn list(
        self,
        name: &GroupName,
        filter: RunFilter,
    ) -> Result<(RunPage, Option<RunCursor>), StateError> {
        let Admin { node, reader, reports, .. } = self.admin;
        let service = self.service(name).await?;
        let group = service.group.id;
        let backlog = match &filter.key {
            Some(key) => {
                node.run_backlogs()
                    .of_key(&service, &checked_key(key)?, None, SEARCHED_EVENTS_MAX)
                    .await?
            }
            None => {
                let in_flight = reports.in_flight(group).await.map_err(FindError::from)?;
                let running =
                    in_flight.iter().filter(|it| it.is_running).map(|it| it.event).collect();
                node.run_backlogs().of_service(&service, running).await?
            }
        };
        let is_partial = backlog.is_partial();
        let now_ms = node.wall_ms();
        let totals = service.group.state.unwrap_or_default().runs;
        let search = Search { group, totals, filter: filter.clone(), backlog, now_ms };
        let mut page = reader.read_store(move |store| search.run(store)).await?;
        for (idx, view) in page.views.iter_mut().enumerate() {
            if page.lacking_wake_event.contains(&idx) {
                let selector =
                    RunSelector { key: view.info.key.clone(), id: Some(view.info.id.clone()) };
                if let Some(found) = self.find(name, &selector).await? {
                    *view = found.view;
                }
            }
        }
        self.add_activity(group, &mut page.views).await?;
        let runs = page.views.into_iter().map(|view| view.info);
        let listed = RunPage {
            runs: runs.filter(|run| filter.has_status(&run.status)).collect(),
            counts: run_counts(totals),
            workflows: service.workflows.iter().map(workflow_info).collect(),
            is_partial,
            now_ms,
            cell: self.admin.cells().number_if_cell(),
            cursor: None,
        };
        Ok((listed, page.next))
    }

    /// A run with its timeline.
    ///
    /// # Errors
    /// If the service or the run does not exist, or a read fails.
    pub async fn show(
        self,
        name: &GroupName,
        selector: RunSelector,
    ) -> Result<RunDetail, StateError> {
        let here = self.show_here(name, &selector).await;
        let rpc = ShowRun { group: name.clone(), selector };
        self.admin.cells().or_call_owner(here, CellCall::repeatable, &rpc).await
    }

    pub(crate) async fn show_here(
        self,
        name: &GroupName,
        selector: &RunSelector,
    ) -> Result<RunDetail, StateError> {
        let service = self.service(name).await?;
        let group = service.group.id;
        let Found { view, run, .. } =
            self.find(name, selector).await?.ok_or_else(|| no_run(name, selector))?;
        let mut views = [view];
        self.add_activity(group, &mut views).await?;
        let [RunView { info, activation, .. }] = views;
        let workflow = service.workflows.iter().find(|it| it.start.kind() == info.workflow);
        let mut detail = RunDetail {
            token: token(&info.id),
            receives: workflow.map(|it| workflow_info(it).receives).unwrap_or_default(),
            now_ms: self.admin.node.wall_ms(),
            run: info,
            ..RunDetail::default()
        };
        let mut signal = None;
        if let Some(event) = activation {
            let payload = self.add_activation(group, &event, &mut detail).await?;
            match event.role {
                Role::Start if event.id == detail.run.id => detail.input = payload,
                Role::Start | Role::Other { .. } => signal = payload,
                Role::Timer(_) | Role::Answers => {}
            }
        }
        let key = checked_key(&selector.key)?;
        let read = move |store: &Store| {
            timeline::add_stored(KeyStore { store, group, key: &key }, run, signal, &mut detail)?;
            Ok(detail)
        };
        Ok(self.admin.reader.read_store(read).await?)
    }

    /// Retries the event that holds up a run, or redrives it if it is a dead letter.
    ///
    /// # Errors
    /// If the service or the run does not exist, or a read or the command fails.
    pub async fn resume(
        self,
        name: &GroupName,
        selector: RunSelector,
        audit: Option<AuditRecord>,
    ) -> Result<ResumedRunInfo, StateError> {
        let here = self.resume_here(name, &selector).await;
        let rpc = ResumeRun { group: name.clone(), selector, audit };
        self.admin.cells().or_call_owner(here, CellCall::once, &rpc).await
    }

    pub(crate) async fn resume_here(
        self,
        name: &GroupName,
        selector: &RunSelector,
    ) -> Result<ResumedRunInfo, StateError> {
        let Found { view, .. } =
            self.find(name, selector).await?.ok_or_else(|| no_run(name, selector))?;
        let resumed = match &view.blocker {
            Some(event) => self.deliver_again(name, event).await? > 0,
            None => false,
        };
        Ok(ResumedRunInfo { id: view.info.id, resumed, status: view.info.status })
    }

    async fn deliver_again(self, name: &GroupName, event: &Unhandled) -> Result<u32, FindError> {
        match event.stage {
            Stage::Deliverable | Stage::Unserved => Ok(0),
            Stage::Retrying(_) | Stage::Paused => {
                let group = self.admin.groups().find(name).await?.id;
                match self
                    .admin
                    .node
                    .run(Command::RetryNow { group, events: vec![event.at] })
                    .await?
                {
                    CommandReply::Retried(n_events) => Ok(n_events),
                    _ => Err(CommandError::Unknown.into()),
                }
            }
            Stage::Dead => {
                let topic = TopicName::new(&event.topic).map_err(unreadable)?;
                let selection = DeadLetterSelection::These(vec![(topic, event.at.offset.into())]);
                self.admin.dead_letters().redrive(name, selection).await
            }
        }
    }

    /// The status of the run that a handled event has started. `None` unless this cell has such a run.
    pub(crate) async fn started_by(
        self,
        group: GroupId,
        stored: &StoredEvent,
    ) -> Option<RunStatus> {
        let query = move |state: &StateMachine| {
            Some(WorkflowService::new(state, state.group_by_id(group)?))
        };
        let service = self.admin.node.read_state(query).await.ok()??;
        if !service.is_start(stored.topic, &stored.event) {
            return None;
        }
        let key = Bytes::copy_from_slice(stored.event.key());
        let found = self.read(&service, key, Some(stored.event.id().to_owned())).await.ok()??;
        Some(found.view.info.status)
    }

    async fn service(self, name: &GroupName) -> Result<Arc<WorkflowService>, FindError> {
        let group = self.admin.groups().find(name).await?;
        Ok(self.admin.node.read_state(|state| WorkflowService::new(state, group)).await?)
    }

    async fn find(
        self,
        name: &GroupName,
        selector: &RunSelector,
    ) -> Result<Option<Found>, StateError> {
        let key = checked_key(&selector.key)?;
        let service = self.service(name).await?;
        let mut found = self.read(&service, key.clone(), selector.id.clone()).await?;
        if let Some(first) = found.take_if(|it| it.lacks_wake_event) {
            // The timer may have fired during the read, so only a second read of the same wait proves a loss.
            let position =
                |it: &Found| it.run.as_ref().map(|run| (run.generation, run.wait.clone()));
            found = self
                .read(&self.service(name).await?, key, Some(first.view.info.id.clone()))
                .await?;
            if let Some(second) = &mut found
                && second.lacks_wake_event
                && position(second) == position(&first)
            {
                second.view.info.status = RunStatus::Paused;
                second.view.info.error = Some(LOST_TIMER.to_owned());
            }
        }
        // After the read, because a partition that leaves takes its runs along.
        self.admin.keyed_states().check_owner(service.group.id, &selector.key).await?;
        Ok(found)
    }

    async fn read(
        self,
        service: &Arc<WorkflowService>,
        key: Bytes,
        id: Option<String>,
    ) -> Result<Option<Found>, ReadError> {
        let group = service.group.id;
        let backlog = self
            .admin
            .node
            .run_backlogs()
            .of_key(service, &key, id.as_deref(), KEY_EVENTS_MAX)
            .await?;
        let read = move |store: &Store| {
            let store = KeyStore { store, group, key: &key };
            let events = backlog.of_key(&key);
            let id = if id.is_some() { id } else { default_id(store, events)? };
            let Some(id) = id else { return Ok(None) };
            let runs = store.runs(Some(&id))?;
            let Some(view) = (KeyView { runs: &runs, events }).find(&id) else { return Ok(None) };
            let lacks_wake_event = runs.open.as_ref().is_some_and(|open| open.id == id)
                && view.activation.is_none()
                && !backlog.is_partial()
                && events.len() < KEY_EVENTS_MAX
                && store.has_wake_timer_fired(&runs)?;
            Ok(Some(Found { view, run: runs.with_id(&id).cloned(), lacks_wake_event }))
        };
        self.admin.reader.read_store(read).await
    }

    /// Adds what only the leader knows: where each run's event is running, or why it is not.
    async fn add_activity(self, group: GroupId, views: &mut [RunView]) -> Result<(), FindError> {
        let Admin { node, .. } = self.admin;
        let unsettled: Vec<_> = views
            .iter()
            .filter_map(|view| view.blocker.as_ref().filter(|it| it.stage != Stage::Dead))
            .map(|it| UnsettledEvent { event: it.at, key_hash: key_hash(&it.key, &it.id) })
            .collect();
        if unsettled.is_empty() {
            return Ok(());
        }
        let mut running = self.admin.work().running_attempts(group, None).await?;
        let waits = self.admin.work().waits(group, unsettled).await?;
        for view in views {
            let (Some(blocker), Some(event)) = (&view.blocker, &mut view.info.event) else {
                continue;
            };
            if let Some(attempt) = running.remove(&blocker.at) {
                event.instance = Some(attempt.instance);
                event.progress = attempt.progress;
                event.step = attempt.step;
                continue;
            }
            event.waits_for = waits.get(&blocker.at).cloned();
            if let Stage::Retrying(at_ms) = blocker.stage {
                event.retry_at_ms =
                    Some(node.wall_ms().saturating_add(at_ms.saturating_sub(node.cluster_ms())));
            }
        }
        Ok(())
    }

    /// Adds the steps that a run has recorded since its last wait, and returns the event's payload.
    async fn add_activation(
        self,
        group: GroupId,
        event: &Unhandled,
        detail: &mut RunDetail,
    ) -> Result<Option<Box<RawValue>>, FindError> {
        let at @ TopicOffset { topic, offset } = event.at;
        let (journal, records) = if event.stage == Stage::Dead {
            let key = DeadLetterKey { topic, position: offset.into(), offset };
            let Some(row) = self.admin.dead_letters().read_row(group, key).await? else {
                return Ok(None);
            };
            (row.journal.map(|it| *it), Some(row.records))
        } else {
            let query = move |state: &StateMachine| {
                let redriven = state.dead_letters().redriven(group, topic, offset);
                (state.steps().journal(group, at).cloned(), redriven.cloned())
            };
            self.admin.node.read_state(query).await?
        };
        let stored = match records {
            Some(records) => only_event(records),
            None => self.admin.reader.event_at(topic, offset).await?,
        };
        let mut recorded = Vec::new();
        if let Some(journal) = journal {
            recorded =
                steps::with_results(self.admin, group, topic, journal, timeline::VALUE_BYTES_MAX)
                    .await?;
        }
        let running = self.admin.work().running_attempts(group, Some(at)).await?.remove(&at);
        timeline::add_live_steps(recorded, running, detail);
        Ok(stored.and_then(|stored| timeline::payload_json(stored.payload())))
    }
}

/// The ID of a key's open run, or of its next one, or of the one that finished last.
fn default_id(store: KeyStore<'_>, events: &[Unhandled]) -> Result<Option<String>, ReadError> {
    if let Some(open) = store.runs(None)?.open {
        return Ok(Some(open.id));
    }
    let start = events.iter().find(|event| event.role == Role::Start);
    let mut finished = None;
    if start.is_none_or(|start| start.stage == Stage::Dead) {
        finished = last_finished(store)?;
    }
    Ok(finished.map(|run| run.id).or_else(|| start.map(|start| start.id.clone())))
}

/// Runs are kept for different times, so the one that finished last need not expire last.
fn last_finished(key: KeyStore<'_>) -> Result<Option<Run>, ReadError> {
    let KeyStore { store, group, .. } = key;
    let range = keys_of_map(key.key, EXPIRY_MAP);
    let read =
        store.scan_with_row(group, key.key, &range, Direction::Backward, EXPIRIES_MAX, usize::MAX);
    let times = |run: &Run| (run.finished_ms, run.started_ms);
    let mut last: Option<Run> = None;
    for (name, _) in read.map_err(unreadable)?.value.entries.rows {
        if let Some(run_token) = String::from_utf8_lossy(&name).rsplit('/').nth(1)
            && let Some(run) = key.run(run_token)?
            && last.as_ref().is_none_or(|last| times(last) < times(&run))
        {
            last = Some(run);
        }
    }
    Ok(last)
}

fn workflow_info(DeclaredWorkflow { start, receives }: &DeclaredWorkflow) -> WorkflowInfo {
    let signals = receives
        .iter()
        .map(|it| SignalTypeInfo { topic: it.topic.to_string(), kind: it.kind().to_owned() });
    WorkflowInfo {
        workflow: start.kind().to_owned(),
        topic: start.topic.to_string(),
        receives: signals.collect(),
    }
}

fn no_run(service: &GroupName, RunSelector { key, id }: &RunSelector) -> FindError {
    let run = id.as_ref().map_or_else(|| "a run".to_owned(), |id| format!("run {id:?}"));
    FindError::NotFound { what: format!("{run} for key {key:?} in service {service}") }
}
