//! The context in which a workflow reads and changes its key's state.

use std::any::{Any, TypeId, type_name};
use std::fmt;
use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use parking_lot::Mutex;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::row::Row;

use crate::cx::StateCx;
use crate::failure::{Failure, Handled};
use crate::state::{Stateful, format_of};
use crate::stored::{AnyFormat, Loaded, Storable, UnreadableState};

/// The context of a [`once`](crate::workflow::Workflow::once): a [`StateCx`] that also holds the key's state.
///
/// Its metadata describes the event that woke the run, which is often a timer or a signal.
pub struct OnceCx {
    pub(crate) cx: StateCx,
    /// The key's row, with the changes so far.
    pub(crate) row: Row,
    /// Fails the activation, even if the function ignores the error.
    pub(crate) unreadable: Option<UnreadableState>,
    service_type: TypeId,
    handles_timers: bool,
    /// The mutex is never locked. It lets steps share a workflow, although a state need not be `Sync`.
    state: Mutex<Option<OpenState>>,
}

struct OpenState {
    loaded: Loaded,
    version: u32,
}

impl OnceCx {
    pub(crate) fn new(cx: StateCx, row: Row, service_type: TypeId, handles_timers: bool) -> Self {
        Self { cx, row, unreadable: None, service_type, handles_timers, state: Mutex::default() }
    }

    /// The key's current state, as in `*cx.state::<Self>()? += 1`. `S` is the workflow's own service.
    ///
    /// # Errors
    /// If `S` is another service, or the state [cannot be read](Stateful::upgrade). The key then waits for a deploy.
    pub fn state<S: Stateful>(&mut self) -> Handled<&mut S::State> {
        if TypeId::of::<S>() != self.service_type {
            return Err(other_service(type_name::<S>()));
        }
        let state = self.open_state(&format_of::<S>(), || Box::new(S::State::default()))?;
        Ok(state.downcast_mut().expect("a service has one state type"))
    }

    fn open_state(
        &mut self,
        format: &dyn AnyFormat,
        default: fn() -> Box<dyn Storable>,
    ) -> Handled<&mut dyn Any> {
        let slot = self.state.get_mut();
        let loaded = match slot.take() {
            Some(open) => open.loaded,
            None if self.row.state.is_empty() => Loaded::from_default(default()),
            None => Loaded::decode(format, self.row.version, &self.row.state)
                .map_err(|error| Failure::unavailable(self.unreadable.insert(error).to_string()))?,
        };
        Ok(&mut *slot.insert(OpenState { loaded, version: format.version() }).loaded.value)
    }

    /// Moves the changes of one `once` into the row, where the next one finds them.
    pub(super) fn apply(&mut self) -> Handled {
        // No step may act on a result that hides such an error. The worker reports the details.
        if self.unreadable.is_some() || self.cx.entries.open().has_failed_read() {
            return Err(Failure::unavailable("the key's state or entries cannot be read"));
        }
        if !self.cx.edits.changes.values.is_empty() {
            return Err(Failure::unstorable(
                "a workflow cannot append to a history; emit an event whose handler does",
            ));
        }
        let state = self.state.get_mut().take();
        if self.cx.edits.deletes() {
            self.row.state = Bytes::new();
        } else if let Some(OpenState { loaded, version }) = state
            && let Some(encoded) = loaded.encode_change().map_err(Failure::unstorable)?
        {
            self.row.version = version;
            self.row.state = encoded.json;
        }
        // Map writes stay in their view until the ack.
        self.cx.edits.entries = EntryWrites::default();
        self.cx.apply_edits(&mut self.row, &[], self.handles_timers).map(drop)
    }
}

fn other_service(name: &str) -> Failure {
    Failure::unstorable(format!(
        "`once` cannot open the state of another service, {name}; write `cx.state::<Self>()`"
    ))
}

impl Deref for OnceCx {
    type Target = StateCx;

    fn deref(&self) -> &StateCx {
        &self.cx
    }
}

impl DerefMut for OnceCx {
    fn deref_mut(&mut self) -> &mut StateCx {
        &mut self.cx
    }
}

impl fmt::Debug for OnceCx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnceCx").field("cx", &self.cx).finish_non_exhaustive()
    }
}
