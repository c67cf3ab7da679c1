//! Publishers that choose their ids, and publish the same events again at any process and at any time.
//!
//! Each such event must be stored once, and every answer must name its one position. The history has
//! each event once and without a result, because its checker expects consecutive offsets for a call.
//!
//! I67: an event with a stored ID and another key must be rejected. It is not in the history, so the checker would take
//! it for made up if it were stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidings_core::error::BatchResult;
use tidings_core::stored::StoredEvent;
use tidings_core::{Input, PublishedBatch};
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::OffsetRange;
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::sync::{BatchCell, section_bytes};

use crate::payload;
use crate::simulation::Simulation;
use crate::workload::key_text;

/// The number of events that count as the newest. Most repeats are of the newest events, whose first publish may still
/// be under way.
const NEWEST_EVENTS: usize = 3;

/// The events with chosen ids.
#[derive(Debug, Default)]
pub(crate) struct ChosenIds {
    /// Number and key of the events of each topic, oldest first.
    published: BTreeMap<TopicId, Vec<(u64, u64)>>,
    /// The offset of each event, once a node has applied it.
    offsets: BTreeMap<u64, Option<u64>>,
    /// Events with an answer that did not say `duplicate`.
    answered_as_new: BTreeSet<u64>,
    /// The events that have the ID of another event.
    reusing: BTreeSet<u64>,
    open: Vec<OpenRequest>,
}

#[derive(Debug)]
struct OpenRequest {
    cell: Arc<BatchCell<BatchResult>>,
    /// Index of its first event in the batch.
    idx: u32,
    events: Vec<u64>,
}

impl Simulation {
    /// Publishes a mix of new events and of events that were published before, also in this request.
    pub(crate) fn publish_with_ids(&mut self, at: usize, topic: TopicId) -> Option<()> {
        let events: Vec<_> =
            (0..self.rng.between(1, 6)).map(|_| self.new_or_repeated(topic)).collect();
        self.send_with_ids(at, topic, events, None)
    }

    /// Publishes an event that has the ID and the type of a stored event, and another key.
    pub(crate) fn reuse_id(&mut self, at: usize, topic: TopicId) -> Option<()> {
        let (original, key) = self.rng.pick(self.chosen_ids.published.get(&topic)?)?;
        self.chosen_ids.offsets.get(&original).copied().flatten()?;
        let event = self.calls.event();
        self.chosen_ids.reusing.insert(event);
        self.send_with_ids(at, topic, vec![(event, key + 1)], Some(original))
    }

    /// Publishes events, each a number and a key. With an `original`, they get its ID and its type.
    fn send_with_ids(
        &mut self,
        at: usize,
        topic: TopicId,
        events: Vec<(u64, u64)>,
        original: Option<u64>,
    ) -> Option<()> {
        let parts = events.iter().map(|&(event, key)| {
            let named = original.unwrap_or(event);
            let content = payload::encode(event, key, (event % 50) as usize);
            (format!("event-{named}"), self.plan.workload.event_type(named), key_text(key), content)
        });
        let parts: Vec<_> = parts.collect();
        let request = parts.iter().map(|(id, kind, key, payload)| {
            let kind = kind.name();
            let key = key.as_bytes();
            NewEvent { id, kind, key, time_ms: 0, headers: &[], payload }
        });
        let request: Vec<_> = request.collect();
        let now = self.mono(at);
        let running = self.running_mut(at)?;
        let permit = running.gate.try_acquire(section_bytes(&request))?;
        let checks = vec![DuplicateCheck::Id; request.len()];
        let pushed = running.batches.of(topic).push_all(&request, &checks, permit, now);
        let id = self.id(at);
        self.trace.line(self.now_us, || format!("{id} publishes {events:?} with ids"));
        let events = events.into_iter().map(|(event, _)| event).collect();
        self.chosen_ids.open.push(OpenRequest { cell: pushed.cell, idx: pushed.idx, events });
        if pushed.must_kick {
            self.send_input(at, Input::BatchReady(topic));
        }
        Some(())
    }

    fn new_or_repeated(&mut self, topic: TopicId) -> (u64, u64) {
        let all = self.chosen_ids.published.get(&topic).map(Vec::as_slice).unwrap_or_default();
        let candidates = match self.rng.below(10) {
            0..4 => &[],
            4..8 => all.rchunks(NEWEST_EVENTS).next().unwrap_or_default(),
            _ => all,
        };
        if let Some(repeated) = self.rng.pick(candidates) {
            return repeated;
        }
        let event = self.calls.event();
        let key = self.rng.below(self.plan.n_keys);
        self.record_unanswered(event, key, topic.get());
        self.chosen_ids.published.entry(topic).or_default().push((event, key));
        self.chosen_ids.offsets.insert(event, None);
        (event, key)
    }

    /// Checks events that a node has appended to a topic.
    pub(crate) fn check_stored_once(&mut self, offset_range: OffsetRange, events: &[u64]) {
        for (event, offset) in events.iter().zip(offset_range.first.get()..) {
            let Some(known) = self.chosen_ids.offsets.get_mut(event) else { continue };
            let first = *known.get_or_insert(offset);
            if first != offset {
                self.fail(format!("event {event} with an id is stored at {first} and at {offset}"));
            }
        }
    }

    /// Checks the answers to the requests of a batch.
    pub(crate) fn check_answers_with_ids(&mut self, batch: &PublishedBatch) {
        let is_in_it = |open: &mut OpenRequest| Arc::ptr_eq(&open.cell, &batch.cell);
        let ended: Vec<_> = self.chosen_ids.open.extract_if(.., is_in_it).collect();
        let Ok(stored) = &batch.result else { return };
        for (event, idx) in ended.into_iter().flat_map(|it| it.events.into_iter().zip(it.idx..)) {
            let StoredEvent { position, is_duplicate } = stored.event(idx);
            if self.chosen_ids.reusing.contains(&event) {
                self.stats.rejected_ids += 1;
                if position.offset.get() != Duplicate::ID_IN_USE {
                    self.fail(format!("I67: event {event} reuses an ID, and gets {position}"));
                }
                continue;
            }
            self.stats.duplicates += u64::from(is_duplicate);
            let offset = self.chosen_ids.offsets.get(&event).copied().flatten();
            if offset != Some(position.offset.get()) {
                self.fail(format!("event {event} is at {offset:?}, but its answer is {position}"));
            }
            if !is_duplicate && !self.chosen_ids.answered_as_new.insert(event) {
                self.fail(format!("two answers say that event {event} is new"));
            }
        }
    }
}
