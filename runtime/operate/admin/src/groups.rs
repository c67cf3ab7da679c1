//! Consumer groups: list, show, pause, resume and remove.
//!
//! Positions come from the log, workers from all nodes and instances, and the state of delivery from the leader.

use std::time::Duration;

use tidings_actors::error::{CallError, CommandError};
use tidings_api::{
    BacklogInfo, HandlerMsInfo, KeyedStateInfo, LargeStateInfo, PatternScopeInfo, PausedBy,
    RemovedServiceInfo, RemovedSubscriptionInfo, RunCounts, ServiceInfo, ServiceState,
    SubscriptionInfo, UnreadableStateInfo, UnreceivedSignalsInfo, time_text,
};
use tidings_node::handle::NodeHandle;
use tidings_node::handle::reports::Scope;
use tidings_node::storage::reader::EventReader;
use tidings_state_machine::{
    GroupView, RequestTotals, StateMachine, StateTotals, SubscriptionView,
};
use tidings_types::cell::SENDER_GROUP;
use tidings_types::effect::Refused;
use tidings_types::id::GroupId;
use tidings_types::layout::command::Command;
use tidings_types::limits::{GROUP_DEAD_LETTER_BYTES_DEFAULT, STATE_BYTES_MAX};
use tidings_types::name::{GroupName, TopicName, service_of};
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use tidings_types::workflow::RunTotals;

use crate::admin::Admin;
use crate::bridges::is_failing_bridge;
use crate::dry_run::{run_or_preview, service_side_effects};
use crate::error::{FindError, RemoveError};
use crate::problems::is_failing;
use crate::recorder::deliveries::{DeliverySummary, operator_pause};
use crate::recorder::waiting_events::WaitingSummary;
use crate::view::ClusterView;
use crate::view::backlog::runnable;

mod forget;
mod long_jobs;
mod missed;
pub(crate) mod retrying;
pub(crate) mod seek;

/// The options of [`Groups::remove`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupRemoval {
    /// Allows the removal of a stateful group, with the state and the timers of all its keys.
    pub delete_state: bool,
    /// Checks that the group can be removed, and changes nothing.
    pub dry_run: bool,
}

/// Inspects and manages consumer groups.
#[derive(Clone, Copy)]
pub struct Groups<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
}

impl Admin {
    pub const fn groups(&self) -> Groups<'_> {
        Groups { admin: self, node: &self.node, reader: &self.reader }
    }
}

impl Groups<'_> {
    /// All groups.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn list(self) -> Result<Vec<ServiceInfo>, CallError> {
        let view = self.admin.cluster().view().await?;
        self.infos(self.views().await?, &view).await
    }

    /// One group.
    ///
    /// # Errors
    /// If the group does not exist, or the node does not reply.
    pub async fn get(self, name: &GroupName) -> Result<ServiceInfo, FindError> {
        let group = self.find(name).await?;
        Ok(self.describe(group).await?)
    }

    async fn describe(self, group: GroupView) -> Result<ServiceInfo, CallError> {
        let view = self.admin.cluster().view_of(Scope::group(&group.name)).await?;
        Ok(self.infos(vec![group], &view).await?.swap_remove(0))
    }

    /// Stops delivery to a group until it is [resumed](Self::resume), also across restarts. Events
    /// in flight are finished and new events queue up. Idempotent.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn pause(self, group: &GroupName) -> Result<ServiceInfo, FindError> {
        self.set_paused(group, true).await
    }

    /// Resumes delivery to a paused group, and closes its circuit breakers. Idempotent.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn resume(self, group: &GroupName) -> Result<ServiceInfo, FindError> {
        self.set_paused(group, false).await
    }

    pub(crate) async fn set_paused(
        self,
        name: &GroupName,
        is_paused: bool,
    ) -> Result<ServiceInfo, FindError> {
        let group = self.find(name).await?.id;
        self.node.run(Command::SetPaused { group, is_paused }).await?;
        self.get(name).await
    }

    /// Replaces the limit of a stateful group for its keyed state, in bytes. With `None`, only its quota of the
    /// disk limits it. A lower limit deletes no state.
    ///
    /// # Errors
    /// If the group does not exist or is not stateful, or the command fails.
    pub async fn limit_state(
        self,
        name: &GroupName,
        n_bytes: Option<u64>,
    ) -> Result<(), FindError> {
        let group = self.find(name).await?.id;
        self.node.run(Command::SetStateLimit { group, n_bytes }).await?;
        Ok(())
    }

    /// Replaces the quota of a group for its dead letters, in bytes; `None` for the default. A lower quota deletes
    /// no dead letter.
    ///
    /// # Errors
    /// If the group does not exist, or the command fails.
    pub async fn limit_dead_letters(
        self,
        name: &GroupName,
        n_bytes: Option<u64>,
    ) -> Result<(), FindError> {
        let group = self.find(name).await?.id;
        let n_bytes = n_bytes.unwrap_or(GROUP_DEAD_LETTER_BYTES_DEFAULT);
        self.node.run(Command::SetDeadLetterQuota { group, n_bytes }).await?;
        Ok(())
    }

    /// Removes a group with its positions and dead letters. Returns its last description.
    ///
    /// # Errors
    /// If the group does not exist, a node runs it, it is stateful and `delete_state` is not set, or the command
    /// fails.
    pub async fn remove(
        self,
        name: &GroupName,
        GroupRemoval { delete_state, dry_run }: GroupRemoval,
    ) -> Result<RemovedServiceInfo, RemoveError> {
        let found = self.find(name).await?;
        let group = found.id;
        if !found.members.is_empty() {
            return Err(FindError::Command(Refused::GroupInUse { group }.into()).into());
        }
        if let Some(StateTotals { n_keys, n_timers, .. }) = found.state.filter(|_| !delete_state) {
            return Err(RemoveError::HasState { group: name.to_string(), n_keys, n_timers });
        }
        let info = self.describe(found).await.map_err(FindError::from)?;
        let discarded = run_or_preview(self.node, Command::RemoveGroup { group }, dry_run).await?;
        Ok(RemovedServiceInfo { service: info, also_discards: service_side_effects(discarded) })
    }

    /// Renames a group, and returns its new description.
    ///
    /// # Errors
    /// If the group does not exist or is running, the name cannot be used, or the command fails.
    pub async fn rename(self, old: &GroupName, new: GroupName) -> Result<ServiceInfo, FindError> {
        let group = self.find(old).await?.id;
        self.node.run(Command::RenameGroup { group, name: new.clone() }).await?;
        self.get(&new).await
    }

    /// Makes a group stop reading a topic. Its unsettled events of that topic are never
    /// delivered, and no longer hold back retention. Returns the subscription as it was.
    ///
    /// # Errors
    /// If the group does not exist, does not read the topic, has a member, a pattern or dead letters for it, or the
    /// command fails.
    pub async fn unsubscribe(
        self,
        name: &GroupName,
        topic: &TopicName,
        dry_run: bool,
    ) -> Result<RemovedSubscriptionInfo, FindError> {
        let found = self.find(name).await?;
        let topic_id = self.admin.topics().find(topic).await?.id;
        let group = found.id;
        let view = self.admin.cluster().view_of(Scope::group(&found.name)).await?;
        let is_in_use =
            !view.members_with(&found, |it| it.topic.includes(topic.as_str())).is_empty();
        let is_timer_topic = found.state.is_some() && found.name.is_timer_topic(topic);
        let mut subscriptions = self.describe(found).await?.subscriptions.into_iter();
        let info = subscriptions.find(|it| it.topic == topic.as_str());
        let what = format!("subscription of {name} to {topic}");
        let info = info.ok_or(FindError::NotFound { what })?;
        if let Some(pattern) =
            self.node.read_state(move |it| it.patterns().pattern_for(group, topic_id)).await?
        {
            return Err(CommandError::Refused(Refused::MatchesPattern { pattern }).into());
        } else if is_in_use {
            return Err(CommandError::Refused(Refused::GroupInUse { group }).into());
        } else if is_timer_topic {
            return Err(CommandError::Refused(Refused::Stateful).into());
        }
        let command = Command::Unsubscribe { group, topic: topic_id };
        let also_discards =
            service_side_effects(run_or_preview(self.node, command, dry_run).await?);
        Ok(RemovedSubscriptionInfo { subscription: info, also_discards })
    }

    pub(crate) async fn views(self) -> Result<Vec<GroupView>, CallError> {
        self.node.read_state(|state| state.groups().all().collect()).await
    }

    /// Finds a group by name. A broadcast service has a group on each node; its plain
    /// name finds that group only if there is one.
    pub(crate) async fn find(self, name: &GroupName) -> Result<GroupView, FindError> {
        let wanted = name.clone();
        let query = move |state: &StateMachine| {
            if let Some(group) = state.group(&wanted) {
                return vec![group];
            }
            state.groups().named(wanted.as_str()).filter_map(|id| state.group_by_id(id)).collect()
        };
        let mut found = self.node.read_state(query).await?;
        if found.len() == 1 {
            return Ok(found.swap_remove(0));
        }
        let former = name.clone();
        if let Some(renamed) = self.node.read_state(move |it| it.groups().asked(&former)).await?
            && renamed.name != *name
        {
            let what = format!("service {name} (renamed to {})", renamed.name);
            return Err(FindError::NotFound { what });
        }
        let names: Vec<_> = found.iter().map(|group| group.name.as_str()).collect();
        let what = match names.as_slice() {
            [] => format!("service {name}"),
            names => format!("service {name} (did you mean one of {}?)", names.join(", ")),
        };
        Err(FindError::NotFound { what })
    }

    /// Describes groups, with the workers of all nodes.
    pub(crate) async fn infos(
        self,
        groups: Vec<GroupView>,
        view: &ClusterView,
    ) -> Result<Vec<ServiceInfo>, CallError> {
        let ids: Vec<_> = groups.iter().map(|group| group.id).collect();
        let now_ms = self.node.wall_ms();
        let details = self
            .node
            .read_state(move |state| {
                let details = |&id| {
                    (
                        last_error(state, id),
                        pattern_scope(state, id),
                        state.asks().request_totals(id),
                        state.groups().has_workflows(id),
                        state.unreceived_signals(id, now_ms),
                    )
                };
                ids.iter().map(details).collect::<Vec<_>>()
            })
            .await?;
        let mut infos = Vec::with_capacity(groups.len());
        for (group, (last_error, pattern_scope, requests, has_workflows, unreceived)) in
            groups.iter().zip(details)
        {
            let oldest = self.oldest(group).await.unwrap_or_default();
            let info = self.group_info(group, view);
            infos.push(ServiceInfo {
                // A node without a leader may have missed the erasure of that event.
                last_error: last_error.filter(|_| view.leader().is_some()),
                pattern_scope,
                oldest_unsettled_ms: millis(oldest),
                oldest_waiting_ms: self.oldest_waiting_ms(group, view).await,
                runs: group.state.filter(|_| has_workflows).map(|it| run_counts(it.runs)),
                unreceived_signals: unreceived.map(|it| UnreceivedSignalsInfo {
                    signals: it.n_signals,
                    last_event: format!(
                        "{}@{}",
                        self.reader.topic_text(it.last_event.topic),
                        it.last_event.offset.get()
                    ),
                }),
                open_tickets: requests.n_open_tickets,
                keyed_state: self.keyed_state_info(group, requests, view).await,
                ..info
            });
        }
        Ok(infos)
    }

    async fn keyed_state_info(
        self,
        group: &GroupView,
        requests: RequestTotals,
        view: &ClusterView,
    ) -> Option<KeyedStateInfo> {
        let StateTotals {
            n_keys: keys, n_entries: entries, n_bytes: bytes, n_timers: timers, ..
        } = group.state?;
        // The leader sees no attempt of an event that an operator gives up.
        let has_failed =
            group.n_redriven > 0 || group.subscriptions.iter().any(|it| it.n_failed > 0);
        let delivery = view.delivery(group.name.as_str());
        let unreadable = match delivery.unreadable {
            Some(summary) if has_failed => Some(self.unreadable_info(summary).await),
            _ => None,
        };
        // A node without a leader may have missed the erasure of that key.
        let large = group.large_states.first().filter(|_| view.leader().is_some());
        Some(KeyedStateInfo {
            keys,
            bytes,
            bytes_max: group.state_bytes_max,
            timers,
            unreadable,
            has_blocked_asks: delivery.has_blocked_asks,
            entries,
            open_asks: requests.n_open_asks,
            ask_bytes: requests.ask_bytes,
            ask_memory_bytes: requests.ask_memory_bytes,
            ask_memory_bytes_max: requests.ask_memory_bytes_max,
            large: large.map(|large| LargeStateInfo {
                key: String::from_utf8_lossy(&large.key).into_owned(),
                bytes: large.n_bytes,
                limit: STATE_BYTES_MAX as u64,
            }),
        })
    }

    async fn unreadable_info(self, summary: WaitingSummary) -> UnreadableStateInfo {
        let WaitingSummary { n_events, topic, offset, error } = summary;
        let event = self.reader.event_at(topic, offset).await.ok().flatten();
        UnreadableStateInfo {
            keys: n_events,
            key: event.map(|event| String::from_utf8_lossy(event.key()).into_owned()),
            event: format!("{}@{}", self.reader.topic_text(topic), offset.get()),
            error,
        }
    }

    fn group_info(self, group: &GroupView, view: &ClusterView) -> ServiceInfo {
        let sum = |count: fn(&SubscriptionView) -> u64| group.subscriptions.iter().map(count).sum();
        let (service, node) = service_of(group.name.as_str());
        let mut info = ServiceInfo {
            name: group.name.to_string(),
            base_service: service.to_owned(),
            node: node.map(str::to_owned),
            members: group.members.iter().map(|member| member.node.to_string()).collect(),
            lag: sum(|subscription| subscription.lag),
            retrying: sum(|subscription| subscription.n_failed as u64),
            paused_events: sum(|subscription| subscription.n_paused as u64),
            dead_letters: group.n_dead as u64,
            dead_letter_bytes: group.dead_letter_bytes,
            dead_letter_bytes_max: group.dead_letter_bytes_max,
            redriven: group.n_redriven as u64,
            subscriptions: group
                .subscriptions
                .iter()
                .map(|subscription| self.subscription_info(subscription))
                .collect(),
            types: group
                .filters
                .iter()
                .map(|filter| view.event_type(group.name.as_str(), filter))
                .collect(),
            patterns: group.filters.patterns().iter().map(ToString::to_string).collect(),
            ..ServiceInfo::default()
        };
        view.add_workers(&mut info);
        self.add_delivery(&mut info, group, view.delivery(group.name.as_str()));
        // The link of a cell reads the log itself, so its events wait for no member.
        let backlog = view.backlog(group.name.as_str()).filter(|_| info.name != SENDER_GROUP);
        info.backlog = backlog.map(|it| BacklogInfo { runnable: runnable(&info, &it), ..it });
        info.is_failing = is_failing(&info) || is_failing_bridge(view.bridges(), &info);
        info
    }

    /// Adds whether delivery is paused or failing, as the leader knows it.
    fn add_delivery(self, info: &mut ServiceInfo, group: &GroupView, delivery: DeliverySummary) {
        let ms = |micros: u64| micros as f64 / 1_000.0;
        let handler_ms = |(p50, p99)| HandlerMsInfo { p50: ms(p50), p99: ms(p99) };
        info.handler_ms = delivery.duration_us.map(handler_ms);
        info.handled_per_second = delivery.handled_per_second;
        info.skipped_per_second = delivery.skipped_per_second;
        info.ignored_per_second = delivery.ignored_per_second;
        info.consecutive_failures = delivery.consecutive_failures;
        info.unavailable = delivery.unavailable.map(|waiting| waiting.error);
        // Without an event to deliver, an automatic pause has no effect.
        let has_events = info.lag > 0 || info.redriven > 0;
        // A service that has stopped needs a restart first, so its own reason takes precedence.
        let is_stopped = info.state == ServiceState::Stopped;
        if group.is_paused && !is_stopped {
            // The leader may not know when the pause began, because it may have been elected later.
            let pause = operator_pause(&info.name);
            info.paused_by = Some(PausedBy::Operator);
            info.reason = Some(pause);
        } else if delivery.paused_by.is_some() && has_events && !is_stopped {
            info.paused_by = delivery.paused_by;
            info.reason = delivery.reason;
        }
        if info.paused_by.is_some() {
            info.state = ServiceState::Paused;
        }
        if info.paused_by.is_some() || (delivery.consecutive_failures > 0 && !is_stopped) {
            info.state_since = delivery.since_ms.map(time_text);
        }
    }

    fn subscription_info(self, subscription: &SubscriptionView) -> SubscriptionInfo {
        let shown =
            |offset| self.reader.shown_offset(subscription.topic, offset).map(|it| it.get());
        SubscriptionInfo {
            topic: self.reader.topic_text(subscription.topic),
            ack_floor: shown(subscription.floor),
            end: shown(subscription.end),
            lag: subscription.lag,
            retrying: subscription.n_failed as u64,
            missing: subscription.n_missing,
            silent_until: subscription.silent_until.map(Offset::get),
        }
    }

    /// The time since the oldest unsettled event was stored: 0 if all events are settled, `None` if
    /// it cannot be read.
    pub(crate) async fn oldest(self, group: &GroupView) -> Option<Duration> {
        let now_ms = self.node.wall_ms();
        let mut oldest_ms = None;
        let mut is_settled = true;
        for subscription in &group.subscriptions {
            if subscription.lag > 0 {
                let time_ms = self.first_unsettled_ms(subscription).await;
                oldest_ms = oldest_ms.into_iter().chain(time_ms).min();
                is_settled = false;
            }
        }
        let oldest_ms = oldest_ms.or(is_settled.then_some(now_ms));
        oldest_ms.map(|time_ms| Duration::from_millis(now_ms.saturating_sub(time_ms)))
    }

    async fn first_unsettled_ms(self, subscription: &SubscriptionView) -> Option<u64> {
        self.reader.stored_ms_at(subscription.topic, subscription.floor).await.ok()?
    }
}

/// The error of an event that is retrying.
fn last_error(state: &StateMachine, group: GroupId) -> Option<String> {
    state
        .subscriptions()
        .failing(group)
        .map(|event| event.message)
        .find(|message| !message.is_empty())
}

fn pattern_scope(state: &StateMachine, group: GroupId) -> Option<PatternScopeInfo> {
    let scope = state.patterns().scope(group)?;
    Some(PatternScopeInfo {
        credentials: scope.credentials.into_iter().map(String::from).collect(),
        allowed: scope.allowed.into_iter().map(String::from).collect(),
        topics_without_capacity: scope.n_without_capacity as u64,
        topics_disputed: scope.n_disputed as u64,
    })
}

pub(crate) const fn run_counts(totals: RunTotals) -> RunCounts {
    RunCounts {
        open: totals.n_open,
        queued: totals.n_queued,
        failed: totals.n_failed,
        finished: totals.n_finished,
    }
}
