//! The data that a node has acknowledged, which must survive its crashes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tidings_state_machine::StateMachine;
use tidings_store::WriteBatch;
use tidings_types::effect::OffsetRange;
use tidings_types::id::ProducerId;
use tidings_types::offset::{EntryId, LogIndex, Term};
use tidings_types::seam::SplitMix;

use crate::crash::unsynced::UnsyncedBytes;

/// An acknowledged batch and its offsets.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    pub(crate) section: Bytes,
    pub(crate) offset_range: OffsetRange,
}

/// Acknowledged data of a single node.
pub(crate) struct NodePromises {
    pub(crate) rng: SplitMix,
    pub(crate) unsynced: Arc<UnsyncedBytes>,
    /// State after the last entry that the node has applied.
    pub(crate) state: StateMachine,
    /// The rows as of that entry, and the last entry that has written to them.
    pub(crate) rows: WriteBatch,
    pub(crate) last_write: EntryId,
    pub(crate) term: Term,
    /// The newest checkpoint that the node has reported as durable.
    pub(crate) checkpoint: LogIndex,
    /// Acknowledged batches, by producer and sequence.
    pub(crate) sent: BTreeMap<(ProducerId, u64), Sent>,
    /// Batches without a result, which are resent after a restart.
    pub(crate) unanswered: BTreeMap<ProducerId, (u64, Bytes)>,
}

impl Default for NodePromises {
    fn default() -> Self {
        Self {
            rng: SplitMix::new(9),
            unsynced: Arc::default(),
            state: StateMachine::new(),
            rows: WriteBatch::default(),
            last_write: Default::default(),
            term: Term::ZERO,
            checkpoint: LogIndex::ZERO,
            sent: BTreeMap::new(),
            unanswered: BTreeMap::new(),
        }
    }
}
