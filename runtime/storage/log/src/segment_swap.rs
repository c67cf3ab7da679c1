//! Puts the segments of a repaired log in the place of the corrupted segments, atomically.
//!
//! ```text
//!   SWAP   first replaced segment u64 · first new segment u64 · last new segment u64 · end of the log u64
//!          · first moved entry u64 · crc32c u32
//! ```
//!
//! The new segments wait under other names, and count for nothing until the file SWAP exists. From then on, each
//! start completes the swap before it looks at the log. Every step can be repeated.

use std::io;

use tidings_types::offset::{LogIndex, Position};

use crate::checkpoint::{self, Origin};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::identity::{IdentityFile, KnownEnd};
use crate::{segment, small_file};

/// The record of a swap that is decided, next to IDENTITY.
const FILE: &str = "SWAP";
/// The suffix of a segment that waits for its swap.
const SUFFIX: &str = ".new";

/// A swap of the segments from some number on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentSwap {
    pub(crate) first_replaced: u64,
    pub(crate) first_new: u64,
    /// The end of the last new segment's frames.
    pub(crate) end: KnownEnd,
    /// The first entry with a new position. Checkpoints that cover it have the old positions of its events.
    pub(crate) first_moved: LogIndex,
}

/// The path at which a new segment waits.
pub(crate) fn waiting_path(number: u64) -> String {
    format!("{}{SUFFIX}", segment::path(number))
}

/// Removes the segments of a swap that was never decided.
pub(crate) fn remove_waiting(disk: &dyn Disk) -> io::Result<()> {
    for name in disk.list(segment::DIR)?.iter().filter(|name| name.ends_with(SUFFIX)) {
        disk.remove(&format!("{}/{name}", segment::DIR))?;
    }
    Ok(())
}

/// Refuses a directory that has old and new segments.
pub(crate) fn check_complete(disk: &dyn Disk) -> Result<(), OpenError> {
    SegmentSwap::read(disk)?.map_or(Ok(()), |_| Err(OpenError::RepairInterrupted))
}

fn failed(source: io::Error) -> OpenError {
    OpenError::Io { what: "replacing the corrupted segments".to_owned(), source }
}

impl SegmentSwap {
    /// The swap that a process has decided and not completed.
    pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Self>, OpenError> {
        let bytes = small_file::read_checked(disk, FILE).map_err(failed)?.unwrap_or_default();
        let numbers: Vec<u64> =
            bytes.as_chunks().0.iter().map(|it| u64::from_le_bytes(*it)).collect();
        let [first_replaced, first_new, segment, durable, first_moved] = *numbers.as_slice() else {
            return Ok(None);
        };
        let end = KnownEnd { segment, durable: Position::new(durable) };
        Ok(Some(Self { first_replaced, first_new, end, first_moved: LogIndex::new(first_moved) }))
    }

    /// Decides the swap, and completes it. The contents of the new segments must be durable.
    pub(crate) fn run(self, disk: &dyn Disk) -> Result<(), OpenError> {
        let Self { first_replaced, first_new, end, first_moved } = self;
        let numbers =
            [first_replaced, first_new, end.segment, end.durable.get(), first_moved.get()];
        disk.sync_dir(segment::DIR).map_err(failed)?;
        small_file::replace_checked(disk, FILE, numbers.map(u64::to_le_bytes).as_flattened())
            .map_err(failed)?;
        self.complete(disk)
    }

    pub(crate) fn complete(self, disk: &dyn Disk) -> Result<(), OpenError> {
        // The deciding process may have been killed before its sync.
        disk.sync_dir("").map_err(failed)?;
        self.replace_segments(disk).map_err(failed)?;
        let identity = IdentityFile::read(disk)?;
        let is_end_lost = identity.as_ref().is_some_and(IdentityFile::has_pending_cut);
        self.retire_checkpoints(disk, is_end_lost).map_err(failed)?;
        if let Some(identity) = identity {
            IdentityFile { known: self.end, ..identity }.write(disk).map_err(failed)?;
        }
        disk.remove(FILE).and_then(|()| disk.sync_dir("")).map_err(failed)
    }

    fn replace_segments(self, disk: &dyn Disk) -> io::Result<()> {
        let new = self.first_new..=self.end.segment;
        for name in disk.list(segment::DIR)? {
            let path = format!("{}/{name}", segment::DIR);
            if let Some(number) = name.strip_suffix(SUFFIX).and_then(segment::number_of) {
                if new.contains(&number) {
                    disk.rename(&path, &segment::path(number))?;
                }
                continue;
            }
            let of_segment = segment::number_of(&name).filter(|number| !new.contains(number));
            let number = of_segment.or_else(|| segment::number_of_index(&name));
            if number.is_some_and(|number| number >= self.first_replaced) {
                disk.remove(&path)?;
            }
        }
        disk.sync_dir(segment::DIR)
    }

    /// Takes the checkpoints with old positions out of use. A node that has lost the end of its log keeps them for its
    /// peers: it waits for these peers, and one of them may wait for a checkpoint that no other node has.
    fn retire_checkpoints(self, disk: &dyn Disk, is_end_lost: bool) -> io::Result<()> {
        let checkpoints = checkpoint::list(disk)?;
        for &(index, origin) in checkpoints.iter().filter(|(index, _)| *index >= self.first_moved) {
            let path = checkpoint::path(index, origin);
            if is_end_lost {
                disk.rename(&path, &checkpoint::path(index, Origin::Kept))?;
            } else {
                disk.remove(&path)?;
            }
        }
        disk.make_dir(checkpoint::DIR)?;
        disk.sync_dir(checkpoint::DIR)
    }
}
