//! The observations of one cluster during a run: the only input of the audit.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::harness::bank::account::{Account, Posting};

/// The account in the events that only fill the window of ids. No cell owns it.
pub(super) const NOBODY: u32 = u32::MAX;

/// The observations of one cluster, after it has settled all events and fired all timers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Books {
    /// The cluster under test, or the cluster that was restored from its backup.
    pub(super) name: String,
    /// The publishes that the cluster must have, each with the offset of its acknowledgement.
    pub(super) acknowledged: Vec<(usize, Posting)>,
    /// The whole topic, from offset 0.
    pub(super) log: Vec<Logged>,
    /// Its own accounts in the order of their numbers, as each node has them.
    pub(super) accounts: BTreeMap<String, Vec<Account>>,
    pub(super) n_dead_letters: u64,
    /// In a cell, the accounts of the other cells and [`NOBODY`]. The service skips their events.
    #[serde(default)]
    pub(super) foreign: BTreeSet<u32>,
    /// The highest count of dropped repeats that a cell has shown. A node forgets its count when it is killed.
    #[serde(default)]
    pub(super) n_repeats: u64,
}

impl Books {
    pub fn is_of_cell(&self) -> bool {
        !self.foreign.is_empty()
    }

    pub(super) fn owns(&self, account: u32) -> bool {
        !self.foreign.contains(&account)
    }

    /// The postings of its own accounts, each with its offset.
    pub(super) fn own_log(&self) -> impl Iterator<Item = (u64, Logged)> {
        (0..).zip(self.log.iter().copied()).filter(move |(_, it)| self.owns(it.posting.account))
    }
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
