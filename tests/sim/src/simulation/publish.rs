//! Publishers: they call random nodes, and each call must get exactly one result.

use std::sync::Arc;

use tidings_checker::history::HistoryEvent;
use tidings_core::error::PublishError;
use tidings_core::{Input, PublishedBatch};
use tidings_types::event::NewEvent;
use tidings_types::id::TopicId;
use tidings_types::retention::Retention;
use tidings_types::sync::section_bytes;

use crate::event_queue::SimEvent;
use crate::node::OpenCall;
use crate::payload;
use crate::simulation::{MS, Simulation};
use crate::workload::{KEYLESS, key_text};

/// All publish calls of a run.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// For each call the index of its node, until it has a result.
    open: Vec<Option<usize>>,
    /// Whether each call was acknowledged.
    is_stored: Vec<bool>,
    n_open: usize,
    n_events: u64,
}

impl Calls {
    /// Number of calls without a result.
    pub(crate) const fn n_open(&self) -> usize {
        self.n_open
    }

    fn start(&mut self, at: usize) -> u64 {
        self.open.push(Some(at));
        self.is_stored.push(false);
        self.n_open += 1;
        self.open.len() as u64 - 1
    }

    /// Whether a call was acknowledged.
    pub(crate) fn is_stored(&self, call: u64) -> bool {
        self.is_stored.get(call as usize).copied().unwrap_or_default()
    }

    /// Stores the result of a call. Returns `false` if it had one already.
    fn end(&mut self, call: u64, is_stored: bool) -> bool {
        if let Some(known) = self.is_stored.get_mut(call as usize) {
            *known |= is_stored;
        }
        let is_open = self.open.get_mut(call as usize).and_then(Option::take).is_some();
        self.n_open -= usize::from(is_open);
        is_open
    }

    /// Returns a unique event number.
    pub(crate) const fn event(&mut self) -> u64 {
        self.n_events += 1;
        self.n_events
    }

    /// Creates a call for an emitted event, which gets no result.
    pub(crate) fn emitting(&mut self) -> u64 {
        self.open.push(None);
        self.is_stored.push(false);
        self.open.len() as u64 - 1
    }

    fn of_node(&self, at: usize) -> Vec<u64> {
        let calls = (0..).zip(&self.open);
        calls.filter(|(_, node)| **node == Some(at)).map(|(call, _)| call).collect()
    }
}

impl Simulation {
    /// Publishes one or more events at a random node.
    pub(crate) fn call(&mut self) {
        // Retention may delete events before a group exists, and the checks expect them in every group.
        let lacks_groups = self.admin.groups().len() < self.plan.groups.len();
        if lacks_groups && self.plan.retention != Retention::FOREVER {
            return self.call_later();
        }
        // The first cluster version neither catches up nor rejects a reused ID.
        if self.plan.deploys_late() && !self.has_newest_cluster_version() {
            return self.call_later();
        }
        let running = (0..self.nodes.len()).filter(|&at| {
            let node = self.node(at);
            node.running.is_some() && node.suspended_until <= self.now_us
        });
        let running: Vec<usize> = running.collect();
        let topics = self.admin.topics().to_vec();
        let (Some(at), Some(topic)) = (self.rng.pick(&running), self.rng.pick(&topics)) else {
            return self.call_later();
        };
        let n_events = match self.rng.below(100) {
            roll if roll < self.plan.workload.burst_percent => self.rng.between(10, 40),
            0..25 => self.rng.between(2, 4),
            _ => 1,
        };
        if self.publish(at, topic, n_events).is_none() {
            self.call_later();
        } else if self.rng.percent(self.plan.later_percent) {
            self.schedule_event(at);
        }
        if let Some(private) = self.tries_private_topic(at) {
            self.publish(at, private, 1);
        }
        if self.plan.chosen_ids_percent > 0 && self.rng.percent(self.plan.chosen_ids_percent) {
            self.publish_with_ids(at, topic);
        }
        if self.plan.deploys_late() && self.rng.percent(10) {
            self.reuse_id(at, topic);
        }
        // Sometimes another call follows at once and joins the batch.
        if self.rng.percent(15) {
            self.publish(at, topic, 1);
        }
        self.run_process(at);
    }

    /// Tries again later, if there is no node or topic to publish to.
    fn call_later(&mut self) {
        if !self.is_calm {
            self.after(100 * MS, SimEvent::Call);
        }
    }

    /// Publishes events at a node. Returns the number of the call, or `None` if the node does not
    /// admit it.
    pub(crate) fn publish(&mut self, at: usize, topic: TopicId, n_events: u64) -> Option<u64> {
        let now = self.mono(at);
        let mut events = Vec::new();
        let mut parts = Vec::new();
        for _ in 0..n_events {
            let event = self.calls.event();
            let n_keys = self.plan.n_keys;
            let key = match self.rng.below(n_keys + 1) {
                _ if self.rng.percent(self.plan.workload.hot_percent) => 0,
                0 if self.rng.percent(50) => KEYLESS + event,
                key => key,
            };
            // A burst must fit into the bytes that a process admits.
            let is_large = n_events < 10 && self.rng.percent(self.plan.large_percent);
            let n_filler = self.rng.below(if is_large { 6_000 } else { 400 });
            events.push((event, key));
            let kind = self.plan.workload.event_type(event).name();
            let content = payload::encode(event, key, n_filler as usize);
            parts.push((format!("event-{event}"), kind, key_text(key), content));
        }
        let events_new: Vec<NewEvent<'_>> = parts
            .iter()
            .map(|(id, kind, key, payload)| NewEvent {
                id,
                kind,
                key: key.as_bytes(),
                time_ms: 0,
                headers: &[],
                payload,
            })
            .collect();
        let n_bytes = section_bytes(&events_new);
        let permit = self.node(at).running.as_ref()?.gate.try_acquire(n_bytes)?;
        self.stats.publishes += 1;
        let call = self.calls.start(at);
        let running = self.running_mut(at)?;
        running.n_calls += 1;
        let publisher = running.publisher;
        let place = Some(running.n_calls);
        let pushed = running.batches.of(topic).push_all(&events_new, &[], permit, now);
        running.open_calls.push(OpenCall { cell: pushed.cell, call, idx: pushed.idx });
        if pushed.must_kick {
            self.send_input(at, Input::BatchReady(topic));
        }
        self.trace.note(call << 8 | at as u64);
        let id = self.id(at);
        self.trace.line(self.now_us, || format!("{id} call {call} publishes {events:?}"));
        let topic = topic.get();
        self.record(HistoryEvent::Publish { op: call, publisher, events, topic, place });
        Some(call)
    }

    /// Fails the open calls of a process that has ended.
    pub(crate) fn fail_open_calls(&mut self, at: usize) {
        for call in self.calls.of_node(at) {
            self.call_completed(call, Err("gone"), false);
        }
    }

    /// Completes all calls of a batch.
    pub(crate) fn batch_completed(&mut self, at: usize, batch: PublishedBatch) {
        self.check_answers_with_ids(&batch);
        let PublishedBatch { cell, result, permit, .. } = batch;
        drop(permit);
        let Some(running) = self.running_mut(at) else { return };
        let is_in_it = |open: &mut OpenCall| Arc::ptr_eq(&open.cell, &cell);
        let ended: Vec<OpenCall> = running.open_calls.extract_if(.., is_in_it).collect();
        for OpenCall { call, idx, .. } in ended {
            match &result {
                Ok(stored) => {
                    self.call_completed(call, Ok(stored.event(idx).position.offset.get()), true)
                }
                Err(error) => {
                    let may_be_stored = matches!(error, PublishError::Unknown);
                    self.call_completed(call, Err(error.code()), !may_be_stored);
                }
            }
        }
    }

    fn call_completed(&mut self, op: u64, result: Result<u64, &str>, is_sure: bool) {
        if !self.calls.end(op, result.is_ok()) {
            return self.fail(format!("call {op} has two results"));
        }
        self.trace.note(op << 2 | u64::from(result.is_ok()) << 1 | u64::from(is_sure));
        self.trace.line(self.now_us, || format!("call {op} ends: {result:?}"));
        let seen = match result {
            Ok(first) => {
                self.stats.acked += 1;
                HistoryEvent::Published { op, first }
            }
            Err(error) if is_sure => {
                self.stats.refused += 1;
                HistoryEvent::Refused { op, error: error.to_owned() }
            }
            Err(error) => {
                self.stats.unknown += 1;
                HistoryEvent::Unknown { op, error: error.to_owned() }
            }
        };
        self.record(seen);
    }
}
