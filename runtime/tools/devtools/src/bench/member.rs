//! `tidings bench member`: a further node with the services of a benchmark, for `e2e` and `benches/cells.py`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tidings::Node;
use tidings::signals::ShutdownSignal;
use tidings_bridges::Bridges;
use tidings_command::error::CliError;
use tidings_command::process;

use crate::bench::commits::failed;
use crate::bench::counter::add_services;
use crate::bench::sink::{Handlers, LOG_LEVEL, SharedTally, Tally};

/// How long the process may take to end.
pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of the node come from variables, as for any program.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    handlers: Handlers,
}

/// Runs until SIGTERM, and leaves the measurements of its handlers beside its data directory.
pub(crate) fn run(args: Args) -> Result<(), CliError> {
    let mut loaded = tidings_config::load(tidings_config::load::Options::default())?;
    process::start_logging(&loaded, LOG_LEVEL)?;
    loaded.config.clear_bridge_tables();
    process::run(async {
        let mut signal = ShutdownSignal::listen(EXIT_TIMEOUT)?;
        let node = Node::with(loaded.config).bridges().map_err(process::not_started)?;
        let tally = SharedTally::default();
        let path = tally_path(&node.data_dir());
        // The process does not stop gracefully, because the last nodes have no majority for that.
        let _running = process::start(add_services(node, &args.handlers, &tally)).await?;
        signal.wait().await;
        let text = serde_json::to_vec(&tally.take()).expect("it has only numbers");
        fs::write(&path, text).map_err(|error| CliError::File { path, reason: error.to_string() })
    })
}

/// Reads and deletes the measurements of a member that has ended.
pub(super) fn take_tally(data_dir: &Path) -> Result<Tally, CliError> {
    let path = tally_path(data_dir);
    let read = || -> Result<_, Box<dyn std::error::Error>> {
        let tally = serde_json::from_slice(&fs::read(&path)?)?;
        fs::remove_file(&path)?;
        Ok(tally)
    };
    read().map_err(|error| failed(format!("a node left no result in {}: {error}", path.display())))
}

fn tally_path(data_dir: &Path) -> PathBuf {
    data_dir.with_extension("json")
}
