//! The record of one open ask in memory, and the writes to its [rows](tidings_types::layout::ask_rows).
//!
//! Context, requests and answers are only in the store. The record has what decides the next step, and the hashes of
//! all keys, so that an erasure finds the rows without reading them. It goes when the ask is [complete](crate::state::asks::complete).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::answer::Answer;
use tidings_types::codec;
use tidings_types::effect::Effect;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::ask_rows::AskRow;
use tidings_types::layout::complete_ask::HashedKey;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::store::{StoreWrite, Table};

use crate::state::requests::table::{AskId, REQUEST_BYTES};

/// The bytes with which the parts of an ask count, without their texts. Each is more than its size in a checkpoint.
const ASK_BYTES: usize = 224;
const ITEM_BYTES: usize = 32;
const EVENT_BYTES: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptAsk {
    pub(crate) id: AskId,
    /// The group that asks.
    pub(crate) group: GroupId,
    /// The key that asks, with the timer topic of that group.
    pub(crate) key: HashedKey,
    pub(crate) made_at: LogIndex,
    /// The event whose cancellation reaches it. `None` if no handler involved is cancellable, and after a move.
    pub(crate) origin: Option<TopicOffset>,
    /// The size of its rows. An erasure of an asked key does not lower it.
    pub(crate) stored_bytes: usize,
    /// One item for each request.
    pub(crate) items: Vec<Item>,
    pub(crate) event: EventTemplate,
    /// The offsets of the events that it has had.
    pub(crate) events: Vec<Offset>,
    pub(crate) deadline_ms: u64,
    /// The items that are not closed.
    pub(crate) n_awaited: u32,
    /// `None` until the ask has ended. Then the numbers of the late answers that are in no event yet.
    pub(crate) late: Option<Range<u32>>,
    /// The requests that the leader has to append, in their order.
    pub(crate) queue: VecDeque<Unsent>,
    pub(crate) queue_bytes: usize,
    /// The priority of the queued requests.
    pub(crate) priority: Priority,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    /// The group that is asked.
    pub(crate) group: GroupId,
    pub(crate) topic: TopicId,
    /// It is 0 for a request without a key, and after an erasure.
    pub(crate) key_hash: u64,
    pub(crate) stage: ItemStage,
    /// Whether its handler was cancellable when the ask was made.
    pub(crate) is_cancellable: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ItemStage {
    Unsent,
    /// The table of requests has it at this offset.
    Open(Offset),
    /// It is answered or erased.
    Closed,
}

/// The parts of the event with the answers that the asking call has chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventTemplate {
    pub(crate) id: String,
    pub(crate) kind: String,
    pub(crate) key: Bytes,
    pub(crate) headers: Bytes,
}

/// A queued request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unsent {
    pub(crate) idx: u32,
    pub(crate) kind: Arc<str>,
    pub(crate) key: Bytes,
    pub(crate) headers: Bytes,
    pub(crate) payload: Bytes,
}

impl Item {
    pub(crate) const fn key(&self) -> HashedKey {
        HashedKey { topic: self.topic, hash: self.key_hash }
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.stage != ItemStage::Closed
    }
}

impl Unsent {
    /// The size of its texts. The rest takes the capacity of its open request.
    pub(crate) fn n_bytes(&self) -> usize {
        self.kind.len() + self.key.len() + self.headers.len() + self.payload.len()
    }
}

impl KeptAsk {
    /// Its memory, with that of its open requests.
    pub(crate) fn n_bytes(&self) -> usize {
        let EventTemplate { id, kind, key, headers } = &self.event;
        let of_event = id.len() + kind.len() + key.len() + headers.len();
        let of_requests = self.items.len() * ITEM_BYTES + self.n_awaited as usize * REQUEST_BYTES;
        ASK_BYTES + of_event + of_requests + self.queue_bytes + self.events.len() * EVENT_BYTES
    }

    /// The wall time at which its next event is due; 0 if it is due because of its answers.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        match &self.late {
            None if self.n_awaited > 0 => Some(self.deadline_ms),
            None => Some(0),
            Some(late) => (!late.is_empty()).then_some(0),
        }
    }

    /// Its origin, until the ask ends. After that, the asking key has moved on.
    pub(crate) fn cancellable_origin(&self) -> Option<TopicOffset> {
        self.origin.filter(|_| self.late.is_none())
    }

    /// Whether each of its answers is in an event.
    pub(crate) fn is_complete(&self) -> bool {
        self.n_awaited == 0 && self.late.as_ref().is_some_and(Range::is_empty)
    }

    pub(crate) fn item(&self, idx: u32) -> Option<&Item> {
        self.items.get(idx as usize)
    }

    pub(crate) fn put(&mut self, row: AskRow, value: Bytes, effects: &mut Vec<Effect>) {
        let key = row.key(self.id.get());
        self.stored_bytes += key.len() + value.len();
        effects.push(Effect::Write(StoreWrite::Put { table: Table::Asks(self.group), key, value }));
    }

    /// Stores the answer to a request, unless it is closed.
    pub(crate) fn answer(&mut self, idx: u32, answer: &Answer, effects: &mut Vec<Effect>) {
        if self.item(idx).is_some_and(Item::is_awaited) {
            let is_late = self.close(idx, effects);
            let row = if is_late { AskRow::LateAnswer { idx } } else { AskRow::Answer { idx } };
            self.put(row, codec::encode(answer).into(), effects);
        }
    }

    /// Removes the copies of these requests and their answers. For an awaited request, that is its answer.
    pub(crate) fn erase(&mut self, places: &[u32], effects: &mut Vec<Effect>) {
        for &idx in places {
            let Some(item) = self.items.get_mut(idx as usize) else { continue };
            item.key_hash = 0;
            if item.is_awaited() {
                self.close(idx, effects);
            }
            erase_request_rows(self.group, self.id.get(), idx, effects);
        }
        self.drop_closed_from_queue();
    }

    /// Answers the queued requests whose handlers are cancellable, and returns whether there were any.
    pub(crate) fn cancel_queued(&mut self, effects: &mut Vec<Effect>) -> bool {
        let mut places: Vec<_> = self.queue.iter().map(|it| it.idx).collect();
        places.retain(|&idx| self.item(idx).is_some_and(|item| item.is_cancellable));
        for &idx in &places {
            self.answer(idx, &Answer::Cancelled, effects);
        }
        self.drop_closed_from_queue();
        !places.is_empty()
    }

    fn drop_closed_from_queue(&mut self) {
        self.queue.retain(|it| self.items.get(it.idx as usize).is_some_and(Item::is_awaited));
        self.queue_bytes = self.queue.iter().map(Unsent::n_bytes).sum();
    }

    /// Takes the requests before the place `end` out of the queue. Those that were not appended have no receiver.
    pub(crate) fn dequeue(&mut self, end: u32, effects: &mut Vec<Effect>) {
        let n_taken = self.queue.partition_point(|it| it.idx < end);
        let taken: Vec<_> = self.queue.drain(..n_taken).collect();
        self.queue_bytes -= taken.iter().map(Unsent::n_bytes).sum::<usize>();
        for Unsent { idx, .. } in taken {
            if self.item(idx).is_some_and(|item| item.stage == ItemStage::Unsent) {
                self.answer(idx, &Answer::Unavailable, effects);
            }
        }
    }

    /// Whether its next event can have these late answers, or with `None` can end it.
    pub(crate) fn can_deliver(&self, late: Option<&Range<u32>>) -> bool {
        match (late, &self.late) {
            (None, None) => true,
            (Some(late), Some(due)) => {
                late.start == due.start && !late.is_empty() && late.end <= due.end
            }
            _ => false,
        }
    }

    /// Notes an event that [`KeptAsk::can_deliver`] has allowed, and that has got this offset.
    pub(crate) fn deliver(
        &mut self,
        late: Option<&Range<u32>>,
        offset: Offset,
        effects: &mut Vec<Effect>,
    ) {
        self.late.get_or_insert(0..0).start = late.map_or(0, |late| late.end);
        self.events.push(offset);
        if late.is_none() {
            self.put(AskRow::End, codec::encode(&(self.items.len() as u32)).into(), effects);
        }
    }

    /// Validates a decoded ask.
    pub(crate) fn is_sound(&self) -> bool {
        self.n_awaited as usize == self.items.iter().filter(|item| item.is_awaited()).count()
            && self.queue_bytes == self.queue.iter().map(Unsent::n_bytes).sum::<usize>()
            && !self.is_complete()
    }

    /// Closes an awaited item, and returns whether it is late.
    fn close(&mut self, idx: u32, effects: &mut Vec<Effect>) -> bool {
        self.items.get_mut(idx as usize).expect("the item is awaited").stage = ItemStage::Closed;
        self.n_awaited -= 1;
        let Some(late) = &mut self.late else { return false };
        let number = late.end;
        late.end += 1;
        self.put(AskRow::Arrival { number }, codec::encode(&idx).into(), effects);
        true
    }
}

/// Deletes the answer to a request of an ask, and empties the copy of that request.
pub(crate) fn erase_request_rows(group: GroupId, ask: u64, idx: u32, effects: &mut Vec<Effect>) {
    let table = Table::Asks(group);
    let request = AskRow::Request { idx };
    let keys = AskRow::Answer { idx }.until(request, ask);
    effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys }));
    let key = request.key(ask);
    effects.push(Effect::Write(StoreWrite::Put { table, key, value: Bytes::new() }));
}
