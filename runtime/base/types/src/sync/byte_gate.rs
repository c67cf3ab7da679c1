//! Admission by bytes: bounds the events that callers publish before they are queued.
//!
//! tokio's semaphore serves its waiters in order, so small events never starve a large event.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A capacity in bytes that all clones share.
#[derive(Clone, Debug)]
pub struct ByteGate {
    free: Arc<Semaphore>,
    capacity: usize,
}

/// Admitted bytes. They are released when it is dropped, so it travels with the events.
pub type Permit = OwnedSemaphorePermit;

impl ByteGate {
    /// A gate that admits `capacity` bytes at a time.
    pub fn new(capacity: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(capacity)), capacity }
    }

    /// Takes `n_bytes`, unless too few are free or another caller waits already.
    ///
    /// # Panics
    /// If `n_bytes` exceeds the capacity.
    pub fn try_acquire(&self, n_bytes: usize) -> Option<Permit> {
        Arc::clone(&self.free).try_acquire_many_owned(self.n_permits(n_bytes)).ok()
    }

    /// Waits for `n_bytes`. Cancel safe.
    ///
    /// # Panics
    /// If `n_bytes` exceeds the capacity.
    pub async fn acquire(&self, n_bytes: usize) -> Permit {
        let permit = Arc::clone(&self.free).acquire_many_owned(self.n_permits(n_bytes)).await;
        permit.expect("the semaphore is never closed")
    }

    /// Bytes that are admitted and not yet released; only to be shown.
    pub fn n_held(&self) -> usize {
        self.capacity - self.free.available_permits()
    }

    fn n_permits(&self, n_bytes: usize) -> u32 {
        assert!(n_bytes <= self.capacity, "{n_bytes} bytes exceed the gate's capacity");
        u32::try_from(n_bytes).expect("a gate admits less than 4 GiB")
    }
}

#[cfg(all(test, not(tidings_loom)))]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Small events must not overtake a large event that waits, or the large event starves.
    #[test]
    fn serves_callers_in_order() {
        let mut ctx = Context::from_waker(Waker::noop());
        let gate = ByteGate::new(10);
        let held = gate.try_acquire(8).unwrap();
        let mut large = pin!(gate.acquire(10));
        let mut small = pin!(gate.acquire(1));
        assert!(large.as_mut().poll(&mut ctx).is_pending());
        assert!(small.as_mut().poll(&mut ctx).is_pending());
        assert!(gate.try_acquire(1).is_none());
        drop(held);
        assert!(small.as_mut().poll(&mut ctx).is_pending());
        let Poll::Ready(permit) = large.poll(&mut ctx) else { panic!("all bytes are free") };
        drop(permit);
        assert!(small.poll(&mut ctx).is_ready());
        assert_eq!(gate.n_held(), 0);
    }
}
