//! The reads that need no other thread, because they are short and the store has their rows in memory.

use bytes::Bytes;
use tidings_store::Store;
use tidings_types::store::Table;

use super::{Done, StoreQuery, StoreRead, StoreResult, Task, TaskResult};

/// The most rows and entries that the driver looks up on its own thread. For more, another thread is worth its wake-up.
const KEYS_MAX: usize = 64;

impl Task {
    /// The result that [`Task::run`] would have, if the task is short and does not need the disk.
    pub fn run_in_memory(&self, store: &Store) -> Option<TaskResult> {
        let &Self::ReadStore(StoreRead { group, id, ref query }) = self else { return None };
        let StoreQuery::Rows { keys, entries } = query else { return None };
        if keys.len() + entries.len() > KEYS_MAX {
            return None;
        }
        let rows = store.get_in_memory(Table::State(group), keys)?;
        let values = store.get_in_memory(Table::Entries(group), entries)?;
        let rows = keys.iter().cloned().zip(rows.into_iter().map(Option::unwrap_or_default));
        let size = |value: Option<Bytes>| {
            u32::try_from(value.map_or(0, |value| value.len())).expect("an entry is small")
        };
        let entry_sizes = values.into_iter().map(size).collect();
        let result = StoreResult { group, id, rows: Ok(rows.collect()), entry_sizes };
        Some(TaskResult(Done::StoreRead(result)))
    }
}
