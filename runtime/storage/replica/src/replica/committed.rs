//! How committed entries and snapshots become the state of the replica, and their effects its outputs.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use tidings_types::effect::Effect;
use tidings_types::offset::{EntryId, LogIndex};
use tidings_types::seam::TurnTime;

use super::Replica;
use crate::apply::Applier;
use crate::history::entry_id;
use crate::interface::{Corruption, Output};
use crate::membership::MembershipChange;
use crate::proposal_queue::report_applied;
use crate::snapshot_receiver::SnapshotContents;

impl Replica {
    pub(super) fn apply(
        &mut self,
        committed: Vec<Entry>,
        now: TurnTime,
        out: &mut Vec<Output>,
    ) -> Result<(), Corruption> {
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
                let bad = Corruption::BadEntry { index: id.index };
                let change = MembershipChange::decode(entry.context).map_err(|_| bad)?;
                let is_valid = self.consensus.apply_change(id.index, &change);
                let log = self.consensus.log_mut();
                self.applier.apply(id, &Bytes::new(), log)?;
                self.change_applied(id, is_valid);
            }
        }
        if has_trimmed {
            self.trim_archive(out);
            self.checkpoints.check_retention_soon();
        }
        self.consensus.applied(last);
        self.clock.observe(self.applier.state().ts_ms(), now);
        self.check_erasures(self.state())
    }

    pub(super) fn emit(&mut self, out: &mut Vec<Output>) {
        let effects = self.applier.take_effects();
        if !effects.is_empty() {
            out.push(Output::Applied { ts_ms: self.applier.state().ts_ms(), effects });
        }
        out.append(&mut self.replies);
    }

    /// Replaces the log and the state by the log and the state of a snapshot.
    pub(super) fn restore(&mut self, last: EntryId, now: TurnTime, out: &mut Vec<Output>) {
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
        self.trim_archive(out);
        self.checkpoints.restored(last.index, now.mono);
        self.consensus.log_mut().checkpointed(last.index);
        let ts_ms = self.applier.state().ts_ms();
        self.clock.observe(ts_ms, now);
        out.push(Output::SnapshotInstalled);
    }
}
