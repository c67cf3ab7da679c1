//! Pending writes: decides which Readies are reported to raft-rs as durable.
//!
//! Jobs are written in order, so a Ready is durable with its job, and so is everything before it.
//! But raft-rs identifies an entry only by index and term. If another leader replaces an entry and
//! the first entry is written again later, raft-rs would take the first write for the second. The
//! second write is not durable, while the replacement may be. So a Ready is held back while a
//! pending Ready rewrites any of its entries.

use std::collections::VecDeque;
use std::time::Duration;

use raft::eraftpb::Message;
use tidings_types::offset::LogIndex;

/// A write job, and the state that becomes durable with it.
pub(super) struct PendingWrite {
    pub(super) job: u64,
    /// When it was given to the writer.
    pub(super) since: Duration,
    pub(super) n_bytes: usize,
    /// The newest Ready that becomes durable; 0 for none.
    pub(super) number: u64,
    /// First and last entry of the job.
    pub(super) entries: Option<(LogIndex, LogIndex)>,
    /// The commit index in the job's hard state.
    pub(super) commit: LogIndex,
    /// The snapshot that the log then contains.
    pub(super) restored: Option<LogIndex>,
    /// Messages to send after the write.
    pub(super) messages: Vec<Message>,
}

/// The progress that can be reported to raft-rs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Durable {
    /// All Readies up to this number.
    pub(super) number: u64,
    /// The snapshot among them.
    pub(super) restored: Option<LogIndex>,
    /// The last entry among them that no snapshot has replaced.
    last: LogIndex,
}

/// Write jobs that are not synced.
#[derive(Default)]
pub(super) struct PendingWrites {
    pending: VecDeque<PendingWrite>,
    held_back: Durable,
    stored_commit: LogIndex,
}

impl PendingWrites {
    pub(super) fn new(stored_commit: LogIndex) -> Self {
        Self { stored_commit, ..Self::default() }
    }

    pub(super) fn push(&mut self, pending: PendingWrite) {
        assert!(
            self.pending.back().is_none_or(|last| pending.job > last.job),
            "jobs are pending in the order in which they are written"
        );
        self.pending.push_back(pending);
    }

    /// The last pending job. A Ready that writes nothing becomes durable with it.
    pub(super) fn newest(&mut self) -> Option<&mut PendingWrite> {
        self.pending.back_mut()
    }

    /// Since when the oldest job is pending.
    pub(super) fn since(&self) -> Option<Duration> {
        self.pending.front().map(|pending| pending.since)
    }

    pub(super) fn is_pending(&self, job: u64) -> bool {
        self.pending.front().is_some_and(|oldest| oldest.job <= job)
    }

    pub(super) fn n_bytes(&self) -> usize {
        self.pending.iter().map(|pending| pending.n_bytes).sum()
    }

    /// Whether entries or a snapshot are pending.
    pub(super) fn has_entries(&self) -> bool {
        self.pending.iter().any(|pending| pending.entries.is_some() || pending.restored.is_some())
    }

    /// Records that all jobs up to the given job are synced. Returns the messages of the oldest job; to be called until
    /// `None`.
    pub(super) fn written(&mut self, job: u64) -> Option<Vec<Message>> {
        self.pending.front().filter(|pending| pending.job <= job)?;
        let pending = self.pending.pop_front()?;
        self.stored_commit = self.stored_commit.max(pending.commit);
        if pending.restored.is_some() {
            self.held_back.restored = pending.restored;
            self.held_back.last = LogIndex::ZERO;
        }
        if let Some((_, last)) = pending.entries {
            self.held_back.last = self.held_back.last.max(last);
        }
        self.held_back.number = self.held_back.number.max(pending.number);
        Some(pending.messages)
    }

    /// The index up to which a restart finds the entries committed.
    pub(super) fn stored_commit(&self) -> LogIndex {
        self.stored_commit
    }

    /// Takes the progress that can be reported to raft-rs now.
    pub(super) fn take_durable(&mut self) -> Option<Durable> {
        let last = self.held_back.last;
        let mut firsts = self.pending.iter().filter_map(|pending| pending.entries);
        let is_rewritten = firsts.any(|(first, _)| first <= last);
        if self.held_back.number == 0 || is_rewritten {
            return None;
        }
        Some(std::mem::take(&mut self.held_back))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(job: u64, entries: Option<(u64, u64)>, restored: Option<u64>) -> PendingWrite {
        let entries = entries.map(|(first, last)| (LogIndex::new(first), LogIndex::new(last)));
        let restored = restored.map(LogIndex::new);
        let messages = Vec::new();
        PendingWrite {
            job,
            number: job,
            entries,
            commit: LogIndex::ZERO,
            restored,
            messages,
            n_bytes: 0,
            since: Duration::ZERO,
        }
    }

    fn number(writes: &mut PendingWrites, job: u64) -> Option<u64> {
        while writes.written(job).is_some() {}
        writes.take_durable().map(|durable| durable.number)
    }

    /// Another leader replaces entry 5, and then the first leader writes it again. Its first write
    /// must not count for the last write: after a crash the disk could have the replacement,
    /// although the entry was applied and is part of a checkpoint.
    #[test]
    fn rewritten_entry_is_durable_with_its_last_write() {
        let mut writes = PendingWrites::default();
        writes.push(wait(1, Some((4, 5)), None));
        writes.push(wait(2, Some((5, 5)), None));
        writes.push(wait(3, Some((5, 6)), None));
        assert_eq!(number(&mut writes, 1), None);
        assert_eq!(number(&mut writes, 2), None);
        assert_eq!(number(&mut writes, 3), Some(3));
        assert_eq!(number(&mut writes, 3), None, "it was reported");
    }

    /// Entries that replace nothing must be reported at once.
    #[test]
    fn appended_entries_are_reported_one_by_one() {
        let mut writes = PendingWrites::default();
        writes.push(wait(1, Some((4, 5)), None));
        writes.push(wait(2, None, None));
        writes.push(wait(3, Some((6, 6)), None));
        assert_eq!(number(&mut writes, 1), Some(1));
        assert_eq!(number(&mut writes, 2), Some(2));
        assert!(writes.has_entries());
        assert_eq!(number(&mut writes, 3), Some(3));
        assert!(!writes.has_entries());
    }

    /// A snapshot removes the entries after it, so the same indexes can be written again without a
    /// conflict.
    #[test]
    fn snapshot_releases_what_was_held_back() {
        let mut writes = PendingWrites::default();
        writes.push(wait(1, Some((4, 9)), None));
        writes.push(wait(2, None, Some(6)));
        writes.push(wait(3, Some((7, 9)), None));
        assert_eq!(number(&mut writes, 1), None);
        while writes.written(2).is_some() {}
        let durable = writes.take_durable().unwrap();
        assert_eq!((durable.number, durable.restored), (2, Some(LogIndex::new(6))));
        assert_eq!(number(&mut writes, 3), Some(3));
    }
}
