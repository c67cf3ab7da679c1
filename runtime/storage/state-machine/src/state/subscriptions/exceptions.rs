//! Exceptions: why a subscription settled an event without handling it.
//!
//! A success leaves no record. An event was handled if it is settled, has no exception here, and the
//! [replay marks](crate::state::replays::marks) call it neither ignored nor undelivered:
//!
//! ```text
//!   offset          0 1 2 3 4 5 6 7 8 9
//!   settled         x x x x x x x x . x
//!   unknown         x x . . . . . . . .     older exceptions, forgotten at the limit
//!   dead-lettered   . . . x . . . . . .
//!   cancelled       . . . . . x x . . .
//!   so, handled     . . x . x . . x . x
//! ```
//!
//! Exceptions have their own limit, so a service that skips many events never displaces the marks that replays need.
//!
//! Invariant: an event has at most one exception. Forgetting turns it into [`Exception::Unknown`], never into a success.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tidings_types::layout::acks::Exception;
use tidings_types::offset::Offset;

use crate::state::subscriptions::cursor::Cursor;

/// The offsets that have each exception. No set is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exceptions(BTreeMap<Exception, Cursor>);

impl Exceptions {
    /// The exceptions of a subscription that does not know how it settled these events.
    pub(crate) fn unknown(settled: Cursor) -> Self {
        let mut exceptions = Self::default();
        if settled.end() > Offset::ZERO {
            exceptions.0.insert(Exception::Unknown, settled);
        }
        exceptions
    }

    pub(crate) fn get(&self, offset: Offset) -> Option<Exception> {
        let (&exception, _) = self.0.iter().find(|(_, offsets)| offsets.is_acked(offset))?;
        Some(exception)
    }

    /// The offset after the last exception.
    pub(crate) fn end(&self) -> Offset {
        self.0.values().map(Cursor::end).max().unwrap_or(Offset::ZERO)
    }

    /// Replaces an event's exception.
    pub(crate) fn set(&mut self, offset: Offset, exception: Exception) {
        self.set_all(offset..offset.next(), exception);
    }

    /// Replaces the exceptions in a non-empty range.
    pub(crate) fn set_all(&mut self, events: Range<Offset>, exception: Exception) {
        self.clear(events.clone());
        self.0.entry(exception).or_insert(Cursor::new(Offset::ZERO)).ack(events);
    }

    pub(crate) fn clear(&mut self, events: Range<Offset>) {
        self.0.retain(|_, offsets| {
            offsets.remove(events.clone());
            offsets.end() > Offset::ZERO
        });
    }

    pub(crate) fn n_ranges(&self) -> usize {
        self.0.values().map(Cursor::n_ranges).sum()
    }

    /// Forgets the oldest outcomes until at most this many ranges remain.
    pub(crate) fn shrink_to(&mut self, n_ranges_max: usize) {
        while self.n_ranges() > n_ranges_max {
            let oldest = self.0.values().filter_map(Cursor::first_range_end).min();
            self.set_all(Offset::ZERO..oldest.expect("some set has a range"), Exception::Unknown);
        }
    }
}
