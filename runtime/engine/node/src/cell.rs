//! What a node keeps for the [link](tidings_cells) of its cell.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tidings_cells::link::Link;
use tidings_state_machine::StateMachine;
use tidings_types::effect::Effect;
use tokio::sync::watch;

/// Answers the calls of other cells. See [`Host::answer`](tidings_cells::host::Host::answer).
pub type CallHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

#[derive(Default)]
pub(crate) struct CellParts {
    pub(crate) changes: watch::Sender<()>,
    /// The link, while this node runs it.
    pub(crate) link: watch::Sender<Weak<Link>>,
    pub(crate) call_handler: OnceLock<CallHandler>,
}

impl CellParts {
    /// Wakes the link if these effects give it work. `state` includes the effects.
    pub(crate) fn apply_effects(&self, effects: &[Effect], state: &StateMachine) {
        let concerns_link = |effect: &Effect| match effect {
            Effect::Accepted(accepted) => state.is_shared(accepted.offset_range.topic),
            Effect::CellChanged | Effect::Erased(_) => true,
            _ => false,
        };
        if state.ownership().is_some() && effects.iter().any(concerns_link) {
            self.changes.send_replace(());
        }
    }
}
