//! The observations of one cluster during a run: the only input of the audit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::harness::bank::account::{Account, Posting};

/// The observations of one cluster, after it has settled all events and fired all timers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Books {
    /// The cluster under test, or the cluster that was restored from its backup.
    pub(super) name: String,
    /// The publishes that the cluster must have, each with the offset of its acknowledgement.
    pub(super) acknowledged: Vec<(usize, Posting)>,
    /// The whole topic, from offset 0.
    pub(super) log: Vec<Logged>,
    /// All accounts in the order of their numbers, as each node has them.
    pub(super) accounts: BTreeMap<String, Vec<Account>>,
    pub(super) n_dead_letters: u64,
}

/// A posting in the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Logged {
    pub(super) posting: Posting,
    /// When it was read, in milliseconds since 1970. It was stored no later.
    pub(super) seen_ms: u64,
}

/// The time of this machine, in milliseconds since 1970.
pub(super) fn wall_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, tidings_types::seam::millis)
}
