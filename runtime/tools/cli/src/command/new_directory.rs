//! The data directory that `backup restore` and `node recover` fill.

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use tidings_backup::{BackupError, NewNode, Progress, Summary};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count_noun, shell_quote};
use tidings_log::{LogOptions, OpenError, RealDisk};
use tidings_types::id::ClusterId;
use tidings_types::seam::millis;

use crate::command::backup_text::{failure, with_bar};

/// Entries that an otherwise empty directory may have: a new volume has the first, and a failed attempt leaves the second.
const HARMLESS: [&str; 2] = ["lost+found", "LOCK"];

/// Lets `fill` turn an empty directory into the directory of a new cluster's only node, and returns the id of that
/// cluster. If that fails, the directory is emptied again. `source` is the directory that `fill` reads. Without
/// `cluster`, the id is random.
pub(crate) fn create<T>(
    context: &Context,
    source: &Path,
    dir: &Path,
    cluster: Option<ClusterId>,
    fill: impl FnOnce(NewNode, Progress<'_>) -> Result<T, BackupError>,
) -> Result<(ClusterId, T), CliError> {
    if !entries(dir)?.is_empty() {
        return Err(CliError::Usage {
            what: format!("{} is not empty; nothing was changed", dir.display()),
            help: "choose a new directory, or move this one away: it may contain events that exist nowhere else",
        });
    }
    let node = context.load()?.config.node.id;
    let disk = Arc::new(RealDisk::open(dir).map_err(|error| failure(dir, &error.into()))?);
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(std::io::Error::from)?;
    let cluster = cluster.unwrap_or(ClusterId::new(random));
    let wall_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, millis);
    let new = NewNode { disk, cluster, node, options: LogOptions::default(), wall_ms };
    with_bar(&context.output, |progress| fill(new, progress))
        .map(|filled| (cluster, filled))
        .map_err(|error| {
            // The marker goes last: whatever cannot be removed, no node starts from the rest.
            let mut written = entries(dir).unwrap_or_default();
            written.sort_by_key(|name| name == "RESTORING");
            let _ = written
                .iter()
                .map(|name| dir.join(name))
                .try_for_each(|path| fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)));
            let is_of_new = matches!(
                error,
                BackupError::Open(OpenError::Io { .. } | OpenError::NotEnoughSpace { .. })
            );
            failure(if is_of_new { dir } else { source }, &error)
        })
}

fn entries(dir: &Path) -> Result<Vec<OsString>, CliError> {
    match fs::read_dir(dir)
        .and_then(|all| all.map(|it| Ok(it?.file_name())).collect::<Result<Vec<_>, _>>())
    {
        Ok(names) => {
            Ok(names.into_iter().filter(|name| HARMLESS.iter().all(|it| name != it)).collect())
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(CliError::File { path: dir.to_owned(), reason: error.to_string() }),
    }
}

/// Says how the new cluster differs from the old cluster, and how it is started.
pub(crate) fn explain(context: &Context, dir: &Path, summary: &Summary) {
    let output = &context.output;
    output.hint(
        "permanently stop all of the old cluster's nodes: two of them can still form a majority",
    );
    output.hint(
        "restart every instance; it needs an empty data directory, and a credential that `tidings credential ls` still shows",
    );
    if summary.broadcast_groups > 0 {
        let positions = count_noun(summary.broadcast_groups, "saved position");
        output.hint(&format!(
            "broadcast services read their topics again; the new directory lacks their {positions}"
        ));
    }
    output.hint("offsets after this state are reused for new events; docs/operations/backup.md shows how to grow to three nodes");
    let serve = format!("tidings serve --data {}", shell_quote(&dir.display().to_string()));
    // `tidings up` continues with the data of a lone node only in this place.
    let up = dir.ends_with(".tidings").then_some("tidings up -n 3");
    output.next_here(&up.into_iter().chain([serve.as_str()]).collect::<Vec<_>>());
}
