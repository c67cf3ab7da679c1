//! The replica's part of an erasure: it drives its wipes, and reports them.

use bytes::Bytes;
use tidings_log::{CorruptedPart, RepairProgress};
use tidings_state_machine::StateMachine;
use tidings_types::id::NodeId;
use tidings_types::offset::LogIndex;
use tidings_types::seam::TurnTime;

use super::Replica;
use crate::interface::{Corruption, DiskTask, Output};
use crate::wipe_reports::WipeReport;
use crate::wipe_schedule::{LogProgress, WipeStep};
use crate::wipe_task::WipeTask;

impl Replica {
    /// The entry up to which the files of this replica have no bytes of erasures.
    pub const fn wiped(&self) -> LogIndex {
        self.wipes.wiped()
    }

    /// Starts a wipe that is due or the retirement of a corrupted segment, and reports the last wipe.
    pub(super) fn tick_wipes(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        let state = self.applier.state();
        let now_ms = self.clock.read_ms(now);
        let through = state.applied();
        if self.wipes.can_retire(now.mono)
            && let Some(corrupted) = self.reader.corrupted_segment().map(CorruptedPart::File)
        {
            self.reader.repairs().update(&corrupted, RepairProgress::Running);
            self.wipes.start(through, Some(corrupted));
        }
        let has_retirement = self.wipes.is_running() || !self.wipe_reports.is_empty();
        if state.erasures().last_erased_entry() == LogIndex::ZERO && !has_retirement {
            return;
        }
        self.wipes.tick(state, self.node, now_ms);
        if self.wipes.is_due() && self.snapshots.drop_older(through) {
            tracing::info!(%through, "wiping erased data from the files of this node");
            self.wipes.start(through, None);
        }
        let report = WipeReport { wiped: self.wiped(), needed: self.wipes.needed() };
        let last = self.consensus.last_index();
        if self.is_leader {
            self.wipe_reports.add(self.node, report);
            let members = self.members().into_keys();
            if let Some(command) = self.wipe_reports.due_command(state, members, last, now_ms) {
                self.proposals.admit_own(command, now.mono);
            }
        } else if state.erasures().wiped(self.node) < report.wiped || last < report.needed {
            let leader = self.consensus.leader().filter(|&leader| leader != self.node);
            out.extend(leader.map(|to| Output::Send { to, bytes: report.encode() }));
        }
    }

    pub(super) fn wipe_reported(&mut self, from: NodeId, bytes: Bytes) {
        match WipeReport::decode(bytes) {
            Ok(report) if self.is_leader && self.members().contains_key(&from) => {
                self.wipe_reports.add(from, report);
            }
            Ok(_) => {}
            Err(malformed) => tracing::warn!(%from, %malformed, "invalid message dropped"),
        }
    }

    /// Takes the next step of a running wipe.
    pub(super) fn settle_wipe(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        if !self.wipes.is_running() {
            return;
        }
        let log = LogProgress {
            applied: self.state().applied(),
            checkpoint: self.checkpoints.newest(),
            can_checkpoint: self.checkpoints.is_idle(),
            purged: self.consensus.log().purged().index,
        };
        match self.wipes.next_step(log, now.mono) {
            Some(WipeStep::Roll) => {
                let job = self.consensus.log_mut().roll();
                self.wipes.roll_started(job.id);
                self.consensus.write(job, out);
            }
            Some(WipeStep::Checkpoint) => self.local_checkpoint(now, out),
            Some(WipeStep::Run(task)) => out.push(Output::Run(DiskTask::Wipe(task))),
            Some(WipeStep::Retired(corrupted)) => {
                self.reader.repairs().finish(corrupted, now.wall_ms)
            }
            None => {}
        }
    }

    pub(super) fn wipe_task_done(&mut self, rest: Option<WipeTask>, now: TurnTime) {
        if self.wipes.task_done(rest, now.mono) {
            tracing::info!(through = %self.wiped(), "wiped erased data from the files of this node");
            self.applier.filter_reads(self.consensus.log(), self.wiped());
        }
    }

    /// The last entry that the log should lose: as the state allows, or as a wipe or a repair needs.
    pub(super) fn wanted_purge(&self, now: TurnTime) -> LogIndex {
        let needed = self.wipes.wants_purge(now.mono).then(|| self.wipes.needed());
        let for_wipe = needed.and_then(|needed| self.checkpoints.first_from(needed));
        let corrupted = self.checkpoint_repair.needed();
        let for_repair = corrupted.and_then(|corrupted| self.checkpoints.first_from(corrupted));
        self.state().retention().purged().max(for_wipe.max(for_repair).unwrap_or_default())
    }

    /// Checks that a later state still has all erasures that these files need. It forgets an erasure only after all
    /// members have wiped it, so only an old copy of a directory can fail.
    pub(super) fn check_erasures(&self, state: &StateMachine) -> Result<(), Corruption> {
        let clean = self.wiped().max(self.forgotten_at_start);
        let index = state.erasures().last_forgotten_erasure();
        let is_missed = clean < index && clean < state.erasures().wiped(self.node);
        if is_missed { Err(Corruption::ErasureMissed { index }) } else { Ok(()) }
    }
}
