//! The inputs of a node.

use std::sync::Arc;

use bytes::Bytes;
use tidings_core::Input;
use tidings_log::Persisted;
use tidings_replica::MembershipChange;
use tidings_types::claim::Claim;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, NodeId, ProcessId};
use tidings_types::layout::Malformed;
use tidings_types::layout::key_transactions::RowWrite;
use tidings_types::layout::row::Row;

use crate::screening::Screened;
use crate::task::TaskResult;

/// An input of a node. `R` is the value that the driver needs to reply to a caller, for example a
/// reply port.
#[derive(Debug)]
pub enum NodeInput<R> {
    /// An input that every process has.
    Process(Input<R>),
    /// Adds or removes replicas. Only the leader accepts this.
    ChangeReplicas {
        change: MembershipChange,
        /// The caller, which is returned in [`Output::Reply`](tidings_core::Output::Reply).
        reply: R,
    },
    /// Sets or removes the state of a key in a stateful group. Only the leader accepts this.
    EditState {
        group: GroupId,
        edit: StateEdit,
        /// The caller, which is returned in [`Output::Reply`](tidings_core::Output::Reply).
        reply: R,
    },
    /// The driver has passed on the inputs that were waiting when
    /// [`Replica::is_gathering`](tidings_replica::Replica::is_gathering) became true.
    Gathered,
    /// Callers at this follower wait for committed entries, so a leader tells it of commits without a delay.
    FollowerWaits(NodeId),
    /// Another node lists the long jobs of an instance that it hosts.
    LongJobs { group: GroupId, instance: ProcessId, claims: Vec<Claim> },
    /// Whether the process is close to its memory budget.
    LowOnMemory(bool),
    /// Transfers leadership to another replica, because this node is about to stop.
    TransferLeadership { to: NodeId },
    /// The replica has cut off the end of its log, and stops waiting for these nodes.
    RecoverWithout(Vec<NodeId>),
    /// The log thread has written and synced a [`NodeOutput::Write`](crate::NodeOutput::Write).
    Written(Persisted),
    /// A [`NodeOutput::Run`](crate::NodeOutput::Run) has finished.
    TaskDone(TaskResult),
    /// Stops delivery to a group until it is released, a seek is applied, or a new term starts.
    HoldDelivery {
        group: GroupId,
        /// Whether delivery stops; `false` releases the group.
        is_on_hold: bool,
    },
    /// Stops the delivery, the timers and the scheduled events of keys, until they are released or a new term starts.
    HoldKeys(Arc<ErasureScope>),
    /// Ends the [`NodeInput::HoldKeys`] that had a clone of this [`Arc`].
    ReleaseKeys(Arc<ErasureScope>),
    /// As [`Input::Message`] from an instance, but another thread has already done the costly checks.
    Screened { from: NodeId, message: Screened },
}

impl<R> From<Input<R>> for NodeInput<R> {
    fn from(input: Input<R>) -> Self {
        Self::Process(input)
    }
}

/// An operator's change to the row of one key. A handler that runs meanwhile runs again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateEdit {
    pub key: Bytes,
    /// The new state as JSON, with the version of its type. Timers and entries stay. `None` removes all three.
    pub state: Option<(u32, Bytes)>,
    /// Whether a removal also deletes the key's workflow runs.
    pub is_erasure: bool,
}

impl StateEdit {
    /// The write that applies this edit to an encoded row.
    pub(crate) fn apply(&self, old: &Bytes) -> Result<RowWrite, Malformed> {
        let mut row = Row::parse(old.clone())?;
        match self.state.clone() {
            Some((version, state)) => RowWrite::new(old, Row { version, state, ..row }.encode()),
            None if self.is_erasure => RowWrite::new(old, Bytes::new()),
            None => {
                let writes = row.delete_state();
                RowWrite::with_entries(&self.key, old, row.encode(), &writes, &[])
            }
        }
    }

    /// The memory that it takes, approximately.
    pub(crate) fn n_bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.state.as_ref().map_or(0, |(_, state)| state.len())
    }
}
