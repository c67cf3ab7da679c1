//! Changes which partitions this cell owns, and tells the affected groups.

use std::sync::Arc;

use tidings_types::ownership::Ownership;

use crate::state::StateMachine;

/// The table of partitions, for a change that [`crate::CellQueries::announce_ownership`] must follow.
///
/// # Panics
/// Unless the cluster is a cell.
pub(crate) fn ownership_mut(state: &mut StateMachine) -> &mut Ownership {
    Arc::make_mut(state.topics.ownership.as_mut().expect("the cluster is a cell"))
}
