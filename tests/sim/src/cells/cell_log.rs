//! The durable data of one cell: its state machine, its rows and its events. A clone is a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use tidings_log::Block;
use tidings_state_machine::StateMachine;
use tidings_store::Page;
use tidings_types::answer::{Answer, AnswerRow, AnswerSource, IdHash};
use tidings_types::effect::{Accepted, Effect};
use tidings_types::erasure::Erasure;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::Event;
use tidings_types::name::TopicName;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::store::{KeyRange, StoreWrite, Table};

#[derive(Clone, Default)]
pub(super) struct CellLog {
    pub(super) state: StateMachine,
    /// The requests whose callers wait for an answer.
    pub(super) callers: BTreeMap<TopicOffset, Event>,
    tables: BTreeMap<Table, BTreeMap<Bytes, Bytes>>,
    blocks: BTreeMap<TopicId, Vec<Block>>,
}

impl CellLog {
    /// Stores what an effect of an entry with this wall time has added or removed.
    pub(super) fn store(&mut self, effect: &Effect, stored_ms: u64) {
        match effect {
            &Effect::Accepted(Accepted { offset_range, index, at, ref records, .. }) => {
                let block = Block { offset_range, index, at, stored_ms, records: records.clone() };
                self.blocks.entry(offset_range.topic).or_default().push(block);
            }
            Effect::Write(StoreWrite::Put { table, key, value }) => {
                self.tables.entry(*table).or_default().insert(key.clone(), value.clone());
            }
            Effect::Write(StoreWrite::Delete { table, key }) => {
                self.tables.entry(*table).or_default().remove(key);
            }
            Effect::Write(StoreWrite::DeleteRange { table, keys }) => {
                self.tables.entry(*table).or_default().retain(|key, _| !keys.contains(key));
            }
            Effect::Erased(erasure) => self.hide(erasure),
            _ => {}
        }
    }

    /// Replaces the erased events with gaps.
    pub(super) fn hide(&mut self, erasure: &Erasure) {
        for (&topic, blocks) in &mut self.blocks {
            for block in mem::take(blocks) {
                let index = block.index;
                blocks.extend(block.retain(|_, event| !erasure.hides(topic, index, event)));
            }
        }
    }

    pub(super) fn topic(&self, name: &str) -> TopicId {
        let name = TopicName::new(name).expect("it is a valid name");
        self.state.topic_id(&name).expect("each cell begins with all topics")
    }

    /// The blocks of a topic, from the one that has this offset.
    pub(super) fn blocks_from(&self, topic: TopicId, from: Offset) -> &[Block] {
        let blocks = self.blocks.get(&topic).map_or(&[][..], Vec::as_slice);
        blocks.split_at(blocks.partition_point(|block| block.end() <= from)).1
    }

    pub(super) fn events(&self) -> impl Iterator<Item = (TopicOffset, Event)> {
        self.blocks.values().flatten().flat_map(|block| {
            let topic = block.offset_range.topic;
            block.events().map(move |(offset, event)| (TopicOffset { topic, offset }, event))
        })
    }

    pub(super) fn event_ids(&self) -> BTreeSet<String> {
        self.events().map(|(_, event)| event.id().to_owned()).collect()
    }

    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.tables.get(&table)?.get(key).cloned()
    }

    /// The value of a key; no bytes if it has none.
    pub(super) fn row(&self, table: Table, key: &[u8]) -> Bytes {
        self.get(table, key).unwrap_or_default()
    }

    /// The answer that a waiting caller gets; `None` while its request is open.
    pub(super) fn answer(
        &self,
        group: GroupId,
        position: TopicOffset,
        id: IdHash,
    ) -> Option<Answer> {
        Some(match self.state.requests().answer(group, position, id, None)? {
            AnswerSource::Known(answer) => answer,
            AnswerSource::Row(row) => {
                AnswerRow::decode(self.get(row.table(), &row.key()).as_deref())
            }
        })
    }

    pub(super) fn rows(&self, table: Table) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.tables.get(&table).into_iter().flatten()
    }

    /// The same as [`Store::scan`](tidings_store::Store::scan).
    pub(super) fn scan(
        &self,
        table: Table,
        keys: &KeyRange,
        n_rows_max: usize,
        bytes_max: usize,
    ) -> Page {
        let mut page = Page::default();
        let mut n_bytes = 0;
        for (key, value) in self.rows(table).filter(|(key, _)| keys.contains(key)) {
            if page.rows.len() == n_rows_max || n_bytes > bytes_max {
                page.has_more = true;
                break;
            }
            n_bytes += key.len() + value.len();
            page.rows.push((key.clone(), value.clone()));
        }
        page
    }
}
