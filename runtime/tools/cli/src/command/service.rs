//! `tidings service`: lists and operates services, shows their supervision trees, and lists instances.

use std::time::Duration;

use clap::Subcommand;
use tidings::api::routes::{ListSupervisors, RestartService, ShowSupervisors};
use tidings::api::{
    ChildInfo, ChildState, Empty, RestartInfo, RestartPolicy, SupervisorInfo, WorkersState,
    printable,
};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;
use tidings_config::quantity::show_duration;
use tidings_types::name::service_of;
use tidings_types::offset::EventPosition;

use crate::command::event_tree::tree as branch;
use crate::command::{group, instance, work};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Group(group::Command),
    /// List running events with their progress, and waiting, failed and finished events
    Work(work::Args),
    /// Show the cluster's supervision tree, with current events and last crashes
    Tree {
        /// Show only this service
        #[arg(value_name = "SERVICE")]
        group: Option<String>,
    },
    /// List instances (processes that run services but store no events) with their versions, services and last errors
    Instances,
    /// Restart a service on all nodes and instances. In-flight events are redelivered
    ///
    /// For a service that connects over HTTP, this ends all leases.
    Restart {
        /// Name of the service
        #[arg(value_name = "SERVICE")]
        group: String,
    },
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    match command {
        Command::Group(command) => group::run(context, command).await,
        Command::Work(args) => work::run(context, args).await,
        Command::Tree { group } => show_tree(context, group).await,
        Command::Instances => instance::list(context).await,
        Command::Restart { group } => restart(context, &group).await,
    }
}

async fn show_tree(context: &Context, group: Option<String>) -> Result<(), CliError> {
    let server = context.client()?;
    let output = &context.output;
    let services: Vec<SupervisorInfo> = match group {
        Some(group) => server.call(ShowSupervisors::request(&group)).await?,
        None => server.call(ListSupervisors::request()).await?,
    };
    output.one(&services, |services| tree(services))?;
    match services.iter().find(|service| service.reason.is_some()) {
        Some(_) => output.next(&["tidings status"]),
        None if services.is_empty() => {
            output.hint("no services are running");
            output.next(&["tidings service instances"]);
        }
        None => output.next(&["tidings service ls"]),
    }
    Ok(())
}

async fn restart(context: &Context, group: &str) -> Result<(), CliError> {
    let restarted = context.client()?.call(RestartService::request(group, &Empty {})).await?;
    let show = |it: &RestartInfo| format!("{} restarts on {}", it.service, it.nodes.join(", "));
    context.output.one(&restarted, show)?;
    context.output.next(&[&format!("tidings service tree {group}")]);
    Ok(())
}

/// Draws the supervisors, which are ordered by service, as one tree.
fn tree(supervisors: &[SupervisorInfo]) -> String {
    let mut services = Vec::new();
    for of_service in supervisors.chunk_by(|a, b| service_name(a) == service_name(b)) {
        let name = of_service.first().map_or("", service_name);
        let restarts = count_noun(of_service.iter().map(|one| one.restarts).sum(), "restart");
        services.push(branch(
            format!("{name}   {restarts}"),
            of_service.iter().map(of_supervisor).collect(),
        ));
    }
    branch("cluster".to_owned(), services).join("\n")
}

fn service_name(supervisor: &SupervisorInfo) -> &str {
    service_of(&supervisor.service).0
}

fn of_supervisor(supervisor: &SupervisorInfo) -> Vec<String> {
    let SupervisorInfo { node, state, strategy, restarts, reason, busy, .. } = supervisor;
    let mut head = format!("supervisor on {node}   {state}");
    if *state == WorkersState::Unreachable {
        return vec![head];
    }
    let strategy = strategy.as_str().replace('_', " ");
    head += &format!("   {strategy}   {}", count_noun(*restarts, "restart"));
    if let Some(reason) = reason {
        head += &format!("   {}", printable(reason));
    }
    // Idle workers share one line, so that an unusual one stands out.
    let (idle, listed): (Vec<_>, Vec<_>) =
        supervisor.children.iter().partition(|child| is_idle_worker(child));
    let mut children: Vec<_> = listed.iter().map(|child| vec![of_child(child)]).collect();
    let n_others = u64::from(supervisor.omitted) + idle.len() as u64;
    if n_others > 0 {
        let noun =
            if listed.iter().any(|child| child.is_worker()) { "more worker" } else { "worker" };
        let n_listed_busy = listed.iter().filter(|child| child.running.is_some()).count();
        let activity = match busy.saturating_sub(n_listed_busy as u32) {
            0 => "idle".to_owned(),
            n_busy => format!("{n_busy} busy"),
        };
        children.push(vec![format!("{}   {activity}", count_noun(n_others, noun))]);
    }
    branch(head, children)
}

fn is_idle_worker(child: &ChildInfo) -> bool {
    child.is_worker()
        && child.state == ChildState::Running
        && child.in_flight == 0
        && child.running.is_none()
        && child.last_reason.is_none()
}

fn of_child(child: &ChildInfo) -> String {
    let ChildInfo { name, state, since_ms, .. } = child;
    let mut parts = vec![format!("{name}   {state} {}", shown(*since_ms))];
    if child.restart != RestartPolicy::Permanent {
        parts.push(child.restart.to_string());
    }
    if let Some(running) = &child.running {
        let others = child.in_flight.saturating_sub(1);
        let behind = if others > 0 { format!(", {others} behind it") } else { String::new() };
        parts.push(format!(
            "at {} @{} {} attempt {} for {}{behind}",
            running.topic,
            EventPosition::new(running.partition, running.offset),
            running.id,
            running.attempt,
            shown(running.running_ms)
        ));
    } else if child.in_flight > 0 {
        parts.push(format!("holds {}", count_noun(child.in_flight, "event")));
    }
    // Handlers block for microseconds all the time; only a long block is worth showing.
    if let Some(blocked_ms) = child.blocked_ms.filter(|blocked_ms| *blocked_ms >= 1_000) {
        parts.push(format!("HAS NOT YIELDED for {}", shown(blocked_ms)));
    }
    if child.restarts > 0 {
        parts.push(count_noun(child.restarts, "restart"));
    }
    parts.extend(child.last_reason.iter().map(|reason| format!("last: {}", printable(reason))));
    parts.join("   ")
}

/// Formats a duration, in whole seconds from one second on.
fn shown(ms: u64) -> String {
    let ms = if ms < 1_000 { ms } else { ms / 1_000 * 1_000 };
    show_duration(Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use tidings::api::{RestartStrategy, RunningInfo};

    use super::*;

    fn child(name: &str) -> ChildInfo {
        ChildInfo {
            name: name.to_owned(),
            restart: RestartPolicy::Permanent,
            state: ChildState::Running,
            since_ms: 61_250,
            restarts: 0,
            last_reason: None,
            in_flight: 0,
            running: None,
            blocked_ms: None,
        }
    }

    /// Current event, blocked handler and last crash of each worker are visible at a glance.
    #[test]
    fn tree_tells_what_each_child_does() {
        let running = RunningInfo {
            topic: "users".to_owned(),
            partition: 0,
            offset: 7,
            id: "e-7".to_owned(),
            kind: "user.signed_up.v1".to_owned(),
            attempt: 2,
            running_ms: 4_200,
        };
        let busy = ChildInfo {
            in_flight: 3,
            running: Some(running),
            blocked_ms: Some(4_200),
            restarts: 1,
            last_reason: Some("no such host".to_owned()),
            ..child("worker 0")
        };
        let poller = ChildInfo { restart: RestartPolicy::Transient, ..child("task poll") };
        let service = SupervisorInfo {
            service: "mail".to_owned(),
            node: "n2".to_owned(),
            state: WorkersState::Running,
            reason: None,
            strategy: RestartStrategy::RestForOne,
            restarts: 1,
            children: vec![poller, busy, child("worker 1")],
            ..SupervisorInfo::default()
        };
        let large = SupervisorInfo {
            node: "i1".to_owned(),
            children: Vec::new(),
            restarts: 2,
            busy: 40,
            omitted: 100,
            ..service.clone()
        };
        let down = SupervisorInfo {
            service: "users".to_owned(),
            node: "n3".to_owned(),
            state: WorkersState::Unreachable,
            ..SupervisorInfo::default()
        };
        let expected = [
            "cluster",
            "├─ mail   3 restarts",
            "│  ├─ supervisor on n2   running   rest for one   1 restart",
            "│  │  ├─ task poll   running 1m 1s   transient",
            "│  │  ├─ worker 0   running 1m 1s   at users @7 e-7 attempt 2 for 4s, 2 behind it   \
             HAS NOT YIELDED for 4s   1 restart   last: no such host",
            "│  │  └─ 1 more worker   idle",
            "│  └─ supervisor on i1   running   rest for one   2 restarts",
            "│     └─ 100 workers   40 busy",
            "└─ users   0 restarts",
            "   └─ supervisor on n3   unreachable",
        ];
        assert_eq!(tree(&[service, large, down]), expected.join("\n"));
    }
}
