//! The data directory that `backup restore`, `node recover` and `migrate` fill.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::ErrorKind;
use std::path::{self, Path};
use std::sync::Arc;

use tidings_backup::{BackupError, NewNode, Progress, Summary};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count_noun, shell_quote};
use tidings_log::{LogOptions, OpenError, RESTORING, RealDisk, small_file};
use tidings_types::id::ClusterId;
use tidings_types::seam::millis;

use crate::command::backup_text::{self, with_bar};

/// Entries that an otherwise empty directory may have: a new volume has the first, and a failed attempt can leave the others.
const HARMLESS: [&str; 4] = ["lost+found", "LOCK", "RESTORING.tmp", ".gitignore"];
/// The entries that an attempt writes. It writes the marker first and removes it last, and no node starts beside it.
const WRITTEN: [&str; 8] =
    [RESTORING, "BALLAST", "IDENTITY", "IDENTITY.copy", "archive", "ckpt", "log", "store"];

/// Lets `fill` turn an empty directory into the directory of a new cluster's only node, and returns the id of that
/// cluster. What an interrupted or failed attempt has written is removed. Without `cluster`, the id is random.
pub(crate) fn create<T>(
    context: &Context,
    dir: &Path,
    cluster: Option<ClusterId>,
    fill: impl FnOnce(NewNode, Progress<'_>) -> Result<T, CliError>,
) -> Result<(ClusterId, T), CliError> {
    check_unused(dir)?;
    let node = context.load()?.config.node.id;
    let disk = RealDisk::open(dir).map_err(|error| backup_text::failure(dir, &error.into()))?;
    // Another attempt may have held the lock, and finished since the first check.
    check_unused(dir)?;
    empty(dir)?;
    // A migration reads for a long time before it writes. If it is killed, no node may start an empty cluster here.
    small_file::replace(&disk, "", RESTORING, &[])
        .map_err(|error| CliError::File { path: dir.to_owned(), reason: error.to_string() })?;

    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(std::io::Error::from)?;
    let cluster = cluster.unwrap_or(ClusterId::new(random));
    let wall_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, millis);
    let disk = Arc::new(disk);
    let new =
        NewNode { disk: disk.clone(), cluster, node, options: LogOptions::default(), wall_ms };
    let filled = with_bar(&context.output, |progress| fill(new, progress));
    if filled.is_err() {
        // The first error matters more, and the next attempt removes the rest.
        let _ = empty(dir);
    }
    // Its lock has kept other attempts out until now.
    drop(disk);
    Ok((cluster, filled?))
}

/// The error for a failed attempt to fill `dir` from `source`. It names the directory that caused it.
pub(crate) fn failure(source: &Path, dir: &Path, error: &BackupError) -> CliError {
    let is_of_new =
        matches!(error, BackupError::Open(OpenError::Io { .. } | OpenError::NotEnoughSpace { .. }));
    backup_text::failure(if is_of_new { dir } else { source }, error)
}

pub(crate) fn is_within(inner: &Path, outer: &Path) -> bool {
    let inner = path::absolute(inner).unwrap_or_default();
    let existing = inner.ancestors().find_map(|path| path.canonicalize().ok());
    existing.zip(outer.canonicalize().ok()).is_some_and(|(inner, outer)| inner.starts_with(outer))
}

/// Checks that a directory is empty, or has only the output of an interrupted attempt, which no node has used.
fn check_unused(dir: &Path) -> Result<(), CliError> {
    let names = entries(dir)?;
    let is_interrupted =
        names.iter().any(|name| name == RESTORING) && names.iter().all(|name| is_written(name));
    if names.is_empty() || is_interrupted {
        return Ok(());
    }
    Err(CliError::Usage {
        what: format!("{} is not empty; nothing was changed", dir.display()),
        help: "choose a new directory, or move this one away: it may contain events that exist nowhere else",
    })
}

fn empty(dir: &Path) -> Result<(), CliError> {
    let mut names = entries(dir)?;
    // The marker goes last: whatever cannot be removed, no node starts from the rest.
    names.sort_by_key(|name| name == RESTORING);
    for name in names {
        let path = dir.join(name);
        if let Err(error) = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)) {
            return Err(CliError::File { path, reason: error.to_string() });
        }
    }
    Ok(())
}

/// Whether an attempt writes an entry with this name, perhaps only temporarily.
fn is_written(name: &OsStr) -> bool {
    name.to_str()
        .is_some_and(|name| WRITTEN.contains(&small_file::final_name(name).unwrap_or(name)))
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
    output.hint(
        "settings are not copied: start the new nodes with the old cluster's settings, especially http.token",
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
