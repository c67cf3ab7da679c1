//! Reads the [complete asks](tidings_types::layout::complete_ask) that have an event at certain offsets.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use tidings_store::{Store, StoreError};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::complete_ask::{CompleteAsk, EventRow, KeysRow};
use tidings_types::layout::dead_letter::DeadLetterKey;
use tidings_types::offset::Offset;
use tidings_types::store::Table;

use crate::task::corruption::corrupted;

/// The most scans and rows of events in one read.
pub(crate) const READ_ROWS_MAX: usize = 4_096;
/// The most events of the asks that one read returns, unless a single ask has more. So they fit into a command.
const READ_EVENTS_MAX: usize = 32_768;
const PAGE_ROWS: usize = 64;

/// A request of the sweeper to the store.
#[derive(Debug)]
pub struct AskRead {
    pub(crate) group: GroupId,
    /// The timer topic of the group.
    pub(crate) topic: TopicId,
    pub(crate) offsets: VecDeque<Range<Offset>>,
    /// Whether the group had dead letters of that topic when the read began.
    pub(crate) has_dead_letters: bool,
}

/// The result of an [`AskRead`].
#[derive(Debug)]
pub(crate) struct FoundAsks {
    /// The asks, each once. Those of which an event is a dead letter are left out.
    pub(crate) asks: Vec<CompleteAsk>,
    /// The offsets that the read has not reached.
    pub(crate) unread: VecDeque<Range<Offset>>,
}

impl AskRead {
    pub(crate) fn run(mut self, store: &Store) -> Result<FoundAsks, StoreError> {
        let table = Table::Asks(self.group);
        let mut asks = Vec::new();
        let mut seen = BTreeSet::new();
        let mut n_rows = 0;
        let mut n_events = 0;
        while n_rows < READ_ROWS_MAX
            && let Some(Range { mut start, end }) = self.offsets.pop_front()
        {
            let keys = EventRow::all_in(start..end);
            let page = store.scan(table, &keys, PAGE_ROWS, usize::MAX)?.value;
            n_rows += page.rows.len().max(1);
            let mut events = Vec::with_capacity(page.rows.len());
            for (key, value) in &page.rows {
                let event = EventRow::parse(key, value).map_err(corrupted)?;
                start = event.offset.next();
                if seen.insert(event.ask) {
                    events.push(event);
                }
            }
            let keys: Vec<_> = events.iter().map(|it| KeysRow::asker_key(it.ask)).collect();
            for (event, value) in events.iter().zip(store.get(table, &keys)?.value) {
                let row =
                    value.map(|value| KeysRow::parse(&value)).transpose().map_err(corrupted)?;
                // An erasure has removed the ask between the reads.
                let Some(KeysRow::Asker { ask, .. }) = row else { continue };
                if n_events > 0 && n_events + ask.events.len() > READ_EVENTS_MAX {
                    self.offsets.push_front(event.offset..end);
                    return Ok(FoundAsks { asks, unread: self.offsets });
                }
                n_events += ask.events.len();
                if !self.has_dead_letters || !self.has_dead_event(store, &ask)? {
                    asks.push(ask);
                }
            }
            if page.has_more && start < end {
                self.offsets.push_front(start..end);
            }
        }
        Ok(FoundAsks { asks, unread: self.offsets })
    }

    fn has_dead_event(&self, store: &Store, ask: &CompleteAsk) -> Result<bool, StoreError> {
        let key = |&offset: &Offset| {
            DeadLetterKey { topic: self.topic, position: offset.into(), offset }.encode()
        };
        let keys: Vec<_> = ask.events.iter().map(key).collect();
        Ok(store.get(Table::DeadLetters(self.group), &keys)?.value.iter().any(Option::is_some))
    }
}
