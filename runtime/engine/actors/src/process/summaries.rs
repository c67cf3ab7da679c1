//! The services of this process in short, as reports and other processes get them.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_types::name::GroupName;
use tidings_types::seam::millis;

use crate::delivery::activity::{Activity, RunningCall};
use crate::process::ProcessHandle;
use crate::process::service_tree::restart_strategy;
use crate::status::registry::{ChildState, ServiceStatus, SupervisorState};
use crate::status::summary::{CallSummary, SUMMARY_CALLS_MAX, ServiceSummary};

/// The run time below which a call is left out of a summary, because it has ended before anybody reads of it.
const BRIEF_CALL_MS: u64 = 100;

impl ProcessHandle {
    /// The services of this process, by group.
    pub fn service_summaries(&self) -> BTreeMap<String, ServiceSummary> {
        self.selected_summaries(|services| services.iter().collect())
    }

    /// The services that `select` picks, by group.
    pub fn selected_summaries(
        &self,
        select: impl FnOnce(&BTreeMap<GroupName, ServiceStatus>) -> Vec<(&GroupName, &ServiceStatus)>,
    ) -> BTreeMap<String, ServiceSummary> {
        let blockage = self.condition().blockage();
        let now = self.now();
        let wall_ms = self.wall_ms();
        let summary = |(group, service): (&GroupName, &ServiceStatus)| {
            let (state, reason) = service.shown();
            let is_blocked = state == SupervisorState::Running && blockage.is_blocked(group);
            let summary = ServiceSummary {
                state: if is_blocked {
                    tidings_api::SupervisorState::Blocked
                } else {
                    state.into()
                },
                reason: reason.map(str::to_owned),
                since_ms: wall_ms.saturating_sub(millis(now.saturating_sub(service.since))),
                workers: service.n_workers,
                running: n_running(service),
                restarts: service.n_restarts,
                handled: service.handled.clone(),
                ignored: service.ignored.clone(),
                blocked_by: blockage.blocked_by(group),
                catching_up_ms: self
                    .read_models()
                    .behind_since(group)
                    .map(|since| millis(now.saturating_sub(since))),
                undecodable: service.decode_failures.list(),
                calls: calls(service, now, wall_ms),
                strategy: restart_strategy(service.strategy),
                children: self.reported_children(service),
            };
            (group.to_string(), summary)
        };
        self.registry().read(|services| select(services).into_iter().map(summary).collect())
    }

    /// The groups of which this process could take more events.
    pub fn served_groups(&self) -> Vec<GroupName> {
        if self.condition().is_draining() || self.condition().is_disk_outlier() {
            return Vec::new();
        }
        let blockage = self.condition().blockage();
        self.registry().read(|services| {
            let running = services.iter().filter(|(_, it)| it.state == SupervisorState::Running);
            running
                .map(|(group, _)| group)
                .filter(|it| !blockage.is_stalling(it))
                .cloned()
                .collect()
        })
    }
}

fn calls(service: &ServiceStatus, now: Duration, wall_ms: u64) -> Vec<CallSummary> {
    let wall_time = |at: Duration| wall_ms.saturating_sub(millis(now.saturating_sub(at)));
    let mut calls = Vec::new();
    for child in &service.children {
        let running = child.inbox.iter().flat_map(|inbox| inbox.running_calls());
        for RunningCall { event, attempt, since, ran_before, activity, active_at, .. } in running {
            let since_ms = wall_time(since).saturating_sub(millis(ran_before));
            if active_at.is_none() && wall_ms - since_ms < BRIEF_CALL_MS {
                continue;
            }
            let Activity { progress, step, step_started_ms } = activity;
            calls.push(CallSummary {
                event,
                worker: child.name.clone(),
                attempt,
                since_ms,
                active_ms: active_at.map(wall_time),
                progress,
                step,
                step_started_ms,
            });
        }
    }
    calls.sort_by_key(|call| call.since_ms);
    calls.truncate(SUMMARY_CALLS_MAX);
    calls
}

fn n_running(service: &ServiceStatus) -> u32 {
    if matches!(service.state, SupervisorState::Restarting | SupervisorState::Stopped) {
        return 0;
    }
    let is_running = |state| matches!(state, ChildState::Running | ChildState::Stopping);
    let workers = service.children.iter().filter(|child| child.inbox.is_some());
    workers.filter(|worker| is_running(worker.state)).count() as u32
}
