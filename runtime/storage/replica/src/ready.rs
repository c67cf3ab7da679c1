//! Consensus: wraps raft-rs, and writes and sends in the only order that is safe.
//!
//! ```text
//!   Ready ─┬─ messages of a leader ───────────────────────────────▶ sent at once
//!          ├─ entries, hard state ─▶ log (memory) ─▶ job ─▶ disk ─┐
//!          ├─ messages of a follower ─────────────────────────────┴▶ sent after the write
//!          ├─ replies to heartbeats ──────────────────────────────▶ sent once the term is durable
//!          └─ committed entries ─▶ applied; all of them are durable here
//! ```
//!
//! Invariants:
//! - The log in memory has the entries of a Ready before the Ready is reported to raft-rs as
//!   taken.
//! - Readies are reported as durable strictly in order. A Ready that writes nothing waits for the
//!   Readies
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
use tidings_store::Store;
use tidings_types::id::NodeId;
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::catch_up::CatchUp;
use crate::disk_health::{DiskHealth, MemoryHealth};
use crate::disk_speed::SyncTimes;
use crate::election_timeouts::{ElectionState, ElectionTimeouts};
use crate::first_election::FirstElection;
use crate::followers::Followers;
use crate::history::{History, checksum_after};
use crate::interface::{DiskTask, Output};
use crate::leader_lease::LeaderLease;
use crate::membership::is_lone_voter;
use crate::message_check::Heartbeat;
use crate::options::{LAST_LOG_BYTES, ReplicaOptions, TimeoutProfile};
use crate::ready::pending_writes::{PendingWrite, PendingWrites};
use crate::send_window::SendWindow;
use crate::storage::{ConsensusState, RaftStorage};
use crate::tail_recovery::{LogEnd, TailRecovery};
use crate::wire;

mod commit_notice;

mod disk;

mod incoming;

mod membership;

mod outgoing;

mod recovery;

mod snapshot;

mod stall;

mod pending_writes;

/// Size of one read for a follower that is behind the log's tail.
const FETCH_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Ticks without a write after which a new commit index is written by itself.
const COMMIT_DELAY_TICKS: usize = 2;

/// raft-rs with its log and its timeouts.
pub(crate) struct Consensus {
    raft: RawNode<RaftStorage>,
    node: NodeId,
    writes: PendingWrites,
    /// The job that writes the current term, unless that term is from before the start.
    term_job: Option<u64>,
    /// The entry of the store's newest row when this replica entered its term.
    stored_before_term: EntryId,
    syncs: SyncTimes,
    /// The term in which this replica has last begun to pass leadership on for a slow disk, and when.
    slow_hand_over: Option<(Term, Duration)>,
    store: Store,
    buffer_bytes_max: usize,
    pub(crate) memory: MemoryHealth,
    elections: ElectionTimeouts,
    first_election: FirstElection,
    leader_lease: LeaderLease,
    timeouts: TimeoutProfile,
    /// The time of this turn.
    now: Duration,
    n_ticks: usize,
    last_heartbeat: Option<Heartbeat>,
    pub(crate) catch_up: CatchUp,
    /// The last committed entry that each follower has acknowledged to this node.
    acked: BTreeMap<u64, u64>,
    /// The latest report of each follower about its disk, and when it last reported a low buffer.
    disks: BTreeMap<u64, (DiskHealth, Duration)>,
    followers: Followers,
    windows: BTreeMap<u64, SendWindow>,
    /// Ticks for which a replica with a bad disk has put off its election.
    n_deferred_ticks: usize,
    is_reading: bool,
    /// A follower that needs a snapshot, and the index and term of that snapshot.
    wanted_snapshot: Option<(u64, EntryId)>,
    /// The last applied membership change.
    last_change: LogIndex,
    /// Peers with another history, and an entry that each of them has committed.
    forks: BTreeMap<NodeId, LogIndex>,
    /// The last vote of each peer that this replica could not take.
    ignored_votes: BTreeMap<NodeId, IgnoredVote>,
    /// The recovery of the tail, until the replica has made up for a cut of its log.
    recovery: Option<TailRecovery>,
    /// Identifies the reports that this start has asked for.
    nonce: u64,
    /// The most up-to-date log that a voter has reported.
    newest_reported: LogEnd,
    /// Ticks since a write was pending.
    n_idle_ticks: usize,
    /// The notice of the commit index, which the followers get unless an entry tells them before.
    commit_notice: Option<CommitNotice>,
    /// The followers at which callers wait for commits, each with the time until which that counts.
    waiting_followers: BTreeMap<u64, Duration>,
}

/// The work that remains to be done after a Ready.
pub(crate) struct ReadyWork {
    /// The last entry of the snapshot that has replaced the log, if there is one.
    pub(crate) restored: Option<EntryId>,
    pub(crate) committed: Vec<Entry>,
}

/// A [commit notice](commit_notice) that is not sent yet.
#[derive(Clone, Copy)]
struct CommitNotice {
    due_at: Duration,
    urgency: Urgency,
}

/// The followers that must get a [commit notice](commit_notice) before it is due.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    None,
    WaitingFollowers,
    All,
}

/// A vote for this replica from a peer that has committed an entry that this log lacks.
#[derive(Clone, Copy)]
struct IgnoredVote {
    at_tick: usize,
    committed: LogIndex,
}

impl Consensus {
    /// Starts with everything up to the stored commit index applied.
    ///
    /// # Panics
    /// If the parts of the storage are inconsistent. They are checked when they are opened.
    pub(crate) fn new(options: &ReplicaOptions, storage: RaftStorage, store: Store) -> Self {
        let config = options.config(storage.hard_state.commit);
        let writes = PendingWrites::new(LogIndex::new(storage.hard_state.commit));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, storage, &logger).expect("the parts were checked");
        let mut consensus = Self {
            raft,
            node: options.node,
            writes,
            term_job: None,
            stored_before_term: EntryId::default(),
            syncs: SyncTimes::new(options.timeouts),
            slow_hand_over: None,
            store,
            buffer_bytes_max: options.buffer_bytes_max,
            elections: ElectionTimeouts::new(options),
            first_election: FirstElection::default(),
            leader_lease: LeaderLease::default(),
            timeouts: options.timeouts,
            now: Duration::ZERO,
            n_ticks: 0,
            last_heartbeat: None,
            catch_up: CatchUp::new(options.timeouts),
            acked: BTreeMap::new(),
            memory: MemoryHealth { scale: options.memory_scale, is_low: false },
            disks: BTreeMap::new(),
            followers: Followers::new(options.timeouts),
            windows: BTreeMap::new(),
            n_deferred_ticks: 0,
            is_reading: false,
            wanted_snapshot: None,
            last_change: LogIndex::ZERO,
            forks: BTreeMap::new(),
            ignored_votes: BTreeMap::new(),
            recovery: None,
            nonce: options.seed,
            newest_reported: LogEnd::default(),
            n_idle_ticks: 0,
            commit_notice: None,
            waiting_followers: BTreeMap::new(),
        };
        consensus.start_recovery();
        consensus
    }

    pub(crate) fn begin_turn(&mut self, now: Duration) {
        self.now = now;
    }

    /// Starts an election. A lone voter wins it at once.
    pub(crate) fn campaign(&mut self) {
        if !self.has_unwritten() && self.may_campaign() {
            self.raft.campaign().expect("only proposals are refused");
        }
    }

    pub(crate) fn tick(&mut self, out: &mut Vec<Output>) {
        self.n_ticks += 1;
        self.remember_acks();
        self.watch_followers();
        self.write_commit(out);
        self.watch_syncs(out);
        self.ask_for_reports(out);
        if !self.is_leader() && !self.may_campaign() {
            return self.tick_without_election();
        }
        if !self.is_leader() && self.has_unwritten() || self.defers_election() {
            return;
        }
        let raft = &self.raft.raft;
        let state = ElectionState { term: raft.term, role: raft.state, leader: raft.leader_id };
        // A replica with a bad disk must reach the minimum without campaigning, so that it can defer.
        let n_ticks_min = self.timeouts.election_ticks_min() + usize::from(self.avoids_leading());
        let n_ticks = self.elections.timeout(state).max(n_ticks_min);
        self.raft.raft.set_randomized_election_timeout(n_ticks);
        if self.raft.tick() && !self.is_leader() {
            self.elections.redraw();
        }
    }

    /// Writes the commit index of an idle cluster. Otherwise a restart would forget that the last
    /// entries are committed, and a leader with another history could replace them unnoticed.
    fn write_commit(&mut self, out: &mut Vec<Output>) {
        self.n_idle_ticks += 1;
        let is_due = self.n_idle_ticks >= COMMIT_DELAY_TICKS && self.writes.since().is_none();
        let is_useful = self.writes.stored_commit() < self.committed() && !self.is_lone_voter();
        if is_due && is_useful {
            self.write_hard_state(out);
        }
    }

    /// Writes the hard state by itself, unless the log is about to run out of space. Returns the id of the job.
    pub(crate) fn write_hard_state(&mut self, out: &mut Vec<Output>) -> Option<u64> {
        let has_capacity = self.bytes_left().is_none_or(|n_left| n_left >= LAST_LOG_BYTES);
        has_capacity.then(|| self.force_hard_state(out))
    }

    /// As [`Consensus::write_hard_state`], but may use the last bytes of the log.
    pub(crate) fn force_hard_state(&mut self, out: &mut Vec<Output>) -> u64 {
        let job = self.raft.mut_store().append(Vec::new());
        let id = job.id;
        let commit = LogIndex::new(self.raft.store().hard_state.commit);
        self.write(job, out);
        self.writes.newest().expect("a write was just added").commit = commit;
        id
    }

    /// Adds the checksum to the data of an entry, and appends the entry to the leader's log. Returns
    /// its id, or `None` if that is not possible now.
    pub(crate) fn propose(&mut self, data: Bytes) -> Option<EntryId> {
        let history = self.history();
        let unstable = &self.raft.raft.raft_log.unstable;
        let stable = history.checksum(unstable.offset - 1).expect("unstable entries are unapplied");
        let previous = unstable.entries.iter().fold(stable, checksum_after);
        let id = EntryId { index: self.last_index().next(), term: self.term() };
        let data = previous.chain(id, data);
        self.propose_entry(Entry { data, ..Entry::default() })
    }

    fn propose_entry(&mut self, entry: Entry) -> Option<EntryId> {
        // A follower would forward it, and its result would be unknown.
        if !self.is_leader() {
            return None;
        }
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raft.raft.id;
        message.set_entries(vec![entry].into());
        self.raft.raft.step(message).ok()?;
        self.commit_notice = None;
        let index = LogIndex::new(self.raft.raft.raft_log.last_index());
        Some(EntryId { index, term: self.term() })
    }

    /// Sends the messages that have waited for a job, which the writer has synced.
    pub(crate) fn persisted(&mut self, done: &Persisted, out: &mut Vec<Output>) {
        self.n_idle_ticks = 0;
        self.log_mut().persisted(done);
        let n_pending_bytes = self.writes.n_bytes();
        self.written(done.job, out);
        self.syncs.synced(done.duration, n_pending_bytes - self.writes.n_bytes(), self.now);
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
        out.push(Output::Run(DiskTask::ReadEntries { first, max_bytes: FETCH_BYTES_MAX }));
    }

    pub(crate) fn entries_read(&mut self, entries: Vec<tidings_log::LogEntry>) {
        self.is_reading = false;
        for context in self.raft.mut_store().entries_read(entries) {
            self.raft.on_entries_fetched(context);
        }
    }

    /// Writes a job that the log itself has requested.
    pub(crate) fn write(&mut self, job: WriteJob, out: &mut Vec<Output>) {
        let messages = Vec::new();
        let since = self.now;
        let n_bytes = job.n_bytes();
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
        // Messages refer to the history, so it comes first.
        ready.entries().iter().for_each(|entry| self.raft.mut_store().history.append(entry));
        self.send(ready.take_messages(), out);
        self.limit_windows();
        let mut messages = ready.take_persisted_messages();
        let committed = ready.take_committed_entries();
        let number = ready.number();
        let must_sync = ready.must_sync();
        let entries = ready.take_entries();
        // A snapshot must be durable, too, before this replica may campaign.
        let restored = self.reset_log(ready.snapshot(), out);
        let ends = entries.first().zip(entries.last());
        let ends =
            ends.map(|(first, last)| (LogIndex::new(first.index), LogIndex::new(last.index)));
        let storage = self.raft.mut_store();
        let is_new_term = ready.hs().is_some_and(|it| it.term != storage.hard_state.term);
        if let Some(hard_state) = ready.hs() {
            storage.set_hard_state(hard_state.clone());
        }
        // At its next start, a replica must not need the votes of nodes that it has removed.
        let is_change = |entry: &Entry| entry.get_entry_type() != EntryType::EntryNormal;
        let must_write = must_sync || committed.iter().any(is_change);
        let commit = LogIndex::new(storage.hard_state.commit);
        let job = must_write.then(|| storage.append(entries));
        let last = self.log().last_index();
        assert_eq!(
            last,
            self.last_index(),
            "the log has the entries of a Ready before it counts as taken"
        );
        assert_eq!(self.history().last(), last.get(), "the history ends where the log ends");
        self.raft.advance_append_async(ready);
        if is_new_term {
            self.stored_before_term = self.store().newest();
        }

        match &job {
            Some(job) if is_new_term => self.term_job = Some(job.id),
            _ => self.send_heartbeat_replies(&mut messages, out),
        }
        if let Some(job) = job {
            let restored = restored.map(|last| last.index);
            let since = self.now;
            let n_bytes = job.n_bytes();
            self.writes.push(PendingWrite {
                job: job.id,
                since,
                n_bytes,
                number,
                entries: ends,
                commit,
                restored,
                messages,
            });
            out.push(Output::Write(job));
        } else if let Some(last) = self.writes.newest() {
            last.number = number;
            last.messages.append(&mut messages);
        } else {
            self.send(messages, out);
            self.raft.on_persist_ready(number);
        }
        self.note_committed(&committed);
        Some(ReadyWork { restored, committed })
    }

    pub(crate) fn applied(&mut self, index: LogIndex) {
        self.raft.mut_store().history.applied(index.get());
        self.raft.advance_apply_to(index.get());
    }

    /// The last entry that no follower of this replica needs to be sent.
    pub(crate) fn replicated_to_all(&self) -> LogIndex {
        let matched = self.raft.raft.prs().iter().map(|(_, progress)| progress.matched).min();
        match matched {
            Some(matched) if self.is_leader() => LogIndex::new(matched),
            _ => self.last_index(),
        }
    }

    pub(crate) fn history(&self) -> &History {
        &self.raft.store().history
    }

    pub(crate) const fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn log(&self) -> &Log {
        &self.raft.store().log
    }

    pub(crate) fn log_mut(&mut self) -> &mut Log {
        &mut self.raft.mut_store().log
    }

    /// Membership and history, encoded for a checkpoint at the entry that is being applied.
    pub(crate) fn encode(&self, index: LogIndex, last_write: LogIndex) -> Vec<u8> {
        let RaftStorage { conf, removed, history, .. } = self.raft.store();
        ConsensusState::encode(conf, removed, history, index, last_write)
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
