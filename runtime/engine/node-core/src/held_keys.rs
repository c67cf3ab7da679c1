//! Held keys: the keys with which the leader starts nothing, because an erasure is removing their data.
//!
//! No event of such a key is delivered, none of its timers fires, and none of its scheduled events is released. So
//! its data stays where the erasure has found it. A hold ends with the term.

use std::sync::Arc;

use tidings_types::erasure::ErasureScope;
use tidings_types::id::TopicId;

/// One scope for each running erasure. It is nearly always empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldKeys(Vec<Arc<ErasureScope>>);

impl HeldKeys {
    /// Starts a hold, or ends the hold that was started with a clone of this [`Arc`].
    pub(crate) fn set(&mut self, scope: &Arc<ErasureScope>, is_on_hold: bool) {
        self.0.retain(|held| !Arc::ptr_eq(held, scope));
        self.0.extend(is_on_hold.then(|| Arc::clone(scope)));
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a key is held in any topic. Delivery keeps the order of a key across topics.
    pub(crate) fn contains(&self, key_hash: u64) -> bool {
        self.0.iter().any(|scope| scope.has_key_hash(key_hash))
    }

    pub(crate) fn contains_in(&self, topic: TopicId, key_hash: u64) -> bool {
        self.0.iter().any(|scope| scope.has_key_hash(key_hash) && scope.has_topic(topic))
    }
}
