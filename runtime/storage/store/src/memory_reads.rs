//! Reads that never wait for the disk, and so need no other thread.

use bytes::Bytes;
use tidings_types::store::Table;

use crate::key::{self, MapKey};
use crate::store::Store;

impl Store {
    /// The values that [`Store::get`] would return now. `None` if that call would need the file, or would fail.
    ///
    /// The applier waits meanwhile, so there should be few keys.
    pub fn get_in_memory(&self, table: Table, keys: &[Bytes]) -> Option<Vec<Option<Bytes>>> {
        let layers = self.layers();
        if layers.applied < layers.newest().index || layers.is_file_lost() {
            return None;
        }
        let value_of = |key: &Bytes| {
            let key = MapKey::new(key::full(table, key));
            let in_frozen = || layers.frozen.as_ref()?.batch.get(&key);
            let buffered = layers.buffer.batch.get(&key).or_else(in_frozen);
            buffered.or_else(|| layers.file.is_none().then_some(None))
        };
        keys.iter().map(value_of).collect()
    }
}
