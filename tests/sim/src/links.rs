//! Links between processes: ordered, and subject to failures.
//!
//! If the network loses a message, all later messages in the same direction are lost, too. Each end
//! notices this after a while, and until then receives the messages that still arrive.

use std::collections::BTreeMap;

use tidings_types::credential::Verifier;
use tidings_types::id::{Incarnation, NodeId};

/// A process, by its node and its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessKey {
    /// The index of its node.
    pub(crate) node: usize,
    /// The number of its start.
    pub(crate) start: u32,
}

/// The id that a node has told an instance, and the secret that the instance has proved.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Admission {
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) verifier: Verifier,
}

/// A link between two processes. Its ends are numbered 0 and 1.
#[derive(Debug)]
pub(crate) struct Link {
    ends: [ProcessKey; 2],
    /// Arrival time of the newest message from each end.
    arrives_us: [u64; 2],
    /// Whether a message from this end was lost. Then all later messages are lost, too.
    is_lost: [bool; 2],
    /// Whether each end considers the link open.
    is_open: [bool; 2],
    /// Whether both ends are going to notice that the link is broken.
    is_breaking: bool,
}

impl Link {
    pub(crate) fn end(&self, end: usize) -> ProcessKey {
        self.ends.get(end).copied().expect("a link has two ends")
    }

    /// The end of this process, unless it has closed the link.
    pub(crate) fn open_end_of(&self, process: ProcessKey) -> Option<usize> {
        let end = self.ends.iter().position(|end| *end == process)?;
        self.is_open.get(end).copied().unwrap_or_default().then_some(end)
    }

    pub(crate) fn close(&mut self, end: usize) {
        if let Some(is_open) = self.is_open.get_mut(end) {
            *is_open = false;
        }
    }

    /// Marks a message from this end as lost.
    pub(crate) fn lose(&mut self, end: usize) {
        if let Some(is_lost) = self.is_lost.get_mut(end) {
            *is_lost = true;
        }
    }

    /// Marks the link as breaking. Returns `false` if it was already.
    pub(crate) const fn breaks(&mut self) -> bool {
        !std::mem::replace(&mut self.is_breaking, true)
    }

    /// Arrival time of a message from this end, which needs until `at_us` if no earlier message
    /// delays it. `None` if an earlier message was lost.
    pub(crate) fn arrival(&mut self, end: usize, at_us: u64) -> Option<u64> {
        if self.is_lost.get(end).copied().unwrap_or_default() {
            return None;
        }
        let newest = self.arrives_us.get_mut(end)?;
        *newest = at_us.max(*newest + 1);
        Some(*newest)
    }
}

/// All links between processes.
#[derive(Debug, Default)]
pub(crate) struct Links {
    n_links: u64,
    all: BTreeMap<u64, Link>,
}

impl Links {
    /// Creates a link. An end receives messages only after it knows the link.
    pub(crate) fn connect(&mut self, ends: [ProcessKey; 2], known_at_us: [u64; 2]) -> u64 {
        self.n_links += 1;
        let [first, second] = known_at_us;
        let link = Link {
            ends,
            arrives_us: [second, first],
            is_lost: [false; 2],
            is_open: [true; 2],
            is_breaking: false,
        };
        self.all.insert(self.n_links, link);
        self.n_links
    }

    pub(crate) fn get(&mut self, link: u64) -> Option<&mut Link> {
        self.all.get_mut(&link)
    }

    /// The link between two processes, if both consider it open.
    pub(crate) fn between(&self, ends: [ProcessKey; 2]) -> Option<u64> {
        let is_open_link = |link: &Link| link.ends == ends && link.is_open == [true; 2];
        self.all.iter().find(|(_, link)| is_open_link(link)).map(|(&number, _)| number)
    }

    /// Removes links that both ends have closed.
    pub(crate) fn remove_closed(&mut self) {
        self.all.retain(|_, link| link.is_open != [false; 2]);
    }

    /// The open links of a process, and its end of each.
    pub(crate) fn of(&self, process: ProcessKey) -> Vec<(u64, usize)> {
        let open = |(&number, link): (&u64, &Link)| Some((number, link.open_end_of(process)?));
        self.all.iter().filter_map(open).collect()
    }
}
