//! Reads that never wait for the disk, and so need no other thread.

use bytes::Bytes;
use tidings_types::store::Table;

use crate::key;
use crate::store::Store;

impl Store {
    /// The same store, whose reads fail with [`WouldBlock`](crate::StoreError::WouldBlock) instead of using the
    /// file. A lookup succeeds if its rows were written since the last flush, and a scan only if nothing was ever
    /// flushed.
    #[must_use]
    pub fn memory_only(&self) -> Self {
        let mut store = self.clone();
        store.is_memory_only = true;
        store
    }

    /// The values that [`Store::get`] would return now. `None` if that call would need the file, or would fail.
    ///
    /// The applier waits meanwhile, so there should be few keys.
    pub fn get_in_memory(&self, table: Table, keys: &[Bytes]) -> Option<Vec<Option<Bytes>>> {
        Some(self.get_buffered(&key::all_full(table, keys)).ok()?.value)
    }
}
