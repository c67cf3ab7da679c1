//! The cluster as a [cell](tidings_types::cell): its partitions, and the topics that it shares.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidings_types::cell::moves::MoveRefused;
use tidings_types::cell::{Cell, CellConflict, CellSettings, ForeignKey, SENDER_GROUP};
use tidings_types::disk_quota::Holder;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::Offset;
use tidings_types::ownership::{Ownership, Role};
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::cells::link::{LinkState, MIRROR_CURSORS_MAX};

/// Queries about this cluster as a cell.
#[derive(Clone, Copy, Debug)]
pub struct CellQueries<'a> {
    pub(super) state: &'a StateMachine,
}

impl StateMachine {
    pub const fn cells(&self) -> CellQueries<'_> {
        CellQueries { state: self }
    }

    /// The place of the cluster among the cells. `None` unless the cluster is a cell.
    pub fn cell(&self) -> Option<Cell> {
        self.cells().ownership().map(|it| it.cell)
    }
}

impl<'a> CellQueries<'a> {
    /// The partitions that this cell owns. `None` unless the cluster is a cell.
    pub const fn ownership(self) -> Option<&'a Arc<Ownership>> {
        self.state.topics.ownership.as_ref()
    }

    /// What this cell has sent and received.
    pub const fn link(self) -> &'a LinkState {
        &self.state.link
    }

    /// Whether this is a cell that the others have admitted, and that is sure of its partitions.
    pub const fn is_running(self) -> bool {
        self.state.link.is_admitted && !self.state.topics.is_ownership_in_doubt
    }

    /// Whether the cells divide the keys of a topic.
    pub fn is_shared(self, topic: TopicId) -> bool {
        self.state.topics.ownership_of(topic).is_some()
    }

    /// The topics whose keys the cells divide.
    pub fn shared_topics(self) -> impl Iterator<Item = (TopicId, &'a TopicName)> {
        self.state
            .topics
            .iter()
            .filter(|(_, topic)| topic.is_shared)
            .map(|(id, topic)| (id, &topic.name))
    }

    /// Whether it exchanges keyed copies with the other cells.
    pub fn shares_keyed_copies(self) -> bool {
        self.shared_topics().any(|(_, name)| name.is_keyed_topic())
    }

    /// Whether this is a shared keyed topic whose service was removed, so that nobody will read its copies.
    pub fn is_abandoned(self, topic: TopicId) -> bool {
        self.state.added.abandoned_copies.contains(&topic)
    }

    /// Those of these topics whose mirrors would exceed [`MIRROR_CURSORS_MAX`]. A topic that has had a mirror keeps its
    /// capacity, and the first topics get the rest.
    pub fn mirrors_without_capacity(
        self,
        topics: impl Iterator<Item = TopicId>,
    ) -> BTreeSet<TopicId> {
        let n_partitions = self.state.cell().map_or(1, |cell| usize::from(cell.n_partitions));
        let n_free =
            (MIRROR_CURSORS_MAX / n_partitions).saturating_sub(self.state.link.mirrors.len());
        topics.filter(|topic| !self.state.link.mirrors.contains_key(topic)).skip(n_free).collect()
    }

    /// For each shared topic, the offset below which the log has recorded all events as sent.
    pub fn sent_floors(self) -> BTreeMap<TopicId, Offset> {
        self.state
            .group_ids
            .get(SENDER_GROUP)
            .map(|&group| self.state.subscriptions().floors_of(group))
            .unwrap_or_default()
    }

    /// The cell with all its shared topics.
    pub fn settings(self) -> Option<CellSettings> {
        let topics = self.shared_topics().map(|(_, name)| name.clone()).collect();
        Some(CellSettings { cell: self.state.cell()?, topics })
    }

    /// The shared topics that have used up their quota of this cell's own disks.
    pub fn full_topics(self) -> impl Iterator<Item = &'a TopicName> {
        let quotas = &self.state.disk_quotas;
        self.shared_topics().filter_map(|(topic, name)| {
            quotas.is_used_up_here(Holder::Events(topic)).then_some(name)
        })
    }

    /// Checks that this cell has the state of a key.
    ///
    /// # Errors
    /// If the group [is divided](Self::is_divided), and this cell does not own the key at present.
    pub fn check_key(self, group: GroupId, key: &[u8]) -> Result<(), ForeignKey> {
        let ownership = self.ownership().filter(|_| self.is_divided(group));
        ownership.map_or(Ok(()), |it| it.check_key(key))
    }

    /// Whether the cells divide the keys of a group, because it reads a shared topic or has a schedule.
    pub fn is_divided(self, group: GroupId) -> bool {
        self.state.groups.get(&group).is_some_and(|it| it.ownership(&self.state.topics).is_some())
    }

    /// Checks that a stateful group may subscribe to these topics.
    ///
    /// # Errors
    /// If another cell owns some of its keys, and an unshared topic would change their state here. A group that reads
    /// all of these topics already may continue, because its topics can no longer be shared; `status` names it.
    pub(crate) fn check_state_stays_whole(
        self,
        service: &GroupName,
        added: &[TopicName],
    ) -> Result<(), MoveRefused> {
        let state = self.state;
        let has_other_owners = self.ownership().is_some_and(|ownership| {
            ownership.tenures().any(|(_, tenure)| tenure.role != Role::Owned)
        });
        if !has_other_owners || state.version < ClusterVersion::SECOND {
            return Ok(());
        }
        let known = state.group_ids.get(service).and_then(|id| state.groups.get(id));
        let subscribed = known.into_iter().flat_map(|group| group.subscriptions.keys());
        let mut topics: BTreeSet<_> = subscribed.filter_map(|&id| state.topic_name(id)).collect();
        if added.iter().all(|topic| topics.contains(topic)) {
            return Ok(());
        }
        topics.extend(added);
        let is_divided = |topic: &TopicName| {
            service.is_tick_topic(topic)
                || state.topics.id(topic).is_some_and(|id| self.is_shared(id))
        };
        let unshared =
            topics.iter().find(|topic| !service.is_own_topic(topic) && !is_divided(topic));
        match unshared {
            Some(&topic) if topics.iter().any(|topic| is_divided(topic)) => {
                Err(MoveRefused::UnsharedTopic {
                    cell: self.cell_number(),
                    service: service.clone(),
                    topic: topic.clone(),
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks the cell settings of a node against this state.
    ///
    /// # Errors
    /// If a node with these settings must not run with this state.
    pub fn check_cell(self, settings: Option<&CellSettings>) -> Result<(), CellConflict> {
        let given = settings.map(|it| it.cell);
        if let Some(stored) = self.state.cell().filter(|&stored| Some(stored) != given) {
            return Err(CellConflict::OtherCell { stored, given });
        }
        let Some(CellSettings { cell, topics }) = settings else { return Ok(()) };
        let has_all_keys = match self.ownership() {
            // The events from the time of a recovery are not direct, so no group would get them.
            Some(_) if self.state.link.restore_epochs.has_restore() => false,
            Some(it) => it.tenures().all(|(_, it)| it.role == Role::Owned && it.epoch == 0),
            None => cell.number == 1 && cell.n_founders == 1,
        };
        let has_own_events = |name: &&TopicName| {
            let topic = self.state.topics.id(name).and_then(|id| self.state.topics.get(id));
            topic.is_some_and(|it| !it.is_shared && it.end > Offset::ZERO)
        };
        match topics.iter().find(has_own_events) {
            Some(topic) if !has_all_keys => Err(CellConflict::HasEvents { topic: topic.clone() }),
            _ => Ok(()),
        }
    }

    /// Gives the groups their new filters, and wakes the link.
    pub(crate) fn announce_ownership(self, effects: &mut Vec<Effect>) {
        for (&id, group) in self.state.groups.iter().filter(|(id, _)| self.is_divided(**id)) {
            effects.push(Effect::GroupChanged(group.snapshot(id, &self.state.topics)));
        }
        effects.push(Effect::CellChanged);
    }

    pub(crate) fn cell_number(self) -> u16 {
        self.state.cell().map_or(0, |cell| cell.number)
    }
}
