//! The replicated state that all applied entries have produced.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::effect::{GroupSnapshot, Refused};
use tidings_types::id::{GroupId, Incarnation, NodeId, TopicId};
use tidings_types::name::GroupName;
use tidings_types::offset::{LogIndex, Offset};

use crate::group::{Group, Groups};
use crate::instances::{Credentials, Instance};
use crate::producers::Producers;
use crate::purge_points::{PurgePoints, offset_of};
use crate::quota::Quota;
use crate::schedule::{Schedule, ScheduledEvent};
use crate::topics::Topics;

/// The state machine. Equal entries in equal order give equal states.
///
/// Clones are cheap, so that a checkpoint can be encoded elsewhere: large parts are shared and only
/// copied when one of the clones changes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMachine {
    pub(crate) applied: LogIndex,
    pub(crate) ts_ms: u64,
    pub(crate) topics: Topics,
    pub(crate) producers: Producers,
    pub(crate) groups: Groups,
    /// The last assigned id.
    pub(crate) last_group: GroupId,
    /// The newest incarnation of each node that ever joined a group.
    pub(crate) nodes: BTreeMap<NodeId, Incarnation>,
    pub(crate) purge_points: PurgePoints,
    /// Bytes of all entries ever applied.
    pub(crate) log_bytes: u64,
    /// Shared between clones until it changes.
    pub(crate) schedule: Arc<Schedule>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) instances: Arc<BTreeMap<NodeId, Instance>>,
    #[serde(skip)]
    pub(crate) group_ids: Arc<BTreeMap<GroupName, GroupId>>,
    #[serde(skip)]
    pub(crate) quota: Quota,
}

impl StateMachine {
    /// The state before the first entry.
    pub fn new() -> Self {
        Self::default()
    }

    /// The last applied entry.
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Cluster time of the last entry, in milliseconds. Never decreases.
    pub const fn ts_ms(&self) -> u64 {
        self.ts_ms
    }

    /// Everything the dispatcher needs to start serving all groups.
    pub fn group_snapshots(&self) -> Vec<GroupSnapshot> {
        let snapshot = |(&id, group): (&GroupId, &Arc<Group>)| group.snapshot(id, &self.topics);
        self.groups.iter().map(snapshot).collect()
    }

    /// The entries up to which a purge is possible, oldest first: the last Checkpoint entries.
    pub fn checkpoints(&self) -> impl Iterator<Item = LogIndex> {
        self.purge_points.indexes()
    }

    /// Checks whether a purge up to this entry would be accepted now.
    ///
    /// # Errors
    /// If it is not one of [`StateMachine::checkpoints`], or a group has not settled an event that
    /// would be deleted.
    pub fn check_purge(&self, index: LogIndex) -> Result<(), Refused> {
        self.starts_after(index, &[]).map(|_| ())
    }

    /// Number of scheduled events.
    pub fn n_scheduled(&self) -> usize {
        self.schedule.len()
    }

    /// The scheduled events in the order of their times. The log has them under
    /// [`TopicId::SCHEDULED`].
    pub fn scheduled(&self) -> impl Iterator<Item = (Offset, &ScheduledEvent)> {
        self.schedule.by_time()
    }

    /// The scheduled events that must be written again before a purge up to this entry.
    pub fn scheduled_before(
        &self,
        index: LogIndex,
    ) -> impl Iterator<Item = (Offset, &ScheduledEvent)> {
        let starts = self.purge_points.starts_after(index);
        let start = starts.and_then(|starts| offset_of(&starts, TopicId::SCHEDULED));
        self.schedule.before(start.unwrap_or_default())
    }

    /// The first offset of each topic after a purge up to this entry. Groups of `idle_groups` do not
    /// prevent it if they have no member.
    ///
    /// # Errors
    /// As [`StateMachine::check_purge`].
    pub(crate) fn starts_after(
        &self,
        index: LogIndex,
        idle_groups: &[GroupId],
    ) -> Result<Arc<Vec<(TopicId, Offset)>>, Refused> {
        let starts = self.purge_points.starts_after(index);
        let starts = starts.ok_or(Refused::NotACheckpoint { index })?;
        if self.scheduled_before(index).next().is_some() {
            return Err(Refused::PurgesScheduled);
        }
        for (&group, found) in &self.groups {
            if found.members.is_empty() && idle_groups.contains(&group) {
                continue;
            }
            let behind = found.behind(&starts);
            let first = behind.iter().find(|(topic, _)| !self.topics.drops(*topic));
            if let Some(&(topic, _)) = first {
                let floor = found.floor(topic);
                return Err(Refused::PurgePinned { group, topic, floor });
            }
        }
        Ok(starts)
    }
}
