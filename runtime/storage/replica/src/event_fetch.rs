//! Event fetch: gets the events that a snapshot retains into the archive, before the snapshot is installed.
//!
//! The follower asks by topic and offset, and only for events that its archive lacks. So a transfer continues
//! after a crash or with another leader, and the archive files of two nodes need not be equal.
//!
//! Events that the leader has trimmed since the snapshot arrive as a gap. The follower usually applies that trim soon.
//! But if the other nodes are restored from old copies before, it leads without the trim, and must be able to send every
//! offset of its snapshot.

use std::collections::VecDeque;
use std::ops::Range;

use tidings_log::{Archive, Block};
use tidings_state_machine::StateMachine;
use tidings_types::id::TopicId;
use tidings_types::limits::ARCHIVE_FILE_BYTES;
use tidings_types::offset::Offset;

/// The events of one snapshot.
pub(crate) struct EventFetch {
    /// The events that were not received yet.
    missing: VecDeque<(TopicId, Range<Offset>)>,
    /// The received events directly before them, which are not stored yet.
    blocks: Vec<Block>,
    blocks_bytes: usize,
    n_received_bytes: u64,
}

/// The next action of a fetch.
pub(crate) enum FetchStep {
    Request(TopicId, Range<Offset>),
    Store(Vec<Block>),
}

impl EventFetch {
    pub(crate) fn new(state: &StateMachine) -> Self {
        Self {
            missing: state.retention().retained().collect(),
            blocks: Vec::new(),
            blocks_bytes: 0,
            n_received_bytes: 0,
        }
    }

    pub(crate) const fn n_received_bytes(&self) -> u64 {
        self.n_received_bytes
    }

    /// The next action, or `None` if all events were stored. Earlier blocks must be stored before the
    /// next call.
    pub(crate) fn next_step(&mut self, archive: &Archive) -> Option<FetchStep> {
        loop {
            let (topic, events) = self.missing.front_mut()?;
            let first = archive.first_missing(*topic, events.start);
            let is_file_complete = first != events.start
                || events.is_empty()
                || self.blocks_bytes >= ARCHIVE_FILE_BYTES;
            if is_file_complete && !self.blocks.is_empty() {
                self.blocks_bytes = 0;
                return Some(FetchStep::Store(std::mem::take(&mut self.blocks)));
            }
            events.start = first;
            if !events.is_empty() {
                return Some(FetchStep::Request(*topic, events.clone()));
            }
            self.missing.pop_front();
        }
    }

    /// Takes the consecutive blocks of a reply. Returns whether they answer the latest request.
    pub(crate) fn received(&mut self, blocks: Vec<Block>) -> bool {
        let (Some((topic, events)), Some(first), Some(last)) =
            (self.missing.front_mut(), blocks.first(), blocks.last())
        else {
            return false;
        };
        let follows =
            self.blocks.last().is_none_or(|before| before.end() == first.offset_range.first);
        if first.offset_range.topic != *topic
            || !first.offset_range.contains(events.start)
            || !follows
        {
            return false;
        }
        events.start = last.end();
        let n_bytes: usize = blocks.iter().map(|block| block.records.n_bytes()).sum();
        self.blocks_bytes += n_bytes;
        self.n_received_bytes += n_bytes as u64;
        self.blocks.extend(blocks);
        true
    }
}
