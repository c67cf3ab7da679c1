//! What memory keeps of [spilled asks](crate::state::asks::spill): a summary of each page, and one bit for each request.
//! A forwarded request also keeps its name, because other cells don't know its position.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::answer::Answer;
use tidings_types::codec;
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::cell_command::{Note, RequestName};
use tidings_types::layout::reply::Reply;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};

use crate::collections::agenda::Agenda;
use crate::collections::chunked_map::ChunkedMap;
use crate::collections::tally::Tally;
use crate::state::asks::kept_ask::KeptAsk;
use crate::state::requests::table::{AskId, Request};

/// The memory of a page's summary, each bitmap and each request name, including their index entries.
const PAGE_BYTES: usize = 256;
const BITMAP_BYTES: usize = 96;
const NAME_BYTES: usize = 80;
/// The offsets that one bitmap covers.
const BLOCK_OFFSETS: u64 = u128::BITS as u64;

/// Page IDs count up.
pub(crate) type PageId = Offset;

/// The contents of a page's rows.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PageRecords {
    pub(crate) asks: Vec<Arc<KeptAsk>>,
    pub(crate) requests: Vec<(TopicOffset, Request)>,
}

/// What an event is to a spilled ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Role {
    UnsettledRequest,
    Ticket,
    /// The event whose cancellation reaches the ask.
    Origin,
    ForwardedRequest,
}

/// A range of [`BLOCK_OFFSETS`] offsets in one subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Block {
    number: Offset,
    topic: TopicId,
    pub(crate) group: GroupId,
    pub(crate) role: Role,
}

/// Something that happened to a spilled request. It is applied when the page is loaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Update {
    Reply {
        group: GroupId,
        reply: Reply,
    },
    Settled {
        group: GroupId,
        topic: TopicId,
        offsets: Range<Offset>,
        answer: Answer,
    },
    Cancelled(TopicOffset),
    Erased(TopicOffset),
    /// Another cell's answer or ticket deadline for a forwarded request.
    Note(Note),
    /// A restored cell has learned that the request moved away after the backup.
    Forwarded {
        position: TopicOffset,
        name: RequestName,
    },
    /// A restored cell has learned that these partitions moved away with their asks. The values are epochs.
    Released(Arc<BTreeMap<u16, u32>>),
}

/// The summary of a page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Page {
    /// The group that asks.
    pub(crate) group: GroupId,
    pub(crate) n_asks: usize,
    pub(crate) n_rows: u32,
    /// The memory that its asks need once they are loaded.
    pub(crate) ask_bytes: usize,
    /// The size of its own rows, and of its asks' rows.
    pub(crate) stored_bytes: usize,
    /// The wall time at which it must be loaded: its earliest deadline, or its first update.
    pub(crate) due_ms: u64,
    /// Sorted by block.
    pub(crate) bitmaps: Vec<(Block, u128)>,
    /// The names of its forwarded requests.
    pub(crate) names: Vec<RequestName>,
    pub(crate) updates: Vec<Update>,
    /// The rows that have been loaded so far.
    pub(crate) loaded: Vec<Bytes>,
}

/// An erasure that has yet to be applied to the pages up to `last_page`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingErasure {
    pub(crate) scope: Arc<ErasureScope>,
    pub(crate) through: LogIndex,
    last_page: PageId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pages {
    pages: ChunkedMap<Arc<Page>>,
    last_id: PageId,
    pub(crate) erasures: Vec<PendingErasure>,
    /// For each group, the ask at which the search for asks to spill continues.
    pub(crate) clock_hands: BTreeMap<GroupId, AskId>,
    /// The pages that have a bitmap, by block number.
    #[serde(skip)]
    by_block: ChunkedMap<Vec<PageId>>,
    /// The pages that have a forwarded request, by its name.
    #[serde(skip)]
    by_name: ChunkedMap<Vec<PageId>>,
    #[serde(skip)]
    pub(crate) agenda: Agenda<PageId>,
    #[serde(skip)]
    pub(crate) n_asks: Tally<GroupId>,
    #[serde(skip)]
    pub(crate) summary_bytes: Tally<GroupId>,
    #[serde(skip)]
    pub(crate) stored_bytes: Tally<GroupId>,
    #[serde(skip)]
    pub(crate) update_bytes: Tally<GroupId>,
    /// The open tickets, by the group that was asked.
    #[serde(skip)]
    pub(crate) n_tickets: Tally<GroupId>,
}

impl PageRecords {
    /// `None` if the rows are malformed.
    pub(crate) fn decode(rows: &[Bytes]) -> Option<Self> {
        let records: Self = codec::decode_checkpoint(&rows.concat()).ok()?;
        records.asks.iter().all(|ask| ask.is_sound()).then_some(records)
    }
}

const fn block_of(offset: Offset) -> Offset {
    Offset::new(offset.get() / BLOCK_OFFSETS)
}

fn update_index(index: &mut ChunkedMap<Vec<PageId>>, key: Offset, id: PageId, is_added: bool) {
    let mut ids = index.remove(key).unwrap_or_default();
    ids.retain(|&other| other != id);
    if is_added {
        ids.insert(ids.partition_point(|&other| other < id), id);
    }
    if !ids.is_empty() {
        index.insert(key, ids);
    }
}

impl Block {
    /// The events in a bitmap of this block, in ascending order.
    pub(crate) fn events(self, bits: u128) -> impl Iterator<Item = TopicOffset> {
        let first = Offset::new(self.number.get() * BLOCK_OFFSETS);
        let set = (0..BLOCK_OFFSETS).filter(move |idx| (bits >> idx) & 1 == 1);
        set.map(move |idx| TopicOffset::new(self.topic, first.plus(idx)))
    }

    /// The bits that stand for these offsets.
    fn mask(self, offsets: &Range<Offset>) -> u128 {
        let bits_from = |offset: Offset| {
            let n_below = offset.get().saturating_sub(self.number.get() * BLOCK_OFFSETS);
            if n_below < BLOCK_OFFSETS { u128::MAX << n_below } else { 0 }
        };
        bits_from(offsets.start) & !bits_from(offsets.end)
    }
}

impl Update {
    fn n_bytes(&self) -> usize {
        size_of::<Self>() + codec::encoded_bytes(self)
    }
}

impl Page {
    /// Adds an event to its bitmaps.
    pub(crate) fn mark(&mut self, group: GroupId, event: TopicOffset, role: Role) {
        let block = Block { number: block_of(event.offset), topic: event.topic, group, role };
        let bit = 1 << (event.offset.get() % BLOCK_OFFSETS);
        let idx = self.bitmaps.partition_point(|&(other, _)| other < block);
        match self.bitmaps.get_mut(idx) {
            Some((other, bits)) if *other == block => *bits |= bit,
            _ => self.bitmaps.insert(idx, (block, bit)),
        }
    }

    fn bitmaps_of(&self, number: Offset) -> impl Iterator<Item = &(Block, u128)> {
        let first = self.bitmaps.partition_point(|(block, _)| block.number < number);
        self.bitmaps.iter().skip(first).take_while(move |(block, _)| block.number == number)
    }
}

impl Pages {
    pub(crate) const fn is_empty(&self) -> bool {
        self.pages.len() == 0
    }

    pub(crate) fn get(&self, id: PageId) -> Option<&Page> {
        self.pages.get(id).map(Arc::as_ref)
    }

    /// All pages, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PageId, &Page)> {
        self.pages.iter().map(|(id, page)| (id, Arc::as_ref(page)))
    }

    pub(crate) const fn next_id(&self) -> PageId {
        self.last_id.next()
    }

    /// Adds the page with the [next ID](Self::next_id).
    pub(crate) fn insert(&mut self, page: Page) {
        self.last_id = self.next_id();
        self.reindex(self.last_id, &page, true);
        self.pages.insert(self.last_id, Arc::new(page));
    }

    pub(crate) fn remove(&mut self, id: PageId) -> Option<Page> {
        let page = self.pages.remove(id)?;
        self.reindex(id, &page, false);
        let oldest = self.iter().next().map(|(id, _)| id);
        self.erasures.retain(|erasure| oldest.is_some_and(|id| id <= erasure.last_page));
        Some(Arc::unwrap_or_clone(page))
    }

    /// Removes a group's pages. The caller deletes their rows.
    pub(crate) fn remove_group(&mut self, group: GroupId) {
        let own = self.iter().filter(|(_, page)| page.group == group).map(|(id, _)| id);
        for id in own.collect::<Vec<_>>() {
            self.remove(id);
        }
    }

    /// The page that has this open request, and the group that was asked.
    pub(crate) fn of_request(&self, request: TopicOffset) -> Option<(PageId, GroupId)> {
        let (id, block) = self.find_event(request).find(|(_, block)| block.role != Role::Origin)?;
        Some((id, block.group))
    }

    /// The pages with the forwarded request that a note is about.
    pub(crate) fn of_note(&self, note: &Note) -> Vec<PageId> {
        let (Note::Answer { request, .. } | Note::Deferred { request, .. }) = note else {
            return Vec::new();
        };
        self.by_name.get(Offset::new(request.0)).cloned().unwrap_or_default()
    }

    /// The requests that wait for another cell, or for the answer to their ticket.
    pub(crate) fn n_awaited(&self) -> usize {
        self.by_name.len() + self.n_tickets.sum()
    }

    /// Whether a page may still contain asks that have moved to another cell.
    pub(crate) fn has_released_asks(&self) -> bool {
        let mut updates = self.iter().flat_map(|(_, page)| &page.updates);
        updates.any(|update| matches!(update, Update::Released(_)))
    }

    /// The group that has yet to handle this spilled request.
    pub(crate) fn unsettled_by(&self, request: TopicOffset) -> Option<GroupId> {
        let (_, block) =
            self.find_event(request).find(|(_, block)| block.role == Role::UnsettledRequest)?;
        Some(block.group)
    }

    /// The pages with asks that the cancellation of an event reaches.
    pub(crate) fn of_origin(
        &self,
        group: GroupId,
        event: TopicOffset,
    ) -> impl Iterator<Item = PageId> {
        self.find_event(event)
            .filter(move |(_, block)| block.role == Role::Origin && block.group == group)
            .map(|(id, _)| id)
    }

    /// Makes a page due at this wall time, unless it is due earlier.
    pub(crate) fn wake(&mut self, id: PageId, wall_ms: u64) {
        if let Some(page) = self.pages.get_mut(id).filter(|page| wall_ms < page.due_ms) {
            self.agenda.remove(page.due_ms, id);
            self.agenda.insert(wall_ms, id);
            Arc::make_mut(page).due_ms = wall_ms;
        }
    }

    pub(crate) fn defer(&mut self, id: PageId, update: Update, wall_ms: u64) {
        let Some(page) = self.pages.get_mut(id).map(Arc::make_mut) else { return };
        self.update_bytes.replace(page.group, 0, update.n_bytes());
        if let Update::Forwarded { name, .. } = update {
            page.names.push(name);
            self.summary_bytes.replace(page.group, 0, NAME_BYTES);
            update_index(&mut self.by_name, Offset::new(name.0), id, true);
        }
        page.updates.push(update);
        self.wake(id, wall_ms);
    }

    /// Defers the answer to the spilled requests among events that a group has settled.
    pub(crate) fn defer_settled(
        &mut self,
        group: GroupId,
        topic: TopicId,
        offsets: &Range<Offset>,
        answer: &Answer,
        wall_ms: u64,
    ) {
        if self.is_empty() {
            return;
        }
        let ids: BTreeSet<_> = self
            .find(topic, offsets.clone())
            .filter(|(_, block)| block.role == Role::UnsettledRequest && block.group == group)
            .map(|(id, _)| id)
            .collect();
        for id in ids {
            let offsets = offsets.clone();
            let update = Update::Settled { group, topic, offsets, answer: answer.clone() };
            self.defer(id, update, wall_ms);
        }
    }

    /// Defers an erasure. Summaries have no keys, so every page must be loaded.
    pub(crate) fn defer_erasure(&mut self, scope: &ErasureScope, through: LogIndex) {
        let ids: Vec<_> = self.iter().map(|(id, _)| id).collect();
        let Some(&last_page) = ids.last() else { return };
        self.erasures.push(PendingErasure { scope: Arc::new(scope.clone()), through, last_page });
        for id in ids {
            self.wake(id, 0);
        }
    }

    pub(crate) fn erasures_of(&self, id: PageId) -> impl Iterator<Item = &PendingErasure> {
        self.erasures.iter().filter(move |erasure| id <= erasure.last_page)
    }

    /// Accepts a page's next row and ignores any other. After the last row, it returns the page's records.
    pub(crate) fn add_row(&mut self, id: PageId, idx: u32, value: &[u8]) -> Option<PageRecords> {
        let page = self.pages.get_mut(id).filter(|page| page.loaded.len() == idx as usize)?;
        let page = Arc::make_mut(page);
        page.loaded.push(Bytes::copy_from_slice(value));
        if page.loaded.len() < page.n_rows as usize {
            return None;
        }
        PageRecords::decode(&std::mem::take(&mut page.loaded))
    }

    /// Rebuilds derived fields after decoding.
    pub(crate) fn restore(&mut self) {
        for (id, page) in self.pages.clone().iter() {
            self.reindex(id, page, true);
        }
    }

    fn find_event(&self, event: TopicOffset) -> impl Iterator<Item = (PageId, Block)> {
        // A forged ticket can name the highest offset.
        let end = event.offset.checked_plus(1).unwrap_or(event.offset);
        self.find(event.topic, event.offset..end)
    }

    /// The bitmaps that contain any of these events.
    fn find(
        &self,
        topic: TopicId,
        Range { start, end }: Range<Offset>,
    ) -> impl Iterator<Item = (PageId, Block)> {
        let blocks = self.by_block.range(block_of(start)..block_of(end).next());
        let pages = blocks.flat_map(|(number, ids)| ids.iter().map(move |&id| (number, id)));
        pages.flat_map(move |(number, id)| {
            let bitmaps = self.get(id).expect("it is in the index").bitmaps_of(number);
            bitmaps
                .filter(move |(block, bits)| {
                    block.topic == topic && bits & block.mask(&(start..end)) != 0
                })
                .map(move |&(block, _)| (id, block))
        })
    }

    fn reindex(&mut self, id: PageId, page: &Page, is_added: bool) {
        let count = |tally: &mut Tally<GroupId>, group, amount| {
            if is_added { tally.replace(group, 0, amount) } else { tally.replace(group, amount, 0) }
        };
        count(&mut self.n_asks, page.group, page.n_asks);
        let index_bytes = page.bitmaps.len() * BITMAP_BYTES + page.names.len() * NAME_BYTES;
        count(&mut self.summary_bytes, page.group, PAGE_BYTES + index_bytes);
        count(&mut self.stored_bytes, page.group, page.stored_bytes);
        count(&mut self.update_bytes, page.group, page.updates.iter().map(Update::n_bytes).sum());
        for (block, bits) in &page.bitmaps {
            if block.role == Role::Ticket {
                count(&mut self.n_tickets, block.group, bits.count_ones() as usize);
            }
            update_index(&mut self.by_block, block.number, id, is_added);
        }
        for name in &page.names {
            update_index(&mut self.by_name, Offset::new(name.0), id, is_added);
        }
        if is_added {
            self.agenda.insert(page.due_ms, id);
        } else {
            self.agenda.remove(page.due_ms, id);
        }
    }
}
