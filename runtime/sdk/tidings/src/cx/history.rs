//! Appends to the history of the handled key.

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_types::layout::entries::MapEntry;

use super::StateCx;
use crate::active_steps::forbid_in_step;
use crate::history::History;
use crate::stored::{Encoded, UnknownFields};

impl StateCx {
    /// Appends a change to this key's [history](History), if this handler call succeeds. It is committed together with
    /// the state, and then reaches the key's watchers.
    ///
    /// The handled event [pauses its key](crate::handler::HandlerExt::on_max_attempts) in these cases:
    /// - The change exceeds 128 KiB as JSON, or its type decodes that JSON as another value or not at all.
    /// - The changes, the state and all else that the call stores exceed 1 MiB in total.
    /// - The call belongs to a workflow.
    pub fn append<C: Serialize + DeserializeOwned + Send + 'static>(
        &mut self,
        history: History<C>,
        change: &C,
    ) {
        forbid_in_step("the history");
        match Encoded::of(change, UnknownFields::default(), &"a change") {
            Ok(Encoded { json, .. }) => {
                self.edits.changes.values.push(MapEntry { version: history.format.version, json });
                self.edits.changes.keep = history.keep;
            }
            Err(reason) => self.emitted.refuse(reason),
        }
    }
}
