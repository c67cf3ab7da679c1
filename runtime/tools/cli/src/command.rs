//! The commands, one module each.

// Each module uses only the modules above it.

mod event_text;
mod event_tree;
mod workflow_text;

mod answers;

mod entries;

mod history;

mod cluster_flags;

mod backup_location;
mod backup_text;

mod retracted;

mod new_directory;

mod restore;

mod backup;

mod migrate;

#[cfg(feature = "postgres")]
mod outbox;

mod webhook;

mod retries;

mod cell_text;

mod bridge;

mod cell;

mod chaos;

mod completions;

mod config;

mod consume;

mod confirmation;

mod audit;

mod credential;

mod reply;

mod cancel;

mod scheduled;

mod event;

mod publish;

mod dead;

mod down;

mod erase;

mod side_effects;

mod group_forget;

mod group_seek;
mod group_set;

mod group_text;

mod group;

mod work;

mod instance;

mod logs;

mod new;

mod ps;

mod certs;

mod recover;

mod node_check;

mod node;

mod scale;

mod schedule;

mod schema_check;

mod schema;

mod serve;

mod service;

mod state;

mod status;

mod tail;

mod topic;
mod topic_give_up;

mod up;

mod workflow;

use std::future::Future;

use clap::{CommandFactory, Parser, Subcommand};
use tidings_command::context::{Context, Global};
use tidings_command::detached;
use tidings_command::error::CliError;
#[cfg(feature = "devtools")]
use tidings_devtools::{bench, demo, verify};

use crate::help;

const EXIT_CODES: &str = "\
Exit codes:
  0   ok
  1   failed
  2   bad usage
  3   the answer is no (status --until-healthy, node safe-to-stop)
  4   timeout, or the outcome is unknown
  78  unusable configuration or data directory";

/// Event-driven microservices as supervised actors on one durable log.
#[derive(Debug, Parser)]
#[command(name = "tidings", version, propagate_version = true, max_term_width = 100)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct Tidings {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The whole command line, from which the parser, the help and the completions are made.
pub(crate) fn definition() -> clap::Command {
    help::with_sections(with_list_aliases(with_negative_numbers(Tidings::command())))
}

/// Lets a key such as `-1001234567890` stand anywhere. No flag is a digit.
fn with_negative_numbers(command: clap::Command) -> clap::Command {
    command.allow_negative_numbers(true).mut_subcommands(with_negative_numbers)
}

/// Lets `list` stand for every `ls`.
fn with_list_aliases(command: clap::Command) -> clap::Command {
    match command.get_name() {
        "ls" => command.visible_alias("list"),
        _ => command.mut_subcommands(with_list_aliases),
    }
}

/// All subcommands. `help.rs` sorts them into sections.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one command")]
pub(crate) enum Command {
    /// Run example services on three nodes, and keep killing the leader
    #[cfg(feature = "devtools")]
    Demo(demo::Args),
    /// Create a service with a test and a project file in a new directory
    New(new::Args),
    /// Run a node without services, until SIGTERM or Ctrl-C
    Serve(serve::Args),
    Up(up::Args),
    /// Stop all instances and nodes of a cluster
    Down(down::Args),
    /// List a local cluster's nodes and instances, with their processes
    Ps(ps::Args),
    /// Print the logs of a node, an instance or a service
    Logs(logs::Args),
    /// Inject faults into a local cluster: kill, pause, revive, partition, heal
    #[command(subcommand)]
    Chaos(chaos::Command),
    Scale(scale::ScaleArgs),
    Restart(scale::RestartArgs),
    /// A program in a session of its own; started by `up`
    #[command(hide = true)]
    Detached(detached::Args),
    /// A program that ends with its parent; started by `verify`
    #[command(hide = true)]
    Attached(detached::Args),
    /// Publish events to a topic
    Publish(publish::Args),
    /// Print events from one or more topics; only new ones by default
    Tail(tail::Args),
    Consume(consume::Args),
    /// Events: trace, cancel, wait for a reply, list scheduled events
    #[command(subcommand)]
    Event(event::Command),
    /// Topics: list, show, create, set retention
    #[command(subcommand, visible_alias = "t")]
    Topic(topic::Command),
    /// Schemas of event types: list, show, register, check a change, print AsyncAPI
    #[command(subcommand)]
    Schema(schema::Command),
    /// Services: list, show, pause, seek, retry, restart, list instances
    #[command(subcommand, visible_alias = "s")]
    Service(service::Command),
    /// Nodes: list, add, replace, drain, remove, check, recover, certificates
    #[command(subcommand, visible_alias = "n")]
    Node(node::Command),
    /// Cells (clusters that share topics): list, move partitions
    #[command(subcommand)]
    Cell(cell::Command),
    /// Credentials and roles: create, list, allow, deny, rotate, revoke, audit
    #[command(subcommand)]
    Credential(credential::Command),
    /// Bridges to brokers, outboxes and webhooks: list, show, pause, resume, retry, set up
    #[command(subcommand)]
    Bridge(bridge::Command),
    /// Dead letters: events a service could not handle
    #[command(subcommand, visible_alias = "dlq")]
    Dead(dead::Command),
    /// Per-key state and timers of stateful services: get, list, set, remove
    #[command(subcommand)]
    State(state::Command),
    /// Workflow runs: list, show, get a result, signal, cancel, resume, restart
    #[command(subcommand)]
    Workflow(workflow::Command),
    /// Cron schedules: list, show, set, run now, remove
    #[command(subcommand)]
    Schedule(schedule::Command),
    Erase(erase::Args),
    Backup(backup::Args),
    Migrate(migrate::Args),
    /// Show cluster health and how to fix any problems
    Status(status::Args),
    #[cfg(feature = "devtools")]
    Verify(verify::Args),
    /// The node under test; started by `verify`
    #[command(hide = true)]
    #[cfg(feature = "devtools")]
    VerifyNode(verify::node::Args),
    /// Run benchmarks
    #[command(subcommand)]
    #[cfg(feature = "devtools")]
    Bench(bench::Command),
    /// Configuration: show settings, print the reference
    #[command(subcommand)]
    Config(config::Command),
    Completions(completions::Args),
}

impl Command {
    pub(crate) fn run(self, context: &Context) -> Result<(), CliError> {
        match self {
            #[cfg(feature = "devtools")]
            Self::Demo(args) => demo::run(context, args),
            Self::New(args) => new::run(context, args),
            Self::Serve(args) => serve::run(context, args),
            Self::Up(args) => wait_for(up::run(context, args)),
            Self::Down(args) => wait_for(down::run(context, args)),
            Self::Ps(args) => wait_for(ps::run(context, args)),
            Self::Logs(args) => wait_for(logs::run(context, args)),
            Self::Chaos(command) => wait_for(chaos::run(context, command)),
            Self::Scale(args) => wait_for(scale::scale(context, args)),
            Self::Restart(args) => wait_for(scale::restart(context, args)),
            Self::Detached(args) => detached::run(args),
            Self::Attached(args) => detached::run_attached(args),
            Self::Publish(args) => wait_for(publish::run(context, args)),
            Self::Tail(args) => wait_for(tail::run(context, args)),
            Self::Consume(args) => wait_for(consume::run(context, args)),
            Self::Event(command) => wait_for(event::run(context, command)),
            Self::Topic(command) => wait_for(topic::run(context, command)),
            Self::Schema(command) => wait_for(schema::run(context, command)),
            Self::Service(command) => wait_for(service::run(context, command)),
            Self::Node(command) => wait_for(node::run(context, command)),
            Self::Cell(command) => wait_for(cell::run(context, command)),
            Self::Credential(command) => wait_for(credential::run(context, command)),
            Self::Bridge(command) => wait_for(bridge::run(context, command)),
            Self::Dead(command) => wait_for(dead::run(context, command)),
            Self::State(command) => wait_for(state::run(context, command)),
            Self::Workflow(command) => wait_for(workflow::run(context, command)),
            Self::Schedule(command) => wait_for(schedule::run(context, command)),
            Self::Erase(args) => wait_for(erase::run(context, args)),
            Self::Backup(args) => backup::run(context, args),
            Self::Migrate(args) => migrate::run(context, args),
            Self::Status(args) => wait_for(status::run(context, args)),
            #[cfg(feature = "devtools")]
            Self::Verify(args) => verify::run(context, args),
            #[cfg(feature = "devtools")]
            Self::VerifyNode(args) => verify::node::run(args),
            #[cfg(feature = "devtools")]
            Self::Bench(command) => bench::run(context, command),
            Self::Config(command) => config::run(context, command),
            Self::Completions(args) => completions::run(context, &args, definition()),
        }
    }
}

/// Runs a client command to its end. Client commands send one request at a time, so a single-threaded runtime is
/// enough.
fn wait_for(command: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(command)
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    /// Some mistakes in the arguments, such as two flags with one name, show only at run time. clap
    /// can check the whole tree.
    #[test]
    fn command_tree_is_sound() {
        definition().debug_assert();
    }

    /// The help separates a command's own flags from global ones, and lists the exit codes.
    #[test]
    fn help_sets_global_flags_apart_and_tells_the_exit_codes() {
        let help = definition().render_long_help().to_string();
        let (_, global) = help.split_once("\nGlobal options:").unwrap();
        for flag in ["--server", "--token-file", "--timeout", "--config", "--output", "--quiet"] {
            assert!(global.contains(flag), "{flag} is not in\n{global}");
        }
        for code in ["0", "1", "2", "3", "4", "78"] {
            assert!(help.contains(&format!("\n  {code} ")), "{code} is not in\n{help}");
        }
    }

    fn parse(line: &str) -> Command {
        let matches = definition().try_get_matches_from(line.split(' ')).unwrap();
        Tidings::from_arg_matches(&matches).unwrap().command
    }

    #[test]
    fn list_stands_for_ls() {
        for line in ["tidings service ls", "tidings schema ls", "tidings backup ls dir"] {
            let short = parse(line);
            let long = parse(&line.replace(" ls", " list"));
            assert_eq!(format!("{short:?}"), format!("{long:?}"));
        }
    }

    /// People can remember only so many commands. A new one belongs under its noun.
    #[test]
    fn top_level_commands_are_few() {
        let root = definition();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let names: Vec<_> = visible.map(clap::Command::get_name).collect();
        assert!(names.len() <= 33, "{names:?}");
    }
}
