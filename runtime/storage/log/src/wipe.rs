//! The log's part of a wipe, which removes the bytes of erased events from all files.
//!
//! ```text
//!   WIPED   index u64 · crc32c u32
//! ```

use std::collections::BTreeSet;
use std::io;

use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::archive_name::ArchiveName;
use crate::error::{ReadError, path_failed};
use crate::key_list::KeyList;
use crate::reader::Reader;
use crate::write_job::Rolled;
use crate::{archive_index, checkpoint, segment, small_file};

/// The file with the last entry that a wipe has covered, next to IDENTITY. It names the last entry that a finished wipe
/// has covered.
const FILE: &str = "WIPED";
/// The archive files whose keys one step reads.
const STEP_FILES: usize = 256;

/// All of these calls wait for the disk.
impl Reader {
    /// Reads the entry up to which the files have no bytes of erasures. Zero if its record is missing or corrupted, which
    /// only costs another wipe.
    ///
    /// # Errors
    /// If the record cannot be read.
    pub fn read_wiped(&self) -> Result<LogIndex, ReadError> {
        let bytes =
            small_file::read_checked(self.disk(), FILE).map_err(path_failed("reading", FILE))?;
        let index = bytes.and_then(|bytes| <[u8; 8]>::try_from(bytes).ok());
        Ok(LogIndex::new(index.map_or(0, u64::from_le_bytes)))
    }

    /// Looks at the next archive files, and rewrites the first file that has erased events. `from` is a topic
    /// and an offset, at first the smallest. Returns the next `from`, or `None` after the last file.
    ///
    /// # Errors
    /// If the file cannot be read or replaced.
    pub fn wipe_archive_file(&self, from: TopicOffset) -> Result<Option<TopicOffset>, ReadError> {
        // A copy that has read its events before the erasure must add its file first.
        drop(self.shared.archive_writer());
        let names: Vec<_> =
            self.shared.events().archive.files.after(from).take(STEP_FILES).collect();
        let mut done = None;
        for name in names {
            if self.may_have_erased_events(name) {
                // The file may have been joined with another file since, so only its place counts.
                let TopicOffset { topic, offset } =
                    done.unwrap_or(from).max(TopicOffset::new(name.topic, Offset::ZERO));
                let filter = |block| self.shared.erasures().apply(block);
                let end = self.archive().rewrite(topic, offset, filter)?;
                return Ok(Some(TopicOffset::new(topic, end.unwrap_or(name.end))));
            }
            done = Some(TopicOffset::new(name.topic, name.end));
        }
        Ok(done)
    }

    /// Whether an archive file can have erased events. The applier must not wait for the disk, so the filter is not
    /// locked during the read.
    fn may_have_erased_events(&self, name: ArchiveName) -> bool {
        if !self.shared.erasures().has_topic(name.topic) {
            return false;
        }
        let keys = KeyList::read(self.disk(), &archive_index::path(self.cluster(), name));
        keys.is_none_or(|keys| self.shared.erasures().concerns_keys(&keys))
    }

    /// Ends a wipe of the entries up to `through`: removes older checkpoints and unused archive files, makes all
    /// removals durable, and records the wipe. Returns `false`, and does nothing, until the writer has removed the
    /// segments before the roll.
    ///
    /// # Errors
    /// If a file cannot be removed or written.
    pub fn finish_wipe(&self, through: LogIndex, rolled: Rolled) -> Result<bool, ReadError> {
        let disk = self.disk();
        let names = disk.list(segment::DIR).map_err(path_failed("listing", segment::DIR))?;
        let mut numbers = names.iter().filter_map(|name| segment::number_of(name));
        if numbers.any(|number| number < rolled.segment) {
            return Ok(false);
        }
        disk.sync_dir(segment::DIR).map_err(path_failed("syncing", segment::DIR))?;
        // The segments are gone, so the purge is durable, and no start needs an older checkpoint.
        checkpoint::remove_before(disk, through).map_err(path_failed("wiping", checkpoint::DIR))?;
        self.remove_unused_archive_files().map_err(path_failed("wiping", archive_index::DIR))?;
        small_file::replace_checked(disk, FILE, &through.get().to_le_bytes())
            .map_err(path_failed("writing", FILE))?;
        Ok(true)
    }

    /// Removes the files that the archive does not use. It goes by the directory, because a write that has failed can
    /// leave a file that the archive does not know. Kept entries go too, because no filter applies to entries.
    fn remove_unused_archive_files(&self) -> io::Result<()> {
        let _writing = self.shared.archive_writer();
        let disk = self.disk();
        let cluster = self.cluster();
        let used = self.archive().files().into_iter();
        let used: BTreeSet<_> = used.map(|name| archive_index::file_name(cluster, name)).collect();
        let prefix = archive_index::file_name(cluster, "");
        disk.make_dir(archive_index::DIR)?;
        for name in disk.list(archive_index::DIR)? {
            if name.starts_with(&prefix) && !used.contains(&name) {
                small_file::remove(disk, &format!("{}/{name}", archive_index::DIR))?;
            }
        }
        disk.sync_dir(archive_index::DIR)
    }
}
