//! `tidings migrate`: makes the data directory of a new cluster from an earlier release's backup.

use std::path::{Path, PathBuf};

use tidings_backup::BackupError;
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun, shell_quote};
use tidings_log::{Identity, OpenError, RealDisk};
use tidings_migrate::{MigrateError, Migration, OutboxCancellation};
use tidings_types::version::UnknownVersion;

use crate::command::backup_location::Access;
use crate::command::backup_text::{failure, rejection};
use crate::command::{new_directory, restore, retracted};

/// The most cancellations that a message lists.
const LISTED_MAX: usize = 20;

/// Convert an earlier release's backup into a new cluster's data directory
///
/// Release c044f262 stored its data in a format that nodes no longer read. Stop your publishers and services, run
/// `tidings backup OLD` with that release, and then convert the backup with this command. It only reads OLD, and you
/// can repeat it after an interruption. The result is a new cluster with one node, as after `tidings backup restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory or s3:// URL with the old release's backups
    old: PathBuf,
    #[command(flatten)]
    options: restore::Options,
    /// Migrate even if cancellations are waiting for outbox rows; those rows' events are then handled
    #[arg(long)]
    drop_outbox_cancellations: bool,
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let Args { old, options, drop_outbox_cancellations } = args;
    let restore::Options { data, backup, exports, cluster, key } = &options;
    if new_directory::is_within(data, &old) {
        let what =
            format!("{} is inside {}, which must stay unchanged", data.display(), old.display());
        return Err(CliError::Usage { what, help: "choose another --data" });
    }
    reject_data_directory(&old, data)?;
    let backups = key.backups(&old, Access::Read)?;
    let number =
        backup.map_or_else(|| backups.newest(), Ok).map_err(|error| failure(&old, &error))?;
    let others = retracted::open_others(exports, &old, key)?;

    let migration = Migration {
        backups: &backups,
        number,
        others: &others,
        scratch: data,
        drops_outbox_cancellations: drop_outbox_cancellations,
    };
    let output = &context.output;
    let (cluster, migrated) = new_directory::create(context, data, *cluster, |new, progress| {
        migration.run(new, progress).map_err(|error| explain(error, &old, data))
    })?;

    match migrated.release {
        Some(release) => output.hint(&format!("converted the data of release {release}")),
        None => output.hint("the backup already has this release's format"),
    }
    if !migrated.dropped_cancellations.is_empty() {
        let dropped = count_noun(migrated.dropped_cancellations.len() as u64, "cancellation");
        let list = list(&migrated.dropped_cancellations);
        output.warn(&format!("dropped {dropped}, so these events will be handled:{list}"));
    }
    restore::report(context, number, data, cluster, &migrated.restored)
}

/// People try a node's data directory first.
fn reject_data_directory(old: &Path, data: &Path) -> Result<(), CliError> {
    let quoted_old = shell_quote(&old.display().to_string());
    let quoted_data = shell_quote(&data.display().to_string());
    let help = match Identity::read(&RealDisk::open_unlocked(old)) {
        Err(OpenError::Version(UnknownVersion::MigratableDirectory)) => format!(
            "with release c044f262, start the node as usual and run `tidings backup DIR`; then run \
             `tidings migrate DIR --data {quoted_data}`"
        ),
        Err(OpenError::Version(unknown)) => unknown.to_string(),
        Ok(Some(_)) => format!("it needs no migration; run `tidings serve --data {quoted_old}`"),
        Ok(None) | Err(_) => return Ok(()),
    };
    Err(rejection(old, "this is a node's data directory, not a backup", &help))
}

fn explain(error: MigrateError, old: &Path, data: &Path) -> CliError {
    let mut what = error.to_string();
    let help = match error {
        MigrateError::Backup(BackupError::Corrupted { .. }) => {
            "the old release's `tidings backup check DIR` shows which backups are intact, and `--backup NUMBER` \
             migrates one of them"
        }
        MigrateError::Backup(error) => return new_directory::failure(old, data, &error),
        MigrateError::Scratch(_) => {
            let help = "check that disk's free space and permissions, and run the command again";
            return rejection(data, &what, help);
        }
        MigrateError::OutboxCancellations(cancellations) => {
            what = format!("{what}:{}", list(&cancellations));
            "with the old release, let the outboxes drain, cancel any listed scheduled event itself, \
             and back up again; or add --drop-outbox-cancellations to let these events be handled"
        }
        MigrateError::MoveRunning { .. } => {
            "with the old release, let the move finish or run `tidings cell move --abort`, and back up both cells again"
        }
        MigrateError::ReservedName { .. } => {
            "with the old release, let the service move that data to another name, and back up again"
        }
        MigrateError::Unreadable { .. } => {
            "keep running the old release, and report this as a bug; `--backup NUMBER` tries another backup"
        }
    };
    rejection(old, &what, help)
}

/// One indented line for each cancellation.
fn list(cancellations: &[OutboxCancellation]) -> String {
    let mut lines = String::new();
    for cancellation in cancellations.iter().take(LISTED_MAX) {
        lines += &format!("\n  {cancellation}");
    }
    if cancellations.len() > LISTED_MAX {
        lines += &format!("\n  and {} more", count((cancellations.len() - LISTED_MAX) as u64));
    }
    lines
}
