//! Applies committed entries section by section, each completely or not at all.
//!
//! This module only routes: each section, and each [`command`], goes to its feature in [`crate::state`].

mod command;
pub(crate) mod dry_run;
mod late_data;

use std::sync::Arc;

use bytes::Bytes;
use tidings_types::effect::{Effect, Refused};
use tidings_types::layout::Malformed;
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryData, SectionKind};
use tidings_types::offset::LogIndex;
use tidings_types::version::{ClusterVersion, UnknownVersion};

use crate::state::asks::spill;
use crate::state::erasures::erased_keys::ErasedKeys;
use crate::state::keyed_state::merged;
use crate::state::replays::marks::LIMIT_EVERY_ENTRIES;
use crate::state::topics::append;
use crate::state::{
    StateMachine, keyed_state, moves, passed_over, replays, requests, subscriptions,
};

/// Why a committed entry cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The entry cannot be parsed, although its checksum is valid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// From this entry on, only a newer program gets the same state as the other replicas.
    #[error(transparent)]
    Version(#[from] UnknownVersion),
}

impl StateMachine {
    /// Applies a committed entry and appends its effects. An entry without data, which a new leader
    /// proposes at the start of its term, only changes [`StateMachine::applied`].
    ///
    /// A malformed section is skipped and reported, either in the reply to its batch or as
    /// [`Effect::CommandApplied`] with its index. Usually only the header of a records section is
    /// checked: the leader has checked the events before, and every reader does so again.
    ///
    /// # Errors
    /// If the entry itself is malformed, or raises the version beyond this program; nothing is changed.
    ///
    /// # Panics
    /// If the entry was applied before.
    pub fn apply(
        &mut self,
        index: LogIndex,
        data: &Bytes,
        effects: &mut Vec<Effect>,
    ) -> Result<(), ApplyError> {
        assert!(index > self.applied, "entries are applied once and in order");
        if data.is_empty() {
            self.applied = index;
            return Ok(());
        }
        let entry = EntryData::parse(data.clone())?;
        let commands = entry.sections.iter().filter(|it| it.kind == SectionKind::Command);
        if let Some(raised) = commands.filter_map(|it| Command::raised_version(&it.body)).max() {
            ClusterVersion::known(raised.max(self.version).get().into())?;
        }
        self.applied = index;
        self.ts_ms = self.ts_ms.max(entry.ts_ms);
        self.wall_ms = entry.stored_ms;
        self.log_bytes += data.len() as u64;
        self.producers.expire(self.ts_ms);
        self.recent_ids.expire(self.ts_ms);
        if let Some(ancestry) = &mut self.ancestry
            && ancestry.has_expired_keys(self.ts_ms)
        {
            Arc::make_mut(ancestry).erased_keys = ErasedKeys::default();
        }
        let n_before = effects.len();
        for (number, section) in (0_u16..).zip(entry.sections) {
            let body = section.body;
            let watched = late_data::is_watching(self).then(|| body.clone());
            let n_earlier = effects.len();
            let refusal = |outcome: Result<(), Refused>| outcome.err().map(Err);
            let reply = match section.kind {
                SectionKind::Records => {
                    refusal(append::apply_records(self, section.at, body, effects))
                }
                SectionKind::Acks => refusal(subscriptions::apply_acks(self, body, effects)),
                SectionKind::Transaction => {
                    refusal(subscriptions::apply_transaction(self, section.at, body, effects))
                }
                SectionKind::KeyTransactions => {
                    refusal(keyed_state::apply_key_transactions(self, section.at, body, effects))
                }
                SectionKind::MergedTransaction => {
                    refusal(merged::apply_merged_transaction(self, section.at, body, effects))
                }
                SectionKind::Command => {
                    Some(command::apply(self, section.at, &body, entry.stored_ms, effects))
                }
            };
            requests::follow_effects(self, n_earlier, effects);
            moves::journal(self, n_earlier, effects);
            passed_over::follow_effects(self, n_earlier, effects);
            if let Some(reply) = reply {
                effects.push(Effect::CommandApplied { section: number, reply });
            }
            if let Some(body) = watched {
                late_data::find(self, section.kind, body, effects.split_at(n_earlier).1);
            }
        }
        self.requests.answers.expire(self.ts_ms, &self.link.notes.pinned_batches, effects);
        spill::spill(self, effects);
        if index.get().is_multiple_of(LIMIT_EVERY_ENTRIES) {
            replays::limit_replay_marks(self);
            replays::limit_exceptions(self);
            passed_over::limit(self);
        }
        // After all sections: a purge deletes the entry with the events of all its sections.
        if effects.iter().skip(n_before).any(|effect| *effect == Effect::Checkpoint) {
            self.purge_points.add(self.retention().purge_point());
            self.check_invariants();
        }
        Ok(())
    }
}
