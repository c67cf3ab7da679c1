//! How the replica shortens its log: it writes checkpoints, moves events to the archive, and purges entries.

use tidings_log::DiskSpace;
use tidings_types::offset::{EntryId, LogIndex};
use tidings_types::seam::TurnTime;

use super::Replica;
use crate::apply::topic_starts;
use crate::interface::{DiskTask, Output};

impl Replica {
    /// Starts the checkpoint for an applied Checkpoint entry, if one can start now.
    pub(super) fn checkpoint(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        let keep = self.kept_checkpoints(now);
        if self.checkpoints.start(self.state().applied(), keep.clone(), now.mono) {
            self.write_checkpoint(keep, out);
        }
    }

    /// Starts a checkpoint of the applied state that no entry has asked for. The schedule must be idle.
    pub(super) fn local_checkpoint(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        let keep = self.kept_checkpoints(now);
        self.checkpoints.start_local(self.state().applied(), keep.clone());
        self.write_checkpoint(keep, out);
    }

    /// Replaces the checkpoints that are corrupted or missing.
    pub(super) fn repair_checkpoints(&mut self, now: TurnTime, out: &mut Vec<Output>) {
        let purged = self.consensus.log().purged().index;
        self.checkpoint_repair.tick(&self.reader, &mut self.checkpoints, purged, now);
        if let Some(needed) = self.checkpoint_repair.needed() {
            self.cover_by_checkpoint(needed, now, out);
        }
    }

    /// Starts a checkpoint for a repair of this replica or of a peer, unless one covers this entry.
    pub(super) fn cover_by_checkpoint(
        &mut self,
        needed: LogIndex,
        now: TurnTime,
        out: &mut Vec<Output>,
    ) {
        let applied = self.state().applied();
        if self.checkpoint_repair.must_write(needed, applied, &self.checkpoints, now.mono) {
            self.local_checkpoint(now, out);
        }
    }

    /// The older checkpoints that a purge or a new replica may need.
    fn kept_checkpoints(&self, now: TurnTime) -> Vec<LogIndex> {
        let purged = self.consensus.log().purged().index;
        let steps = self.checkpoints.purge_steps(purged, self.wanted_purge(now));
        self.state().retention().checkpoints().chain([purged]).chain(steps).collect()
    }

    fn write_checkpoint(&mut self, keep: Vec<LogIndex>, out: &mut Vec<Output>) {
        let EntryId { index, term } = self.applier.applied();
        let last_write = self.applier.last_write();
        let task = DiskTask::WriteCheckpoint {
            index,
            term,
            consensus: self.consensus.encode(index, last_write),
            state: self.applier.state().for_checkpoint(),
            local: self.consensus.log_mut().local_part(),
            keep,
        };
        self.flushes.start_checkpoint(last_write, task, self.consensus.store(), out);
    }

    /// Tells the archive which events it need not keep, once a restart would find the state of now. That write may use
    /// the last bytes of the log, because it frees space.
    pub(super) fn trim_archive(&mut self, out: &mut Vec<Output>) {
        let job = self.consensus.force_hard_state(out);
        self.archive.trim_after(job, topic_starts(self.state()));
    }

    /// Takes the next step towards the purge that is wanted.
    pub(super) fn purge(&mut self, now: TurnTime, out: &mut Vec<Output>) {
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
        let horizons = || self.applier.state().retention().compaction_horizons();
        out.extend(self.archive.compact(horizons, now.mono).map(Output::Run));
    }
}
