//! The replica: connects consensus, log and state machine.
//!
//! ```text
//!   input ──▶ consensus ──▶ readies ──▶ apply ──▶ effects, replies
//!                 ▲                        │
//!                 └── entries ◀── proposals ◀── role: only a leader proposes
//! ```
//!
//! Invariants:
//! - It reports itself as leader only once an entry of its own term is applied. Then everything
//!   that was committed before is applied, too, and cluster time is not behind it.
//! - Each proposal has exactly one result: applied, refused or unknown. The result of a batch is an
//!   effect.
//! - After it has found damage it neither votes nor replies, because its acknowledgements are worth
//!   nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft::StateRole;
use raft::eraftpb::{Entry, EntryType};
use tidings_log::{DiskSpace, Persisted, Reader, TailCut};
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::disk_share::{DiskShares, ShareLimits};
use tidings_types::effect::{CommandReply, Effect};
use tidings_types::id::{NodeId, Token};
use tidings_types::layout::entry::CommitMark;
use tidings_types::limits::TICK;
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::retention::Retention;
use tidings_types::seam::StepTime;
use tidings_types::version::ClusterVersion;

use crate::admission::BufferShares;
use crate::apply::{Applier, topic_starts};
use crate::archive_schedule::ArchiveSchedule;
use crate::checkpoint_schedule::CheckpointSchedule;
use crate::cluster_clock::ClusterClock;
use crate::disk_health::DiskHealth;
use crate::flush_schedule::FlushSchedule;
use crate::followers::MemberStatus;
use crate::history::entry_id;
use crate::interface::{Damage, DiskTask, Input, Output, ProposeRefused};
use crate::membership::{MembershipChange, is_member};
use crate::membership_plan::RemovalRefused;
use crate::open::{OpenError, RecoveredLog, open};
use crate::options::ReplicaOptions;
use crate::proposal_queue::{ProposalQueue, report_applied, report_lost, report_refused};
use crate::ready::Consensus;
use crate::recovery_wire;
use crate::snapshot_receiver::SnapshotContents;
use crate::snapshot_transfers::SnapshotTransfers;
use crate::snapshot_wire::{self, SnapshotPayload};
use crate::status::{ReplicaStatus, Role};
use crate::wipe_reports::{WipeReport, WipeReports};
use crate::wipe_schedule::WipeSchedule;
use crate::wire;

mod space;

mod wipe;

/// One replica of the log and its state machine.
pub struct Replica {
    node: NodeId,
    consensus: Consensus,
    applier: Applier,
    proposals: ProposalQueue,
    buffer_shares: BufferShares,
    /// The disks on which a commit depends, as of the last tick as leader or later.
    majority: DiskHealth,
    /// The time and the applied bytes of log, at either of which the shares of the disk are checked.
    shares_due: (Duration, u64),
    /// The shares that this leader has proposed. No other shares are proposed until these are applied or lost.
    proposed_shares: Option<DiskShares>,
    share_limits: fn(u64) -> ShareLimits,
    checkpoints: CheckpointSchedule,
    flushes: FlushSchedule,
    archive: ArchiveSchedule,
    snapshots: SnapshotTransfers,
    wipes: WipeSchedule,
    wipe_reports: WipeReports,
    /// The last erasure that the state had forgotten when this replica was opened.
    forgotten_at_start: LogIndex,
    clock: ClusterClock,
    retention: Retention,
    version_max: ClusterVersion,
    reader: Reader,
    /// The term in which raft-rs has elected it.
    elected: Option<Term>,
    /// Whether [`Output::RoleChanged`] has reported it as leader.
    is_leader: bool,
    change_in_flight: Option<ChangeInFlight>,
    ticked_at: Option<Duration>,
    damage: Option<Damage>,
    /// Replies to entries of this step. They follow the effects.
    replies: Vec<Output>,
}

/// A membership change that this leader has proposed, and whose caller waits for a reply.
#[derive(Clone, Copy)]
struct ChangeInFlight {
    /// The entry of the change, and later the entry that ends its joint configuration.
    entry: EntryId,
    token: Token,
}

impl Replica {
    /// Replays the log. A lone voter leads as soon as its first outputs are written.
    ///
    /// # Errors
    /// If the data on disk is inconsistent.
    pub fn open(
        options: ReplicaOptions,
        recovered: RecoveredLog,
        now: StepTime,
        out: &mut Vec<Output>,
    ) -> Result<Self, OpenError> {
        let reader = recovered.log.reader();
        let store = Store::open(reader.clone())?;
        let (storage, applier) = open(options.node, recovered, &store)?;
        let checkpoints = CheckpointSchedule::new(storage.log.checkpoints(), now.mono);
        // A wipe purges its entries. So a later index belongs to another copy of the directory.
        let wiped = Some(reader.read_wiped()?).filter(|&wiped| wiped <= storage.log.purged().index);
        let wipes = WipeSchedule::new(options.wipe_within, wiped.unwrap_or_default());
        applier.filter_reads(&storage.log, wipes.wiped());
        let mut replica = Self {
            node: options.node,
            consensus: Consensus::new(&options, storage, store),
            clock: ClusterClock::new(applier.state().ts_ms(), now),
            retention: options.retention,
            version_max: options.version_max.max(applier.state().version()),
            forgotten_at_start: applier.state().last_forgotten_erasure(),
            applier,
            proposals: ProposalQueue::new(options.uncommitted_bytes_max),
            buffer_shares: BufferShares::new(options.buffer_bytes_max),
            majority: DiskHealth::default(),
            shares_due: Default::default(),
            proposed_shares: None,
            share_limits: options.share_limits,
            checkpoints,
            flushes: FlushSchedule::new(options.flush_bytes),
            archive: ArchiveSchedule::default(),
            snapshots: SnapshotTransfers::default(),
            wipes,
            wipe_reports: WipeReports::default(),
            reader,
            elected: None,
            is_leader: false,
            change_in_flight: None,
            ticked_at: None,
            damage: None,
            replies: Vec::new(),
        };
        replica.trim_archive();
        replica.consensus.begin_step(now.mono);
        replica.consensus.settle_recovery(out);
        if replica.consensus.is_lone_voter() {
            replica.consensus.campaign();
        }
        replica.settle(now, out);
        Ok(replica)
    }

    /// Takes one input, and appends the resulting actions to `out`, in order.
    pub fn step(&mut self, now: StepTime, input: Input, out: &mut Vec<Output>) {
        if self.damage.is_some() {
            return self.refuse(input, out);
        }
        self.clock.advance(now);
        self.consensus.begin_step(now.mono);
        match input {
            Input::Tick => self.tick(now, out),
            Input::Wake => self.wake(now),
            Input::AnnounceCommit => self.consensus.announce_commit(),
            Input::Message { from, bytes } => {
                if let Err(damage) = self.message(from, bytes, out) {
                    return self.halt(damage, out);
                }
            }
            Input::Propose(proposals) => {
                for proposal in proposals {
                    let token = proposal.token;
                    let refused = self.admit(proposal, now.mono).err();
                    out.extend(refused.map(|reason| Output::ProposalRefused { token, reason }));
                }
            }
            Input::ChangeMembership { token, change } => self.change(token, &change, out),
            Input::Persisted(done) => self.persisted(&done, now, out),
            Input::EntriesRead(entries) => self.consensus.entries_read(entries),
            Input::CheckpointWritten { index } => {
                let purged = self.consensus.log().purged().index;
                self.checkpoints.written(index, purged);
                self.consensus.log_mut().checkpointed(index);
            }
            Input::CheckpointFailed { index } => self.checkpoints.failed(index, now.mono),
            Input::StoreFlushed { is_ok: true } => self.flushes.flushed(),
            Input::StoreFlushed { is_ok: false } => {
                if let Some(index) = self.flushes.failed(now.mono) {
                    self.checkpoints.failed(index, now.mono);
                }
            }
            Input::CheckpointRead { index, at, bytes, total } => {
                self.snapshots.part_read(index, at, bytes, total, &mut self.consensus, out);
            }
            Input::SnapshotWritten { index, digest } => {
                self.snapshots.written(index, digest, &mut self.consensus);
            }
            Input::SnapshotFailed { index } => self.snapshots.write_failed(index),
            Input::ArchiveUpdated { through, is_ok: true } => self.archive.updated(through),
            Input::ArchiveUpdated { is_ok: false, .. } => self.archive.failed(now.mono),
            Input::Compacted { compactor, has_worked } => {
                self.archive.compacted(compactor, has_worked, now.mono);
            }
            Input::EventsRead(file) => {
                let answer = file.map(|file| SnapshotPayload::Events(file.bytes().clone()));
                self.snapshots.answer_read(answer, &mut self.consensus, out);
            }
            Input::RowsExported(page) => {
                let answer = page.map(SnapshotPayload::Rows);
                self.snapshots.answer_read(answer, &mut self.consensus, out);
            }
            Input::EventsStored { is_ok } => self.snapshots.stored(is_ok, &self.consensus, out),
            Input::RowsImported { needed, next } => {
                self.snapshots.rows_imported(needed, next, &self.consensus, out);
            }
            Input::ImportFailed => self.snapshots.stored(false, &self.consensus, out),
            Input::WipeTaskDone { rest } => self.wipe_task_done(rest, now),
            Input::WipeTaskFailed => self.wipes.task_failed(now.mono),
            Input::TransferLeadership { to } => self.consensus.transfer(to),
            Input::RecoverWithout(nodes) => self.consensus.recover_without(&nodes),
        }
        self.settle(now, out);
    }

    /// When [`Input::Wake`] is needed: sections wait for further sections until then, and a commit notice for an entry.
    pub fn wake_at(&self) -> Option<Duration> {
        let times = [self.proposals.ready_at(), self.consensus.commit_notice_at()];
        times.into_iter().flatten().min().filter(|_| self.is_leader)
    }

    /// The state as of the last applied entry.
    pub const fn state(&self) -> &StateMachine {
        self.applier.state()
    }

    pub fn reader(&self) -> Reader {
        self.reader.clone()
    }

    /// The rows as of the last applied entry.
    pub const fn store(&self) -> &Store {
        self.consensus.store()
    }

    pub fn status(&self) -> ReplicaStatus {
        let role = match self.consensus.role() {
            _ if self.damage.is_some() => Role::Halted,
            _ if self.is_leader => Role::Leader,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower | StateRole::Leader => Role::Follower,
        };
        ReplicaStatus {
            role,
            leader: self.consensus.leader(),
            term: self.consensus.term(),
            commit: self.consensus.committed(),
            applied: self.applier.applied().index,
            last_index: self.consensus.last_index(),
        }
    }

    /// Bytes of events that it accepts before they are committed.
    pub const fn uncommitted_bytes_max(&self) -> usize {
        self.proposals.n_bytes_max()
    }

    /// Cluster time in milliseconds. It runs at most 10 % faster or slower than real time.
    pub fn cluster_ms(&self, now: StepTime) -> u64 {
        self.clock.read_ms(now)
    }

    /// Whether this replica leads and no other replica can: a majority has replied to a heartbeat
    /// that was sent less than 250 ms ago (times the timeout factor), and leadership is not being
    /// transferred.
    pub fn has_leader_lease(&self, now: StepTime) -> bool {
        self.is_leader && self.consensus.has_leader_lease(now.mono)
    }

    /// The best replica for [`Input::TransferLeadership`] that is not one of these, if this replica
    /// leads.
    pub fn successor(&self, except: &[NodeId]) -> Option<NodeId> {
        self.consensus.successor(except).filter(|_| self.is_leader)
    }

    /// The last cut of the log's end, as of the start of this replica.
    pub fn tail_cut(&self) -> Option<TailCut> {
        self.consensus.log().tail_cut()
    }

    /// The nodes for which a recovery waits. It is `Some` while the replica makes up for a cut of its log, and neither
    /// campaigns nor votes freely. It then waits for a leader or for these nodes, which may have entries that it has
    /// lost.
    pub fn awaited(&self) -> Option<Vec<NodeId>> {
        self.consensus.awaited()
    }

    /// Identifies the entries that this replica has committed.
    pub fn commit_mark(&self) -> CommitMark {
        let index = self.consensus.committed();
        CommitMark { index, timeline: self.consensus.history().timeline(index.get()) }
    }

    /// Whether this log has the entries that another replica has committed.
    pub fn contains(&self, mark: CommitMark) -> bool {
        !self.consensus.history().lacks(mark.index.get(), mark.timeline)
    }

    /// Peers whose log has another history, each with an entry that it has committed and that this
    /// log lacks. Index 0 means that the two nodes were created with different first voters.
    pub fn forks(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        self.consensus.forks()
    }

    fn message(&mut self, from: NodeId, bytes: Bytes, out: &mut Vec<Output>) -> Result<(), Damage> {
        let result = if recovery_wire::is_recovery_message(&bytes) {
            self.consensus.recovery_message(from, bytes, out);
            Ok(())
        } else if self.consensus.ignores(from) {
            Ok(())
        } else if snapshot_wire::is_snapshot_message(&bytes) {
            self.snapshots.message(from, bytes, &mut self.consensus, out).and_then(|()| {
                self.snapshots.incoming().map_or(Ok(()), |state| self.check_erasures(state))
            })
        } else if WipeReport::is_report(&bytes) {
            self.wipe_reported(from, bytes);
            Ok(())
        } else {
            self.consensus.message(from, bytes, out)
        };
        match result {
            Err(Damage::TailLost { .. }) if self.consensus.request_resend(from, out) => Ok(()),
            result => result,
        }
    }

    fn wake(&mut self, now: StepTime) {
        if self.consensus.commit_notice_at().is_some_and(|at| now.mono >= at) {
            self.consensus.announce_commit();
        }
    }

    fn persisted(&mut self, done: &Persisted, now: StepTime, out: &mut Vec<Output>) {
        self.checkpoints.persisted(done.job);
        self.flushes.persisted(done.job);
        self.wipes.persisted(done, now.mono);
        self.consensus.persisted(done, out);
        if let Some(starts) = self.archive.persisted(done.job) {
            self.reader.archive().trim(starts);
        }
    }

    fn tick(&mut self, now: StepTime, out: &mut Vec<Output>) {
        // A late driver causes several ticks at once. If all of them counted, the leader would seem
        // dead.
        let is_early = |at: Duration| now.mono.saturating_sub(at) < TICK / 2;
        if self.ticked_at.is_some_and(is_early) {
            return;
        }
        self.ticked_at = Some(now.mono);
        self.consensus.tick(out);
        if self.is_leader {
            self.majority = self.consensus.majority_health();
            self.consensus.hand_over_from_bad_disk(self.flushes.has_failed());
        }
        self.snapshots.tick(&mut self.consensus, out);
        self.tick_wipes(now, out);
    }

    /// Repeats until nothing more can be done without the disk or another replica.
    fn settle(&mut self, now: StepTime, out: &mut Vec<Output>) {
        loop {
            while let Some(work) = self.consensus.next_ready(out) {
                if let Some(last) = work.restored {
                    self.restore(last, now, out);
                }
                if let Err(damage) = self.apply(work.committed, now, out) {
                    return self.halt(damage, out);
                }
            }
            self.emit(out);
            if let Some(job) =
                self.consensus.log_mut().raise_version(self.applier.state().version())
            {
                self.consensus.write(job, out);
            }
            self.consensus.settle_recovery(out);
            if let Err(damage) = self.check_store() {
                return self.halt(damage, out);
            }
            self.settle_role(now, out);
            self.settle_change(out);
            self.snapshots.settle(self.applier.state(), &mut self.consensus, out);
            self.settle_wipe(now, out);
            self.flushes.settle(&mut self.consensus, now.mono, out);
            self.purge(now, out);
            self.consensus.read_entries(out);
            if !self.propose_entries(now, out) {
                return self.check_invariants();
            }
        }
    }

    /// Checks what holds whenever a replica that has not halted is settled.
    fn check_invariants(&self) {
        let applied = self.applier.applied();
        assert!(applied.index <= self.consensus.committed(), "only committed entries are applied");
        if self.is_leader {
            assert!(self.consensus.is_leader(), "only an elected replica reports itself as leader");
            assert_eq!(
                applied.term,
                self.consensus.term(),
                "a leader has applied an entry of its own term"
            );
        } else {
            assert!(
                self.change_in_flight.is_none(),
                "a change gets its result when leadership ends"
            );
        }
    }

    fn apply(
        &mut self,
        committed: Vec<Entry>,
        now: StepTime,
        out: &mut Vec<Output>,
    ) -> Result<(), Damage> {
        let Some(last) = committed.last().map(|entry| LogIndex::new(entry.index)) else {
            return Ok(());
        };
        let mut has_trimmed = false;
        for entry in committed {
            let id = entry_id(&entry);
            if entry.get_entry_type() == EntryType::EntryNormal {
                let log = self.consensus.log_mut();
                let effects = self.applier.apply(id, &entry.data, log)?;
                let wants_checkpoint = effects.contains(&Effect::Checkpoint);
                has_trimmed |= effects.iter().any(|effect| {
                    matches!(
                        effect,
                        Effect::RetentionChanged
                            | Effect::TopicRemoved { .. }
                            | Effect::Purge { .. }
                    )
                });
                let recipients = self.proposals.applied(id);
                report_applied(recipients, effects, &mut self.replies);
                self.change_applied(id, false);
                if wants_checkpoint {
                    self.checkpoint(now, out);
                }
            } else {
                let bad = Damage::BadEntry { index: id.index };
                let change = MembershipChange::decode(entry.context).map_err(|_| bad)?;
                let is_valid = self.consensus.apply_change(id.index, &change);
                let log = self.consensus.log_mut();
                self.applier.apply(id, &Bytes::new(), log)?;
                self.change_applied(id, is_valid);
            }
        }
        if has_trimmed {
            match self.consensus.write_hard_state(out) {
                Some(job) => self.archive.trim_after(job, topic_starts(self.state())),
                // The log gets its space back only through this trim.
                None => self.trim_archive(),
            }
            self.checkpoints.check_retention_soon();
        }
        self.consensus.applied(last);
        self.clock.observe(self.applier.state().ts_ms(), now);
        self.check_erasures(self.state())
    }

    fn emit(&mut self, out: &mut Vec<Output>) {
        let effects = self.applier.take_effects();
        if !effects.is_empty() {
            out.push(Output::Applied { ts_ms: self.applier.state().ts_ms(), effects });
        }
        out.append(&mut self.replies);
    }

    /// Proposes waiting sections as entries. Returns whether there were any.
    fn propose_entries(&mut self, now: StepTime, out: &mut Vec<Output>) -> bool {
        if !self.is_leader {
            return false;
        }
        self.manage_space(now);
        let mut has_proposed = false;
        while let Some(sealed) = self.proposals.seal(now.mono) {
            let data = sealed.entry.finish(self.node, self.clock.read_ms(now), now.wall_ms);
            let Some(id) = self.consensus.propose(data) else {
                // Leadership is being transferred.
                report_refused(sealed.recipients, ProposeRefused::Busy, out);
                self.checkpoints.leadership_lost();
                self.proposed_shares = None;
                self.wipe_reports = WipeReports::default();
                break;
            };
            self.proposals.appended(id, sealed.n_bytes, sealed.recipients);
            has_proposed = true;
        }
        has_proposed
    }

    fn halt(&mut self, damage: Damage, out: &mut Vec<Output>) {
        match damage {
            Damage::Version(_) => tracing::error!("replica halted: {damage}"),
            _ => tracing::error!(
                "replica halted: {damage}. Replace this node with one that has a new id"
            ),
        }
        self.emit(out);
        self.damage = Some(damage);
        self.leadership_lost(out);
        self.elected = None;
        out.push(Output::Damaged(damage));
    }

    fn refuse(&self, input: Input, out: &mut Vec<Output>) {
        let reason = ProposeRefused::NotLeader;
        match input {
            Input::Propose(proposals) => {
                let refused = proposals.into_iter().map(|it| it.token);
                out.extend(refused.map(|token| Output::ProposalRefused { token, reason }));
            }
            Input::ChangeMembership { token, .. } => {
                out.push(Output::ProposalRefused { token, reason })
            }
            _ => {}
        }
    }

    /// Checks that the store of a new leader is not ahead of its log. The store has only rows of committed entries, and
    /// the log of a leader has all committed entries.
    fn check_store(&self) -> Result<(), Damage> {
        let is_elected = self.consensus.is_leader() && !self.is_leader;
        let applied = self.applier.applied();
        let newest =
            (is_elected && applied.term == self.consensus.term()).then(|| self.store().newest());
        match newest {
            Some(EntryId { index, .. }) if index > applied.index => {
                Err(Damage::StoreAhead { index })
            }
            _ => Ok(()),
        }
    }

    fn settle_role(&mut self, now: StepTime, out: &mut Vec<Output>) {
        let elected = self.consensus.is_leader().then(|| self.consensus.term());
        if self.elected != elected {
            self.leadership_lost(out);
            self.clock.set_leader(false, now);
            self.elected = elected;
        }
        let is_caught_up = Some(self.applier.applied().term) == elected;
        if elected.is_some() && !self.is_leader && is_caught_up {
            self.is_leader = true;
            // The clock already includes entries of earlier terms that this step has applied.
            self.clock.set_leader(true, now);
            let groups = self.applier.state().group_snapshots();
            let term = self.consensus.term();
            out.push(Output::RoleChanged { is_leader: true, term, groups });
        }
    }

    /// Gives up all work of a leader, because leadership has ended, or another term has started without a step in
    /// between.
    fn leadership_lost(&mut self, out: &mut Vec<Output>) {
        report_lost(self.proposals.clear(), out);
        self.shares_due = Default::default();
        self.proposed_shares = None;
        self.wipe_reports = WipeReports::default();
        self.checkpoints.leadership_lost();
        if let Some(ChangeInFlight { token, .. }) = self.change_in_flight.take() {
            out.push(Output::ProposalUnknown { token });
        }
        if self.is_leader {
            self.is_leader = false;
            let term = self.elected.unwrap_or_default();
            let groups = Vec::new();
            out.push(Output::RoleChanged { is_leader: false, term, groups });
        }
    }

    /// Replaces the log and the state by the log and the state of a snapshot.
    fn restore(&mut self, last: EntryId, now: StepTime, out: &mut Vec<Output>) {
        self.emit(out);
        let SnapshotContents { state, consensus } =
            self.snapshots.take_restored().expect("raft-rs accepts only a received snapshot");
        assert_eq!(
            state.applied(),
            last.index,
            "the state and the log come from the same snapshot"
        );
        assert!(last.index >= self.state().applied(), "a snapshot undoes no applied entry");
        self.applier = Applier::new(state, last.term, consensus.last_write, self.store().clone());
        self.applier.filter_reads(self.consensus.log(), self.wiped());
        self.trim_archive();
        self.checkpoints.restored(last.index, now.mono);
        self.consensus.log_mut().checkpointed(last.index);
        let ts_ms = self.applier.state().ts_ms();
        self.clock.observe(ts_ms, now);
        out.push(Output::SnapshotInstalled);
    }

    /// Starts the checkpoint for an applied Checkpoint entry, if one can start now.
    fn checkpoint(&mut self, now: StepTime, out: &mut Vec<Output>) {
        let keep = self.kept_checkpoints(now);
        if self.checkpoints.start(self.state().applied(), keep.clone(), now.mono) {
            self.write_checkpoint(keep, out);
        }
    }

    /// The older checkpoints that a purge or a new replica may need.
    fn kept_checkpoints(&self, now: StepTime) -> Vec<LogIndex> {
        let purged = self.consensus.log().purged().index;
        let steps = self.checkpoints.purge_steps(purged, self.wanted_purge(now));
        self.state().checkpoints().chain([purged]).chain(steps).collect()
    }

    fn write_checkpoint(&mut self, keep: Vec<LogIndex>, out: &mut Vec<Output>) {
        let EntryId { index, term } = self.applier.applied();
        let last_write = self.applier.last_write();
        let task = DiskTask::WriteCheckpoint {
            index,
            term,
            consensus: self.consensus.encode(index, last_write),
            state: Box::new(self.applier.state().clone()),
            local: self.consensus.log_mut().local_part(),
            keep,
        };
        self.flushes.start_checkpoint(last_write, task, self.consensus.store(), out);
    }

    /// Tells the archive which events it need not keep.
    fn trim_archive(&mut self) {
        self.archive.forget_trims();
        self.reader.archive().trim(topic_starts(self.state()));
    }

    /// Takes the next step towards the purge that is wanted.
    fn purge(&mut self, now: StepTime, out: &mut Vec<Output>) {
        let purged = self.consensus.log().purged().index;
        let next = self.checkpoints.next_purge(purged, self.wanted_purge(now));
        // A follower that is getting a snapshot needs the entries after it next.
        let is_needed =
            |index| self.snapshots.is_sending() || self.consensus.is_needed_by_follower(index);
        let is_free = |index| !is_needed(index) || self.reader.space() != DiskSpace::Available;
        if let Some(index) = next.filter(|&index| self.archive.covers(index) && is_free(index)) {
            let job = self.consensus.log_mut().purge(index);
            self.checkpoints.purge_started(job.id);
            self.consensus.write(job, out);
        }
        let has_obsolete_files = self.reader.archive().has_obsolete_files();
        out.extend(self.archive.start(next, has_obsolete_files, now.mono).map(Output::Run));
        let horizons = || self.applier.state().compaction_horizons();
        out.extend(self.archive.compact(horizons, now.mono).map(Output::Run));
    }

    /// Whether this replica is a voter or learner, as far as it knows.
    pub fn is_member(&self) -> bool {
        is_member(self.consensus.conf(), self.node)
    }

    /// The members of the cluster as far as this replica knows, and whether each member votes.
    /// During a change, these are the voters before it.
    pub fn members(&self) -> BTreeMap<NodeId, bool> {
        let conf = self.consensus.conf();
        let is_changing = !conf.voters_outgoing.is_empty();
        let voters = if is_changing { &conf.voters_outgoing } else { &conf.voters };
        let all = conf.learners.iter().chain(&conf.voters).chain(voters);
        all.map(|node| (wire::node(*node), voters.contains(node))).collect()
    }

    /// The nodes that were members and were removed for good.
    pub fn removed(&self) -> impl Iterator<Item = NodeId> {
        let conf = self.consensus.conf();
        let removed = self.consensus.removed();
        // Until the end of the change is on disk, their votes are needed.
        let is_over = self.consensus.is_change_stored();
        let is_free = move |id: &&u64| is_over && !conf.voters_outgoing.contains(id);
        removed.iter().filter(is_free).map(|id| wire::node(*id))
    }

    /// The smallest id that is larger than the id of every present and former member.
    pub fn next_node(&self) -> NodeId {
        let conf = self.consensus.conf();
        let removed = self.consensus.removed();
        let members = conf.voters.iter().chain(&conf.learners).chain(removed);
        let newest = members.max().map_or(self.node, |&id| wire::node(id));
        NodeId::new(newest.max(self.node).get() + 1)
    }

    /// Whether this replica votes, as far as it knows.
    pub fn is_voter(&self) -> bool {
        self.consensus.is_voter(self.node.get().into())
    }

    /// The next change by which nodes that want to join become members of the cluster, if this
    /// replica leads.
    pub fn growth(&self, joining: &BTreeSet<NodeId>) -> Option<MembershipChange> {
        let may_change = self.is_leader && self.change_in_flight.is_none();
        may_change.then(|| self.consensus.nodes().growth(joining)).flatten()
    }

    /// The change that removes these nodes for good, if this replica leads. A learner can take over
    /// their vote.
    ///
    /// # Errors
    /// If the cluster could not go on without them.
    pub fn removal(
        &self,
        nodes: &[NodeId],
        successor: Option<NodeId>,
    ) -> Result<MembershipChange, RemovalRefused> {
        if self.change_in_flight.is_some() {
            return Err(RemovalRefused::Busy);
        }
        self.consensus.nodes().removal(nodes, successor)
    }

    /// [`ReplicaOptions::version_max`], or the higher version that this replica has started with.
    pub const fn version_max(&self) -> ClusterVersion {
        self.version_max
    }

    /// How each member is doing, this replica included. Empty unless it leads.
    pub fn member_statuses(&self) -> Vec<MemberStatus> {
        if self.is_leader { self.consensus.member_statuses() } else { Vec::new() }
    }

    fn change(&mut self, token: Token, change: &MembershipChange, out: &mut Vec<Output>) {
        let is_valid = change.is_valid(self.node) && self.consensus.can_become_voters(change);
        let reason = if !self.is_leader {
            ProposeRefused::NotLeader
        } else if self.change_in_flight.is_some() || !is_valid {
            ProposeRefused::ChangeNotPossible
        } else if let Some(entry) = self.consensus.propose_change(change) {
            self.change_in_flight = Some(ChangeInFlight { entry, token });
            return;
        } else {
            ProposeRefused::Busy
        };
        out.push(Output::ProposalRefused { token, reason });
    }

    /// Records that the entry of a membership change was applied, or the entry that ends a joint configuration. If the
    /// change was invalid, raft-rs has replaced it by an empty entry.
    fn change_applied(&mut self, applied: EntryId, is_valid: bool) {
        let Some(ChangeInFlight { entry, token }) = self.change_in_flight else { return };
        if is_valid && applied.index >= entry.index {
            self.change_in_flight = Some(ChangeInFlight { entry: applied, token });
        } else if applied == entry {
            self.change_in_flight = None;
            let reason = ProposeRefused::ChangeNotPossible;
            self.replies.push(Output::ProposalRefused { token, reason });
        }
    }

    /// Replies to a membership change as soon as the new voters can do without the old voters.
    fn settle_change(&mut self, out: &mut Vec<Output>) {
        let applied = self.applier.applied().index;
        let is_over = |change: &mut ChangeInFlight| {
            change.entry.index <= applied && self.consensus.is_change_over(change.entry.index)
        };
        if let Some(ChangeInFlight { token, .. }) = self.change_in_flight.take_if(is_over) {
            out.push(Output::CommandApplied { token, reply: Ok(CommandReply::Done) });
        }
    }
}

#[cfg(test)]
mod replica_test;
