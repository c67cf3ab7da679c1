//! `tidings demo break` and `fix`: makes an example service fail while the demo runs, and fixes it.
//!
//! The notifications service writes its mails to a file. A directory takes the place of that file, so
//! that nothing can be written. The file itself is kept beside it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use tidings::api::routes::ShowStatus;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_launcher::cluster::Cluster;

pub(super) const OUTBOX: &str = "outbox.jsonl";

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum Story {
    /// Make a service in the running demo fail, to see retries, the circuit breaker and recovery
    Break { service: Breakable },
    /// Fix the service
    Fix { service: Breakable },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Breakable {
    /// Writes to its outbox fail
    Notifications,
}

pub(super) async fn run(context: &Context, story: Story) -> Result<(), CliError> {
    let client = context.client()?;
    let status = client.call(ShowStatus::request()).await?;
    for outbox in outboxes(Path::new(&status.data_dir))? {
        let changed = match story {
            Story::Break { .. } => break_outbox(&outbox),
            Story::Fix { .. } => fix_outbox(&outbox),
        };
        changed.map_err(|error| CliError::File { path: outbox, reason: error.to_string() })?;
    }
    let output = &context.output;
    match story {
        Story::Break { .. } => {
            output.text("notifications can no longer write its outbox: its events are retried")?;
            output.hint(&format!("see it at {}/ui/", client.url()));
            output.next(&["tidings status", "tidings demo fix notifications"]);
        }
        Story::Fix { .. } => {
            output.text(
                "notifications can write its outbox again; pending events are retried soon",
            )?;
            output.next(&["tidings status", "tidings service retry notifications --all"]);
        }
    }
    Ok(())
}

/// Undoes a `tidings demo break` that an earlier run left behind.
pub(super) fn fix_all(cluster: &Cluster) -> Result<(), CliError> {
    for node in cluster.nodes() {
        let path = node.data_dir().join(OUTBOX);
        fix_outbox(&path).map_err(|error| CliError::File { path, reason: error.to_string() })?;
    }
    Ok(())
}

/// The outboxes of all nodes of the demo.
fn outboxes(data_dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    if !data_dir.is_dir() {
        let what = format!("there is no directory {} here", data_dir.display());
        return Err(CliError::Usage {
            what,
            help: "run this in the directory where you started the demo",
        });
    }
    // Nodes of a cluster have their data in `CLUSTER/n1/data`.
    let cluster = data_dir.ancestors().nth(2).map(Cluster::open).transpose()?.flatten();
    let data_dirs = cluster.map_or_else(
        || vec![data_dir.to_owned()],
        |cluster| cluster.nodes().iter().map(|node| node.data_dir()).collect(),
    );
    Ok(data_dirs.into_iter().map(|dir| dir.join(OUTBOX)).collect())
}

fn break_outbox(outbox: &Path) -> std::io::Result<()> {
    if outbox.is_dir() {
        return Ok(());
    }
    match fs::rename(outbox, kept(outbox)) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    fs::create_dir(outbox)
}

fn fix_outbox(outbox: &Path) -> std::io::Result<()> {
    if !outbox.is_dir() {
        return Ok(());
    }
    fs::remove_dir(outbox)?;
    match fs::rename(kept(outbox), outbox) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn kept(outbox: &Path) -> PathBuf {
    outbox.with_extension("jsonl.kept")
}

/// The file with the mails, also while the service is broken.
pub(super) fn readable(outbox: &Path) -> PathBuf {
    if outbox.is_dir() { kept(outbox) } else { outbox.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No mail may get lost, however often a service is broken and fixed.
    #[test]
    fn mails_survive() {
        let dir = tempfile::tempdir().unwrap();
        let outbox = dir.path().join(OUTBOX);
        for content in [None, Some("a mail")] {
            if let Some(content) = content {
                fs::write(&outbox, content).unwrap();
            }
            for _ in 0..2 {
                break_outbox(&outbox).unwrap();
            }
            assert!(fs::write(&outbox, "more").is_err());
            assert_eq!(fs::read_to_string(readable(&outbox)).ok().as_deref(), content);
            for _ in 0..2 {
                fix_outbox(&outbox).unwrap();
            }
            assert_eq!(fs::read_to_string(&outbox).ok().as_deref(), content);
        }
    }
}
