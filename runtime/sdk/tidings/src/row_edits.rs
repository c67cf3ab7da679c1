//! The changes that one handler call makes to the timers of its key, and the deletion of its state.

use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::limits::{KEY_TIMERS_MAX, TIMER_NAME_BYTES_MAX};

/// The calls of a handler, in their order. Allocates nothing while it is empty.
#[derive(Debug, Default)]
pub(crate) struct RowEdits(Vec<RowEdit>);

#[derive(Debug)]
pub(crate) enum RowEdit {
    /// The time is wall time in milliseconds since 1970.
    SetTimer {
        name: String,
        due_ms: u64,
    },
    CancelTimer {
        name: String,
    },
    /// `None` cancels the expiry.
    SetExpiry {
        due_ms: Option<u64>,
    },
    Delete,
}

impl RowEdits {
    pub(crate) fn push(&mut self, edit: RowEdit) {
        self.0.push(edit);
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn deletes(&self) -> bool {
        self.0.iter().any(|edit| matches!(edit, RowEdit::Delete))
    }

    pub(crate) fn sets_timer(&self) -> bool {
        self.0.iter().any(|edit| matches!(edit, RowEdit::SetTimer { .. }))
    }

    /// Changes the timers of a row. `token` gives the token of new timers. The error is the text for a dead letter.
    pub(crate) fn apply(self, row: &mut Row, token: impl Fn() -> u64) -> Result<(), String> {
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
