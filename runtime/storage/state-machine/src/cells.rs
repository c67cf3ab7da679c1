//! The cluster as a [cell](tidings_types::cell): its place among the cells, and the topics that it shares.

use std::collections::BTreeSet;

use tidings_types::cell::{Cell, CellConflict, CellSettings, ForeignKey};
use tidings_types::credential::Forbidden;
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;

use crate::lineage::Lineage;
use crate::state::StateMachine;

impl StateMachine {
    /// The place of the cluster among the cells. `None` unless the cluster is a cell.
    pub const fn cell(&self) -> Option<Cell> {
        self.topics.cell
    }

    /// The lineage of a topic. `None` unless the topic is shared with other cells.
    pub fn lineage(&self, topic: TopicId) -> Option<&Lineage> {
        self.topics.get(topic)?.lineage.as_deref()
    }

    /// The cell with all its shared topics.
    pub fn cell_settings(&self) -> Option<CellSettings> {
        let shared = self.topics.iter().filter(|(_, topic)| topic.lineage.is_some());
        Some(CellSettings {
            cell: self.cell()?,
            topics: shared.map(|(_, it)| it.name.clone()).collect(),
        })
    }

    /// Checks that this cell has the state of a key.
    ///
    /// # Errors
    /// If the group reads a shared topic, and another cell has the state of this key.
    pub fn check_key(&self, group: GroupId, key: &[u8]) -> Result<(), ForeignKey> {
        let cell = self.cell().filter(|_| self.reads_shared_topic(group));
        cell.map_or(Ok(()), |cell| cell.check_key(key))
    }

    pub fn reads_shared_topic(&self, group: GroupId) -> bool {
        let mut topics = self.groups.get(&group).into_iter().flat_map(|it| it.subscriptions.keys());
        topics.any(|&topic| self.lineage(topic).is_some())
    }

    /// Checks the cell settings of a node against this state.
    ///
    /// # Errors
    /// If a node with these settings must not run with this state.
    pub fn check_cell(&self, settings: Option<&CellSettings>) -> Result<(), CellConflict> {
        let given = settings.map(|it| it.cell);
        if let Some(stored) = self.cell().filter(|&stored| Some(stored) != given) {
            return Err(CellConflict::OtherCell { stored, given });
        }
        let has_own_events = |name: &&TopicName| {
            let topic = self.topics.id(name).and_then(|id| self.topics.get(id));
            topic.is_some_and(|it| it.lineage.is_none() && it.end > Offset::ZERO)
        };
        let used = settings.and_then(|it| it.topics.iter().find(has_own_events));
        used.map_or(Ok(()), |topic| Err(CellConflict::HasEvents { topic: topic.clone() }))
    }

    /// Records the cell, and shares the topics of these settings. A topic stays shared until it is removed.
    pub(crate) fn join_cells(
        &mut self,
        settings: CellSettings,
        seed: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refused> {
        self.check_cell(Some(&settings)).map_err(|it| Refused::Cell(Box::new(it)))?;
        let CellSettings { cell, topics } = settings;
        topics.iter().try_for_each(Forbidden::check_public)?;
        let n_missing = topics.iter().filter(|name| self.topics.id(name).is_none()).count();
        if !cell.is_valid() {
            return Err(Refused::Malformed);
        } else if !self.topics.has_room_for(n_missing) {
            return Err(Refused::TooManyTopics);
        }
        let is_new_cell = self.topics.cell.replace(cell).is_none();
        let mut newly_shared = BTreeSet::new();
        for name in topics {
            let id = self.topics.id(&name).unwrap_or_else(|| {
                let topic = self.topics.create(name.clone());
                effects.push(Effect::TopicCreated { topic, name });
                topic
            });
            if let Some(topic) = self.topics.get_mut(id).filter(|it| it.lineage.is_none()) {
                topic.lineage = Some(Lineage::new(topic.name.as_str(), seed).into());
                newly_shared.insert(id);
            }
        }
        for (&id, group) in &self.groups {
            if is_new_cell || group.subscriptions.keys().any(|it| newly_shared.contains(it)) {
                effects.push(Effect::GroupChanged(group.snapshot(id, &self.topics)));
            }
        }
        Ok(())
    }
}
