//! The keys of a group whose states approach their limit, so that operators learn of them before events fail.
//!
//! Every write of a row passes through here, also the deletion by an erasure. So no erased key stays.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::layout::row::{row_bytes, state_bytes};
use tidings_types::limits::{GROUP_LARGE_STATES_MAX, LARGE_STATE_BYTES};

/// A key whose state has at least [`LARGE_STATE_BYTES`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeState {
    pub key: Bytes,
    /// The size of its state as JSON, without its entries.
    pub n_bytes: u64,
}

/// The largest states of a group, the largest first. A state that had to make room returns with its next write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LargeStates(Vec<LargeState>);

impl LargeStates {
    /// Notes the new row of a key.
    pub(crate) fn note(&mut self, key: &[u8], row: &[u8]) {
        self.0.retain(|large| large.key != key);
        if row_bytes(row) < LARGE_STATE_BYTES || state_bytes(row) < LARGE_STATE_BYTES {
            return;
        }
        let n_bytes = state_bytes(row) as u64;
        let idx = self.0.partition_point(|large| large.n_bytes >= n_bytes);
        // The key of a transaction shares the memory of its whole log entry.
        self.0.insert(idx, LargeState { key: Bytes::copy_from_slice(key), n_bytes });
        self.0.truncate(GROUP_LARGE_STATES_MAX);
    }

    pub(crate) fn to_vec(&self) -> Vec<LargeState> {
        self.0.clone()
    }
}
