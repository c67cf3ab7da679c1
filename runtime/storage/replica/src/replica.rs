//! The turn of a replica: it passes each input to the part that it concerns, and then lets all parts settle.
//!
//! ```text
//!   input ──▶ consensus ──▶ readies ──▶ apply ──▶ effects, replies
//!                 ▲                        │
//!                 └── entries ◀── proposals ◀── role: only a leader proposes
//! ```
//!
//! The modules below this one have the stages of a turn: [`committed`] applies entries, [`leadership`] follows the role
//! and proposes, [`members`] changes the membership, [`checkpoints`] shortens the log, [`space`] guards the disk,
//! [`stall`] finds out why nothing is committed, [`wipe`] removes erased bytes, and [`repairs`] replaces corrupted data.
//!
//! Invariants:
//! - Each proposal has exactly one result: applied, refused or unknown. The result of a batch is an
//!   effect.
//! - After it has found corruption it neither votes nor replies, because its acknowledgements are worth
//!   nothing.

use std::time::Duration;

use bytes::Bytes;
use raft::StateRole;
use tidings_log::{Persisted, Reader, TailCut};
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::disk_quota::{DiskQuotas, QuotaLimits};
use tidings_types::id::{NodeId, Token};
use tidings_types::layout::entry::CommitMark;
use tidings_types::limits::TICK;
use tidings_types::memory_scale::MemoryScale;
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::retention::Retention;
use tidings_types::seam::TurnTime;
use tidings_types::version::ClusterVersion;

use crate::admission::{BufferQuotas, Throttle};
use crate::apply::{Applier, topic_starts};
use crate::archive_repair::ArchiveRepair;
use crate::archive_schedule::ArchiveSchedule;
use crate::checkpoint_repair::CheckpointRepair;
use crate::checkpoint_schedule::CheckpointSchedule;
use crate::cluster_clock::ClusterClock;
use crate::disk_health::DiskHealth;
use crate::disk_speed::DiskSpeed;
use crate::flush_schedule::FlushSchedule;
use crate::interface::{Corruption, Input, Output, ProposeRefused};
use crate::open::{OpenError, RecoveredLog, open, open_store};
use crate::options::ReplicaOptions;
use crate::proposal_queue::ProposalQueue;
use crate::ready::Consensus;
use crate::recovery_wire;
use crate::repair_wire;
use crate::row_repair::RowRepair;
use crate::snapshot_transfers::SnapshotTransfers;
use crate::snapshot_wire::{self, SnapshotPayload};
use crate::stall_watch::StallWatch;
use crate::stall_wire::Notice;
use crate::status::{ReplicaStatus, Role};
use crate::wipe_reports::{WipeReport, WipeReports};
use crate::wipe_schedule::WipeSchedule;

mod checkpoints;
mod committed;
mod leadership;
mod members;
mod repairs;
mod space;
mod stall;
mod wipe;

/// Sets the ids of the requests for rows apart from the ids of other repairs.
const ROW_REPAIR_IDS: u64 = 1 << 62;

/// One replica of the log and its state machine.
pub struct Replica {
    node: NodeId,
    consensus: Consensus,
    applier: Applier,
    proposals: ProposalQueue,
    buffer_quotas: BufferQuotas,
    /// The disks on which a commit depends, as of the last tick as leader or later.
    majority: DiskHealth,
    /// The time and the applied bytes of log, at either of which the disk quotas are checked.
    quotas_due: (Duration, u64),
    /// The quotas that this leader has proposed. No other quotas are proposed until these are applied or lost.
    proposed_quotas: Option<DiskQuotas>,
    /// The same for the scale of the memory quotas.
    proposed_scale: Option<MemoryScale>,
    throttle: Throttle,
    quota_limits: fn(u64) -> QuotaLimits,
    step_history: Duration,
    checkpoints: CheckpointSchedule,
    checkpoint_repair: CheckpointRepair,
    flushes: FlushSchedule,
    row_repair: RowRepair,
    archive: ArchiveSchedule,
    archive_repair: ArchiveRepair,
    snapshots: SnapshotTransfers,
    wipes: WipeSchedule,
    wipe_reports: WipeReports,
    watch: StallWatch,
    /// The repair requests of peers for which the disk is being read.
    n_answers: usize,
    is_rebuilding_index: bool,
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
    corruption: Option<Corruption>,
    /// Replies to entries of this turn. They follow the effects.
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
        now: TurnTime,
        out: &mut Vec<Output>,
    ) -> Result<Self, OpenError> {
        let reader = recovered.log.reader();
        if let Some(checkpoint) = &recovered.checkpoint {
            reader.reserve_for_checkpoint(checkpoint.file_bytes());
        }
        let store = open_store(&recovered, options.cache_bytes)?;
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
            forgotten_at_start: applier.state().erasures().last_forgotten_erasure(),
            applier,
            proposals: ProposalQueue::new(options.uncommitted_bytes_max)
                .with_gathering(options.gathers_sections),
            buffer_quotas: BufferQuotas::new(options.buffer_bytes_max),
            majority: DiskHealth::default(),
            quotas_due: Default::default(),
            proposed_quotas: None,
            proposed_scale: None,
            throttle: Throttle::default(),
            quota_limits: options.quota_limits,
            step_history: options.step_history,
            checkpoints,
            checkpoint_repair: CheckpointRepair::default(),
            flushes: FlushSchedule::new(options.flush_bytes, options.timeouts),
            row_repair: RowRepair::new(options.seed ^ ROW_REPAIR_IDS),
            archive: ArchiveSchedule::default(),
            archive_repair: ArchiveRepair::new(reader.clone(), options.seed),
            snapshots: SnapshotTransfers::default(),
            wipes,
            wipe_reports: WipeReports::default(),
            watch: StallWatch::new(options.node, options.timeouts),
            n_answers: 0,
            is_rebuilding_index: false,
            reader,
            elected: None,
            is_leader: false,
            change_in_flight: None,
            ticked_at: None,
            corruption: None,
            replies: Vec::new(),
        };
        // Before the first checkpoint with rows, the replay has repeated all writes.
        if let Some(error) = replica.store().lost_file()
            && replica.store().flushed() > LogIndex::ZERO
            && replica.repair_peers().is_empty()
        {
            return Err(OpenError::StoreLost(error));
        }
        replica.reader.archive().trim(topic_starts(replica.state()));
        replica.reader.archive().suspect_missing_events(replica.state().retention().retained());
        replica.consensus.begin_turn(now.mono);
        replica.consensus.settle_recovery(out);
        if replica.consensus.is_lone_voter() {
            replica.consensus.campaign();
        }
        replica.settle(now, out);
        Ok(replica)
    }

    /// Takes one input, and appends the resulting actions to `out`, in order.
    pub fn turn(&mut self, now: TurnTime, input: Input, out: &mut Vec<Output>) {
        if self.corruption.is_some() {
            return self.refuse(input, out);
        }
        self.clock.advance(now);
        self.consensus.begin_turn(now.mono);
        match input {
            Input::Tick => self.tick(now, out),
            Input::Wake => self.wake(now),
            Input::Gathered => self.proposals.end_gathering(),
            Input::FollowerWaits(follower) => self.consensus.follower_waits(follower),
            Input::LowOnMemory(is_low) => self.consensus.memory.is_low = is_low,
            Input::Message { from, bytes } => {
                if let Err(corruption) = self.message(from, bytes, now, out) {
                    return self.halt(corruption, out);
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
            Input::StoreFlushed { is_ok: true } => self.flushes.flushed(now.mono),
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
            Input::StoreRepairStepped(turn) => {
                self.row_repair.stepped(turn, self.applier.state(), self.reader.repairs(), now);
            }
            Input::WipeTaskDone { rest } => self.wipe_task_done(rest, now),
            Input::WipeTaskFailed => self.wipes.task_failed(now.mono),
            Input::EventsSalvaged(patch) => {
                self.archive_repair.salvaged(patch);
                self.repair_archive(now, out);
            }
            Input::ArchiveRepaired(repaired) => {
                self.archive.repaired();
                self.archive_repair.repaired(repaired, now);
                self.repair_archive(now, out);
            }
            Input::ArchiveRepairFailed => self.archive_repair.failed(now.mono),
            Input::IndexRebuilt(path) => self.index_rebuilt(path, now, out),
            Input::RepairAnswered { to, reply } => self.repair_answered(to, reply, out),
            Input::TransferLeadership { to } => self.consensus.transfer(to),
            Input::RecoverWithout(nodes) => self.consensus.recover_without(&nodes),
        }
        self.settle(now, out);
    }

    /// When [`Input::Wake`] is needed: sections wait for further sections until then, and a commit notice for an entry.
    pub fn wake_at(&self) -> Option<Duration> {
        let ready_at = self.proposals.ready_at().filter(|_| !self.is_gathering());
        let times = [ready_at, self.consensus.commit_notice_at()];
        times.into_iter().flatten().min().filter(|_| self.is_leader)
    }

    /// Whether [`Input::Tick`] must come at its interval. The only replica of a cluster sends no heartbeats and holds no
    /// elections, so its ticks may be rare unless it wipes or repairs its files, or its disk is slow.
    pub fn needs_ticks(&self) -> bool {
        let is_repairing = !self.row_repair.is_idle()
            || !self.checkpoint_repair.is_idle()
            || self.archive_repair.is_running();
        !self.is_leader
            || self.wipes.is_running()
            || is_repairing
            || self.watch.is_waiting()
            || self.consensus.syncs().needs_ticks()
            || self.members().len() > 1
    }

    /// Lets the acks that wait for other sections go without them. Returns whether [`Input::Wake`] is needed now.
    pub fn hurry_acks(&mut self) -> bool {
        self.proposals.hurry()
    }

    /// Whether an entry waits for [`Input::Gathered`], which the driver must queue behind its waiting inputs.
    pub const fn is_gathering(&self) -> bool {
        self.proposals.is_gathering()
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
            _ if self.corruption.is_some() => Role::Halted,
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

    /// Whether it leads, or has applied everything that its leader had committed a few seconds before this monotonic
    /// time.
    pub fn is_caught_up(&self, now: Duration) -> bool {
        self.is_leader || self.consensus.catch_up.is_caught_up(now)
    }

    /// Whether the disk is slow, as of the last tick.
    pub const fn disk_speed(&self) -> DiskSpeed {
        self.consensus.syncs().speed()
    }

    /// The time that a flush of the store takes, if its flushes are slow as of the last tick.
    pub fn slow_flush(&self) -> Option<Duration> {
        self.flushes.times().slow(self.ticked_at?)
    }

    /// The duration of the last sync of the log, or the age of the running sync if that is longer, as of the last tick.
    /// The time that a healthy disk needs for the size of the write does not count.
    pub const fn sync_time(&self) -> Duration {
        self.consensus.syncs().current()
    }

    /// [`ReplicaOptions::version_max`], or the higher version that this replica has started with.
    pub const fn version_max(&self) -> ClusterVersion {
        self.version_max
    }

    /// Bytes of events that it accepts before they are committed.
    pub const fn uncommitted_bytes_max(&self) -> usize {
        self.proposals.n_bytes_max()
    }

    /// Cluster time in milliseconds. It runs at most 10 % faster or slower than real time.
    pub fn cluster_ms(&self, now: TurnTime) -> u64 {
        self.clock.read_ms(now)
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

    fn message(
        &mut self,
        from: NodeId,
        bytes: Bytes,
        now: TurnTime,
        out: &mut Vec<Output>,
    ) -> Result<(), Corruption> {
        // A node that repairs its directory before it starts takes no part in elections.
        if !repair_wire::is_repair_message(&bytes) {
            self.watch.heard_from(from);
        }
        let result = if recovery_wire::is_recovery_message(&bytes) {
            self.consensus.recovery_message(from, bytes, out);
            Ok(())
        } else if Notice::is_notice(&bytes) {
            self.notice_received(from, bytes, out);
            Ok(())
        } else if repair_wire::is_repair_message(&bytes) {
            self.repair_message(from, bytes, now, out);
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
            Err(Corruption::TailLost { .. }) if self.consensus.request_resend(from, out) => Ok(()),
            result => result,
        }
    }

    fn wake(&mut self, now: TurnTime) {
        if self.consensus.commit_notice_at().is_some_and(|at| now.mono >= at) {
            self.consensus.announce_commit();
        }
    }

    fn persisted(&mut self, done: &Persisted, now: TurnTime, out: &mut Vec<Output>) {
        self.checkpoints.persisted(done.job);
        self.flushes.persisted(done.job);
        self.wipes.persisted(done, now.mono);
        self.consensus.persisted(done, out);
        if let Some(starts) = self.archive.persisted(done.job) {
            self.reader.archive().trim(starts);
        }
    }

    fn tick(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        // A late driver causes several ticks at once. If all of them counted, the leader would seem
        // dead.
        let is_early = |at: Duration| now.mono.saturating_sub(at) < TICK / 2;
        if self.ticked_at.is_some_and(is_early) {
            return;
        }
        self.ticked_at = Some(now.mono);
        self.consensus.tick(out);
        self.reserve_space();
        self.release_tail();
        if self.is_leader {
            self.majority = self.consensus.majority_health();
            self.consensus.hand_over_from_bad_disk(self.flushes.has_failed());
        } else if self.consensus.is_leader() && self.consensus.is_disk_stalled() {
            // It cannot apply the first entry of its term, and its heartbeats prevent an election.
            self.consensus.hand_over_from_bad_disk(self.flushes.has_failed());
        }
        self.snapshots.tick(&mut self.consensus, out);
        self.tick_wipes(now, out);
        self.repair_archive(now, out);
        self.rebuild_index(out);
        self.repair_checkpoints(now, out);
        if self.store().needs_repair() {
            self.row_repair.begin();
        } else {
            self.reader.archive().release_kept(self.state().applied());
        }
        self.tick_watch(out);
    }

    /// Frees the memory of the entries that all followers and all running groups have passed. Only a leader reads for
    /// them.
    fn release_tail(&mut self) {
        let through = self.consensus.replicated_to_all();
        let subscriptions = self.applier.state().subscriptions();
        let is_leader = self.is_leader;
        self.consensus.log_mut().release_tail(through, |events| {
            is_leader && subscriptions.has_running_reader_before(events.topic, events.end())
        });
    }

    /// Repeats until nothing more can be done without the disk or another replica.
    fn settle(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        loop {
            while let Some(work) = self.consensus.next_ready(out) {
                if let Some(last) = work.restored {
                    self.restore(last, now, out);
                }
                if let Err(corruption) = self.apply(work.committed, now, out) {
                    return self.halt(corruption, out);
                }
            }
            self.emit(out);
            if let Some(job) =
                self.consensus.log_mut().raise_version(self.applier.state().version())
            {
                self.consensus.write(job, out);
            }
            self.consensus.settle_recovery(out);
            if let Err(corruption) = self.check_store() {
                return self.halt(corruption, out);
            }
            self.settle_role(now, out);
            self.settle_catch_up(now);
            self.settle_change(out);
            self.snapshots.settle(self.applier.state(), &mut self.consensus, out);
            if self.snapshots.is_sending() && self.consensus.commit_stored_rows() {
                continue;
            }
            self.settle_wipe(now, out);
            self.repair_rows(now, out);
            self.flushes.settle(&mut self.consensus, now.mono, out);
            self.purge(now, out);
            self.consensus.read_entries(out);
            if self.propose_entries(now, out) {
                continue;
            }
            if self.proposals.is_busy() || !self.consensus.announce_urgent_commit() {
                return self.check_invariants();
            }
        }
    }

    fn settle_catch_up(&mut self, now: TurnTime) {
        let applied = self.applier.applied().index;
        // A leader that steps down stays caught up until it hears from the next one.
        if self.is_leader {
            self.consensus.catch_up.note_commit(applied, now.mono);
        }
        self.consensus.catch_up.note_applied(applied);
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

    fn halt(&mut self, corruption: Corruption, out: &mut Vec<Output>) {
        match corruption {
            Corruption::Version(_) => tracing::error!("replica halted: {corruption}"),
            _ => tracing::error!(
                "replica halted: {corruption}. Replace this node with one that has a new id"
            ),
        }
        self.emit(out);
        self.corruption = Some(corruption);
        self.leadership_lost(out);
        self.elected = None;
        if corruption.is_loss() {
            self.announce_halt(out);
        }
        out.push(Output::Corrupted(corruption));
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
}

#[cfg(test)]
mod replica_test;
