//! Finds the rows that differ between the formats, and converts them.
//!
//! A backup's rows are a sequence of writes, in which a later file can replace or delete a row. Only the last version
//! counts. There can be gigabytes of dead letters, so the rows of interest are replayed into a temporary database.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use redb::backends::FileBackend;
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use serde::Deserialize;
use tidings_store::{TableKey, WriteBatch};
use tidings_types::codec;
use tidings_types::derived_id::event_tag;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::Malformed;
use tidings_types::layout::dead_letter::{DeadLetterRow, DeadReason};
use tidings_types::layout::journal::{EndedJournal, RowKind};
use tidings_types::layout::records::{Records, only_event};
use tidings_types::layout::row::Row;
use tidings_types::layout::scheduled::ScheduledRef;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::stack_trace::StackTrace;
use tidings_types::store::Table;
use tidings_types::workflow::is_reserved;

use crate::error::{MigrateError, OutboxCancellation};
use crate::tdgs::events::{cancellations_of, convert_encoded, converted_section};
use crate::tdgs::journals;
use crate::tdgs::layout::{Group, OldStep, State};
use crate::tdgs::new_rows::NewRows;

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const CACHE_BYTES: usize = 16 << 20;

/// The rows that need a conversion or a rejection, by their keys in the store.
pub(super) struct RowScan {
    database: Database,
}

#[derive(Deserialize)]
struct OldDeadLetter {
    topic: TopicId,
    offset: Offset,
    reason: DeadReason,
    message: String,
    attempts: u32,
    dead_at_ms: u64,
    added_at: LogIndex,
    records: Bytes,
    original: Option<Bytes>,
    steps: Vec<OldStep>,
    steps_discarded_ms: u64,
    trace: Option<StackTrace>,
}

impl RowScan {
    /// Creates its database in the directory `scratch`.
    pub(super) fn new(scratch: &Path) -> Result<Self, MigrateError> {
        let file = tempfile::tempfile_in(scratch).map_err(MigrateError::Scratch)?;
        let backend = FileBackend::new(file).map_err(failed)?;
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(backend)
            .map_err(failed)?;
        let mut scan = Self { database };
        // A table exists only after its first write.
        scan.apply(&WriteBatch::default())?;
        Ok(scan)
    }

    /// Replays the backup's next file of rows.
    pub(super) fn apply(&mut self, batch: &WriteBatch) -> Result<(), MigrateError> {
        let mut transaction = self.database.begin_write().map_err(failed)?;
        transaction.set_durability(Durability::None).map_err(failed)?;
        let mut table = transaction.open_table(ROWS).map_err(failed)?;
        for keys in batch.deleted_ranges() {
            table
                .retain_in(keys.start.as_ref()..keys.end.as_ref(), |_, _| false)
                .map_err(failed)?;
        }
        for (key, value) in batch.rows() {
            match value {
                Some(value) if differs(key, value)? => table.insert(key.as_ref(), value.as_ref()),
                _ => table.remove(key.as_ref()),
            }
            .map_err(failed)?;
        }
        drop(table);
        transaction.commit().map_err(failed)
    }

    /// Writes the converted rows, and updates their totals in the state. Returns the cancellations that scheduled
    /// events lose.
    pub(super) fn convert(
        self,
        state: &mut State,
        rows: &mut NewRows<'_>,
    ) -> Result<Vec<OutboxCancellation>, MigrateError> {
        let mut cancellations = Vec::new();
        let mut dead_letter_bytes = BTreeMap::<(GroupId, TopicId), u64>::new();
        let transaction = self.database.begin_read().map_err(failed)?;
        for entry in transaction.open_table(ROWS).map_err(failed)?.iter().map_err(failed)? {
            let (key, value) = entry.map_err(failed)?;
            let TableKey { table, key } = table_key(&Bytes::copy_from_slice(key.value()))?;
            let value = Bytes::copy_from_slice(value.value());
            match table {
                Table::DeadLetters(id) => {
                    let Some(group) = state.groups.get_mut(&id) else { continue };
                    let row = convert_dead_letter(&value, id, group, rows)?;
                    *dead_letter_bytes.entry((id, row.topic)).or_default() += row.n_bytes();
                    rows.put(table, key, row.encode())?;
                }
                Table::Scheduled(topic) => {
                    cancellations.extend(convert_scheduled(topic, &key, value, state, rows)?);
                }
                Table::State(group) => {
                    return Err(MigrateError::ReservedName {
                        service: state.group_name(group),
                        key: String::from_utf8_lossy(&key).into_owned(),
                        name: reserved_name(&value)?.unwrap_or_default(),
                    });
                }
                _ => unreachable!("the rows of other tables never differ"),
            }
        }

        for (&id, group) in &mut state.groups {
            for (&topic, stored) in &mut group.dead_letters.stored {
                stored.totals.n_bytes = dead_letter_bytes.get(&(id, topic)).copied().unwrap_or(0);
            }
        }
        Ok(cancellations)
    }
}

/// Whether TDG8 would misread this row.
fn differs(key: &Bytes, value: &Bytes) -> Result<bool, Malformed> {
    Ok(match table_key(key)?.table {
        Table::DeadLetters(_) => true,
        Table::Scheduled(_) => converted_section(&Records::parse(value.clone())?)?.is_some(),
        Table::State(_) => reserved_name(value)?.is_some(),
        _ => false,
    })
}

/// The name of a timer or map in a key's row that TDG8 would take for part of a workflow.
fn reserved_name(row: &Bytes) -> Result<Option<String>, Malformed> {
    let timers = Row::timers_in(row.clone())?.into_iter().map(|timer| timer.name);
    let maps = Row::maps_in(row.clone())?.into_iter().map(|map| map.name);
    Ok(timers.chain(maps).find(|name| is_reserved(name)))
}

fn convert_dead_letter(
    value: &[u8],
    id: GroupId,
    group: &mut Group,
    rows: &mut NewRows<'_>,
) -> Result<DeadLetterRow, MigrateError> {
    let malformed = Malformed { what: "dead letter", why: "does not decode" };
    let old: OldDeadLetter = codec::decode(value).map_err(|_| malformed)?;
    let mut row = DeadLetterRow {
        topic: old.topic,
        offset: old.offset,
        reason: old.reason,
        message: old.message,
        attempts: old.attempts,
        dead_at_ms: old.dead_at_ms,
        added_at: old.added_at,
        records: convert_encoded(&old.records)?,
        original: old.original.as_ref().map(convert_encoded).transpose()?,
        journal: None,
        steps_discarded_ms: old.steps_discarded_ms,
        is_cancelling: false,
        trace: old.trace,
    };
    if old.steps.is_empty() {
        return Ok(row);
    }

    let tag = event_tag(&only_event(row.records.clone()).ok_or(malformed)?);
    let event = TopicOffset::new(row.topic, row.offset);
    let journal = journals::convert(id, event, tag, old.steps, rows)?;
    if journal.has_result_rows() {
        let ended = EndedJournal {
            journal: journal.clone(),
            ended_ms: row.dead_at_ms,
            position: row.key().position,
            offset: row.offset,
        };
        journals::end(id, row.topic, RowKind::DeadLetter, &ended, &mut group.ended_journals, rows)?;
    }
    row.journal = Some(Box::new(journal));
    Ok(row)
}

/// Rewrites both rows of a scheduled event, and returns the cancellations that it loses.
fn convert_scheduled(
    topic: TopicId,
    key: &[u8],
    value: Bytes,
    state: &mut State,
    rows: &mut NewRows<'_>,
) -> Result<Vec<OutboxCancellation>, MigrateError> {
    let (new_ref, new_event) = ScheduledRef::parse_row(topic, key, convert_encoded(&value)?)?;
    let (old_ref, old_event) = ScheduledRef::parse_row(topic, key, value)?;
    for write in new_ref.puts(&new_event) {
        rows.write(&write)?;
    }
    if let Some(totals) = state.schedule.topics.get_mut(&topic) {
        totals.n_bytes = (totals.n_bytes + new_ref.n_bytes()).saturating_sub(old_ref.n_bytes());
    }
    Ok(cancellations_of(&old_event, topic, state))
}

fn table_key(key: &Bytes) -> Result<TableKey, Malformed> {
    TableKey::parse(key).ok_or(Malformed { what: "row", why: "belongs to no table" })
}

fn failed(error: impl Into<redb::Error>) -> MigrateError {
    MigrateError::Scratch(io::Error::other(error.into()))
}
