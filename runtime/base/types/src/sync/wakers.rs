//! The wakers of all futures that wait for the same event, one slot per future.
//!
//! A future remembers its slot. It replaces its own waker when polled again and frees the slot when
//! dropped, so the set never outgrows the number of waiting futures. Searching for an equal waker
//! instead would cost n² comparisons for a batch of n futures.

use std::task::Waker;

/// A set of wakers with stable slots.
#[derive(Debug, Default)]
pub(super) struct Wakers {
    slots: Vec<Option<Waker>>,
    free: Vec<usize>,
}

/// A future's slot in [`Wakers`]; `None` before it first waits.
pub(super) type Slot = Option<usize>;

impl Wakers {
    /// Registers or replaces the waker of a future.
    pub(super) fn register(&mut self, slot: &mut Slot, waker: &Waker) {
        let idx = *slot.get_or_insert_with(|| {
            self.free.pop().unwrap_or_else(|| {
                self.slots.push(None);
                self.slots.len() - 1
            })
        });
        let place = self.slots.get_mut(idx).expect("slots are never removed");
        match place {
            Some(known) => known.clone_from(waker),
            None => *place = Some(waker.clone()),
        }
    }

    /// Frees the slot of a future that no longer waits.
    pub(super) fn forget(&mut self, slot: Slot) -> Option<Waker> {
        let idx = slot?;
        self.free.push(idx);
        self.slots.get_mut(idx).expect("slots are never removed").take()
    }

    /// Removes all wakers, so that the caller can wake them without the lock. All slots become
    /// invalid.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Waker> + use<> {
        self.free = Vec::new();
        std::mem::take(&mut self.slots).into_iter().flatten()
    }
}
