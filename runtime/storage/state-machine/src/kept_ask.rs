//! The record of one ask in memory, and the writes to its [rows](tidings_types::layout::ask_rows).
//!
//! Context, requests and answers are only in the store. The record has what decides the next step, and the hashes of
//! all keys, so that an erasure finds the rows without reading them.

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
use tidings_types::offset::{LogIndex, Offset};
use tidings_types::store::{StoreWrite, Table};

use crate::request_table::{AskId, REQUEST_BYTES};

/// The bytes with which the parts of an ask count, without their texts. Each is more than its size in a checkpoint.
const ASK_BYTES: usize = 96;
const ITEM_BYTES: usize = 32;
const EVENT_BYTES: usize = 24;
const PROGRESS_BYTES: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeptAsk {
    pub(crate) id: AskId,
    /// The group that asks.
    pub(crate) group: GroupId,
    /// The timer topic of that group.
    pub(crate) topic: TopicId,
    /// The hash of the key that asks.
    pub(crate) key_hash: u64,
    pub(crate) made_at: LogIndex,
    /// The size of its rows. An erasure of an asked key does not lower it.
    pub(crate) stored_bytes: usize,
    /// One item for each request.
    pub(crate) items: Vec<Item>,
    /// Its events that are unsettled or dead letters.
    pub(crate) n_events: u32,
    /// `None` once each answer is in an event.
    pub(crate) progress: Option<Box<Progress>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    /// The group that is asked.
    pub(crate) group: GroupId,
    pub(crate) topic: TopicId,
    /// It is 0 for a request without a key, and after an erasure.
    pub(crate) key_hash: u64,
    pub(crate) stage: ItemStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ItemStage {
    Unsent,
    /// The table of requests has it at this offset.
    Open(Offset),
    /// It is answered or erased.
    Closed,
}

/// The part of an ask that it needs for its further events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The id, the type, the key and the headers of its event.
    pub(crate) id: String,
    pub(crate) kind: String,
    pub(crate) key: Bytes,
    pub(crate) headers: Bytes,
    pub(crate) deadline_ms: u64,
    /// The items that are not closed.
    pub(crate) n_awaited: u32,
    /// `None` until the ask has ended. Then the numbers of the late answers that are in no event yet.
    pub(crate) late: Option<Range<u32>>,
    /// The requests that the leader has to append, in their order.
    pub(crate) queue: VecDeque<Unsent>,
    pub(crate) queue_bytes: usize,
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
    pub(crate) fn is_awaited(&self) -> bool {
        self.stage != ItemStage::Closed
    }
}

impl Unsent {
    /// The size of its texts. The rest takes the room of its open request.
    pub(crate) fn n_bytes(&self) -> usize {
        self.kind.len() + self.key.len() + self.headers.len() + self.payload.len()
    }
}

impl KeptAsk {
    /// Its memory, with that of its open requests.
    pub(crate) fn n_bytes(&self) -> usize {
        let of_progress = self.progress.as_ref().map_or(0, |it| {
            let of_event = it.id.len() + it.kind.len() + it.key.len() + it.headers.len();
            PROGRESS_BYTES + of_event + it.n_awaited as usize * REQUEST_BYTES + it.queue_bytes
        });
        ASK_BYTES
            + self.items.len() * ITEM_BYTES
            + self.n_events as usize * EVENT_BYTES
            + of_progress
    }

    /// The wall time at which its next event is due; 0 if it is due because of its answers.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        let progress = self.progress.as_ref()?;
        match &progress.late {
            None if progress.n_awaited > 0 => Some(progress.deadline_ms),
            None => Some(0),
            Some(late) => (!late.is_empty()).then_some(0),
        }
    }

    pub(crate) fn has_queue(&self) -> bool {
        self.progress.as_ref().is_some_and(|it| !it.queue.is_empty())
    }

    /// Whether nothing will read its rows any more.
    pub(crate) const fn is_finished(&self) -> bool {
        self.progress.is_none() && self.n_events == 0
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
        let table = Table::Asks(self.group);
        for &idx in places {
            let Some(item) = self.items.get_mut(idx as usize) else { continue };
            item.key_hash = 0;
            if item.is_awaited() {
                self.close(idx, effects);
            }
            let keys = AskRow::Answer { idx }.until(AskRow::Request { idx }, self.id.get());
            effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys }));
            self.put(AskRow::Request { idx }, Bytes::new(), effects);
        }
        let items = &self.items;
        if let Some(progress) = &mut self.progress {
            progress.queue.retain(|it| items.get(it.idx as usize).is_some_and(Item::is_awaited));
            progress.queue_bytes = progress.queue.iter().map(Unsent::n_bytes).sum();
        }
    }

    /// Takes the requests before the place `end` out of the queue. Those that were not appended have no receiver.
    pub(crate) fn dequeue(&mut self, end: u32, effects: &mut Vec<Effect>) {
        let Some(progress) = &mut self.progress else { return };
        let n_taken = progress.queue.partition_point(|it| it.idx < end);
        let taken: Vec<_> = progress.queue.drain(..n_taken).collect();
        progress.queue_bytes -= taken.iter().map(Unsent::n_bytes).sum::<usize>();
        for Unsent { idx, .. } in taken {
            if self.item(idx).is_some_and(|item| item.stage == ItemStage::Unsent) {
                self.answer(idx, &Answer::Unavailable, effects);
            }
        }
    }

    /// Whether its next event can have these late answers, or with `None` can end it.
    pub(crate) fn can_deliver(&self, late: Option<&Range<u32>>) -> bool {
        self.progress.as_ref().is_some_and(|progress| match (late, &progress.late) {
            (None, None) => true,
            (Some(late), Some(due)) => {
                late.start == due.start && !late.is_empty() && late.end <= due.end
            }
            _ => false,
        })
    }

    /// Counts an event that [`KeptAsk::can_deliver`] has allowed.
    pub(crate) fn deliver(&mut self, late: Option<&Range<u32>>, effects: &mut Vec<Effect>) {
        let Some(progress) = &mut self.progress else { return };
        let due = progress.late.get_or_insert(0..0);
        due.start = late.map_or(0, |late| late.end);
        if due.start == due.end && progress.n_awaited == 0 {
            self.progress = None;
        }
        self.n_events += 1;
        if late.is_none() {
            self.put(AskRow::End, codec::encode(&(self.items.len() as u32)).into(), effects);
        }
    }

    /// Validates a decoded ask.
    pub(crate) fn is_sound(&self) -> bool {
        let n_awaited = self.items.iter().filter(|item| item.is_awaited()).count();
        self.progress.as_ref().map_or(n_awaited == 0, |it| {
            it.n_awaited as usize == n_awaited
                && it.queue_bytes == it.queue.iter().map(Unsent::n_bytes).sum::<usize>()
        })
    }

    /// Closes an awaited item, and returns whether it is late.
    fn close(&mut self, idx: u32, effects: &mut Vec<Effect>) -> bool {
        self.items.get_mut(idx as usize).expect("the item is awaited").stage = ItemStage::Closed;
        let progress = self.progress.as_mut().expect("an ask with an awaited item has progress");
        progress.n_awaited -= 1;
        let Some(late) = &mut progress.late else { return false };
        let number = late.end;
        late.end += 1;
        self.put(AskRow::Arrival { number }, codec::encode(&idx).into(), effects);
        true
    }
}
