//! Healthy batch: first attempts of different keys, which the scheduler tracks as a whole.
//!
//! ```text
//!   Filling ─┬───────────────────────┬▶ InFlight ─┬▶ Acked ────┬▶ settled
//!            └▶ Reading ──▶ Ready ───┘            └▶ Reported ─┘
//!               (in a stateful group)                (with rows or emitted events)
//! ```
//!
//! Its events share the memory of their sections. Those that a member returns become a batch of their own. Whenever anything
//! else happens to one of them, the batch is *taken apart* into [tracked events](super::tracked_events).

use std::ops::Range;

use bytes::Bytes;
use tidings_core::worker_batches::{BatchReport, Delivery, Successes};
use tidings_types::id::{TopicId, TypeHash};
use tidings_types::layout::acks::AckKind;
use tidings_types::layout::key_transactions::SettledEvent;
use tidings_types::layout::records::Event;
use tidings_types::layout::row::row_bytes;
use tidings_types::limits::DELIVERY_BYTES_MAX;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};

use crate::dispatcher::events::tracked_events::{Order, Payloads, Stage};
use crate::dispatcher::members::in_flight::MemberBatch;

/// The largest event in a healthy batch. The batch is full while it still has capacity for one.
pub(crate) const HEALTHY_EVENT_BYTES_MAX: usize = DELIVERY_BYTES_MAX / 4;
/// The size of the scanned sections at which a batch is full, even if it has few of their events.
const SECTIONS_BYTES_MAX: usize = 4 * DELIVERY_BYTES_MAX;

/// Identifies a healthy batch in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HealthyId(u64);

impl HealthyId {
    /// Advances to the next ID, and returns it.
    pub(crate) const fn advance(&mut self) -> Self {
        self.0 += 1;
        *self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HealthyStage {
    /// The scan may add events. Without state, it can be delivered.
    Filling,
    /// Its rows are being read.
    Reading,
    Ready,
    InFlight,
    /// All events have succeeded without rows and emitted events, and their acks are in the outcome queue.
    Acked,
    /// All events have succeeded, and their transaction is in the key commits.
    Reported,
}

impl HealthyStage {
    /// The stage in which its events count.
    pub(crate) const fn counted(self) -> Stage {
        match self {
            Self::Filling | Self::Reading | Self::Ready => Stage::Waiting,
            Self::InFlight => Stage::InFlight,
            Self::Acked | Self::Reported => Stage::Done,
        }
    }
}

#[derive(Debug)]
pub(crate) struct HealthyEvent {
    pub(crate) at: TopicOffset,
    pub(crate) order: Order,
    pub(crate) type_hash: TypeHash,
    /// Whether its member has reported that its type has no handler.
    pub(crate) is_ignored: bool,
    pub(crate) is_settled: bool,
    pub(crate) event: Event,
}

impl HealthyEvent {
    /// The ack of its success.
    pub(crate) const fn settled(&self) -> SettledEvent {
        let kind = if self.is_ignored { AckKind::Ignored } else { AckKind::Handled };
        SettledEvent { position: self.at, type_hash: self.type_hash, kind }
    }
}

/// Where a delivered batch is.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) batch: MemberBatch,
    /// Its index among the [in-flight batches](crate::dispatcher::members::in_flight).
    pub(crate) idx: usize,
    /// The position of its first event there.
    pub(crate) position: usize,
}

#[derive(Debug)]
pub(crate) struct HealthyBatch {
    pub(crate) id: HealthyId,
    pub(crate) stage: HealthyStage,
    /// The cluster time at which its first event was scanned.
    pub(crate) since_ms: u64,
    /// The events in log order.
    pub(crate) events: Vec<HealthyEvent>,
    /// The committed row of each event's key, once they are read.
    pub(crate) rows: Vec<Bytes>,
    pub(crate) sent: Option<Sent>,
    /// The block of its report, until that is committed.
    pub(crate) successes: Successes,
    /// For each topic, a range that covers its events.
    spans: Vec<(TopicId, Range<Offset>)>,
    n_settled: usize,
    events_bytes: usize,
    /// The size of the sections that the scan has finished meanwhile, which its events may keep in memory.
    sections_bytes: usize,
    /// The size of its rows, and then also of its successes.
    added_bytes: usize,
}

impl HealthyBatch {
    pub(crate) fn new(id: HealthyId, n_events: usize, now_ms: u64) -> Self {
        Self {
            id,
            stage: HealthyStage::Filling,
            since_ms: now_ms,
            events: Vec::with_capacity(n_events),
            rows: Vec::new(),
            sent: None,
            successes: Successes::default(),
            spans: Vec::new(),
            n_settled: 0,
            events_bytes: 0,
            sections_bytes: 0,
            added_bytes: 0,
        }
    }

    /// The events and the memory for which it counts.
    pub(crate) fn payloads(&self) -> Payloads {
        let n_bytes = self.events_bytes.max(self.sections_bytes) + self.added_bytes;
        Payloads { n_events: self.events.len(), n_bytes }
    }

    /// Whether another event fits into a message, if each row has about `row_bytes`.
    pub(crate) const fn has_capacity(&self, row_bytes: usize) -> bool {
        self.events_bytes + self.events.len() * row_bytes
            <= DELIVERY_BYTES_MAX - HEALTHY_EVENT_BYTES_MAX
            && self.sections_bytes < SECTIONS_BYTES_MAX
    }

    pub(crate) fn push(&mut self, at: TopicOffset, order: Order, event: Event) {
        match self.spans.iter_mut().rfind(|(topic, _)| *topic == at.topic) {
            Some((_, span)) => span.end = at.offset.next(),
            None => self.spans.push((at.topic, at.offset..at.offset.next())),
        }
        self.events_bytes += event.encoded_bytes();
        let type_hash = event.type_hash();
        self.events.push(HealthyEvent {
            at,
            order,
            type_hash,
            is_ignored: false,
            is_settled: false,
            event,
        });
    }

    pub(crate) const fn add_sections(&mut self, n_bytes: usize) {
        self.sections_bytes += n_bytes;
    }

    /// Takes the rows of its first events. Returns whether all events have theirs, and still fit into a message.
    pub(crate) fn set_rows(&mut self, rows: Vec<Bytes>) -> bool {
        self.added_bytes = rows.iter().map(|row| row_bytes(row)).sum();
        self.rows = rows;
        self.rows.len() == self.events.len()
            && self.events_bytes + self.added_bytes <= DELIVERY_BYTES_MAX
    }

    /// The average size of the rows that it has got.
    pub(crate) fn mean_row_bytes(&self) -> Option<usize> {
        self.added_bytes.checked_div(self.rows.len())
    }

    pub(crate) fn deliveries(&self, epoch: GroupEpoch) -> Vec<Delivery> {
        let mut rows = self.rows.iter();
        let delivery = |healthy: &HealthyEvent| Delivery {
            row: rows.next().cloned().map(Into::into),
            ..Delivery::first_attempt(healthy.at, epoch, healthy.event.clone())
        };
        self.events.iter().map(delivery).collect()
    }

    /// Whether a report has only plain successes, and matches its events.
    pub(crate) fn is_plain_report(&self, report: &BatchReport) -> bool {
        let successes = report.outcomes.successes();
        let n_ended = successes.len() + report.n_returned as usize;
        report.outcomes.exceptions().len() == 0
            && n_ended <= self.events.len()
            && report.is_last == (n_ended == self.events.len())
            && successes.events().zip(&self.events).all(|(at, healthy)| at == healthy.at)
    }

    /// Moves the events from `start` on into a new batch. This one must be in flight.
    pub(crate) fn split_off(&mut self, start: usize, id: HealthyId) -> Self {
        let events = self.events.split_off(start);
        let rows = self.rows.split_off(start.min(self.rows.len()));
        let events_bytes = events.iter().map(|healthy| healthy.event.encoded_bytes()).sum();
        let added_bytes = rows.iter().map(|row| row_bytes(row)).sum();
        self.events_bytes -= events_bytes;
        self.added_bytes -= added_bytes;
        Self {
            id,
            events,
            rows,
            sent: self.sent.map(|sent| Sent { position: sent.position + start, ..sent }),
            successes: Successes::default(),
            spans: self.spans.clone(),
            events_bytes,
            added_bytes,
            ..*self
        }
    }

    /// Takes a block with a success for each event, and the stage that follows.
    pub(crate) fn succeed(&mut self, successes: &Successes) {
        let mut needs_transaction = !self.rows.is_empty() || successes.joined().is_some();
        for (healthy, success) in self.events.iter_mut().zip(successes.iter()) {
            healthy.is_ignored = success.is_ignored;
            needs_transaction |= success.sections().next().is_some();
        }
        if needs_transaction {
            self.added_bytes += successes.n_bytes();
            self.successes = successes.clone();
            self.stage = HealthyStage::Reported;
        } else {
            self.stage = HealthyStage::Acked;
        }
    }

    /// Whether it may have an event in this range.
    pub(crate) fn overlaps(&self, topic: TopicId, offsets: &Range<Offset>) -> bool {
        let mut spans = self.spans.iter();
        spans.any(|(of, span)| *of == topic && span.start < offsets.end && offsets.start < span.end)
    }

    /// Marks its events in a range as settled, and returns whether there were any.
    pub(crate) fn settle(&mut self, topic: TopicId, offsets: &Range<Offset>) -> bool {
        let n_before = self.n_settled;
        for healthy in &mut self.events {
            if healthy.at.topic == topic
                && offsets.contains(&healthy.at.offset)
                && !healthy.is_settled
            {
                healthy.is_settled = true;
                self.n_settled += 1;
            }
        }
        self.n_settled > n_before
    }

    pub(crate) const fn is_settled(&self) -> bool {
        self.n_settled == self.events.len()
    }

    /// Its events that are not settled.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = TopicOffset> {
        self.events.iter().filter(|healthy| !healthy.is_settled).map(|healthy| healthy.at)
    }
}
