//! The stateful group of a run: its handlers, the operator's edits, and the input of its [model](KeyedState).

use std::mem;

use bytes::Bytes;
use tidings_checker::history::HistoryEvent;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_node_core::StateEdit;
use tidings_state_machine::StateTotals;
use tidings_types::id::GroupId;
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::records::Records;
use tidings_types::layout::row::{Row, RowTimer, row_hash};
use tidings_types::limits::COMPRESSED_BYTES_MIN;
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::store::{KeyRange, StoreWrite, Table};
use tidings_types::timer::FiredTimer;

use crate::check::group_model::Place;
use crate::check::keyed_state::{KeyedState, Success};
use crate::check::progress::MemoryPromise;
use crate::payload;
use crate::plan::{STATEFUL_GROUP, group_name};
use crate::simulation::admin::AdminRequest;
use crate::simulation::{MS, Simulation, WALL_MS};
use crate::workers::WorkerKey;
use crate::workload::{EventType, key_text};

/// Longest delay of a timer. Less than the time for finishing all work.
const DELAY_MS_MAX: u64 = 2_000;
/// The time within which a timer fires if there are no faults. After a jump of its clock, a leader takes up to a
/// second.
const LATE_MS_MAX: u64 = 200;
/// More rows than any table has in a run.
pub(crate) const ROWS_MAX: usize = 100_000;

/// The model of the stateful group, and how far it has got.
#[derive(Debug, Default)]
pub(crate) struct Stateful {
    pub(crate) model: KeyedState,
    /// The last entry whose effects the model has checked.
    checked: LogIndex,
    /// The last entry whose effects it has been given.
    applied: LogIndex,
    /// The latest wall time that a leader has had.
    pub(crate) leader_wall_ms: u64,
}

/// The timer of an event of the timer topic.
fn fired_timer(delivery: &Delivery) -> Option<FiredTimer> {
    let is_timer = EventType::of(delivery.event.kind()).is_timer();
    is_timer.then(|| serde_json::from_slice(delivery.event.payload()).expect("a leader wrote it"))
}

fn row_of(delivery: &Delivery) -> Row {
    let row = delivery.row.as_deref().cloned().expect("an event of a stateful group has its row");
    Row::parse(row).expect("the log accepts only valid rows")
}

/// The result that a worker gives an event without calling a handler, if there is one.
pub(crate) fn result_without_handler(delivery: &Delivery) -> Option<DeliveryResult> {
    if delivery.event.key().is_empty() {
        let message = "the event has no key".to_owned();
        return Some(DeliveryResult::DeadLetter {
            reason: DeadReason::Fatal,
            message,
            trace: None,
        });
    }
    let fired = RowTimer::from(fired_timer(delivery)?);
    if !row_of(delivery).timers.iter().any(|timer| fired.is_same_as(timer)) {
        return Some(DeliveryResult::Skipped { reason: "the timer was cancelled".to_owned() });
    }
    (fired.name == RowTimer::EXPIRY).then_some(DeliveryResult::Done)
}

/// The number of the first event that a success has emitted.
pub(crate) fn first_emitted(result: &DeliveryResult) -> Option<u64> {
    let DeliveryResult::DoneEmitting(sections) = result else { return None };
    let mut sections = sections.iter().cloned().flat_map(Records::parse);
    let records = sections.find(|it| !it.is_ask() && !it.is_reply())?;
    let event = records.events().next()?.ok()?;
    Some(payload::decode(event.payload()).event)
}

/// Encodes a state: a count of events and a hash chain over them. Some states are large enough to be compressed.
fn encode_state(count: u64, chain: u64) -> Bytes {
    let padding = " ".repeat(if chain.is_multiple_of(8) { COMPRESSED_BYTES_MIN } else { 0 });
    format!("[{count},{chain}]{padding}").into()
}

impl Simulation {
    /// Changes the state for the running event of a worker of the stateful group, which is about to end with this
    /// result. A handler that fails changes its row too, which the worker must discard.
    pub(crate) fn change_state(&mut self, at: usize, key: WorkerKey, result: &DeliveryResult) {
        let running = self.worker(at, key).and_then(|worker| worker.batches.running());
        let Some(delivery) = running.map(|it| it.delivery.clone()) else { return };
        let is_skipped = matches!(result, DeliveryResult::Skipped { .. });
        let has_run =
            !is_skipped && *result != DeliveryResult::Ignored && !delivery.event.key().is_empty();
        let seen = delivery.row.as_deref().cloned().unwrap_or_default();
        let old = Row::parse(seen.clone()).expect("the log accepts only valid rows");
        let mut row = if has_run { self.next_row(&delivery) } else { old.clone() };
        let Some(worker) = self.worker(at, key) else { return };
        let writes = worker.end_writes(&delivery, old.revision, &mut row);
        let entry_ops = mem::take(&mut worker.entry_ops);
        let left = row.replacing(&old).unwrap_or_else(|| seen.clone());
        if left != seen {
            worker.batches.change_row(left.clone(), writes.clone());
        }
        if !result.is_success() {
            return;
        }
        worker.entries.record(writes);
        if row.revision.is_some() && row.state.is_empty() && row.timers.is_empty() {
            // The leader deletes this row if it has no entries. The next event of the batch has then seen another row.
            self.invalidate(Some(payload::decode(delivery.event.payload()).key));
        }
        let emitted = first_emitted(result);
        let event_type = EventType::of(delivery.event.kind());
        let is_timer_effect = has_run && event_type.is_timer();
        self.stats.skipped_timers += u64::from(is_skipped);
        self.stats.timer_effects += u64::from(is_timer_effect);
        self.stats.expiries += u64::from(has_run && event_type == EventType::Expiry);
        let place = Place::of(delivery.topic, delivery.offset);
        let success = Success { seen, left, entry_ops, emitted, is_timer_effect };
        self.stats.rejected_successes += u64::from(self.stateful.model.succeed(place, success));
    }

    /// The row that a handler leaves.
    fn next_row(&mut self, delivery: &Delivery) -> Row {
        let mut row = row_of(delivery);
        let content = payload::decode(delivery.event.payload());
        if let Some(fired) = fired_timer(delivery) {
            if fired.name == RowTimer::EXPIRY {
                return Row::default();
            }
            row.take_timer(&fired.name);
        }
        if self.rng.percent(85) {
            let (count, chain): (u64, u64) = serde_json::from_slice(&row.state).unwrap_or_default();
            let chain = row_hash([chain, content.event].map(u64::to_le_bytes).as_flattened());
            row.version = 1;
            row.state = encode_state(count + 1, chain);
        }
        let name = self.rng.pick(&["a", "a", "b", "c", RowTimer::EXPIRY]).unwrap_or_default();
        match self.rng.below(100) {
            0..3 => return Row::default(),
            3..15 => drop(row.take_timer(name)),
            // The final phase must finish soon.
            15..40 if !self.is_calm => {
                row.take_timer(name);
                row.timers.push(self.new_timer(name, content.key));
            }
            _ => {}
        }
        row
    }

    /// Creates a timer. Half of the timers are due almost at once, so that they are often cancelled after they have
    /// fired.
    fn new_timer(&mut self, name: &str, key: u64) -> RowTimer {
        let event = self.calls.event();
        self.record_unanswered(event, key, self.plan.timer_topic());
        let delay_ms_max = if self.rng.percent(50) { 20 } else { DELAY_MS_MAX };
        let due_ms = self.wall_ms() + self.rng.below(delay_ms_max);
        RowTimer { due_ms, token: event, name: name.to_owned() }
    }

    /// Lets the operator edit a key from time to time, or give up an event whose handler is running.
    pub(crate) fn operate_state(&mut self) {
        let may_operate = self.plan.is_stateful && !self.is_steady() && self.admin.is_idle();
        if !may_operate || !self.rng.percent(4) {
            return;
        }
        let workers = self.nodes.iter().flat_map(|node| &node.running).flat_map(|it| &it.workers);
        let workers = workers.filter(|(key, _)| key.group == STATEFUL_GROUP);
        let running: Vec<_> = workers.filter_map(|(_, it)| it.batches.running()).collect();
        let running = self.rng.pick(&running).map(|it| it.delivery.clone());
        if let Some(delivery) = running.as_ref().filter(|_| self.rng.percent(20)) {
            let Delivery { topic, offset, attempt, .. } = *delivery;
            return self.force_dead_letter(STATEFUL_GROUP, TopicOffset { topic, offset }, attempt);
        }
        let key = running.map(|it| Bytes::copy_from_slice(it.event.key()));
        let key = key.filter(|key| !key.is_empty());
        let key = key.unwrap_or_else(|| key_text(self.rng.below(self.plan.n_keys)).into());
        let state = self.rng.percent(70).then(|| (1, encode_state(0, self.rng.number())));
        self.admin.request(AdminRequest::Edit(StateEdit { key, state, is_erasure: false }));
    }

    /// Records that the leader may reject the outcomes of one key, or of all keys.
    pub(crate) fn invalidate(&mut self, key: Option<u64>) {
        for Place { topic, offset } in self.stateful.model.invalidate(key) {
            self.record(HistoryEvent::Invalidated { group: STATEFUL_GROUP.get(), topic, offset });
        }
    }

    /// Allows the rejection of all outcomes if the leader has no capacity for state. While the disks are full, a leader
    /// drops the outcomes that make a row larger.
    pub(crate) fn invalidate_without_capacity(&mut self, at: usize) {
        let may_be_full =
            self.plan.is_stateful && (self.stats.disk_errors > 0 || self.plan.shortage.is_some());
        let Some(running) = self.running_mut(at).filter(|_| may_be_full) else { return };
        let leads = running.store.as_ref().is_some_and(|store| store.leads);
        if leads
            && running
                .process
                .as_node()
                .is_some_and(|it| it.replica().state_capacity_bytes(STATEFUL_GROUP) == 0)
        {
            self.invalidate(None);
        }
    }

    /// Allows the rejection of all outcomes if many events are unsettled. A new leader must read the events whose
    /// outcomes it validates, and its pool may be too small for that.
    pub(crate) fn invalidate_beyond_pool(&mut self) {
        if self.stateful.model.n_unsettled() >= MemoryPromise::of(&self.plan).n_events {
            self.invalidate(None);
        }
    }

    /// Records the wall time of a step, if its node leads.
    pub(crate) fn note_leader_time(&mut self, at: usize, wall_ms: u64) {
        if self.node(at).leads() {
            self.stateful.leader_wall_ms = self.stateful.leader_wall_ms.max(wall_ms);
        }
    }

    /// Records that the first replica has appended an event to a topic of the stateful group.
    pub(crate) fn stateful_event_appended(&mut self, place: Place, payload: &[u8]) {
        let payload::Content { event, key, .. } = payload::decode(payload);
        self.stateful.model.add(place, event, key);
        if place.topic == self.plan.timer_topic()
            && let Ok(timer) = serde_json::from_slice::<FiredTimer>(payload)
            && self.stateful.leader_wall_ms < timer.due_ms
        {
            self.fail(format!("I25: {timer:?} fires at {}", self.stateful.leader_wall_ms));
        }
    }

    /// Records that the first replica has settled an event. The later events of its key may have seen its changes.
    pub(crate) fn stateful_event_settled(&mut self, place: Place, is_dead: bool) {
        if self.cancellations.contains(STATEFUL_GROUP, place) {
            if let Some(key) = self.stateful.model.cancel(place) {
                self.invalidate(Some(key));
            }
            return;
        }
        let is_forced =
            is_dead && self.forced.contains(&(STATEFUL_GROUP.get(), place.topic, place.offset));
        if let Some(key) = self.stateful.model.settle(place, is_dead).filter(|_| is_forced) {
            self.invalidate(Some(key));
        }
    }

    /// Records that a replica has written to its store. Only the replica that is ahead of all others counts.
    pub(crate) fn state_written(&mut self, at: usize, write: &StoreWrite) {
        let applied = self.node(at).replica().map(|replica| replica.state().applied());
        if let Some(applied) = applied.filter(|applied| *applied > self.stateful.checked) {
            self.stateful.applied = applied;
            self.stateful.model.write(write);
        }
    }

    /// Checks the effects of the last step of a process.
    pub(crate) fn check_state(&mut self) {
        self.stateful.checked = self.stateful.applied;
        let wall_ms = self.wall_ms();
        match self.stateful.model.end_step(wall_ms, &mut self.stats) {
            Ok(edited) => edited.into_iter().for_each(|key| self.invalidate(Some(key))),
            Err(what) => self.fail(what),
        }
        let result = self.asking.model.end_step();
        self.require(result);
    }

    pub(crate) fn edit_confirmed(&mut self) {
        self.stats.edits += 1;
        let result = self.stateful.model.confirm_edit();
        self.require(result);
    }

    /// Checks that no timer is late, if nothing has disturbed the cluster since this time.
    pub(crate) fn check_timers(&mut self, from_us: u64) {
        let Some((timer, due_ms)) = self.stateful.model.next_timer() else { return };
        let late_ms = self.wall_ms().saturating_sub(due_ms.max(WALL_MS + from_us / MS));
        if late_ms > LATE_MS_MAX {
            self.fail(format!("I25: timer {timer} has not fired, {late_ms} ms after its time"));
        }
    }

    /// Describes a timer that has not fired yet, or that is cancelled and has not left its row.
    pub(crate) fn unfired(&self) -> Option<String> {
        if let Some(timer) = self.stateful.model.cancelled_timer() {
            return Some(format!("I53: timer {timer} is cancelled, and stays in its row"));
        }
        self.stateful.model.next_timer().map(|(timer, _)| format!("timer {timer} has not fired"))
    }

    /// Compares the rows, the entries and the totals of a replica with the model, at the end of the run.
    pub(crate) fn check_rows(&mut self, at: usize) {
        let Some(replica) = self.node(at).replica() else { return };
        let totals = replica.state().group(&group_name(0)).and_then(|group| group.state);
        // The rows of asks have a check of their own.
        let ask_bytes = replica.state().asks().n_bytes(STATEFUL_GROUP);
        let totals = totals.map(|it| StateTotals { n_bytes: it.n_bytes - ask_bytes, ..it });
        let scan = |table: fn(GroupId) -> Table| {
            let read =
                replica.store().scan(table(STATEFUL_GROUP), &KeyRange::ALL, ROWS_MAX, usize::MAX);
            read.map(|read| read.value.rows).map_err(|error| error.to_string())
        };
        let result = scan(Table::Timers).and_then(|index| match index.first() {
            Some((timer, _)) => Err(format!("I24: the index still has the timer {timer:?}")),
            None => {
                self.stateful.model.check_end(&scan(Table::State)?, &scan(Table::Entries)?, totals)
            }
        });
        let node = self.id(at);
        self.require(result.map_err(|what| format!("{what} ({node})")));
    }
}
