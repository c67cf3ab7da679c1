//! The replicated state that all applied entries have produced.
//!
//! Each module below is one feature. Its root applies the feature's commands, `table` holds its data, and `queries`
//! reads it, as in `state.requests().answer(..)`. A table knows nothing of [`StateMachine`], while commands and queries
//! may use other features.

pub(crate) mod access;
pub(crate) mod asks;
pub(crate) mod cancellations;
pub(crate) mod cells;
pub(crate) mod checkpoint;
pub(crate) mod cron;
pub(crate) mod dead_letters;
pub(crate) mod disk;
pub(crate) mod duplicates;
pub(crate) mod erasures;
pub(crate) mod groups;
pub(crate) mod keyed_state;
pub(crate) mod keyed_topics;
pub(crate) mod losses;
pub(crate) mod moves;
pub(crate) mod passed_over;
pub(crate) mod patterns;
pub(crate) mod replays;
pub(crate) mod requests;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod scheduled;
pub(crate) mod sources;
pub(crate) mod steps;
pub(crate) mod subscriptions;
pub(crate) mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::disk_quota::DiskQuotas;
use tidings_types::id::{GroupId, Incarnation, NodeId, TopicId};
use tidings_types::memory_scale::MemoryScale;
use tidings_types::name::GroupName;
use tidings_types::offset::{GroupEpoch, LogIndex, Offset};
use tidings_types::version::ClusterVersion;

use crate::state::access::table::{Credentials, Instance};
use crate::state::asks::table::AskTable;
use crate::state::cells::link::LinkState;
use crate::state::cron::table::CronTable;
use crate::state::duplicates::producers::Producers;
use crate::state::duplicates::recent_ids::RecentIds;
use crate::state::erasures::table::Erasures;
use crate::state::groups::quota::Quota;
use crate::state::groups::table::Groups;
use crate::state::keyed_state::unreceived::UnreceivedSignals;
use crate::state::losses::table::Losses;
use crate::state::passed_over::table::PassedOver;
use crate::state::requests::table::RequestTable;
use crate::state::restore::ancestry::Ancestry;
use crate::state::retention::purge_points::PurgePoints;
use crate::state::scheduled::table::Schedule;
use crate::state::sources::table::Sources;
use crate::state::topics::readers::Readers;
use crate::state::topics::schemas::Schemas;
use crate::state::topics::table::Topics;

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
    pub(crate) disk_quotas: DiskQuotas,
    pub(crate) erasures: Erasures,
    /// The scale of all quotas on memory. The tables that enforce them have copies.
    pub(crate) memory_scale: MemoryScale,
    /// A checkpoint stores it after the other fields, from [`ClusterVersion::SECOND`] on.
    #[serde(skip)]
    pub(crate) added: AddedTables,
    #[serde(skip)]
    pub(crate) group_ids: Arc<BTreeMap<GroupName, GroupId>>,
    /// The renamed groups by their former names.
    #[serde(skip)]
    pub(crate) renamed_ids: Arc<BTreeMap<GroupName, GroupId>>,
    #[serde(skip)]
    pub(crate) readers: Readers,
    #[serde(skip)]
    pub(crate) quota: Quota,
}

/// The tables that [`ClusterVersion::SECOND`] has added. They stay empty until the cluster has that version, because
/// earlier checkpoints cannot store them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddedTables {
    pub(crate) passed_over: PassedOver,
    pub(crate) unreceived: BTreeMap<GroupId, UnreceivedSignals>,
    /// The highest epoch of a group that has given up its name. New groups start above it, so that a name's fencing tokens never fall.
    pub(crate) removed_epoch: Option<GroupEpoch>,
    /// For a keyed topic, the offset below which its copies were deleted on purpose, because a replay makes new ones.
    pub(crate) replaced_copies: BTreeMap<TopicId, Offset>,
    /// The shared keyed topics whose services were removed. A shared topic itself stays for good.
    pub(crate) abandoned_copies: BTreeSet<TopicId>,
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

    /// The totals of scheduled events. The events are in the store.
    pub const fn scheduled(&self) -> &Schedule {
        &self.schedule
    }

    /// The positions in sources outside the cluster.
    pub const fn sources(&self) -> &Sources {
        &self.sources
    }

    /// The fraction of their full sizes that the quotas on memory have.
    pub const fn memory_scale(&self) -> MemoryScale {
        self.memory_scale
    }

    /// Resizes the quotas on memory. Remembered IDs and answers shrink with their next insertion. Requests, asks and
    /// steps are kept, and new ones wait until their usage has fallen.
    pub(crate) const fn set_memory_scale(&mut self, scale: MemoryScale) {
        self.memory_scale = scale;
        self.recent_ids.scale = scale;
        self.requests.scale = scale;
        self.requests.answers.scale = scale;
        self.asks.scale = scale;
        self.quota.scale = scale;
    }

    /// Checks in debug builds that the parts of the state agree. It reads all groups, so it runs only at Checkpoint
    /// entries, where a replica encodes them anyway.
    pub(crate) fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let mut quota = Quota::new(self.memory_scale);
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
        let n_scheduled: u64 =
            self.scheduled().topics().values().map(|totals| totals.n_events).sum();
        assert_eq!(
            self.scheduled().n_events(),
            n_scheduled,
            "each scheduled event counts for one topic"
        );
        assert!(
            self.cron.all().values().all(|it| self.topics.get(it.definition.topic).is_some()),
            "the topic of a cron schedule exists"
        );
    }
}
