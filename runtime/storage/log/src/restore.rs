//! Fills a new data directory with a state and its retained events, as if a snapshot had been installed.
//!
//! A marker is the first file to be written and the last file to be removed, so no node starts from a directory
//! that is not complete.

use std::io;
use std::sync::Arc;
use tidings_types::offset::EntryId;
use tidings_types::version::ClusterVersion;

use crate::archive_file::ArchiveFile;
use crate::checkpoint::{self, Checkpoint};
use crate::corruption_marker::RESTORING;
use crate::disk::Disk;
use crate::entry::HardState;
use crate::error::OpenError;
use crate::identity::Identity;
use crate::open::{OpenedLog, open_unmarked};
use crate::options::LogOptions;
use crate::reader::Reader;
use crate::small_file;

/// A data directory that is being filled.
pub struct Restore {
    disk: Arc<dyn Disk>,
    opened: OpenedLog,
}

impl Restore {
    /// Creates the log of a lone node, for a state with this version.
    ///
    /// # Errors
    /// If the directory has a log, has less free space than the options ask for, or cannot be written.
    pub fn begin(
        disk: Arc<dyn Disk>,
        options: LogOptions,
        identity: Identity,
        version: ClusterVersion,
    ) -> Result<Self, OpenError> {
        if Identity::read(&*disk)?.is_some() {
            return Err(failed("creating a log")(io::ErrorKind::AlreadyExists));
        }
        small_file::replace(&*disk, "", RESTORING, &[]).map_err(failed("marking the directory"))?;
        let options = LogOptions { first_voters: vec![identity.node], ..options };
        let mut opened = open_unmarked(disk.clone(), options, identity)?;
        if let Some(job) = opened.log.raise_version(version) {
            opened.writer.write(vec![job]).map_err(failed("recording the version"))?;
        }
        Ok(Self { disk, opened })
    }

    /// A reader of the new log.
    pub fn reader(&self) -> Reader {
        self.opened.log.reader()
    }

    /// Adds events to the archive.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn add(&self, file: &ArchiveFile) -> Result<(), OpenError> {
        self.opened.log.reader().archive().write(file).map_err(failed("adding events"))
    }

    /// Lets the log start after this checkpoint. The archive must have all events that its state retains.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn finish(self, checkpoint: &Checkpoint) -> Result<(), OpenError> {
        let Self { disk, opened: OpenedLog { mut log, mut writer, .. } } = self;
        let &Checkpoint { index, term, .. } = checkpoint;
        let digest =
            checkpoint::write_installed(&*disk, checkpoint).map_err(failed("writing the state"))?;
        let hard_state = HardState { term, vote: None, commit: index };
        let jobs = vec![
            log.reset(EntryId { index, term }, digest),
            log.append(Vec::new(), Some(hard_state)),
        ];
        writer.write(jobs).and_then(|_| writer.close()).map_err(failed("writing the log"))?;
        disk.remove(RESTORING)
            .and_then(|()| disk.sync_dir(""))
            .map_err(failed("removing the marker"))
    }
}

fn failed<E: ToString>(what: &str) -> impl FnOnce(E) -> OpenError {
    move |error| OpenError::Io {
        what: what.to_owned(),
        source: io::Error::other(error.to_string()),
    }
}
