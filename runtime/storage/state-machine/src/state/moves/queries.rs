//! Queries about partitions that move between cells.

use std::collections::{BTreeMap, BTreeSet};

use tidings_types::answer::AnswerSource;
use tidings_types::cell::SENDER_GROUP;
use tidings_types::cell::moves::{
    Catalog, CatalogGroup, MoveLoad, MoveRefused, Offer, Translation,
};
use tidings_types::credential::TopicPattern;
use tidings_types::id::{GroupId, TopicId, TypeHash};
use tidings_types::layout::transfer::{Fate, KeptAnswer};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::ownership::Role;
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::moves::table::{IncomingPhase, Moves, OutgoingPhase};
use crate::state::requests::table::{Asker, Stage};

/// How many times the data of a move must fit on the disk of its receiver, which has it in the log and in the store.
const DISK_FACTOR: u64 = 2;
/// How many times the backlog of a move must fit on the disk of its sender, which copies it to the log and to the store
/// while the partitions are frozen. Rows that are not flushed yet also raise the disk's reserve.
const BACKLOG_DISK_FACTOR: u64 = 4;
/// The space that a move may need on the disk of its sender without a check. A full disk is a reason to move.
const BACKLOG_BYTES_UNCHECKED: u64 = 4 << 20;

/// Queries about partitions that move between cells.
#[derive(Clone, Copy, Debug)]
pub struct MoveQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn moves(&self) -> MoveQueries<'_> {
        MoveQueries { state: self }
    }
}

impl<'a> MoveQueries<'a> {
    /// The moves of partitions to and from this cell.
    pub const fn table(self) -> &'a Moves {
        &self.state.link.moves
    }

    /// The partitions that are no longer here, and whose data this cell has yet to delete.
    pub fn vacated_partitions(self) -> BTreeSet<u16> {
        self.state
            .cells()
            .ownership()
            .into_iter()
            .flat_map(|it| it.with_role(Role::Vacated))
            .collect()
    }

    /// Those of these partitions whose epochs this cell has not reached.
    pub fn coming_epochs(self, epochs: &BTreeMap<u16, u32>) -> BTreeMap<u16, u32> {
        let is_coming = |(&partition, &epoch): (&u16, &u32)| {
            (self.state.cells().ownership()?.tenure(partition)?.epoch < epoch)
                .then_some((partition, epoch))
        };
        epochs.iter().filter_map(is_coming).collect()
    }

    /// Checks that all data of this cell is in its usual places, as an erasure needs it.
    ///
    /// # Errors
    /// From the start of a move until its old cell has deleted the data.
    pub fn check_no_move(self) -> Result<(), MoveRefused> {
        let Moves { outgoing, incoming, .. } = self.table();
        let is_calm =
            outgoing.is_none() && incoming.is_none() && self.vacated_partitions().is_empty();
        if is_calm { Ok(()) } else { Err(MoveRefused::Moving) }
    }

    /// Whether a move is storing rows of a group in this cell, or deleting them.
    pub fn changes_rows_of(self, group: GroupId) -> bool {
        self.moves_along(group)
            && (self.table().incoming.is_some() || !self.vacated_partitions().is_empty())
    }

    /// Checks that the cluster version may rise.
    ///
    /// # Errors
    /// While partitions move away, because their receiver has agreed to the present version. A cell that recovers
    /// sends nothing, and may need the higher version for the partitions that it has got since its backup.
    pub fn check_version_may_rise(self) -> Result<(), MoveRefused> {
        let is_sending = self.table().outgoing.is_some() && self.state.link.recovery.is_none();
        if is_sending { Err(MoveRefused::Moving) } else { Ok(()) }
    }

    /// The topics and the groups whose data moves with a partition.
    pub fn catalog(self) -> Catalog {
        let topics =
            self.state.cells().shared_topics().map(|(id, name)| (id, name.clone())).collect();
        let mut catalog = Catalog { topics, ..Catalog::default() };
        for (&id, group) in self.state.groups.iter().filter(|(id, _)| self.moves_along(**id)) {
            let mut topics = BTreeSet::new();
            for &topic in group.subscriptions.keys() {
                let found = self.state.topics.get(topic);
                if let Some(found) =
                    found.filter(|it| it.is_shared || group.name.is_own_topic(&it.name))
                {
                    catalog.topics.insert(topic, found.name.clone());
                    topics.insert(topic);
                }
            }
            catalog.groups.insert(id, CatalogGroup { name: group.name.clone(), topics });
        }
        catalog
    }

    /// Checks that these partitions can begin to move to the cell `to`, as far as this cell knows, and returns the offer.
    ///
    /// # Errors
    /// If they cannot.
    pub fn offer_of(self, to: u16, partitions: &BTreeSet<u16>) -> Result<Offer, MoveRefused> {
        let ownership = self.state.cells().ownership().ok_or(MoveRefused::NotReady { cell: 0 })?;
        let cell = ownership.cell.number;
        if !self.state.cells().is_running() || self.state.link.recovery.is_some() {
            return Err(MoveRefused::NotReady { cell });
        } else if partitions.is_empty() {
            return Err(MoveRefused::NoPartitions);
        } else if self.state.link.retired.contains(&to) {
            return Err(MoveRefused::Retired { cell: to });
        } else if self.table().outgoing.is_some() {
            return Err(MoveRefused::Busy { cell });
        } else if !self.state.asks.pages.is_empty() {
            let n_asks = self.state.asks.pages.n_asks.sum() as u64;
            return Err(MoveRefused::SpilledAsks { cell, n_asks });
        }
        let next_epoch = |&partition: &u16| match ownership.tenure(partition) {
            // Its dead letters may still be on their way.
            _ if self
                .table()
                .incoming
                .as_ref()
                .is_some_and(|it| it.epochs.contains_key(&partition)) =>
            {
                Err(MoveRefused::Busy { cell })
            }
            Some(it) if it.role == Role::Owned => Ok((partition, it.epoch.saturating_add(1))),
            _ => Err(MoveRefused::NotOwned { cell, partition }),
        };
        let epochs = partitions.iter().map(next_epoch).collect::<Result<_, _>>()?;
        if to == cell {
            return Err(MoveRefused::SameCell { cell });
        }
        let catalog = self.catalog();
        self.check_state_is_shared(&catalog)?;
        Ok(Offer { from: cell, version: self.state.version, epochs, catalog, is_frozen: false })
    }

    /// Checks that this cell has the services and the topics of an offer, and returns their ids.
    ///
    /// # Errors
    /// If one of the two cells lacks something that the other has. A service that only this cell has would never get
    /// the history, but that must not hold up frozen partitions. Also if this cell is retired, or has a lower cluster
    /// version.
    pub fn translate_offer(self, offer: &Offer) -> Result<Translation, MoveRefused> {
        let cell = self.state.cells().cell_number();
        if self.state.link.retired.contains(&cell) {
            return Err(MoveRefused::Retired { cell });
        } else if self.state.version < offer.version {
            return Err(MoveRefused::NeedsUpgrade { cell, needed: offer.version });
        }
        let own = self.catalog();
        let translation = offer.catalog.translate(&own, cell)?;
        if !offer.is_frozen {
            own.translate(&offer.catalog, offer.from)?;
            self.check_state_is_shared(&own)?;
        }
        Ok(translation)
    }

    /// Checks that the services of this cell would treat the events of a move as they do in the cell of those.
    ///
    /// # Errors
    /// If a service has never handled one of its event types here, or is paused only there. Also if keyed copies would
    /// move that have no topic here.
    pub fn check_handlers(self, load: &MoveLoad) -> Result<(), MoveRefused> {
        for (name, load) in &load.topics {
            if let Some(service) = name.owning_group()
                && load.n_events > 0
                && self.state.topic_id(name).is_none()
            {
                let cell = self.state.cells().cell_number();
                return Err(MoveRefused::LacksSubscription { cell, service, topic: name.clone() });
            }
        }
        for (name, load) in &load.services {
            let group = self.state.group_ids.get(name).and_then(|id| self.state.groups.get(id));
            if load.is_paused && group.is_some_and(|it| !it.is_paused) {
                let cell = self.state.cells().cell_number();
                return Err(MoveRefused::NotPaused { cell, service: name.clone() });
            }
            // A group without filters takes every event.
            let Some(group) = group.filter(|it| !it.filters.is_empty()) else { continue };
            let own = &group.filters;
            let mut needed = load.filters.iter().filter(|it| it.topic != TopicPattern::ticks());
            if let Some(filter) = needed.find(|it| own.position(it).is_none() && !own.covers(it)) {
                return Err(MoveRefused::LacksHandler {
                    cell: self.state.cells().cell_number(),
                    service: name.clone(),
                    filter: Box::new(filter.clone()),
                });
            }
        }
        Ok(())
    }

    /// Checks that a move interrupts no work of a service that was renamed in this cell. Idempotency keys derive from
    /// its first name, which the other cell does not know.
    ///
    /// # Errors
    /// If such a service is not paused, or has unfinished jobs or dead letters.
    pub fn check_renames(self, offer: &Offer, load: &MoveLoad) -> Result<(), MoveRefused> {
        if offer.version < ClusterVersion::SECOND {
            return Ok(());
        }
        for (name, load) in &load.services {
            let Some(&group) = self.state.group_ids.get(name) else { continue };
            let is_renamed = !self.state.groups().former_names(group).as_slice().is_empty();
            let has_work =
                !load.is_paused || load.n_dead_letters > 0 || self.state.steps().has_steps(group);
            if is_renamed && has_work {
                let cell = self.state.cells().cell_number();
                return Err(MoveRefused::Renamed { cell, service: name.clone() });
            }
        }
        Ok(())
    }

    /// The topics of the stateful services that stay in this cell when partitions move, each with one such service.
    pub fn topics_of_local_state(self) -> BTreeMap<TopicId, (TopicName, GroupName)> {
        let mut topics = BTreeMap::new();
        for (&id, group) in &self.state.groups {
            if group.state.is_none() || self.moves_along(id) {
                continue;
            }
            for &topic in group.subscriptions.keys() {
                if let Some(name) = self.state.topic_name(topic)
                    && !name.is_internal()
                {
                    topics.insert(topic, (name.clone(), group.name.clone()));
                }
            }
        }
        topics
    }

    /// Checks that this cell would keep the events of a move as their cell does. The size limits of the cells may
    /// differ, as their quotas do.
    ///
    /// # Errors
    /// If a topic has another age or compaction here.
    pub fn check_retention(self, load: &MoveLoad) -> Result<(), MoveRefused> {
        for (name, load) in &load.topics {
            let Some(topic) = self.state.topic_id(name).and_then(|id| self.state.topic(id)) else {
                continue;
            };
            let own = topic.retention;
            if own.age != load.retention.age || own.compacts != load.retention.compacts {
                let cell = self.state.cells().cell_number();
                return Err(MoveRefused::OtherRetention { cell, topic: name.clone() });
            }
        }
        Ok(())
    }

    /// Checks that this cell, whose disk has these spare bytes, can hand over the unsettled events of a move. A move
    /// cannot be aborted in that phase, so it must not run out of space there.
    ///
    /// # Errors
    /// If the estimated backlog does not fit.
    pub fn check_backlog(
        self,
        catalog: &Catalog,
        load: &MoveLoad,
        spare_bytes: u64,
    ) -> Result<(), MoveRefused> {
        let mut lags = BTreeMap::<TopicId, u64>::new();
        for group in catalog.groups.keys().filter_map(|&id| self.state.group_by_id(id)) {
            for subscription in group.subscriptions {
                let lag = lags.entry(subscription.topic).or_default();
                *lag = subscription.lag.max(*lag);
            }
        }
        let mut backlog_bytes = 0;
        for (id, lag) in lags {
            let moving = catalog.topics.get(&id).and_then(|name| load.topics.get(name));
            let Some(moving) = moving else { continue };
            // The whole lag may be in the partitions that move.
            let bytes_per_event = moving.n_bytes.div_ceil(moving.n_events.max(1));
            backlog_bytes += bytes_per_event * lag.min(moving.n_events);
        }
        let n_bytes = backlog_bytes.saturating_mul(BACKLOG_DISK_FACTOR);
        if n_bytes > spare_bytes.max(BACKLOG_BYTES_UNCHECKED) {
            let cell = self.state.cells().cell_number();
            return Err(MoveRefused::BacklogTooLarge { cell, n_bytes, spare_bytes });
        }
        Ok(())
    }

    /// Checks that this cell, whose disk has these spare bytes, has capacity for the data of a move.
    ///
    /// # Errors
    /// The first limit that the data would exceed.
    pub fn check_capacity(self, load: &MoveLoad, spare_bytes: u64) -> Result<(), MoveRefused> {
        let cell = self.state.cells().cell_number();
        let n_bytes = load.n_bytes().saturating_mul(DISK_FACTOR);
        if n_bytes > spare_bytes {
            return Err(MoveRefused::NoDiskSpace { cell, n_bytes, spare_bytes });
        }
        for (name, load) in &load.services {
            let Some(&id) = self.state.group_ids.get(name) else { continue };
            let Some(group) = self.state.groups.get(&id) else { continue };
            let service = name.clone();
            let n_bytes = load.state.n_bytes;
            let capacity_bytes = self.state.disk().state_capacity_bytes(id, spare_bytes);
            if n_bytes > capacity_bytes {
                return Err(MoveRefused::NoStateCapacity {
                    cell,
                    service,
                    n_bytes,
                    capacity_bytes,
                });
            }
            let n_bytes = load.dead_letter_bytes;
            let capacity_bytes =
                group.dead_letters.bytes_max.saturating_sub(group.dead_letters.held_bytes());
            if n_bytes > capacity_bytes {
                return Err(MoveRefused::NoDeadLetterCapacity {
                    cell,
                    service,
                    n_bytes,
                    capacity_bytes,
                });
            }
        }
        Ok(())
    }

    /// Whether a group that is no read model has yet to settle an event. A redriven event counts as settled.
    pub fn is_open_anywhere(self, TopicOffset { topic, offset }: TopicOffset) -> bool {
        self.lasting_readers(topic).any(|group| {
            let found = self.state.groups.get(&group).and_then(|it| it.subscriptions.get(&topic));
            found.is_some_and(|it| !it.cursor().is_acked(offset))
        })
    }

    /// What has become of an event, apart from the groups that have yet to settle it.
    pub fn settled_fate(self, position: TopicOffset, type_hash: TypeHash) -> Fate {
        let TopicOffset { topic, offset } = position;
        let mut fate = Fate { answer: self.kept_answer(position), ..Fate::default() };
        for group in self.lasting_readers(topic) {
            let found =
                self.state.groups.get(&group).and_then(|found| found.subscriptions.get(&topic));
            let Some(found) = found else { continue };
            if let Some(mark) = found.marks.mark_of(offset, type_hash, found.cursor()) {
                fate.marks.insert(group, mark);
            }
            if let Some(exception) = found.exceptions.get(offset) {
                fate.exceptions.insert(group, exception);
            }
        }
        fate
    }

    /// Checks that all events which change the state of a key move with that key.
    pub(crate) fn check_state_is_shared(self, catalog: &Catalog) -> Result<(), MoveRefused> {
        let groups = catalog.groups.keys().filter_map(|id| self.state.groups.get(id));
        for group in groups.filter(|it| it.state.is_some()) {
            let unshared = group.subscriptions.keys().find(|it| !catalog.topics.contains_key(it));
            if let Some(topic) = unshared.and_then(|&id| self.state.topic_name(id)).cloned() {
                let cell = self.state.cells().cell_number();
                return Err(MoveRefused::UnsharedTopic {
                    cell,
                    service: group.name.clone(),
                    topic,
                });
            }
        }
        Ok(())
    }

    /// Whether the data of a key is on its way to or from another cell, so that only its move may change it.
    pub(crate) fn is_key_moving(self, group: GroupId, key: &[u8]) -> bool {
        self.state.cells().ownership().is_some_and(|it| it.is_moving(key))
            && self.state.cells().is_divided(group)
    }

    /// Whether the timers and the asks of a key have to wait, because it moves or may have moved.
    pub(crate) fn is_key_suspended(self, group: GroupId, key: &[u8]) -> bool {
        self.is_key_moving(group, key)
            || self.state.topics.is_ownership_in_doubt && self.state.cells().is_divided(group)
    }

    /// Whether the data of a group moves with partitions.
    pub(crate) fn moves_along(self, group: GroupId) -> bool {
        self.state.groups.get(&group).is_some_and(|it| it.name.owner().is_none())
            && self.state.cells().is_divided(group)
    }

    /// Whether a move is past the point at which it could begin again for other services.
    pub(crate) fn is_handing_over(self) -> bool {
        let Moves { outgoing, incoming, .. } = self.table();
        outgoing.as_ref().is_some_and(|it| it.phase >= OutgoingPhase::Frozen)
            || incoming.as_ref().is_some_and(|it| it.phase >= IncomingPhase::Prepared)
    }

    /// The groups that read a topic, without the read models and the sender.
    pub(crate) fn lasting_readers(self, topic: TopicId) -> impl Iterator<Item = GroupId> {
        self.state.readers.of(topic).filter(move |group| {
            let name = self.state.groups.get(group).map(|it| &it.name);
            name.is_some_and(|it| it.owner().is_none() && it.as_str() != SENDER_GROUP)
        })
    }

    /// The answer that a caller gets who repeats the request at this position.
    fn kept_answer(self, position: TopicOffset) -> Option<KeptAnswer> {
        if let Some(answered) = self.state.requests.answers.get(position) {
            return Some(match answered.source() {
                AnswerSource::Known(answer) => KeptAnswer::Given(answer),
                AnswerSource::Row(row) => KeptAnswer::InRow(row),
            });
        }
        let request = self.state.requests.get(position);
        let request = request.filter(|it| matches!(it.asker, Asker::Caller { .. }))?;
        match &request.stage {
            Stage::Unsettled => None,
            Stage::Deferred { .. } | Stage::Forwarded { .. } => {
                Some(KeptAnswer::Pending { position, identity: request.identity })
            }
        }
    }
}
