//! The supervision trees of this process, as clients and other nodes get them.

use std::cmp::Reverse;
use std::time::Duration;

use tidings_api::{
    ChildInfo, RestartPolicy, RestartStrategy, RunningInfo, SupervisorInfo, SupervisorState,
    WorkersState,
};
use tidings_core::supervision::{Restart, Strategy};
use tidings_types::limits::HANDLER_BLOCKED_AFTER;
use tidings_types::name::GroupName;
use tidings_types::seam::millis;

use crate::process::ProcessHandle;
use crate::status::registry::{ChildState, ChildStatus, ServiceStatus};
use crate::status::summary::SUMMARY_CHILDREN_MAX;

/// Workers that a tree lists. The dashboard asks for the trees again and again.
const LISTED_WORKERS_MAX: usize = 64;

impl ProcessHandle {
    /// The trees of all services of this process.
    pub fn service_trees(&self) -> Vec<SupervisorInfo> {
        let services = self.registry().all();
        services.iter().map(|(group, service)| self.service_info(group, service)).collect()
    }

    /// The tree of the service with this name or group; `None` if it does not run in this process.
    pub fn service_tree(&self, name: &GroupName) -> Option<SupervisorInfo> {
        let group = self.registry().find(name, self.id())?;
        let service = self.registry().read(|services| services.get(&group).cloned())?;
        Some(self.service_info(&group, &service))
    }

    fn service_info(&self, group: &GroupName, service: &ServiceStatus) -> SupervisorInfo {
        let now = self.now();
        let n_children = service.children.len();
        let n_workers = service.n_workers as usize;
        let (tasks, workers) = service.children.split_at(n_children.saturating_sub(n_workers));
        let listed = tasks.iter().chain(notable_workers(workers, now));
        let children: Vec<_> = listed.map(|child| self.child_info(child, now)).collect();
        SupervisorInfo {
            service: group.to_string(),
            node: self.id().to_string(),
            state: WorkersState::from(&SupervisorState::from(service.state)),
            since_ms: millis(now.saturating_sub(service.since)),
            workers: service.n_workers,
            reason: service.reason.clone(),
            strategy: restart_strategy(service.strategy),
            restarts: service.n_restarts,
            busy: workers.iter().filter_map(running_since).count() as u32,
            omitted: (n_children - children.len()) as u32,
            children,
        }
    }

    /// The children that an instance reports: all but the workers that have never crashed.
    pub(super) fn reported_children(&self, service: &ServiceStatus) -> Vec<ChildInfo> {
        if !self.id().is_instance() {
            return Vec::new();
        }
        let now = self.now();
        let is_plain_worker =
            |child: &ChildStatus| child.inbox.is_some() && child.last_reason.is_none();
        let notable = service.children.iter().filter(|child| !is_plain_worker(child));
        let without_event = |child| ChildInfo { running: None, ..self.child_info(child, now) };
        notable.take(SUMMARY_CHILDREN_MAX).map(without_event).collect()
    }

    fn child_info(&self, child: &ChildStatus, now: Duration) -> ChildInfo {
        let is_alive = matches!(child.state, ChildState::Running | ChildState::Stopping);
        let inbox = child.inbox.as_ref().filter(|_| is_alive);
        let running =
            inbox.and_then(|inbox| inbox.with_batches(|batches| batches.running().cloned()));
        ChildInfo {
            name: child.name.clone(),
            restart: match child.restart {
                Restart::Permanent => RestartPolicy::Permanent,
                Restart::Transient => RestartPolicy::Transient,
                Restart::Temporary => RestartPolicy::Temporary,
            },
            state: child.state.into(),
            since_ms: millis(now.saturating_sub(child.since)),
            restarts: child.n_restarts,
            last_reason: child.last_reason.clone(),
            in_flight: inbox
                .map_or(0, |inbox| inbox.with_batches(|batches| batches.n_held()) as u64),
            running: running.map(|running| {
                let position = running.delivery.position();
                RunningInfo {
                    topic: self.catalog().topic_text(running.delivery.topic),
                    partition: position.partition,
                    offset: position.offset.get(),
                    id: running.delivery.event.id().to_owned(),
                    kind: running.delivery.event.kind().to_owned(),
                    attempt: running.delivery.attempt,
                    running_ms: millis(now.saturating_sub(running.since)),
                }
            }),
            blocked_ms: inbox.and_then(|inbox| inbox.blocked_for(now)).map(millis),
        }
    }
}

pub(super) const fn restart_strategy(strategy: Strategy) -> RestartStrategy {
    match strategy {
        Strategy::OneForOne => RestartStrategy::OneForOne,
        Strategy::OneForAll => RestartStrategy::OneForAll,
        Strategy::RestForOne => RestartStrategy::RestForOne,
    }
}

/// The workers that an operator most likely looks for, in start order.
fn notable_workers(workers: &[ChildStatus], now: Duration) -> Vec<&ChildStatus> {
    let mut ranked: Vec<_> = workers.iter().enumerate().collect();
    ranked.sort_by_cached_key(|(_, worker)| {
        let blocked = worker.inbox.as_ref().and_then(|inbox| inbox.blocked_for(now));
        let is_blocked = blocked.is_some_and(|blocked| blocked >= HANDLER_BLOCKED_AFTER);
        let is_down = worker.state != ChildState::Running;
        let running_for = running_since(worker).map(|since| now.saturating_sub(since));
        Reverse((is_blocked, is_down, worker.last_reason.is_some(), running_for))
    });
    ranked.truncate(LISTED_WORKERS_MAX);
    ranked.sort_unstable_by_key(|&(idx, _)| idx);
    ranked.into_iter().map(|(_, worker)| worker).collect()
}

/// When the event that a worker handles has started.
fn running_since(worker: &ChildStatus) -> Option<Duration> {
    worker.inbox.as_ref()?.with_batches(|batches| batches.running().map(|running| running.since))
}
