//! The lineage of a shared topic, which gives each of its events a name that no event of any cell has had before.
//!
//! An offset is not enough, because a restored cell uses offsets again. So each restore begins a new *branch*, and an
//! event is known by its branch and its offset. The id of the cluster would not do: it comes from the certificates.

use serde::{Deserialize, Serialize};
use tidings_types::offset::Offset;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of earlier branches that a lineage remembers. An event that stays unsent through more restores than this
/// may reach its owner twice.
pub(crate) const EARLIER_BRANCHES_MAX: usize = 4;
/// The low bits of a branch, which a restore changes. The other bits are the root of all branches of a lineage.
const FORK_BITS: u32 = 32;

/// The branches of a topic in one [cell](tidings_types::cell).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    current: u64,
    /// The branches before the last restores, the oldest first.
    earlier: Vec<EarlierBranch>,
}

/// A branch that a restore has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct EarlierBranch {
    branch: u64,
    /// The offset at which the next branch has left it.
    end: Offset,
}

impl Lineage {
    pub(crate) fn new(topic: &str, seed: u64) -> Self {
        Self { current: xxh3_64_with_seed(topic.as_bytes(), seed), earlier: Vec::new() }
    }

    /// Begins a branch at the end of the topic. The time tells two restores of one backup apart.
    pub(crate) fn fork(&mut self, end: Offset, wall_ms: u64) {
        if self.earlier.len() == EARLIER_BRANCHES_MAX {
            self.earlier.remove(0);
        }
        self.earlier.push(EarlierBranch { branch: self.current, end });
        self.current ^=
            xxh3_64_with_seed(&wall_ms.to_le_bytes(), self.current) >> (u64::BITS - FORK_BITS);
    }

    /// The branch of new events.
    pub const fn current(&self) -> u64 {
        self.current
    }

    /// The branch of the event that has this offset here.
    pub fn branch_of(&self, offset: Offset) -> u64 {
        self.earlier.iter().find(|it| offset < it.end).map_or(self.current, |it| it.branch)
    }

    /// Whether a branch belongs to this cell: before a restore, or after another restore of the same backup.
    pub const fn has_same_root(&self, branch: u64) -> bool {
        branch >> FORK_BITS == self.current >> FORK_BITS
    }
}
