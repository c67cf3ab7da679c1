//! Reads dead letters from the store in chunks, and runs the commands that depend on such a read.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use tidings_actors::error::{CallError, CommandError};
use tidings_node::error::ReadError;
use tidings_store::Store;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::dead_letter::{
    DeadLetterCount, DeadLetterKey, DeadLetterRow, DeadLetterTotals,
};
use tidings_types::name::TopicName;
use tidings_types::offset::{EventPosition, LogIndex, Offset, TopicOffset};
use tidings_types::store::{KeyRange, Table};

use crate::admin::unreadable;
use crate::dead_letters::handle::DeadLetters;
use crate::error::FindError;
use crate::topics::topic_of;

/// How often a command is built again, because other operators have changed dead letters of its group.
pub(crate) const CONFLICTS_MAX: usize = 20;
const CHUNK_ROWS_MAX: usize = 1_000;
/// The target size of a chunk. A chunk ends with the row that passes this size.
const CHUNK_BYTES: usize = 1 << 20;

/// The rows of a group that are read.
#[derive(Clone, Debug)]
pub(crate) enum Scope {
    Range(KeyRange),
    /// The oldest row at each position.
    Positions(Arc<BTreeSet<(TopicId, EventPosition)>>),
}

/// Consecutive rows of a scope, by key.
#[derive(Debug, Default)]
pub(crate) struct Chunk {
    /// The log entry at which the rows were read. The store had each row after this entry or a later entry.
    pub(crate) read_at: LogIndex,
    pub(crate) rows: Vec<DeadLetterRow>,
    /// The last key, if the scope may have further rows.
    pub(crate) next: Option<DeadLetterKey>,
}

impl DeadLetters<'_> {
    /// All rows of a group, or its rows of one topic.
    pub(crate) async fn scope_of(
        self,
        group: GroupId,
        topic: Option<TopicName>,
    ) -> Result<Scope, CallError> {
        let Some(name) = topic else { return Ok(Scope::Range(KeyRange::ALL)) };
        Ok(match self.node.read_state(move |state| topic_of(state, group, &name)).await? {
            Some(topic) => Scope::Range(DeadLetterKey::range_from(topic, Offset::ZERO)),
            None => Scope::Positions(Arc::default()),
        })
    }

    /// The first rows of a scope, or the rows after a key.
    pub(crate) async fn read_chunk(
        self,
        group: GroupId,
        scope: &Scope,
        after: Option<DeadLetterKey>,
    ) -> Result<Chunk, ReadError> {
        let scope = scope.clone();
        self.reader
            .read_store(move |store| match scope {
                Scope::Range(mut keys) => {
                    keys.start =
                        keys.start.max(after.map(DeadLetterKey::successor).unwrap_or_default());
                    read_range(store, group, &keys, CHUNK_ROWS_MAX)
                }
                Scope::Positions(positions) => read_positions(store, group, &positions, after),
            })
            .await
    }

    /// The dead letter of one event of the log.
    pub(crate) async fn read_row(
        self,
        group: GroupId,
        key: DeadLetterKey,
    ) -> Result<Option<DeadLetterRow>, ReadError> {
        let keys = KeyRange { start: key.encode(), end: Some(key.successor()) };
        Ok(self.read_chunk(group, &Scope::Range(keys), None).await?.rows.pop())
    }

    /// Counts the dead letters of a topic from an offset on.
    pub(crate) async fn count_from(
        self,
        group: GroupId,
        from: TopicOffset,
    ) -> Result<DeadLetterCount, ReadError> {
        let scope = Scope::Range(DeadLetterKey::range_from(from.topic, from.offset));
        let mut chunk = self.read_chunk(group, &scope, None).await?;
        let mut count = DeadLetterCount { read_at: chunk.read_at, ..DeadLetterCount::default() };
        loop {
            let totals = chunk.rows.iter().map(|row| DeadLetterTotals::one(row.n_bytes()));
            count.totals = count.totals.plus(totals.sum());
            if chunk.next.is_none() {
                return Ok(count);
            }
            chunk = self.read_chunk(group, &scope, chunk.next).await?;
        }
    }

    /// The first dead letter or redriven event from an offset on that is cancelled and has not finished compensating.
    pub(crate) async fn first_cancelling(
        self,
        group: GroupId,
        from: TopicOffset,
    ) -> Result<Option<TopicOffset>, FindError> {
        let scope = Scope::Range(DeadLetterKey::range_from(from.topic, from.offset));
        let mut after = None;
        loop {
            let chunk = self.read_chunk(group, &scope, after).await?;
            if let Some(row) = chunk.rows.iter().find(|row| row.is_cancelling) {
                return Ok(Some(TopicOffset::new(row.topic, row.offset)));
            }
            after = chunk.next;
            if after.is_none() {
                break;
            }
        }
        Ok(self
            .node
            .read_state(move |state| state.cancellations().first_redriven(group, from))
            .await?)
    }

    /// Runs a command that describes rows. `None`: they may have changed since they were read, so the
    /// command had no effect. The next read includes the change.
    pub(crate) async fn run_unless_changed(
        self,
        command: Command,
    ) -> Result<Option<CommandReply>, FindError> {
        match self.node.run(command).await {
            Err(CommandError::Refused(Refused::DeadLettersChanged)) => {
                self.node.catch_up().await?;
                Ok(None)
            }
            reply => Ok(Some(reply?)),
        }
    }
}

/// The error after [`CONFLICTS_MAX`] conflicts.
pub(crate) fn too_many_conflicts() -> FindError {
    CommandError::from(Refused::DeadLettersChanged).into()
}

fn read_range(
    store: &Store,
    group: GroupId,
    keys: &KeyRange,
    n_rows_max: usize,
) -> Result<Chunk, ReadError> {
    let read =
        store.scan(Table::DeadLetters(group), keys, n_rows_max, CHUNK_BYTES).map_err(unreadable)?;
    let rows = read.value.rows.iter().map(|(_, value)| DeadLetterRow::parse(value));
    let rows: Vec<_> = rows.collect::<Result<_, _>>().map_err(unreadable)?;
    let next = rows.last().filter(|_| read.value.has_more).map(DeadLetterRow::key);
    Ok(Chunk { read_at: read.applied, rows, next })
}

fn read_positions(
    store: &Store,
    group: GroupId,
    positions: &BTreeSet<(TopicId, EventPosition)>,
    after: Option<DeadLetterKey>,
) -> Result<Chunk, ReadError> {
    let start = after.map_or(Unbounded, |key| Excluded((key.topic, key.position)));
    let mut chunk = Chunk::default();
    let mut n_bytes = 0;
    for (idx, &(topic, position)) in positions.range((start, Unbounded)).enumerate() {
        if chunk.rows.len() >= CHUNK_ROWS_MAX || n_bytes >= CHUNK_BYTES as u64 {
            chunk.next = chunk.rows.last().map(DeadLetterRow::key);
            break;
        }
        let found = read_range(store, group, &DeadLetterKey::range_at(topic, position), 1)?;
        if idx == 0 {
            chunk.read_at = found.read_at;
        }
        n_bytes += found.rows.iter().map(DeadLetterRow::n_bytes).sum::<u64>();
        chunk.rows.extend(found.rows);
    }
    Ok(chunk)
}
