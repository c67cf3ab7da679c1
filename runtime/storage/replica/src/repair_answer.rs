//! Answers the repair requests of peers from the files of this node.

use tidings_log::{ArchiveFile, Disk, Reader, checkpoint};
use tidings_store::Store;
use tidings_types::offset::LogIndex;

use crate::entries_copy::EntriesCopy;
use crate::repair_wire::{Answer, RepairReply, RepairRequest, Wanted};
use crate::snapshot_wire::{EVENTS_BYTES_MAX, PART_BYTES_MAX, ROW_PAGE_BYTES_MAX};

/// The requests that a node reads for at one time. It drops further requests, which their senders repeat.
pub(crate) const ANSWERS_MAX: usize = 8;

impl RepairRequest {
    /// Reads the wanted data, blocking on the disk. Corruption that the read finds is noted, and so repaired too.
    pub(crate) fn answer(self, reader: &Reader, store: &Store) -> RepairReply {
        let answer = match self.wanted {
            Wanted::Entries(range) => Answer::Entries(EntriesCopy::of_open_log(reader, range)),
            Wanted::Events { topic, events, .. } => {
                match reader.read_intact(topic, events, EVENTS_BYTES_MAX) {
                    Ok(blocks) if !blocks.is_empty() => {
                        Answer::Events(ArchiveFile::encode(&blocks).bytes().clone())
                    }
                    _ => Answer::NoCopy,
                }
            }
            Wanted::Rows { start } => {
                let page = store.export(start, ROW_PAGE_BYTES_MAX);
                page.map_or(Answer::NoCopy, |page| Answer::Rows(page.encode().into()))
            }
            Wanted::Checkpoint { index, at } => {
                let answer = checkpoint_part(reader.disk(), index, at);
                if answer == Answer::NoCopy {
                    reader.check_checkpoints(index);
                }
                answer
            }
        };
        RepairReply { id: self.id, answer }
    }
}

/// Answers [`Wanted::Checkpoint`]. It needs no open log.
pub(crate) fn checkpoint_part(disk: &dyn Disk, index: LogIndex, at: u64) -> Answer {
    let read = || {
        let index = if at == 0 { checkpoint::first_intact(disk, index).ok()?? } else { index };
        let (bytes, total) = checkpoint::read_part(disk, index, at, PART_BYTES_MAX).ok()??;
        Some(Answer::Checkpoint { index, total, bytes: bytes.into() })
    };
    read().unwrap_or(Answer::NoCopy)
}
