//! The consumers over HTTP that a node has lately refused, because they lack a topic or a type of their group.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A client that has not asked again for this time has gone.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// The refusals that a node remembers for each group.
const GROUP_REFUSALS_MAX: usize = 8;

/// A part of a group's interest that a client has not named.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Lack {
    Topic(String),
    Type(String),
}

/// Clients that are refused for the same reason, and that a node cannot tell apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) lack: Lack,
    /// Such as `"python-httpx/0.27" with the credential catalog at n1`.
    pub(crate) client: String,
}

/// For each group its refusals, with the monotonic time of their last request.
#[derive(Debug, Default)]
pub(crate) struct RefusedClients {
    by_group: BTreeMap<String, BTreeMap<Refusal, Duration>>,
}

impl RefusedClients {
    pub(crate) fn add(&mut self, group: &str, refusal: Refusal, now: Duration) {
        let refusals = self.by_group.entry(group.to_owned()).or_default();
        if refusals.len() < GROUP_REFUSALS_MAX || refusals.contains_key(&refusal) {
            refusals.insert(refusal, now);
        }
    }

    /// Forgets the clients that have gone, and returns the other refusals by group.
    pub(crate) fn current(&mut self, now: Duration) -> BTreeMap<String, Vec<Refusal>> {
        self.by_group.retain(|_, refusals| {
            refusals.retain(|_, asked| now < *asked + REMEMBERED_FOR);
            !refusals.is_empty()
        });
        self.by_group
            .iter()
            .map(|(group, it)| (group.clone(), it.keys().cloned().collect()))
            .collect()
    }
}
