//! The way from a lost cluster to a new one: the last state of a surviving log, and the first checkpoint of a new log.

use std::collections::BTreeSet;

use tidings_log::{Checkpoint, HardState};
use tidings_state_machine::StateMachine;
use tidings_store::{Store, StoreError};
use tidings_types::id::{ClusterId, NodeId};
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::history::History;
use crate::membership;
use crate::open::{OpenError, RecoveredLog, open};
use crate::storage::ConsensusState;

/// Applies all entries of a log, committed or not: a follower learns late that an entry was committed. Afterwards
/// the readers of the log find all events of the state, and the store has its rows. No file is changed.
///
/// # Errors
/// If the entries cannot be read or are inconsistent, or if the store has rows of later entries.
pub fn apply_whole_log(
    node: NodeId,
    recovered: RecoveredLog,
) -> Result<(StateMachine, Store), OpenError> {
    let hard_state = HardState { commit: recovered.log.last_index(), ..recovered.hard_state };
    let store = Store::open_read_only(recovered.log.reader())?;
    let (storage, applier) = open(node, RecoveredLog { hard_state, ..recovered }, &store)?;
    applier.filter_reads(&storage.log, LogIndex::ZERO);
    let applied = applier.state().applied();
    let newest = store.newest().index;
    if applied < newest {
        return Err(StoreError::CatchingUp { applied, newest }.into());
    }
    Ok((applier.state().clone(), store))
}

/// The checkpoint from which a lone node continues with the result of [`StateMachine::for_new_cluster`]. The store
/// must have the rows of that state.
pub fn first_checkpoint(
    state: &StateMachine,
    store: &Store,
    cluster: ClusterId,
    node: NodeId,
) -> Checkpoint {
    let index = state.applied();
    let term = Term::new(1);
    let conf = membership::of_voters(&[node]);
    let history = History::starting_at(EntryId { index, term }, cluster);
    let consensus =
        ConsensusState::encode(&conf, &BTreeSet::new(), &history, index, store.flushed());
    Checkpoint { index, term, consensus, state: state.encode(), local: Vec::new() }
}
