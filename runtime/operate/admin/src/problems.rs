//! Problems that need attention: one table for the dashboard, `/v1/status` and `tidings status`.
//!
//! One cause is one problem: events that wait for a node that is down belong to that node's
//! problem. The problems that a node finds in itself come from [`node`], and the
//! reasons why the events of a group wait come from [`group`]. Service instances have theirs in [`instance`].

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use tidings_actors::status::bridge::{bridge_group, bridge_name};
use tidings_api::{
    BacklogInfo, BridgeDirection, BridgeInfo, BridgeState, InstanceInfo, InstanceState, Membership,
    NodeInfo, NodeRole, NodeState, PausedBy, ProblemInfo, ProblemKind, ServiceInfo, ServiceState,
    Severity,
};
use tidings_types::cell::{INGRESS_PREFIX, SENDER_GROUP};

use crate::problems::advice::Advice;
use crate::problems::group::GroupProblems;
use crate::problems::instance::of_instances;
use crate::problems::text::{count, problem};

mod advice;
pub(crate) mod cell;
mod corruption;
pub(crate) mod credentials;
pub(crate) mod cycle;
pub(crate) mod disk;
pub(crate) mod duplicates;
pub(crate) mod erasures;
pub(crate) mod failed_events;
mod group;
mod instance;
pub(crate) mod log;
pub(crate) mod losses;
pub(crate) mod missed;
pub(crate) mod node;
mod quotas;
pub(crate) mod replay;
pub(crate) mod requests;
pub(crate) mod retention;
pub(crate) mod runs;
pub(crate) mod schedule;
mod schemas;
mod service;
pub(crate) mod stall;
pub(crate) mod steps;
pub(crate) mod text;

mod upgrade;

/// All problems, the most severe first.
pub(crate) fn problems(
    nodes: &[NodeInfo],
    instances: &[InstanceInfo],
    groups: &[ServiceInfo],
    bridges: &[BridgeInfo],
) -> Vec<ProblemInfo> {
    let mut problems = of_nodes(nodes);
    problems.extend(upgrade::of_versions(nodes));
    problems.extend(of_instances(instances, nodes, groups));
    let mut services = BTreeMap::<&str, Vec<&ServiceInfo>>::new();
    for group in groups {
        services.entry(&group.base_service).or_default().push(group);
    }
    let is_down = |name: &str| {
        nodes.iter().any(|node| node.name == name && node.state != NodeState::Up)
            || instances.iter().any(|it| it.id == name && it.state == InstanceState::Lost)
    };
    for (service, groups) in services {
        let is_here = |group: &&&ServiceInfo| !group.node.as_deref().is_some_and(is_down);
        let groups: Vec<_> = groups.iter().filter(is_here).copied().collect();
        problems.extend(of_service(service, &groups, instances));
    }
    // The link of a cell has no members, so only its task and its pause count as those of a service.
    problems.retain(|problem| {
        let is_of_task = matches!(
            problem.kind,
            ProblemKind::Paused
                | ProblemKind::Restarting
                | ProblemKind::CannotStart
                | ProblemKind::Stopped
        );
        is_of_task || problem.service.as_deref() != Some(SENDER_GROUP)
    });
    // The problem of a node whose threads are all blocked names the handlers.
    let blocked = problems.iter().filter(|problem| problem.kind == ProblemKind::HandlersBlocked);
    let blocked: Vec<_> = blocked.map(|problem| problem.node.clone()).collect();
    problems.retain(|problem| {
        problem.kind != ProblemKind::Blocking || !blocked.contains(&problem.node)
    });
    problems.extend(dead_letters(groups));
    problems.extend(groups.iter().filter_map(runs::failed_runs));
    problems.extend(groups.iter().filter_map(runs::unreceived_signals));
    for mut problem in bridges.iter().filter(|it| it.state == BridgeState::Failing).map(of_bridge) {
        let is_symptom = |known: &mut ProblemInfo| {
            known.base_service == problem.base_service
                && matches!(
                    known.kind,
                    ProblemKind::Behind
                        | ProblemKind::BlockedKey
                        | ProblemKind::Failing
                        | ProblemKind::Retrying
                )
        };
        for symptom in problems.extract_if(.., is_symptom) {
            problem.severity = problem.severity.max(symptom.severity);
            problem.since = problem.since.or(symptom.since);
        }
        problems.push(problem);
    }
    for problem in problems.iter_mut().filter(|problem| problem.kind == ProblemKind::Paused) {
        explain_paused_bridge(problem, groups, bridges);
    }
    for paused in bridges.iter().filter(|it| it.state == BridgeState::Paused) {
        let group = Some(bridge_group(&paused.name));
        problems
            .retain(|problem| problem.kind != ProblemKind::Retrying || problem.service != group);
    }
    problems.extend(bridges.iter().flat_map(notes_on_bridge));
    sort(&mut problems);
    problems
}

/// Whether a group runs, and has the problem `failing`.
pub(crate) fn is_failing(group: &ServiceInfo) -> bool {
    let unknown = BacklogInfo::default();
    let backlog = group.backlog.as_ref().unwrap_or(&unknown);
    group.state == ServiceState::Running
        && GroupProblems { group, backlog, lag: group.lag, advice: Advice::of(group, &[]) }
            .failing()
            .is_some()
}

/// Drops the problem that a group is not running if another problem says why its service handles nothing.
pub(crate) fn drop_explained(problems: &mut Vec<ProblemInfo>) {
    let causes = problems.iter().filter(|problem| problem.severity == Severity::Critical);
    let services: Vec<_> = causes.map(|problem| problem.base_service.clone()).collect();
    problems.retain(|problem| {
        problem.kind != ProblemKind::NotRunning || !services.contains(&problem.base_service)
    });
}

/// Puts the most severe problems first. The sort is stable, so that the order does not change from second to second.
pub(crate) fn sort(problems: &mut [ProblemInfo]) {
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity.level()));
}

fn of_nodes(nodes: &[NodeInfo]) -> Vec<ProblemInfo> {
    let mut problems = Vec::new();
    let majority = Majority::of(nodes);
    let (up, down): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.state == NodeState::Up);
    if majority.is_lost() {
        let voters: Vec<_> =
            down.iter().copied().filter(|node| node.member == Membership::Voter).collect();
        let detail = format!(
            "{majority}, and a majority of {} is required. Stored events are safe; publishers get an error and can \
             retry. As a last resort, if these nodes are lost for good, build a new cluster from one survivor's \
             data: see `tidings node recover --help`.",
            majority.n_needed
        );
        problems.push(unavailable(detail, start_command(&voters)));
    } else if up.iter().all(|node| node.role != NodeRole::Leader) {
        let detail = "This node does not know of a leader. An election takes about a second; if this persists, the \
                      cause appears here.";
        problems.push(unavailable(detail.to_owned(), "tidings status".to_owned()));
    }
    if let Some(node) = up.first().filter(|_| up.iter().all(|node| node.drain.is_some())) {
        let how = if node.can_revive {
            format!(": `tidings restart {}`", node.name)
        } else {
            String::new()
        };
        problems.push(ProblemInfo {
            detail: format!("All running nodes are drained. They resume after a restart{how}."),
            command: "tidings node ls".to_owned(),
            ..problem(Severity::Outage, ProblemKind::Drained, "No node handles events")
        });
    }
    problems.extend(up.iter().flat_map(|node| node.problems.iter().cloned()));
    problems.extend(down.iter().map(|node| node_down(node, &majority)));
    problems
}

fn unavailable(detail: String, command: String) -> ProblemInfo {
    ProblemInfo {
        detail,
        command,
        ..problem(Severity::Outage, ProblemKind::Unavailable, "Publishing is unavailable")
    }
}

/// How many of the voters are up. Learners are no part of a majority.
struct Majority {
    n_up: usize,
    /// The number of voters, which is 0 on a node that has not joined yet.
    n_voters: usize,
    n_needed: usize,
}

impl Majority {
    fn of(nodes: &[NodeInfo]) -> Self {
        let voters = || nodes.iter().filter(|node| node.member == Membership::Voter);
        let n_up = voters().filter(|it| it.state == NodeState::Up).count();
        let n_voters = voters().count();
        Self { n_up, n_voters, n_needed: n_voters / 2 + 1 }
    }

    const fn is_lost(&self) -> bool {
        self.n_up < self.n_needed && self.n_voters > 0
    }
}

impl fmt::Display for Majority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} voting nodes are up", self.n_up, self.n_voters)
    }
}

fn node_down(node: &NodeInfo, majority: &Majority) -> ProblemInfo {
    let consequence = match majority.n_up.cmp(&majority.n_needed) {
        _ if node.member != Membership::Voter => "It does not vote.".to_owned(),
        Ordering::Greater => format!("{majority}. Publishing continues."),
        Ordering::Equal => format!("{majority}. Publishing stops if one more fails."),
        Ordering::Less => format!("{majority}. It is needed for a majority."),
    };
    if node.halt_reason.is_some() {
        // A change of the members must be committed.
        let (advice, command) = if majority.is_lost() {
            (". It can be replaced only while a majority is up", "tidings status".to_owned())
        } else {
            let command = format!("tidings node replace {} --with NEW", node.name);
            (", start a new node, and let that one take over", command)
        };
        return ProblemInfo {
            detail: format!(
                "{consequence} Its log contradicts the cluster, so it will not start again. Keep its \
                 data directory{advice}."
            ),
            error: node.halt_reason.clone(),
            since: node.state_since.clone(),
            node: Some(node.name.clone()),
            command,
            ..problem(
                Severity::Critical,
                ProblemKind::NodeHalted,
                format!("{} has halted", node.name),
            )
        };
    }
    let is_down = match node.state {
        NodeState::NotResponding => "does not respond",
        _ => "is down",
    };
    ProblemInfo {
        detail: format!(
            "{consequence} Start {name} again, or fix its network if it is running; it catches up automatically. If \
             its data is lost or rejected, replace it: `tidings node replace {name} --with NEW`.",
            name = node.name
        ),
        error: node.link_error.clone().filter(|_| node.state == NodeState::Unreachable),
        since: node.state_since.clone(),
        node: Some(node.name.clone()),
        command: start_command(&[node]),
        ..problem(Severity::Error, ProblemKind::NodeDown, format!("{} {is_down}", node.name))
    }
}

/// The command that helps to start these nodes again. On machines of their own, nodes are started by systemd,
/// Kubernetes or by hand.
fn start_command(nodes: &[&NodeInfo]) -> String {
    if !nodes.iter().all(|node| node.can_revive) {
        return "tidings node ls".to_owned();
    }
    let names = nodes.iter().map(|node| format!(" {}", node.name));
    format!("tidings chaos revive{}", names.collect::<String>())
}

/// The problems of a service, including its events that are retried or wait for an operator.
fn of_service(
    service: &str,
    groups: &[&ServiceInfo],
    instances: &[InstanceInfo],
) -> Vec<ProblemInfo> {
    let sum = |count: fn(&ServiceInfo) -> u64| groups.iter().map(|group| count(group)).sum::<u64>();
    let lag = sum(|group| group.lag);
    let mut problems = Vec::<ProblemInfo>::new();
    let unknown = BacklogInfo::default();
    for group in groups {
        let backlog = group.backlog.as_ref().unwrap_or(&unknown);
        let advice = Advice::of(group, instances);
        for problem in (GroupProblems { group, backlog, lag, advice }).all() {
            // The groups of a broadcast service often have the same problem.
            if problems.iter().all(|known| known.title != problem.title) {
                problems.push(problem);
            }
        }
    }
    let is_handled = problems.iter().all(|problem| problem.severity < Severity::Error);
    let n_paused = sum(|it| it.paused_events);
    let n_retrying = sum(|it| it.retrying);
    let group = groups.iter().max_by_key(|group| group.retrying);
    let Some(group) = group.filter(|group| group.retrying > 0) else {
        return problems;
    };
    let base = ProblemInfo {
        error: group.last_error.clone(),
        base_service: Some(service.to_owned()),
        service: Some(group.name.clone()),
        command: format!("tidings service retrying {}", group.name),
        ..ProblemInfo::default()
    };
    if n_paused > 0 {
        let mut paused = ProblemInfo {
            severity: Severity::Warning,
            kind: ProblemKind::PausedKeys,
            title: format!(
                "{service}: {} for an operator",
                count(n_paused, "event waits", "events wait")
            ),
            detail: format!(
                "No more retries are scheduled. Later events with the same key wait too. Fix the cause, then run \
                 `tidings service retry {} --all`.",
                group.name
            ),
            ..base.clone()
        };
        if group.runs.is_some() {
            paused.detail = format!(
                "Workflow runs keep their progress, and later events with the same key wait too. Fix the cause, \
                 then see `tidings workflow resume --help`. `{}` also lists other handlers' events.",
                base.command
            );
            paused.command = format!("tidings workflow ls {} --status paused", group.name);
        }
        problems.push(paused);
    }
    if is_handled && n_paused < n_retrying {
        let n_events = count(n_retrying - n_paused, "event", "events");
        problems.push(ProblemInfo {
            severity: Severity::Notice,
            kind: ProblemKind::Retrying,
            title: format!("{service}: {n_events} retrying"),
            detail: "Retries use backoff, which blocks only events with the same key.".to_owned(),
            ..base
        });
    }
    problems
}

fn of_bridge(bridge: &BridgeInfo) -> ProblemInfo {
    let BridgeInfo { name, url, lag, .. } = bridge;
    let waiting = match lag {
        Some(lag) => format!(" {} pending.", count(*lag, "event is", "events are")),
        None => String::new(),
    };
    let group = bridge_group(name);
    ProblemInfo {
        detail: format!("It keeps retrying at {url}.{waiting}"),
        error: bridge.last_error.clone(),
        since: bridge.state_since.clone(),
        base_service: Some(group.clone()),
        service: Some(group.clone()),
        command: format!("tidings bridge show {name}"),
        ..problem(Severity::Error, ProblemKind::Failing, format!("{group} is failing"))
    }
}

/// Rewrites the problem of a paused group if that group is a bridge. A webhook also pauses itself, and the error of its
/// waiting event then says why.
fn explain_paused_bridge(
    problem: &mut ProblemInfo,
    groups: &[ServiceInfo],
    bridges: &[BridgeInfo],
) {
    let group = groups.iter().find(|group| problem.service.as_ref() == Some(&group.name));
    let Some(group) = group.filter(|it| it.paused_by == Some(PausedBy::Operator)) else {
        return;
    };
    let Some(bridge) = bridges.iter().find(|it| bridge_group(&it.name) == group.name) else {
        return;
    };
    problem.detail = match bridge.direction {
        BridgeDirection::In => format!("Events wait at {} until it is resumed.", bridge.url),
        _ => format!(
            "It sends nothing to {} until it is resumed. {} pending.",
            bridge.url,
            count(group.lag, "event is", "events are")
        ),
    };
    problem.command = format!("tidings bridge resume {}", bridge.name);
    if group.retrying > 0 {
        problem.severity = Severity::Error;
        problem.error.clone_from(&bridge.last_error);
    }
}

fn is_outbox(bridge: &BridgeInfo) -> bool {
    bridge.url.starts_with("postgres:")
}

/// Outboxes and inbound bridges whose settings are gone. No lag shows that, because their events wait elsewhere.
pub(crate) fn unread_sources(
    leader: &str,
    of_leader: &[BridgeInfo],
    groups: &[ServiceInfo],
    bridges: &[BridgeInfo],
) -> Vec<ProblemInfo> {
    let unread = |group: &ServiceInfo| {
        let name = bridge_name(&group.name).filter(|name| !name.contains('.'))?;
        // Any node can read from RabbitMQ, but only the leader reads the sources with positions.
        let mut readers = bridges.iter().filter(|it| it.url.starts_with("amqp")).chain(of_leader);
        let is_read = readers.any(|it| it.name == name);
        (!is_read).then(|| ProblemInfo {
            detail: format!(
                "The leader {leader} has no [outbox.{name}] or [bridge.{name}] in its settings, so events wait at \
                 their source. Add that table on every node. If it is not needed, see `tidings service rm {} \
                 --dry-run`.",
                group.name
            ),
            base_service: Some(group.name.clone()),
            service: Some(group.name.clone()),
            command: "tidings bridge ls".to_owned(),
            ..problem(Severity::Warning, ProblemKind::NotRunning, format!("No node reads the source of {}", group.name))
        })
    };
    let inbound = groups.iter().filter(|it| it.subscriptions.is_empty() && it.patterns.is_empty());
    inbound.filter_map(unread).collect()
}

/// Messages that a bridge could not copy, and the risks that it has found.
fn notes_on_bridge(bridge: &BridgeInfo) -> Vec<ProblemInfo> {
    let BridgeInfo { name, direction, refused, retried, warnings, recent_loss, .. } = bridge;
    let group = bridge_group(name);
    let (one, many, origin) = if is_outbox(bridge) {
        ("row", "rows", "database")
    } else {
        ("message", "messages", "broker")
    };
    let note = |kind, title: String, detail: &str| ProblemInfo {
        detail: detail.to_owned(),
        base_service: Some(group.clone()),
        service: Some(group.clone()),
        command: format!("tidings bridge show {name}"),
        ..problem(Severity::Notice, kind, title)
    };
    let warning = |text| note(ProblemKind::BridgeWarning, format!("{group} has a warning"), text);
    let risks = warnings.iter().filter(|text| Some(*text) != recent_loss.as_ref());
    let mut notes: Vec<_> = risks.map(String::as_str).map(warning).collect();
    if let Some(loss) = recent_loss {
        let title = format!("{group} has lost {many} at its {origin}");
        notes.push(ProblemInfo {
            severity: Severity::Error,
            ..note(ProblemKind::EventsLost, title, loss)
        });
    }
    // The events that a bridge could not write are dead letters.
    if *direction == BridgeDirection::In && refused > retried {
        let title = format!("{group} has rejected {}", count(refused - retried, one, many));
        // Besides the ingress topics of a cell, only the bridges that serve topics at a broker have dots in their names.
        let place = if name.contains('.') && !group.starts_with(INGRESS_PREFIX) {
            "among the dead letters at the broker".to_owned()
        } else {
            format!("in the topic {group}.refused")
        };
        let detail = format!("Each {one} that cannot become an event is {place}, with the reason.");
        // The service that has committed a row counts on its event. The problem ends when the row is dealt with.
        let severity = if is_outbox(bridge) { Severity::Error } else { Severity::Notice };
        notes.push(ProblemInfo { severity, ..note(ProblemKind::RefusedMessages, title, &detail) });
    }
    notes
}

fn dead_letters(groups: &[ServiceInfo]) -> Option<ProblemInfo> {
    let n_dead: u64 = groups.iter().map(|group| group.dead_letters).sum();
    (n_dead > 0).then(|| ProblemInfo {
        detail: "Each is stored with its payload and error. Open one to see how to fix it."
            .to_owned(),
        command: "tidings dead ls".to_owned(),
        ..problem(
            Severity::Notice,
            ProblemKind::DeadLetters,
            count(n_dead, "dead letter", "dead letters"),
        )
    })
}

#[cfg(test)]
#[path = "problems_test.rs"]
mod tests;
