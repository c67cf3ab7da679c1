//! The questions that cells ask each other.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_actors::cluster::{CancelRequest, CancelScheduled, StoreQuery};
use tidings_state_machine::StateMachine;
use tidings_types::cell::{Channel, Serial};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::ownership::{CellFilter, Role};

use crate::storage::reader::StoredEvent;

/// A question for the leader of a cell. Questions and answers are binary.
#[derive(Serialize, Deserialize)]
pub(crate) enum CellQuestion {
    Read(StoreQuery),
    /// The answer is the end of the wait for the event, or `None` if the caller has to ask again.
    Settled(GroupName, NamedEvent),
    Cancel(Box<ForwardedCancel>),
    CancelScheduled(CancelScheduled),
    /// A question for the admin. It and its answer are JSON.
    Admin(Bytes),
    /// The answer is the set of the cells that are retired.
    Retired,
    /// Asks the cell that runs the outboxes to publish their rows.
    FlushOutboxes {
        key: Option<String>,
    },
    /// The answer is `true`. Sent to a partition, it tells that the owner has the earlier events of the asking cell.
    Barrier,
}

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
        let ownership = state.ownership().filter(|_| state.is_shared(*topic))?;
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
            serial: state.link().eras.serial(*place, *offset),
        })
    }

    /// Whether the owner has got the event. A question overtakes an event whose pack the broker has lost.
    pub(super) fn has_arrived(&self, state: &StateMachine) -> bool {
        let marks = state.link().cursor(Channel::Partition(self.partition)).marks;
        self.sender.is_none_or(|cell| marks.get(&cell).is_some_and(|mark| *mark >= self.serial))
    }
}
