//! The row of a key around one handler call, in any language: its fired timer, and the changes of the handler.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::backoff::Backoff;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::entries::{BadEntry, EntryWrites, Revision};
use tidings_types::layout::history::{AppendingCall, HISTORY_MAP, NewChanges};
use tidings_types::layout::row::{MapTotals, Row, RowTimer};
use tidings_types::limits::{
    KEY_MAPS_MAX, KEY_TIMERS_MAX, TIMER_NAME_BYTES_MAX, TRANSACTION_BYTES_MAX,
};
use tidings_types::timer::FiredTimer;
use tidings_types::workflow::{DIVERGED_PREFIX, is_reserved, is_run_command};

/// The delays for an event whose state this process cannot read. The first ones are short, because during a
/// deploy the next process may be a newer one.
const UNREADABLE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The calls of a handler, in their order. Allocates nothing while it is empty.
#[derive(Debug, Default)]
pub struct RowEdits {
    edits: Vec<RowEdit>,
    /// The writes to the maps of the key.
    pub entries: EntryWrites,
    /// The changes for the key's history.
    pub changes: NewChanges,
}

/// One change of the timers, or the deletion of the state with its timers and entries. Reserved ones stay.
#[derive(Debug)]
pub enum RowEdit {
    /// Sets a timer to a wall time, in milliseconds since 1970.
    SetTimer {
        name: String,
        due_ms: u64,
    },
    CancelTimer {
        name: String,
    },
    /// Sets the expiry of the state; `None` cancels it.
    SetExpiry {
        due_ms: Option<u64>,
    },
    Delete,
}

impl RowEdits {
    pub fn push(&mut self, edit: RowEdit) {
        if matches!(edit, RowEdit::Delete) {
            self.entries.clear_all();
            self.changes.values.clear();
        }
        self.edits.push(edit);
    }

    /// Adds the workflow engine's writes and timers. A due time of `None` cancels its timer.
    pub fn extend(&mut self, entries: EntryWrites, timers: BTreeMap<&str, Option<u64>>) {
        self.entries.append(entries);
        for (name, due_ms) in timers {
            let name = name.to_owned();
            self.push(match due_ms {
                Some(due_ms) => RowEdit::SetTimer { name, due_ms },
                None => RowEdit::CancelTimer { name },
            });
        }
    }

    pub fn deletes(&self) -> bool {
        self.edits.iter().any(|edit| matches!(edit, RowEdit::Delete))
    }

    pub fn sets_timer(&self) -> bool {
        self.edits.iter().any(|edit| matches!(edit, RowEdit::SetTimer { .. }))
    }

    /// Turns the changes into writes of entries, and updates the history of a row that has its new state already. Call it
    /// before [`Self::apply`].
    ///
    /// # Errors
    /// The text for a dead letter, if a limit is exceeded.
    pub fn append_changes(
        &mut self,
        row: &mut Row,
        state_before: &[u8],
        delivery: &Delivery,
    ) -> Result<(), String> {
        if self.entries.maps.contains_key(HISTORY_MAP) {
            return Err(format!("the map name {HISTORY_MAP} is reserved for the key's history"));
        }
        if self.deletes() {
            row.history = None;
        }
        if self.changes.values.is_empty() {
            return Ok(());
        }
        let call = AppendingCall {
            new_id: delivery.revision_origin().digest,
            time_ms: delivery.event.time_ms,
            state_before,
            state_after: &row.state,
            state_version: row.version,
        };
        let appended = mem::take(&mut self.changes).append(row.history, call, &mut self.entries);
        row.history = appended.map_err(|error| error.to_string())?;
        Ok(())
    }

    /// Changes the timers and the revision of a row. `origin` is the [`Delivery::revision_origin`], and `token` gives the
    /// token of new timers. Returns the writes to report with the row, which are empty if no entry changes.
    ///
    /// # Errors
    /// The text for a dead letter, if a limit is exceeded.
    pub fn apply(
        self,
        row: &mut Row,
        origin: Revision,
        token: impl Fn() -> u64,
    ) -> Result<EntryWrites, String> {
        for edit in self.edits {
            let (name, due_ms) = match edit {
                RowEdit::SetTimer { name, due_ms } => (checked(name)?, Some(due_ms)),
                RowEdit::CancelTimer { name } => (checked(name)?, None),
                RowEdit::SetExpiry { due_ms } => (RowTimer::EXPIRY.to_owned(), due_ms),
                RowEdit::Delete => {
                    row.timers.retain(|timer| is_reserved(&timer.name));
                    continue;
                }
            };
            row.take_timer(&name);
            row.timers.extend(due_ms.map(|due_ms| RowTimer { due_ms, token: token(), name }));
        }
        match row.timers.iter().filter(|timer| !is_run_command(&timer.name)).count() {
            0..=KEY_TIMERS_MAX => {
                revise(row, origin, self.entries).map_err(|error| error.to_string())
            }
            n_timers => {
                Err(format!("{n_timers} timers exceed the limit of {KEY_TIMERS_MAX} per key"))
            }
        }
    }
}

/// Applies a [checkpoint's](DeliveryResult::Checkpoint) writes to its event's row. Returns the writes to report.
///
/// # Errors
/// If a limit is exceeded.
pub fn apply_checkpoint(
    row: &mut Row,
    delivery: &Delivery,
    writes: EntryWrites,
) -> Result<EntryWrites, String> {
    let writes =
        revise(row, delivery.revision_origin(), writes).map_err(|error| error.to_string())?;
    let n_bytes = row.n_bytes() + writes.n_bytes(delivery.event.key());
    if n_bytes > TRANSACTION_BYTES_MAX {
        return Err(format!(
            "the state and the checkpoint's entries have {n_bytes} bytes; the limit is {TRANSACTION_BYTES_MAX}"
        ));
    }
    Ok(writes)
}

/// Gives a row the revision that follows these writes, and returns the writes that can change something.
fn revise(
    row: &mut Row,
    origin: Revision,
    mut writes: EntryWrites,
) -> Result<EntryWrites, BadEntry> {
    if writes.is_empty() {
        return Ok(writes);
    }
    writes.check()?;
    // Only the revision tells that a key has no entries: the maps of a row lack the earlier writes of its batch.
    if row.revision.is_none() {
        writes.clears_all = false;
        for of_map in writes.maps.values_mut() {
            of_map.clears = false;
            of_map.entries.retain(|_, entry| entry.is_some());
        }
    }
    writes.maps.retain(|map, of_map| {
        if is_reserved(map) && !has_map(row, map) {
            return of_map.entries.values().any(Option::is_some);
        }
        of_map.clears || !of_map.entries.is_empty()
    });
    if writes.is_empty() {
        return Ok(writes);
    }
    // A map that may be empty by now does not count. The leader knows, and checks the limit again.
    row.maps.retain_mut(|totals| {
        let written = writes.maps.get(&totals.name).into_iter().flat_map(|it| it.entries.values());
        let n_removed = written.filter(|entry| entry.is_none()).count();
        totals.n_entries = totals.n_entries.saturating_sub(n_removed as u64);
        is_reserved(&totals.name) || (totals.n_entries > 0 && !writes.hides(&totals.name))
    });
    let new_maps = writes
        .maps
        .iter()
        .filter(|(map, of_map)| !has_map(row, map) && of_map.entries.values().any(Option::is_some));
    let n_maps = row.maps.len() + new_maps.count();
    if n_maps > KEY_MAPS_MAX {
        return Err(BadEntry::TooManyMaps { n_maps });
    }
    // A deletion later in the batch must know that the key still needs its revision.
    for map in writes.maps.keys().filter(|map| is_reserved(map)) {
        if !has_map(row, map) {
            row.maps.push(MapTotals { name: map.clone(), n_entries: 0, n_bytes: 0 });
        }
    }
    let before = row.revision.unwrap_or(origin);
    row.revision = (!writes.maps.is_empty() || !row.maps.is_empty()).then(|| before.after(&writes));
    Ok(writes)
}

fn has_map(row: &Row, name: &str) -> bool {
    row.maps.iter().any(|totals| totals.name == name)
}

fn checked(name: String) -> Result<String, String> {
    if is_run_command(&name) {
        return Err(format!(
            "handlers cannot change the timer {name}, because it cancels or restarts a workflow run"
        ));
    }
    match name.len() {
        1..=TIMER_NAME_BYTES_MAX => Ok(name),
        n_bytes => Err(format!(
            "the name of a timer has {n_bytes} bytes; it must have 1 to {TIMER_NAME_BYTES_MAX}"
        )),
    }
}

/// The row that a started event brings.
///
/// # Panics
/// If its group is not stateful.
pub fn row_of(delivery: &Delivery) -> Row {
    let row = delivery.row.as_deref().cloned().expect("the group was created with its timer topic");
    Row::parse(row).expect("the log accepts only valid rows")
}

/// Takes the timer of this event out of the row.
///
/// # Errors
/// The result of the event, if the row no longer has that timer.
pub fn take_fired(row: &mut Row, delivery: &Delivery) -> Result<(), DeliveryResult> {
    let fired = serde_json::from_slice::<FiredTimer>(delivery.event.payload()).ok();
    let fired = fired.filter(|fired| delivery.event.is_kind(fired.event_type()));
    let fired = fired.map(RowTimer::from);
    let idx = fired.and_then(|fired| row.timers.iter().position(|timer| fired.is_same_as(timer)));
    let reason = || "the timer was cancelled or replaced".to_owned();
    idx.map(|idx| drop(row.timers.remove(idx)))
        .ok_or_else(|| DeliveryResult::Skipped { reason: reason() })
}

/// The result of an event whose state cannot be read. The deploy is at fault and not the event, so it waits for as
/// long as it takes.
pub fn unreadable_state(delivery: &Delivery, error: &str) -> DeliveryResult {
    let message = format!(
        "{error}; the state is kept, and the key waits for a deploy that can read it or for \
         `tidings state set --help`"
    );
    let after = UNREADABLE.delay_after(delivery.attempt - 1);
    DeliveryResult::Retry { after, class: FailureClass::UnreadableState, message }
}

/// The result of an event whose workflow function does not fit its run. It waits for a deploy in the same way.
pub fn diverged(delivery: &Delivery, error: &str) -> DeliveryResult {
    let after = UNREADABLE.delay_after(delivery.attempt - 1);
    let message = format!("{DIVERGED_PREFIX}{error}");
    DeliveryResult::Retry { after, class: FailureClass::UnreadableState, message }
}

#[cfg(test)]
mod tests {
    use tidings_types::layout::entries::MapEntry;

    use super::*;

    const ORIGIN: Revision = Revision { number: 70, digest: 0 };

    fn inserting(map: &str) -> RowEdits {
        let mut edits = RowEdits::default();
        edits.entries.set(map, "a".to_owned(), Some(MapEntry { version: 1, json: "1".into() }));
        edits
    }

    fn deleting() -> RowEdits {
        let mut edits = inserting("m");
        edits.push(RowEdit::Delete);
        edits
    }

    #[test]
    fn each_change_advances_the_revision_and_a_deletion_ends_it() {
        let mut row = Row::default();
        let numbers = [(); 2].map(|()| {
            assert_eq!(inserting("m").apply(&mut row, ORIGIN, || 0), Ok(inserting("m").entries));
            row.revision.unwrap().number
        });
        assert_eq!(numbers, [71, 72]);
        let before = row.clone();
        assert!(RowEdits::default().apply(&mut row, ORIGIN, || 0).unwrap().is_empty());
        assert_eq!(row, before);
        assert!(deleting().apply(&mut row, ORIGIN, || 0).unwrap().clears_all);
        assert_eq!(row, Row::default());
    }

    #[test]
    fn removals_change_nothing_in_a_key_without_entries() {
        let mut edits = deleting();
        edits.entries.clear("m");
        edits.entries.set("other", "a".to_owned(), None);
        let mut row = Row::default();
        assert!(edits.apply(&mut row, ORIGIN, || 0).unwrap().is_empty());
        assert_eq!(row, Row::default());
    }

    #[test]
    fn stored_maps_count_towards_the_limit() {
        let totals = |name: usize| MapTotals { name: name.to_string(), n_entries: 1, n_bytes: 9 };
        let revision = Some(Revision { number: 1, digest: 1 });
        let mut row =
            Row { revision, maps: (0..KEY_MAPS_MAX).map(totals).collect(), ..Row::default() };
        assert!(inserting("0").apply(&mut row, ORIGIN, || 0).is_ok());
        let error = inserting("new").apply(&mut row, ORIGIN, || 0).unwrap_err();
        assert_eq!(error, "17 maps exceed the limit of 16 per key");
        let mut edits = inserting("new");
        edits.entries.clear("0");
        assert!(edits.apply(&mut row, ORIGIN, || 0).is_ok());
    }

    /// The events share a batch, so the leader has not counted the maps again.
    #[test]
    fn map_that_earlier_events_have_emptied_makes_room_for_another() {
        let totals = |name: usize| MapTotals { name: name.to_string(), n_entries: 2, n_bytes: 9 };
        let maps = (0..KEY_MAPS_MAX).map(totals).collect();
        let mut row = Row { revision: Some(ORIGIN), maps, ..Row::default() };
        let has_capacity = ["a", "b"].map(|name| {
            let mut edits = RowEdits::default();
            edits.entries.set("0", name.to_owned(), None);
            edits.apply(&mut row, ORIGIN, || 0).unwrap();
            inserting("new").apply(&mut row, ORIGIN, || 0).is_ok()
        });
        assert_eq!(has_capacity, [false, true]);
    }

    #[test]
    fn deletion_keeps_a_reserved_map_that_the_same_batch_created() {
        let mut row = Row::default();
        let mut writes = inserting("tidings.run").apply(&mut row, ORIGIN, || 0).unwrap();
        row = Row::parse(row.encode()).unwrap();
        writes.append(deleting().apply(&mut row, ORIGIN, || 0).unwrap());
        writes.append(row.delete_state());
        assert_eq!(row.revision.unwrap().number, 73);
        assert_eq!(writes.maps, inserting("tidings.run").entries.maps);
        assert_eq!([writes.hides("m"), writes.hides("tidings.run")], [true, false]);
    }
}
