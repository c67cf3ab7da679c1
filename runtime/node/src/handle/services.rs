//! Supervision trees of the services in this process.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tidings_delivery::supervision::{Restart, Strategy};
use tidings_types::limits::{HANDLER_BLOCKED_AFTER, SERVICES_SILENT_MAX};
use tidings_types::name::GroupName;
use tidings_types::seam::millis;

use crate::api::{CheckInfo, ChildInfo, RestartInfo, RunningInfo, ServiceInfo};
use crate::error::FindError;
use crate::handle::NodeHandle;
use crate::peer_message::PeerRequest;
use crate::service_registry::{ChildState, ChildStatus, ServiceStatus};

/// A node that runs a service restarts it at once, so one that needs longer is suspended or stuck.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeHandle {
    /// All services of this process, each with its children in start order. Does not wait.
    pub fn services(&self) -> Vec<ServiceInfo> {
        let services = self.shared.registry.all();
        services.iter().map(|(group, service)| self.service_info(group, service)).collect()
    }

    /// The service of a group; `None` if it does not run in this process. A service that runs
    /// everywhere is also found by its plain name.
    pub fn service(&self, group: &GroupName) -> Option<ServiceInfo> {
        let group = self.shared.registry.find(group.as_str(), &self.shared.name)?;
        let services = self.shared.registry.all();
        Some(self.service_info(&group, services.get(&group)?))
    }

    /// Restarts a service on all nodes that run it, also if it has stopped. Its events in flight are
    /// redelivered.
    ///
    /// # Errors
    /// If no node that can be reached runs it.
    pub async fn restart_service(&self, name: &GroupName) -> Result<RestartInfo, FindError> {
        let request = PeerRequest::RestartService(name.to_string());
        let others = self.ask_peers::<bool>(&request, RESTART_TIMEOUT).await;
        let is_here = self.shared.registry.restart(name.as_str(), &self.shared.name);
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
        let now = self.shared.clock.now();
        let ran_ms = self.shared.services_ran_ms.load(Ordering::Relaxed);
        let silent = now.saturating_sub(Duration::from_millis(ran_ms));
        let (check, ok) = ("handlers".to_owned(), silent < SERVICES_SILENT_MAX);
        if ok {
            return CheckInfo { check, ok, is_degraded: false, detail: "respond".to_owned() };
        }
        let services = self.shared.registry.all();
        let children = services
            .iter()
            .flat_map(|(group, service)| service.children.iter().map(move |child| (group, child)));
        let is_blocked = |child: &ChildStatus| {
            let blocked = child.inbox.as_ref().and_then(|inbox| inbox.blocked_for(now));
            blocked.is_some_and(|blocked| HANDLER_BLOCKED_AFTER <= blocked)
        };
        let blocked = children.filter(|(_, child)| is_blocked(child));
        let names: Vec<_> =
            blocked.map(|(group, child)| format!("{group} {}", child.name)).collect();
        let names = if names.is_empty() { "unknown code".to_owned() } else { names.join(", ") };
        let detail = format!("all threads blocked for {} s by {names}", silent.as_secs());
        CheckInfo { check, ok, is_degraded: false, detail }
    }

    fn service_info(&self, group: &GroupName, service: &ServiceStatus) -> ServiceInfo {
        let now = self.shared.clock.now();
        ServiceInfo {
            group: group.to_string(),
            node: self.shared.name.clone(),
            state: service.state.as_str().to_owned(),
            since_ms: millis(now.saturating_sub(service.since)),
            workers: service.n_workers,
            reason: service.reason.clone(),
            strategy: match service.strategy {
                Strategy::OneForOne => "one_for_one",
                Strategy::OneForAll => "one_for_all",
                Strategy::RestForOne => "rest_for_one",
            }
            .to_owned(),
            restarts: service.n_restarts,
            children: service.children.iter().map(|child| self.child_info(child, now)).collect(),
        }
    }

    fn child_info(&self, child: &ChildStatus, now: Duration) -> ChildInfo {
        let is_alive = matches!(child.state, ChildState::Running | ChildState::Stopping);
        let inbox = child.inbox.as_ref().filter(|_| is_alive);
        let running =
            inbox.and_then(|inbox| inbox.with_batches(|batches| batches.running().cloned()));
        ChildInfo {
            name: child.name.clone(),
            restart: match child.restart {
                Restart::Permanent => "permanent",
                Restart::Transient => "transient",
                Restart::Temporary => "temporary",
            }
            .to_owned(),
            state: child.state.as_str().to_owned(),
            since_ms: millis(now.saturating_sub(child.since)),
            restarts: child.n_restarts,
            last_reason: child.last_reason.clone(),
            in_flight: inbox
                .map_or(0, |inbox| inbox.with_batches(|batches| batches.n_held()) as u64),
            running: running.map(|running| {
                let position = self.position_of(
                    running.delivery.topic,
                    running.delivery.offset,
                    &running.delivery.event,
                );
                RunningInfo {
                    topic: self.topic_text(running.delivery.topic),
                    partition: position.partition,
                    offset: position.offset.get(),
                    id: running.delivery.event.id().to_owned(),
                    kind: running.delivery.event.kind().to_owned(),
                    attempt: running.delivery.attempt,
                    running_ms: millis(now.saturating_sub(running.since)),
                }
            }),
            blocked_ms: inbox.and_then(|inbox| inbox.blocked_for(now)).map(millis),
        }
    }
}
