//! Tells a long job from a backlog, so that a job which makes progress raises no problem.
//!
//! The oldest unsettled event of a group with a long job is that job, and its age says nothing about the events that
//! wait. So their age is measured apart.

use std::collections::BTreeSet;

use tidings_state_machine::{GroupView, StateMachine};
use tidings_types::offset::TopicOffset;

use crate::groups::Groups;
use crate::view::ClusterView;

/// The run time from which a call is a long job.
const LONG_JOB_MS: u64 = 5_000;
/// The time without new progress or a new step after which a job no longer counts as working.
const QUIET_MAX_MS: u64 = 300_000;

impl Groups<'_> {
    /// The value of [`ServiceInfo::oldest_waiting_ms`](tidings_api::ServiceInfo::oldest_waiting_ms).
    pub(super) async fn oldest_waiting_ms(
        self,
        group: &GroupView,
        view: &ClusterView,
    ) -> Option<u64> {
        let jobs = self.working_jobs(group, view).await?;
        let now_ms = self.node.wall_ms();
        let mut oldest_ms = now_ms;
        for event in view.first_waiting(group.name.as_str()) {
            if !jobs.contains(event)
                && let Ok(Some(stored_ms)) =
                    self.reader.stored_ms_at(event.topic, event.offset).await
            {
                oldest_ms = oldest_ms.min(stored_ms);
            }
        }
        Some(now_ms - oldest_ms)
    }

    /// The long jobs of a group that report progress or record steps; `None` if it has none.
    async fn working_jobs(
        self,
        group: &GroupView,
        view: &ClusterView,
    ) -> Option<BTreeSet<TopicOffset>> {
        let now_ms = self.node.wall_ms();
        let mut jobs = Vec::new();
        for (_, call) in view.calls(group.name.as_str()) {
            if now_ms.saturating_sub(call.since_ms) >= LONG_JOB_MS {
                jobs.push((call.event, call.active_ms));
            }
        }
        if jobs.is_empty() {
            return None;
        }
        let id = group.id;
        let query = move |state: &StateMachine| {
            let working = jobs.into_iter().filter(|&(event, active_ms)| {
                let last_step = state.steps().of_event(id, event).last();
                let step_ms = last_step.map(|it| it.started_ms.saturating_add(it.duration_ms));
                active_ms.max(step_ms).is_some_and(|ms| now_ms.saturating_sub(ms) < QUIET_MAX_MS)
            });
            working.map(|(event, _)| event).collect::<BTreeSet<_>>()
        };
        self.node.read_state(query).await.ok().filter(|jobs| !jobs.is_empty())
    }
}
