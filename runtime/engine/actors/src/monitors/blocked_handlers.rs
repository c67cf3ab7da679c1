//! Detects handlers that block their thread.
//!
//! The check runs on the core's threads, so blocked handlers cannot stop it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidings_api::{BlockedHandlerInfo, time_text};
use tidings_types::id::GroupId;
use tidings_types::layout::command::PoisonEvent;
use tidings_types::limits::HANDLER_BLOCKED_AFTER;
use tidings_types::name::GroupName;
use tidings_types::seam::millis;
use tracing::warn;

use crate::delivery::worker_inbox::WorkerInbox;
use crate::process::ProcessHandle;
use crate::service::policy::PolicyLookup;
use crate::status::blockage::{Blockage, BlockedWorkers};
use crate::status::registry::ServiceStatus;
use crate::telemetry::metrics::ServiceLabel;
use crate::time::beat;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks all workers of this process once a second.
pub(crate) struct BlockedHandlerMonitor {
    process: ProcessHandle,
    /// The policies, which give the timeouts of handlers.
    policies: BTreeMap<GroupName, PolicyLookup>,
    /// The workers that were reported already, with the time since when they are blocked.
    reported: BTreeMap<(GroupName, String), Duration>,
}

/// A worker whose handler is being polled.
struct Poll {
    group: GroupName,
    group_id: Option<GroupId>,
    worker: String,
    /// Workers of its service.
    n_workers: u32,
    inbox: Arc<WorkerInbox>,
    duration: Duration,
}

impl BlockedHandlerMonitor {
    pub(crate) const fn new(
        process: ProcessHandle,
        policies: BTreeMap<GroupName, PolicyLookup>,
    ) -> Self {
        Self { process, policies, reported: BTreeMap::new() }
    }

    /// Checks the workers until the process stops. Each blocked handler is reported once.
    pub(crate) async fn run(mut self) {
        let mut probe = None;
        let mut unanswered = Duration::ZERO;
        while self.process.is_running() {
            // The monitor counts checks instead of reading the clock, because a process that was
            // suspended has no blocked handlers.
            if probe.as_ref().is_none_or(tokio::task::JoinHandle::is_finished) {
                probe = Some(self.process.services_runtime().spawn(async {}));
                unanswered = Duration::ZERO;
            } else {
                unanswered += POLL_INTERVAL;
            }
            let blockage = self.check(unanswered);
            self.process.condition().set_blockage(blockage);
            beat::wait(self.process.now(), POLL_INTERVAL).await;
        }
    }

    /// Finds the blocked handlers. `unanswered` is the time for which a task has waited for a thread of the services.
    fn check(&mut self, unanswered: Duration) -> Blockage {
        let process = &self.process;
        let now = process.now();
        let mut polls = process.registry().read(|services| polls(services, now));
        // Threads that start handlers are busy, and not blocked.
        let silent = polls.iter().map(|poll| poll.duration).fold(unanswered, Duration::min);
        polls.retain(|poll| poll.duration >= HANDLER_BLOCKED_AFTER);
        polls.sort_by_key(|poll| std::cmp::Reverse(poll.duration));
        let mut groups = BTreeMap::new();
        let earlier = std::mem::take(&mut self.reported);
        for Poll { group, group_id, worker, n_workers, inbox, duration } in polls {
            let running = inbox.with_batches(|batches| batches.running().cloned());
            let id = (group.clone(), worker.clone());
            let since = now.saturating_sub(duration);
            if earlier.get(&id) != Some(&since) {
                warn!(
                    service = group.as_str(),
                    child = worker,
                    event_id = running.as_ref().map(|running| running.delivery.event.id()),
                    blocked_s = duration.as_secs(),
                    "handler blocks its thread: use async calls or cx.blocking"
                );
                let label = ServiceLabel { service: group.to_string() };
                process.metrics().handlers_blocked.get_or_create(&label).inc();
            }
            self.reported.insert(id, since);
            let Some((running, policy)) = running.zip(self.policies.get(&group)) else { continue };
            let topic = running.delivery.topic;
            let event = &running.delivery.event;
            let overdue = now
                .saturating_sub(running.since)
                .saturating_sub(policy(&process.catalog().topic_text(topic), event.kind()).timeout);
            let position = running.delivery.position();
            let workers = groups.entry(group).or_insert_with(|| BlockedWorkers {
                longest: BlockedHandlerInfo {
                    worker,
                    event: format!("{}@{position}", process.catalog().topic_text(topic)),
                    since: time_text(process.wall_ms().saturating_sub(millis(duration))),
                },
                events: Vec::new(),
                n_blocked: 0,
                are_all: false,
                is_overdue: false,
                all_overdue: Duration::MAX,
            });
            let offset = running.delivery.offset;
            let n_crashes = running.delivery.n_crashes;
            workers.events.extend(group_id.map(|group| PoisonEvent {
                group,
                topic,
                offset,
                n_crashes,
            }));
            workers.n_blocked += 1;
            workers.are_all = workers.n_blocked == n_workers;
            workers.is_overdue |= overdue >= HANDLER_BLOCKED_AFTER;
            workers.all_overdue = workers.all_overdue.min(overdue);
        }
        Blockage { silent, groups }
    }
}

fn polls(services: &BTreeMap<GroupName, ServiceStatus>, now: Duration) -> Vec<Poll> {
    let mut polls = Vec::new();
    for (group, service) in services {
        polls.extend(service.children.iter().filter_map(|child| {
            let inbox = child.inbox.as_ref()?;
            Some(Poll {
                duration: inbox.blocked_for(now)?,
                group: group.clone(),
                group_id: service.group,
                worker: child.name.clone(),
                n_workers: service.n_workers,
                inbox: Arc::clone(inbox),
            })
        }));
    }
    polls
}
