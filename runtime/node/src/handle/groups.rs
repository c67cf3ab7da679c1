//! Consumer groups: positions come from the log, workers from all nodes.

use tidings_state::{DeadLetterLimit, GroupView, StateMachine, SubscriptionView};
use tidings_types::effect::Refused;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::name::{GroupName, service_of};
use tidings_types::seam::millis;

use crate::api::{GroupInfo, HandlerMsInfo, SubscriptionInfo, time_text};
use crate::error::{CallError, CommandError, FindError};
use crate::group_table::{DeliverySummary, operator_pause};
use crate::handle::NodeHandle;
use crate::handle::views::ClusterView;

impl NodeHandle {
    /// All groups.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn groups(&self) -> Result<Vec<GroupInfo>, CallError> {
        let view = self.cluster_view().await?;
        let groups: Vec<_> = self.inspect(|core| core.state().groups().collect()).await?;
        self.group_infos(groups, &view).await
    }

    /// One group.
    ///
    /// # Errors
    /// If the group does not exist, or the node does not reply.
    pub async fn group(&self, name: &GroupName) -> Result<GroupInfo, FindError> {
        let group = self.find_group(name).await?;
        Ok(self.describe(group).await?)
    }

    pub(super) async fn describe(&self, group: GroupView) -> Result<GroupInfo, CallError> {
        let view = self.cluster_view().await?;
        Ok(self.group_infos(vec![group], &view).await?.swap_remove(0))
    }

    /// Stops delivery to a group until it is [resumed](Self::resume), also across restarts. Events
    /// in flight are finished and new events queue up. Idempotent.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn pause(&self, group: &GroupName) -> Result<GroupInfo, FindError> {
        self.set_paused(group, true).await
    }

    /// Resumes delivery to a paused group, and closes its circuit breakers. Idempotent.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn resume(&self, group: &GroupName) -> Result<GroupInfo, FindError> {
        self.set_paused(group, false).await
    }

    async fn set_paused(&self, name: &GroupName, is_paused: bool) -> Result<GroupInfo, FindError> {
        let group = self.find_group(name).await?.id;
        self.run(Command::SetPaused { group, is_paused }).await?;
        self.group(name).await
    }

    /// Removes a group with its positions and dead letters. Returns its last description.
    ///
    /// # Errors
    /// If the group does not exist, a node runs it, or the command fails.
    pub async fn remove_group(
        &self,
        name: &GroupName,
        dry_run: bool,
    ) -> Result<GroupInfo, FindError> {
        let found = self.find_group(name).await?;
        let (id, is_in_use) = (found.id, !found.members.is_empty());
        let info = self.describe(found).await?;
        if !dry_run {
            self.run(Command::RemoveGroup { group: id }).await?;
        } else if is_in_use {
            return Err(CommandError::Refused(Refused::GroupInUse { group: id }).into());
        }
        Ok(info)
    }

    /// Finds a group by name. A broadcast service has a group on each node; its plain
    /// name finds that group only if there is one.
    pub(super) async fn find_group(&self, name: &GroupName) -> Result<GroupView, FindError> {
        let wanted = name.clone();
        let query = move |core: &tidings_replica::Replica| {
            let state = core.state();
            if let Some(group) = state.group(&wanted) {
                return vec![group];
            }
            let is_its = |group: &GroupView| service_of(group.name.as_str()).0 == wanted.as_str();
            state.groups().filter(is_its).collect()
        };
        let mut found = self.inspect(query).await?;
        if found.len() == 1 {
            return Ok(found.swap_remove(0));
        }
        let names: Vec<_> = found.iter().map(|group| group.name.as_str()).collect();
        let what = match names.as_slice() {
            [] => format!("group {name}"),
            names => format!("group {name} (did you mean one of {}?)", names.join(", ")),
        };
        Err(FindError::NotFound { what })
    }

    /// Describes groups, with the workers of all nodes.
    pub(super) async fn group_infos(
        &self,
        groups: Vec<GroupView>,
        view: &ClusterView,
    ) -> Result<Vec<GroupInfo>, CallError> {
        let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
        let errors = self.inspect(move |core| last_errors(core.state(), &ids)).await?;
        let mut infos = Vec::with_capacity(groups.len());
        for (group, error) in groups.iter().zip(errors) {
            let oldest = self.oldest(group).await.unwrap_or_default();
            let info = self.group_info(group, view);
            infos.push(GroupInfo {
                last_error: error,
                oldest_unsettled_ms: millis(oldest),
                ..info
            });
        }
        Ok(infos)
    }

    fn group_info(&self, group: &GroupView, view: &ClusterView) -> GroupInfo {
        let sum = |count: fn(&SubscriptionView) -> u64| group.subscriptions.iter().map(count).sum();
        let (service, node) = service_of(group.name.as_str());
        let mut info = GroupInfo {
            name: group.name.to_string(),
            service: service.to_owned(),
            node: node.map(str::to_owned),
            members: group.members.iter().map(|(node, _)| node.to_string()).collect(),
            lag: sum(|subscription| subscription.lag),
            retrying: sum(|subscription| subscription.n_failed as u64),
            paused_events: sum(|subscription| subscription.n_paused as u64),
            dead_letters: group.n_dead as u64,
            dead_letter_bytes: group.dead_letter_bytes as u64,
            dead_letter_quota_held_by: group.dead_letter_limit.as_ref().map(|limit| match limit {
                DeadLetterLimit::Count => group.name.to_string(),
                DeadLetterLimit::Bytes { holder } => holder.to_string(),
            }),
            redriven: group.n_redriven as u64,
            subscriptions: group
                .subscriptions
                .iter()
                .map(|subscription| self.subscription_info(subscription))
                .collect(),
            types: group
                .types
                .iter()
                .map(|kind| view.event_type(group.name.as_str(), kind))
                .collect(),
            ..GroupInfo::default()
        };
        view.add_workers(&mut info);
        self.add_delivery(&mut info, group, view.delivery(group.name.as_str()));
        if info.reason.is_none() {
            let from = self.loses_events_at_ms(group).map(time_text);
            info.reason = from.map(|from| {
                format!("no node runs it; from {from} on, retention can delete its events")
            });
        }
        info
    }

    /// Adds whether delivery is paused or failing, which the leader knows.
    fn add_delivery(&self, info: &mut GroupInfo, group: &GroupView, delivery: DeliverySummary) {
        let ms = |micros: u64| micros as f64 / 1_000.0;
        let handler_ms = |(p50, p99)| HandlerMsInfo { p50: ms(p50), p99: ms(p99) };
        info.handler_ms = delivery.duration_us.map(handler_ms);
        info.handled_per_second = delivery.handled_per_second;
        info.ignored_per_second = delivery.ignored_per_second;
        info.consecutive_failures = delivery.consecutive_failures;
        for place in &mut info.workers_by_node {
            place.busy = delivery.busy.get(&place.node).copied().unwrap_or_default();
        }
        info.backlog = delivery.backlog;
        // Without an event to deliver, an automatic pause has no effect.
        let has_events = 0 < info.lag || 0 < info.redriven;
        // A service that has stopped needs a restart first, so its own reason takes precedence.
        let is_stopped = info.state == "stopped";
        if group.is_paused && !is_stopped {
            // The leader may not know when the pause began, because it may have been elected later.
            let pause = operator_pause(&info.name);
            (info.paused_by, info.reason) = (Some("operator".to_owned()), Some(pause));
        } else if delivery.paused_by.is_some() && has_events && !is_stopped {
            (info.paused_by, info.reason) = (delivery.paused_by, delivery.reason);
        }
        if info.paused_by.is_some() {
            info.state = "paused".to_owned();
        }
        if info.paused_by.is_some() || (0 < delivery.consecutive_failures && !is_stopped) {
            info.state_since = delivery.since_ms.map(time_text);
        }
    }

    fn subscription_info(&self, subscription: &SubscriptionView) -> SubscriptionInfo {
        let is_embedded = !self.is_copy(subscription.topic);
        SubscriptionInfo {
            topic: self.topic_text(subscription.topic),
            ack_floor: is_embedded.then_some(subscription.floor.get()),
            end: is_embedded.then_some(subscription.end.get()),
            lag: subscription.lag,
            retrying: subscription.n_failed as u64,
        }
    }
}

/// For each group the error of an event that is retrying.
fn last_errors(state: &StateMachine, groups: &[GroupId]) -> Vec<Option<String>> {
    let last_error = |&group: &GroupId| {
        let mut messages = state.failing(group).map(|event| event.message);
        messages.find(|message| !message.is_empty())
    };
    groups.iter().map(last_error).collect()
}
