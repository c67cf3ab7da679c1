//! Services: their supervision trees, and restarting them.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_api::{RestartInfo, ServiceInfo};
use tidings_types::name::GroupName;

use crate::admin::Admin;
use crate::error::FindError;
use crate::question::Question;

/// A node shows or restarts its services at once, so a node that needs longer is suspended or
/// stuck.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

impl Admin {
    /// All services of this process, each with its children in start order. Does not wait.
    pub fn services(&self) -> Vec<ServiceInfo> {
        self.reports.service_trees()
    }

    /// The supervision tree of a service. If this process does not run the service, the tree comes
    /// from the node with the lowest number that runs it. A broadcast service is also found by its
    /// plain name.
    ///
    /// # Errors
    /// If no node that can be reached runs it.
    pub async fn find_service(&self, group: &GroupName) -> Result<ServiceInfo, FindError> {
        if let Some(service) = self.reports.service_tree(group) {
            return Ok(service);
        }
        let question = Question::ServiceTree(group.clone());
        let others = self.control.ask_admins::<Option<ServiceInfo>>(&question, PEER_TIMEOUT).await;
        let found = others.into_values().flatten().next();
        found.ok_or_else(|| FindError::NotFound { what: format!("running service {group}") })
    }

    /// Restarts a service on all nodes that run it, also if it has stopped. Its events in flight are
    /// redelivered.
    ///
    /// # Errors
    /// If no node that can be reached runs it.
    pub async fn restart_service(&self, name: &GroupName) -> Result<RestartInfo, FindError> {
        let question = Question::RestartService(name.clone());
        let others = self.control.ask_admins::<bool>(&question, PEER_TIMEOUT).await;
        let is_here = self.control.restart_service(name);
        let here = is_here.then_some(self.node.id());
        let restarted = others.into_iter().filter_map(|(node, is_there)| is_there.then_some(node));
        let nodes: BTreeSet<_> = restarted.chain(here).collect();
        if nodes.is_empty() {
            return Err(FindError::NotFound { what: format!("service {name}") });
        }
        let nodes = nodes.iter().map(ToString::to_string).collect();
        Ok(RestartInfo { service: name.to_string(), nodes })
    }
}
