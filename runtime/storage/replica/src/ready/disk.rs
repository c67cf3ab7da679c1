//! Full, slow and corrupted disks: when a follower takes no entries, and when a leader should give up.

use std::mem::discriminant;
use std::time::Duration;

use raft::eraftpb::Message;
use tidings_types::limits::{TICK, WRITE_BYTES_MAX};
use tidings_types::memory_scale::MemoryScale;
use tidings_types::offset::LogIndex;

use crate::disk_health::{BufferLevel, DiskHealth};
use crate::disk_speed::{DiskSpeed, RunningSync, SyncClass, SyncTimes};
use crate::followers::MemberStatus;
use crate::interface::Output;
use crate::ready::Consensus;
use crate::wire;

/// Capacity for the header of an entry.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// How long the writers of many rows wait for the flush of a follower that no commit needs.
const FLUSH_WAIT_MAX: Duration = Duration::from_secs(5);
/// The unwritten bytes, and the age of a sync, from which a follower takes no more entries. The leader's window is no
/// bound, because raft-rs sends a further message for each reply to a heartbeat.
const UNWRITTEN_BYTES_MAX: usize = 2 * WRITE_BYTES_MAX;
const SYNC_AGE_MAX: Duration = Duration::from_secs(5);
/// How long a replica that has passed leadership on for a slow disk does not do so again. Perhaps it is the work of a
/// leader that makes each disk slow.
const SLOW_HAND_OVER_INTERVAL: Duration = Duration::from_secs(300);
/// The age of a sync at which a disk hangs, in minimum election timeouts. It is far above each class but the slowest.
const HANG_TIMEOUTS: u32 = 20;

impl Consensus {
    /// Bytes that the log can still take if the disk is full.
    pub(super) fn bytes_left(&self) -> Option<u64> {
        self.log().reader().bytes_left()
    }

    /// Whether the store cannot flush as fast as entries write to it.
    fn is_buffer_full(&self) -> bool {
        self.store.buffer_bytes() >= self.buffer_bytes_max
    }

    /// Whether the log cannot write as fast as entries arrive.
    fn is_log_behind(&self) -> bool {
        self.syncs.running_for() >= SYNC_AGE_MAX || self.writes.n_bytes() >= UNWRITTEN_BYTES_MAX
    }

    /// Whether the entries of a message fit on the disk and into the buffer of the store. Otherwise the message counts as lost, and
    /// the leader repeats it. An entry that does not fit into a segment goes to the next segment,
    /// so that up to half of the space can stay unused.
    pub(super) fn has_space_for(&self, message: &Message) -> bool {
        if self.is_log_behind() || !message.entries.is_empty() && self.is_buffer_full() {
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
            is_corrupted: reader.is_corrupted(),
            sync_class: self.syncs.class(),
            memory: self.memory,
        }
    }

    pub(crate) const fn syncs(&self) -> &SyncTimes {
        &self.syncs
    }

    /// Updates the verdict on the speed of this disk. To be called at each tick.
    pub(super) fn watch_syncs(&mut self, out: &mut Vec<Output>) {
        if self.is_leader() {
            self.syncs.set_majority(self.majority_class());
        }
        // On a full disk, writes wait for space.
        let is_full = self.disk_health(self.raft.raft.id).is_full();
        let since = self.writes.since().filter(|_| !is_full);
        let running = since.map(|since| RunningSync { since, n_bytes: self.writes.n_bytes() });
        let before = self.syncs.speed();
        self.syncs.tick(running, self.now);
        log_change(before, self.syncs.speed());
        // A replica that has written nothing but its term must not look like a member.
        let may_probe = !is_full && running.is_none() && self.committed() > LogIndex::ZERO;
        if may_probe && self.syncs.needs_probe(self.now) {
            self.write_hard_state(out);
        }
    }

    /// The class of the sync time that a majority of the voters reaches. A follower that takes no entries does not
    /// speed up a commit, however fast its last sync was.
    fn majority_class(&self) -> SyncClass {
        let class = |&node: &u64| {
            let is_known = node == self.raft.raft.id || self.disks.contains_key(&node);
            let keeps_up = is_known && self.follows(node, |it| it.responds && it.is_caught_up);
            if keeps_up { self.disk_health(node).sync_class } else { SyncClass::SLOWEST }
        };
        SyncClass::of_majority(self.conf().voters.iter().map(class).collect())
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

    /// The scale that the quotas of the replicated state should have: that of the voter with the least memory. It does
    /// not rise above the `current` scale while a voter has not reported to this leader.
    pub(crate) fn due_memory_scale(&self, current: MemoryScale) -> MemoryScale {
        let mut scale = self.memory.scale;
        for voter in self.conf().voters.iter().filter(|&&it| it != self.raft.raft.id) {
            scale = scale.min(self.disks.get(voter).map_or(current, |(it, _)| it.memory.scale));
        }
        scale
    }

    /// Whether this node, or a follower that responds, is close to its memory budget.
    pub(crate) fn is_any_low_on_memory(&self) -> bool {
        let is_low = |(&node, (health, _)): (&u64, &(DiskHealth, Duration))| {
            health.memory.is_low && self.follows(node, |it| it.responds)
        };
        self.memory.is_low || self.disks.iter().any(is_low)
    }

    /// The level of the buffers of the followers that no commit needs. Such a follower still has clients, which wait
    /// while it takes no entries. So it slows the writers of many rows down too, unless its flush takes too long
    /// or its disk is slow.
    fn minority_buffer(&self) -> BufferLevel {
        let is_flushing = |(&node, &(health, low_at)): (&u64, &(DiskHealth, Duration))| {
            health.buffer != BufferLevel::Low
                && self.now < low_at + FLUSH_WAIT_MAX
                && !self.syncs.is_far_behind(health.sync_class)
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

    /// Passes leadership on if the disk of this leader is full, is corrupted, or has not completed a
    /// write for longer than two elections take while other disks do. Likewise if the buffer of the store fills up and
    /// cannot be flushed. raft-rs applies only what the leader has synced itself, so a slow disk is a reason too.
    pub(crate) fn hand_over_from_bad_disk(&mut self, has_flush_failed: bool) {
        let own = self.disk_health(self.raft.raft.id);
        let is_far_behind = self.syncs.is_far_behind(own.sync_class);
        let cannot_write = own.is_full()
            || self.is_disk_stalled()
            || has_flush_failed && own.buffer != BufferLevel::Low;
        let is_slow =
            is_far_behind && self.syncs.speed().is_outlier() && self.may_leave_slow_disk();
        if !(cannot_write || own.is_corrupted || is_slow)
            || self.raft.raft.lead_transferee.is_some()
        {
            return;
        }
        let Some(successor) = self.successor(&[]).and_then(|node| self.member(node)) else {
            return;
        };
        // A corrupted leader still stores new events. It could not send old events to a successor
        // that is behind, and refuses proposals while it tries.
        let is_better = cannot_write || !successor.is_corrupted && successor.is_caught_up;
        if !is_better || successor.is_full {
            return;
        }
        let why = if cannot_write {
            "takes no more entries or stalls"
        } else if own.is_corrupted {
            "is corrupted"
        } else {
            self.slow_hand_over = Some((self.term(), self.now));
            "is slow"
        };
        tracing::warn!(successor = %successor.node, "this disk {why}; passing leadership on");
        self.transfer(successor.node);
    }

    /// Whether a sync of this leader does not end, while the disks of a majority complete theirs.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        let election_timeout = TICK * self.timeouts.election_ticks_min() as u32;
        let running_for = self.syncs.running_for();
        // The classes end too early to put any disk far behind a slow majority.
        let hangs = running_for > HANG_TIMEOUTS * election_timeout
            && self.syncs.majority() < SyncClass::SLOWEST;
        hangs || self.syncs.is_far_behind(self.syncs.class()) && running_for > 2 * election_timeout
    }

    /// Whether a slow disk is a reason to pass leadership on now. A transfer that has failed is repeated.
    fn may_leave_slow_disk(&self) -> bool {
        self.slow_hand_over.is_none_or(|(term, at)| {
            term == self.term() || self.now >= at + SLOW_HAND_OVER_INTERVAL
        })
    }

    /// Whether this tick must not count towards an election. A replica with a bad disk lets the other
    /// replicas try twice before it campaigns. It still votes as soon as any other replica would.
    pub(super) fn defers_election(&mut self) -> bool {
        let is_overdue = !self.is_leader()
            && self.raft.raft.election_elapsed >= self.timeouts.election_ticks_min()
            && self.avoids_leading();
        self.n_deferred_ticks = if is_overdue { self.n_deferred_ticks + 1 } else { 0 };
        is_overdue && self.n_deferred_ticks <= 2 * self.timeouts.election_ticks_end()
    }

    pub(super) fn avoids_leading(&self) -> bool {
        self.is_corrupted() || self.syncs.speed().is_outlier()
    }

    pub(super) fn is_corrupted(&self) -> bool {
        self.disk_health(self.raft.raft.id).is_corrupted
    }
}

fn log_change(before: DiskSpeed, speed: DiskSpeed) {
    match speed {
        _ if discriminant(&before) == discriminant(&speed) => {}
        DiskSpeed::Normal => tracing::info!("this disk is fast again"),
        DiskSpeed::Slow(sync_time) => tracing::warn!(?sync_time, "this disk is slow"),
        DiskSpeed::Outlier(sync_time) => {
            tracing::warn!(
                ?sync_time,
                "this disk is much slower than the disks of the other nodes"
            );
        }
    }
}
