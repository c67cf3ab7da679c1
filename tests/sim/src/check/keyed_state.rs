//! I21 to I25, and I46: the model of a stateful group, built from the log and from its own handlers.
//!
//! A key has one transaction at a time, and the leader applies it before it proposes the next one. So the
//! entries that no replica has applied before change each key once at most: by a run of successes, by an
//! edit, or by the removal of a cancelled timer. The model collects their effects in a [`Step`], and then
//! looks for the handlers that explain them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use tidings_node_core::StateEdit;
use tidings_state_machine::StateTotals;
use tidings_types::layout::row::{Row, RowTimer, has_revision, row_hash};
use tidings_types::store::{StoreWrite, Table};

use crate::check::entries::Entries;
use crate::check::group_model::Place;
use crate::stats::Stats;
use crate::workers::EntryOp;
use crate::workload::{key_number, key_text};

/// A success of a handler, which may never be committed.
#[derive(Clone, Debug)]
pub(crate) struct Success {
    pub(crate) seen: Bytes,
    pub(crate) left: Bytes,
    pub(crate) entry_ops: Vec<EntryOp>,
    /// The first event that it has emitted.
    pub(crate) emitted: Option<u64>,
    /// Whether the handler has acted on the timer of its event.
    pub(crate) is_timer_effect: bool,
}

/// A key after one choice of successes for the events of a run.
#[derive(Debug, Default)]
struct RunEnd {
    row: Bytes,
    entries: Entries,
    n_reads: u64,
    n_writes: u64,
    /// The first read of these successes that differs from the model.
    wrong_read: Option<String>,
}

impl RunEnd {
    fn after(&self, success: &Success) -> Self {
        let mut entries = self.entries.clone();
        let mut wrong_read = self.wrong_read.clone();
        for op in &success.entry_ops {
            wrong_read = wrong_read.or(entries.apply(op).err());
        }
        let n_reads = success.entry_ops.iter().filter(|op| op.is_read()).count() as u64;
        Self {
            row: success.left.clone(),
            entries,
            n_reads: self.n_reads + n_reads,
            n_writes: self.n_writes + success.entry_ops.len() as u64 - n_reads,
            wrong_read,
        }
    }

    /// Whether the leader makes this row of it. It sets the totals of the maps, which the hash leaves out, and it
    /// deletes a row that has nothing but a revision.
    fn is_stored_as(&self, stored: &Bytes) -> bool {
        if self.entries.is_empty() && has_revision(&self.row) {
            let Row { state, timers, .. } = parse(&self.row);
            if state.is_empty() && timers.is_empty() {
                return stored.is_empty();
            }
        }
        row_hash(&self.row) == row_hash(stored)
    }
}

/// An event that is not settled.
#[derive(Debug)]
struct OpenEvent {
    /// A number that ascends in the order of the log.
    order: u64,
    event: u64,
    key: u64,
    successes: Vec<Success>,
    /// Whether the leader may reject its outcomes.
    is_invalidated: bool,
}

/// The effects that are not checked yet.
#[derive(Debug, Default)]
struct Step {
    /// The last row that was written for each key.
    rows: BTreeMap<u64, Bytes>,
    /// The events of each key that were settled by a success.
    acked: BTreeMap<u64, Vec<OpenEvent>>,
    /// The emitted events that were stored.
    stored: BTreeSet<u64>,
}

/// The model. A timer is known by its token, which is also the number of its event.
#[derive(Debug, Default)]
pub(crate) struct KeyedState {
    rows: BTreeMap<u64, Bytes>,
    entries: BTreeMap<u64, Entries>,
    /// The index of timers, as the state machine has written it.
    index: BTreeSet<Bytes>,
    open: BTreeMap<Place, OpenEvent>,
    n_events: u64,
    /// The events that handlers have emitted, until they are stored.
    emitted: BTreeSet<u64>,
    dead_letters: BTreeSet<u64>,
    /// The timers whose events are cancelled while their rows still have them, each with its key.
    cancelled_timers: BTreeMap<u64, u64>,
    /// The tokens of all timers that a row has ever had.
    known_timers: BTreeSet<u64>,
    /// The number of cancelled timers of each key that have not yet explained a rewritten row.
    rewrites_left: BTreeMap<u64, u64>,
    /// The timers that are committed and have not fired, each with the wall time from which it can fire.
    waiting: BTreeMap<u64, u64>,
    /// The edits that were sent and not confirmed, and whether each was applied.
    edits: Vec<(StateEdit, bool)>,
    step: Step,
}

fn parse(row: &Bytes) -> Row {
    Row::parse(row.clone()).expect("the handlers and the operator write valid rows")
}

fn edited(row: &Bytes, edit: &StateEdit) -> Bytes {
    let set = |(version, state)| Row { version, state, ..parse(row) }.encode();
    edit.state.clone().map(set).unwrap_or_default()
}

fn has_timer(row: &Bytes, token: u64) -> bool {
    parse(row).timers.iter().any(|timer| timer.token == token)
}

impl KeyedState {
    /// An event was appended to a topic of the group.
    pub(crate) fn add(&mut self, place: Place, event: u64, key: u64) {
        self.n_events += 1;
        self.waiting.remove(&event);
        let order = self.n_events;
        let successes = Vec::new();
        self.open.insert(place, OpenEvent { order, event, key, successes, is_invalidated: false });
    }

    /// Records that a handler has succeeded. Returns whether it repeats a success that the leader was allowed to
    /// reject.
    pub(crate) fn succeed(&mut self, place: Place, success: Success) -> bool {
        self.emitted.extend(success.emitted);
        let Some(event) = self.open.get_mut(&place) else { return false };
        event.successes.push(success);
        event.is_invalidated && event.successes.len() > 1
    }

    /// Records that an event is in its topic, or is scheduled.
    pub(crate) fn store(&mut self, event: u64) {
        self.step.stored.extend(self.emitted.take(&event));
    }

    /// Returns the key of the event.
    pub(crate) fn settle(&mut self, place: Place, is_dead: bool) -> Option<u64> {
        let event = self.open.remove(&place)?;
        let key = event.key;
        if is_dead {
            self.dead_letters.insert(event.event);
        } else {
            self.step.acked.entry(key).or_default().push(event);
        }
        Some(key)
    }

    /// Takes a cancelled event, none of whose successes may count. Returns its key.
    pub(crate) fn cancel(&mut self, place: Place) -> Option<u64> {
        let OpenEvent { event, key, .. } = self.open.remove(&place)?;
        if has_timer(&self.row(key), event) {
            self.cancelled_timers.insert(event, key);
        }
        if self.known_timers.contains(&event) {
            *self.rewrites_left.entry(key).or_default() += 1;
        }
        Some(key)
    }

    /// A cancelled timer that has yet to leave its row.
    pub(crate) fn cancelled_timer(&self) -> Option<u64> {
        self.cancelled_timers.keys().next().copied()
    }

    /// Whether this is the row of a key without one of its cancelled timers.
    fn removes_cancelled_timer(&self, key: u64, row: &Bytes) -> bool {
        self.cancelled_timers.iter().filter(|(_, of_key)| **of_key == key).any(|(&token, _)| {
            let mut left = parse(&self.row(key));
            left.timers.retain(|timer| timer.token != token);
            let entries = self.entries.get(&key).cloned().unwrap_or_default();
            let end = RunEnd { row: left.encode(), entries, ..RunEnd::default() };
            end.row == *row || end.is_stored_as(row)
        })
    }

    /// Whether the removal of a cancelled timer explains this row. If the timer was replaced meanwhile, the leader
    /// writes the same row without compression. Each cancelled timer explains that once.
    fn take_rewrite(&mut self, key: u64, row: &Bytes) -> bool {
        let old = self.row(key);
        let Some(n_left) = self.rewrites_left.get_mut(&key) else { return false };
        let is_rewritten = *n_left > 0 && *row != old && *row == parse(&old).encode();
        *n_left -= u64::from(is_rewritten);
        is_rewritten
    }

    /// Takes a write. Earlier writes may be repeated before it, because each write replaces a whole row.
    pub(crate) fn write(&mut self, write: &StoreWrite) {
        match write {
            StoreWrite::Put { table: Table::State(_), key, value } => {
                self.step.rows.insert(key_number(key), value.clone());
            }
            StoreWrite::Delete { table: Table::State(_), key } => {
                self.step.rows.insert(key_number(key), Bytes::new());
            }
            StoreWrite::Put { table: Table::Timers(_), key, .. } => {
                self.index.insert(key.clone());
            }
            StoreWrite::Delete { table: Table::Timers(_), key } => _ = self.index.remove(key),
            _ => {}
        }
    }

    /// The operator sends an edit. Without a reply, it can be applied at any later time.
    pub(crate) fn send_edit(&mut self, edit: StateEdit) {
        self.edits.push((edit, false));
    }

    /// Checks that the last edit, which is now confirmed, was applied.
    pub(crate) fn confirm_edit(&mut self) -> Result<(), String> {
        match self.edits.pop() {
            Some((edit, false)) => Err(format!("I21: {edit:?} is confirmed, but not applied")),
            _ => Ok(()),
        }
    }

    pub(crate) fn n_unsettled(&self) -> usize {
        self.open.len()
    }

    /// Records that the leader may reject the outcomes of the unsettled events of one key, or of all keys. Returns the
    /// events for which that is new.
    pub(crate) fn invalidate(&mut self, key: Option<u64>) -> Vec<Place> {
        let events = self.open.iter_mut().filter(|(_, it)| key.is_none_or(|key| it.key == key));
        let mark = |(&place, event): (&Place, &mut OpenEvent)| {
            (!mem::replace(&mut event.is_invalidated, true)).then_some(place)
        };
        events.filter_map(mark).collect()
    }

    /// The timer that can fire first, with that time.
    pub(crate) fn next_timer(&self) -> Option<(u64, u64)> {
        self.waiting.iter().map(|(&token, &due_ms)| (token, due_ms)).min_by_key(|it| it.1)
    }

    /// Checks the effects since the last call. Returns the keys that have changed without a handler.
    pub(crate) fn end_step(&mut self, wall_ms: u64, stats: &mut Stats) -> Result<Vec<u64>, String> {
        let Step { mut rows, acked, mut stored } = mem::take(&mut self.step);
        for (key, mut run) in acked {
            run.sort_unstable_by_key(|event| event.order);
            let row = rows.remove(&key).unwrap_or_else(|| self.row(key));
            stats.committed_successes += run.len() as u64;
            stats.shared_commits += u64::from(run.len() > 1);
            let n_stored = stored.len();
            let end = self.check_run(key, &run, &row, &mut stored)?;
            stats.committed_emits += (n_stored - stored.len()) as u64;
            stats.entry_reads += end.n_reads;
            stats.entry_writes += end.n_writes;
            self.entries.insert(key, end.entries);
            self.replace_row(key, row, wall_ms)?;
        }
        if let Some(event) = stored.first() {
            return Err(format!("I23: event {event} is stored without the ack of its handler"));
        }
        let mut edited_keys = Vec::new();
        for (key, row) in rows {
            let old = self.row(key);
            let mut is_edited = self.removes_cancelled_timer(key, &row);
            for (edit, is_applied) in &mut self.edits {
                if key_number(&edit.key) == key && edited(&old, edit) == row {
                    *is_applied = true;
                    is_edited = true;
                }
            }
            is_edited = is_edited || self.take_rewrite(key, &row);
            if !is_edited && row != old {
                return Err(format!("I23: key {key} gets {row:?} without an ack or an edit"));
            }
            edited_keys.extend(is_edited.then_some(key));
            if row.is_empty() {
                self.entries.remove(&key);
            }
            self.replace_row(key, row, wall_ms)?;
        }
        Ok(edited_keys)
    }

    fn row(&self, key: u64) -> Bytes {
        self.rows.get(&key).cloned().unwrap_or_default()
    }

    /// Checks that successes of these events lead to this row, and have read the right entries. Takes the events that
    /// they have emitted out of `stored`.
    fn check_run(
        &self,
        key: u64,
        run: &[OpenEvent],
        row: &Bytes,
        stored: &mut BTreeSet<u64>,
    ) -> Result<RunEnd, String> {
        let first_open = self.open.values().filter(|it| it.key == key).min_by_key(|it| it.order);
        let entries = self.entries.get(&key).cloned().unwrap_or_default();
        let mut ends = vec![RunEnd { row: self.row(key), entries, ..RunEnd::default() }];
        for OpenEvent { order, event, successes, .. } in run {
            if let Some(earlier) = first_open.filter(|it| it.order < *order) {
                return Err(format!("I21: event {event} is applied before {}", earlier.event));
            }
            // An event can have several successes, and the log does not tell which of them it has taken.
            let mut fitting: Vec<(&Success, RunEnd)> = Vec::new();
            for success in successes {
                let before = ends.iter().find(|it| row_hash(&it.row) == row_hash(&success.seen));
                fitting.extend(before.map(|before| (success, before.after(success))));
            }
            if fitting.is_empty() {
                return Err(format!("I22: event {event} follows {ends:?}, but has {successes:?}"));
            }
            let emitted = fitting.iter().find_map(|(it, _)| stored.take(&it.emitted?));
            fitting.retain(|(it, _)| it.emitted == emitted);
            if fitting.is_empty() {
                return Err(format!("I23: event {event} is acked without its emitted event"));
            }
            if fitting.iter().any(|(it, _)| it.is_timer_effect && !has_timer(&it.seen, *event)) {
                return Err(format!("I25: timer {event} takes effect although it is not set"));
            }
            ends = fitting.into_iter().map(|(_, end)| end).collect();
            // A success that is not committed may have read anything.
            ends.sort_by_key(|end| end.wrong_read.is_some());
        }
        let Some(idx) = ends.iter().position(|end| end.is_stored_as(row)) else {
            return Err(format!("I21: key {key} has {row:?}, but its handlers have left {ends:?}"));
        };
        let end = ends.swap_remove(idx);
        if let Some(read) = &end.wrong_read {
            return Err(format!("I46: a committed handler of key {key} has read {read}"));
        }
        Ok(end)
    }

    fn replace_row(&mut self, key: u64, row: Bytes, wall_ms: u64) -> Result<(), String> {
        let old = parse(&self.row(key)).timers;
        let Row { timers: new, maps, .. } = parse(&row);
        let entries = self.entries.get(&key);
        let counted = entries.map(|it| it.totals(key_text(key).as_bytes())).unwrap_or_default();
        if maps != counted {
            return Err(format!("I46: the row of key {key} has {maps:?} instead of {counted:?}"));
        }
        let is_indexed =
            |it: &RowTimer| self.index.contains(&it.index_key(key_text(key).as_bytes()));
        for removed in old.iter().filter(|timer| !new.contains(timer)) {
            if is_indexed(removed) {
                return Err(format!("I25: {removed:?} is cancelled, but stays in the index"));
            }
            self.waiting.remove(&removed.token);
            self.cancelled_timers.remove(&removed.token);
        }
        for added in new.iter().filter(|timer| !old.contains(timer)) {
            self.waiting.insert(added.token, added.due_ms.max(wall_ms));
            self.known_timers.insert(added.token);
        }
        self.rows.insert(key, row);
        Ok(())
    }

    /// Checks the rows, the entries and the totals of a replica, once no timer is left and all events are settled.
    pub(crate) fn check_end(
        &self,
        stored: &[(Bytes, Bytes)],
        entries: &[(Bytes, Bytes)],
        totals: Option<StateTotals>,
    ) -> Result<(), String> {
        let found: BTreeMap<_, _> =
            stored.iter().map(|(key, row)| (key_number(key), row)).collect();
        let expected = self.rows.iter().filter(|(_, row)| !row.is_empty());
        let expected: BTreeMap<_, _> = expected.map(|(&key, row)| (key, row)).collect();
        if found != expected {
            return Err(format!("I24: the store has {found:?} instead of {expected:?}"));
        }
        let of_keys = self.entries.iter();
        let mut expected: Vec<_> =
            of_keys.flat_map(|(&key, it)| it.stored(key_text(key).as_bytes())).collect();
        expected.sort_unstable();
        if entries != expected {
            return Err(format!("I46: the store has {entries:?} instead of {expected:?}"));
        }
        let timers: Vec<_> = stored.iter().flat_map(|(_, row)| parse(row).timers).collect();
        if let Some(lost) = timers.iter().find(|it| !self.dead_letters.contains(&it.token)) {
            return Err(format!("I25: {lost:?} has neither taken effect nor become a dead letter"));
        }
        let counted = StateTotals {
            n_keys: stored.len() as u64,
            n_bytes: stored
                .iter()
                .map(|(key, row)| (key.len() + parse(row).n_bytes()) as u64)
                .chain(entries.iter().map(|(key, value)| (key.len() + value.len()) as u64))
                .sum(),
            n_timers: timers.len() as u64,
            n_entries: entries.len() as u64,
            ..StateTotals::default()
        };
        if totals != Some(counted) {
            return Err(format!("I24: the totals are {totals:?}, but the rows have {counted:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: u64 = 7;
    const TOKEN: u64 = 41;

    fn row_with_timer(token: u64) -> Row {
        let timers = vec![RowTimer { due_ms: 5, token, name: "expiry".to_owned() }];
        Row { version: 1, timers, state: "7".repeat(10_000).into(), ..Row::default() }
    }

    /// Replaces the timer in a compressed row. Returns whether that row may then be written without compression.
    fn accepts_rewrite(model: &mut KeyedState) -> bool {
        let row = row_with_timer(TOKEN + 1);
        model.replace_row(KEY, row.encode_compressed(), 0).unwrap();
        model.step.rows.insert(KEY, row.encode());
        model.end_step(0, &mut Stats::default()).is_ok()
    }

    fn cancel(model: &mut KeyedState, event: u64) {
        let place = Place { topic: 1, offset: event };
        model.add(place, event, KEY);
        model.cancel(place);
    }

    #[test]
    fn each_rewritten_row_needs_a_cancelled_timer() {
        let mut model = KeyedState::default();
        model.replace_row(KEY, row_with_timer(TOKEN).encode(), 0).unwrap();
        cancel(&mut model, 3);
        assert!(!accepts_rewrite(&mut model), "the cancelled event is no timer");
        cancel(&mut model, TOKEN);
        assert!(accepts_rewrite(&mut model));
        assert!(!accepts_rewrite(&mut model));
    }
}
