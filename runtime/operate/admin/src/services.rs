//! Services: their supervision trees, and restarting them.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_actors::error::CallError;
use tidings_api::{InstanceState, RestartInfo, ServiceInfo};
use tidings_node::handle::reports::Scope;
use tidings_types::id::NodeId;
use tidings_types::name::{GroupName, service_of};

use crate::admin::Admin;
use crate::error::FindError;
use crate::question::Question;
use crate::view::instance::InstanceView;

/// Time limit of a question about a service. A node shows or restarts its services at once, so a node that needs longer
/// is suspended or stuck.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

impl Admin {
    /// All services of this process, each with its children in start order. Does not wait.
    pub fn services(&self) -> Vec<ServiceInfo> {
        self.reports.service_trees()
    }

    /// The supervision tree of a service. If this process does not run the service, the tree comes
    /// from the node with the lowest number that runs it. A broadcast service is also found by its
    /// plain name. If only instances run the service, the first of them is shown, without its children.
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
        let found = self.services_of_instances(group).await?.into_iter().next();
        found.ok_or_else(|| FindError::NotFound { what: format!("running service {group}") })
    }

    /// The service of a group in each linked instance, as far as their reports describe it.
    async fn services_of_instances(&self, name: &GroupName) -> Result<Vec<ServiceInfo>, CallError> {
        let view = self.view_of(Scope::group(name)).await?;
        let wall_ms = self.node.wall_ms();
        let is_named = |group: &str| [group, service_of(group).0].contains(&name.as_str());
        let linked = view.instances.iter().filter(|it| it.info.state != InstanceState::Lost);
        let services = linked.filter_map(|InstanceView { info, services, .. }| {
            let (group, service) = services.iter().find(|(group, _)| is_named(group))?;
            Some(ServiceInfo {
                group: group.clone(),
                node: info.id.clone(),
                state: service.state.clone(),
                since_ms: wall_ms.saturating_sub(service.since_ms),
                reason: service.reason.clone(),
                workers: service.workers,
                restarts: service.restarts,
                busy: view.busy(group, &info.id),
                omitted: service.workers,
                ..ServiceInfo::default()
            })
        });
        Ok(services.collect())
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
