//! Replica options: node id, timeouts and limits.

use std::time::Duration;

use tidings_types::disk_quota::QuotaLimits;
use tidings_types::id::NodeId;
use tidings_types::limits::{
    SHARD_UNCOMMITTED_BYTES_MAX, STEP_HISTORY, STORE_BUFFER_BYTES_MAX, STORE_CACHE_BYTES,
    STORE_FLUSH_BYTES, TAIL_PINNED_BYTES_MAX, WIPE_WITHIN,
};
use tidings_types::memory_scale::MemoryScale;
use tidings_types::retention::Retention;
use tidings_types::version::ClusterVersion;

/// Maximum size of a Raft message, unless a single entry is larger.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// Messages with entries that raft-rs may send to one follower in one turn.
pub(crate) const MESSAGES_AT_ONCE: usize = 4;
/// The last bytes of the log on a full disk, which are only for commands that free space.
pub(crate) const LAST_LOG_BYTES: u64 = 2 << 20;
/// Maximum size of the entries that are applied at once, so that a turn stays short.
const APPLY_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Settings of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaOptions {
    pub node: NodeId,
    /// Seed of the election timeouts and of nonces. Each start of a node must have a different
    /// seed.
    pub seed: u64,
    /// Heartbeat and election timeouts.
    pub timeouts: TimeoutProfile,
    /// Uncommitted bytes above which a leader refuses events. At least one section. Normally
    /// [`SHARD_UNCOMMITTED_BYTES_MAX`], less if segments are small, because one entry may take all
    /// of it.
    pub uncommitted_bytes_max: usize,
    /// Whether an entry that is ready first takes the sections of the inputs that wait at the driver. The driver must
    /// then watch [`Replica::is_gathering`](crate::Replica::is_gathering).
    pub gathers_sections: bool,
    /// Which events a leader deletes.
    pub retention: Retention,
    /// The time in which the bytes of an erasure should leave the files. A wipe begins after half of it.
    pub wipe_within: Duration,
    /// How long the steps of finished jobs stay readable, if the disk has space for them.
    pub step_history: Duration,
    /// The highest cluster version to which this node agrees.
    pub version_max: ClusterVersion,
    /// The size at which the write buffer of the store is flushed.
    pub flush_bytes: usize,
    /// The size of the write buffer at which a follower refuses entries. From half of it on, a leader slows down the
    /// writers of many rows. At least twice `flush_bytes`. It may differ between replicas, which report only how full
    /// their buffers are.
    pub buffer_bytes_max: usize,
    /// The memory for the pages of the store's file.
    pub cache_bytes: usize,
    /// The scale for this node's memory budget. The quotas of the replicated state follow the smallest scale of all voters.
    pub memory_scale: MemoryScale,
    /// The limits for a disk with these spare bytes. A simulation scales them down to the size of its events.
    pub quota_limits: fn(u64) -> QuotaLimits,
}

/// Heartbeat and election timeouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimeoutProfile {
    /// A heartbeat every 100 ms, an election after 500 to 1,000 ms.
    #[default]
    Normal,
    /// Three times longer, for slow or overloaded machines.
    Relaxed,
}

impl TimeoutProfile {
    /// How much longer the leader lease and member leases are than with normal timeouts.
    pub const fn factor(self) -> u32 {
        match self {
            Self::Normal => 1,
            Self::Relaxed => 3,
        }
    }

    /// Ticks between two heartbeats.
    pub(crate) const fn heartbeat_ticks(self) -> usize {
        2 * self.factor() as usize
    }

    /// Minimum number of ticks without a leader before an election.
    pub(crate) const fn election_ticks_min(self) -> usize {
        10 * self.factor() as usize
    }

    /// The number of ticks without a leader before an election is less than this.
    pub(crate) const fn election_ticks_end(self) -> usize {
        20 * self.factor() as usize
    }
}

impl ReplicaOptions {
    /// Options with normal timeouts and the usual limits.
    pub const fn new(node: NodeId, seed: u64) -> Self {
        let timeouts = TimeoutProfile::Normal;
        let uncommitted_bytes_max = SHARD_UNCOMMITTED_BYTES_MAX;
        let retention = Retention::FOREVER;
        let flush_bytes = STORE_FLUSH_BYTES;
        let buffer_bytes_max = STORE_BUFFER_BYTES_MAX;
        Self {
            node,
            seed,
            timeouts,
            uncommitted_bytes_max,
            gathers_sections: false,
            retention,
            wipe_within: WIPE_WITHIN,
            step_history: STEP_HISTORY,
            version_max: ClusterVersion::NEWEST,
            flush_bytes,
            buffer_bytes_max,
            cache_bytes: STORE_CACHE_BYTES,
            memory_scale: MemoryScale::FULL,
            quota_limits: QuotaLimits::of_spare,
        }
    }

    /// Settings of raft-rs. Its defaults are one entry per message, no limit for uncommitted
    /// entries, and no pre-vote.
    pub(crate) fn config(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: u64::from(self.node.get()),
            applied,
            heartbeat_tick: self.timeouts.heartbeat_ticks(),
            election_tick: self.timeouts.election_ticks_min(),
            min_election_tick: self.timeouts.election_ticks_min(),
            max_election_tick: self.timeouts.election_ticks_end(),
            pre_vote: true,
            check_quorum: true,
            // See `ready/commit_notice.rs`.
            skip_bcast_commit: true,
            max_size_per_msg: MESSAGE_BYTES_MAX as u64,
            max_inflight_msgs: MESSAGES_AT_ONCE,
            max_uncommitted_size: TAIL_PINNED_BYTES_MAX as u64,
            max_committed_size_per_ready: APPLY_BYTES_MAX,
            ..raft::Config::default()
        }
    }
}
