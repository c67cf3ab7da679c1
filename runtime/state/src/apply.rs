//! Applies committed entries section by section, each completely or not at all.

mod command;

mod outcomes;

mod purge;

mod records;

use bytes::Bytes;
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::TopicId;
use tidings_types::layout::Malformed;
use tidings_types::layout::entry::{EntryData, SectionKind};
use tidings_types::offset::{LogIndex, Offset};

use crate::state::StateMachine;

impl StateMachine {
    /// Applies a committed entry and appends its effects. An entry without data, which a new leader
    /// proposes at the start of its term, only changes [`StateMachine::applied`].
    ///
    /// A malformed section is skipped and reported, either in the reply to its batch or as
    /// [`Effect::CommandApplied`] with its index. Only the header of a records section is checked:
    /// the leader has checked the events before, and every reader does so again.
    ///
    /// # Errors
    /// If the entry itself is malformed, which its crc rules out; nothing is changed.
    ///
    /// # Panics
    /// If the entry was applied before.
    pub fn apply(
        &mut self,
        index: LogIndex,
        data: &Bytes,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Malformed> {
        assert!(self.applied < index, "entries are applied once and in order");
        if data.is_empty() {
            self.applied = index;
            return Ok(());
        }
        let entry = EntryData::parse(data.clone())?;
        self.applied = index;
        self.ts_ms = self.ts_ms.max(entry.ts_ms);
        self.log_bytes += data.len() as u64;
        self.producers.expire(self.ts_ms);
        let n_before = effects.len();
        for (number, section) in (0_u16..).zip(entry.sections) {
            let body = section.body;
            let outcome = match section.kind {
                SectionKind::Records => records::apply(self, section.at, body, effects),
                SectionKind::Acks => outcomes::apply_acks(self, body, effects),
                SectionKind::Transaction => {
                    outcomes::apply_transaction(self, section.at, body, effects)
                }
                SectionKind::Command => {
                    let reply = command::apply(self, section.at, &body, effects);
                    effects.push(Effect::CommandApplied { section: number, reply });
                    Ok(())
                }
            };
            if let Err(refused) = outcome {
                let reply = Err::<_, Refused>(refused);
                effects.push(Effect::CommandApplied { section: number, reply });
            }
        }
        // After all sections: a purge deletes the entry with the events of all its sections.
        if effects.iter().skip(n_before).any(|effect| *effect == Effect::Checkpoint) {
            let ends = self.topics.iter().map(|(topic, found)| (topic, found.end));
            let scheduled = (self.schedule.end() != Offset::ZERO)
                .then_some((TopicId::SCHEDULED, self.schedule.end()));
            let ends = scheduled.into_iter().chain(ends).collect();
            self.purge_points.add(index, ends, (self.ts_ms, self.log_bytes));
        }
        Ok(())
    }
}
