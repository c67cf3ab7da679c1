//! `tidings backup restore`: makes the data directory of a new cluster from a backup.

use std::path::PathBuf;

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

/// Make the data directory of a new cluster from a backup
///
/// The new cluster has one node and a new id, so that it refuses the old nodes. It can grow like any lone node.
/// The erasures and revocations of newer backups and of exports stay in force.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory or s3:// URL that `tidings backup` has written
    dir: PathBuf,
    /// The new data directory, which must be empty
    #[arg(long, value_name = "NEW")]
    data: PathBuf,
    /// Number of the backup, as in `tidings backup ls`; by default the newest complete one
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u32>,
    /// A further directory with exports or newer backups, whose erasures and revocations apply; can be repeated
    #[arg(long, value_name = "DIR")]
    exports: Vec<PathBuf>,
    /// Id of the new cluster, which no cluster may have had before; by default a random one
    #[arg(long, value_name = "ID", value_parser = parse_cluster)]
    cluster: Option<ClusterId>,
    #[command(flatten)]
    key: KeyFlag,
}

pub(crate) fn run(
    context: &Context,
    Args { dir, data, backup, exports, cluster, key }: Args,
) -> Result<(), CliError> {
    let backups = key.backups(&dir, Access::Read)?;
    let number =
        backup.map_or_else(|| backups.newest(), Ok).map_err(|error| failure(&dir, &error))?;
    let others = retracted::open_others(&exports, &dir, &key)?;
    let (cluster, Restored { time_ms, summary, retracted, cell }) =
        new_directory::create(context, &dir, &data, cluster, |new, progress| {
            restore(&backups, number, &others, new, progress)
        })?;
    let time = time_text(time_ms);
    let shown = data.display();
    let result = json!({
        "backup": number, "time": time, "content": summary, "cluster": cluster.to_string(), "data_dir": shown.to_string(),
        "retracted": retracted::to_json(&retracted), "cell": cell,
    });
    let lost = match cell {
        None => "Events that were published after that time are lost.".to_owned(),
        Some(number) => format!(
            "As cell {number}, it gets the later events of its shared topics back from the broker, as far as that still \
             has them. Later events of other topics are lost, and so are those that the broker had not confirmed."
        ),
    };
    context.output.one(&result, |_| {
        format!(
            "backup {number} of {time} is restored in {shown}, as the new cluster {cluster}\n{}\n\
             {lost} Events that were handled after the backup are handled again.\n{}",
            summary_text(&summary),
            retracted::describe(&retracted)
        )
    })?;
    retracted::warn_of_unusable(&context.output, &retracted);
    new_directory::explain(context, &data, &summary);
    Ok(())
}
