//! Measures the work of a check, and says when it has to stop.
//!
//! Work is counted in *steps*: about one for each value or byte that is looked at. The meter belongs to the thread,
//! because the validator passes no context to the values that it reads. Outside of [`measure`], time is not limited.

use std::cell::Cell;
use std::time::Duration;

/// The steps of a brief check, which take some tens of microseconds.
const BRIEF_STEPS: usize = 16 * 1_024;
/// The steps between two readings of the clock.
const STEPS_PER_READING: usize = 2_048;
/// The time after which a check stops before its next event, so that other callers get a turn.
const SLICE: Duration = Duration::from_millis(20);
/// The time after which a check stops within an event.
pub(crate) const EVENT_TIME_MAX: Duration = Duration::from_secs(1);

/// The work that one call of a check may do.
#[derive(Clone, Copy, Debug)]
pub enum Budget {
    /// So little that it can run on a thread which has other duties. It may not suffice for any event.
    Brief,
    /// A time slice, which always makes progress. The function returns the CPU time of the calling thread.
    Slice(fn() -> Duration),
}

#[derive(Clone, Copy)]
struct Meter {
    budget: Budget,
    began: Duration,
    /// The time that the check had taken at the last reading of the clock. [`Duration::MAX`] if the check was ended for
    /// another reason than time.
    elapsed: Duration,
    /// The longest text that may be matched against patterns. A match cannot be interrupted.
    text_bytes_max: usize,
}

/// The memory that the errors of a validation may take.
#[derive(Clone, Copy)]
pub(crate) struct ErrorCapacity {
    pub(crate) n_bytes_left: usize,
    /// The memory of one error, without the parts of the payload that it quotes.
    pub(crate) n_bytes_each: usize,
}

thread_local! {
    static ERROR_CAPACITY: Cell<Option<ErrorCapacity>> = const { Cell::new(None) };
    static METER: Cell<Option<Meter>> = const { Cell::new(None) };
    /// The steps that are left until the next reading of the clock. It is apart from the meter, so that a step is
    /// cheap.
    static STEPS_LEFT: Cell<usize> = const { Cell::new(0) };
}

/// Removes the meter, also after a panic.
struct Measuring;

impl Drop for Measuring {
    fn drop(&mut self) {
        METER.set(None);
        ERROR_CAPACITY.set(None);
    }
}

pub(crate) fn measure<T>(budget: Budget, check: impl FnOnce() -> T) -> T {
    let (began, n_steps) = match budget {
        Budget::Brief => (Duration::ZERO, BRIEF_STEPS),
        Budget::Slice(clock) => (clock(), STEPS_PER_READING),
    };
    let _measuring = Measuring;
    METER.set(Some(Meter { budget, began, elapsed: Duration::ZERO, text_bytes_max: usize::MAX }));
    STEPS_LEFT.set(n_steps);
    check()
}

/// Runs a validation that makes errors. Returns `Err` if they have filled their capacity. All later work was then left
/// out, so the later errors mean nothing.
pub(crate) fn limit_errors<T>(
    capacity: ErrorCapacity,
    validate: impl FnOnce() -> T,
) -> Result<T, T> {
    ERROR_CAPACITY.set(Some(capacity));
    let errors = validate();
    let result = if is_full_of_errors() { Err(errors) } else { Ok(errors) };
    ERROR_CAPACITY.set(None);
    result
}

/// Counts an error that quotes so much of the payload.
pub(crate) fn spend_on_error(n_quoted_bytes: usize) {
    let Some(mut capacity) = ERROR_CAPACITY.get() else { return };
    capacity.n_bytes_left =
        capacity.n_bytes_left.saturating_sub(capacity.n_bytes_each + n_quoted_bytes);
    ERROR_CAPACITY.set(Some(capacity));
    if is_full_of_errors() {
        STEPS_LEFT.set(0);
    }
}

/// Counts work that is about to be done. Returns `false` if it must be left out.
pub(crate) fn spend(n_steps: usize) -> bool {
    let n_left = STEPS_LEFT.get().saturating_sub(n_steps);
    STEPS_LEFT.set(n_left);
    n_left > 0 || read_clock()
}

/// As [`spend`], for a text that may be matched against `n_patterns` in a row.
pub(crate) fn spend_on_text(n_bytes: usize, n_patterns: usize) -> bool {
    if METER.get().is_some_and(|meter| n_bytes * n_patterns > meter.text_bytes_max) {
        exhaust();
    }
    spend(1 + n_bytes)
}

pub(crate) fn set_text_bytes_max(text_bytes_max: usize) {
    METER.set(METER.get().map(|meter| Meter { text_bytes_max, ..meter }));
}

/// Asks for work whose steps cannot be counted. That ends a brief check, which gets `false`.
pub(crate) fn allow_slow_work() -> bool {
    if matches!(METER.get(), Some(Meter { budget: Budget::Brief, .. })) {
        exhaust();
    }
    !is_exhausted()
}

/// Updates the elapsed time. Returns `false` if the budget is exhausted, or the capacity for errors is full.
#[cold]
pub(crate) fn read_clock() -> bool {
    if is_full_of_errors() {
        return false;
    }
    if let Some(meter) = METER.get().filter(|_| !is_exhausted()) {
        let elapsed = match meter.budget {
            Budget::Brief => Duration::MAX,
            Budget::Slice(clock) => clock().saturating_sub(meter.began),
        };
        METER.set(Some(Meter { elapsed, ..meter }));
    }
    STEPS_LEFT.set(if is_exhausted() { 0 } else { STEPS_PER_READING });
    !is_exhausted()
}

/// Whether the check must not begin another event.
pub(crate) fn is_slice_over() -> bool {
    METER.get().is_some_and(|meter| meter.elapsed >= SLICE)
}

/// Whether work was left out, so that the result for the current event means nothing.
pub(crate) fn is_exhausted() -> bool {
    METER.get().is_some_and(|meter| meter.elapsed >= EVENT_TIME_MAX)
}

fn is_full_of_errors() -> bool {
    ERROR_CAPACITY.get().is_some_and(|capacity| capacity.n_bytes_left == 0)
}

fn exhaust() {
    METER.set(METER.get().map(|meter| Meter { elapsed: Duration::MAX, ..meter }));
    STEPS_LEFT.set(0);
}
