//! Slot scheduler: which hash slots of a group have deliverable events, and which worker uses each.
//!
//! ```text
//!   offered ─▶ ready queue of its owner ─▶ in use by one worker ─▶ all its events returned: free
//! ```
//!
//! Invariants: one worker at a time uses a slot, even if the slot gets a new owner meanwhile. Only
//! a worker of the owner can start to use it. A slot is used for one batch, so events of one key
//! are never in flight in two batches. This keeps the order per key without a table of all keys.
//!
//! Exception: what a member holds when it resumes may belong to several batches. They are all at
//! one worker, which processes them in order.

use std::collections::VecDeque;

use tidings_types::id::WorkerId;
use tidings_types::offset::GroupEpoch;

/// Hash slots: slices of a group's keys.
pub const HASH_SLOTS: usize = 256;

/// One of the [`HASH_SLOTS`] slices of a group's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HashSlot(u8);

impl HashSlot {
    /// The slot of a key.
    pub const fn of(key_hash: u64) -> Self {
        Self((key_hash >> 56) as u8)
    }

    /// Index in a table of all slots.
    pub const fn idx(self) -> usize {
        self.0 as usize
    }

    /// All slots in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..=u8::MAX).map(Self)
    }
}

/// Index of a member in the caller's list.
pub type MemberIdx = u32;

/// A worker of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerRef {
    pub member_idx: MemberIdx,
    pub worker: WorkerId,
}

/// The hash slots of one group.
#[derive(Debug)]
pub struct SlotScheduler {
    states: Vec<SlotState>,
    /// By owner: slots with deliverable events, in order. Outdated entries are skipped.
    ready: Vec<VecDeque<HashSlot>>,
}

#[derive(Clone, Debug, Default)]
struct SlotState {
    owner: Option<MemberIdx>,
    epoch: GroupEpoch,
    in_use: Option<SlotUse>,
    is_ready: bool,
}

#[derive(Clone, Copy, Debug)]
struct SlotUse {
    worker: WorkerRef,
    n_events: usize,
}

impl Default for SlotScheduler {
    fn default() -> Self {
        Self { states: vec![SlotState::default(); HASH_SLOTS], ready: Vec::new() }
    }
}

impl SlotScheduler {
    /// Slots have new owners. The caller must [offer](Self::offer) them again.
    pub fn reassign(&mut self, owners: impl Iterator<Item = (Option<MemberIdx>, GroupEpoch)>) {
        for (state, (owner, epoch)) in self.states.iter_mut().zip(owners) {
            state.owner = owner;
            state.epoch = epoch;
            state.is_ready = false;
        }
        self.ready.iter_mut().for_each(VecDeque::clear);
    }

    pub fn epoch(&self, slot: HashSlot) -> GroupEpoch {
        self.state(slot).epoch
    }

    /// Whether the slot still has this epoch.
    pub fn is_current(&self, slot: HashSlot, epoch: GroupEpoch) -> bool {
        self.state(slot).epoch == epoch
    }

    /// The slot has deliverable events. Its owner can take it once it is free.
    pub fn offer(&mut self, slot: HashSlot) {
        let state = self.state_mut(slot);
        let Some(owner) = state.owner.filter(|_| !state.is_ready && state.in_use.is_none()) else {
            return;
        };
        state.is_ready = true;
        let idx = owner as usize;
        if self.ready.len() <= idx {
            self.ready.resize_with(idx + 1, VecDeque::new);
        }
        self.ready.get_mut(idx).expect("just made").push_back(slot);
    }

    /// If the slot is ready, it comes before all others.
    pub fn prefer(&mut self, slot: HashSlot) {
        let state = self.state(slot);
        let Some(owner) = state.owner.filter(|_| state.is_ready) else { return };
        let queue = self.ready.get_mut(owner as usize).expect("a ready slot is in it");
        queue.retain(|&other| other != slot);
        queue.push_front(slot);
    }

    /// Takes the next ready slot of this member, with its epoch.
    pub fn next_ready(&mut self, owner: MemberIdx) -> Option<(HashSlot, GroupEpoch)> {
        loop {
            let slot = self.ready.get_mut(owner as usize)?.pop_front()?;
            let state = self.state_mut(slot);
            if state.owner == Some(owner) && std::mem::take(&mut state.is_ready) {
                assert!(state.in_use.is_none(), "a slot in use is not ready");
                return Some((slot, state.epoch));
            }
        }
    }

    /// Whether a slot of this member may have deliverable events.
    pub fn has_ready(&self, owner: MemberIdx) -> bool {
        self.ready.get(owner as usize).is_some_and(|queue| !queue.is_empty())
    }

    /// A worker starts to use the slot for this many events.
    pub fn acquire(&mut self, slot: HashSlot, worker: WorkerRef, n_events: usize) {
        assert!(0 < n_events, "a slot is used for its events");
        let state = self.state_mut(slot);
        assert!(state.in_use.is_none(), "one worker at a time uses a slot");
        assert!(!state.is_ready, "a slot in use is not ready");
        state.in_use = Some(SlotUse { worker, n_events });
    }

    /// Whether no other worker uses the slot.
    pub fn can_acquire(&self, slot: HashSlot, worker: WorkerRef) -> bool {
        self.state(slot).in_use.is_none_or(|in_use| in_use.worker == worker)
    }

    /// A resuming member holds an event of the slot, so its worker uses the slot.
    pub fn acquire_resumed(&mut self, slot: HashSlot, worker: WorkerRef) {
        let state = self.state_mut(slot);
        state.is_ready = false;
        let in_use = state.in_use.get_or_insert(SlotUse { worker, n_events: 0 });
        assert_eq!(in_use.worker, worker, "one worker at a time uses a slot");
        in_use.n_events += 1;
    }

    /// An event of the slot has returned. Returns whether the slot is free now.
    pub fn release(&mut self, slot: HashSlot, worker: WorkerRef) -> bool {
        let state = self.state_mut(slot);
        let in_use = state.in_use.as_mut().expect("an event returns from a slot in use");
        assert_eq!(in_use.worker, worker, "an event returns from its worker");
        in_use.n_events -= 1;
        if in_use.n_events == 0 {
            state.in_use = None;
        }
        state.in_use.is_none()
    }

    fn state(&self, slot: HashSlot) -> &SlotState {
        self.states.get(slot.idx()).expect("a slot is a byte and there are 256 slots")
    }

    fn state_mut(&mut self, slot: HashSlot) -> &mut SlotState {
        self.states.get_mut(slot.idx()).expect("a slot is a byte and there are 256 slots")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: MemberIdx = 0;
    const OTHER: MemberIdx = 1;
    const ANN: WorkerRef = WorkerRef { member_idx: OURS, worker: WorkerId::new(1) };
    const BEN: WorkerRef = WorkerRef { member_idx: OTHER, worker: WorkerId::new(1) };

    fn reassign_all(slots: &mut SlotScheduler, owner: MemberIdx, epoch: u32) {
        slots.reassign((0..HASH_SLOTS).map(|_| (Some(owner), GroupEpoch::new(epoch))));
    }

    /// A slot must be ready only when it is owned, offered and free, and only for its owner. The
    /// test offers a slot while it is in use, and reassigns it while it is ready.
    #[test]
    fn slot_is_ready_when_owned_offered_and_free() {
        let slot = HashSlot::of(0);
        let mut slots = SlotScheduler::default();
        slots.offer(slot);
        assert_eq!(slots.next_ready(OURS), None);
        reassign_all(&mut slots, OURS, 1);
        slots.offer(slot);
        slots.offer(slot);
        assert_eq!(slots.next_ready(OTHER), None);
        assert_eq!(slots.next_ready(OURS), Some((slot, GroupEpoch::new(1))));
        assert_eq!(slots.next_ready(OURS), None);

        slots.acquire(slot, ANN, 2);
        slots.offer(slot);
        assert!(!slots.has_ready(OURS));
        assert!(!slots.release(slot, ANN));
        assert!(slots.release(slot, ANN));
        slots.offer(slot);
        reassign_all(&mut slots, OTHER, 2);
        assert_eq!(slots.next_ready(OURS), None);
    }

    /// A slot that is reassigned while it is in use must stay with its worker until all events have
    /// returned. Otherwise two workers would process one key.
    #[test]
    fn reassigned_slot_stays_in_use() {
        let slot = HashSlot::of(0);
        let mut slots = SlotScheduler::default();
        reassign_all(&mut slots, OURS, 1);
        slots.offer(slot);
        assert!(slots.can_acquire(slot, ANN));
        slots.acquire_resumed(slot, ANN);
        slots.acquire_resumed(slot, ANN);
        assert_eq!(slots.next_ready(OURS), None);
        reassign_all(&mut slots, OTHER, 2);
        slots.offer(slot);
        assert_eq!(slots.next_ready(OTHER), None);
        assert!(slots.can_acquire(slot, ANN) && !slots.can_acquire(slot, BEN));
        assert!(!slots.is_current(slot, GroupEpoch::new(1)));
        assert!(!slots.release(slot, ANN));
        assert!(slots.release(slot, ANN));
        slots.offer(slot);
        assert_eq!(slots.next_ready(OTHER), Some((slot, GroupEpoch::new(2))));
    }
}
