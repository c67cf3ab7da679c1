//! Inbox of one worker incarnation: its address and its work, which survive the worker's crash.
//!
//! Three parties share it. The sender posts work. The worker records the events that it starts and
//! finishes. When the worker exits, its supervisor takes back unfinished work and learns which
//! event was running.
//!
//! Invariant: every posted item is either finished by the worker or taken back at its exit, exactly
//! once. If no worker is running, `post` says so and changes nothing. This needs one lock over
//! address and work: otherwise work could be posted between the check of the address and the exit,
//! and be lost.
//!
//! Each incarnation has its own inbox. With a reused inbox, work could go to the new worker and
//! still be taken back.

use super::primitives::{Mutex, MutexGuard};

/// Inbox of one worker incarnation. `A` is the worker's address, `W` its work.
#[derive(Debug)]
pub struct Inbox<A, W> {
    inner: Mutex<Inner<A, W>>,
}

#[derive(Debug)]
struct Inner<A, W> {
    address: Option<A>,
    is_vacated: bool,
    has_timed_out: bool,
    work: W,
}

impl<A: Clone, W> Inbox<A, W> {
    /// An inbox whose worker has not started yet.
    pub fn new(work: W) -> Self {
        let inner = Inner { address: None, is_vacated: false, has_timed_out: false, work };
        Self { inner: Mutex::new(inner) }
    }

    /// Registers the address of the started worker.
    ///
    /// # Panics
    /// If a worker has exited from this inbox before.
    pub fn occupy(&self, address: A) {
        let mut inner = self.lock();
        assert!(!inner.is_vacated, "each worker incarnation needs its own inbox");
        inner.address = Some(address);
    }

    /// The worker's address while it runs.
    pub fn address(&self) -> Option<A> {
        self.lock().address.clone()
    }

    /// Adds work and returns the address to notify. Returns `None` and changes nothing if no worker
    /// is running.
    pub fn post(&self, change: impl FnOnce(&mut W)) -> Option<A> {
        let mut inner = self.lock();
        let address = inner.address.clone()?;
        change(&mut inner.work);
        Some(address)
    }

    /// Records the events that the worker starts or finishes.
    pub fn record<R>(&self, change: impl FnOnce(&mut W) -> R) -> R {
        change(&mut self.lock().work)
    }

    /// Marks that the running event exceeded its timeout, which is about to stop the worker.
    pub fn time_out(&self) {
        self.lock().has_timed_out = true;
    }

    /// Closes the inbox after the worker's exit. `take` receives its work, and whether a timeout
    /// stopped it.
    pub fn vacate<R>(&self, take: impl FnOnce(&mut W, bool) -> R) -> R {
        let mut inner = self.lock();
        inner.address = None;
        inner.is_vacated = true;
        let has_timed_out = inner.has_timed_out;
        take(&mut inner.work, has_timed_out)
    }

    /// Locks the inbox. Critical sections run short closures of the callers, never a handler or anything that waits.
    fn lock(&self) -> MutexGuard<'_, Inner<A, W>> {
        self.inner.lock().expect("a panic under this lock may have broken an invariant")
    }
}

#[cfg(all(test, not(tidings_loom)))]
mod tests {
    use super::*;

    /// Work that is posted after the worker's exit must be rejected. The sender delivers it again,
    /// so a successor that got it as well would handle it twice.
    #[test]
    fn inbox_of_an_exited_worker_rejects_work() {
        let inbox = Inbox::new(Vec::new());
        assert_eq!(inbox.post(|work| work.push(1)), None, "no worker has started yet");
        inbox.occupy('w');
        assert_eq!((inbox.post(|work| work.push(2)), inbox.address()), (Some('w'), Some('w')));
        inbox.time_out();
        assert_eq!(inbox.vacate(|work, late| (std::mem::take(work), late)), (vec![2], true));
        assert_eq!((inbox.post(|work| work.push(3)), inbox.address()), (None, None));
        assert!(inbox.record(|work| work.is_empty()));
    }

    #[test]
    #[should_panic(expected = "needs its own inbox")]
    fn inbox_cannot_be_reused() {
        let inbox = Inbox::new(());
        inbox.occupy(1);
        inbox.vacate(|(), _| ());
        inbox.occupy(2);
    }
}

#[cfg(all(test, tidings_loom))]
mod models {
    use std::sync::Arc;

    use loom::thread;

    use super::*;
    use crate::sync::model::explore;

    #[derive(Debug, Default)]
    struct Hand {
        waiting: Vec<u8>,
        running: Option<u8>,
        ended: Vec<u8>,
    }

    /// Two events are posted while a worker finishes one and crashes in the next. Each event must
    /// be finished or taken back exactly once, or its post must have been rejected. Only the
    /// running event may be blamed for the crash.
    #[test]
    fn posted_work_is_finished_or_taken_back_once() {
        explore("inbox: post during the worker's exit", || {
            let inbox = Arc::new(Inbox::new(Hand::default()));
            inbox.occupy(());
            let poster = thread::spawn({
                let inbox = Arc::clone(&inbox);
                move || [1, 2].map(|event| inbox.post(|hand| hand.waiting.push(event)).is_some())
            });
            let worker = thread::spawn({
                let inbox = Arc::clone(&inbox);
                move || {
                    let start = |hand: &mut Hand| {
                        hand.running = hand.waiting.pop();
                        hand.running.is_some()
                    };
                    if inbox.record(start) {
                        inbox.record(|hand| {
                            let ended = hand.running.take();
                            hand.ended.extend(ended);
                        });
                        // The worker crashes in this event.
                        inbox.record(start);
                    }
                }
            });
            worker.join().unwrap();
            let (culprit, given_back, ended) = inbox.vacate(|hand, _| {
                let culprit = hand.running.take();
                (culprit, std::mem::take(&mut hand.waiting), hand.ended.clone())
            });
            let posted = poster.join().unwrap();
            let mut accounted: Vec<u8> =
                ended.iter().chain(&given_back).copied().chain(culprit).collect();
            accounted.sort_unstable();
            let expected: Vec<u8> = [1, 2]
                .into_iter()
                .zip(posted)
                .filter(|(_, is_in)| *is_in)
                .map(|(n, _)| n)
                .collect();
            assert_eq!(accounted, expected);
            assert!(
                culprit.is_none() || !ended.is_empty(),
                "only the second event can crash the worker"
            );
            assert!(inbox.record(|hand| hand.waiting.is_empty()), "no work is left behind");
        });
    }

    /// A timeout must be reported as the reason of the exit, and an event that finished before it
    /// must not be blamed.
    #[test]
    fn timeout_is_reported_as_the_exit_reason() {
        explore("inbox: timeout during the worker's exit", || {
            let inbox = Arc::new(Inbox::new(Some(1)));
            inbox.occupy(());
            let worker = thread::spawn({
                let inbox = Arc::clone(&inbox);
                move || inbox.record(|running| running.take())
            });
            let timer = thread::spawn({
                let inbox = Arc::clone(&inbox);
                move || {
                    let is_running = inbox.record(|running| running.is_some());
                    if is_running {
                        inbox.time_out();
                    }
                    is_running
                }
            });
            let was_running = timer.join().unwrap();
            let (culprit, is_late) = inbox.vacate(|running, is_late| (running.take(), is_late));
            let ended = worker.join().unwrap();
            assert_eq!(is_late, was_running);
            assert_ne!(
                culprit.is_some(),
                ended.is_some(),
                "the event is either finished or blamed"
            );
        });
    }
}
