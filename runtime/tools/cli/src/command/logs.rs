//! `tidings logs`: prints the logs of nodes and instances that `tidings up` has started.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::Duration;

use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::Output;

use crate::command::cluster_flags::{ClusterFlags, find};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A node, an instance or all instances of a service, such as n1, billing.2 or billing
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Keep printing new lines until Ctrl-C
    #[arg(short, long)]
    follow: bool,
    /// Number of recent lines to print first
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    lines: usize,
    #[command(flatten)]
    cluster: ClusterFlags,
}

pub(crate) async fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let cluster = args.cluster.open(context)?;
    let output = &context.output;
    let daemons = find(&cluster, &args.names)?;
    let mut logs = Vec::new();
    for daemon in &daemons {
        let prefix = if daemons.len() == 1 { String::new() } else { format!("{} | ", daemon.name) };
        let log = Log { path: daemon.log_file(), prefix, end: daemon.log_bytes() };
        output.hint(&format!("{}:", log.path.display()));
        log.print(output, &daemon.last_lines(args.lines, 0)?)?;
        logs.push(log);
    }
    if !args.follow {
        return Ok(());
    }
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        logs.iter_mut().try_for_each(|log| log.print_new_lines(output))?;
    }
}

/// A log file that has been printed up to `end`.
struct Log {
    path: PathBuf,
    /// The start of each line, which tells the lines of several logs apart.
    prefix: String,
    end: u64,
}

impl Log {
    fn print_new_lines(&mut self, output: &Output) -> Result<(), CliError> {
        let failed = |error: io::Error| CliError::File {
            path: self.path.clone(),
            reason: error.to_string(),
        };
        let mut log = File::open(&self.path).map_err(failed)?;
        log.seek(SeekFrom::Start(self.end)).map_err(failed)?;
        let mut text = Vec::new();
        log.read_to_end(&mut text).map_err(failed)?;
        // The rest of the last line may not be written yet.
        let n_complete = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |idx| idx + 1);
        text.truncate(n_complete);
        self.end += text.len() as u64;
        self.print(output, &String::from_utf8_lossy(&text))
    }

    fn print(&self, output: &Output, text: &str) -> Result<(), CliError> {
        text.lines().try_for_each(|line| output.text(&format!("{}{line}", self.prefix)))
    }
}
