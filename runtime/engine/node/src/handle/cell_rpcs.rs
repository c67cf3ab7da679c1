//! The RPCs between the leaders of two cells, beside those that instances and admins define.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_actors::cluster::{
    CancelError, CancelRequest, Cancelled, KeyState, KeysQuery, ReadStateError, RunLookupError,
    RunQuery, WaitEnd, WatchQuery,
};
use tidings_actors::messages::rpc::rpc;
use tidings_api::RunResultInfo;
use tidings_state_machine::StateMachine;
use tidings_types::cell::{Channel, Serial};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::ownership::{CellFilter, Role};
use tidings_types::watch::Update;

use crate::handle::cell_pages::CellPage;
use crate::storage::reader::StoredEvent;

/// Waits until a group has settled an event. Returns `None` if the caller must call again.
#[derive(Serialize, Deserialize)]
pub(crate) struct AwaitSettled {
    pub(crate) group: GroupName,
    pub(crate) event: NamedEvent,
}
rpc!(AwaitSettled, "await_settled", Option<WaitEnd>, Binary);

/// Waits briefly for a workflow run to finish. Returns `None` if the run does not exist.
#[derive(Serialize, Deserialize)]
pub(crate) struct AwaitRun(pub(crate) RunQuery);
rpc!(AwaitRun, "await_run", Result<Option<FoundRun>, RunLookupError>);

#[derive(Serialize, Deserialize)]
pub(crate) struct FoundRun {
    /// The start event's topic.
    pub(crate) topic: String,
    pub(crate) result: RunResultInfo,
    /// See [`Run::caller`](tidings_types::workflow::Run::caller).
    #[serde(default)]
    pub(crate) caller: Option<String>,
}

/// Reads a watcher's next updates.
#[derive(Serialize, Deserialize)]
pub(crate) struct WatchAtOwner {
    pub(crate) query: WatchQuery,
    /// Whether the receiver may wait briefly if there are none.
    pub(crate) is_held: bool,
}
rpc!(WatchAtOwner, "watch_at_owner", Result<Vec<Update>, ReadStateError>, Binary);

/// Reads the receiver's part of a page of keys.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListKeys(pub(crate) KeysQuery);
rpc!(ListKeys, "list_keys", Result<CellPage<KeyState>, ReadStateError>, Binary);

/// Lists the cells that the receiver knows to be retired.
#[derive(Serialize, Deserialize)]
pub(crate) struct RetiredCells;
rpc!(RetiredCells, "retired_cells", BTreeSet<u16>);

/// Flushes the outboxes, and waits until the key's owner has their events. Returns whether both finished in time.
#[derive(Serialize, Deserialize)]
pub(crate) struct FlushForCell {
    pub(crate) key: Option<String>,
}
rpc!(FlushForCell, "flush_for_cell", bool);

/// Returns the receiver's cell number. Sent to a partition, it arrives after the caller's earlier events.
#[derive(Debug, Serialize, Deserialize)]
pub struct Barrier;
rpc!(Barrier, "barrier", u16);

/// A cancellation that one cell asks of another.
#[derive(Serialize, Deserialize)]
pub(crate) struct ForwardedCancel {
    pub(super) request: CancelRequest,
    /// The asking cell. The positions in the request count only there.
    pub(super) asker: u16,
    /// The topics that the caller may use.
    pub(super) topics: Vec<TopicName>,
    /// The event that the asking cell has found.
    pub(super) event: Option<NamedEvent>,
    /// The audit record of the request, as JSON.
    pub(super) audit: Option<String>,
}
rpc!(ForwardedCancel, "cancel_for_cell", Result<Cancelled, CancelError>, Binary);

/// An event that another cell handles, where it has another offset.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NamedEvent {
    pub(super) partition: u16,
    pub(super) topic: TopicName,
    pub(super) key: Bytes,
    pub(super) id: String,
    /// The asking cell, if that has to send the event.
    sender: Option<u16>,
    serial: Serial,
}

impl NamedEvent {
    /// Names an event, unless its position is the one at which the groups of this cell handle it.
    pub(super) fn unless_handled_here(state: &StateMachine, stored: &StoredEvent) -> Option<Self> {
        let StoredEvent { topic, offset, place, event, .. } = stored;
        let ownership = state.cells().ownership().filter(|_| state.cells().is_shared(*topic))?;
        let tenure = ownership.tenure_of(event);
        let filter = CellFilter { ownership: Arc::clone(ownership), is_for_read_model: false };
        if tenure.role == Role::Owned && filter.accepts(event, *place) {
            return None;
        }
        let is_sent = !event.is_from_broker() && !tenure.was_direct(*place);
        Some(Self {
            partition: ownership.partition_of(event),
            topic: state.topic_name(*topic)?.clone(),
            key: Bytes::copy_from_slice(event.key()),
            id: event.id().to_owned(),
            sender: is_sent.then_some(ownership.cell.number),
            serial: state.cells().link().restore_epochs.serial(*place, *offset),
        })
    }

    /// Whether the owner has got the event. An RPC overtakes an event whose pack the broker has lost.
    pub(super) fn has_arrived(&self, state: &StateMachine) -> bool {
        let marks = state.cells().link().cursor(Channel::Partition(self.partition)).marks;
        self.sender.is_none_or(|cell| marks.get(&cell).is_some_and(|mark| *mark >= self.serial))
    }
}
