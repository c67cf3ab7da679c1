//! A directory of backups: lists, reads, checks and prunes them.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::sync::Arc;

use tidings_log::{ArchiveFile, ArchiveName, ArchiveSet, ErasureFilter, small_file};
use tidings_state_machine::{DecodeError, StateMachine};
use tidings_store::WriteBatch;

use crate::error::{BackupError, failed};
use crate::exports::{self, EXPORTS, Export};
use crate::manifest::{Manifest, RowsName, hash_text};
use crate::storage::Storage;
use crate::summary::{Progress, Summary, topic_text};

const EVENTS: &str = "events";
pub(crate) const ROWS: &str = "rows";
const STATES: &str = "states";

/// A directory or bucket prefix with the backups of one cluster. The caller must have its lock.
pub struct BackupDirectory {
    pub(crate) storage: Arc<dyn Storage>,
}

/// One backup of a directory.
#[derive(Debug)]
pub struct Listed {
    pub number: u32,
    /// The wall time of its state in milliseconds since 1970, and its content; or why it cannot be restored.
    pub content: Result<(u64, Summary), BackupError>,
}

/// The name of a manifest. Until a backup is complete, its manifest lists the files that are copied so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ManifestName {
    pub(crate) number: u32,
    pub(crate) is_complete: bool,
}

impl ManifestName {
    fn text(self) -> String {
        format!("backup-{:06}.{}", self.number, if self.is_complete { "json" } else { "partial" })
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (number, suffix) = text.strip_prefix("backup-")?.split_once('.')?;
        Some(Self { number: number.parse().ok()?, is_complete: suffix == "json" })
            .filter(|it| it.text() == text)
    }
}

impl BackupDirectory {
    pub fn new(storage: Arc<dyn Storage>) -> Self {
        Self { storage }
    }

    pub fn storage(&self) -> &Arc<dyn Storage> {
        &self.storage
    }

    /// All backups, oldest first. It reads only their manifests.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn list(&self) -> Result<Vec<Listed>, BackupError> {
        let listed = |number| Listed {
            number,
            content: self.complete(number).map(|it| (it.time_ms, it.summary)),
        };
        let numbers: BTreeSet<_> = self.names()?.iter().map(|name| name.number).collect();
        Ok(numbers.into_iter().map(listed).collect())
    }

    /// As [`BackupDirectory::list`], but reads every byte that a restore of each backup would need.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn check(&self, progress: Progress<'_>) -> Result<Vec<Listed>, BackupError> {
        let mut backups = self.list()?;
        let manifests: Vec<_> =
            backups.iter().filter_map(|it| self.complete(it.number).ok()).collect();
        let files: BTreeSet<_> = manifests.iter().flat_map(Manifest::files).collect();
        let rows: BTreeSet<_> = manifests.iter().flat_map(Manifest::rows).collect();
        let sizes =
            files.iter().map(|name| name.n_bytes).chain(rows.iter().map(|name| name.n_bytes));
        let mut n_done = 0;
        let n_bytes = sizes.sum();
        let mut corrupted = BTreeSet::new();
        let mut corrupted_rows = BTreeSet::new();
        for name in rows {
            corrupted_rows.extend(self.read_rows(0, name).err().map(|_| name));
            n_done += name.n_bytes;
            progress(n_done, n_bytes);
        }
        for name in files {
            corrupted.extend(self.read_events(0, name).err().map(|_| name));
            n_done += name.n_bytes;
            progress(n_done, n_bytes);
        }
        for Listed { number, content } in &mut backups {
            let checked = self.complete(*number).and_then(|manifest| {
                self.read_state(*number, &manifest)?;
                let mut rows = manifest.rows().filter(|name| corrupted_rows.contains(name));
                rows.try_for_each(|name| self.read_rows(*number, name).map(drop))?;
                let mut files = manifest.files().filter(|name| corrupted.contains(name));
                files.try_for_each(|name| self.read_events(*number, name).map(drop))
            });
            if let Err(error) = checked {
                *content = Err(error);
            }
        }
        Ok(backups)
    }

    /// The number of the newest backup that was completed, corrupted or not.
    ///
    /// # Errors
    /// If there is none.
    pub fn newest(&self) -> Result<u32, BackupError> {
        let names = self.names()?;
        match (names.iter().rfind(|name| name.is_complete), names.last()) {
            (Some(name), _) => Ok(name.number),
            (None, Some(name)) => Err(BackupError::Interrupted { number: name.number }),
            (None, None) => Err(BackupError::NoBackup),
        }
    }

    /// The ID of the cluster whose backups are here, as text; `None` if no manifest is readable.
    ///
    /// It needs no lock, because a manifest appears in one step.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn cluster(&self) -> Result<Option<String>, BackupError> {
        let newest = self.names()?.into_iter().rev().find_map(|name| self.manifest(name).ok());
        Ok(newest.map(|manifest| manifest.cluster))
    }

    /// The exports in the folder [`EXPORTS`], and in the directory itself. It reads all their bytes.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn exports(&self) -> Result<Vec<Export>, BackupError> {
        let mut found = exports::read_all(&*self.storage, EXPORTS)?;
        found.extend(exports::read_all(&*self.storage, "")?);
        Ok(found)
    }

    /// The names of the manifests, the oldest first.
    pub(crate) fn names(&self) -> Result<Vec<ManifestName>, BackupError> {
        let files = self.storage.list("").map_err(failed("listing", "the directory"))?;
        let mut names: Vec<_> = files.iter().filter_map(|name| ManifestName::parse(name)).collect();
        names.sort();
        Ok(names)
    }

    pub(crate) fn manifest(&self, name: ManifestName) -> Result<Manifest, BackupError> {
        let number = name.number;
        let file = name.text();
        Manifest::decode(&self.read(number, &file)?, number, &file)
    }

    /// The manifest of a backup that was completed.
    pub fn complete(&self, number: u32) -> Result<Manifest, BackupError> {
        match self.names()?.into_iter().rfind(|name| name.number == number) {
            Some(name) if name.is_complete => self.manifest(name),
            Some(_) => Err(BackupError::Interrupted { number }),
            None => Err(BackupError::NoSuchBackup { number }),
        }
    }

    /// The encoded state of a backup, in any format.
    pub fn read_state_bytes(
        &self,
        number: u32,
        manifest: &Manifest,
    ) -> Result<Vec<u8>, BackupError> {
        let file = format!("{STATES}/{}", manifest.state);
        let bytes = self.read(number, &file)?;
        if hash_text(&bytes) != manifest.state {
            let why = "its checksum does not match its name".to_owned();
            return Err(BackupError::Corrupted { number, file, why });
        }
        Ok(bytes)
    }

    /// Reads the manifest and the state of a new backup in each way that a restore would. A server, or a policy, may
    /// allow writes and yet fail these reads.
    pub(crate) fn read_back(&self, number: u32) -> Result<(), BackupError> {
        let file = ManifestName { number, is_complete: true }.text();
        let start = self.storage.open(&file).and_then(|mut file| file.read_exact(&mut [0]));
        let read = start
            .map_err(failed("reading", &file))
            .and_then(|()| self.complete(number))
            .and_then(|manifest| self.read_state_bytes(number, &manifest));
        read.map(drop).map_err(|error| BackupError::Unreadable { number, source: Box::new(error) })
    }

    /// Gives a complete backup another encoded state, and stores `manifest` with that state's name.
    pub fn replace_state(
        &self,
        number: u32,
        manifest: &mut Manifest,
        state: &[u8],
    ) -> Result<(), BackupError> {
        self.write_state(state)?;
        manifest.state = hash_text(state);
        self.write_manifest(ManifestName { number, is_complete: true }, manifest)
    }

    /// The state of a backup, if the manifest has files for all its events.
    pub(crate) fn read_state(
        &self,
        number: u32,
        manifest: &Manifest,
    ) -> Result<StateMachine, BackupError> {
        let file = format!("{STATES}/{}", manifest.state);
        let corrupted = |why: String| BackupError::Corrupted { number, file: file.clone(), why };
        let bytes = self.read_state_bytes(number, manifest)?;
        let state = StateMachine::decode(&bytes).map_err(|error| match error {
            DecodeError::Version(unknown) => BackupError::Version { number, unknown },
            error => corrupted(error.to_string()),
        })?;
        let files: ArchiveSet = manifest.files().collect();
        let gap = state
            .retention()
            .retained()
            .find(|(topic, events)| files.first_missing(*topic, events.start) < events.end);
        match gap {
            Some((topic, _)) => Err(corrupted(format!(
                "no file has some of its events of topic {}",
                topic_text(&state, topic)
            ))),
            None => Ok(state),
        }
    }

    pub fn read_events(&self, number: u32, name: ArchiveName) -> Result<ArchiveFile, BackupError> {
        let file = format!("{EVENTS}/{name}");
        let verified = ArchiveFile::verify(name, self.read(number, &file)?.into());
        verified.map_err(|malformed| BackupError::Corrupted {
            number,
            file,
            why: malformed.why.to_owned(),
        })
    }

    pub fn read_rows(&self, number: u32, name: RowsName) -> Result<WriteBatch, BackupError> {
        let file = format!("{ROWS}/{name}");
        let corrupted =
            |why: &str| BackupError::Corrupted { number, file: file.clone(), why: why.to_owned() };
        let bytes = self.read(number, &file)?;
        if RowsName::of(&bytes) != name {
            return Err(corrupted("its checksum does not match its name"));
        }
        WriteBatch::decode(bytes.into()).map_err(|malformed| corrupted(malformed.why))
    }

    fn read(&self, number: u32, file: &str) -> Result<Vec<u8>, BackupError> {
        let corrupted = |why: String| BackupError::Corrupted { number, file: file.to_owned(), why };
        match self.storage.read(file) {
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => Err(corrupted("it is missing".to_owned())),
            // It cannot be decrypted.
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(corrupted(error.to_string()))
            }
            Err(error) => Err(failed("reading", file)(error)),
        }
    }

    /// Whether an archive file exists with its size.
    pub(crate) fn has_events(&self, name: &ArchiveName) -> bool {
        self.storage.has(&format!("{EVENTS}/{name}"), name.n_bytes)
    }

    pub(crate) fn may_have_erased_events(&self, name: ArchiveName, filter: &ErasureFilter) -> bool {
        if !filter.has_topic(name.topic) {
            return false;
        }
        match self.storage.open(&format!("{EVENTS}/{name}")) {
            Ok(file) => filter.concerns_file(file),
            Err(_) => true,
        }
    }

    /// Whether a file of rows exists with its size.
    pub(crate) fn has_rows(&self, name: RowsName) -> bool {
        self.storage.has(&format!("{ROWS}/{name}"), name.n_bytes)
    }

    /// Writes a file of rows, and returns its name. It trusts an existing file with the same name, unless `is_full`.
    pub fn write_rows(&self, batch: &WriteBatch, is_full: bool) -> Result<RowsName, BackupError> {
        let bytes = batch.encode();
        let name = RowsName::of(&bytes);
        if is_full || !self.has_rows(name) {
            self.write(ROWS, &name.to_string(), &bytes)?;
        } else {
            // A backup may have been killed between the rename and the sync.
            self.storage.sync(ROWS).map_err(failed("syncing", ROWS))?;
        }
        Ok(name)
    }

    pub fn write_events(&self, file: &ArchiveFile) -> Result<(), BackupError> {
        self.write(EVENTS, &file.name().to_string(), file.bytes())
    }

    pub(crate) fn write_state(&self, state: &[u8]) -> Result<(), BackupError> {
        self.write(STATES, &hash_text(state), state)
    }

    pub(crate) fn write_manifest(
        &self,
        name: ManifestName,
        manifest: &Manifest,
    ) -> Result<(), BackupError> {
        self.write("", &name.text(), &manifest.encode())
    }

    fn write(&self, dir: &str, name: &str, bytes: &[u8]) -> Result<(), BackupError> {
        self.storage.write(dir, name, bytes).map_err(failed("writing", name))
    }

    /// Removes interrupted backups, the backups before the newest `n_kept` intact manifests, and then the files
    /// that no backup needs. Returns the numbers of the removed complete backups.
    pub(crate) fn prune(&self, n_kept: usize) -> Result<Vec<u32>, BackupError> {
        let mut kept = Vec::new();
        let mut removed = Vec::new();
        let mut has_unknown = false;
        for name in self.names()?.into_iter().rev() {
            if name.is_complete && kept.len() < n_kept {
                let manifest = self.manifest(name);
                has_unknown |= manifest.is_err();
                kept.extend(manifest);
            } else {
                self.remove(&name.text())?;
                removed.extend(name.is_complete.then_some(name.number));
            }
        }
        // No crash may bring back a manifest whose files are gone.
        self.storage.sync("").map_err(failed("syncing", "the directory"))?;
        // A manifest that cannot be read now may be copied back later, and may need any file.
        if !has_unknown {
            let needed: BTreeSet<&str> = kept
                .iter()
                .flat_map(|it| it.events.iter().chain(&it.rows).chain([&it.state]))
                .map(String::as_str)
                .collect();
            self.remove_others(EVENTS, &needed, |name| name.parse::<ArchiveName>().is_ok())?;
            self.remove_others(ROWS, &needed, |name| RowsName::parse(name).is_some())?;
            self.remove_others(STATES, &needed, |name| {
                name.len() == 16 && u64::from_str_radix(name, 16).is_ok()
            })?;
            if let Some(oldest) = kept.last().filter(|_| !removed.is_empty()) {
                exports::remove_before(&*self.storage, oldest.applied)?;
            }
        }
        removed.reverse();
        Ok(removed)
    }

    /// Removes the files of a folder that are not needed. It leaves the files alone that no backup can have written.
    fn remove_others(
        &self,
        dir: &str,
        needed: &BTreeSet<&str>,
        is_ours: impl Fn(&str) -> bool,
    ) -> Result<(), BackupError> {
        let names = self.storage.list(dir).map_err(failed("listing", dir))?;
        let is_unused = |name: &&String| {
            !needed.contains(name.as_str()) && is_ours(small_file::final_name(name).unwrap_or(name))
        };
        names.iter().filter(is_unused).try_for_each(|name| self.remove(&format!("{dir}/{name}")))
    }

    fn remove(&self, path: &str) -> Result<(), BackupError> {
        self.storage.remove(path).map_err(failed("removing", path))
    }
}
