//! `tidings service`: lists and operates services, shows their supervision trees, and lists instances.

use std::time::Duration;

use clap::Subcommand;
use tidings::api::routes::{ListServices, RestartService, ShowService};
use tidings::api::{ChildInfo, Empty, RestartInfo, RestartPolicy, ServiceInfo};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::count_noun;
use tidings_config::quantity::show_duration;
use tidings_types::offset::EventPosition;

use crate::command::{group, instance, work};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Group(group::Command),
    /// List the events that run, with their progress, and those that wait, have failed or are done
    Work(work::Args),
    /// Show services with their tasks and workers, current events and last crashes
    Tree {
        /// Only this service; from another node or an instance if this node does not run it
        #[arg(value_name = "SERVICE")]
        group: Option<String>,
    },
    /// List the instances, which run services and store no events, with their versions, services and last errors
    Instances,
    /// Restart a service on all nodes and instances. Its events in flight are redelivered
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
    let services: Vec<ServiceInfo> = match group {
        Some(group) => vec![server.call(ShowService::request(&group)).await?],
        None => server.call(ListServices::request()).await?,
    };
    output.one(&services, |services| tree(services))?;
    match services.iter().find(|service| service.reason.is_some()) {
        Some(_) => output.next(&["tidings status"]),
        None if services.is_empty() => {
            output.hint("no services run on this node");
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

fn tree(services: &[ServiceInfo]) -> String {
    services.iter().map(of_service).collect::<Vec<_>>().join("\n")
}

fn of_service(service: &ServiceInfo) -> String {
    let ServiceInfo { group, node, state, strategy, restarts, .. } = service;
    // An instance does not report its strategy.
    let strategy = strategy.as_str();
    let strategy =
        if strategy.is_empty() { "an instance".to_owned() } else { strategy.replace('_', " ") };
    let restarts = count_noun(*restarts, "restart");
    let mut lines = vec![format!("{group}   {state} on {node}   {strategy}   {restarts}")];
    lines.extend(service.reason.iter().map(|reason| format!("│  {reason}")));
    let mut children: Vec<_> = service.children.iter().map(of_child).collect();
    if service.omitted > 0 {
        let omitted = count_noun(
            service.omitted.into(),
            if children.is_empty() { "worker" } else { "more worker" },
        );
        children.push(format!("{omitted}   {} of all {} are busy", service.busy, service.workers));
    }
    for (idx, child) in children.iter().enumerate() {
        let branch = if idx + 1 == children.len() { "└─" } else { "├─" };
        lines.push(format!("{branch} {child}"));
    }
    lines.join("\n")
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
    parts.extend(child.last_reason.iter().map(|reason| format!("last: {reason}")));
    parts.join("   ")
}

/// Formats a duration, in whole seconds from one second on.
fn shown(ms: u64) -> String {
    let ms = if ms < 1_000 { ms } else { ms / 1_000 * 1_000 };
    show_duration(Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use tidings::api::{ChildState, RestartStrategy, RunningInfo, ServiceState};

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
        let service = ServiceInfo {
            group: "mail".to_owned(),
            node: "n2".to_owned(),
            state: ServiceState::Running,
            reason: None,
            strategy: RestartStrategy::RestForOne,
            restarts: 1,
            children: vec![poller, busy, child("worker 1")],
            ..ServiceInfo::default()
        };
        let expected = "mail   running on n2   rest for one   1 restart\n\
            ├─ task poll   running 1m 1s   transient\n\
            ├─ worker 0   running 1m 1s   at users @7 e-7 attempt 2 for 4s, 2 behind it   \
            HAS NOT YIELDED for 4s   1 restart   last: no such host\n\
            └─ worker 1   running 1m 1s";
        assert_eq!(tree(std::slice::from_ref(&service)), expected);
        let large = tree(&[ServiceInfo { workers: 102, busy: 40, omitted: 100, ..service }]);
        assert!(large.ends_with("\n└─ 100 more workers   40 of all 102 are busy"), "{large}");
    }
}
