//! The dead letters of the test driver, as a store has them, and an operator who reads them.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_state_machine::EventState;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::{Command, ReplayEmits};
use tidings_types::layout::dead_letter::{DeadLetterCount, DeadLetterRow, DeadLetterTotals};
use tidings_types::offset::Offset;
use tidings_types::store::{StoreWrite, Table};

use crate::dispatcher::driver_test::World;

/// The rows of all groups, by group and key.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterRows(BTreeMap<(GroupId, Bytes), DeadLetterRow>);

impl DeadLetterRows {
    pub(crate) fn write(&mut self, write: &StoreWrite) {
        match write {
            StoreWrite::Put { table: Table::DeadLetters(group), key, value } => {
                self.0.insert((*group, key.clone()), DeadLetterRow::parse(value).unwrap());
            }
            StoreWrite::Delete { table: Table::DeadLetters(group), key } => {
                self.0.remove(&(*group, key.clone())).unwrap();
            }
            StoreWrite::DeleteRange { table: Table::DeadLetters(group), keys } => {
                self.0.retain(|(of, key), _| of != group || !keys.contains(key));
            }
            _ => {}
        }
    }
}

impl World {
    pub(crate) fn dead_letters(&self, group: GroupId) -> impl Iterator<Item = &DeadLetterRow> {
        self.dead_letter_rows.0.iter().filter(move |((of, _), _)| *of == group).map(|(_, row)| row)
    }

    pub(crate) fn is_dead(&self, group: GroupId, topic: TopicId, offset: Offset) -> bool {
        self.dead_letters(group).any(|row| (row.topic, row.offset) == (topic, offset))
    }

    /// Whether the event is settled and no dead letter.
    pub(crate) fn is_acked(&self, group: GroupId, topic: TopicId, offset: Offset) -> bool {
        self.state.subscriptions().event_state(group, topic, offset) == EventState::Settled
            && !self.is_dead(group, topic, offset)
    }

    /// Redrives the first dead letters of a group.
    pub(crate) fn redrive(&mut self, group: GroupId, n_max: usize) {
        self.apply_late();
        let dead_letters = self.dead_letters(group).take(n_max).cloned().collect();
        self.command(Command::Redrive { group, read_at: self.state.applied(), dead_letters });
    }

    pub(crate) fn seek(&mut self, group: GroupId, topic: TopicId, to: Offset) {
        self.apply_late();
        let rows = self.dead_letters(group).filter(|row| row.topic == topic && to <= row.offset);
        let totals = rows.map(|row| DeadLetterTotals::one(row.n_bytes())).sum();
        let dead_letters = DeadLetterCount { read_at: self.state.applied(), totals };
        self.command(Command::Seek {
            group,
            topic,
            to,
            dead_letters,
            keeps_state: false,
            emits: ReplayEmits::Again,
        });
    }
}
