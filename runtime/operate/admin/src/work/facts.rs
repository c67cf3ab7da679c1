//! The facts about single events that the list of work and the delivery history share.
//!
//! The leader knows which member has an event, and the member knows when the handler started and how far it has come.
//! A member's word counts only for the events that the leader has given to it.

use std::collections::BTreeMap;

use tidings_actors::error::CallError;
use tidings_actors::status::summary::CallSummary;
use tidings_api::{EventRef, ProgressInfo, StepInfo, WaitInfo, WaitReason};
use tidings_node::error::ReadError;
use tidings_node::handle::reports::Scope;
use tidings_node_core::work::{EventWait, InFlightEvent, UnsettledEvent, WaitCause};
use tidings_types::id::GroupId;
use tidings_types::offset::TopicOffset;
use tidings_types::step::Step;

use crate::error::FindError;
use crate::view::backlog::wait_info;
use crate::work::handle::Work;

/// An attempt whose handler runs.
#[derive(Clone, Debug)]
pub(crate) struct RunningAttempt {
    /// The name of the instance or the node.
    pub(crate) instance: String,
    pub(crate) attempt: u32,
    /// The wall time of its start.
    pub(crate) since_ms: u64,
    pub(crate) progress: Option<ProgressInfo>,
    pub(crate) step: Option<String>,
    pub(crate) step_started_ms: Option<u64>,
}

impl Work<'_> {
    /// The running attempts of a group, or only that of one event. There are none unless this node leads.
    pub(crate) async fn running_attempts(
        self,
        group: GroupId,
        only: Option<TopicOffset>,
    ) -> Result<BTreeMap<TopicOffset, RunningAttempt>, CallError> {
        let mut in_flight = self.reports.in_flight(group).await?;
        in_flight.retain(|it| only.is_none_or(|only| it.event == only));
        if in_flight.is_empty() {
            return Ok(BTreeMap::new());
        }
        let name = self.reports.group_text(group);
        let view =
            Box::pin(self.admin.cluster().view_of(Scope::Groups([name.clone()].into()))).await?;
        let calls: BTreeMap<(&str, TopicOffset), &CallSummary> =
            view.calls(&name).map(|(member, call)| ((member, call.event), call)).collect();
        let wall_ms = self.node.wall_ms();
        let cluster_ms = self.node.cluster_ms();
        let mut running = BTreeMap::new();
        for InFlightEvent { event, member, attempt, since_ms, is_running } in in_flight {
            let instance = member.to_string();
            let call = calls.get(&(instance.as_str(), event)).copied().cloned();
            let found = match call {
                Some(CallSummary {
                    attempt, since_ms, progress, step, step_started_ms, ..
                }) => {
                    RunningAttempt { instance, attempt, since_ms, progress, step, step_started_ms }
                }
                None if is_running => {
                    let since_ms = wall_ms.saturating_sub(cluster_ms.saturating_sub(since_ms));
                    RunningAttempt {
                        instance,
                        attempt,
                        since_ms,
                        progress: None,
                        step: None,
                        step_started_ms: None,
                    }
                }
                None => continue,
            };
            running.insert(event, found);
        }
        Ok(running)
    }

    /// Why these unsettled events of a group do not run. It is empty unless this node leads.
    pub(crate) async fn waits(
        self,
        group: GroupId,
        events: Vec<UnsettledEvent>,
    ) -> Result<BTreeMap<TopicOffset, WaitInfo>, FindError> {
        let mut waits = BTreeMap::new();
        for (event, wait) in self.reports.waits(group, events).await? {
            let info = match wait {
                EventWait::Own(cause) => cause_info(&cause),
                EventWait::BehindRunning(first) => self.behind(group, first, None).await?,
                EventWait::BehindWaiting { first, cause } => {
                    self.behind(group, first, Some(cause_info(&cause))).await?
                }
            };
            waits.insert(event, info);
        }
        Ok(waits)
    }

    async fn behind(
        self,
        group: GroupId,
        first: TopicOffset,
        wait: Option<WaitInfo>,
    ) -> Result<WaitInfo, ReadError> {
        let found = self.reader.identify(group, first.topic, first.offset).await?;
        let Some((position, _)) = found else {
            return Ok(WaitInfo::new(WaitReason::EarlierEvent, None));
        };
        let topic = self.reader.topic_text(first.topic);
        let first = EventRef::new(&topic, position.partition, position.offset.get());
        Ok(WaitInfo {
            text: format!(
                "{first}, an earlier event of its key, which {}",
                wait.map_or_else(|| "is running".to_owned(), |it| format!("waits for {}", it.text))
            ),
            topic: Some(topic),
            partition: Some(first.partition).filter(|&partition| partition > 0),
            offset: Some(first.offset),
            ..WaitInfo::new(WaitReason::EarlierEvent, None)
        })
    }
}

fn cause_info(cause: &WaitCause) -> WaitInfo {
    let reason = match cause {
        WaitCause::Backlog(reason) => return wait_info(reason),
        WaitCause::Paused => WaitReason::Paused,
        WaitCause::NoMember => WaitReason::NoInstance,
        WaitCause::PublishRate => WaitReason::PublishRate,
        WaitCause::ReadingLimit => WaitReason::ReadingLimit,
        WaitCause::Commit => WaitReason::Commit,
        WaitCause::Claim => WaitReason::Claim,
    };
    WaitInfo::new(reason, None)
}

/// The name and the times of a step.
pub(crate) fn step_times(step: &Step) -> StepInfo {
    StepInfo::without_result(step)
}
