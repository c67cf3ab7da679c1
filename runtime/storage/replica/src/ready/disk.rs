//! Full, slow and damaged disks: when a follower takes no entries, and when a leader should give up.

use std::time::Duration;

use raft::eraftpb::Message;
use tidings_types::limits::TICK;

use crate::disk_health::{BufferLevel, DiskHealth};
use crate::followers::MemberStatus;
use crate::ready::Consensus;
use crate::wire;

/// Room for the header of an entry.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// How long the writers of many rows wait for the flush of a follower that no commit needs.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(5);

impl Consensus {
    /// Bytes that the log can still take if the disk is full.
    pub(super) fn bytes_left(&self) -> Option<u64> {
        self.log().reader().bytes_left()
    }

    /// Whether the store cannot flush as fast as entries write to it.
    fn is_buffer_full(&self) -> bool {
        self.store.buffer_bytes() >= self.buffer_bytes_max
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
            return self.disks.get(&node).map(|&(health, _)| health).unwrap_or_default();
        }
        let reader = self.log().reader();
        DiskHealth {
            space: reader.space(),
            spare_bytes: reader.spare_bytes(),
            buffer: self.buffer_level(),
            is_damaged: reader.is_damaged(),
        }
    }

    pub(super) fn disk_reported(&mut self, node: u64, health: DiskHealth) {
        let before = self.disks.get(&node).filter(|_| health.buffer != BufferLevel::Low);
        self.disks.insert(node, (health, before.map_or(self.now, |&(_, low_at)| low_at)));
    }

    /// The health on which this leader can count for a commit: each value is the best that a majority of the
    /// voters has, among the voters that respond.
    pub(crate) fn majority_health(&self) -> DiskHealth {
        let voters = &self.conf().voters;
        let is_known = |node: &u64| {
            *node == self.raft.raft.id
                || self.disks.contains_key(node) && self.follows(*node, |it| it.responds)
        };
        let known: Vec<_> =
            voters.iter().copied().filter(is_known).map(|it| self.disk_health(it)).collect();
        let own = self.disk_health(self.raft.raft.id);
        let last_needed = |rank: fn(&DiskHealth) -> (u8, u64)| {
            let mut sorted = known.clone();
            sorted.sort_by_key(rank);
            sorted.get(voters.len() / 2).or(sorted.last()).copied().unwrap_or(own)
        };
        let buffer = last_needed(|it| (it.buffer as u8, 0)).buffer.max(self.minority_buffer());
        DiskHealth { buffer, ..last_needed(|it| (it.space as u8, u64::MAX - it.spare_bytes)) }
    }

    /// The level of the buffers of the followers that no commit needs. Such a follower still has clients, which wait
    /// while it takes no entries. So it slows the writers of many rows down too, unless its flush takes too long.
    fn minority_buffer(&self) -> BufferLevel {
        let is_flushing = |(&node, &(health, low_at)): (&u64, &(DiskHealth, Duration))| {
            health.buffer != BufferLevel::Low
                && self.now < low_at + FLUSH_WAIT_MAX
                && self.follows(node, |it| it.responds && it.is_caught_up && !it.is_full)
        };
        if self.disks.iter().any(is_flushing) { BufferLevel::High } else { BufferLevel::Low }
    }

    fn follows(&self, node: u64, how: fn(MemberStatus) -> bool) -> bool {
        self.member(wire::node(node)).is_some_and(how)
    }

    pub(crate) fn buffer_level(&self) -> BufferLevel {
        BufferLevel::of(self.store.buffer_bytes(), self.buffer_bytes_max)
    }

    /// Passes leadership on if the disk of this leader is full, is damaged, or has not completed a
    /// write for longer than two elections take. Likewise if the buffer of the store fills up and cannot be flushed.
    pub(crate) fn hand_over_from_bad_disk(&mut self, has_flush_failed: bool) {
        let stalled_max = 2 * TICK * self.timeouts.election_ticks_min() as u32;
        let is_stalled = |since: Duration| self.now.saturating_sub(since) > stalled_max;
        let own = self.disk_health(self.raft.raft.id);
        let cannot_write = own.is_full()
            || self.writes.since().is_some_and(is_stalled)
            || has_flush_failed && own.buffer != BufferLevel::Low;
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
            && self.raft.raft.election_elapsed >= self.timeouts.election_ticks_min()
            && self.is_damaged();
        self.n_deferred_ticks = if is_overdue { self.n_deferred_ticks + 1 } else { 0 };
        is_overdue && self.n_deferred_ticks <= 2 * self.timeouts.election_ticks_end()
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.disk_health(self.raft.raft.id).is_damaged
    }
}
