//! Creates a backup: takes a state, and copies its rows and the events of that state that the directory does not have yet.
//!
//! The cluster does not wait for a backup. If retention deletes events before they are copied, a newer state is
//! taken, which no longer retains them. The next pass copies only the events that were published meanwhile.
//! A newer state is also taken after gaps were copied: compaction may have removed their events in favour of events, or
//! because of acks, that the older state does not have.
//!
//! A file of an earlier backup that has erased events stays with that backup. The new backup gets a copy without them.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use tidings_log::{ArchiveFile, ArchiveName, ArchiveSet, Block, ErasureFilter};
use tidings_replica::StateExport;
use tidings_state_machine::{StateMachine, TopicView};
use tidings_types::id::TopicId;
use tidings_types::layout::entry::CommitMark;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::directory::{BackupDirectory, ManifestName};
use crate::error::{BackupError, failed, invalid};
use crate::manifest::{Manifest, hash_text};
use crate::rows::RowCopy;
use crate::source::{Exported, Source};
use crate::summary::{Progress, Summary, topic_text};

/// The file by which a node's data directory is recognized.
const IDENTITY_FILE: &str = "IDENTITY";
const PASSES_MAX: u32 = 5;
/// The number of files after which the progress is saved. An interrupted backup is continued from there.
const SAVE_EVERY_FILES: usize = if cfg!(test) { 2 } else { 32 };

/// How a backup is made.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// Copy all events and rows again, and use no file of an earlier backup.
    pub is_full: bool,
    /// How many backups are kept afterwards; `None` keeps all.
    pub n_kept: Option<NonZeroUsize>,
}

/// A new backup.
#[derive(Debug)]
pub struct Created {
    pub number: u32,
    /// Wall time of its state, in milliseconds since 1970.
    pub time_ms: u64,
    pub summary: Summary,
    /// Bytes that were received from the cluster.
    pub copied_bytes: u64,
    /// The numbers of the older backups that were removed.
    pub removed: Vec<u32>,
}

/// Adds a backup to a directory.
///
/// # Errors
/// If the source fails, if the directory belongs to another cluster, or if it cannot be written. Earlier backups
/// stay as they are.
pub fn create<S: Source>(
    directory: &BackupDirectory,
    source: &mut S,
    options: BackupOptions,
    progress: Progress<'_>,
) -> Result<Created, S::Error> {
    let files = directory.storage.list("").map_err(failed("listing", "the directory"))?;
    if files.iter().any(|name| name == IDENTITY_FILE) {
        return Err(BackupError::IsDataDirectory.into());
    }
    let names = directory.names()?;
    let mut manifests = names.iter().rev().map(|&name| directory.manifest(name));
    // Backups of another release must not be pruned like corrupted backups.
    let base =
        manifests.find(|it| matches!(it, Ok(_) | Err(BackupError::Version { .. }))).transpose()?;
    let files = base
        .iter()
        .flat_map(Manifest::files)
        .filter(|name| !options.is_full && directory.has_events(name));
    let number = names.last().map_or(1, |name| name.number + 1);
    let rows = RowCopy::new(directory, base.as_ref(), options.is_full);
    let applied = base.as_ref().map(|base| base.applied).unwrap_or_default();
    let mut copy = Backup {
        directory,
        number,
        files: files.collect(),
        applied,
        rows,
        copied_bytes: 0,
        progress,
    };
    let mut before = base.map(|base| (base.cluster, base.mark));
    let mut gap = None;
    for n_passes in 1.. {
        let (export, state) = copy.take_state_with_rows(source, before)?;
        if let Some(TopicOffset { topic, offset: first }) = gap {
            let topic_text = topic_text(&state, topic);
            if state.retention().retained_start(topic).is_some_and(|start| start <= first) {
                return Err(BackupError::MissingEvents { topic: topic_text, first }.into());
            } else if n_passes > PASSES_MAX {
                return Err(BackupError::TooSlow { topic: topic_text, n_passes: PASSES_MAX }.into());
            }
        }
        if n_passes == 1 {
            copy.drop_old_versions(&state);
        }
        copy.apply_erasures(&state)?;
        let known: BTreeSet<_> = copy.files.iter().filter(ArchiveName::has_gaps).collect();
        gap = copy.copy_events(source, &export, &state)?;
        // The first pass is long, so a topic may have become compacted during it.
        let may_compact =
            |topic| n_passes == 1 || state.topic(topic).is_some_and(|it| it.retention.compacts);
        let compacted = copy
            .files
            .iter()
            .find(|it| it.has_gaps() && !known.contains(it) && may_compact(it.topic));
        if let Some(file) = compacted.filter(|_| n_passes >= PASSES_MAX) {
            return Err(
                BackupError::TooSlow { topic: topic_text(&state, file.topic), n_passes }.into()
            );
        }
        if gap.is_none() && compacted.is_none() {
            return Ok(copy.finish(&export, &state, options)?);
        }
        before = Some((export.cluster.to_string(), export.mark));
    }
    unreachable!("the passes are limited")
}

/// A backup that is being made.
struct Backup<'a, 'p> {
    directory: &'a BackupDirectory,
    number: u32,
    /// The files in the directory that have events of the cluster's history.
    files: ArchiveSet,
    /// The entry up to which these files have no events of erasures.
    applied: LogIndex,
    rows: RowCopy<'a>,
    /// The received bytes, apart from rows.
    copied_bytes: u64,
    progress: Progress<'p>,
}

impl Backup<'_, '_> {
    /// As [`Backup::take_state`], and the directory has the rows of that state afterwards.
    fn take_state_with_rows<S: Source>(
        &mut self,
        source: &mut S,
        mut before: Option<(String, CommitMark)>,
    ) -> Result<(StateExport, StateMachine), S::Error> {
        // A wipe purges even the newest entries, so one purge does not mean that the backup is too slow.
        for _ in 0..PASSES_MAX {
            let (first, state) = self.take_state(source, before)?;
            if self.rows.update(source, &first, &state)? {
                return Ok((first, state));
            }
            before = Some((first.cluster.to_string(), first.mark));
            let n_missing = self.missing_bytes(&state);
            let on_page = |n_bytes| (self.progress)(n_bytes, n_bytes + n_missing);
            if self.rows.copy_pages(source, &first, state, on_page)? {
                let (export, state) = self.take_state(source, before.clone())?;
                if export.continues && self.rows.update(source, &export, &state)? {
                    return Ok((export, state));
                }
            }
            self.rows.clear();
        }
        Err(BackupError::RowsTooSlow.into())
    }

    /// Gets the current state from the source. `before` is the cluster and the mark of the state to which the files
    /// belong.
    fn take_state<S: Source>(
        &mut self,
        source: &mut S,
        before: Option<(String, CommitMark)>,
    ) -> Result<(StateExport, StateMachine), S::Error> {
        let bytes = source.state(before.as_ref().map(|&(_, mark)| mark))?;
        self.copied_bytes += bytes.len() as u64;
        let export = StateExport::decode(bytes).map_err(invalid)?;
        let asked = export.cluster.to_string();
        // Otherwise a new, empty cluster could push the last backups of a lost cluster out of the directory.
        if let Some((found, _)) = before.filter(|(found, _)| *found != asked) {
            return Err(BackupError::OtherCluster { found, asked }.into());
        }
        // The nodes have gone back to old copies of their directories, so offsets can have other events now.
        if !export.continues {
            self.files = ArchiveSet::default();
        }
        let state = StateMachine::decode(&export.state).map_err(invalid)?;
        Ok((export, state))
    }

    /// Leaves out the files of each compacted topic that have twice as many events as the topic, which is then copied
    /// again. Otherwise each backup would inherit all versions that earlier backups have seen.
    fn drop_old_versions(&mut self, state: &StateMachine) {
        let has_shrunk = |topic: &TopicView| {
            let files = self.files.overlapping(topic.id, &(topic.start..topic.end));
            topic.retention.compacts
                && 2 * topic.n_events < files.iter().map(|it| it.n_events).sum::<u64>()
        };
        let shrunk: BTreeSet<_> =
            state.topics().all().filter(has_shrunk).map(|topic| topic.id).collect();
        self.files = self.files.iter().filter(|file| !shrunk.contains(&file.topic)).collect();
    }

    /// Replaces the files that have events of newer erasures. If the state has forgotten one of these erasures, all
    /// events must be copied again.
    fn apply_erasures(&mut self, state: &StateMachine) -> Result<(), BackupError> {
        let files = std::mem::take(&mut self.files);
        let applied = std::mem::replace(&mut self.applied, state.applied());
        if applied < state.erasures().last_forgotten_erasure() {
            return Ok(());
        }
        let filter: ErasureFilter = state.erasures().after(applied).collect();
        for &name in state
            .retention()
            .retained()
            .flat_map(|(topic, events)| files.overlapping(topic, &events))
        {
            if !self.directory.may_have_erased_events(name, &filter) {
                self.files.add(name);
            } else if let Some((file, blocks)) = self.read(name) {
                let file = without_erased(file, blocks, &filter);
                if file.name() != name {
                    self.directory.write_events(&file)?;
                }
                self.files.add(file.name());
            }
        }
        Ok(())
    }

    /// Reads an archive file of the directory. `None` if the file cannot be used, and its events must come from the
    /// cluster again.
    fn read(&self, name: ArchiveName) -> Option<(ArchiveFile, Vec<Block>)> {
        let file = self.directory.read_events(self.number, name).ok()?;
        ArchiveFile::parse(file.bytes().clone()).ok()
    }

    /// Copies the retained events that the directory lacks. Returns the topic and the offset of the first event that
    /// the node has deleted, if there is one.
    fn copy_events<S: Source>(
        &mut self,
        source: &mut S,
        export: &StateExport,
        state: &StateMachine,
    ) -> Result<Option<TopicOffset>, S::Error> {
        // The events may come from a node that has not applied the newest erasures yet.
        let filter: ErasureFilter = state.erasures().pending().iter().collect();
        let mut gap = None;
        let mut n_files = 0;
        let n_bytes = self.all_bytes() + self.missing_bytes(state);
        self.save_progress(export, state)?;
        for (topic, events) in state.retention().retained() {
            let mut next = self.files.first_missing(topic, events.start);
            while next < events.end {
                match source.events(export.cluster, topic, next..events.end)? {
                    Exported::File(bytes) => {
                        let (file, blocks) = ArchiveFile::parse(bytes).map_err(invalid)?;
                        self.add(&without_erased(file, blocks, &filter), topic, next)?;
                        let n_done = self.all_bytes();
                        (self.progress)(n_done, n_bytes.max(n_done));
                        n_files += 1;
                        if n_files % SAVE_EVERY_FILES == 0 {
                            self.save_progress(export, state)?;
                        }
                    }
                    Exported::Deleted { start } => {
                        gap.get_or_insert(TopicOffset::new(topic, next));
                        next = start.max(next.next());
                    }
                }
                next = self.files.first_missing(topic, next);
            }
        }
        Ok(gap)
    }

    fn add(
        &mut self,
        file: &ArchiveFile,
        topic: TopicId,
        wanted: Offset,
    ) -> Result<(), BackupError> {
        let name = file.name();
        if name.topic != topic || !(name.first..name.end).contains(&wanted) {
            return Err(invalid("other events than the requested ones"));
        }
        self.directory.write_events(file)?;
        self.copied_bytes += name.n_bytes;
        self.files.add(name);
        Ok(())
    }

    const fn all_bytes(&self) -> u64 {
        self.copied_bytes + self.rows.copied_bytes
    }

    /// An estimate of the bytes of events that the directory lacks, by the average size of each topic's events.
    fn missing_bytes(&self, state: &StateMachine) -> u64 {
        let missing = state.topics().all().map(|topic| {
            let first = self.files.first_missing(topic.id, topic.start).min(topic.end);
            topic.n_bytes / topic.end.since(topic.start).max(1) * topic.end.since(first)
        });
        missing.sum()
    }

    fn manifest(&self, export: &StateExport, state: &StateMachine) -> Manifest {
        let files = state
            .retention()
            .retained()
            .flat_map(|(topic, events)| self.files.overlapping(topic, &events));
        Manifest {
            version: state.version(),
            cluster: export.cluster.to_string(),
            mark: export.mark,
            applied: self.applied,
            time_ms: export.wall_ms,
            summary: Summary::of(state),
            state: hash_text(&export.state),
            events: files.map(ToString::to_string).collect(),
            last_write: export.last_write,
            rows_read_at: self.rows.read_at,
            rows: self.rows.files().map(|name| name.to_string()).collect(),
        }
    }

    fn save_progress(&self, export: &StateExport, state: &StateMachine) -> Result<(), BackupError> {
        let name = ManifestName { number: self.number, is_complete: false };
        self.directory.write_manifest(name, &self.manifest(export, state))
    }

    fn finish(
        self,
        export: &StateExport,
        state: &StateMachine,
        options: BackupOptions,
    ) -> Result<Created, BackupError> {
        let number = self.number;
        let manifest = self.manifest(export, state);
        self.directory.write_state(&export.state)?;
        self.directory.write_manifest(ManifestName { number, is_complete: true }, &manifest)?;
        self.directory.read_back(number)?;
        let removed = self.directory.prune(options.n_kept.map_or(usize::MAX, NonZeroUsize::get))?;
        let Manifest { time_ms, summary, .. } = manifest;
        Ok(Created { number, time_ms, summary, copied_bytes: self.all_bytes(), removed })
    }
}

/// The file itself, unless it has erased events.
fn without_erased(file: ArchiveFile, blocks: Vec<Block>, filter: &ErasureFilter) -> ArchiveFile {
    let kept: Vec<_> = blocks.into_iter().flat_map(|block| filter.apply(block)).collect();
    let n_events: u64 = kept.iter().map(|block| u64::from(block.records.n_events)).sum();
    if n_events == file.name().n_events { file } else { ArchiveFile::encode(&kept) }
}
