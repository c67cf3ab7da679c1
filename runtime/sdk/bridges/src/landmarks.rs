//! Earlier messages of a partition, by which a reader finds its place after the broker has lost the newest. No I/O.
//!
//! After an unclean election, Kafka gives the offsets of the lost messages to new messages. All messages before the
//! newest landmark that is still in its place were read. The distance of the landmarks doubles towards the past, so
//! they are few, and the repeats are in proportion to the loss.

use serde::{Deserialize, Serialize};

/// Landmarks are kept for this many offsets. That limits them to 24.
const REACH: u64 = 1 << 24;

/// Recognizes one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Landmark {
    pub(crate) offset: u64,
    /// A hash of its time and its payload.
    pub(crate) fingerprint: u32,
}

/// The landmarks of one partition, in the order of their offsets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Landmarks(Vec<Landmark>);

impl Landmarks {
    pub(crate) fn push(&mut self, landmark: Landmark) {
        self.0.push(landmark);
    }

    /// Keeps the oldest landmark for each power of two of the distance from `end`, and none from `end` on.
    pub(crate) fn thin_out(&mut self, end: u64) {
        self.0.retain(|it| it.offset < end && end - it.offset < REACH);
        self.0.dedup_by_key(|it| (end - it.offset).ilog2());
    }

    pub(crate) fn newest_first(&self) -> impl Iterator<Item = Landmark> {
        self.0.iter().rev().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The source offsets are committed after each message, or after large batches.
    #[test]
    fn few_landmarks_keep_the_repeats_in_proportion_to_the_loss() {
        for batch_len in [1, 7, 2_000] {
            let mut landmarks = Landmarks::default();
            for end in 1..=28_000_u64 {
                landmarks.push(Landmark { offset: end - 1, fingerprint: 0 });
                if end.is_multiple_of(batch_len) {
                    landmarks.thin_out(end);
                }
            }
            assert!(landmarks.0.len() <= 15);
            for n_lost in [1, 10, 100, 1_000] {
                let kept = landmarks.newest_first().find(|it| it.offset < 28_000 - n_lost).unwrap();
                assert!(28_000 - kept.offset <= 8 * n_lost, "{n_lost}: {landmarks:?}");
            }
        }
    }
}
