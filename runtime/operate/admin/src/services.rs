//! Services: their supervision trees, and restarting them.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_actors::status::summary::{CallSummary, ServiceSummary};
use tidings_api::{
    ChildInfo, ChildState, InstanceState, RestartInfo, RestartPolicy, RunningInfo, SupervisorInfo,
    WorkersState,
};
use tidings_node::handle::NodeHandle;
use tidings_node::handle::control::Control;
use tidings_node::handle::reports::{Reports, Scope};
use tidings_node::storage::reader::EventReader;
use tidings_state_machine::{EventState, StateMachine};
use tidings_types::name::{GroupName, service_of};
use tidings_types::offset::TopicOffset;

use crate::admin::Admin;
use crate::error::FindError;
use crate::rpcs::nodes::{ListSupervisors, RestartService};
use crate::view::instance::InstanceView;
use crate::view::{ClusterView, LocalView};

/// Time limit of an RPC about a service. A node shows or restarts its services at once, so a node that needs longer
/// is suspended or stuck.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The busy workers of an instance that its tree lists.
const LISTED_WORKERS_MAX: usize = 8;

/// Shows supervision trees, and restarts services.
#[derive(Clone, Copy)]
pub struct Services<'a> {
    admin: &'a Admin,
    node: &'a NodeHandle,
    reader: &'a EventReader,
    reports: &'a Reports,
    control: &'a Control,
}

impl Admin {
    pub const fn services(&self) -> Services<'_> {
        Services {
            admin: self,
            node: &self.node,
            reader: &self.reader,
            reports: &self.reports,
            control: &self.control,
        }
    }
}

impl Services<'_> {
    /// All services of this process, each with its children in start order. Does not wait.
    pub fn list(self) -> Vec<SupervisorInfo> {
        self.reports.service_trees()
    }

    /// This node's supervisors, for one service or for all.
    pub(crate) fn own_supervisors(self, name: Option<&GroupName>) -> Vec<SupervisorInfo> {
        match name {
            Some(name) => self.reports.service_tree(name).into_iter().collect(),
            None => self.list(),
        }
    }

    /// The supervisors on all nodes and instances, ordered by service. `name` selects one service. A process that does not
    /// answer is listed as unreachable, with the services that it was last known to run.
    ///
    /// # Errors
    /// If no process runs the named service, or this node does not reply.
    pub async fn supervision_tree(
        self,
        name: Option<&GroupName>,
    ) -> Result<Vec<SupervisorInfo>, FindError> {
        let rpc = ListSupervisors(name.cloned());
        let mut answers = self.control.call_peers(&rpc, PEER_TIMEOUT).await;
        answers.insert(self.node.id(), self.own_supervisors(name));
        let view =
            self.admin.cluster().view_of(name.map_or(Scope::Everything, Scope::group)).await?;
        let is_wanted = |group: &str| {
            name.is_none_or(|name| [group, service_of(group).0].contains(&name.as_str()))
        };

        let mut tree = Vec::new();
        for LocalView { node, services, .. } in &view.nodes {
            if let Some(answer) = node.name.parse().ok().and_then(|id| answers.remove(&id)) {
                tree.extend(answer);
                continue;
            }
            for group in services.keys().filter(|group| is_wanted(group)) {
                tree.push(unreachable_supervisor(group, &node.name));
            }
        }
        for InstanceView { info, services, .. } in &view.instances {
            for (group, service) in services.iter().filter(|(group, _)| is_wanted(group)) {
                tree.push(if info.state == InstanceState::Lost {
                    unreachable_supervisor(group, &info.id)
                } else {
                    self.instance_supervisor(&view, group, &info.id, service).await?
                });
            }
        }
        if let Some(name) = name
            && tree.is_empty()
        {
            return Err(FindError::NotFound { what: format!("running service {name}") });
        }
        tree.sort_by(|a, b| service_of(&a.service).0.cmp(service_of(&b.service).0));
        Ok(tree)
    }

    /// A supervisor in an instance, as far as the instance's last report describes it.
    async fn instance_supervisor(
        self,
        view: &ClusterView,
        group: &str,
        instance: &str,
        service: &ServiceSummary,
    ) -> Result<SupervisorInfo, CallError> {
        let age_ms = self.node.wall_ms().saturating_sub(service.since_ms);
        let busy_workers = self.busy_workers(group, &service.calls, age_ms).await?;
        let n_busy = view.busy(group, instance).max(busy_workers.len() as u32);
        let mut children = service.children.clone();
        for busy in busy_workers {
            match children.iter_mut().find(|child| child.name == busy.name) {
                Some(child) => child.running = busy.running,
                None => children.push(busy),
            }
        }
        let n_listed = children.iter().filter(|child| child.is_worker()).count();
        Ok(SupervisorInfo {
            service: group.to_owned(),
            node: instance.to_owned(),
            state: WorkersState::from(&service.state),
            since_ms: age_ms,
            reason: service.reason.clone(),
            workers: service.workers,
            strategy: service.strategy.clone(),
            restarts: service.restarts,
            busy: n_busy,
            omitted: service.workers.saturating_sub(n_listed as u32),
            children,
        })
    }

    /// The workers with the first of these calls. An instance is not trusted, so a call counts only if its event is
    /// unsettled in the group.
    async fn busy_workers(
        self,
        group: &str,
        calls: &[CallSummary],
        age_ms: u64,
    ) -> Result<Vec<ChildInfo>, CallError> {
        if calls.is_empty() {
            return Ok(Vec::new());
        }
        let name = group.to_owned();
        let mut calls = calls.to_vec();
        let query = move |state: &StateMachine| {
            let group = state.groups().named(&name).next();
            let mut workers = BTreeSet::new();
            calls.retain(|call| {
                let TopicOffset { topic, offset } = call.event;
                let found =
                    group.map(|group| state.subscriptions().event_state(group, topic, offset));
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
    pub async fn restart(self, name: &GroupName) -> Result<RestartInfo, FindError> {
        let rpc = RestartService(name.clone());
        let others = self.control.call_peers(&rpc, PEER_TIMEOUT).await;
        let nodes: BTreeSet<_> =
            others.into_values().flatten().chain(self.control.restart_service(name)).collect();
        if nodes.is_empty() {
            return Err(FindError::NotRunning { service: name.to_string() });
        }
        let nodes = nodes.iter().map(ToString::to_string).collect();
        Ok(RestartInfo { service: name.to_string(), nodes })
    }
}

fn unreachable_supervisor(group: &str, process: &str) -> SupervisorInfo {
    SupervisorInfo {
        service: group.to_owned(),
        node: process.to_owned(),
        state: WorkersState::Unreachable,
        ..SupervisorInfo::default()
    }
}
