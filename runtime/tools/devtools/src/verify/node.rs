//! `tidings verify-node`: a node or an instance with the services of the test. Only `tidings verify` starts it.

use std::path::PathBuf;
use std::time::Duration;

use tidings::Node;
use tidings_bridges::Bridges;
use tidings_command::error::CliError;
use tidings_command::process;
use tidings_config::config::BrokerConfig;

use crate::harness::bank::service::{add_route, add_service};
use crate::harness::database::Database;
use crate::harness::handler_script::HandlerScript;
use crate::harness::jobs::ledger::Ledger;
use crate::harness::jobs::service as jobs_service;
use crate::harness::services::add_to;
use crate::verify::setup::file_failed;

/// Arguments that `tidings verify` passes. The settings come from variables, as for any program.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    services: Services,
}

#[derive(Debug, clap::Subcommand)]
enum Services {
    /// The plain, the failing and the slow service
    Events {
        #[arg(long)]
        seed: u64,
        #[arg(long)]
        dead_every: u64,
        #[arg(long)]
        handler_ms: u64,
        #[arg(long)]
        workers: usize,
        /// Whether a broker stores the topic
        #[arg(long)]
        broker: bool,
    },
    /// The service of the bank, and the route that reads its accounts
    Bank {
        /// Emit a receipt for each call of a handler
        #[arg(long)]
        receipts: bool,
    },
    /// Only that route
    Accounts,
    /// The service whose jobs have steps
    Jobs {
        /// The ledger of the stand-in bank
        ledger: PathBuf,
        /// Run the new version, which has another order of steps
        #[arg(long)]
        reordered: bool,
    },
}

/// Runs until SIGTERM.
pub fn run(args: Args) -> Result<(), CliError> {
    let loaded = tidings_config::load(tidings_config::load::Options::default())?;
    // The services fail on purpose, which would fill the log with warnings.
    process::start_logging(&loaded, "error")?;
    process::run(async move {
        let mut config = loaded.config;
        config.clear_bridge_tables();
        if !matches!(args.services, Services::Events { broker: true, .. }) {
            config.broker = BrokerConfig::default();
        }
        if matches!(args.services, Services::Jobs { .. }) {
            config.node.drain_timeout = jobs_service::DRAIN_TIMEOUT;
        }
        let database = Database::beside(&config.log.handlers);
        let node = Node::with(config).bridges().map_err(process::not_started)?;
        let node = match args.services {
            Services::Events { seed, dead_every, handler_ms, workers, .. } => {
                let slow_key_time = Duration::from_millis(handler_ms);
                add_to(node, HandlerScript::new(seed, dead_every, slow_key_time), workers, database)
            }
            Services::Bank { receipts } => add_route(add_service(node, receipts)),
            Services::Accounts => add_route(node),
            Services::Jobs { ledger, reordered } => {
                let opened = Ledger::open(&ledger).map_err(|error| file_failed(&ledger, &error))?;
                jobs_service::add_service(node, opened, reordered)
            }
        };
        node.run().await.map_err(process::not_started)
    })
}
