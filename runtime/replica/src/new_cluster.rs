//! The way from a lost cluster to a new one: the last state of a surviving log, and the first checkpoint of a new log.

use std::collections::BTreeSet;

use tidings_log::{Checkpoint, HardState};
use tidings_state::StateMachine;
use tidings_store::Store;
use tidings_types::id::{ClusterId, NodeId};
use tidings_types::offset::{LogIndex, Term};

use crate::history::History;
use crate::membership;
use crate::open::{OpenError, RecoveredLog, open};
use crate::storage::ConsensusState;

/// Applies all entries of a log, committed or not: a follower learns late that an entry was committed. Afterwards
/// the readers of the log find all events of the state.
///
/// # Errors
/// If the entries cannot be read or are inconsistent.
pub fn apply_whole_log(node: NodeId, recovered: RecoveredLog) -> Result<StateMachine, OpenError> {
    let hard_state = HardState { commit: recovered.log.last_index(), ..recovered.hard_state };
    let store = Store::open(recovered.log.reader())?;
    let (_, applier) = open(node, RecoveredLog { hard_state, ..recovered }, &store)?;
    Ok(applier.state().clone())
}

/// The checkpoint from which a lone node continues with the state of another cluster; see
/// [`StateMachine::for_new_cluster`].
pub fn first_checkpoint(state: StateMachine, cluster: ClusterId, node: NodeId) -> Checkpoint {
    let (index, term) = (state.applied(), Term::new(1));
    let members = (&membership::of_voters(&[node]), &BTreeSet::new());
    let history = History::starting_at((index, term), cluster);
    let consensus = ConsensusState::encode(members, (&history, index), LogIndex::ZERO);
    Checkpoint {
        index,
        term,
        consensus,
        state: state.for_new_cluster().encode(),
        local: Vec::new(),
    }
}
