//! Commit notices: decides when a leader tells its followers that entries are committed.
//!
//! raft-rs would send an empty append to each follower after every commit, and each follower would answer it. That
//! doubles the messages of an entry. But the leader itself answers publishers and delivers events, and its next
//! entry carries the commit index anyway. So the notice of published events waits a moment for that entry.

use std::time::Duration;

use raft::eraftpb::Entry;
use tidings_types::layout::entry::{EntryData, SectionKind};

use crate::ready::Consensus;

/// How long the notice of published events waits for the next entry.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(5);

impl Consensus {
    /// Sends or schedules the notice of these newly committed entries.
    pub(super) fn note_committed(&mut self, entries: &[Entry]) {
        let has_followers = self.is_leader() && self.raft.raft.prs().iter().len() > 1;
        if entries.is_empty() || !has_followers {
            return;
        }
        self.commit_notice_at.get_or_insert(self.now + COMMIT_NOTICE_DELAY);
        if !entries.iter().all(can_wait) {
            self.announce_commit();
        }
    }

    /// When the waiting notice is due.
    pub(crate) const fn commit_notice_at(&self) -> Option<Duration> {
        self.commit_notice_at
    }

    /// Sends the waiting notice, if there is one.
    pub(crate) fn announce_commit(&mut self) {
        if self.commit_notice_at.take().is_some() && self.is_leader() {
            self.raft.raft.bcast_append();
        }
    }
}

/// Whether an entry has only events, and acks that have joined them. Callers at a follower wait for the effects of
/// other entries: commands, replies and state.
fn can_wait(entry: &Entry) -> bool {
    let Ok(data) = EntryData::parse(entry.data.clone()) else { return false };
    let kinds = || data.sections.iter().map(|section| section.kind);
    kinds().any(|kind| kind == SectionKind::Records)
        && kinds().all(|kind| matches!(kind, SectionKind::Records | SectionKind::Acks))
}
