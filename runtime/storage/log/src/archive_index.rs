//! The files of a node's archive, and the starts of the topics that decide which files are needed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;

use tidings_types::id::{ClusterId, TopicId};
use tidings_types::offset::Offset;

use crate::archive_name::ArchiveName;
use crate::archive_set::ArchiveSet;
use crate::disk::Disk;
use crate::kept_entries::KeptName;
use crate::small_file;
use crate::suspects::Suspects;

/// Directory of the archive files.
pub(crate) const DIR: &str = "archive";

/// The start of the names of a cluster's archive files. The content of a file is the same in a backup and in each
/// cluster that was restored from it. So only its name in a data directory says to which cluster it belongs.
fn prefix(cluster: ClusterId) -> String {
    format!("{:08x}-", crc32c::crc32c(&cluster.get()))
}

/// Name of an archive file in its directory.
pub(crate) fn file_name(cluster: ClusterId, name: impl Display) -> String {
    format!("{}{name}", prefix(cluster))
}

/// Path of an archive file.
pub(crate) fn path(cluster: ClusterId, name: impl Display) -> String {
    format!("{DIR}/{}", file_name(cluster, name))
}

/// Whether this is the name of an archive file from another cluster or from a backup.
pub(crate) fn is_foreign(cluster: ClusterId, file_name: &str) -> bool {
    file_name.ends_with(".events") && !file_name.starts_with(&prefix(cluster))
}

/// The first retained offset of each topic.
#[derive(Clone, Debug, Default)]
pub struct TopicStarts {
    pub starts: BTreeMap<TopicId, Offset>,
    /// The newest topic. A topic up to this id that has no start was removed. Later topics are not known yet.
    pub last_topic: TopicId,
}

impl TopicStarts {
    pub(crate) fn of(&self, topic: TopicId) -> Offset {
        let was_removed = topic <= self.last_topic;
        let fallback = if was_removed { Offset::new(u64::MAX) } else { Offset::ZERO };
        self.starts.get(&topic).copied().unwrap_or(fallback)
    }
}

#[derive(Default)]
pub(crate) struct ArchiveIndex {
    /// The files of the archive. Each of them is durable.
    pub(crate) files: ArchiveSet,
    pub(crate) starts: TopicStarts,
    /// The names of files that wait for their removal, without the prefix of the cluster.
    pub(crate) obsolete: BTreeSet<String>,
    pub(crate) suspects: Suspects,
    /// The files with entries that a repair has given up.
    pub(crate) kept: BTreeSet<KeptName>,
    /// The topics into which a repair has put events of a peer, which may not have compacted them yet.
    pub(crate) uncompacted: BTreeSet<TopicId>,
}

impl ArchiveIndex {
    /// Reads only the names of the files.
    pub(crate) fn read(disk: &dyn Disk, cluster: ClusterId) -> io::Result<Self> {
        let mut index = Self::default();
        let prefix = prefix(cluster);
        for name in disk.list(DIR)?.iter().filter_map(|name| name.strip_prefix(&prefix)) {
            match name.parse() {
                Ok(name) => index.add(name),
                Err(_) => {
                    index.kept.extend(KeptName::parse(name));
                    index.obsolete.extend(small_file::final_name(name).map(|_| name.to_owned()));
                }
            }
        }
        Ok(index)
    }

    pub(crate) fn add(&mut self, name: ArchiveName) {
        self.obsolete.remove(&name.to_string());
        self.obsolete.extend(self.files.add(name).iter().map(ToString::to_string));
    }

    /// Makes a file obsolete, although no other file replaces it.
    pub(crate) fn remove(&mut self, name: ArchiveName) {
        self.files.remove(name);
        self.obsolete.insert(name.to_string());
    }

    pub(crate) fn trim(&mut self, starts: TopicStarts) {
        let trimmed = self.files.trim(|topic| starts.of(topic));
        self.obsolete.extend(trimmed.iter().map(ToString::to_string));
        self.starts = starts;
    }
}
