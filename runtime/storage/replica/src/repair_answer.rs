//! Answers the repair requests of peers from the files of this node.

use tidings_log::Reader;

use crate::repair_wire::{Answer, RepairReply, RepairRequest, Wanted};
use crate::snapshot_wire::EVENTS_BYTES_MAX;

/// The requests that a node reads for at one time. It drops further requests, which their senders repeat.
pub(crate) const ANSWERS_MAX: usize = 8;

impl RepairRequest {
    /// Reads the wanted data, blocking on the disk. Damage that the read finds is noted, and so repaired too.
    pub(crate) fn answer(self, reader: &Reader) -> RepairReply {
        let answer = match self.wanted {
            Wanted::Events { topic, events } => {
                let file = reader.export(topic, events, EVENTS_BYTES_MAX);
                file.map_or(Answer::NoCopy, |file| Answer::Events(file.bytes().clone()))
            }
        };
        RepairReply { id: self.id, answer }
    }
}
