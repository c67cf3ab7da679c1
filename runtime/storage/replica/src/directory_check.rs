//! The check of a stopped node's directory that needs its state: whether it has all rows and all retained events.

use bytes::Bytes;
use tidings_log::{HardState, ReadOnlyLog};
use tidings_store::Store;

use crate::apply::topic_starts;
use crate::interface::Corruption;
use crate::membership::is_lone_voter;
use crate::open::{OpenError, RecoveredLog, open};

/// Replays the whole log in memory, and reads all rows of the store. No file is changed.
///
/// # Errors
/// If a start would refuse the directory, a file is missing, or the store is corrupted.
pub fn check_directory(stopped: ReadOnlyLog) -> Result<(), OpenError> {
    let ReadOnlyLog { identity, log, checkpoint, hard_state, replay, .. } = stopped;
    let reader = log.reader();
    let purged = log.purged();
    let is_snapshot = checkpoint.as_ref().is_some_and(|it| it.local.is_empty());
    let hard_state = HardState { commit: log.last_index(), ..hard_state };
    let store = Store::open_read_only(reader.clone())?;
    let recovered = RecoveredLog { log, checkpoint, hard_state, purged, replay };
    let (storage, applier) = open(identity.node, recovered, &store)?;
    store.scrub(Bytes::new(), usize::MAX)?;
    reader.check_inventory().map_err(OpenError::Incomplete)?;
    let state = applier.state();
    let index = store.newest().index;
    let is_store_ahead = state.applied() < index;
    // The rows and the events that a follower fetches with a snapshot may belong to entries that it still lacks.
    // It has these rows before it has the snapshot, and may write its own checkpoint before it has these entries.
    if (is_snapshot || is_store_ahead) && !is_lone_voter(&storage.conf, identity.node) {
        return Ok(());
    }
    if is_store_ahead {
        return Err(Corruption::StoreAhead { index }.into());
    }
    reader.archive().trim(topic_starts(state));
    let checked =
        state.retention().retained().try_for_each(|(topic, it)| reader.verify_retained(topic, it));
    checked.map_err(OpenError::Incomplete)
}
