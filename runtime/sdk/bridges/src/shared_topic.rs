//! The rules for the events of a topic that cells share, on their way to the broker and back.

use std::collections::BTreeSet;

use tidings_actors::error::CommandError;
use tidings_core::worker_batches::Delivery;
use tidings_node::handle::NodeHandle;
use tidings_state_machine::{EventState, Lineage, StateMachine};
use tidings_types::cell::{Cell, FROM_BROKER};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::id::TopicId;
use tidings_types::layout::headers;
use tidings_types::name::GroupName;
use tidings_types::offset::Offset;

use crate::broker::Bridge;
use crate::claim::Claim;
use crate::message::{Message, Received};
use crate::stamp::Stamp;

/// The stamps for a batch of a sender. `None` until the reader of the topic has been connected once, and has so found
/// that the broker agrees with the settings of this cell.
pub(crate) async fn stamps_for(
    bridge: &Bridge,
    node: &NodeHandle,
    batch: &[Delivery],
) -> Result<Option<Vec<Stamp>>, CommandError> {
    // An old floor would do, but an old state might not know that an event is redriven.
    bridge.catch_up.run(node.catch_up()).await?;
    let cell = bridge.cell;
    let group = bridge.group();
    let topic = bridge.topic();
    let source = bridge.source();
    let events: Vec<_> = batch.iter().map(|it| (it.offset, it.event.check)).collect();
    let query = move |state: &StateMachine| {
        let group = state.group(&group)?;
        let topic = state.topic_id(&topic)?;
        let floor = group.subscriptions.iter().find(|it| it.topic == topic)?.floor;
        let lineage = state.lineage(topic)?;
        let stamp = |(offset, check): (Offset, _)| {
            let (floor, check) = match state.event_state(group.id, topic, offset) {
                EventState::Redriven => (None, DuplicateCheck::ContentAndTime),
                // The event may be settled by now. A floor beyond it could belong to a later branch.
                _ => (Some(floor.min(offset).get()), check),
            };
            Stamp { branch: lineage.branch_of(offset), offset: offset.get(), floor, check }
        };
        let is_checked = state.cell() == cell && state.source_position(&source) > 0;
        is_checked.then(|| events.into_iter().map(stamp).collect())
    };
    Ok(node.read_state(query).await?)
}

/// A shared topic, as its reader knows it.
#[derive(Clone, Debug)]
pub(crate) struct SharedTopic {
    cell: Cell,
    lineage: Lineage,
    /// The groups that read a shared topic, and so get their events back after a restore.
    replaying: BTreeSet<GroupName>,
}

impl SharedTopic {
    /// `None` until the log has recorded this cell and this topic.
    pub(crate) fn find(state: &StateMachine, cell: Cell, topic: TopicId) -> Option<Self> {
        let lineage = state.lineage(topic).filter(|_| state.cell() == Some(cell))?;
        let groups = state.group_ids().filter(|&group| state.reads_shared_topic(group));
        let replaying =
            groups.filter_map(|group| Some(state.group_topics(group)?.0.clone())).collect();
        Some(Self { cell, lineage: lineage.clone(), replaying })
    }

    pub(crate) const fn claim(&self) -> Claim {
        Claim { cell: self.cell, branch: self.lineage.current() }
    }

    /// Whether the event was published in this cell, which therefore has it already.
    pub(crate) fn is_own(&self, stamp: &Stamp) -> bool {
        self.lineage.branch_of(Offset::new(stamp.offset)) == stamp.branch
    }

    /// Whether a restore has lost this event, and its handler will emit it again.
    pub(crate) fn is_emitted_again(&self, stamp: &Stamp, received: &Received) -> bool {
        let emitter = || headers::emitter(&headers::parse(&received.fields.headers).ok()?);
        self.lineage.has_same_root(stamp.branch)
            && emitter().is_some_and(|it| self.replaying.contains(&it))
    }

    /// Marks an event, so that the sender leaves it alone. Refuses it if its key is in a wrong partition.
    pub(crate) fn admit(&self, message: &Message, received: &mut Received) {
        let key = received.fields.key.as_bytes();
        let found = message.partition.unwrap_or_default();
        let expected = self.cell.partition_of(key);
        if !key.is_empty() && expected != found {
            received.refuse(format!(
                "the key belongs to partition {expected} of {}, but the message is in partition {found}; \
                 docs/operations/cells.md says how publishers choose a partition",
                self.cell.n_partitions,
            ));
        }
        received.fields.headers = headers::with_publisher(&received.fields.headers, FROM_BROKER);
    }
}
