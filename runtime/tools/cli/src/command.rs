//! The commands, one module each.

// Modules that several commands share come first.
mod event_ref;

mod event_text;
mod event_tree;

mod cluster_flags;

mod backup_text;

mod new_directory;

mod backup;

mod bridge;

mod certs;

mod config;

mod consume;

mod credential;

mod dead;

mod down;

mod event;

mod group_forget;

mod group_seek;
mod group_set;

mod group_text;

mod group;

mod instance;

mod kill;

mod log;

mod logs;

mod ps;

mod recover;

mod node;

mod publish;

mod restore;

mod scale;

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

use std::future::Future;

use clap::Subcommand;
use tidings_command::context::Context;
use tidings_command::detached;
use tidings_command::error::CliError;
#[cfg(feature = "devtools")]
use tidings_devtools::{bench, demo, verify};

/// All subcommands.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one command")]
pub(crate) enum Command {
    /// Run a node with three example services and simulated sign-ups
    #[cfg(feature = "devtools")]
    Demo(demo::Args),
    /// Run a node without services, until SIGTERM or Ctrl-C
    Serve(serve::Args),
    Up(up::Args),
    /// Stop all instances and nodes of a cluster
    Down(down::Args),
    /// Show the nodes and instances of a cluster with their processes
    Ps(ps::Args),
    /// Print the log of a node, an instance or a service
    Logs(logs::Args),
    /// Kill nodes or instances, as a crash would
    Kill(cluster_flags::ProcessNames),
    /// Pause nodes or instances: nothing answers until they are revived
    Pause(cluster_flags::ProcessNames),
    /// Start killed nodes or instances again, or continue paused ones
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
    /// Services of a node, with their workers and tasks
    #[command(subcommand, visible_alias = "s")]
    Service(service::Command),
    /// Nodes of the cluster: list, add, replace, drain, remove, recover
    #[command(subcommand, visible_alias = "n")]
    Node(node::Command),
    /// Service instances, which run services and store no events: list
    #[command(subcommand, visible_alias = "i")]
    Instance(instance::Command),
    /// Credentials of services: create, list, allow, deny, rotate, revoke
    #[command(subcommand)]
    Credential(credential::Command),
    /// Bridges to NATS, Kafka and RabbitMQ: list, show, pause, resume
    #[command(subcommand)]
    Bridge(bridge::Command),
    /// Dead letters: events a group could not handle
    #[command(subcommand, visible_alias = "dlq")]
    Dead(dead::Command),
    /// State and timers of the keys of a stateful service: get, list, set, remove
    #[command(subcommand)]
    State(state::Command),
    /// Events that are published later: list, cancel
    #[command(subcommand)]
    Scheduled(scheduled::Command),
    Backup(backup::Args),
    Restore(restore::Args),
    /// Show node status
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
    /// Check the log of a stopped node
    #[command(subcommand)]
    Log(log::Command),
    /// Configuration: show settings, print the reference
    #[command(subcommand)]
    Config(config::Command),
}

impl Command {
    pub(crate) fn run(self, context: &Context) -> Result<(), CliError> {
        match self {
            #[cfg(feature = "devtools")]
            Self::Demo(args) => demo::run(context, args),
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
            Self::Bridge(command) => wait_for(bridge::run(context, command)),
            Self::Dead(command) => wait_for(dead::run(context, command)),
            Self::State(command) => wait_for(state::run(context, command)),
            Self::Scheduled(command) => wait_for(scheduled::run(context, command)),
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
            Self::Log(command) => log::run(context, command),
            Self::Config(command) => config::run(context, command),
        }
    }
}

/// Client commands send one request at a time, so a single-threaded runtime is enough.
fn wait_for(command: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(command)
}
