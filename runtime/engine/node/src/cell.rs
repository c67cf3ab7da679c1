//! What a node keeps for the [link](tidings_cells) of its cell.

use std::sync::Weak;

use tidings_cells::link::CellLink;
use tidings_state_machine::StateMachine;
use tidings_types::effect::Effect;
use tokio::sync::{Semaphore, watch};

/// The waits of other cells that are held at a time. They take half of the calls that the link answers at a time.
const HELD_WAITS_MAX: usize = 128;
/// The calls that the watchers at one node make to other cells at a time. They leave most of the link to other calls.
const FOREIGN_WATCHES_MAX: usize = 32;

pub(crate) struct CellParts {
    pub(crate) changes: watch::Sender<()>,
    /// The link, while this node runs it.
    pub(crate) link: watch::Sender<Weak<CellLink>>,
    pub(crate) held_waits: Semaphore,
    pub(crate) foreign_watches: Semaphore,
    /// Each hold of keys has a receiver. The mirrors store no events while there is one.
    pub(crate) key_holds: watch::Sender<()>,
}

impl Default for CellParts {
    fn default() -> Self {
        Self {
            changes: watch::Sender::default(),
            link: watch::Sender::default(),
            held_waits: Semaphore::new(HELD_WAITS_MAX),
            foreign_watches: Semaphore::new(FOREIGN_WATCHES_MAX),
            key_holds: watch::Sender::default(),
        }
    }
}

impl CellParts {
    /// Wakes the link if these effects give it work. `state` includes the effects.
    pub(crate) fn apply_effects(&self, effects: &[Effect], state: &StateMachine) {
        let concerns_link = |effect: &Effect| match effect {
            Effect::Accepted(accepted) => state.cells().is_shared(accepted.offset_range.topic),
            Effect::CellChanged
            | Effect::Erased(_)
            | Effect::GroupChanged(_)
            | Effect::GroupRemoved { .. } => true,
            _ => false,
        };
        if state.cells().ownership().is_some() && effects.iter().any(concerns_link) {
            self.changes.send_replace(());
        }
    }
}
