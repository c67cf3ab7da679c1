//! The step from the format TDGS of release `c044f262` to TDG8.
//!
//! File framing, keyed state, maps, timers, schedules and credentials are the same in both. These things differ:
//!
//! | in TDGS | in TDG8 | module |
//! |---|---|---|
//! | a request's reply address | has a priority too | [`events`] |
//! | an event's steps, in memory or in its dead letter | a journal, with large results in rows | [`journals`] |
//! | answered requests, in memory | batches, with their texts in rows | [`answers`] |
//! | cancellations that wait for outbox rows | gone | [`outboxes`] |
//! | no record of how an event was settled | `Exception::Unknown` | [`state`] |

mod answer_batch;
mod answers;
mod events;
mod journals;
mod layout;
mod new_rows;
mod outboxes;
mod rows;
mod state;
mod unchanged;

use std::path::Path;

use tidings_backup::{BackupDirectory, BackupError, Manifest, Progress};
use tidings_types::version::MIGRATABLE_MAGIC;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{MigrateError, OutboxCancellation};
use crate::tdgs::events::{EventScan, Findings};
use crate::tdgs::layout::{NEW_MAGIC, State};
use crate::tdgs::new_rows::NewRows;
use crate::tdgs::rows::RowScan;

pub(crate) const RELEASE: &str = "c044f262";

/// Which backup to convert, and how. The fields mean the same as in a migration.
pub(crate) struct Options<'a> {
    pub(crate) number: u32,
    pub(crate) scratch: &'a Path,
    pub(crate) drops_outbox_cancellations: bool,
    /// The wall time in milliseconds since 1970.
    pub(crate) now_ms: u64,
}

/// A converted backup.
pub(crate) struct Converted {
    pub(crate) manifest: Manifest,
    pub(crate) dropped_cancellations: Vec<OutboxCancellation>,
}

/// Whether this backup has the format TDGS.
pub(crate) fn is_tdgs(backups: &BackupDirectory, number: u32) -> Result<bool, BackupError> {
    let manifest = backups.complete(number)?;
    Ok(backups.read_state_bytes(number, &manifest)?.starts_with(&MIGRATABLE_MAGIC))
}

/// Replaces a backup in `backups` with its conversion.
pub(crate) fn convert(
    backups: &BackupDirectory,
    options: Options<'_>,
    progress: Progress<'_>,
) -> Result<Converted, MigrateError> {
    let Options { number, scratch, drops_outbox_cancellations, now_ms } = options;
    let mut manifest = backups.complete(number)?;
    let mut state = State::decode(&backups.read_state_bytes(number, &manifest)?)?;
    if let Some(cell) = state.link.moves.other_cell() {
        return Err(MigrateError::MoveRunning { cell });
    }

    let event_files: Vec<_> = manifest.files().collect();
    let row_files: Vec<_> = manifest.rows().collect();
    let n_bytes = event_files.iter().map(|name| name.n_bytes).sum::<u64>()
        + row_files.iter().map(|name| name.n_bytes).sum::<u64>();
    let mut n_done = 0;

    let mut row_scan = RowScan::new(scratch)?;
    for name in row_files {
        row_scan.apply(&backups.read_rows(number, name)?)?;
        n_done += name.n_bytes;
        progress(n_done, n_bytes);
    }
    let mut new_rows = NewRows::to(backups);
    let mut cancellations = outboxes::waiting_for_rows(&state);
    cancellations.extend(row_scan.convert(&mut state, &mut new_rows)?);

    let mut event_scan = EventScan::new(&state);
    manifest.events.clear();
    for name in event_files {
        let converted = event_scan.convert(&backups.read_events(number, name)?)?;
        if let Some(file) = &converted {
            backups.write_events(file).map_err(MigrateError::of_write)?;
        }
        manifest.events.push(converted.map_or(name, |file| file.name()).to_string());
        n_done += name.n_bytes;
        progress(n_done, n_bytes);
    }
    let findings = event_scan.finish();
    cancellations.extend(findings.cancellations.iter().cloned());
    if !cancellations.is_empty() && !drops_outbox_cancellations {
        return Err(MigrateError::OutboxCancellations(cancellations));
    }

    state::convert(&mut state, &findings, now_ms, &mut new_rows)?;
    manifest.rows.extend(new_rows.finish()?.iter().map(ToString::to_string));
    backups
        .replace_state(number, &mut manifest, &state.encode())
        .map_err(MigrateError::of_write)?;
    Ok(Converted { manifest, dropped_cancellations: cancellations })
}

/// Converts what a restore reads to learn of the erasures and revocations after the backup `restored`: the exports, and
/// the states of newer backups. A corrupted file stays as it is, so that the restore reports it.
pub(crate) fn convert_retractions(
    backups: &BackupDirectory,
    restored: &Manifest,
) -> Result<(), MigrateError> {
    for listed in backups.list()? {
        let number = listed.number;
        let Ok(mut manifest) = backups.complete(number) else { continue };
        let is_newer = (manifest.applied, manifest.time_ms) > (restored.applied, restored.time_ms);
        if manifest.cluster != restored.cluster || !is_newer {
            continue;
        }
        let Ok(bytes) = backups.read_state_bytes(number, &manifest) else { continue };
        if bytes.starts_with(&MIGRATABLE_MAGIC) {
            let mut state = State::decode(&bytes)?;
            state::convert(&mut state, &Findings::default(), 0, &mut NewRows::discarding())?;
            backups
                .replace_state(number, &mut manifest, &state.encode())
                .map_err(MigrateError::of_write)?;
        }
    }

    for export in backups.exports()? {
        let Ok(Some(bytes)) = backups.storage().read(&export.file) else { continue };
        if let Some(converted) = convert_export(&bytes) {
            let (folder, name) = export.file.rsplit_once('/').unwrap_or(("", &export.file));
            backups.storage().write(folder, name, &converted).map_err(MigrateError::Scratch)?;
        }
    }
    Ok(())
}

/// An export is a magic number, bincode and a checksum, and its bincode is unchanged. `None` unless it is intact TDGS.
fn convert_export(bytes: &[u8]) -> Option<Vec<u8>> {
    let (body, checksum) = bytes.split_last_chunk()?;
    if xxh3_64(body).to_le_bytes() != *checksum {
        return None;
    }
    let mut converted = [&NEW_MAGIC, body.strip_prefix(&MIGRATABLE_MAGIC)?].concat();
    converted.extend(xxh3_64(&converted).to_le_bytes());
    Some(converted)
}
