//! Tables of the store, and the writes with which the state machine changes them.
//!
//! The store holds the replicated data that is too large for a checkpoint. The state machine only
//! writes to it and never reads it. Every write replaces or deletes whole rows, so applying a part of
//! the log a second time leads to the same rows.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{GroupId, TopicId};

/// A map from bytes to bytes, in the order of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Table {
    /// The state and the timers of each key of a stateful group.
    State(GroupId),
    /// The timers of a stateful group that have not fired, by their time.
    Timers(GroupId),
    /// The dead letters of a group.
    DeadLetters(GroupId),
    /// The scheduled events of a topic, by their time.
    Scheduled(TopicId),
    /// The scheduled events of a topic, by their id.
    ScheduledIds(TopicId),
    /// The [entries](crate::layout::entries) of each key of a stateful group.
    Entries(GroupId),
    /// The requests and the answers of the [asks](crate::ask) of a stateful group.
    Asks(GroupId),
    /// Data of partitions that are [moving](crate::layout::transfer) between cells.
    Move(MoveTable),
    /// The step results of a group, and the [journals](crate::layout::journal) of its settled events.
    Steps(GroupId),
    /// A group's recent [replies](crate::answer::AnswerRow) to callers.
    Replies(GroupId),
}

/// The tables of a move. They are empty at other times, and no erasure runs while they have rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MoveTable {
    /// The writes for the keys that move away, by their order.
    Journal,
    /// The [records](crate::layout::transfer::Record) that this cell has taken out of its state.
    Taken,
    /// The records that this cell has got, and has not applied yet.
    Staged,
}

impl Table {
    /// The bytes that stand before each key of this table in files. They are persisted.
    pub const fn prefix(self) -> [u8; 5] {
        let (kind, owner) = match self {
            Self::State(group) => (1, group.get()),
            Self::Timers(group) => (2, group.get()),
            Self::DeadLetters(group) => (3, group.get()),
            Self::Scheduled(topic) => (4, topic.get()),
            Self::ScheduledIds(topic) => (5, topic.get()),
            Self::Entries(group) => (6, group.get()),
            Self::Asks(group) => (7, group.get()),
            Self::Move(table) => (8, table as u32),
            Self::Steps(group) => (9, group.get()),
            Self::Replies(group) => (10, group.get()),
        };
        let [a, b, c, d] = owner.to_be_bytes();
        [kind, a, b, c, d]
    }
}

/// The keys from `start` up to, but not including, `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    pub start: Bytes,
    /// The first key after the range; `None` if the range goes up to the end of the table.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// The whole table.
    pub const ALL: Self = Self { start: Bytes::new(), end: None };

    /// The keys that start with these bytes.
    pub fn with_prefix(prefix: Bytes) -> Self {
        let mut end = prefix.to_vec();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        end.last_mut().into_iter().for_each(|last| *last += 1);
        Self { start: prefix, end: (!end.is_empty()).then(|| end.into()) }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && self.end.as_ref().is_none_or(|end| key < &end[..])
    }
}

/// The smallest key that is greater than this key.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// A change to a table. Its bytes may share the memory of a whole log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreWrite {
    Put { table: Table, key: Bytes, value: Bytes },
    Delete { table: Table, key: Bytes },
    DeleteRange { table: Table, keys: KeyRange },
}

impl StoreWrite {
    pub const fn table(&self) -> Table {
        match self {
            Self::Put { table, .. }
            | Self::Delete { table, .. }
            | Self::DeleteRange { table, .. } => *table,
        }
    }

    /// The first key that it changes.
    pub const fn first_key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => key,
            Self::DeleteRange { keys, .. } => &keys.start,
        }
    }
}
