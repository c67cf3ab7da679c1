//! Sends the rows of the asks that move: the open ones, and the complete ones whose events are open or dead letters.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;
use tidings_types::cell::moves::Catalog;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::ask_rows::rows_of;
use tidings_types::layout::complete_ask::KeysRow;
use tidings_types::layout::transfer::{BATCH_BYTES, MovedAsk, MovedItem, Rank, Record};
use tidings_types::store::{MoveTable, Table};

use crate::link::CellLink;
use crate::moves::common::{MoveError, Ranges};
use crate::moves::stream::Stream;

/// The asks that the records of a move name.
pub(super) struct NamedAsks {
    /// The stateful groups by their timer topics.
    pub(super) groups: BTreeMap<TopicId, GroupId>,
    asks: BTreeMap<GroupId, BTreeMap<u64, NamedAsk>>,
}

struct NamedAsk {
    key: Bytes,
    /// An open ask has a record of its own.
    is_open: bool,
}

impl NamedAsks {
    pub(super) fn new(catalog: &Catalog) -> Self {
        let mut groups = BTreeMap::new();
        for (&id, group) in &catalog.groups {
            let is_for_timers =
                |topic: &&TopicId| catalog.topics.get(*topic).is_some_and(|it| it.is_timer_topic());
            groups.extend(group.topics.iter().find(is_for_timers).map(|&topic| (topic, id)));
        }
        Self { groups, asks: BTreeMap::new() }
    }

    pub(super) fn note(&mut self, record: &Record) {
        match record {
            Record::Ask(ask) => {
                let named = NamedAsk { key: ask.key.clone(), is_open: true };
                self.asks.entry(ask.group).or_default().insert(ask.id, named);
            }
            Record::Event(moved) => {
                if let Some(&group) = self.groups.get(&moved.position.topic)
                    && let Some(ask) = moved.fate.ask_of(&moved.event)
                {
                    let key = Bytes::copy_from_slice(moved.event.key());
                    let named = NamedAsk { key, is_open: false };
                    self.asks.entry(group).or_default().entry(ask).or_insert(named);
                }
            }
            _ => {}
        }
    }

    /// Sends the rows of all asks, and a record for each complete one.
    pub(super) async fn send(
        self,
        link: &CellLink,
        stream: &mut Stream<'_>,
    ) -> Result<(), MoveError> {
        for (group, asks) in self.asks {
            let mut rows = Ranges::new(Table::Asks(group));
            let mut index = Ranges::new(Table::Asks(group));
            for (id, NamedAsk { key, is_open }) in asks {
                let stored_bytes = send_rows(link, stream, &mut rows, group, id, &key).await?;
                // A reset or an erasure can have removed the ask of a dead letter.
                if is_open || stored_bytes == 0 {
                    continue;
                }
                let ask = MovedAsk {
                    id,
                    group,
                    key,
                    event_id: String::new(),
                    kind: String::new(),
                    headers: Bytes::new(),
                    stored_bytes,
                    items: read_items(link, &mut index, id).await?,
                    deadline_ms: 0,
                    late: Some(0..0),
                };
                let key = Rank::Ask.key(&[&id.to_be_bytes()]);
                stream.write(Record::Ask(ask).put(MoveTable::Staged, key)).await?;
            }
        }
        Ok(())
    }
}

/// Sends the rows of one ask, and returns their size.
async fn send_rows(
    link: &CellLink,
    stream: &mut Stream<'_>,
    table: &mut Ranges,
    group: GroupId,
    ask: u64,
    asker: &Bytes,
) -> Result<u64, MoveError> {
    let keys = rows_of(ask);
    let mut rows: Vec<(Bytes, Bytes)> = Vec::new();
    let mut n_bytes = 0;
    let mut n_all_bytes = 0;
    loop {
        let row = table.next_in(link, &keys).await?;
        let size = row.as_ref().map_or(0, |(key, value)| key.len() + value.len());
        if let Some((first, _)) =
            rows.first().filter(|_| row.is_none() || n_bytes + size > BATCH_BYTES)
        {
            let key = Rank::AskRows.key(&[first]);
            let record = Record::AskRows { group, key: asker.clone(), rows: mem::take(&mut rows) };
            stream.write(record.put(MoveTable::Staged, key)).await?;
            n_bytes = 0;
        }
        let Some(row) = row else { return Ok(n_all_bytes) };
        rows.push(row);
        n_bytes += size;
        n_all_bytes += size as u64;
    }
}

/// The keys that a complete ask has asked.
async fn read_items(
    link: &CellLink,
    index: &mut Ranges,
    ask: u64,
) -> Result<Vec<MovedItem>, MoveError> {
    let mut items = Vec::new();
    while let Some((_, value)) = index.next_in(link, &KeysRow::all_of(ask)).await? {
        if let KeysRow::Asked(asked) = KeysRow::parse(&value).map_err(|_| MoveError::Malformed)? {
            items.extend(asked.keys.into_iter().map(|key| MovedItem { key, awaited: None }));
        }
    }
    Ok(items)
}
