//! The questions that an instance asks the leader, because it has no replica to read.
//!
//! Questions and answers are JSON.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidings_state_machine::{StateMachine, SubscriptionView};
use tidings_types::cell::CellSettings;
use tidings_types::disk_share::DiskShares;
use tidings_types::erasure::ERASED_TEXT;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset};

use crate::messages::service_summary::ServiceSummary;
use crate::messages::waiters::Wait;

/// The largest question. The leader keeps one report of each instance.
pub(crate) const QUESTION_BYTES_MAX: usize = 256 * 1_024;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    /// Tells operators how the instance is. The answer is a [`ReportAnswer`].
    Report(Box<InstanceReport>),
    /// The answer is a [`ClusterView`] with these topics, and with all topics that these groups read.
    View { topics: BTreeSet<TopicName>, groups: BTreeSet<GroupId> },
    /// The answer is the end of the wait, as soon as it has ended. After some seconds it is `null` instead.
    Wait(Wait),
    /// The answer is as in [`GroupPosition::find`]. It is also `null` if the instance may not join the group.
    Positions(GroupName),
    /// The answer has the ids and names of the groups among these whose handlers also run in another process.
    ServedElsewhere(BTreeSet<GroupName>),
    /// The answer is as in [`NodeHandle::read_key`](crate::handle::NodeHandle::read_key).
    Key(KeyQuery),
}

/// How far a group has come in all of its topics.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct GroupPosition {
    /// The epoch of the group. A seek begins a new epoch, in which this position no longer counts.
    pub(crate) epoch: GroupEpoch,
    pub(crate) topics: Vec<TopicPosition>,
}

impl GroupPosition {
    /// The position of a group; `None` if the group does not exist, or if the end of one of its topics says nothing
    /// yet, because the cell is still reading the backlog of that topic from the broker.
    pub(crate) fn find(
        state: &StateMachine,
        group: &GroupName,
        behind_broker: &[TopicName],
    ) -> Option<Self> {
        let group = state.group(group)?;
        let topics: Vec<_> = group.subscriptions.iter().map(TopicPosition::from).collect();
        let mut behind = behind_broker.iter().filter_map(|name| state.topic_id(name));
        if behind.any(|topic| topics.iter().any(|position| position.topic == topic)) {
            return None;
        }
        Some(Self { epoch: group.epoch, topics })
    }

    /// Whether the group has settled the events that its topics had at an earlier look. The topics of a pattern come
    /// and go.
    pub(crate) fn has_reached(&self, earlier: &Self) -> bool {
        earlier.topics.iter().all(|goal| {
            let position = self.topics.iter().find(|position| position.topic == goal.topic);
            position.is_none_or(|position| position.floor >= goal.end)
        })
    }
}

/// How far a group has come in one topic.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TopicPosition {
    pub(crate) topic: TopicId,
    pub(crate) floor: Offset,
    /// The next offset of the topic.
    pub(crate) end: Offset,
}

impl From<&SubscriptionView> for TopicPosition {
    fn from(subscription: &SubscriptionView) -> Self {
        Self { topic: subscription.topic, floor: subscription.floor, end: subscription.end }
    }
}

/// A request for the state of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct KeyQuery {
    pub(crate) group: GroupName,
    pub(crate) key: String,
    pub(crate) event: Option<(TopicName, Offset)>,
}

/// The part of the replicated state that an instance needs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClusterView {
    pub(crate) nodes: Vec<NodeId>,
    /// The number of scheduled events of the cluster.
    pub(crate) n_scheduled: u64,
    /// The topics whose scheduled events have used up their quota, if the instance may publish to them.
    pub(crate) full_schedules: BTreeSet<TopicId>,
    /// The shares of the disk. Of the holders, they have only topics to which the instance may publish.
    pub(crate) disk_shares: DiskShares,
    /// The topics of the question that exist and that the instance may use.
    pub(crate) topics: Vec<VisibleTopic>,
    /// The cell, with the shared topics that the instance may use.
    pub(crate) cell: Option<CellSettings>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VisibleTopic {
    pub(crate) name: TopicName,
    pub(crate) id: TopicId,
    pub(crate) may_publish: bool,
}

/// An instance's own account of itself. Nothing in it is checked, so it is only for display.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceReport {
    pub program: Program,
    /// Wall time of its start, in milliseconds since 1970.
    pub started_ms: u64,
    /// Whether `/readyz` succeeds.
    pub is_ready: bool,
    pub is_draining: bool,
    /// The services, by group.
    pub services: BTreeMap<String, ServiceSummary>,
    /// The services that have published, by topic.
    pub publishers: BTreeMap<String, BTreeSet<String>>,
    pub last_error: Option<LastError>,
    /// Wall time of the last erasure for which it has forgotten its error texts.
    pub erased_at_ms: u64,
}

impl InstanceReport {
    /// Removes the texts that may quote an erased event.
    pub(crate) fn forget_error_texts(&mut self) {
        self.last_error = None;
        for failures in self.services.values_mut().flat_map(|service| &mut service.undecodable) {
            failures.last_error = ERASED_TEXT.to_owned();
        }
    }
}

/// The requests of the leader to an instance.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReportAnswer {
    /// The groups whose services it has to restart.
    pub(crate) restarts: BTreeSet<GroupName>,
    /// Wall time of an erasure for which it has to forget its error texts.
    pub(crate) erased_at_ms: Option<u64>,
}

/// The program that runs as an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Program {
    /// The name of its executable.
    pub name: String,
    /// Tells its builds apart during a deploy.
    pub version: String,
    /// The name of its machine or pod.
    pub host: String,
    pub pid: u32,
}

/// The latest failed attempt, crash of a worker, or refusal by the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastError {
    /// Wall time, in milliseconds since 1970.
    pub at_ms: u64,
    pub message: String,
}
