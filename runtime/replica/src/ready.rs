//! Consensus: wraps raft-rs, and writes and sends in the only order that is safe.
//!
//! ```text
//!   Ready ─┬─ messages of a leader ───────────────────────────────▶ sent at once
//!          ├─ entries, hard state ─▶ log (memory) ─▶ job ─▶ disk ─┐
//!          ├─ messages of a follower ─────────────────────────────┴▶ sent after the write
//!          └─ committed entries ─▶ applied; all of them are durable here
//! ```
//!
//! Invariants:
//! - The log in memory has the entries of a Ready before the Ready is reported to raft-rs as
//!   taken.
//! - Readies are reported as durable strictly in order. One that writes nothing waits for those
//!   before it.
//! - A replica with entries that are not durable does not campaign: raft-rs relies on that when it
//!   wins.
//! - Election timeouts come from our own generator, so that a seed repeats a run.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{INVALID_ID, RawNode, StateRole};
use tidings_log::{Log, Persisted, WriteJob};
use tidings_types::bugs::{Bug, is_planted};
use tidings_types::id::NodeId;
use tidings_types::offset::{LogIndex, Term};

use crate::election_timeouts::ElectionTimeouts;
use crate::first_election::FirstElection;
use crate::followers::Followers;
use crate::interface::{Damage, Output};
use crate::leader_lease::LeaderLease;
use crate::membership::{encode, is_lone_voter};
use crate::message_check::{LocalState, MessageRejection, check};
use crate::options::{ReplicaOptions, TimeoutProfile};
use crate::ready::pending_writes::{PendingWrite, PendingWrites};
use crate::storage::RaftStorage;
use crate::wire::{self, DiskHealth};

mod disk;

mod membership;

mod outgoing;

mod snapshot;

mod pending_writes;

/// Size of one read for a follower that is behind the log's tail.
const FETCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// raft-rs with its log and its timeouts.
pub(crate) struct Consensus {
    raft: RawNode<RaftStorage>,
    node: NodeId,
    writes: PendingWrites,
    elections: ElectionTimeouts,
    first_election: FirstElection,
    leader_lease: LeaderLease,
    timeouts: TimeoutProfile,
    /// The time of this step.
    now: Duration,
    n_ticks: usize,
    /// Sender, term and send time of the newest heartbeat.
    last_heartbeat: Option<(u64, u64, Duration)>,
    /// The last committed entry that each follower has acknowledged to this node.
    acked: BTreeMap<u64, u64>,
    /// What each follower has said last about its disk.
    disks: BTreeMap<u64, DiskHealth>,
    followers: Followers,
    /// Ticks for which a damaged replica has put off its election.
    n_deferred_ticks: usize,
    is_reading: bool,
    /// A follower that needs a snapshot, and the index and term of that snapshot.
    wanted_snapshot: Option<(u64, (LogIndex, Term))>,
    /// The last applied membership change.
    last_change: LogIndex,
}

/// What remains to be done after a Ready.
pub(crate) struct ReadyWork {
    /// The log was replaced by that of a snapshot.
    pub(crate) restored: Option<(LogIndex, Term)>,
    pub(crate) committed: Vec<Entry>,
}

impl Consensus {
    /// Starts with everything up to the stored commit index applied.
    ///
    /// # Panics
    /// If the parts of the storage are inconsistent. They are checked when they are opened.
    pub(crate) fn new(options: &ReplicaOptions, storage: RaftStorage) -> Self {
        let config = options.config(storage.hard_state.commit);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, storage, &logger).expect("the parts were checked");
        Self {
            raft,
            node: options.node,
            writes: PendingWrites::default(),
            elections: ElectionTimeouts::new(options),
            first_election: FirstElection::default(),
            leader_lease: LeaderLease::default(),
            timeouts: options.timeouts,
            now: Duration::ZERO,
            n_ticks: 0,
            last_heartbeat: None,
            acked: BTreeMap::new(),
            disks: BTreeMap::new(),
            followers: Followers::new(options.timeouts),
            n_deferred_ticks: 0,
            is_reading: false,
            wanted_snapshot: None,
            last_change: LogIndex::ZERO,
        }
    }

    pub(crate) fn begin_step(&mut self, now: Duration) {
        self.now = now;
    }

    /// Starts an election. A lone voter wins it at once.
    pub(crate) fn campaign(&mut self) {
        if !self.has_unwritten() {
            self.raft.campaign().expect("only proposals are refused");
        }
    }

    pub(crate) fn tick(&mut self) {
        self.n_ticks += 1;
        self.remember_acks();
        self.watch_followers();
        if !self.is_leader() && self.has_unwritten() || self.defers_election() {
            return;
        }
        let state = (self.raft.raft.term, self.raft.raft.state, self.raft.raft.leader_id);
        // A damaged replica must reach the minimum without campaigning, so that it can defer.
        let n_ticks_min = self.timeouts.election_ticks_min() + usize::from(self.is_damaged());
        let n_ticks = self.elections.timeout(state).max(n_ticks_min);
        self.raft.raft.set_randomized_election_timeout(n_ticks);
        if self.raft.tick() && !self.is_leader() {
            self.elections.redraw();
        }
    }

    /// Takes a message from another replica, unless it is impossible.
    pub(crate) fn message(&mut self, from: NodeId, bytes: Bytes) -> Result<(), Damage> {
        let message = match wire::decode(bytes) {
            Ok(message) => message,
            Err(malformed) => {
                tracing::warn!(%from, %malformed, "invalid message dropped");
                return Ok(());
            }
        };
        let local_state = self.local_state();
        match check(&local_state, u64::from(from.get()), &message) {
            Err(MessageRejection::Damage(damage)) => return Err(damage),
            Err(MessageRejection::Drop(reason)) => {
                tracing::debug!(%from, reason, "message dropped")
            }
            Ok(()) => self.accept(message),
        }
        Ok(())
    }

    fn local_state(&self) -> LocalState {
        let raft = &self.raft.raft;
        LocalState {
            node: raft.id,
            term: raft.term,
            last_index: raft.raft_log.last_index(),
            has_unwritten: self.has_unwritten(),
            is_voter: self.is_voter(raft.id),
            has_voted: raft.term > 1 || raft.vote != INVALID_ID,
            is_new: self.n_ticks < self.timeouts.election_ticks_min(),
            last_heartbeat: self.last_heartbeat,
        }
    }

    fn accept(&mut self, mut message: Message) {
        let (from, term) = (message.from, message.term);
        let sent = wire::stamp(&message);
        let is_grant = matches!(
            message.get_msg_type(),
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
        ) && !message.reject;
        if is_grant && self.last_index() == LogIndex::ZERO {
            for grant in self.first_election.grant(message, &self.raft.store().conf) {
                self.step(grant);
            }
            return;
        }
        if self.is_leader() && self.term().get() == term {
            self.followers.answered((term, from), sent, self.now);
        }
        match message.get_msg_type() {
            MessageType::MsgHeartbeat => {
                if let Some(sent) = sent.filter(|_| self.raft.raft.term <= term) {
                    self.last_heartbeat = Some((from, term, sent));
                }
            }
            MessageType::MsgAppend if !self.has_space_for(&message) => return,
            MessageType::MsgHeartbeatResponse => {
                self.disks.insert(from, wire::disk_health(&message));
                message.context = Bytes::new();
                if let Some(sent) = sent.filter(|_| self.is_leader() && self.term().get() == term) {
                    self.leader_lease.replied(term, from, sent);
                }
            }
            _ => {}
        }
        self.step(message);
    }

    fn step(&mut self, message: Message) {
        if let Err(error) = self.raft.step(message) {
            tracing::debug!(%error, "message refused by raft-rs");
        }
    }

    /// Appends an entry to the leader's log and returns its position. `None` if that is not
    /// possible now.
    pub(crate) fn propose(&mut self, data: Bytes) -> Option<(LogIndex, Term)> {
        self.propose_entry(Entry { data, ..Entry::default() })
    }

    fn propose_entry(&mut self, entry: Entry) -> Option<(LogIndex, Term)> {
        // A follower would forward it, and its result would be unknown.
        if !self.is_leader() {
            return None;
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raft.raft.id;
        message.set_entries(vec![entry].into());
        self.raft.raft.step(message).ok()?;
        let index = LogIndex::new(self.raft.raft.raft_log.last_index());
        Some((index, self.term()))
    }

    /// The writer has synced a job: sends the messages that have waited for it.
    pub(crate) fn persisted(&mut self, done: &Persisted, out: &mut Vec<Output>) {
        self.log_mut().persisted(done);
        self.written(done.job, out);
    }

    fn written(&mut self, job: u64, out: &mut Vec<Output>) {
        while let Some(messages) = self.writes.written(job) {
            self.send(messages, out);
        }
        if let Some(durable) = self.writes.take_durable() {
            self.raft.on_persist_ready(durable.number);
            if let Some(index) = durable.restored {
                self.raft.advance_apply_to(index.get());
            }
        }
    }

    /// Requests entries that raft-rs needs and that are only on disk.
    pub(crate) fn read_entries(&mut self, out: &mut Vec<Output>) {
        let Some(first) = self.raft.store().next_read().filter(|_| !self.is_reading) else {
            return;
        };
        self.is_reading = true;
        out.push(Output::ReadEntries { first, max_bytes: FETCH_BYTES_MAX });
    }

    pub(crate) fn entries_read(&mut self, entries: Vec<tidings_log::Entry>) {
        self.is_reading = false;
        for context in self.raft.mut_store().entries_read(entries) {
            self.raft.on_entries_fetched(context);
        }
    }

    /// Writes a job that the log itself has requested.
    pub(crate) fn write(&mut self, job: WriteJob, out: &mut Vec<Output>) {
        let messages = Vec::new();
        let (since, n_bytes) = (self.now, job.n_bytes());
        self.writes.push(PendingWrite {
            job: job.id,
            since,
            n_bytes,
            number: 0,
            entries: None,
            commit: LogIndex::ZERO,
            restored: None,
            messages,
        });
        out.push(Output::Write(job));
    }

    /// Takes the next Ready: its writes and messages are outputs, and its committed entries are
    /// returned. `None` if there are no more.
    pub(crate) fn next_ready(&mut self, out: &mut Vec<Output>) -> Option<ReadyWork> {
        if !self.raft.has_ready() {
            return None;
        }
        let mut ready = self.raft.ready();
        self.send(ready.take_messages(), out);
        let mut messages = ready.take_persisted_messages();
        let committed = ready.take_committed_entries();
        let (number, must_sync) = (ready.number(), ready.must_sync());
        let entries = ready.take_entries();
        // A snapshot must be durable, too, before this replica may campaign.
        let restored = self.reset_log(ready.snapshot(), out);
        let ends = entries.first().zip(entries.last());
        let ends =
            ends.map(|(first, last)| (LogIndex::new(first.index), LogIndex::new(last.index)));
        let storage = self.raft.mut_store();
        if let Some(hard_state) = ready.hs() {
            storage.hard_state = hard_state.clone();
        }
        // At its next start, a replica must not need the votes of nodes that it has removed.
        let is_change = |entry: &Entry| entry.get_entry_type() != EntryType::EntryNormal;
        let must_write = must_sync || committed.iter().any(is_change);
        let commit = LogIndex::new(storage.hard_state.commit);
        let job = must_write.then(|| storage.append(entries));
        self.raft.advance_append_async(ready);

        if is_planted(Bug::ResponseBeforePersist) {
            self.send(std::mem::take(&mut messages), out);
        }
        if let Some(job) = job {
            let id = job.id;
            let restored = restored.map(|(index, _)| index);
            let (since, n_bytes) = (self.now, job.n_bytes());
            self.writes.push(PendingWrite {
                job: id,
                since,
                n_bytes,
                number,
                entries: ends,
                commit,
                restored,
                messages,
            });
            out.push(Output::Write(job));
            if is_planted(Bug::AckBeforeFsync) {
                self.written(id, out);
            }
        } else if let Some(last) = self.writes.newest() {
            last.number = number;
            last.messages.append(&mut messages);
        } else {
            self.send(messages, out);
            self.raft.on_persist_ready(number);
        }
        Some(ReadyWork { restored, committed })
    }

    pub(crate) fn applied(&mut self, index: LogIndex) {
        self.raft.advance_apply_to(index.get());
    }

    pub(crate) fn log(&self) -> &Log {
        &self.raft.store().log
    }

    pub(crate) fn log_mut(&mut self) -> &mut Log {
        &mut self.raft.mut_store().log
    }

    /// The membership, encoded for a checkpoint.
    pub(crate) fn membership(&self) -> Vec<u8> {
        let store = self.raft.store();
        encode(&store.conf, &store.removed)
    }

    pub(crate) fn is_lone_voter(&self) -> bool {
        is_lone_voter(&self.raft.store().conf, self.node)
    }

    /// Whether a node is a voter, as far as this replica has applied the log.
    pub(crate) fn is_voter(&self, node: u64) -> bool {
        let conf = &self.raft.store().conf;
        conf.voters.contains(&node) || conf.voters_outgoing.contains(&node)
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.role() == StateRole::Leader
    }

    pub(crate) fn role(&self) -> StateRole {
        self.raft.raft.state
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        Some(self.raft.raft.leader_id).filter(|&id| id != INVALID_ID).map(wire::node)
    }

    pub(crate) fn term(&self) -> Term {
        Term::new(self.raft.raft.term)
    }

    pub(crate) fn committed(&self) -> LogIndex {
        LogIndex::new(self.raft.raft.raft_log.committed)
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex::new(self.raft.raft.raft_log.last_index())
    }

    fn has_unwritten(&self) -> bool {
        self.writes.has_entries()
    }
}
