//! What the cluster has confirmed to users and handlers, and must therefore show at the end.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) const KEYS: [&str; 6] =
    ["customer-a", "customer-b", "customer-c", "customer-d", "customer-e", "customer-f"];
pub(super) const CRON_KEY: &str = "cron";
/// The prefix of the keys that are erased.
pub(super) const GUEST: &str = "erased-guest";

/// An order's payload, which tells the ledger what to do besides recording it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
    Plain,
    /// Records a step, runs for seconds, and fails its first attempt.
    Job,
    Timer,
    Ask,
    /// An ask so large that some requests are sent after its commit.
    LargeAsk,
    /// Waits for most of an hour after each attempt, until it is cancelled.
    Stuck,
    /// Becomes a dead letter.
    Poison,
}

#[derive(Default)]
pub(super) struct Model {
    /// The acknowledged orders by ID, with their offset if the publisher has learned it.
    pub(super) acknowledged: RefCell<BTreeMap<String, Option<u64>>>,
    /// The orders that were cancelled or discarded in the ledger.
    pub(super) withdrawn: RefCell<BTreeSet<String>>,
    /// Each job's confirmed step result.
    pub(super) step_results: RefCell<BTreeMap<String, Value>>,
    /// The receipt offsets that a seek must still redeliver.
    pub(super) owed_replays: RefCell<BTreeSet<u64>>,
    pub(super) n_resumed_handlers: Cell<usize>,
    pub(super) n_replayed_steps: Cell<usize>,
    last_number: Cell<u64>,
}

impl Model {
    pub(super) fn unique(&self, prefix: &str) -> String {
        self.last_number.update(|n| n + 1);
        format!("{prefix}-{}", self.last_number.get())
    }
}
