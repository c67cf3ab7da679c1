//! Quotas for dead letters and error texts of all groups, which bound the size of a checkpoint.
//!
//! Dead letters have bytes that all groups share, and above them a reserve. A fixed part of the reserve
//! for each of 10,000 groups would be too small for one large event. So a group gets a share of the
//! bytes that are still free: no group can use up the reserve, and it lasts for hundreds of groups.

use std::sync::Arc;

use tidings_types::limits::{
    DEAD_LETTER_BYTES_MAX, DEAD_LETTER_RESERVE_SHARES, DEAD_LETTER_SHARED_BYTES, MESSAGE_BYTES_MAX,
    POISON_EVENTS_MAX,
};

/// Bytes of error texts of failed attempts over all groups. Beyond it, attempts are stored without
/// a text.
pub(crate) const FAILED_MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Size of a dead letter besides its payload, with the longest possible error text. So a redriven
/// event always fits into its old quota when it is dead-lettered again.
pub(crate) const DEAD_LETTER_OVERHEAD_BYTES: usize = MESSAGE_BYTES_MAX + 128;

/// Used quotas. Derived from the groups, so they are not stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Quota {
    dead_letter_bytes: usize,
    message_bytes: usize,
    n_poison_events: usize,
}

impl Quota {
    /// Whether a group whose dead letters have `held_bytes` may add `n_bytes`.
    pub(crate) const fn has_dead_letter_room(&self, held_bytes: usize, n_bytes: usize) -> bool {
        let free_bytes = DEAD_LETTER_BYTES_MAX - self.dead_letter_bytes;
        let is_shared = self.dead_letter_bytes + n_bytes <= DEAD_LETTER_SHARED_BYTES;
        is_shared || (n_bytes <= free_bytes && held_bytes * DEAD_LETTER_RESERVE_SHARES < free_bytes)
    }

    /// Reserves bytes for dead letters, whichever group holds them. `false`: not enough are left.
    pub(crate) const fn reserve_dead_letters(&mut self, n_bytes: usize) -> bool {
        let has_room = n_bytes <= DEAD_LETTER_BYTES_MAX - self.dead_letter_bytes;
        if has_room {
            self.dead_letter_bytes += n_bytes;
        }
        has_room
    }

    /// Releases the quota that [`Quota::reserve_dead_letters`] reserved.
    pub(crate) fn release_dead_letters(&mut self, n_bytes: usize) {
        assert!(n_bytes <= self.dead_letter_bytes, "more released than reserved");
        self.dead_letter_bytes -= n_bytes;
    }

    /// Reserves quota for a possible poison event. `false`: none is left.
    pub(crate) const fn reserve_poison_event(&mut self) -> bool {
        let has_room = self.n_poison_events < POISON_EVENTS_MAX;
        self.n_poison_events += has_room as usize;
        has_room
    }

    /// Releases the quota of possible poison events.
    pub(crate) fn release_poison_events(&mut self, n_poison_events: usize) {
        assert!(n_poison_events <= self.n_poison_events, "more released than reserved");
        self.n_poison_events -= n_poison_events;
    }

    /// Reserves quota for an error text, or returns an empty text if not enough is left.
    pub(crate) fn reserve_message(&mut self, message: &str) -> Arc<str> {
        if FAILED_MESSAGE_BYTES_MAX < self.message_bytes + message.len() {
            return Arc::default();
        }
        self.message_bytes += message.len();
        Arc::from(message)
    }

    /// Releases the quota that [`Quota::reserve_message`] reserved.
    pub(crate) fn release_message(&mut self, message: &str) {
        assert!(message.len() <= self.message_bytes, "more released than reserved");
        self.message_bytes -= message.len();
    }
}
