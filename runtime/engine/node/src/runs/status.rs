//! Derives a run's status from its stored record and its key's unhandled events.

use tidings_api::{OperationKind, RunEventInfo, RunInfo, RunStatus, RunWaitInfo};
use tidings_types::workflow::{
    CANCEL_TIMER_PREFIX, DIVERGED_PREFIX, Operation, Restart, Run, RunState,
    TERMINATE_TIMER_PREFIX, WAKE_TIMER, Wait, token,
};

use crate::runs::backlog::{Role, Stage, Unhandled};
use crate::runs::stored::KeyRuns;

/// A run, with the events behind its status.
#[derive(Debug)]
pub struct RunView {
    pub info: RunInfo,
    /// The event that starts or wakes it, and records its newest steps.
    pub activation: Option<Unhandled>,
    /// That event, or a failing event ahead of it.
    pub blocker: Option<Unhandled>,
}

/// Everything that is known about one key.
#[derive(Clone, Copy)]
pub struct KeyView<'a> {
    pub runs: &'a KeyRuns,
    /// In delivery order, with dead letters last.
    pub events: &'a [Unhandled],
}

impl<'a> KeyView<'a> {
    /// The run with this ID, for which `runs` must have been read.
    pub fn find(self, id: &str) -> Option<RunView> {
        match self.runs.with_id(id) {
            Some(run) => Some(self.stored(run)),
            None => match self.starts().find(|it| it.id == id) {
                Some(start) => Some(self.unstored(start)),
                None => self.restarting(id),
            },
        }
    }

    pub fn starts(self) -> impl Iterator<Item = &'a Unhandled> {
        let is_signal =
            |event| self.runs.open.as_ref().is_some_and(|open| is_awaited_signal(event, open));
        self.events.iter().filter(move |event| event.role == Role::Start && !is_signal(event))
    }

    /// Describes one of the key's stored runs.
    pub fn stored(self, run: &Run) -> RunView {
        let info = RunInfo {
            key: String::from_utf8_lossy(&self.runs.key).into_owned(),
            id: run.id.clone(),
            workflow: run.workflow.clone(),
            topic: run.topic.clone(),
            status: match run.state {
                RunState::Queued => RunStatus::Queued,
                RunState::Open if run.wait.is_some() => RunStatus::Waiting,
                RunState::Open => RunStatus::Running,
                RunState::Completed => RunStatus::Completed,
                RunState::Failed => RunStatus::Failed,
                RunState::Cancelled => RunStatus::Cancelled,
            },
            started_ms: run.started_ms,
            since_ms: run.finished_ms.or(run.dequeued_ms).unwrap_or(run.started_ms),
            finished_ms: run.finished_ms,
            error: run.error.clone(),
            ..RunInfo::default()
        };
        let mut view = RunView { info, activation: None, blocker: None };
        if view.info.status.is_finished() {
            return view;
        }
        if run.state == RunState::Queued {
            view.info.behind = self.runs.open.as_ref().map(|open| open.id.clone());
        } else if let Some(event) = self.events.iter().find(|event| self.wakes(event, run)) {
            view.info.status = RunStatus::Running;
            self.activate(&mut view, event);
        } else if let Some(since_ms) = run.awaited().map(|wait| wait.started_ms).max() {
            view.info.since_ms = since_ms;
            view.info.wait = run.wait.as_ref().map(wait_info);
            view.info.other_waits = run.other_waits.iter().map(wait_info).collect();
        }
        if run.cancellation.is_some() || self.has_cancel_timer(&run.id, run.parent.as_deref()) {
            view.mark_cancelling();
        }
        view
    }

    /// Describes a run that exists only as its start event.
    fn unstored(self, start: &Unhandled) -> RunView {
        let is_next = self.events.first().is_some_and(|first| first.at == start.at);
        let has_begun = self.runs.open.is_none() && is_next && start.stage == Stage::Deliverable;
        let info = RunInfo {
            key: String::from_utf8_lossy(&start.key).into_owned(),
            id: start.id.clone(),
            workflow: start.kind.clone(),
            topic: start.topic.clone(),
            status: if has_begun || start.has_steps {
                RunStatus::Running
            } else {
                RunStatus::Queued
            },
            started_ms: start.since_ms,
            since_ms: start.since_ms,
            ..RunInfo::default()
        };
        let mut view = RunView { info, activation: Some(start.clone()), blocker: None };
        view.block_by(start);
        if start.stage == Stage::Dead {
            view.info.status = RunStatus::Failed;
            view.info.finished_ms = Some(start.since_ms);
        } else if view.info.status == RunStatus::Queued {
            view.info.behind = self.runs.open.as_ref().map(|open| open.id.clone());
        }
        if self.has_cancel_timer(&start.id, start.parent.as_deref()) {
            view.mark_cancelling();
        }
        view
    }

    /// Describes a run that exists only as the timer of its restart.
    fn restarting(self, id: &str) -> Option<RunView> {
        let mut restarts = self.runs.timers.iter().filter_map(|it| Restart::of_timer(&it.name));
        let Restart { at_ms, .. } = restarts.find(|restart| restart.starts(id))?;
        let info = RunInfo {
            key: String::from_utf8_lossy(&self.runs.key).into_owned(),
            id: id.to_owned(),
            status: RunStatus::Queued,
            started_ms: at_ms,
            since_ms: at_ms,
            ..RunInfo::default()
        };
        Some(RunView { info, activation: None, blocker: None })
    }

    fn activate(self, view: &mut RunView, event: &Unhandled) {
        let is_failing = |it: &&Unhandled| matches!(it.stage, Stage::Retrying(_) | Stage::Paused);
        let failing = self.events.iter().find(is_failing).filter(|_| event.stage != Stage::Dead);
        view.info.since_ms = event.since_ms;
        view.activation = Some(event.clone());
        view.block_by(failing.unwrap_or(event));
    }

    /// Whether handling this event calls the open run's function.
    fn wakes(self, event: &Unhandled, run: &Run) -> bool {
        match &event.role {
            Role::Start => is_awaited_signal(event, run),
            Role::Timer(timer) => {
                self.runs.timers.iter().any(|it| it.is_same_as(timer))
                    && (timer.name == WAKE_TIMER
                        || cancels(&timer.name, &run.id, run.parent.as_deref()))
            }
            Role::Answers => waits_for(event, run).any(|it| it.kind == Operation::Ask),
            Role::Other { run_token } => {
                is_awaited_signal(event, run)
                    && run_token.as_ref().is_none_or(|it| *it == token(&run.id))
            }
        }
    }

    fn has_cancel_timer(self, id: &str, parent: Option<&str>) -> bool {
        self.runs.timers.iter().any(|timer| cancels(&timer.name, id, parent))
    }
}

impl RunView {
    fn block_by(&mut self, event: &Unhandled) {
        self.info.error = Some(event.error.clone()).filter(|error| !error.is_empty());
        match event.stage {
            Stage::Deliverable | Stage::Unserved => {}
            Stage::Retrying(_) if event.error.starts_with(DIVERGED_PREFIX) => {
                self.info.status = RunStatus::Paused;
            }
            Stage::Retrying(_) => self.info.status = RunStatus::Retrying,
            Stage::Paused => self.info.status = RunStatus::Paused,
            Stage::Dead => {
                let Unhandled { topic, at, error, .. } = event;
                self.info.status = RunStatus::Paused;
                self.info.error =
                    Some(format!("its event {topic}@{} is a dead letter: {error}", at.offset));
            }
        }
        self.info.event = Some(RunEventInfo {
            topic: event.topic.clone(),
            offset: event.at.offset.get(),
            kind: event.kind.clone(),
            is_dead: event.stage == Stage::Dead,
            failed_attempts: event.n_failed_attempts,
            step: event.step.clone(),
            ..RunEventInfo::default()
        });
        self.blocker = Some(event.clone());
    }

    /// A failing compensation stays retrying or paused, because it may need an operator.
    fn mark_cancelling(&mut self) {
        if matches!(self.info.status, RunStatus::Queued | RunStatus::Running | RunStatus::Waiting) {
            self.info.status = RunStatus::Cancelling;
        }
    }
}

pub const fn operation_kind(operation: Operation) -> OperationKind {
    match operation {
        Operation::Step => OperationKind::Step,
        Operation::Once => OperationKind::Once,
        Operation::Sleep => OperationKind::Sleep,
        Operation::Receive => OperationKind::Receive,
        Operation::Ask => OperationKind::Ask,
        Operation::Select => OperationKind::Select,
    }
}

/// The run's waits that an event can end. An older dead letter belongs to a wait that is over.
fn waits_for<'a>(event: &'a Unhandled, run: &'a Run) -> impl Iterator<Item = &'a Wait> {
    run.awaited().filter(|it| event.stage != Stage::Dead || event.since_ms >= it.started_ms)
}

fn is_awaited_signal(event: &Unhandled, run: &Run) -> bool {
    let receives = |it: &Wait| it.kind == Operation::Receive && it.types.contains(&event.kind);
    (event.role != Role::Start || event.id != run.id) && waits_for(event, run).any(receives)
}

fn wait_info(wait: &Wait) -> RunWaitInfo {
    RunWaitInfo {
        name: wait.name.clone(),
        kind: operation_kind(wait.kind),
        started_ms: wait.started_ms,
        until_ms: wait.until_ms,
        types: wait.types.clone(),
        service: wait.service.clone(),
    }
}

fn cancels(timer: &str, id: &str, parent: Option<&str>) -> bool {
    let target = timer
        .strip_prefix(CANCEL_TIMER_PREFIX)
        .or_else(|| timer.strip_prefix(TERMINATE_TIMER_PREFIX));
    target.is_some_and(|target| Some(target) == parent || target == token(id))
}
