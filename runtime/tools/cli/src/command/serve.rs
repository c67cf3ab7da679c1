//! `tidings serve`: runs a node without services until SIGTERM or Ctrl-C.

mod test_mode;

use std::net::SocketAddr;
use std::time::Instant;

use serde::Serialize;
use tidings::Node;
use tidings::api::routes::ListTopics;
use tidings::signals::ShutdownSignal;
use tidings_bridges::Bridges;
use tidings_command::context::{Context, NodeFlags};
use tidings_command::error::CliError;
use tidings_command::process;
use tidings_config::config::{Config, INSTANCES_PORT_DEFAULT};
use tidings_config::load::{Loaded, load};
use tidings_config::origin::Origin;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    flags: NodeFlags,
    /// Run a temporary node with a clock that tests can advance; print its URL, and exit when standard input closes
    #[arg(long, conflicts_with_all = ["node", "data", "address"])]
    test: bool,
    /// Relay this PostgreSQL database's outbox during the test, after deleting outbox and inbox rows left by earlier
    /// tests
    #[arg(long, value_name = "URL", requires = "test")]
    outbox: Option<String>,
}

#[derive(Serialize)]
struct Ready {
    node: String,
    url: String,
    data_dir: String,
    ready_ms: u64,
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let loaded = load(context.node_options(&args.flags).never_instance())?;
    if args.test {
        process::start_logging(&loaded, "warn")?;
        return process::run(test_mode::run(context, args.flags.port, args.outbox.as_deref()));
    }
    process::start_logging(&loaded, "info")?;
    tidings_allocator::return_unused_memory()?;
    process::run(async {
        let config = with_port_for_instances(loaded);
        let node = config.node_name();
        let data_dir = config.node.data_dir.display().to_string();
        let mut signal = ShutdownSignal::listen(config.node.drain_timeout)?;
        let began = Instant::now();
        let with_bridges = Node::with(config).bridges().map_err(process::not_started)?;
        let running = with_bridges.start().await.map_err(process::not_started)?;
        // In a new cluster the node waits for the other nodes, however long they take.
        let is_ready = tokio::select! {
            () = process::ready(&running) => true,
            () = signal.wait() => false,
            error = running.failed() => return Err(process::not_started(error)),
        };
        if !is_ready {
            running.stop().await;
            return Ok(());
        }
        let url = process::url(&running);
        let ready_ms = began.elapsed().as_millis() as u64;
        let output = &context.output_of_node(&running);
        output.hint(&format!(
            "tidings {}   node {node}   data: {data_dir}\n  events   {url}{}     metrics  \
             {url}/metrics\nready in {ready_ms} ms.",
            env!("CARGO_PKG_VERSION"),
            ListTopics::path(),
        ));
        output.hint(&format!(
            "Python and TypeScript services connect with TIDINGS_CLIENT__SERVER={url}"
        ));
        output.hint(&match running.instances_addr() {
            Some(address) => format!("Rust services connect with TIDINGS_CONNECT={address}"),
            None => "for Rust services, set TIDINGS_INSTANCES__LISTEN=HOST:PORT".to_owned(),
        });
        if context.own_cluster().is_some() {
            output
                .hint("it is not part of the cluster in this directory, which `tidings ps` shows");
        }
        output.next(&["tidings topic create NAME", "tidings status"]);
        if !output.is_for_people() {
            output.one(&Ready { node, url, data_dir, ready_ms }, |ready| {
                format!("ready {}", ready.url)
            })?;
        }
        let ended = tokio::select! {
            () = signal.wait() => Ok(()),
            error = running.failed() => Err(process::not_started(error)),
        };
        output.hint("shutting down: waiting for running handlers");
        running.stop().await;
        ended
    })
}

/// A node without services exists for instances. If it has the usual HTTP port, it takes the usual port for them.
fn with_port_for_instances(loaded: Loaded) -> Config {
    let is_default = |key| loaded.origin(key) == Origin::Default;
    let has_usual_ports = is_default("http.port") && is_default("instances.listen");
    let mut config = loaded.config;
    if has_usual_ports {
        config.instances.listen =
            Some(SocketAddr::new(config.http.address, INSTANCES_PORT_DEFAULT));
    }
    config
}
