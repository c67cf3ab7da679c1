//! Timers: turns the timers of a stateful group into [events](tidings_types::timer) when they are due.
//!
//! ```text
//!   index of timers ──read──▶ one command: out of the index, and appended to the timer topic
//! ```
//!
//! This needs neither rows nor keys. If a timer is cancelled between the read and the command, its event
//! finds no timer in the row and is skipped. Only the earliest time is in memory, so a group can have any
//! number of timers, and an idle group reads nothing.

use std::sync::Arc;

use bytes::Bytes;
use tidings_types::derived_id::timer_id;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::key::key_hash;
use tidings_types::layout::command::Command;
use tidings_types::layout::headers::{self, HEX, KEY_ENCODING};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::row::RowTimer;
use tidings_types::limits::TIMER_BATCH_BYTES;
use tidings_types::ownership::Ownership;
use tidings_types::timer::FiredTimer;

use crate::dispatcher::keyed_state::store_reader::StoreReader;
use crate::dispatcher::outcomes::pending_proposals::{LOST_PAUSE_MS, PendingProposal};
use crate::dispatcher::turn::TurnContext;
use crate::held_keys::HeldKeys;
use crate::task::{StoreQuery, StoreResult};

/// The longest wait for a timer. Wall time can jump, so it is looked at this often while a timer is set.
const WAIT_MAX_MS: u64 = 1_000;
/// Pause after a read that has found only the timers of held keys.
const HELD_PAUSE_MS: u64 = 20;

/// The timers of one group.
#[derive(Debug)]
pub(crate) struct Timers {
    topic: TopicId,
    /// The wall time before which no timer is due, apart from the timers that are being read or fired. `None` if there
    /// is no other timer.
    next_ms: Option<u64>,
    reader: StoreReader,
    is_firing: bool,
    /// Present in a cell, where the timers of moving keys do not fire.
    ownership: Option<Arc<Ownership>>,
}

impl Timers {
    /// The timers of a group with this timer topic. The first call of [`Timers::advance`] reads the index.
    pub(crate) fn new(topic: TopicId) -> Self {
        Self {
            topic,
            next_ms: Some(0),
            reader: StoreReader::default(),
            is_firing: false,
            ownership: None,
        }
    }

    /// Takes the partitions of the cell. After a change, timers may be due that the last read has left out.
    pub(crate) fn set_ownership(&mut self, ownership: Option<&Arc<Ownership>>) {
        if self.ownership.as_ref() != ownership {
            self.ownership = ownership.cloned();
            self.note(0);
        }
    }

    /// Notes that the index has a timer with this time.
    pub(crate) fn note(&mut self, due_ms: u64) {
        self.next_ms = Some(self.next_ms.map_or(due_ms, |next_ms| next_ms.min(due_ms)));
    }

    /// Reads the timers that are due, unless other timers are on their way.
    pub(crate) fn advance(&mut self, turn: &mut TurnContext<'_>) {
        let is_free = !self.is_firing && self.reader.is_free(turn);
        if is_free && self.next_ms.is_some_and(|next_ms| next_ms <= turn.wall_ms) {
            self.next_ms = None;
            let ownership = self.ownership.clone();
            self.reader.read(StoreQuery::Timers { until_ms: turn.wall_ms, ownership }, turn);
        }
    }

    pub(crate) fn awaits(&self, result: &StoreResult) -> bool {
        self.reader.awaits(result)
    }

    /// Fires the timers that were read, as far as they are due and fit into one command.
    pub(crate) fn end_read(
        &mut self,
        result: StoreResult,
        held: &HeldKeys,
        turn: &mut TurnContext<'_>,
    ) {
        if result.rows.is_err() {
            self.note(0);
        }
        let mut index_keys = Vec::new();
        let mut records = RecordsBuilder::with_capacity(0);
        let found = self.reader.end_read(result, turn).unwrap_or_default();
        let n_found = found.len();
        let mut has_held = false;
        for (number, (index_key, _)) in (1..).zip(found) {
            let (timer, key) =
                RowTimer::parse_index_key(index_key.clone()).expect("the state machine wrote it");
            // The last timer tells when to read again, because the read may have stopped at its limit.
            let must_wait = turn.wall_ms < timer.due_ms || records.n_bytes() >= TIMER_BATCH_BYTES;
            if must_wait || number == n_found {
                self.note(timer.due_ms);
            }
            if must_wait {
                break;
            }
            if held.contains_in(self.topic, key_hash(&key, "")) {
                self.note(timer.due_ms);
                has_held = true;
                continue;
            }
            push_event(&mut records, timer, &key);
            index_keys.push(index_key.to_vec());
        }
        if !index_keys.is_empty() {
            let records = records.finish(self.topic, ProducerId::NONE, Sequence::new(0)).into();
            let command = Command::FireTimers { group: turn.group, index_keys, records };
            self.is_firing = true;
            turn.propose(PendingProposal::Timers, command.encode().into());
        } else if has_held {
            self.reader.pause(HELD_PAUSE_MS, turn.now_ms);
        }
    }

    /// Abandons the current read. A read from before an erasure could write an erased key to the timer topic.
    pub(crate) fn abandon_read(&mut self) {
        if self.reader.abandon() {
            self.note(0);
        }
    }

    pub(crate) const fn proposal_applied(&mut self) {
        self.is_firing = false;
    }

    /// Takes the reply that the command to fire timers was refused, or may be lost. The timers are still in the index,
    /// so they are read again.
    pub(crate) fn proposal_lost(&mut self, now_ms: u64) {
        self.is_firing = false;
        self.reader.pause(LOST_PAUSE_MS, now_ms);
        self.note(0);
    }

    /// The wall time at which the next timer can be due.
    pub(crate) const fn next_ms(&self) -> Option<u64> {
        self.next_ms
    }

    /// The cluster time at which the next timer may be read.
    pub(crate) fn wake_ms(&self, turn: &TurnContext<'_>) -> Option<u64> {
        let wait_ms = self.next_ms?.saturating_sub(turn.wall_ms).min(WAIT_MAX_MS);
        Some(self.reader.read_after_ms().max(turn.now_ms + wait_ms))
    }
}

fn push_event(records: &mut RecordsBuilder, timer: RowTimer, key: &Bytes) {
    let mut id = [0; ID_BYTES];
    let id = timer_id(&timer, key, &mut id);
    let mut headers = Vec::new();
    if timer.token & RowTimer::HEX_KEY_BIT != 0 {
        headers::put(&mut headers, KEY_ENCODING, HEX);
    }
    let time_ms = timer.due_ms;
    let fired = FiredTimer::new(timer, key);
    let payload = serde_json::to_vec(&fired).expect("a timer is plain data");
    let kind = fired.event_type();
    records.push(&NewEvent { id, kind, key, time_ms, headers: &headers, payload: &payload });
}
