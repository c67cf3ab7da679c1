//! The inventory of a data directory: whether it has all its files, and no file of another node.
//!
//! It reads only names and a few headers. A running node would not notice the loss of a file that it holds open,
//! or that only its next start needs.

use std::collections::BTreeSet;
use std::io;

use tidings_types::offset::LogIndex;

use crate::disk::Disk;
use crate::error::{OpenError, ReadError};
use crate::identity::{self, Identity};
use crate::reader::Reader;
use crate::segment::{self, HeaderRead, Segment};
use crate::verify::checkpoint_failed;
use crate::{archive_index, checkpoint};

const MISSING: &str = "it is missing";
const FOREIGN: &str = "it belongs to another cluster or node";

/// The path of a checkpoint or an archive file that was copied into the directory.
pub(crate) fn find_foreign(disk: &dyn Disk, owner: Identity) -> io::Result<Option<String>> {
    for (index, origin) in checkpoint::list(disk)? {
        let path = checkpoint::path(index, origin);
        if checkpoint::is_foreign(disk, &path, owner)? {
            return Ok(Some(path));
        }
    }
    let mut names = disk.list(archive_index::DIR)?.into_iter();
    let name = names.find(|name| archive_index::is_foreign(owner.cluster, name));
    Ok(name.map(|name| format!("{}/{name}", archive_index::DIR)))
}

impl Reader {
    pub(crate) fn verify_inventory(&self) -> Result<(), ReadError> {
        let failed = |source| ReadError::Io { what: "listing the files".to_owned(), source };
        let found = self.find_wrong_file().map_err(failed)?;
        found.map_or(Ok(()), |(file, why)| Err(ReadError::WrongFile { file, why }))
    }

    /// Checks that the checkpoint exists up to which the log is purged.
    pub(crate) fn find_checkpoint(&self, purged: LogIndex) -> Result<(), ReadError> {
        let found = checkpoint::list(self.disk()).map_err(checkpoint_failed(purged))?;
        if purged == LogIndex::ZERO || found.iter().any(|(index, _)| *index == purged) {
            return Ok(());
        }
        Err(ReadError::WrongFile { file: checkpoint::own_path(purged), why: MISSING })
    }

    fn find_wrong_file(&self) -> io::Result<Option<(String, &'static str)>> {
        let disk = self.disk();
        let owner = self.shared.owner;
        let wrong_identity = |why| Ok(Some((identity::FILE.to_owned(), why)));
        match Identity::read(disk) {
            Ok(Some(found)) if (found.cluster, found.node) == (owner.cluster, owner.node) => {}
            Ok(Some(_)) => return wrong_identity(FOREIGN),
            Ok(None) => return wrong_identity(MISSING),
            Err(OpenError::Io { source, .. }) => return Err(source),
            Err(_) => return wrong_identity("it is corrupted"),
        }
        if let Some(file) = find_foreign(disk, owner)?.or(self.find_foreign_segment()?) {
            return Ok(Some((file, FOREIGN)));
        }
        Ok(self.find_missing()?.map(|file| (file, MISSING)))
    }

    /// The path of a segment that another node has written. Scrubbing reads the headers of the segments with frames.
    /// This reads the headers of all others.
    fn find_foreign_segment(&self) -> io::Result<Option<String>> {
        let Identity { cluster, node, .. } = self.shared.owner;
        let used: Vec<_> = self.shared.events().index.segments().map(|it| it.number).collect();
        let names = self.disk().list(segment::DIR)?;
        let numbers = names.iter().filter_map(|name| segment::number_of(name));
        let mut paths = numbers.filter(|it| used.binary_search(it).is_err()).map(segment::path);
        Ok(paths.find(|path| {
            let header = self.disk().open(path).and_then(|file| Segment::read(&*file));
            matches!(header, Ok(HeaderRead::Intact(it)) if (it.cluster, it.node) != (cluster, node))
        }))
    }

    /// The path of a needed file that is missing. A file counts only if it is needed before and after the listing,
    /// because files come and go meanwhile.
    fn find_missing(&self) -> io::Result<Option<String>> {
        let mut missing = self.needed_files();
        for dir in [segment::DIR, archive_index::DIR] {
            for name in self.disk().list(dir)? {
                missing.remove(&format!("{dir}/{name}"));
            }
        }
        Ok(missing.intersection(&self.needed_files()).next().cloned())
    }

    fn needed_files(&self) -> BTreeSet<String> {
        let (segments, archived): (Vec<_>, Vec<_>) = {
            let events = self.shared.events();
            (events.index.segments().collect(), events.archive.files.iter().collect())
        };
        let archived = archived.into_iter().map(|name| archive_index::path(self.cluster(), name));
        segments.iter().map(|it| segment::path(it.number)).chain(archived).collect()
    }
}
