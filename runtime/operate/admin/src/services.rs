//! Services: their supervision trees, and restarting them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_actors::status::summary::CallSummary;
use tidings_api::{
    ChildInfo, ChildState, InstanceState, RestartInfo, RestartPolicy, RunningInfo, ServiceInfo,
};
use tidings_node::handle::reports::Scope;
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::id::NodeId;
use tidings_types::name::{GroupName, service_of};
use tidings_types::offset::TopicOffset;

use crate::admin::Admin;
use crate::error::FindError;
use crate::question::Question;
use crate::view::instance::InstanceView;

/// Time limit of a question about a service. A node shows or restarts its services at once, so a node that needs longer
/// is suspended or stuck.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The busy workers of an instance that its tree lists.
const LISTED_WORKERS_MAX: usize = 8;

impl Admin {
    /// All services of this process, each with its children in start order. Does not wait.
    pub fn services(&self) -> Vec<ServiceInfo> {
        self.reports.service_trees()
    }

    /// The supervision tree of a service. If this process does not run the service, the tree comes
    /// from the node with the lowest number that runs it. A broadcast service is also found by its
    /// plain name. If only instances run the service, the busiest of them is shown, with only
    /// the workers whose events have run longest.
    ///
    /// # Errors
    /// If no process that can be reached runs it.
    pub async fn find_service(&self, group: &GroupName) -> Result<ServiceInfo, FindError> {
        if let Some(service) = self.reports.service_tree(group) {
            return Ok(service);
        }
        let question = Question::ServiceTree(group.clone());
        let others = self.control.ask_admins::<Option<ServiceInfo>>(&question, PEER_TIMEOUT).await;
        if let Some(service) = others.into_values().flatten().next() {
            return Ok(service);
        }
        let found = self.service_of_instance(group).await?;
        found.ok_or_else(|| FindError::NotFound { what: format!("running service {group}") })
    }

    /// The service of a group in the busiest linked instance, as far as its report describes it.
    async fn service_of_instance(
        &self,
        name: &GroupName,
    ) -> Result<Option<ServiceInfo>, CallError> {
        let view = self.view_of(Scope::group(name)).await?;
        let is_named = |group: &str| [group, service_of(group).0].contains(&name.as_str());
        let busiest = view
            .instances
            .iter()
            .filter(|it| it.info.state != InstanceState::Lost)
            .filter_map(|InstanceView { info, services, .. }| {
                let (group, service) = services.iter().find(|(group, _)| is_named(group))?;
                Some((info, group, service))
            })
            .min_by_key(|(_, _, service)| Reverse(service.calls.len()));
        let Some((info, group, service)) = busiest else { return Ok(None) };
        let age_ms = self.node.wall_ms().saturating_sub(service.since_ms);
        let children = self.busy_workers(group, &service.calls, age_ms).await?;
        Ok(Some(ServiceInfo {
            group: group.clone(),
            node: info.id.clone(),
            state: service.state.clone(),
            since_ms: age_ms,
            reason: service.reason.clone(),
            workers: service.workers,
            restarts: service.restarts,
            busy: view.busy(group, &info.id).max(children.len() as u32),
            omitted: service.workers.saturating_sub(children.len() as u32),
            children,
            ..ServiceInfo::default()
        }))
    }

    /// The workers with the first of these calls. An instance is not trusted, so a call counts only if its event is
    /// unsettled in the group.
    async fn busy_workers(
        &self,
        group: &str,
        calls: &[CallSummary],
        age_ms: u64,
    ) -> Result<Vec<ChildInfo>, CallError> {
        let name = group.to_owned();
        let mut calls = calls.to_vec();
        let query = move |state: &StateMachine| {
            let group = state.groups_named(&name).next();
            let mut workers = BTreeSet::new();
            calls.retain(|call| {
                let TopicOffset { topic, offset } = call.event;
                let found = group.map(|group| state.event_state(group, topic, offset));
                matches!(found, Some(EventState::Waiting { .. } | EventState::Redriven))
                    && workers.insert(call.worker.clone())
            });
            calls.truncate(LISTED_WORKERS_MAX);
            calls
        };
        let mut children = Vec::new();
        for call in self.node.read_state(query).await? {
            let TopicOffset { topic, offset } = call.event;
            let Ok(Some(event)) = self.reader.event_at(topic, offset).await else { continue };
            let position = event.position(offset);
            let running = RunningInfo {
                topic: self.reader.topic_text(topic),
                partition: position.partition,
                offset: position.offset.get(),
                id: event.id().to_owned(),
                kind: event.kind().to_owned(),
                attempt: call.attempt,
                running_ms: self.node.wall_ms().saturating_sub(call.since_ms),
            };
            children.push(ChildInfo {
                name: call.worker,
                restart: RestartPolicy::Permanent,
                state: ChildState::Running,
                since_ms: age_ms,
                restarts: 0,
                last_reason: None,
                in_flight: 1,
                running: Some(running),
                blocked_ms: None,
            });
        }
        Ok(children)
    }

    /// Restarts a service on all nodes and instances that run it, without waiting for a back-off. Its events in
    /// flight are redelivered.
    ///
    /// # Errors
    /// If no process that can be reached runs it.
    pub async fn restart_service(&self, name: &GroupName) -> Result<RestartInfo, FindError> {
        let question = Question::RestartService(name.clone());
        let others = self.control.ask_admins::<Vec<NodeId>>(&question, PEER_TIMEOUT).await;
        let nodes: BTreeSet<_> =
            others.into_values().flatten().chain(self.control.restart_service(name)).collect();
        if nodes.is_empty() {
            return Err(FindError::NotFound { what: format!("service {name}") });
        }
        let nodes = nodes.iter().map(ToString::to_string).collect();
        Ok(RestartInfo { service: name.to_string(), nodes })
    }
}
