//! Commit notices: decides when a leader tells its followers that entries are committed.
//!
//! raft-rs would send an empty append to each follower after every commit, and each follower would answer it. That
//! doubles the messages of an entry. But the leader itself answers publishers and delivers events, and its next
//! entry carries the commit index anyway. So the notice of published events waits a moment for that entry.
//!
//! Callers at a follower wait for other entries, so their notice is *urgent*. It waits only while further entries are
//! on their way: a busy leader sends no notices, and an idle leader sends them at once.

use std::time::Duration;

use raft::eraftpb::Entry;
use tidings_types::layout::entry::{EntryData, SectionKind};

use crate::ready::{CommitNotice, Consensus};

/// The longest time for which a notice waits for the next entry.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(5);

impl Consensus {
    /// Sends or schedules the notice of these newly committed entries.
    pub(super) fn note_committed(&mut self, entries: &[Entry]) {
        let has_followers = self.is_leader() && self.raft.raft.prs().iter().len() > 1;
        if !has_followers {
            return;
        }
        let due_at = self.now + COMMIT_NOTICE_DELAY;
        let mut has_raft_entry = false;
        for entry in entries {
            let notice =
                self.commit_notice.get_or_insert(CommitNotice { due_at, is_urgent: false });
            match EntryData::parse(entry.data.clone()) {
                Ok(data) if !data.sections.is_empty() => {
                    notice.is_urgent |= !has_only_events(&data)
                }
                _ => has_raft_entry = true,
            }
        }
        // A follower that a membership change removes gets no messages once the change is applied.
        if has_raft_entry {
            self.announce_commit();
        }
    }

    /// When the waiting notice is due.
    pub(crate) fn commit_notice_at(&self) -> Option<Duration> {
        self.commit_notice.map(|notice| notice.due_at)
    }

    /// Whether a notice waits that must be sent as soon as no further entry is on its way.
    pub(crate) fn is_commit_notice_urgent(&self) -> bool {
        self.commit_notice.is_some_and(|notice| notice.is_urgent)
    }

    /// Sends the waiting notice, if there is one.
    pub(crate) fn announce_commit(&mut self) {
        if self.commit_notice.take().is_some() && self.is_leader() {
            self.raft.raft.bcast_append();
        }
    }
}

/// Whether an entry has only events, and acks that have joined them. Callers at a follower wait for the effects of
/// other entries: commands, replies and state.
fn has_only_events(data: &EntryData) -> bool {
    let kinds = || data.sections.iter().map(|section| section.kind);
    kinds().any(|kind| kind == SectionKind::Records)
        && kinds().all(|kind| matches!(kind, SectionKind::Records | SectionKind::Acks))
}
