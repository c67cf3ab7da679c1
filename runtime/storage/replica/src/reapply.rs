//! Applies committed entries a second time, so that the log can build a corrupted index file again.

use bytes::Bytes;
use raft::eraftpb::EntryType;
use tidings_log::{Checkpoint, LogEntry, Reapply};
use tidings_state_machine::StateMachine;
use tidings_types::effect::{Accepted, Effect};

use crate::wire;

/// An earlier state, whose effects reach neither the store nor any client.
pub(crate) struct EarlierState(StateMachine);

impl Reapply for EarlierState {
    fn start(checkpoint: Option<&Checkpoint>) -> Option<Self> {
        let decoded = checkpoint.map(|it| StateMachine::decode(&it.state)).transpose().ok()?;
        Some(Self(decoded.unwrap_or_else(StateMachine::new)))
    }

    fn apply(&mut self, entry: &LogEntry) -> Option<Vec<Accepted>> {
        let is_normal = wire::entry_type(entry.kind)? == EntryType::EntryNormal;
        let data = if is_normal { entry.data.clone() } else { Bytes::new() };
        let mut effects = Vec::new();
        self.0.apply(entry.index, &data, &mut effects).ok()?;
        let accepted = |effect| if let Effect::Accepted(it) = effect { Some(it) } else { None };
        Some(effects.into_iter().filter_map(accepted).collect())
    }
}
