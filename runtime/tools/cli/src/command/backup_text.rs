//! The words, errors and progress bars that `backup`, `backup restore` and `node recover` share.

use std::io::ErrorKind;
use std::path::Path;

use tidings_backup::{BackupError, BucketFault, Progress, Summary};
use tidings_command::error::CliError;
use tidings_command::output::{Output, count_noun, shell_quote};
use tidings_command::progress;
use tidings_config::quantity::show_rounded_size;
use tidings_log::OpenError;
use tidings_types::version::UnknownVersion;

/// The content of a backup or a survivor in one line.
pub(crate) fn summary_text(summary: &Summary) -> String {
    format!(
        "{} in {} ({}), {}, {}, {}, {}",
        count_noun(summary.events, "event"),
        count_noun(summary.topics, "topic"),
        show_rounded_size(summary.bytes),
        count_noun(summary.groups, "service"),
        count_noun(summary.dead_letters, "dead letter"),
        count_noun(summary.scheduled_events, "scheduled event"),
        count_noun(summary.credentials, "credential"),
    )
}

/// Says from when on a restored or recovered cluster does not know what its lost cluster has retracted.
pub(crate) fn known_until_text(erasures: &str, revocations: &str) -> String {
    if erasures == revocations {
        return format!("has no record of erasures or revocations after {erasures}");
    }
    format!(
        "lacks some erasures after {erasures}, and has no record of erasures or revocations after {revocations}"
    )
}

/// Runs work that reports its bytes to a progress bar.
pub(crate) fn with_bar<T>(output: &Output, work: impl FnOnce(Progress<'_>) -> T) -> T {
    let bar = progress::bytes(output, Some(0));
    let result = work(&mut |n_done, n_bytes| {
        bar.set_length(n_bytes);
        bar.set_position(n_done);
    });
    bar.finish_and_clear();
    result
}

/// What to type for a directory with the backups of an earlier release.
pub(crate) fn migrate_help(dir: &Path) -> String {
    format!("run `tidings migrate {} --data NEW`", shell_quote(&dir.display().to_string()))
}

/// The error for work on this directory.
pub(crate) fn failure(dir: &Path, error: &BackupError) -> CliError {
    let migrate = migrate_help(dir);
    let help = match error {
        BackupError::Version { unknown: UnknownVersion::MigratableBackup, .. }
        | BackupError::ExportVersion { unknown: UnknownVersion::MigratableBackup, .. } => &migrate,
        BackupError::Open(OpenError::Io { source, .. })
            if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
        {
            "check the path, which must be a directory"
        }
        BackupError::NoBackup => "pass a directory written by `tidings backup`",
        BackupError::NoSuchBackup { .. } | BackupError::Interrupted { .. } => {
            "`tidings backup ls DIR` lists the backups"
        }
        BackupError::Corrupted { .. } => {
            "`tidings backup check DIR` shows which backups are intact, and `--backup NUMBER` restores one of them"
        }
        BackupError::OtherCluster { .. } | BackupError::IsDataDirectory => {
            "choose a new directory; a restored or recovered cluster is a new cluster"
        }
        BackupError::ForeignExport { .. } => {
            "move that file away; each cluster needs its own location"
        }
        BackupError::NothingOfCluster { .. } => {
            "with --exports, pass a directory that `tidings backup` or `tidings backup export` wrote for that cluster"
        }
        BackupError::CorruptedExport { .. } => {
            "copy the file back from another copy of the directory"
        }
        BackupError::SameCluster { .. } => {
            "leave out --cluster, or generate an ID with `openssl rand -hex 16`"
        }
        BackupError::InvalidLocation { .. } => {
            "write s3://BUCKET/PREFIX, and check the AWS_ variables"
        }
        BackupError::Locked { .. } => {
            "try again later; if no backup is running, you can also delete that object"
        }
        BackupError::LockLost => "try again; earlier backups are unchanged",
        BackupError::ListingIsStale => {
            "use a server with strongly consistent listings, or back up to a directory"
        }
        BackupError::PlainHttp => "use https://, or set AWS_ALLOW_HTTP=true",
        BackupError::InvalidKey | BackupError::SshKey => {
            "pass the file that `age-keygen` wrote for these backups; for a new location, run `age-keygen -o FILE`"
        }
        BackupError::ProtectedKey => "decrypt it for the command: --key-file <(age -d FILE)",
        BackupError::PublicKey => {
            "pass the file with AGE-SECRET-KEY, because each backup reads the earlier ones to copy only what is new"
        }
        BackupError::KeyNeeded | BackupError::WrongKey => {
            "pass their key with --key-file; to change the key, back up to a new location"
        }
        BackupError::NotEncrypted => {
            "leave out --key-file, or start encrypted backups in a new location"
        }
        BackupError::TooSlow { .. } => "raise --rate, or give that topic a longer retention",
        BackupError::RowsTooSlow => "try again with a higher --rate",
        BackupError::MissingEvents { .. }
        | BackupError::NotErasable { .. }
        | BackupError::Store(_)
        | BackupError::Read(_)
        | BackupError::Replay(_) => "use another node, or restore a backup",
        BackupError::InvalidExport { .. } => {
            "take the backup with the release of tidings that the nodes run"
        }
        BackupError::Io { .. } | BackupError::Unreadable { .. } if dir.starts_with("s3:") => {
            bucket_help(BucketFault::of(&error.to_string()))
        }
        BackupError::Version { .. }
        | BackupError::ExportVersion { .. }
        | BackupError::EmptyLog
        | BackupError::Open(_)
        | BackupError::Unreadable { .. }
        | BackupError::Io { .. } => "no earlier backup and no existing data directory was changed",
    };
    rejection(dir, &error.to_string(), help)
}

const fn bucket_help(fault: Option<BucketFault>) -> &'static str {
    match fault {
        Some(BucketFault::NoCredentials) => {
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give this machine a role"
        }
        Some(BucketFault::WrongCredentials) => {
            "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
        }
        Some(BucketFault::Forbidden) => {
            "let these credentials list, get, put and delete objects; a restore needs only list and get"
        }
        Some(BucketFault::NoBucket) => "check the name of the bucket, or create it",
        Some(BucketFault::WrongRegion) => "set AWS_REGION to the region of the bucket",
        Some(BucketFault::ClockSkew) => "correct the clock of this machine",
        Some(BucketFault::Unavailable) => {
            "check the network and AWS_ENDPOINT_URL, and try again; earlier backups are unchanged"
        }
        None => "check the server's settings and its log; earlier backups are unchanged",
    }
}

/// An error that names a directory, says what is wrong with it, and says what to do.
pub(crate) fn rejection(dir: &Path, what: &str, help: &str) -> CliError {
    let what = format!("{}: {what}", dir.display());
    CliError::Node { exit: 1, code: "T0622", what, help: help.to_owned() }
}
