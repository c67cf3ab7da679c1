//! Snapshots in the consensus: how raft-rs and the log treat them.

use bytes::Bytes;
use raft::SnapshotStatus;
use raft::eraftpb::{ConfState, Message, MessageType, Snapshot};
use raft::{INVALID_ID, ProgressState};
use tidings_types::id::NodeId;
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::interface::{Corruption, Output};
use crate::message_check::check_snapshot;
use crate::ready::Consensus;
use crate::storage::ConsensusState;
use crate::wire::Leadership;
use crate::{membership, wire};

impl Consensus {
    /// Records that raft-rs wants to send a snapshot to a follower. It knows only the position of the snapshot.
    pub(super) fn want_snapshot(&mut self, message: &Message) {
        let metadata = message.get_snapshot().get_metadata();
        let position =
            EntryId { index: LogIndex::new(metadata.index), term: Term::new(metadata.term) };
        self.wanted_snapshot = Some((message.to, position));
    }

    /// Takes the follower that needs a snapshot, and the position of that snapshot.
    pub(crate) fn take_wanted_snapshot(&mut self) -> Option<(u64, EntryId)> {
        self.wanted_snapshot.take()
    }

    /// Whether raft-rs is waiting for a follower to install its snapshot.
    pub(crate) fn awaits_snapshot(&self, to: u64) -> bool {
        let progress = self.raft.raft.prs().get(to);
        self.is_leader() && progress.is_some_and(|it| it.state == ProgressState::Snapshot)
    }

    /// Raises the commit index of a leader to the entry of the newest row that it had before its campaign. Returns
    /// whether the index has risen.
    ///
    /// The store has only rows of committed entries. But after a snapshot, a repair or a flush on a full disk, they can
    /// be ahead of the commit index, and then cannot be read for a snapshot. A new leader must not wait for its first
    /// commit, which may need the follower that waits for this snapshot.
    ///
    /// Rows that a repair has brought since the campaign began do not count. They may have been committed in a later
    /// term, and the leader of a term in between would take this commit for a fork.
    pub(crate) fn commit_stored_rows(&mut self) -> bool {
        assert!(self.is_leader(), "only a leader sends snapshots");
        let EntryId { index, term } = self.stored_before_term;
        self.raft.raft.raft_log.maybe_commit(index.get(), term.get())
    }

    /// Whether a purge up to this entry would cost a follower a snapshot, although it is catching up from the log.
    /// After a long snapshot, that would be the rule.
    pub(crate) fn is_needed_by_follower(&self, index: LogIndex) -> bool {
        let needed = self.log().purged().index.get()..index.get();
        let mut behind = self.raft.raft.prs().iter().filter(|(_, it)| needed.contains(&it.matched));
        self.is_leader()
            && behind.any(|(&id, _)| {
                self.member(wire::node(id)).is_some_and(|it| it.responds && !it.is_stuck)
            })
    }

    /// Records that no snapshot is being sent any more. raft-rs must learn of a failure, otherwise it waits forever.
    pub(crate) fn snapshot_ended(&mut self, failed: Option<u64>) {
        if let Some(to) = failed.filter(|&to| self.awaits_snapshot(to)) {
            self.raft.report_snapshot(to, SnapshotStatus::Failure);
        }
        self.raft.mut_store().sending.set(None);
    }

    /// Checks whether a part of a snapshot proves that this replica has lost data. `is_to_voter` is
    /// whether the leader counts it as a voter, and `acked` is the last entry that it has acknowledged.
    pub(crate) fn check_snapshot_from(
        &self,
        from: NodeId,
        term: u64,
        is_to_voter: bool,
        acked: u64,
    ) -> Result<(), Corruption> {
        check_snapshot(&self.local_state(), from, term, is_to_voter, acked)
    }

    /// Checks that a snapshot contains the committed entries of this log, which it would replace.
    pub(crate) fn check_history_of(
        &self,
        leader: NodeId,
        snapshot: &ConsensusState,
    ) -> Result<(), Corruption> {
        let index = self.committed();
        let timeline = self.history().timeline(index.get());
        let is_forked = snapshot.history.differs(index.get(), timeline);
        if is_forked { Err(Corruption::Forked { peer: leader, index }) } else { Ok(()) }
    }

    /// Whether the log has this entry, or has had it.
    pub(crate) fn has_entry(&self, EntryId { index, term }: EntryId) -> bool {
        let log = &self.raft.raft.raft_log;
        index.get() <= log.committed || log.match_term(index.get(), term.get())
    }

    /// Commits a snapshot without installing it. The log already has the entry of the snapshot, so the replica only
    /// learns that it is committed. raft-rs then tells the leader how far the log goes. It requires this node among the
    /// members, and ignores the other members.
    pub(crate) fn commit_known_snapshot(&mut self, leader: Leadership, position: EntryId) {
        let conf = membership::with_learner(&ConfState::default(), self.node);
        self.step_snapshot(leader, position, conf, Bytes::new());
    }

    /// Gives a durable snapshot to raft-rs. Returns whether it was accepted; then the next Ready
    /// resets the log.
    pub(crate) fn restore(
        &mut self,
        leader: Leadership,
        position: EntryId,
        ConsensusState { conf, removed, history, .. }: &ConsensusState,
        digest: u64,
    ) -> bool {
        // A snapshot without voters is older than the first change, so this replica knows more.
        let known = if conf.voters.is_empty() { self.conf() } else { conf }.clone();
        // raft-rs refuses a snapshot without this node among its members. A node that was added
        // since is a learner. It also needs a voter: the leader stands in until the first change.
        let stand_in =
            known.voters.is_empty().then(|| membership::of_voters(&[wire::node(leader.node)]));
        let conf = membership::with_learner(stand_in.as_ref().unwrap_or(&known), self.node);
        let stored = if stand_in.is_some() { known } else { conf.clone() };
        let digest = Bytes::copy_from_slice(&digest.to_le_bytes());
        self.step_snapshot(leader, position, conf, digest);
        let is_accepted = self.raft.snap().is_some();
        if is_accepted {
            self.raft.mut_store().conf = stored;
            self.raft.mut_store().removed.clone_from(removed);
            self.raft.mut_store().history.restore(history);
        }
        is_accepted
    }

    fn step_snapshot(
        &mut self,
        leader: Leadership,
        position: EntryId,
        conf: ConfState,
        digest: Bytes,
    ) {
        let mut snapshot = Snapshot { data: digest, ..Snapshot::default() };
        let metadata = snapshot.mut_metadata();
        metadata.index = position.index.get();
        metadata.term = position.term.get();
        metadata.set_conf_state(conf);
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.from = leader.node;
        message.to = self.raft.raft.id;
        message.term = leader.term;
        message.set_snapshot(snapshot);
        self.step(message);
    }

    /// Resets the log to a snapshot that raft-rs has accepted.
    pub(super) fn reset_log(
        &mut self,
        snapshot: &Snapshot,
        out: &mut Vec<Output>,
    ) -> Option<EntryId> {
        let metadata = snapshot.get_metadata();
        if metadata.index == INVALID_ID {
            return None;
        }
        let position =
            EntryId { index: LogIndex::new(metadata.index), term: Term::new(metadata.term) };
        let digest = snapshot.data.as_ref().try_into().expect("`restore` has set the digest");
        let store = self.raft.mut_store();
        let job = store.reset(position, u64::from_le_bytes(digest));
        // This Ready becomes durable with the job that follows.
        self.write(job, out);
        Some(position)
    }
}
