//! Shows and restarts services, and checks whether their threads run.

use std::collections::BTreeSet;
use std::time::Duration;

use tidings_types::limits::SERVICES_SILENT_MAX;
use tidings_types::name::GroupName;

use crate::api::{CheckInfo, RestartInfo, ServiceInfo};
use crate::error::FindError;
use crate::handle::NodeHandle;
use crate::peer_message::PeerRequest;

/// A node shows or restarts its services at once, so a node that needs longer is suspended or
/// stuck.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeHandle {
    /// All services of this process, each with its children in start order. Does not wait.
    pub fn services(&self) -> Vec<ServiceInfo> {
        self.shared.service_trees()
    }

    /// The service of a group; `None` if it does not run in this process. A service that runs
    /// everywhere is also found by its plain name.
    pub fn service(&self, group: &GroupName) -> Option<ServiceInfo> {
        self.shared.service_tree(group)
    }

    /// As [`service`](Self::service). If this process does not run the service, the tree comes from
    /// the node with the lowest number that runs it.
    ///
    /// # Errors
    /// If no node that can be reached runs it.
    pub async fn find_service(&self, group: &GroupName) -> Result<ServiceInfo, FindError> {
        if let Some(service) = self.service(group) {
            return Ok(service);
        }
        let request = PeerRequest::ServiceTree(group.clone());
        let others = self.ask_peers::<Option<ServiceInfo>>(&request, PEER_TIMEOUT).await;
        let found = others.into_values().flatten().next();
        found.ok_or_else(|| FindError::NotFound { what: format!("running service {group}") })
    }

    /// Restarts a service on all nodes that run it, also if it has stopped. Its events in flight are
    /// redelivered.
    ///
    /// # Errors
    /// If no node that can be reached runs it.
    pub async fn restart_service(&self, name: &GroupName) -> Result<RestartInfo, FindError> {
        let request = PeerRequest::RestartService(name.clone());
        let others = self.ask_peers::<bool>(&request, PEER_TIMEOUT).await;
        let is_here = self.shared.registry.restart(name, self.shared.identity.node);
        let here = is_here.then_some(self.shared.identity.node);
        let restarted = others.into_iter().filter_map(|(node, is_there)| is_there.then_some(node));
        let nodes: BTreeSet<_> = restarted.chain(here).collect();
        if nodes.is_empty() {
            return Err(FindError::NotFound { what: format!("service {name}") });
        }
        let nodes = nodes.iter().map(ToString::to_string).collect();
        Ok(RestartInfo { service: name.to_string(), nodes })
    }

    /// Whether the threads of the services can run tasks. Names the handlers that block them.
    pub(super) fn handlers_check(&self) -> CheckInfo {
        let blockage = self.shared.lock_blockage();
        let silent = blockage.silent;
        let (check, ok) = ("handlers".to_owned(), silent < SERVICES_SILENT_MAX);
        if ok {
            return CheckInfo { check, ok, is_degraded: false, detail: "respond".to_owned() };
        }
        let names = blockage.culprits();
        let detail = format!("all threads blocked for {} s by {names}", silent.as_secs());
        CheckInfo { check, ok, is_degraded: false, detail }
    }
}
