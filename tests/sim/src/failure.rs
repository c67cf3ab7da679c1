//! The violation that ends a run, which may be a panic.

use std::cell::RefCell;
use std::panic;

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// A violation that a run has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunFailure {
    /// The failed check: an invariant such as `I3`, `panic` or `simulator`.
    pub what: String,
    /// The details.
    pub witness: String,
}

impl RunFailure {
    /// The panic that this thread has just caught.
    pub(crate) fn of_last_panic() -> Self {
        let text = PANIC.with_borrow_mut(Option::take);
        Self { what: "panic".to_owned(), witness: text.unwrap_or_default() }
    }
}

/// Makes panics part of the report instead of printing them. Must be called once per process.
pub fn keep_panics() {
    panic::set_hook(Box::new(|info| {
        let text = info.to_string();
        PANIC.with_borrow_mut(|panic| *panic = Some(text));
    }));
}
