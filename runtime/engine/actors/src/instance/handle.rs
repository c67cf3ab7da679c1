//! The handle of an instance, which answers its probes.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use tidings_api::CheckInfo;
use tidings_core::Leader;
use tidings_link::instances::Refusal;
use tidings_types::limits::{LEADERLESS_READY_MAX, SERVICES_SILENT_MAX};

use crate::instance::metrics::InstanceMetrics;
use crate::instance::uplink::Uplink;
use crate::process::ProcessHandle;
use crate::status::registry::{ServiceStatus, SupervisorState};

/// Access to a running instance: all that a [`ProcessHandle`] has, and its probes. It is cheap to clone.
#[derive(Clone)]
pub struct InstanceHandle {
    process: ProcessHandle,
    pub(crate) uplink: Arc<Uplink>,
    metrics: Arc<InstanceMetrics>,
}

impl InstanceHandle {
    pub(crate) const fn new(
        process: ProcessHandle,
        uplink: Arc<Uplink>,
        metrics: Arc<InstanceMetrics>,
    ) -> Self {
        Self { process, uplink, metrics }
    }

    pub const fn process(&self) -> &ProcessHandle {
        &self.process
    }

    /// Waits until the cluster refuses this instance for good.
    pub async fn refusal(&self) -> Refusal {
        self.uplink.refusal().await
    }

    /// Why `/livez` fails; `None` unless only a new process can help. It only reads memory.
    pub fn not_live(&self) -> Option<String> {
        self.process.not_live().or_else(|| Some(self.uplink.final_refusal()?.to_string()))
    }

    /// The metrics, as OpenMetrics text without the line that ends it.
    pub fn encode_metrics(&self) -> String {
        self.metrics.links.set(self.uplink.n_links() as i64);
        self.metrics.has_leader.set(i64::from(self.condition().leader() != Leader::Unknown));
        self.process.encode_metrics() + &self.metrics.encode()
    }

    /// The checks of `/readyz`. It only reads memory.
    ///
    /// Losing the leader only degrades an instance at first. Otherwise one election would take all instances of all
    /// services out of their load balancers at once.
    pub fn checks(&self) -> Vec<CheckInfo> {
        let uplink = &self.uplink;
        let check = |name: &str, problem: Option<String>, fine: &str| CheckInfo {
            check: name.to_owned(),
            ok: problem.is_none(),
            is_degraded: false,
            detail: problem.unwrap_or_else(|| fine.to_owned()),
        };
        let leader = match self.condition().leader() {
            Leader::Peer(leader) => check("leader", None, &format!("{leader} leads")),
            Leader::This | Leader::Unknown => {
                let problem = Some(format!("no leader is reachable. {}", uplink.problems()));
                let is_brief =
                    uplink.leaderless_for().is_some_and(|time| time < LEADERLESS_READY_MAX);
                let ok = is_brief && !uplink.is_refused();
                CheckInfo { ok, is_degraded: ok, ..check("leader", problem, "") }
            }
        };
        let first = |describe: fn(&ServiceStatus) -> Option<String>| {
            self.registry().read(|services| {
                services.iter().find_map(|(group, it)| Some(format!("{group} {}", describe(it)?)))
            })
        };
        let starting = first(|service| match service.shown() {
            (SupervisorState::Starting, _) => Some("is starting".to_owned()),
            _ => None,
        });
        let behind = self.read_models().first_behind();
        let starting = starting.or_else(|| Some(format!("{} is building its read model", behind?)));
        // A refusal lasts until an operator acts, so a launcher need not wait for its end.
        let refused = first(|service| match service.shown() {
            (SupervisorState::Starting, reason) => Some(format!("cannot start: {}", reason?)),
            _ => None,
        });
        let stopped = first(|service| match service.shown() {
            (SupervisorState::Restarting, reason) => {
                Some(format!("keeps restarting: {}", reason.unwrap_or_default()))
            }
            (SupervisorState::Stopped, reason) => {
                Some(format!("has stopped: {}", reason.unwrap_or_default()))
            }
            _ => None,
        });
        let blockage = self.condition().blockage();
        let blocked = (blockage.silent >= SERVICES_SILENT_MAX)
            .then(|| format!("handlers block all threads: {}", blockage.culprits()));
        let draining =
            self.condition().is_draining().then(|| "the instance is stopping".to_owned());
        vec![
            leader,
            check("admission", refused, "no service is refused"),
            check("services", stopped.or(starting), "all services run"),
            check("threads", blocked, "the threads of the services run"),
            check("intake", draining, "the instance takes work"),
        ]
    }
}

impl Deref for InstanceHandle {
    type Target = ProcessHandle;

    fn deref(&self) -> &ProcessHandle {
        &self.process
    }
}

impl fmt::Debug for InstanceHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InstanceHandle").field("id", &self.id()).finish_non_exhaustive()
    }
}
