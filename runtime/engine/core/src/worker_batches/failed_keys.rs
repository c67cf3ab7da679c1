//! Failed keys: the rule that keeps the order of a key within one batch.

use crate::worker_batches::delivery::DeliveryResult;

/// The hashes of the keys that have an event without a success in one batch. Such an event comes again, and the
/// later events of its key must not overtake it.
#[derive(Debug, Default)]
pub struct FailedKeys(Vec<u64>);

impl FailedKeys {
    /// Whether the further results of this key are void.
    pub fn contains(&self, key_hash: u64) -> bool {
        self.0.contains(&key_hash)
    }

    /// Takes the next result of the batch. After a failure of its key, the event counts as not started,
    /// whatever its result was.
    #[inline]
    pub fn keep_order(&mut self, key_hash: u64, result: &mut DeliveryResult) {
        if self.contains(key_hash) {
            *result = DeliveryResult::NotStarted;
        } else if !result.is_success() {
            self.0.push(key_hash);
        }
    }
}
