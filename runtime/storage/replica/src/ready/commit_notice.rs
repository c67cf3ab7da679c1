//! Commit notices: decides when a leader tells its followers that entries are committed.
//!
//! raft-rs would send an empty append to each follower after every commit, and each follower would answer it. That
//! doubles the messages of an entry. But the leader itself answers publishers and delivers events, and its next
//! entry carries the commit index anyway. So a notice normally waits a moment for that entry.
//!
//! A notice is *urgent* for all followers if the entry has a command, such as a revocation. The notice of an outcome
//! is urgent only for the followers that have said that callers wait there. An urgent notice waits only while further
//! entries are on their way: a busy leader sends no notices, and an idle leader sends them at once.

use std::time::Duration;

use raft::eraftpb::Entry;
use tidings_types::id::NodeId;
use tidings_types::layout::entry::{EntryData, SectionKind};
use tidings_types::limits::FOLLOWER_WAITS_FOR;

use crate::ready::{CommitNotice, Consensus, Urgency};

/// The longest time for which a notice waits for the next entry.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(25);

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
                self.commit_notice.get_or_insert(CommitNotice { due_at, urgency: Urgency::None });
            match EntryData::parse(entry.data.clone()) {
                Ok(data) if !data.sections.is_empty() => {
                    notice.urgency = notice.urgency.max(urgency_of(&data));
                }
                _ => has_raft_entry = true,
            }
        }
        // A follower that a membership change removes gets no messages once the change is applied.
        if has_raft_entry {
            self.announce_commit();
        }
    }

    /// Notes that callers wait at a follower, and tells it of the commits that it may not know.
    pub(crate) fn follower_waits(&mut self, follower: NodeId) {
        let follower = u64::from(follower.get());
        if self.is_leader() && self.raft.raft.prs().get(follower).is_some() {
            self.waiting_followers.insert(follower, self.now + FOLLOWER_WAITS_FOR);
            if self.commit_notice.is_some() {
                self.raft.raft.send_append(follower);
            }
        }
    }

    /// When the waiting notice is due.
    pub(crate) fn commit_notice_at(&self) -> Option<Duration> {
        self.commit_notice.map(|notice| notice.due_at)
    }

    /// Sends the waiting notice to the followers for which it is urgent. Returns whether there were any.
    pub(crate) fn announce_urgent_commit(&mut self) -> bool {
        let Some(notice) = &mut self.commit_notice else { return false };
        match notice.urgency {
            Urgency::None => false,
            Urgency::WaitingFollowers => {
                notice.urgency = Urgency::None;
                let now = self.now;
                let is_leader = self.is_leader();
                let progress = self.raft.raft.prs();
                self.waiting_followers.retain(|&follower, &mut until| {
                    is_leader && now < until && progress.get(follower).is_some()
                });
                for &follower in self.waiting_followers.keys() {
                    self.raft.raft.send_append(follower);
                }
                !self.waiting_followers.is_empty()
            }
            Urgency::All => {
                self.announce_commit();
                true
            }
        }
    }

    /// Sends the waiting notice, if there is one, to all followers.
    pub(crate) fn announce_commit(&mut self) {
        if self.commit_notice.take().is_some() && self.is_leader() {
            self.raft.raft.bcast_append();
        }
    }
}

fn urgency_of(data: &EntryData) -> Urgency {
    let urgencies = data.sections.iter().map(|section| match section.kind {
        SectionKind::Records => Urgency::None,
        SectionKind::Acks
        | SectionKind::Transaction
        | SectionKind::KeyTransactions
        | SectionKind::MergedTransaction => Urgency::WaitingFollowers,
        SectionKind::Command => Urgency::All,
    });
    urgencies.max().unwrap_or(Urgency::None)
}
