//! What the consensus knows about the reasons for which a replica gets nothing committed.

use std::collections::BTreeMap;

use tidings_types::id::NodeId;
use tidings_types::limits::TICK;
use tidings_types::offset::LogIndex;

use crate::disk_health::BufferLevel;
use crate::disk_speed::SyncClass;
use crate::ready::Consensus;
use crate::stall::StallCause;
use crate::stall_watch::Facts;
use crate::wire;

/// For how long a vote that this replica had to ignore counts as the sign of a fork, in maximum election timeouts. A
/// corrupted replica asks for votes only after three of them.
const IGNORED_VOTE_TIMEOUTS: usize = 4;

impl Consensus {
    pub(crate) fn stall_facts(&self) -> Facts {
        let n_timeout_ticks = self.timeouts.election_ticks_end();
        let is_stalled = |since| self.now.saturating_sub(since) >= TICK * n_timeout_ticks as u32;
        let own_disk = self.writes.since().is_some_and(is_stalled).then(|| {
            if self.disk_health(self.raft.raft.id).is_full() {
                StallCause::DiskFull
            } else {
                StallCause::DiskStalls
            }
        });
        let ignored = self.ignored_votes.iter().filter_map(|(&voter, vote)| {
            let is_recent = self.n_ticks < vote.at_tick + IGNORED_VOTE_TIMEOUTS * n_timeout_ticks;
            is_recent.then_some((voter, vote.committed))
        });
        Facts {
            conf: self.conf().clone(),
            is_log_empty: self.last_index() == LogIndex::ZERO,
            own_disk,
            forks: self.forks().chain(ignored).collect(),
            awaited: self.awaited().unwrap_or_default(),
            lagging: if self.is_leader() { self.lagging_voters() } else { BTreeMap::new() },
        }
    }

    /// The other voters that have no uncommitted entry of this term, and why. No other entry advances the commit index.
    fn lagging_voters(&self) -> BTreeMap<NodeId, StallCause> {
        let raft = &self.raft.raft;
        let log = &raft.raft_log;
        let lagging = raft.prs().iter().filter(|&(&node, progress)| {
            let helps =
                progress.matched > log.committed && log.match_term(progress.matched, raft.term);
            node != raft.id && self.is_voter(node) && !helps
        });
        lagging.map(|(&node, _)| (wire::node(node), self.why_lagging(node))).collect()
    }

    fn why_lagging(&self, node: u64) -> StallCause {
        let disk = self.disk_health(node);
        let behind = self.member(wire::node(node)).filter(|it| it.entries_behind > 0);
        if disk.is_full() {
            StallCause::DiskFull
        } else if disk.buffer == BufferLevel::Critical {
            StallCause::StoreFull
        } else if disk.sync_class == SyncClass::SLOWEST {
            StallCause::DiskStalls
        } else if behind.is_some_and(|member| !member.is_stuck) {
            StallCause::CatchingUp
        } else if behind.is_some() && self.is_corrupted() {
            StallCause::Unreadable
        } else {
            StallCause::NoEntries
        }
    }
}
