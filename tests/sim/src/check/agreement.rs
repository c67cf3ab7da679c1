//! Checks that all replicas apply the same entries and reach the same state.

use std::collections::BTreeMap;

use tidings_store::WriteBatch;
use tidings_types::id::NodeId;

/// Where a run of events lies in the log. The sum of both starts is not unique, because it can lie beyond a compressed
/// section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RunPlace {
    /// The index of the entry.
    pub(crate) index: u64,
    /// The start of the section in the stored bytes of the entry.
    pub(crate) section_start: u32,
    /// The start of the run in the uncompressed events of that section.
    pub(crate) run_start: u32,
}

/// The entries that the first replica applied, to compare the other replicas with them.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    /// Node and hash, by the place of a run of events.
    applied: BTreeMap<RunPlace, (NodeId, u64)>,
    states: BTreeMap<u64, (NodeId, u64)>,
    /// Node and rows, by the last entry that has written to the store.
    rows: BTreeMap<u64, (NodeId, WriteBatch)>,
}

impl Agreement {
    /// Records the entry that a replica applied at this position.
    pub(crate) fn applied(
        &mut self,
        node: NodeId,
        place: RunPlace,
        hash: u64,
    ) -> Result<(), String> {
        let (first, known) = *self.applied.entry(place).or_insert((node, hash));
        if known == hash {
            return Ok(());
        }
        Err(format!("{first} and {node} applied different things at entry {}", place.index))
    }

    /// Records the digest of a replica's state after an entry.
    pub(crate) fn state(&mut self, node: NodeId, index: u64, digest: u64) -> Result<(), String> {
        let (first, known) = *self.states.entry(index).or_insert((node, digest));
        if known == digest {
            return Ok(());
        }
        Err(format!("{first} and {node} have different states after entry {index}"))
    }

    /// Records the rows of a replica after an entry that has written to the store. Returns whether
    /// there were earlier rows to compare them with.
    pub(crate) fn rows(
        &mut self,
        node: NodeId,
        index: u64,
        rows: WriteBatch,
    ) -> Result<bool, String> {
        match self.rows.get(&index) {
            Some((_, known)) if *known == rows => Ok(true),
            Some((first, _)) => {
                Err(format!("{first} and {node} have different rows after entry {index}"))
            }
            None => Ok(self.rows.insert(index, (node, rows)).is_some()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn place(section_start: u32, run_start: u32) -> RunPlace {
        RunPlace { index: 3, section_start, run_start }
    }

    /// A difference must be found, both in applied entries and in the state.
    #[test]
    fn difference_is_found() {
        let mut agreement = Agreement::default();
        let [a, b] = [1, 2].map(NodeId::new);
        assert_eq!(agreement.applied(a, place(0, 0), 7), Ok(()));
        assert_eq!(agreement.applied(b, place(0, 0), 7), Ok(()));
        assert_eq!(agreement.applied(b, place(1, 0), 8), Ok(()));
        assert!(agreement.applied(b, place(0, 0), 8).is_err());
        assert_eq!(agreement.state(a, 3, 7), Ok(()));
        assert!(agreement.state(b, 3, 8).is_err());
    }

    /// A run skips as many uncompressed bytes as its compressed section takes in the entry.
    #[test]
    fn run_is_not_taken_for_the_next_section() {
        let mut agreement = Agreement::default();
        let node = NodeId::new(1);
        assert_eq!(agreement.applied(node, place(40, 200), 7), Ok(()));
        assert_eq!(agreement.applied(node, place(240, 0), 8), Ok(()));
        assert!(agreement.applied(node, place(40, 200), 8).is_err());
    }
}
