//! `tidings backup`: copies a running cluster into a directory or a bucket, and lists, checks and restores the backups there.

use std::num::NonZeroUsize;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use clap::Subcommand;
use serde::Serialize;
use serde_json::json;
use tidings::api::error_codes::LOG_UNREADABLE;
use tidings::api::routes::{
    ExportEntries, ExportEvents, ExportRetractions, ExportRows, ExportState, RecordBackup,
};
use tidings::api::{
    Empty, ExportEntriesQuery, ExportEventsQuery, ExportRowsQuery, ExportStateQuery, Request,
    time_text,
};
use tidings_backup::{
    BackupDirectory, BackupError, BackupOptions, EXPORTS, Export, Exported, Listed, Source,
    Summary, add_export, create,
};
use tidings_client::{ClientError, NodeClient};
use tidings_command::context::Context;
use tidings_command::error::CliError;
use tidings_command::output::{count, count_noun};
use tidings_config::quantity::{parse_size, show_rounded_size};
use tidings_types::id::{ClusterId, TopicId};
use tidings_types::layout::entry::CommitMark;
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::version::UnknownVersion;
use tokio::runtime::Runtime;

use crate::command::backup_location::{Access, KeyFlag};
use crate::command::backup_text::{failure, migrate_help, summary_text, with_bar};
use crate::command::restore;

/// The time for which a request is repeated, so that a backup outlasts an election, a repair or the restart of a node.
const RETRY_FOR: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Back up a running cluster to a directory or S3; list, check and restore backups
///
/// A backup contains every event acknowledged before it started, plus service positions, dead letters, scheduled
/// events, keyed state and credentials. It is incremental: events already in the directory are not copied again.
///
/// Each DIR can also be s3://BUCKET/PREFIX. The usual AWS_ variables set the credentials, the region and the endpoint.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Directory or s3:// URL for this cluster's backups; created if it does not exist
    #[arg(required = true)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    key: KeyFlag,
    /// After the backup, remove all but this many backups
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Copy all events and rows again instead of reusing files from earlier backups
    #[arg(long)]
    full: bool,
    /// Rate limit in bytes per second, to avoid slowing the cluster down; 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_rate)]
    rate: u64,
}

/// Parses a rate in bytes per second. A rate without a unit is a mistake that would let the backup take days.
fn parse_rate(text: &str) -> Result<u64, String> {
    match parse_size(text)? {
        1..1_024 => Err("the rate must be at least 1KiB, or 0 for no limit".to_owned()),
        rate => Ok(rate),
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the backups in a directory
    Ls {
        dir: PathBuf,
        #[command(flatten)]
        key: KeyFlag,
    },
    /// Read every byte of the backups in a directory; exit with 1 if one is corrupted or none is complete
    Check {
        dir: PathBuf,
        #[command(flatten)]
        key: KeyFlag,
    },
    Restore(restore::Args),
    /// Export all erasures and revocations so far, so that restoring an older backup does not undo them
    ///
    /// An export is small and can run during a backup. It contains digests instead of keys and secrets.
    Export {
        /// This cluster's backup directory, or any directory to pass to `tidings backup restore --exports`
        dir: PathBuf,
        #[command(flatten)]
        key: KeyFlag,
    },
}

pub(crate) fn run(context: &Context, args: Args) -> Result<(), CliError> {
    let dir = match args.command {
        Some(Command::Ls { dir, key }) => return list(context, &dir, &key, false),
        Some(Command::Check { dir, key }) => return list(context, &dir, &key, true),
        Some(Command::Restore(args)) => return restore::run(context, args),
        Some(Command::Export { dir, key }) => return export(context, &dir, &key),
        None => args.dir.expect("it is required without a subcommand"),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut source = Cluster { client: context.client()?, runtime, rate: args.rate, next_at: None };
    let backups = args.key.backups(&dir, Access::AddBackup)?;
    let output = &context.output;
    let options = BackupOptions { is_full: args.full, n_kept: args.keep };
    let created = with_bar(output, |progress| create(&backups, &mut source, options, progress))
        .map_err(|error| match error {
            Failure::Backup(error) => failure(&dir, &error),
            Failure::Client(error) => error.into(),
        })?;
    let recorded = source.runtime.block_on(source.client.call(RecordBackup::request(&Empty {})));
    if let Err(error) = recorded {
        output.warn(&format!("the backup is complete, but its metric was not updated: {error}"));
    }
    let number = created.number;
    let time = time_text(created.time_ms);
    let result = json!({
        "backup": number, "time": time, "content": created.summary,
        "copied_bytes": created.copied_bytes, "removed": created.removed,
    });
    output.one(&result, |_| {
        format!("backup {number} of {time} is complete: {}", summary_text(&created.summary))
    })?;
    let removed = count_noun(created.removed.len() as u64, "older backup");
    output.hint(&format!("copied {}, removed {removed}", show_rounded_size(created.copied_bytes)));
    output.next_here(&[&format!("tidings backup check {}", args.key.arguments(&dir))]);
    Ok(())
}

fn export(context: &Context, dir: &Path, key: &KeyFlag) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut source = Cluster { client: context.client()?, runtime, rate: 0, next_at: None };
    let bytes = source.get(&ExportRetractions::request())?;
    let owner = key.backups(dir, Access::Peek)?.cluster().map_err(|error| failure(dir, &error))?;
    let folder = dir.join(EXPORTS);
    let added = add_export(&*key.open(&folder, Access::AddExport)?, &bytes, owner);
    let exported = added.map_err(|error| failure(&folder, &error))?;
    let time = time_text(exported.wall_ms);
    let n_erasures = exported.n_erasures();
    let n_credentials = exported.n_credentials();
    let result = json!({"time": time, "erasures": n_erasures, "credentials": n_credentials});
    context.output.one(&result, |_| {
        format!(
            "the erasures and revocations until {time} are exported to {}: {}, {}",
            folder.display(),
            count_noun(n_erasures as u64, "recent erasure"),
            count_noun(n_credentials as u64, "valid credential"),
        )
    })?;
    context.output.hint(
        "a restore from this directory applies them; for any other restore, pass it as --exports",
    );
    Ok(())
}

#[derive(Serialize)]
struct Row {
    backup: u32,
    /// The state of the backup: `complete`, `intact` after a check, `interrupted`, `corrupted`,
    /// `unreadable` or `other_version`.
    state: &'static str,
    time: Option<String>,
    content: Option<Summary>,
    error: Option<String>,
}

fn list(context: &Context, dir: &Path, key: &KeyFlag, is_check: bool) -> Result<(), CliError> {
    let backups = key.backups(dir, Access::Read)?;
    let output = &context.output;
    let listed = if is_check {
        with_bar(output, |progress| backups.check(progress))
    } else {
        backups.list()
    };
    let listed = listed.map_err(|error| failure(dir, &error))?;
    let version_help = if listed.iter().any(needs_migration) {
        migrate_help(dir)
    } else {
        "keep that backup; the release that wrote it can read it".to_owned()
    };
    let row = |Listed { number: backup, content }| match content {
        Ok((time_ms, summary)) => {
            let state = if is_check { "intact" } else { "complete" };
            Row {
                backup,
                state,
                time: Some(time_text(time_ms)),
                content: Some(summary),
                error: None,
            }
        }
        Err(error) => {
            let state = match error {
                BackupError::Interrupted { .. } => "interrupted",
                BackupError::Version { .. } => "other_version",
                BackupError::Io { .. } => "unreadable",
                _ => "corrupted",
            };
            Row { backup, state, time: None, content: None, error: Some(error.to_string()) }
        }
    };
    let rows: Vec<_> = listed.into_iter().map(row).collect();
    output.list(&rows, &["BACKUP", "STATE", "TIME", "EVENTS", "SIZE"], |row| {
        let content =
            row.content.as_ref().map(|it| [count(it.events), show_rounded_size(it.bytes)]);
        let [events, size] = content.unwrap_or_else(|| ["-", "-"].map(str::to_owned));
        vec![
            row.backup.to_string(),
            row.state.to_owned(),
            row.time.clone().unwrap_or_else(|| "-".to_owned()),
            events,
            size,
        ]
    })?;
    backups.newest().map_err(|error| failure(dir, &error))?;
    for (state, help) in [
        (
            "corrupted",
            "copy the file back from another copy of the directory, or run a backup with --full",
        ),
        ("unreadable", "check the disk, or the bucket's connection and permissions"),
        ("other_version", &version_help),
    ] {
        let errors: Vec<_> = rows
            .iter()
            .filter(|row| row.state == state)
            .filter_map(|row| row.error.clone())
            .collect();
        if !errors.is_empty() {
            let what = errors.join("\n");
            let help = help.to_owned();
            return Err(CliError::Node { exit: 1, code: "T0622", what, help });
        }
    }
    if let Some(newest_ms) = newest_export_ms(&backups).map_err(|error| failure(dir, &error))? {
        let time = time_text(newest_ms);
        output.hint(&format!("the newest export of erasures and revocations is from {time}"));
    }
    output.next_here(&[&format!("tidings backup restore {} --data NEW", key.arguments(dir))]);
    Ok(())
}

fn needs_migration(backup: &Listed) -> bool {
    matches!(
        backup.content,
        Err(BackupError::Version { unknown: UnknownVersion::MigratableBackup, .. })
    )
}

/// The wall time of the newest export. Fails if a restore could not use one of the exports.
fn newest_export_ms(backups: &BackupDirectory) -> Result<Option<u64>, BackupError> {
    let owner = backups.cluster()?;
    let mut newest_ms = None;
    for Export { file, content } in backups.exports()? {
        let export = content?;
        if owner.as_ref().is_some_and(|owner| *owner != export.cluster) {
            return Err(BackupError::ForeignExport { file, cluster: export.cluster });
        }
        newest_ms = newest_ms.max(Some(export.wall_ms));
    }
    Ok(newest_ms)
}

enum Failure {
    Backup(BackupError),
    Client(ClientError),
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        Self::Backup(error)
    }
}

/// The nodes of a running cluster, over HTTP.
struct Cluster {
    client: NodeClient,
    runtime: Runtime,
    /// The rate in bytes per second, or 0 for no limit.
    rate: u64,
    /// The earliest time at which the next request keeps to the rate. `None` until a node has answered.
    next_at: Option<Instant>,
}

impl Cluster {
    fn get(&mut self, request: &Request<()>) -> Result<Bytes, ClientError> {
        self.runtime.block_on(async {
            let began = Instant::now().max(self.next_at.unwrap_or_else(Instant::now));
            tokio::time::sleep_until(began.into()).await;
            let bytes = loop {
                match self.client.bytes(request).await {
                    Err(error)
                        if self.next_at.is_some()
                            && is_passing(&error)
                            && began.elapsed() < RETRY_FOR =>
                    {
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                    result => break result?,
                }
            };
            let micros = (1_000_000 * bytes.len() as u64).checked_div(self.rate).unwrap_or(0);
            self.next_at = Some(began + Duration::from_micros(micros));
            Ok(bytes)
        })
    }
}

fn is_passing(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. }
        | ClientError::TimedOut { .. }
        | ClientError::Lost { .. } => true,
        ClientError::Refused(problem) => {
            // A node that cannot read its files is repairing them.
            matches!(problem.status, 429 | 503 | 504) || problem.code == LOG_UNREADABLE.code
        }
        ClientError::NotUnderstood { .. } => false,
    }
}

impl Source for Cluster {
    type Error = Failure;

    fn state(&mut self, since: Option<CommitMark>) -> Result<Bytes, Failure> {
        let mark = since.and_then(|mark| Some((mark.index.get(), mark.timeline?.get())));
        let (index, timeline) = mark.unzip();
        self.get(&ExportState::request(&ExportStateQuery { index, timeline }))
            .map_err(Failure::Client)
    }

    fn rows(&mut self, cluster: ClusterId, start: &[u8]) -> Result<Bytes, Failure> {
        let cluster = cluster.to_string();
        let start = URL_SAFE_NO_PAD.encode(start);
        self.get(&ExportRows::request(&ExportRowsQuery { cluster, start })).map_err(Failure::Client)
    }

    fn entries(
        &mut self,
        cluster: ClusterId,
        indexes: RangeInclusive<LogIndex>,
    ) -> Result<Bytes, Failure> {
        let first = indexes.start().get();
        let last = indexes.end().get();
        let query = ExportEntriesQuery { cluster: cluster.to_string(), first, last };
        self.get(&ExportEntries::request(&query)).map_err(Failure::Client)
    }

    fn events(
        &mut self,
        cluster: ClusterId,
        topic: TopicId,
        events: Range<Offset>,
    ) -> Result<Exported, Failure> {
        let from = events.start.get();
        let end = events.end.get();
        let query =
            ExportEventsQuery { cluster: cluster.to_string(), topic: topic.get(), from, end };
        match self.get(&ExportEvents::request(&query)) {
            Ok(bytes) => Ok(Exported::File(bytes)),
            Err(ClientError::Refused(problem)) if problem.status == 410 => {
                Ok(Exported::Deleted { start: problem.start.map_or(events.end, Offset::new) })
            }
            Err(error) => Err(Failure::Client(error)),
        }
    }
}
