//! Compaction: removes the archived events of a topic that are followed by a newer event of their key.
//!
//! ```text
//!   a topic   start ├── clean ──┼── dirty ──┼── unsettled, or still in the log ──┤ end
//!                                        horizon
//! ```
//!
//! A pass first indexes the keys of the dirty part, and then rewrites the files of both parts. It is due when the dirty
//! part has half the size of the clean part, so that new events pay for it. Each step takes one file.
//!
//! An event is removed only in favour of a committed event. So every mix of old and new files is valid, a pass can be
//! given up at any time, and replicas need not agree on anything.

use std::collections::BTreeMap;
use std::fmt;
use std::mem;
use std::ops::Range;

use tidings_types::cell::Way;
use tidings_types::codec;
use tidings_types::id::TopicId;
use tidings_types::layout::records::Event;
use tidings_types::offset::Offset;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::archive::Archive;
use crate::disk::Disk;
use crate::error::{ReadError, path_failed};
use crate::small_file;

/// The file with the ends of the clean parts, next to IDENTITY. Without it, everything counts as dirty.
const FILE: &str = "COMPACTED";
/// The maximum number of keys in one pass, which take about 40 bytes each. Further keys wait for the next pass.
const KEYS_MAX: usize = if cfg!(test) { 16 } else { 2_000_000 };

/// For each compacted topic, the retained offsets that every group has settled.
pub type Horizons = BTreeMap<TopicId, Range<Offset>>;

type CleanEnds = BTreeMap<TopicId, Offset>;

/// Compacts the topics of one archive in turn.
#[derive(Default)]
pub struct Compactor {
    /// The end of the clean part of each topic. `None` until they are read.
    clean_ends: Option<CleanEnds>,
    pass: Option<Pass>,
    last_topic: TopicId,
}

/// The compaction of one topic.
struct Pass {
    topic: TopicId,
    /// The dirty offsets that are not indexed yet.
    unindexed: Range<Offset>,
    /// The newest indexed event by the digest of its key.
    newest: BTreeMap<[u8; 16], Offset>,
    /// The offset up to which the files are rewritten.
    rewritten: Offset,
}

impl Compactor {
    /// Takes the next step, which waits for the disk. Returns `false` if nothing is due.
    ///
    /// # Errors
    /// If a file cannot be read or written. The pass is given up, and the other topics come next.
    pub fn step(&mut self, archive: &Archive, horizons: &Horizons) -> Result<bool, ReadError> {
        let disk = archive.reader.disk();
        let clean_ends = self.clean_ends.get_or_insert_with(|| load(disk).unwrap_or_default());
        let repaired = mem::take(&mut archive.reader.shared.events().archive.uncompacted);
        if !repaired.is_empty() {
            self.pass.take_if(|pass| repaired.contains(&pass.topic));
            clean_ends.retain(|topic, _| !repaired.contains(topic));
            save(disk, clean_ends)?;
        }
        // A seek or a new group moves the horizon back.
        let is_allowed =
            |pass: &Pass| horizons.get(&pass.topic).is_some_and(|it| pass.unindexed.end <= it.end);
        let pass = self.pass.take().filter(is_allowed).or_else(|| {
            let later = horizons.iter().filter(|&(&topic, _)| self.last_topic < topic);
            later.chain(horizons.range(..=self.last_topic)).find_map(|(&topic, settled)| {
                let clean_end = clean_ends.get(&topic).copied().unwrap_or_default();
                Pass::due(archive, topic, settled, clean_end)
            })
        });
        let Some(mut pass) = pass else { return Ok(false) };
        self.last_topic = pass.topic;
        if pass.unindexed.is_empty() {
            pass.rewrite_file(archive)?;
        } else {
            pass.index_file(archive)?;
        }
        if pass.rewritten < pass.unindexed.end {
            self.pass = Some(pass);
        } else {
            clean_ends.insert(pass.topic, pass.unindexed.end);
            clean_ends.retain(|topic, _| horizons.contains_key(topic));
            save(disk, clean_ends)?;
        }
        Ok(true)
    }
}

impl fmt::Debug for Compactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Compactor").field("last_topic", &self.last_topic).finish_non_exhaustive()
    }
}

impl Pass {
    fn due(
        archive: &Archive,
        topic: TopicId,
        settled: &Range<Offset>,
        clean_end: Offset,
    ) -> Option<Self> {
        let clean = settled.start..clean_end.max(settled.start);
        let dirty = clean.end..archive.first_missing(topic, clean.end).min(settled.end);
        let n_bytes = |offsets| archive.size_of(topic, offsets).uncompressed_bytes;
        let is_due = !dirty.is_empty() && n_bytes(clean) <= 2 * n_bytes(dirty.clone());
        is_due.then_some(Self {
            topic,
            unindexed: dirty,
            newest: BTreeMap::new(),
            rewritten: settled.start,
        })
    }

    fn index_file(&mut self, archive: &Archive) -> Result<(), ReadError> {
        let _writing = archive.reader.shared.archive_writer();
        let Some(name) = archive.first_file(self.topic, self.unindexed.start) else {
            // The events were trimmed meanwhile.
            self.unindexed.start = self.unindexed.end;
            return Ok(());
        };
        for (offset, event) in archive.load(name)?.into_iter().flat_map(|block| block.events()) {
            if self.unindexed.contains(&offset) && !event.key().is_empty() {
                self.newest.insert(digest(&event), offset);
                if self.newest.len() == KEYS_MAX {
                    self.unindexed.end = offset.next();
                }
            }
        }
        self.unindexed.start = name.end;
        Ok(())
    }

    fn rewrite_file(&mut self, archive: &Archive) -> Result<(), ReadError> {
        let is_kept = |offset: Offset, event: &Event| {
            self.newest.get(&digest(event)).is_none_or(|&newest| newest <= offset)
        };
        let end = archive.rewrite(self.topic, self.rewritten, |block| block.retain(is_kept))?;
        self.rewritten = end.unwrap_or(self.unindexed.end);
        Ok(())
    }
}

/// The digest of an event's key. The 64 bits of [`Event::key_hash`] are too few: a collision would delete the only
/// event of a key.
///
/// In a cell, the read models get no moved events, and the other groups no mirrored ones. So such an event replaces only
/// those of its own kind.
fn digest(event: &Event) -> [u8; 16] {
    let seed = match event.way() {
        Way::Published | Way::Received => 0,
        Way::Moved => 1,
        Way::Mirrored => 2,
    };
    xxh3_128_with_seed(event.key(), seed).to_le_bytes()
}

fn load(disk: &dyn Disk) -> Option<CleanEnds> {
    codec::decode(&small_file::read_checked(disk, FILE).ok()??).ok()
}

fn save(disk: &dyn Disk, clean_ends: &CleanEnds) -> Result<(), ReadError> {
    small_file::replace_checked(disk, FILE, &codec::encode(clean_ends))
        .map_err(path_failed("writing", FILE))
}
