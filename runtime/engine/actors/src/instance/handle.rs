//! The handle of an instance: its questions to the leader, and its readiness.

use std::sync::atomic::Ordering;

use serde::de::DeserializeOwned;
use tidings_api::CheckInfo;
use tidings_core::Leader;
use tidings_types::limits::{LEADER_WAIT_MAX, SERVICES_SILENT_MAX};
use tokio::time::{Instant, sleep};

use crate::error::CommandError;
use crate::handle::{NodeHandle, RETRY_INTERVAL};
use crate::messages::instance_question::{ClusterView, QUESTION_BYTES_MAX, Question};
use crate::messages::peer_message::{PeerReply, PeerRequest};
use crate::shared::service_registry::{ServiceState, ServiceStatus};

impl NodeHandle {
    /// Renews the ids of the topics that the instance knows, and learns the topics that its groups read.
    pub(crate) async fn refresh_view(&self) -> Result<(), CommandError> {
        let shared = &self.shared;
        let topics = shared.topics.names().into_iter().collect();
        let groups = shared.groups.ids().into_iter().collect();
        let question = Question::View { topics: Clone::clone(&topics), groups };
        let view: ClusterView = self.ask(&question).await?;
        shared.topics.renew(&topics, view.topics);
        shared.cell.send_replace(view.cell);
        shared.has_view.store(true, Ordering::Release);
        shared.topics.set_limits(&view.full_schedules, &view.disk_shares);
        shared.metrics.scheduled_events.set(i64::try_from(view.n_scheduled).unwrap_or(i64::MAX));
        shared.uplink.iter().for_each(|uplink| uplink.set_nodes(view.nodes.clone()));
        Ok(())
    }

    /// Asks the leader.
    ///
    /// # Errors
    /// [`CommandError::NotProposed`] if there is no leader for [`LEADER_WAIT_MAX`], or the question is too large.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        question: &Question,
    ) -> Result<T, CommandError> {
        let question = serde_json::to_vec(question).expect("questions are plain data");
        if question.len() > QUESTION_BYTES_MAX {
            return Err(CommandError::NotProposed);
        }
        let request = PeerRequest::Instance(question.into());
        let deadline = Instant::now() + LEADER_WAIT_MAX;
        loop {
            match self.ask_leader(request.clone()).await {
                Ok(PeerReply::Part { part, .. }) => {
                    return serde_json::from_slice(&part).map_err(|_| CommandError::Unknown);
                }
                Err(error @ CommandError::Call(_)) => return Err(error),
                _ if Instant::now() >= deadline => return Err(CommandError::NotProposed),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// The checks of `/readyz`; none on a node, whose admin has its own. It only reads memory.
    ///
    /// Losing the leader only degrades an instance. Otherwise one election would take all instances of all
    /// services out of their load balancers at once.
    pub fn instance_checks(&self) -> Vec<CheckInfo> {
        let shared = &self.shared;
        let Some(uplink) = &shared.uplink else { return Vec::new() };
        let check = |name: &str, problem: Option<String>, fine: &str| CheckInfo {
            check: name.to_owned(),
            ok: problem.is_none(),
            is_degraded: false,
            detail: problem.unwrap_or_else(|| fine.to_owned()),
        };
        let leader = match shared.leader() {
            Leader::Peer(leader) => check("leader", None, &format!("{leader} leads")),
            Leader::This | Leader::Unknown => {
                let problem = Some(format!("no leader is reachable. {}", uplink.problems()));
                let ok = uplink.has_had_leader() && !uplink.is_refused();
                CheckInfo { ok, is_degraded: ok, ..check("leader", problem, "") }
            }
        };
        let first = |describe: fn(&ServiceStatus) -> Option<String>| {
            shared.registry.read(|services| {
                services.iter().find_map(|(group, it)| Some(format!("{group} {}", describe(it)?)))
            })
        };
        let starting = first(|service| match service.shown() {
            (ServiceState::Starting, _) => Some("is starting".to_owned()),
            _ => None,
        });
        let behind = shared.read_models.first_behind();
        let starting = starting.or_else(|| Some(format!("{} is building its read model", behind?)));
        // A refusal lasts until an operator acts, so a launcher need not wait for its end.
        let refused = first(|service| match service.shown() {
            (ServiceState::Starting, reason) => Some(format!("cannot start: {}", reason?)),
            _ => None,
        });
        let stopped = first(|service| match service.shown() {
            (ServiceState::Restarting, reason) => {
                Some(format!("keeps restarting: {}", reason.unwrap_or_default()))
            }
            (ServiceState::Stopped, reason) => {
                Some(format!("has stopped: {}", reason.unwrap_or_default()))
            }
            _ => None,
        });
        let blockage = shared.lock_blockage().clone();
        let blocked = (blockage.silent >= SERVICES_SILENT_MAX)
            .then(|| format!("handlers block all threads: {}", blockage.culprits()));
        let draining = shared.is_draining().then(|| "the instance is stopping".to_owned());
        vec![
            leader,
            check("groups", refused, "no group is refused"),
            check("services", stopped.or(starting), "all services run"),
            check("threads", blocked, "the threads of the services run"),
            check("intake", draining, "the instance takes work"),
        ]
    }
}
