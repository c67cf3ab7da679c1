//! The table of the open asks, with the indexes from which the leader takes its next work.
//!
//! A group may fill half of the memory that the other groups leave. Its asks [spill](crate::state::asks::spill) before it
//! gets there, so its handlers wait only while too many asks cannot spill.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tidings_types::fair_quota::FairQuota;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::limits::ALL_ASKS_BYTES_MAX;
use tidings_types::memory_scale::MemoryScale;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::collections::agenda::Agenda;
use crate::collections::chunked_map::ChunkedMap;
use crate::collections::tally::Tally;
use crate::state::asks::kept_ask::KeptAsk;
use crate::state::asks::pages::Pages;
use crate::state::requests::table::AskId;

/// The size from which the table takes no further ask. Unit tests reach a lower limit in less time.
pub(crate) const BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { ALL_ASKS_BYTES_MAX };
/// The bits of an id below the number of its cell, and those of them for the asks of one second before a restore.
const CELL_ID_BITS: u32 = 47;
const ID_BITS_PER_SECOND: u32 = 15;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AskTable {
    asks: ChunkedMap<Arc<KeptAsk>>,
    last_id: AskId,
    /// The totals of each group that has ever had a complete ask.
    pub(crate) complete: BTreeMap<GroupId, CompleteAsks>,
    /// The spilled asks. The indexes and tallies below leave them out.
    pub(crate) pages: Pages,
    /// The asks by the time of their next event.
    #[serde(skip)]
    pub(crate) agenda: Agenda<AskId>,
    /// The asks with queued requests.
    #[serde(skip)]
    pub(crate) with_queue: ChunkedMap<()>,
    /// The asks that a cancellation can reach, by the offset of their origin.
    #[serde(skip)]
    by_origin: ChunkedMap<Vec<AskId>>,
    #[serde(skip)]
    pub(crate) n_open: Tally<GroupId>,
    #[serde(skip)]
    pub(crate) n_bytes: Tally<GroupId>,
    #[serde(skip)]
    pub(crate) stored_bytes: Tally<GroupId>,
    #[serde(skip)]
    pub(crate) scale: MemoryScale,
}

/// What the indexes have of one ask. The default stands for no ask.
#[derive(Clone, Copy, Default)]
struct Indexed {
    is_open: bool,
    has_queue: bool,
    origin: Option<Offset>,
    due_ms: Option<u64>,
    n_bytes: usize,
    stored_bytes: usize,
}

impl Indexed {
    fn of(ask: &KeptAsk) -> Self {
        Self {
            is_open: true,
            has_queue: !ask.queue.is_empty(),
            origin: ask.cancellable_origin().map(|it| it.offset),
            due_ms: ask.due_ms(),
            n_bytes: ask.n_bytes(),
            stored_bytes: ask.stored_bytes,
        }
    }
}

/// The totals of the complete asks of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CompleteAsks {
    /// The timer topic of the group.
    pub(crate) topic: TopicId,
    pub(crate) n_asks: u64,
    pub(crate) n_bytes: u64,
    /// The last entry that has removed or replaced a row.
    pub(crate) changed_at: LogIndex,
}

impl CompleteAsks {
    /// Notes that the entry `index` deletes all of them.
    pub(crate) const fn clear(&mut self, index: LogIndex) {
        *self = Self { topic: self.topic, n_asks: 0, n_bytes: 0, changed_at: index };
    }
}

impl AskTable {
    pub(crate) fn get(&self, id: AskId) -> Option<&KeptAsk> {
        self.asks.get(id).map(Arc::as_ref)
    }

    /// All asks, by their ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &KeptAsk> {
        self.asks.iter().map(|(_, ask)| Arc::as_ref(ask))
    }

    /// All asks from this ID on, and then the earlier ones.
    pub(crate) fn iter_around(&self, first: AskId) -> impl Iterator<Item = &KeptAsk> {
        let later = self.asks.range(first..AskId::new(u64::MAX));
        later.chain(self.asks.range(AskId::ZERO..first)).map(|(_, ask)| Arc::as_ref(ask))
    }

    /// The memory that counts against a group's quota.
    pub(crate) fn memory_bytes(&self, group: GroupId) -> usize {
        self.n_bytes.of(&group) + self.pages.summary_bytes.of(&group)
    }

    /// The asks that a cancellation can reach.
    pub(crate) fn cancellable(&self) -> impl Iterator<Item = &KeptAsk> {
        self.by_origin.iter().flat_map(|(_, ids)| ids).filter_map(|&id| self.get(id))
    }

    /// The asks that the cancellation of an event reaches.
    pub(crate) fn of_origin(
        &self,
        group: GroupId,
        event: TopicOffset,
    ) -> impl Iterator<Item = &KeptAsk> {
        let ids = self.by_origin.get(event.offset).into_iter().flatten();
        ids.filter_map(|&id| self.get(id))
            .filter(move |ask| ask.group == group && ask.origin == Some(event))
    }

    /// A copy of all asks that shares their memory.
    pub(crate) fn records(&self) -> ChunkedMap<Arc<KeptAsk>> {
        self.asks.clone()
    }

    pub(crate) const fn next_id(&self) -> AskId {
        self.last_id.next()
    }

    /// The bytes from which a group may make no further ask. A handler that works for another ask has more capacity,
    /// because its answer frees the capacity of that ask. Groups that ask each other would otherwise wait for each other.
    pub(crate) fn quota_bytes(&self, group: GroupId, is_asked: bool) -> usize {
        let all_bytes = self.n_bytes.sum() + self.pages.summary_bytes.sum();
        let quota =
            FairQuota::new(self.scale.apply(BYTES_MAX), all_bytes, self.memory_bytes(group));
        if is_asked { quota.burst_bytes() } else { quota.quota_bytes() }
    }

    /// Whether a group may make a further ask. The last ask may exceed the quota, so that a large ask does not wait
    /// behind small ones for ever.
    pub(crate) fn has_capacity(&self, group: GroupId, is_asked: bool) -> bool {
        self.memory_bytes(group) < self.quota_bytes(group, is_asked)
    }

    /// Adds the ask with the [next id](Self::next_id).
    pub(crate) fn insert(&mut self, ask: KeptAsk) {
        assert_eq!(ask.id, self.next_id(), "no id is used twice");
        self.last_id = ask.id;
        self.adopt(ask);
    }

    /// Gives the next asks ids that no other cell uses. After a restore at a wall time, it also skips the ids that the
    /// lost cell may have used. All ids stay below 2^53, so that JSON keeps them exact.
    pub(crate) fn begin_restore_epoch(&mut self, cell: u16, restored_ms: Option<u64>) {
        let of_time = restored_ms.map_or(0, |wall_ms| (wall_ms / 1_000) << ID_BITS_PER_SECOND);
        let of_cell = u64::from(cell.saturating_sub(1)) << CELL_ID_BITS;
        self.last_id = self.last_id.max(AskId::new(of_cell + of_time % (1 << CELL_ID_BITS)));
    }

    /// Adds an ask that may have got its id in another cell.
    pub(crate) fn adopt(&mut self, ask: KeptAsk) {
        self.reindex(ask.id, ask.group, Indexed::default(), Indexed::of(&ask));
        self.asks.insert(ask.id, Arc::new(ask));
    }

    /// Changes an ask, if it exists.
    pub(crate) fn update(&mut self, id: AskId, change: impl FnOnce(&mut KeptAsk)) {
        let Some(ask) = self.asks.get_mut(id).map(Arc::make_mut) else { return };
        let before = Indexed::of(ask);
        change(ask);
        let after = Indexed::of(ask);
        let group = ask.group;
        self.reindex(id, group, before, after);
    }

    pub(crate) fn remove(&mut self, id: AskId) -> Option<Arc<KeptAsk>> {
        let ask = self.asks.remove(id)?;
        self.reindex(id, ask.group, Indexed::of(&ask), Indexed::default());
        Some(ask)
    }

    /// Drops the large fields that a checkpoint does not store. Afterwards, the table can only be encoded.
    pub(crate) fn drop_indexes(&mut self) {
        self.agenda = Agenda::default();
        self.with_queue = ChunkedMap::new();
        self.by_origin = ChunkedMap::new();
    }

    /// Rebuilds derived fields after decoding. `false`: the decoded asks are invalid.
    pub(crate) fn restore(&mut self) -> bool {
        self.pages.restore();
        let asks = self.asks.clone();
        for (id, ask) in asks.iter() {
            if id != ask.id || !ask.is_sound() {
                return false;
            }
            self.reindex(id, ask.group, Indexed::default(), Indexed::of(ask));
        }
        true
    }

    fn reindex(&mut self, id: AskId, group: GroupId, before: Indexed, after: Indexed) {
        self.n_open.replace(group, before.is_open.into(), after.is_open.into());
        self.n_bytes.replace(group, before.n_bytes, after.n_bytes);
        self.stored_bytes.replace(group, before.stored_bytes, after.stored_bytes);
        if before.due_ms != after.due_ms {
            before.due_ms.into_iter().for_each(|due_ms| self.agenda.remove(due_ms, id));
            after.due_ms.into_iter().for_each(|due_ms| self.agenda.insert(due_ms, id));
        }
        if before.origin != after.origin
            && let Some(offset) = before.origin.or(after.origin)
        {
            let mut ids = self.by_origin.remove(offset).unwrap_or_default();
            ids.retain(|&other| other != id);
            ids.extend(after.origin.map(|_| id));
            if !ids.is_empty() {
                self.by_origin.insert(offset, ids);
            }
        }
        if after.has_queue && !before.has_queue {
            self.with_queue.insert(id, ());
        } else if before.has_queue && !after.has_queue {
            self.with_queue.remove(id);
        }
    }
}
