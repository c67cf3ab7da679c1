//! The problems of service instances. Instances with the same cause share one problem.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use tidings_api::{
    InstanceInfo, InstanceState, NodeInfo, NodeState, ProblemInfo, ProblemKind, ServiceInfo,
    ServiceState, Severity,
};
use tidings_types::limits::INSTANCE_SILENT_MAX;
use tidings_types::name::service_of;

use crate::problems::service::Trouble;
use crate::problems::text::{count, problem};

const COMMAND: &str = "tidings service instances";
/// Instances that a problem names.
const NAMES_MAX: usize = 5;

pub(super) fn of_instances(
    instances: &[InstanceInfo],
    nodes: &[NodeInfo],
    groups: &[ServiceInfo],
) -> Vec<ProblemInfo> {
    // An operator who revokes a credential expects its instances to go.
    let wanted = instances.iter().filter(|instance| !instance.is_revoked);
    let (lost, linked): (Vec<_>, Vec<_>) = wanted.partition(|it| it.state == InstanceState::Lost);
    let mut problems = troubled_services(&linked, groups);
    let (cut_off, lost): (Vec<_>, Vec<_>) =
        lost.into_iter().partition(|instance| !instance.unreached_nodes.is_empty());
    problems.extend(lost_instances(&lost));
    problems.extend(unreached_nodes(&cut_off, Severity::Error));
    problems.extend(unreached_nodes(&linked, Severity::Warning));
    problems.extend(silent_instances(&linked));
    problems.extend(closed_ports(nodes).filter(|_| !instances.is_empty()));
    problems
}

/// One problem for each credential.
fn lost_instances(lost: &[&InstanceInfo]) -> Vec<ProblemInfo> {
    let mut by_credential = BTreeMap::<&str, Vec<String>>::new();
    for instance in lost {
        by_credential.entry(&instance.credential).or_default().push(with_process(instance));
    }
    let describe = |(credential, ids): (&str, Vec<String>)| {
        let n_lost = count(ids.len() as u64, "instance", "instances");
        ProblemInfo {
            detail: format!(
                "The leader has no link to {}, after a crash or a network fault. No event is lost. An instance that \
                 stays away for {} s is closed.",
                names(&ids),
                INSTANCE_SILENT_MAX.as_secs()
            ),
            base_service: Some(credential.to_owned()),
            command: COMMAND.to_owned(),
            ..problem(
                Severity::Warning,
                ProblemKind::InstanceLost,
                format!("{credential} has lost {n_lost}"),
            )
        }
    };
    by_credential.into_iter().map(describe).collect()
}

/// One problem for the instances that cannot reach the same nodes. It is an error if the leader is among these.
fn unreached_nodes(instances: &[&InstanceInfo], severity: Severity) -> Vec<ProblemInfo> {
    let mut by_nodes = BTreeMap::<&[String], Vec<String>>::new();
    for instance in instances.iter().filter(|instance| !instance.unreached_nodes.is_empty()) {
        let name = format!("{} of {}", with_process(instance), instance.credential);
        by_nodes.entry(&instance.unreached_nodes).or_default().push(name);
    }
    let consequence = if severity == Severity::Error {
        "That includes the leader, so they cannot publish or handle events."
    } else {
        "They stop working if an unreached node becomes the leader."
    };
    let describe = |(nodes, ids): (&[String], Vec<String>)| {
        let n_instances = count(ids.len() as u64, "instance", "instances");
        let nodes = names(nodes);
        ProblemInfo {
            detail: format!(
                "These instances reach other nodes, but not {nodes}: {}. {consequence} Check that their firewall or \
                 proxy leads to each node's instances.listen, or add the nodes to their TIDINGS_CONNECT.",
                names(&ids)
            ),
            command: COMMAND.to_owned(),
            ..problem(
                severity.clone(),
                ProblemKind::NodeUnreached,
                format!("{n_instances} cannot reach {nodes}"),
            )
        }
    };
    by_nodes.into_iter().map(describe).collect()
}

/// One problem for the instances that run the same services.
fn silent_instances(instances: &[&InstanceInfo]) -> Vec<ProblemInfo> {
    let mut by_services = BTreeMap::<Vec<&str>, Vec<String>>::new();
    for instance in instances.iter().filter(|it| !it.joined_services.is_empty()) {
        let Some(silent_ms) = instance.silent_ms else { continue };
        let services = instance.joined_services.iter().map(|it| service_of(it).0).collect();
        let text = format!("{} for {} s", with_process(instance), silent_ms / 1_000);
        by_services.entry(services).or_default().push(text);
    }
    let mut problems = Vec::new();
    for (services, silent) in by_services {
        let n_silent = count(silent.len() as u64, "silent instance", "silent instances");
        let title = format!("{n_silent} of {}", names(&services));
        problems.push(ProblemInfo {
            detail: format!(
                "No heartbeat from {}. The machine is down or cut off, or a handler is blocking the whole process. \
                 Its jobs move to other instances once their lease and their handler's max_silence have passed.",
                names(&silent)
            ),
            base_service: services.first().map(|&it| it.to_owned()),
            command: COMMAND.to_owned(),
            ..problem(Severity::Warning, ProblemKind::InstanceSilent, title)
        });
    }
    problems
}

/// The instance's ID, with its host and pid if it has reported them.
fn with_process(instance: &InstanceInfo) -> String {
    let InstanceInfo { id, host, pid, .. } = instance;
    if host.is_empty() { id.clone() } else { format!("{id} (pid {pid} on {host})") }
}

/// A service that is in trouble in some instances of one credential. The reports of another credential are kept
/// apart, because any instance can claim that it tries to start any service.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TroubledService<'a> {
    service: &'a str,
    trouble: Trouble,
    credential: &'a str,
}

/// One problem for each service and kind of trouble.
fn troubled_services(instances: &[&InstanceInfo], groups: &[ServiceInfo]) -> Vec<ProblemInfo> {
    let mut found = BTreeMap::<_, (&str, Vec<&str>)>::new();
    for instance in instances.iter().filter(|it| it.state != InstanceState::Draining) {
        for it in &instance.services {
            let (Some(trouble), Some(reason)) = (Trouble::of(&it.state), &it.reason) else {
                continue;
            };
            let troubled = TroubledService {
                service: service_of(&it.service).0,
                trouble,
                credential: &instance.credential,
            };
            found.entry(troubled).or_insert((reason, Vec::new())).1.push(&instance.id);
        }
    }
    found.into_iter().map(|(it, (reason, ids))| it.problem(reason, &ids, groups)).collect()
}

impl TroubledService<'_> {
    fn problem(&self, reason: &str, ids: &[&str], groups: &[ServiceInfo]) -> ProblemInfo {
        let &Self { service, trouble, credential } = self;
        let problem = trouble.problem(service, &names(ids), reason);
        let is_running =
            groups.iter().any(|it| it.base_service == service && it.state == ServiceState::Running);
        let (severity, consequence) = if is_running {
            (Severity::Error, "Other workers handle its events.")
        } else {
            (Severity::Critical, "Its events wait, and none is lost.")
        };
        ProblemInfo {
            severity,
            detail: format!(
                "{} {consequence} These instances use the credential {credential}.",
                problem.detail
            ),
            command: COMMAND.to_owned(),
            ..problem
        }
    }
}

/// Instances work only while they have a link to the leader, and any node can become the leader.
fn closed_ports(nodes: &[NodeInfo]) -> Option<ProblemInfo> {
    let up = nodes.iter().filter(|node| node.state == NodeState::Up);
    let (open, closed): (Vec<_>, Vec<_>) = up.partition(|node| node.instances_address.is_some());
    let closed: Vec<_> = closed.iter().map(|node| node.name.as_str()).collect();
    (!open.is_empty() && !closed.is_empty()).then(|| ProblemInfo {
        detail:
            "While one of these nodes is the leader, no instance can publish or handle events. Set \
                 instances.listen on all nodes, and restart the nodes that lacked it."
                .to_owned(),
        command: "tidings node ls".to_owned(),
        ..problem(
            Severity::Error,
            ProblemKind::InstancesNotAdmitted,
            format!("Instances cannot connect to {}", names(&closed)),
        )
    })
}

fn names(all: &[impl Borrow<str>]) -> String {
    match all.split_at_checked(NAMES_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => all.join(", "),
    }
}
