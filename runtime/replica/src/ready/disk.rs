//! Full, slow and damaged disks: when a follower takes no entries, and when a leader should give up.

use std::time::Duration;

use raft::eraftpb::Message;
use tidings_types::limits::TICK;

use crate::membership::is_majority;
use crate::ready::Consensus;
use crate::wire::{self, DiskHealth};

/// Room for the header of an entry.
const ENTRY_OVERHEAD_BYTES: usize = 64;

impl Consensus {
    /// Bytes that the log can still take if the disk is full.
    pub(super) fn bytes_left(&self) -> Option<u64> {
        self.log().reader().bytes_left()
    }

    /// Whether the store cannot flush as fast as entries write to it.
    pub(crate) fn is_buffer_full(&self) -> bool {
        self.buffer_bytes_max <= self.store.buffer_bytes()
    }

    /// Whether the entries of a message fit on the disk and into the buffer of the store. Otherwise the message counts as lost, and
    /// the leader repeats it. An entry that does not fit into a segment goes to the next segment,
    /// so that up to half of the space can stay unused.
    pub(super) fn has_space_for(&self, message: &Message) -> bool {
        if !message.entries.is_empty() && self.is_buffer_full() {
            return false;
        }
        let Some(n_left) = self.bytes_left() else { return true };
        let entries = message.entries.iter();
        let n_bytes: usize = entries.map(|it| ENTRY_OVERHEAD_BYTES + wire::body(it).len()).sum();
        n_bytes == 0 || 2 * (self.writes.n_bytes() + n_bytes) as u64 <= n_left
    }

    /// The health of this node's disk, or a follower's latest report about its disk.
    pub(super) fn disk_health(&self, node: u64) -> DiskHealth {
        if node != self.raft.raft.id {
            return self.disks.get(&node).copied().unwrap_or_default();
        }
        let reader = self.log().reader();
        DiskHealth { is_full: reader.bytes_left().is_some(), is_damaged: reader.is_damaged() }
    }

    /// Whether there is a majority of voters whose disks are not full.
    pub(crate) fn has_space(&self) -> bool {
        is_majority(self.conf(), |node| !self.disk_health(node).is_full)
    }

    /// Passes leadership on if the disk of this leader is full, is damaged, or has not completed a
    /// write for longer than two elections take. Likewise if the buffer of the store is full and cannot be flushed.
    pub(crate) fn hand_over_from_bad_disk(&mut self, has_flush_failed: bool) {
        let stalled_max = 2 * TICK * self.timeouts.election_ticks_min() as u32;
        let is_stalled = |since: Duration| stalled_max < self.now.saturating_sub(since);
        let own = self.disk_health(self.raft.raft.id);
        let cannot_write = own.is_full
            || self.writes.since().is_some_and(is_stalled)
            || has_flush_failed && self.is_buffer_full();
        if !(cannot_write || own.is_damaged) || self.raft.raft.lead_transferee.is_some() {
            return;
        }
        let Some(successor) = self.successor(&[]).and_then(|node| self.member(node)) else {
            return;
        };
        // A damaged leader still stores new events. It could not send old events to a successor
        // that is behind, and refuses proposals while it tries.
        let is_better = cannot_write || !successor.is_damaged && successor.is_caught_up;
        if is_better && !successor.is_full {
            let why = if cannot_write { "takes no more entries or stalls" } else { "is damaged" };
            tracing::warn!(successor = %successor.node, "this disk {why}; passing leadership on");
            self.transfer(successor.node);
        }
    }

    /// Whether this tick must not count towards an election. A damaged replica lets the other
    /// replicas try twice before it campaigns. It still votes as soon as any other replica would.
    pub(super) fn defers_election(&mut self) -> bool {
        let is_overdue = !self.is_leader()
            && self.timeouts.election_ticks_min() <= self.raft.raft.election_elapsed
            && self.is_damaged();
        self.n_deferred_ticks = if is_overdue { self.n_deferred_ticks + 1 } else { 0 };
        is_overdue && self.n_deferred_ticks <= 2 * self.timeouts.election_ticks_end()
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.disk_health(self.raft.raft.id).is_damaged
    }
}
