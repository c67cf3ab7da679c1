//! What two cells agree on before partitions move from one to the other.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::filter::{EventFilter, EventFilters};
use crate::id::{GroupId, TopicId};
use crate::name::{GroupName, TopicName};
use crate::retention::TopicRetention;
use crate::version::ClusterVersion;
use crate::workflow::RunTotals;

/// What moves with some partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveLoad {
    pub services: BTreeMap<GroupName, ServiceLoad>,
    pub topics: BTreeMap<TopicName, TopicLoad>,
    /// Whether some numbers are extrapolated from a sample.
    pub is_estimate: bool,
}

/// What moves of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceLoad {
    pub state: RowTotals,
    pub n_dead_letters: u64,
    pub dead_letter_bytes: u64,
    /// The size of the step results and the step history.
    pub step_bytes: u64,
    /// The events that some version of it handles in their cell.
    pub filters: EventFilters,
    /// Whether an operator has paused it in their cell.
    pub is_paused: bool,
}

/// The retained events of one shared topic that move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicLoad {
    pub n_events: u64,
    /// Their size without compression.
    pub n_bytes: u64,
    /// The settings with which their cell keeps them.
    pub retention: TopicRetention,
}

/// The size of the keyed state of some keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowTotals {
    pub n_keys: u64,
    pub n_entries: u64,
    /// The bytes of the keys, their uncompressed rows and their entries.
    pub n_bytes: u64,
    pub n_timers: u64,
    pub runs: RunTotals,
}

impl MoveLoad {
    /// The size of everything, without compression.
    pub fn n_bytes(&self) -> u64 {
        let of_services = self
            .services
            .values()
            .map(|it| it.state.n_bytes + it.dead_letter_bytes + it.step_bytes);
        of_services.chain(self.topics.values().map(|it| it.n_bytes)).sum()
    }
}

/// The topics and the groups of one cell whose data is divided by partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The shared topics, and the topics of the timers and the ticks of the groups.
    pub topics: BTreeMap<TopicId, TopicName>,
    /// The groups that read a shared topic or have a schedule. Read models are not among them.
    pub groups: BTreeMap<GroupId, CatalogGroup>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogGroup {
    pub name: GroupName,
    /// Those of its topics that are in the catalog.
    pub topics: BTreeSet<TopicId>,
}

/// For the ids of the cell that gives partitions away, those of the cell that gets them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Translation {
    pub topics: BTreeMap<TopicId, TopicId>,
    pub groups: BTreeMap<GroupId, GroupId>,
}

impl Catalog {
    /// Whether a topic is shared, and not that of a group's timers or ticks.
    pub fn is_shared(&self, topic: TopicId) -> bool {
        self.topics.get(&topic).is_some_and(|name| !name.is_internal() || name.is_keyed_topic())
    }

    /// The ids that the topics and the groups of this catalog have in `other`, which is that of the cell `cell`.
    ///
    /// # Errors
    /// If `other` lacks one of them, or a subscription.
    pub fn translate(&self, other: &Self, cell: u16) -> Result<Translation, MoveRefused> {
        let topic_ids: BTreeMap<_, _> = other.topics.iter().map(|(&id, name)| (name, id)).collect();
        let groups: BTreeMap<_, _> = other.groups.iter().map(|it| (&it.1.name, it)).collect();
        let mut translation = Translation::default();
        for (&id, name) in &self.topics {
            match topic_ids.get(name) {
                Some(&found) => _ = translation.topics.insert(id, found),
                None if name.is_internal() => {}
                None => return Err(MoveRefused::LacksTopic { cell, topic: name.clone() }),
            }
        }
        for (&id, CatalogGroup { name, topics }) in &self.groups {
            let lacks_service = || MoveRefused::LacksService { cell, service: name.clone() };
            let &(&found, group) = groups.get(name).ok_or_else(lacks_service)?;
            let is_read =
                |id| translation.topics.get(id).is_some_and(|it| group.topics.contains(it));
            let unread = topics.iter().find(|id| !is_read(*id)).and_then(|id| self.topics.get(id));
            if let Some(topic) = unread.cloned() {
                return Err(MoveRefused::LacksSubscription { cell, service: name.clone(), topic });
            }
            translation.groups.insert(id, found);
        }
        Ok(translation)
    }
}

/// A cell asks another whether it can take some partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub from: u16,
    /// The cluster version of that cell. The rows and the events that move have its formats.
    pub version: ClusterVersion,
    /// The partitions, each with its epoch after the move.
    pub epochs: BTreeMap<u16, u32>,
    pub catalog: Catalog,
    /// Whether the move can no longer be aborted. Then the receiver may have further services.
    pub is_frozen: bool,
}

/// A cell has given partitions away for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub to: u16,
    /// The partitions, each with its new epoch.
    pub epochs: BTreeMap<u16, u32>,
    /// The attempt whose data the receiver has confirmed. Later attempts have the same data.
    pub attempt: u64,
}

/// Why a move cannot begin or go on, or why something has to wait for a move. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum MoveRefused {
    #[error("name at least one partition")]
    NoPartitions,
    #[error("cell {cell} does not own partition {partition}")]
    NotOwned { cell: u16, partition: u16 },
    #[error("cell {cell} owns only {n_owned} partitions")]
    TooFew { cell: u16, n_owned: u16 },
    #[error("cell {cell} owns these partitions already")]
    SameCell { cell: u16 },
    #[error(
        "the broker has no record of cell {cell}; start it with the same [cell] settings and its own number"
    )]
    NoSuchCell { cell: u16 },
    #[error("cell {cell} has just started or was restored; try again when it has caught up")]
    NotReady { cell: u16 },
    #[error(
        "cell {cell} is busy with another move; try again when `tidings cell ls` no longer shows it"
    )]
    Busy { cell: u16 },
    #[error("cell {cell} does not share the topic {topic}; add it to cell.topics there")]
    LacksTopic { cell: u16, topic: TopicName },
    #[error(
        "the topic {topic} has different retention or compaction in cell {cell}, which could delete the events that move \
         there; use the same settings in both cells; see `tidings topic set --help`"
    )]
    OtherRetention { cell: u16, topic: TopicName },
    #[error("the service {service} has never run in cell {cell}; start it there first")]
    LacksService { cell: u16, service: GroupName },
    #[error(
        "the service {service} does not read the topic {topic} in cell {cell}; run the same version of it in both \
         cells"
    )]
    LacksSubscription { cell: u16, service: GroupName, topic: TopicName },
    #[error(
        "the service {service} would skip {filter} in cell {cell}, where no version of it has handled that; deploy \
         it there first, or see `tidings service forget --help` if that type is no longer used"
    )]
    LacksHandler { cell: u16, service: GroupName, filter: Box<EventFilter> },
    #[error(
        "the service {service} is paused, but would handle its waiting events at once in cell {cell}; pause it there \
         too, or resume it"
    )]
    NotPaused { cell: u16, service: GroupName },
    #[error(
        "the service {service} keeps state and reads the topic {topic}, which cell {cell} does not share, so a key's \
         state would be split between cells; add that topic to cell.topics"
    )]
    UnsharedTopic { cell: u16, service: GroupName, topic: TopicName },
    #[error(
        "the move needs {} MiB on the disk of cell {cell}, which has {} MiB to spare; add disk space, or move \
         fewer partitions",
        .n_bytes.div_ceil(1 << 20), .spare_bytes >> 20
    )]
    NoDiskSpace { cell: u16, n_bytes: u64, spare_bytes: u64 },
    #[error(
        "handing over the unhandled events needs up to {} MiB on the disk of cell {cell}, which has {} MiB to spare; \
         wait until the services have caught up, add disk space, or move fewer partitions",
        .n_bytes.div_ceil(1 << 20), .spare_bytes >> 20
    )]
    BacklogTooLarge { cell: u16, n_bytes: u64, spare_bytes: u64 },
    #[error(
        "{n_bytes} bytes of state of the service {service} would move, but its limit in cell {cell} leaves room for \
         {capacity_bytes} bytes"
    )]
    NoStateCapacity { cell: u16, service: GroupName, n_bytes: u64, capacity_bytes: u64 },
    #[error(
        "{n_bytes} bytes of dead letters of the service {service} would move, but its quota in cell {cell} leaves \
         room for {capacity_bytes} bytes"
    )]
    NoDeadLetterCapacity { cell: u16, service: GroupName, n_bytes: u64, capacity_bytes: u64 },
    #[error("no partitions are moving away from cell {cell}")]
    NoMove { cell: u16 },
    #[error("the partitions are being handed over, so the move can no longer be aborted")]
    TooLate,
    #[error("the services or the shared topics of cell {cell} have changed during the move")]
    CatalogChanged { cell: u16 },
    #[error(
        "cell {cell} has {n_asks} open asks that have spilled to disk and cannot move; try again when the asked services have caught up"
    )]
    SpilledAsks { cell: u16, n_asks: u64 },
    /// It refuses another command than those of the move.
    #[error(
        "partitions are moving to or from this cell; try again when `tidings cell ls` no longer shows the move, or \
         end it with `tidings cell move --abort`"
    )]
    Moving,
    /// It refuses a change of a service's topics.
    #[error("partitions are being handed over to or from this cell; try again in a few seconds")]
    HandingOver,
    #[error("cell {cell} is retired; give a new cell another number")]
    Retired { cell: u16 },
    #[error(
        "the data that would move has cluster version {needed}, which cell {cell} has not reached; finish its upgrade \
         first"
    )]
    NeedsUpgrade { cell: u16, needed: ClusterVersion },
    /// Only for a move with [`ClusterVersion::SECOND`].
    #[error(
        "the service {service} was renamed in cell {cell}, so an interrupted call would be repeated with another \
         idempotency key; let its jobs finish, redrive or discard its dead letters, and run `tidings service pause \
         {service}` for the move"
    )]
    Renamed { cell: u16, service: GroupName },
}
