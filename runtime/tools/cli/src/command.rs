//! The commands, one module each.

// Modules that several commands share come first.

mod event_text;
mod event_tree;

mod cluster_flags;

mod backup_text;

mod retracted;

mod new_directory;

mod audit;

mod backup;

mod bridge;

mod certs;

mod completions;

mod config;

mod consume;

mod confirmation;

mod credential;

mod dead;

mod down;

mod erase;

mod event;

mod group_forget;

mod group_seek;
mod group_set;

mod group_text;

mod group;

mod instance;

mod kill;

mod logs;

mod new;

#[cfg(feature = "postgres")]
mod outbox;

mod ps;

mod recover;

mod node_check;

mod node;

mod reply;

mod publish;

mod restore;

mod scale;

mod schedule;

mod scheduled;

mod schema_check;

mod schema;

mod serve;

mod service;

mod state;

mod status;

mod tail;

mod topic;

mod up;
mod webhook;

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
  78  the configuration or the data directory cannot be used";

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
    help::with_sections(with_list_aliases(Tidings::command()))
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
    /// Run a node with three example services and simulated sign-ups
    #[cfg(feature = "devtools")]
    Demo(demo::Args),
    /// Make a service with a test and a project file, in a new folder
    New(new::Args),
    /// Run a node without services, until SIGTERM or Ctrl-C
    Serve(serve::Args),
    Up(up::Args),
    /// Stop all instances and nodes of a cluster
    Down(down::Args),
    /// Show the nodes and instances of a cluster with their processes
    Ps(ps::Args),
    /// Print the log lines of a node, an instance or a service
    Logs(logs::Args),
    /// Kill nodes or instances, as a crash would
    Kill(cluster_flags::ProcessNames),
    /// Suspend nodes or instances: nothing answers until they are revived
    Pause(cluster_flags::ProcessNames),
    /// Start killed nodes or instances again, or continue suspended ones
    Revive(cluster_flags::ProcessNames),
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
    /// Wait for the reply to a request that is stored already
    Reply(reply::Args),
    /// Print events of one or more topics, by default only new ones
    Tail(tail::Args),
    Consume(consume::Args),
    /// Show how each group handled an event, and the chain of an event or a key
    Event(event::Args),
    /// Topics: list, show, create, set retention
    #[command(subcommand, visible_alias = "t")]
    Topic(topic::Command),
    /// Schemas of event types: list, show, register, remove, check a change
    #[command(subcommand)]
    Schema(schema::Command),
    /// Print the AsyncAPI 3 document of all topics, types and groups
    Asyncapi,
    /// Consumer groups: list, show, pause, seek
    #[command(subcommand, visible_alias = "g")]
    Group(group::Command),
    /// Services with their workers and tasks: show the tree, restart
    #[command(subcommand, visible_alias = "s")]
    Service(service::Command),
    /// Nodes of the cluster: list, add, replace, drain, remove, check, recover
    #[command(subcommand, visible_alias = "n")]
    Node(node::Command),
    /// Service instances, which run services and store no events: list
    #[command(subcommand, visible_alias = "i")]
    Instance(instance::Command),
    /// Credentials and roles: create, list, allow, deny, rotate, revoke
    #[command(subcommand)]
    Credential(credential::Command),
    /// Show who has changed what
    Audit(audit::Args),
    /// The outbox and the inbox in PostgreSQL: print their SQL
    #[cfg(feature = "postgres")]
    #[command(subcommand)]
    Outbox(outbox::Command),
    /// Bridges to brokers, outboxes and webhooks: list, show, pause, resume
    #[command(subcommand)]
    Bridge(bridge::Command),
    /// Outgoing webhooks: make a secret; `bridge` lists them
    #[command(subcommand)]
    Webhook(webhook::Command),
    /// Dead letters: events a group could not handle
    #[command(subcommand, visible_alias = "dlq")]
    Dead(dead::Command),
    /// State and timers of the keys of a stateful service: get, list, set, remove
    #[command(subcommand)]
    State(state::Command),
    /// Cron schedules: list, show, set, run now, remove
    #[command(subcommand)]
    Schedule(schedule::Command),
    /// Single events that are published later: list, cancel
    #[command(subcommand)]
    Scheduled(scheduled::Command),
    Erase(erase::Args),
    Backup(backup::Args),
    Restore(restore::Args),
    /// Show the health of the cluster, and what to do about its problems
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
    /// Node certificates: create, show
    #[command(subcommand)]
    Certs(certs::Command),
    /// The former name of `node check`
    #[command(subcommand, hide = true)]
    Log(node_check::FormerName),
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
            Self::Kill(names) => wait_for(kill::kill(context, names)),
            Self::Pause(names) => wait_for(kill::pause(context, names)),
            Self::Revive(names) => wait_for(kill::revive(context, names)),
            Self::Scale(args) => wait_for(scale::scale(context, args)),
            Self::Restart(args) => wait_for(scale::restart(context, args)),
            Self::Detached(args) => detached::run(args),
            Self::Attached(args) => detached::run_attached(args),
            Self::Publish(args) => wait_for(publish::run(context, args)),
            Self::Reply(args) => wait_for(reply::run(context, args)),
            Self::Audit(args) => wait_for(audit::run(context, args)),
            Self::Tail(args) => wait_for(tail::run(context, args)),
            Self::Consume(args) => wait_for(consume::run(context, args)),
            Self::Event(args) => wait_for(event::run(context, args)),
            Self::Topic(command) => wait_for(topic::run(context, command)),
            Self::Schema(command) => wait_for(schema::run(context, command)),
            Self::Asyncapi => wait_for(schema::asyncapi(context)),
            Self::Group(command) => wait_for(group::run(context, command)),
            Self::Service(command) => wait_for(service::run(context, command)),
            Self::Node(command) => wait_for(node::run(context, command)),
            Self::Instance(command) => wait_for(instance::run(context, command)),
            Self::Credential(command) => wait_for(credential::run(context, command)),
            #[cfg(feature = "postgres")]
            Self::Outbox(command) => outbox::run(context, command),
            Self::Bridge(command) => wait_for(bridge::run(context, command)),
            Self::Webhook(command) => webhook::run(context, command),
            Self::Dead(command) => wait_for(dead::run(context, command)),
            Self::State(command) => wait_for(state::run(context, command)),
            Self::Schedule(command) => wait_for(schedule::run(context, command)),
            Self::Scheduled(command) => wait_for(scheduled::run(context, command)),
            Self::Erase(args) => wait_for(erase::run(context, args)),
            Self::Backup(args) => backup::run(context, args),
            Self::Restore(args) => restore::run(context, args),
            Self::Status(args) => wait_for(status::run(context, args)),
            #[cfg(feature = "devtools")]
            Self::Verify(args) => verify::run(context, args),
            #[cfg(feature = "devtools")]
            Self::VerifyNode(args) => verify::node::run(args),
            #[cfg(feature = "devtools")]
            Self::Bench(command) => bench::run(context, command),
            Self::Certs(command) => certs::run(context, command),
            Self::Log(node_check::FormerName::Check(args)) => node_check::run(context, args),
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
        for line in ["tidings group ls", "tidings schema ls", "tidings backup ls dir"] {
            let short = parse(line);
            let long = parse(&line.replace(" ls", " list"));
            assert_eq!(format!("{short:?}"), format!("{long:?}"));
        }
    }

    #[test]
    fn node_check_keeps_its_former_name() {
        assert!(matches!(parse("tidings node check dir"), Command::Node(node::Command::Check(_))));
        assert!(matches!(parse("tidings log check dir"), Command::Log(_)));
    }
}
