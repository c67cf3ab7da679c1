//! `tidings logs`: prints the log of a node that `tidings up` has started.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::Output;
use tidings_types::id::NodeId;

use crate::command::cluster_flags::{ClusterFlags, find};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the node, such as n1
    #[arg(value_name = "NODE")]
    node: NodeId,
    /// Print new lines until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to start with, counted from the end
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    lines: usize,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let cluster = args.cluster.open()?;
    let node = find(&cluster, args.node)?;
    let (output, path) = (&context.output, node.log_file());
    output.hint(&format!("{}:", path.display()));
    let end = node.log_bytes();
    output.text(&node.last_lines(args.lines, 0)?)?;
    if args.follow { follow(output, &path, end).await } else { Ok(()) }
}

/// Prints the lines that are appended to the file.
async fn follow(output: &Output, path: &Path, mut end: u64) -> Result<(), CliError> {
    let failed =
        |error: io::Error| CliError::File { path: path.to_owned(), reason: error.to_string() };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut log = File::open(path).map_err(failed)?;
        log.seek(SeekFrom::Start(end)).map_err(failed)?;
        let mut text = Vec::new();
        log.read_to_end(&mut text).map_err(failed)?;
        // The rest of the last line may not be written yet.
        let n_complete = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |idx| idx + 1);
        text.truncate(n_complete);
        if !text.is_empty() {
            end += text.len() as u64;
            output.text(&String::from_utf8_lossy(&text))?;
        }
    }
}
