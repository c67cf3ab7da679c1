//! Recognizes the handlers that start after their key has moved on, and that only a fencing token can stop.
//!
//! A worker asks whether it may start an event, and then calls the handler. If its process is suspended between the two,
//! that one call is late. A client over HTTP can always be late: when its node loses the membership, the client learns
//! that only from its next report. The outcomes of such calls are refused, so the invariants must hold without them.

use std::collections::{BTreeMap, BTreeSet};

use crate::facts::{GroupEvent, Handling, KeyQueue};

#[derive(Debug, Default)]
pub(crate) struct LateStarts {
    newest_epochs: BTreeMap<KeyQueue, u64>,
    /// For each process that was suspended, the workers that have ended a handler since. They had to ask again.
    resumed: BTreeMap<u32, BTreeSet<u64>>,
    /// Process, worker, topic and offset of the late handlers that still run.
    running: BTreeSet<(u32, u64, u32, u64)>,
}

impl LateStarts {
    pub(crate) fn resume(&mut self, node: u32) {
        self.resumed.insert(node, BTreeSet::new());
    }

    pub(crate) fn end_process(&mut self, node: u32) {
        self.resumed.remove(&node);
    }

    /// Returns whether this handler is late, and has a reason to be.
    pub(crate) fn start(
        &mut self,
        handling: &Handling,
        queue: KeyQueue,
        event: GroupEvent,
        is_client: bool,
    ) -> bool {
        let Handling { node, worker, epoch: Some(epoch), .. } = *handling else { return false };
        let newest = self.newest_epochs.entry(queue).or_default();
        *newest = epoch.max(*newest);
        let was_suspended = self.resumed.get(&node).is_some_and(|asked| !asked.contains(&worker));
        epoch < *newest
            && (is_client || was_suspended)
            && self.running.insert((node, worker, event.topic, event.offset))
    }

    /// Returns whether this handler was late.
    pub(crate) fn end(&mut self, node: u32, worker: u64, event: GroupEvent) -> bool {
        if let Some(asked) = self.resumed.get_mut(&node) {
            asked.insert(worker);
        }
        self.running.remove(&(node, worker, event.topic, event.offset))
    }
}
