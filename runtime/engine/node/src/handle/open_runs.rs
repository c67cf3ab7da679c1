//! The open workflow runs that a lease brings with its events.

use bytes::Bytes;
use tidings_store::{Store, WithRow};
use tidings_types::id::GroupId;
use tidings_types::layout::entries::{MapEntry, Revision, store_key};
use tidings_types::layout::row::Row;
use tidings_types::name::GroupName;
use tidings_types::workflow::{OPEN_RUN_ENTRY, OPEN_RUN_MAP};

use crate::handle::NodeHandle;

impl NodeHandle {
    /// Reads each key's open run as JSON, until the runs exceed `bytes_max`. A run is `None` unless this node has
    /// exactly that revision of its key's entries.
    pub async fn read_open_runs(
        &self,
        group: &GroupName,
        keys: Vec<(Bytes, Revision)>,
        bytes_max: usize,
    ) -> Vec<Option<Bytes>> {
        let Some(group) = self.catalog().groups.id_of(group) else { return Vec::new() };
        let store = self.store();
        let read = move || {
            let mut runs = Vec::new();
            let mut n_bytes = 0;
            for (key, revision) in keys {
                let run = read_open_run(&store, group, &key, revision);
                n_bytes += run.as_ref().map_or(0, Bytes::len);
                runs.push(run);
                if n_bytes > bytes_max {
                    break;
                }
            }
            runs
        };
        self.parts.storage.run_blocking(read).await.unwrap_or_default()
    }
}

/// Errors are dropped, because the client then reads the run itself and sees them.
fn read_open_run(store: &Store, group: GroupId, key: &Bytes, revision: Revision) -> Option<Bytes> {
    let name = store_key(key, OPEN_RUN_MAP, OPEN_RUN_ENTRY.as_bytes());
    let WithRow { row, mut entries } = store.get_with_row(group, key, &[name]).ok()?.value;
    if Row::revision_in(row).ok()? != Some(revision) {
        return None;
    }
    let entry = MapEntry::parse(entries.pop()??).ok()?;
    // A lease doesn't say the run's version, so clients take it for 1. They read other versions themselves.
    if entry.version != 1 {
        return None;
    }
    Some(entry.json)
}
