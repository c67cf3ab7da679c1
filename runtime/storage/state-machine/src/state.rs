//! The replicated state that all applied entries have produced.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tidings_types::credential::Permissions;
use tidings_types::disk_share::DiskShares;
use tidings_types::effect::{GroupSnapshot, Refused};
use tidings_types::erasure::{Erasure, ErasureScope};
use tidings_types::id::{GroupId, Incarnation, NodeId, TopicId};
use tidings_types::name::GroupName;
use tidings_types::offset::{GroupEpoch, LogIndex, Offset};
use tidings_types::version::ClusterVersion;

use crate::ancestry::{Ancestry, KnownUntil};
use crate::ask_table::AskTable;
use crate::cron::CronTable;
use crate::erased_keys::ErasedKeys;
use crate::erasures::Erasures;
use crate::group::{Group, Groups};
use crate::instances::{Credentials, Instance};
use crate::link::LinkState;
use crate::losses::{LossRecord, Losses};
use crate::producers::Producers;
use crate::purge_points::{PurgePoint, PurgePoints, TopicEnd};
use crate::quota::Quota;
use crate::readers::Readers;
use crate::recent_ids::RecentIds;
use crate::request_table::RequestTable;
use crate::schedule::{Schedule, ScheduledTotals};
use crate::schemas::Schemas;
use crate::sources::{Source, Sources};
use crate::topics::Topics;

/// The state machine. Equal entries in equal order give equal states.
///
/// Clones are cheap, so that a checkpoint can be encoded elsewhere: large parts are shared and only
/// copied when one of the clones changes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMachine {
    /// The version of the cluster. It stays the first field, so that every program can tell whether it can read the
    /// other fields.
    pub(crate) version: ClusterVersion,
    pub(crate) applied: LogIndex,
    pub(crate) ts_ms: u64,
    /// Wall time of the leader at the last entry. Unlike `ts_ms`, it can decrease.
    pub(crate) wall_ms: u64,
    pub(crate) topics: Topics,
    pub(crate) producers: Producers,
    pub(crate) recent_ids: RecentIds,
    /// The position in each source outside the cluster, up to which its events are stored.
    pub(crate) sources: Sources,
    pub(crate) link: LinkState,
    pub(crate) requests: RequestTable,
    pub(crate) asks: AskTable,
    /// The facts about the cluster from which this cluster comes. `None` unless the cluster was restored or recovered.
    pub(crate) ancestry: Option<Arc<Ancestry>>,
    pub(crate) groups: Groups,
    /// The last id that a group has got.
    pub(crate) last_group: GroupId,
    /// The newest incarnation of each node that ever joined a group.
    pub(crate) nodes: BTreeMap<NodeId, Incarnation>,
    pub(crate) purge_points: PurgePoints,
    /// The purge point of the last purge, or zero.
    pub(crate) purged: LogIndex,
    /// Bytes of all entries ever applied.
    pub(crate) log_bytes: u64,
    pub(crate) schedule: Schedule,
    pub(crate) cron: CronTable,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) instances: Arc<BTreeMap<NodeId, Instance>>,
    pub(crate) schemas: Schemas,
    pub(crate) losses: Losses,
    pub(crate) disk_shares: DiskShares,
    pub(crate) erasures: Erasures,
    #[serde(skip)]
    pub(crate) group_ids: Arc<BTreeMap<GroupName, GroupId>>,
    #[serde(skip)]
    pub(crate) readers: Readers,
    #[serde(skip)]
    pub(crate) quota: Quota,
}

impl StateMachine {
    /// The state before the first entry.
    pub fn new() -> Self {
        Self::default()
    }

    /// The version of the cluster, which decides which formats and commands the cluster may use.
    pub const fn version(&self) -> ClusterVersion {
        self.version
    }

    /// The last applied entry.
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Bytes of all entries that were ever applied.
    pub const fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    /// Cluster time of the last entry, in milliseconds. Never decreases.
    pub const fn ts_ms(&self) -> u64 {
        self.ts_ms
    }

    /// How far back duplicates are recognized at this cluster time, for the topics in which that is less than the
    /// [`DUPLICATE_WINDOW`](tidings_types::limits::DUPLICATE_WINDOW).
    pub fn shortened_duplicate_windows(&self, now_ms: u64) -> Vec<(TopicId, Duration)> {
        let shortened = self.recent_ids.shortened_windows(now_ms);
        shortened.filter(|&(topic, _)| self.topics.get(topic).is_some()).collect()
    }

    /// An upper bound for the size of the remembered ids of appended and scheduled events. Each checkpoint has them all.
    pub const fn id_bytes(&self) -> u64 {
        self.recent_ids.checkpoint_bytes() as u64
    }

    /// The topics with scheduled events after this wall time whose ids had to make room for other ids.
    pub fn topics_with_forgotten_ids(&self, wall_ms: u64) -> Vec<TopicId> {
        let topics = self.recent_ids.with_forgotten_waits(wall_ms);
        topics.filter(|topic| self.scheduled().contains_key(topic)).collect()
    }

    /// The offset below which a topic has the same events as in the cluster with this id. `None` unless this cluster
    /// was restored or recovered from that cluster.
    pub fn common_end(&self, cluster: &str, topic: TopicId) -> Option<Offset> {
        let ancestry = self.ancestry.as_ref().filter(|it| it.cluster == cluster)?;
        Some(ancestry.ends.get(&topic).copied().unwrap_or_default())
    }

    /// The id of the cluster from which this cluster was restored or recovered, and how far its retractions are known.
    pub fn restored_from(&self) -> Option<(&str, KnownUntil)> {
        self.ancestry.as_ref().map(|it| (it.cluster.as_str(), it.known_until))
    }

    /// The keys whose old events the readers of sources must leave out. Only a restore or a recovery adds any.
    pub fn erased_keys(&self) -> ErasedKeys {
        self.ancestry.as_ref().map(|it| it.erased_keys.clone()).unwrap_or_default()
    }

    /// The position up to which the events of a source are stored; 0 for an unknown source.
    pub fn source_position(&self, source: &str) -> u64 {
        self.sources.get(source).map_or(0, |it| it.position)
    }

    /// The position of a source with its bookmarks.
    pub fn source(&self, name: &str) -> Source {
        self.sources.get(name).cloned().unwrap_or_default()
    }

    /// Whether this group exists, and these permissions do not cover it.
    pub fn is_foreign_group(&self, group: &GroupName, permissions: &Permissions) -> bool {
        !permissions.may_join(group) && self.group_ids.contains_key(group)
    }

    /// The epoch of a new group.
    pub(crate) fn first_epoch(&self) -> GroupEpoch {
        self.ancestry.as_ref().map_or(GroupEpoch::FIRST, |it| it.first_epoch)
    }

    /// Everything the dispatcher needs to start serving all groups.
    pub fn group_snapshots(&self) -> Vec<GroupSnapshot> {
        let snapshot = |(&id, group): (&GroupId, &Arc<Group>)| group.snapshot(id, &self.topics);
        self.groups.iter().map(snapshot).collect()
    }

    /// The entries up to which a purge is possible, oldest first: the last Checkpoint entries.
    pub fn checkpoints(&self) -> impl Iterator<Item = LogIndex> {
        self.purge_points.iter().map(|point| point.index)
    }

    /// The last entry that replicas may delete.
    pub const fn purged(&self) -> LogIndex {
        self.purged
    }

    /// The events that every replica must have, for each topic.
    pub fn retained(&self) -> impl Iterator<Item = (TopicId, Range<Offset>)> {
        self.topics.iter().map(|(id, topic)| (id, topic.start..topic.end))
    }

    /// The first event of a topic that every replica must have. `None` if the topic does not exist.
    pub fn retained_start(&self, topic: TopicId) -> Option<Offset> {
        self.topics.get(topic).map(|found| found.start)
    }

    /// The last losses of unhandled events, the newest first.
    pub fn losses(&self) -> impl Iterator<Item = &LossRecord> {
        self.losses.newest_first()
    }

    /// The offsets of a topic that an operator has given up, because no node had a good copy of their events.
    pub fn given_up(&self, topic: TopicId) -> impl Iterator<Item = Range<Offset>> {
        self.losses.given_up(topic)
    }

    /// The erasures whose bytes some node may still have, oldest first.
    pub fn erasures(&self) -> &[Arc<Erasure>] {
        &self.erasures.pending
    }

    /// Checks that the table of erasures has room for a further erasure.
    ///
    /// # Errors
    /// If the pending erasures leave no room for an erasure with this scope.
    pub fn check_erasure_room(&self, scope: &ErasureScope) -> Result<(), Refused> {
        self.erasures.check_room(scope)
    }

    /// The last id that a topic has got. Ids are never used again.
    pub const fn last_topic_id(&self) -> TopicId {
        self.topics.last_id()
    }

    /// Number of scheduled events.
    pub const fn n_scheduled(&self) -> u64 {
        self.schedule.n_events()
    }

    /// The sequence of the event that was scheduled last.
    pub const fn last_scheduled_sequence(&self) -> u64 {
        self.schedule.last_sequence()
    }

    /// The topics that have scheduled events. The events are in the store.
    pub const fn scheduled(&self) -> &BTreeMap<TopicId, ScheduledTotals> {
        self.schedule.topics()
    }

    /// The topics whose scheduled events have used up their quota.
    pub const fn full_schedules(&self) -> &BTreeSet<TopicId> {
        self.schedule.full()
    }

    /// Checks in debug builds that the parts of the state agree. It reads all groups, so it runs only at Checkpoint
    /// entries, where a replica encodes them anyway.
    pub(crate) fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let mut quota = Quota::default();
        for (id, group) in &self.groups {
            assert!(
                group.is_sound(&self.topics, &mut quota),
                "a checkpoint can restore each group"
            );
            assert_eq!(self.group_ids.get(&group.name), Some(id), "a name finds its group");
            assert!(
                group.left_topics.keys().all(|topic| !group.subscriptions.contains_key(topic)),
                "a group has one position on a topic"
            );
            for (&member, &incarnation) in group.members.iter().filter(|(id, _)| id.is_instance()) {
                let open = self.instances.get(&member).map(|instance| instance.incarnation);
                assert_eq!(open, Some(incarnation), "a closed instance is a member of no group");
            }
        }
        assert_eq!(self.group_ids.len(), self.groups.len(), "each group has one name");
        assert_eq!(self.quota, quota, "the used quota is the sum over all groups");
        assert_eq!(
            self.readers,
            Readers::new(&self.groups),
            "the readers mirror the subscriptions"
        );
        let n_scheduled: u64 = self.scheduled().values().map(|totals| totals.n_events).sum();
        assert_eq!(self.n_scheduled(), n_scheduled, "each scheduled event counts for one topic");
        assert!(
            self.cron.all().values().all(|it| self.topics.get(it.definition.topic).is_some()),
            "the topic of a cron schedule exists"
        );
    }

    /// The log after the last applied entry.
    pub(crate) fn purge_point(&self) -> PurgePoint {
        let ends = self.topics.iter().map(|(topic, found)| TopicEnd {
            topic,
            offset: found.end,
            n_bytes: found.spans.end_bytes(),
        });
        let ends = Arc::new(ends.collect());
        PurgePoint { index: self.applied, ts_ms: self.ts_ms, log_bytes: self.log_bytes, ends }
    }
}
