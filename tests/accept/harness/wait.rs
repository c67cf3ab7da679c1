//! Waiting for a condition with a deadline, and work in the background.

use std::fmt::Debug;
use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

pub(crate) const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(crate) const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Repeats an attempt until it succeeds. Panics with its last error after the deadline.
#[track_caller]
pub(crate) fn eventually<T, E: Debug>(
    within: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(began.elapsed() < within, "after {within:?}: {error:?}"),
        }
        // Short waits are measured exactly, and long waits cost little.
        sleep((began.elapsed() / 20).clamp(millis(1), millis(250)));
    }
}

/// Waits until the condition holds, and returns how long that took.
#[track_caller]
pub(crate) fn wait_until(within: Duration, mut condition: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    eventually(within, || if condition() { Ok(()) } else { Err("the condition does not hold") });
    began.elapsed()
}

/// Waits until `look` returns the expected value.
#[track_caller]
pub(crate) fn becomes<T: PartialEq + Debug>(
    within: Duration,
    expected: T,
    mut look: impl FnMut() -> T,
) {
    eventually(within, || match look() {
        found if found == expected => Ok(()),
        found => Err(format!("found {found:?}, expected {expected:?}")),
    });
}

/// Runs `work`, and meanwhile `background` in one thread for each item. `background` gets a function
/// that says whether the work still runs.
pub(crate) fn meanwhile<I: Send, T: Send, const N: usize>(
    items: [I; N],
    background: impl Fn(I, &dyn Fn() -> bool) -> T + Sync,
    work: impl FnOnce(),
) -> [T; N] {
    thread::scope(|scope| {
        // A panic of the work drops this as well, so the scope does not wait for ever.
        let working = Arc::new(());
        let threads = items.map(|item| {
            let working = Arc::downgrade(&working);
            let background = &background;
            scope.spawn(move || background(item, &|| working.strong_count() > 0))
        });
        work();
        drop(working);
        threads.map(|thread| thread.join().unwrap())
    })
}
