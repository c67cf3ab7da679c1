//! Batches of one topic that are not sent yet: filled by callers, drained by the producer.
//!
//! An event is encoded in place, once, under one short lock. Only the growth of the batch allocates
//! memory. New events go into the last batch until it is full, so batches grow under load while
//! earlier batches are in flight. The events of one request are never split: a batch becomes one
//! records section, which the log accepts completely or not at all.
//!
//! A caller must notify the producer if it makes the queue non-empty or completes a batch.
//! Invariant: for every queued batch there was a notification after the producer last found the
//! queue empty. Both sides decide under the lock, which is the only ordering needed. The permits in
//! the batches bound the queue, even if callers have stopped waiting.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::batch_cell::BatchCell;
use super::byte_gate::Permit;
use super::primitives::{Mutex, lock};
use crate::duplicate::DuplicateCheck;
use crate::event::NewEvent;
use crate::layout::records::{RECORDS_HEADER_BYTES, RecordsBuilder};
use crate::limits::{BATCH_BYTES_FULL, SECTION_BYTES_MAX};

/// Smallest initial capacity of a batch.
const CAPACITY_MIN: usize = 1024;

/// The queue of batches of one topic.
#[derive(Debug)]
pub struct OpenBatch<T> {
    state: Mutex<State<T>>,
}

#[derive(Debug)]
struct State<T> {
    /// The batches, the oldest first. Only the last batch accepts more events.
    batches: VecDeque<SealedBatch<T>>,
    /// Size of the last batch that was taken; the next batch is probably similar.
    capacity: usize,
}

/// Where an event was added.
#[derive(Debug)]
pub struct PushResult<T> {
    /// Receives the result of the batch.
    pub cell: Arc<BatchCell<T>>,
    /// Index of the event in its batch; for a request, of its first event.
    pub idx: u32,
    /// Whether the caller must notify the producer of a batch that it does not know about.
    pub must_kick: bool,
}

/// The batch that [`OpenBatch::take`] would return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextBatch {
    pub n_bytes: usize,
    /// Whether the batch is full, so that waiting longer would not add events.
    pub is_full: bool,
    /// When its first event was added.
    pub opened: Duration,
}

/// A batch that accepts no more events once it is taken.
#[derive(Debug)]
pub struct SealedBatch<T> {
    pub builder: RecordsBuilder,
    /// The cell that is to be completed with the result.
    pub cell: Arc<BatchCell<T>>,
    /// Holds the bytes of the events; dropped with the result.
    pub permit: Permit,
    /// When its first event was added.
    pub opened: Duration,
    is_full: bool,
}

impl<T> Default for OpenBatch<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> OpenBatch<T> {
    /// An empty queue.
    pub fn new() -> Self {
        let state = State { batches: VecDeque::new(), capacity: CAPACITY_MIN };
        Self { state: Mutex::new(state) }
    }

    /// Appends an event that passed [`NewEvent::check`]. It never counts as a duplicate.
    pub fn push(&self, event: &NewEvent<'_>, permit: Permit, now: Duration) -> PushResult<T> {
        self.push_all(std::slice::from_ref(event), &[], permit, now)
    }

    /// Appends the events of one request, all into the same batch. `checks` is as in
    /// [`RecordsBuilder::push_all`].
    ///
    /// # Panics
    /// If `events` is empty or exceeds [`SECTION_BYTES_MAX`]; see [`section_bytes`].
    pub fn push_all(
        &self,
        events: &[NewEvent<'_>],
        checks: &[DuplicateCheck],
        permit: Permit,
        now: Duration,
    ) -> PushResult<T> {
        let n_bytes = section_bytes(events) - RECORDS_HEADER_BYTES;
        assert!(!events.is_empty(), "a request has at least one event");
        assert!(n_bytes + RECORDS_HEADER_BYTES <= SECTION_BYTES_MAX, "a request fits a section");

        let mut state = lock(&self.state);
        let was_empty = state.batches.is_empty();
        let has_closed = state.close_unless_fits(n_bytes);
        let batch = state.last_with(permit, now);
        let idx = batch.builder.n_events();
        batch.builder.push_all(events, checks);
        batch.is_full = batch.builder.n_bytes() >= BATCH_BYTES_FULL;
        let must_kick = was_empty || has_closed || batch.is_full;
        PushResult { cell: Arc::clone(&batch.cell), idx, must_kick }
    }

    /// Describes the oldest batch.
    pub fn next(&self) -> Option<NextBatch> {
        let state = lock(&self.state);
        let batch = state.batches.front()?;
        let SealedBatch { builder, is_full, opened, .. } = batch;
        Some(NextBatch { n_bytes: builder.n_bytes(), is_full: *is_full, opened: *opened })
    }

    /// Removes the oldest batch.
    pub fn take(&self) -> Option<SealedBatch<T>> {
        let mut state = lock(&self.state);
        let batch = state.batches.pop_front()?;
        state.capacity = batch.builder.n_bytes().clamp(CAPACITY_MIN, BATCH_BYTES_FULL);
        Some(batch)
    }
}

impl<T> State<T> {
    /// Closes the last batch if `n_bytes` more would not fit.
    fn close_unless_fits(&mut self, n_bytes: usize) -> bool {
        let Some(last) = self.batches.back_mut().filter(|last| !last.is_full) else {
            return false;
        };
        last.is_full = last.builder.n_bytes() + n_bytes > BATCH_BYTES_FULL;
        last.is_full
    }

    /// The last batch, or a new batch if the last batch is full.
    fn last_with(&mut self, permit: Permit, now: Duration) -> &mut SealedBatch<T> {
        if self.batches.back().is_some_and(|last| !last.is_full) {
            let last = self.batches.back_mut().expect("just checked");
            last.permit.merge(permit);
            return last;
        }
        let builder = RecordsBuilder::with_capacity(self.capacity);
        let cell = Arc::new(BatchCell::new());
        self.batches.push_back(SealedBatch { builder, cell, permit, opened: now, is_full: false });
        self.batches.back_mut().expect("just pushed")
    }
}

/// Size of a records section with these events.
pub fn section_bytes(events: &[NewEvent<'_>]) -> usize {
    RECORDS_HEADER_BYTES + events.iter().map(NewEvent::encoded_bytes).sum::<usize>()
}

#[cfg(test)]
fn sample(payload: &[u8]) -> NewEvent<'_> {
    NewEvent { id: "e", kind: "t.v1", key: b"k", time_ms: 9, headers: b"", payload }
}

#[cfg(all(test, not(tidings_loom)))]
mod tests {
    use super::*;
    use crate::id::{ProducerId, Sequence, TopicId};
    use crate::layout::records::Records;
    use crate::sync::byte_gate::ByteGate;

    const NOW: Duration = Duration::from_secs(1);

    struct Fixture {
        gate: ByteGate,
        batch: OpenBatch<u8>,
    }

    impl Fixture {
        fn new() -> Self {
            Self { gate: ByteGate::new(1 << 30), batch: OpenBatch::new() }
        }

        fn push(&self, payload: &[u8]) -> PushResult<u8> {
            let event = sample(payload);
            let permit =
                self.gate.try_acquire(event.encoded_bytes()).expect("the gate is large enough");
            self.batch.push(&event, permit, NOW)
        }
    }

    /// Events must be taken in the order of their pushes, at the returned index, after one
    /// notification.
    #[test]
    fn events_are_taken_in_order_after_one_notification() {
        let fixture = Fixture::new();
        assert_eq!(fixture.batch.next(), None);
        let pushed: Vec<_> = (0..5).map(|n| fixture.push(&[n])).collect();
        assert_eq!(pushed.iter().map(|pushed| pushed.idx).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
        let must_kick: Vec<_> = pushed.iter().map(|pushed| pushed.must_kick).collect();
        assert_eq!(must_kick, [true, false, false, false, false]);

        let next = fixture.batch.next().unwrap();
        let sealed = fixture.batch.take().unwrap();
        assert_eq!(next.n_bytes, sealed.builder.n_bytes());
        assert_eq!((next.is_full, next.opened), (false, NOW));
        assert!(pushed.iter().all(|pushed| Arc::ptr_eq(&pushed.cell, &sealed.cell)));
        let section = sealed.builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
        let records = Records::parse(section).unwrap();
        assert_eq!(records.check(), Ok(()));
        let payloads: Vec<_> =
            records.events().map(|event| event.unwrap().payload().to_vec()).collect();
        assert_eq!(payloads, [[0], [1], [2], [3], [4]]);
        assert!(fixture.batch.take().is_none());
        assert!(fixture.push(&[]).must_kick);
    }

    /// An event that would exceed the limit must start a new batch. The producer must be notified
    /// of a batch that is complete, because it may send that batch at once.
    #[test]
    fn completed_batches_notify_the_producer() {
        let fixture = Fixture::new();
        let third = vec![0; BATCH_BYTES_FULL / 3];
        let must_kick: Vec<_> = (0..4).map(|_| fixture.push(&third).must_kick).collect();
        assert_eq!(must_kick, [true, false, true, false]);
        assert!(fixture.push(&vec![0; BATCH_BYTES_FULL]).must_kick);
        let mut sizes = Vec::new();
        while let Some(next) = fixture.batch.next() {
            assert!(next.is_full);
            sizes.push(fixture.batch.take().unwrap().builder.n_events());
        }
        assert_eq!(sizes, [2, 2, 1]);
    }

    /// The events of one request must share a batch, even if they exceed the limit alone, and
    /// follow earlier events.
    #[test]
    fn requests_are_never_split() {
        let fixture = Fixture::new();
        fixture.push(b"before");
        let half = vec![0; BATCH_BYTES_FULL / 2];
        let request = [sample(&half), sample(&half), sample(&half)];
        let permit = fixture.gate.try_acquire(section_bytes(&request)).unwrap();
        let pushed = fixture.batch.push_all(&request, &[], permit, NOW);
        assert!(pushed.must_kick);
        assert_eq!(pushed.idx, 0);
        assert_eq!(fixture.batch.take().unwrap().builder.n_events(), 1);
        assert!(fixture.batch.next().unwrap().is_full);
        let sealed = fixture.batch.take().unwrap();
        assert!(Arc::ptr_eq(&pushed.cell, &sealed.cell));
        assert_eq!(sealed.builder.n_events(), 3);
        assert_eq!(sealed.builder.n_bytes(), section_bytes(&request));
    }

    /// A batch must hold the bytes of its events until it is dropped, even if the callers are gone.
    #[test]
    fn bytes_are_held_until_the_batch_is_dropped() {
        let fixture = Fixture::new();
        let n_bytes: usize =
            [&b"a"[..], b"bb"].map(|payload| sample(payload).encoded_bytes()).iter().sum();
        drop(fixture.push(b"a"));
        drop(fixture.push(b"bb"));
        assert_eq!(fixture.gate.n_held(), n_bytes);
        let sealed = fixture.batch.take().unwrap();
        assert_eq!(fixture.gate.n_held(), n_bytes);
        drop(sealed);
        assert_eq!(fixture.gate.n_held(), 0);
    }
}

#[cfg(all(test, tidings_loom))]
mod models {
    use loom::sync::atomic::{AtomicUsize, Ordering};
    use loom::thread;

    use super::*;
    use crate::sync::byte_gate::ByteGate;
    use crate::sync::model::explore;

    /// Two callers push while the producer takes. Every event must be taken once, and each batch
    /// must cause exactly one notification, so that none is missed.
    #[test]
    fn every_batch_causes_one_notification() {
        explore("open batch: two callers push while the producer takes", || {
            let gate = ByteGate::new(1_000);
            let batch = Arc::new(OpenBatch::<()>::new());
            let n_notifications = Arc::new(AtomicUsize::new(0));
            let callers = [(); 2].map(|()| {
                let batch = Arc::clone(&batch);
                let n_notifications = Arc::clone(&n_notifications);
                let permit = gate.try_acquire(100).unwrap();
                thread::spawn(move || {
                    let pushed = batch.push(&sample(b""), permit, Duration::ZERO);
                    n_notifications.fetch_add(usize::from(pushed.must_kick), Ordering::Relaxed);
                })
            });
            let mut taken = Vec::from_iter(batch.take());
            for caller in callers {
                caller.join().unwrap();
            }
            taken.extend(batch.take());
            assert!(batch.take().is_none());
            assert_eq!(taken.len(), n_notifications.load(Ordering::Relaxed));
            let n_events: u32 = taken.iter().map(|sealed| sealed.builder.n_events()).sum();
            assert_eq!(n_events, 2);
            assert_eq!(gate.n_held(), 200);
            drop(taken);
            assert_eq!(gate.n_held(), 0);
        });
    }
}
