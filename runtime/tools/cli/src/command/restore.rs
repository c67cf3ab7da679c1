//! `tidings backup restore`: makes the data directory of a new cluster from a backup.

use std::path::{Path, PathBuf};

use serde_json::json;
use tidings::api::time_text;
use tidings_backup::{Restored, restore};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_types::id::ClusterId;

use crate::command::backup_location::{Access, KeyFlag};
use crate::command::backup_text::{failure, summary_text};
use crate::command::certs::parse_cluster;
use crate::command::{new_directory, retracted};

/// Restore a backup into a new cluster's data directory
///
/// The new cluster has one node and a new ID, so it rejects the old nodes. You can grow it like any single-node
/// cluster. Erasures and revocations from newer backups and from exports still apply.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory or s3:// URL written by `tidings backup`
    dir: PathBuf,
    #[command(flatten)]
    options: Options,
}

// The flags that `backup restore` and `migrate` share. A doc comment would replace their help texts.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The new data directory, which must be empty
    #[arg(long, value_name = "NEW")]
    pub(crate) data: PathBuf,
    /// Backup number, as shown by `tidings backup ls`; defaults to the newest complete backup
    #[arg(long, value_name = "NUMBER")]
    pub(crate) backup: Option<u32>,
    /// Also apply the erasures and revocations from this directory of exports or newer backups; can be repeated
    #[arg(long, value_name = "DIR")]
    pub(crate) exports: Vec<PathBuf>,
    /// ID for the new cluster, which must never have been used before; random by default
    #[arg(long, value_name = "ID", value_parser = parse_cluster)]
    pub(crate) cluster: Option<ClusterId>,
    #[command(flatten)]
    pub(crate) key: KeyFlag,
}

pub(crate) fn run(context: &Context, Args { dir, options }: Args) -> Result<(), CliError> {
    let Options { data, backup, exports, cluster, key } = options;
    let backups = key.backups(&dir, Access::Read)?;
    let number =
        backup.map_or_else(|| backups.newest(), Ok).map_err(|error| failure(&dir, &error))?;
    let others = retracted::open_others(&exports, &dir, &key)?;
    let (cluster, restored) = new_directory::create(context, &data, cluster, |new, progress| {
        restore(&backups, number, &others, new, progress)
            .map_err(|error| new_directory::failure(&dir, &data, &error))
    })?;
    report(context, number, &data, cluster, &restored)
}

/// Says what the backup `number` has brought into the directory `data`, and what to do next.
pub(crate) fn report(
    context: &Context,
    number: u32,
    data: &Path,
    cluster: ClusterId,
    restored: &Restored,
) -> Result<(), CliError> {
    let Restored { time_ms, summary, retracted, cell } = restored;
    let time = time_text(*time_ms);
    let shown = data.display();
    let result = json!({
        "backup": number, "time": time, "content": summary, "cluster": cluster.to_string(), "data_dir": shown.to_string(),
        "retracted": retracted::to_json(retracted), "cell": cell,
    });
    let lost = match cell {
        None => "Events that were published after that time are lost.".to_owned(),
        Some(number) => format!(
            "As cell {number}, it recovers the later events of its shared topics from the broker, if the broker \
             still has them. Later events of other topics are lost, and so are those that the broker had not \
             confirmed."
        ),
    };
    context.output.one(&result, |_| {
        format!(
            "backup {number} of {time} is restored in {shown}, as the new cluster {cluster}\n{}\n\
             {lost} Events that were handled after the backup are handled again.\n{}",
            summary_text(summary),
            retracted::describe(retracted)
        )
    })?;
    retracted::warn_of_unusable(&context.output, retracted);
    new_directory::explain(context, data, summary);
    Ok(())
}
