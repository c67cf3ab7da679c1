//! The row of a key around one handler call, in any language: its fired timer, and the changes of the handler.

use std::time::Duration;

use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::backoff::Backoff;
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::limits::{KEY_TIMERS_MAX, TIMER_NAME_BYTES_MAX};
use tidings_types::timer::FiredTimer;

/// The delays for an event whose state this process cannot read. The first ones are short, because during a
/// deploy the next process may be a newer one.
const UNREADABLE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The calls of a handler, in their order. Allocates nothing while it is empty.
#[derive(Debug, Default)]
pub struct RowEdits(Vec<RowEdit>);

/// One change of the timers, or the deletion of the state.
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
        self.0.push(edit);
    }

    pub fn deletes(&self) -> bool {
        self.0.iter().any(|edit| matches!(edit, RowEdit::Delete))
    }

    pub fn sets_timer(&self) -> bool {
        self.0.iter().any(|edit| matches!(edit, RowEdit::SetTimer { .. }))
    }

    /// Changes the timers of a row. `token` gives the token of new timers. The error is the text for a dead letter.
    pub fn apply(self, row: &mut Row, token: impl Fn() -> u64) -> Result<(), String> {
        for edit in self.0 {
            let (name, due_ms) = match edit {
                RowEdit::SetTimer { name, due_ms } => (checked(name)?, Some(due_ms)),
                RowEdit::CancelTimer { name } => (checked(name)?, None),
                RowEdit::SetExpiry { due_ms } => (RowTimer::EXPIRY.to_owned(), due_ms),
                RowEdit::Delete => {
                    row.timers.clear();
                    continue;
                }
            };
            row.take_timer(&name);
            row.timers.extend(due_ms.map(|due_ms| RowTimer { due_ms, token: token(), name }));
        }
        match row.timers.len() {
            0..=KEY_TIMERS_MAX => Ok(()),
            n_timers => {
                Err(format!("{n_timers} timers exceed the limit of {KEY_TIMERS_MAX} per key"))
            }
        }
    }
}

fn checked(name: String) -> Result<String, String> {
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
    let idx = fired.and_then(|fired| row.timers.iter().position(|timer| fired.is_of(timer)));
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
