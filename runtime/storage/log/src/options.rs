//! Settings of a log: sizes, and checks when it is opened.

use tidings_types::id::{ClusterId, NodeId};
use tidings_types::limits::{
    DISK_FREE_BYTES_MIN, FIRST_SEGMENT_BYTES, FREE_BYTES_KEPT, RECOVERY_ZERO_BYTES, SEGMENT_BYTES,
    SEGMENT_HEADER_BYTES, TAIL_BYTES_MAX,
};

/// Settings of a log. Tests use small sizes.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Size of the largest segment file. Must be a multiple of 4 KiB.
    pub segment_bytes: u64,
    /// Size of the segments of a small log. Must be a multiple of 4 KiB and hold the largest frame.
    pub first_segment_bytes: u64,
    /// Size of the newest entries that are kept in memory.
    pub tail_bytes_max: usize,
    /// Bytes that recovery zeroes after the end of the log. No single write may be larger.
    pub zero_bytes: u64,
    /// The free disk space that is needed to create a log.
    pub free_bytes_min: u64,
    /// Disk space that must remain free after preparing a segment. A large log keeps more, and so does
    /// a node with rows to flush. 0: the log keeps no reserve at all.
    pub free_bytes_kept: u64,
    /// The cluster to which the directory must belong, if that is known.
    pub expect_cluster: Option<ClusterId>,
    /// The voters with which a new cluster begins, this node among them; none if the node joins a
    /// cluster. A new directory stores them, and a directory with a vote or an entry keeps its own
    /// voters: see [`Log::first_voters`](crate::log::Log::first_voters).
    pub first_voters: Vec<NodeId>,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            first_segment_bytes: FIRST_SEGMENT_BYTES,
            tail_bytes_max: TAIL_BYTES_MAX,
            zero_bytes: RECOVERY_ZERO_BYTES,
            free_bytes_min: DISK_FREE_BYTES_MIN,
            free_bytes_kept: FREE_BYTES_KEPT,
            expect_cluster: None,
            first_voters: Vec::new(),
        }
    }
}

impl LogOptions {
    /// Size of the next segment of a log with this size: a quarter of it.
    pub(crate) fn next_segment_bytes(&self, log_bytes: u64) -> u64 {
        let quarter = (log_bytes / 4).next_multiple_of(SEGMENT_HEADER_BYTES);
        quarter.max(self.first_segment_bytes).min(self.segment_bytes)
    }

    /// Disk space that must remain free beside a log with this size. A purge needs it for the events that it
    /// copies to the archive, before it can free any space.
    pub(crate) fn reserved_bytes(&self, log_bytes: u64) -> u64 {
        let for_copies = self.next_segment_bytes(log_bytes).max(log_bytes / 16);
        if self.free_bytes_kept == 0 { 0 } else { self.free_bytes_kept.max(for_copies) }
    }

    /// Small segments, for tests and in-memory nodes.
    pub fn small(segment_bytes: u64) -> Self {
        Self {
            segment_bytes,
            first_segment_bytes: segment_bytes,
            zero_bytes: RECOVERY_ZERO_BYTES.min(segment_bytes),
            free_bytes_min: 0,
            free_bytes_kept: 0,
            ..Self::default()
        }
    }
}
