//! Cells: clusters that divide the keys of some topics among them, by the partitions of a broker.
//!
//! An event of such a *shared topic* is stored in the cell in which it was published. The *sender* of that cell, an
//! outbound bridge, copies it to the broker, from where it reaches the cell that owns its key. Only the groups of the
//! owner handle it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::TopicName;

/// The most cells that can share a topic.
pub const CELLS_MAX: u16 = 64;
/// With the name of a topic after it, this is the group of the topic's sender.
pub const SENDER_PREFIX: &str = "bridge.broker.";
/// With the name of a topic after it, this is the group of the bridge that reads the partitions of a cell.
pub const READER_PREFIX: &str = "bridge.cell.";
/// The publisher of the events that a cell has read from the broker. No client can have this name.
pub const FROM_BROKER: &str = "(broker)";

/// The place of a cluster among the cells. It never changes, because state cannot move between cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cell {
    /// The number of this cell, from 1 to `n_cells`.
    pub number: u16,
    pub n_cells: u16,
    /// The partitions of each shared topic; at least `n_cells`.
    pub n_partitions: u16,
    pub partitioner: Partitioner,
}

impl Cell {
    /// Whether its numbers are within their bounds. The other methods panic unless they are.
    pub fn is_valid(&self) -> bool {
        (1..=self.n_cells).contains(&self.number)
            && self.n_cells <= CELLS_MAX.min(self.n_partitions)
    }

    pub fn partition_of(&self, key: &[u8]) -> u32 {
        self.partitioner.partition_of(key, self.n_partitions)
    }

    /// The number of the cell that owns a key.
    pub fn owner_of(&self, key: &[u8]) -> u16 {
        self.owner_of_partition(self.partition_of(key))
    }

    pub fn owns_partition(&self, partition: u32) -> bool {
        self.owner_of_partition(partition) == self.number
    }

    /// The partitions that this cell owns, in ascending order.
    pub fn partitions(&self) -> impl Iterator<Item = u16> {
        (0..self.n_partitions).filter(|&partition| self.owns_partition(partition.into()))
    }

    /// Checks that this cell owns a key.
    ///
    /// # Errors
    /// If another cell owns the key.
    pub fn check_key(&self, key: &[u8]) -> Result<(), ForeignKey> {
        let owner = self.owner_of(key);
        if owner == self.number { Ok(()) } else { Err(ForeignKey { owner, asked: self.number }) }
    }

    fn owner_of_partition(&self, partition: u32) -> u16 {
        (partition % u32::from(self.n_cells)) as u16 + 1
    }
}

/// `2/4`, and with `{:#}` also its partitions.
impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.n_cells)?;
        let broker = match self.partitioner {
            Partitioner::Murmur2 => "Kafka",
            Partitioner::Fnv1a => "NATS",
        };
        if f.alternate() {
            write!(f, " ({} partitions at {broker})", self.n_partitions)
        } else {
            Ok(())
        }
    }
}

/// A cell, and the topics that it shares with the other cells.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CellSettings {
    pub cell: Cell,
    pub topics: BTreeSet<TopicName>,
}

/// The bytes that choose the partition of an event: its key, or its id if it has no key.
pub const fn partition_key<'a>(key: &'a [u8], id: &'a str) -> &'a [u8] {
    if key.is_empty() { id.as_bytes() } else { key }
}

/// The hash by which the other publishers of a broker choose partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Partitioner {
    /// The default of Kafka's Java producer.
    Murmur2,
    /// The function `partition` in the subject mappings of NATS.
    Fnv1a,
}

impl Partitioner {
    /// The partitioner of the broker with this URL.
    pub fn of_url(url: &str) -> Self {
        if url.starts_with("kafka:") { Self::Murmur2 } else { Self::Fnv1a }
    }

    /// The partition of a key.
    ///
    /// # Panics
    /// If there are no partitions.
    pub fn partition_of(self, key: &[u8], n_partitions: u16) -> u32 {
        let hash = match self {
            Self::Murmur2 => murmur2(key) & 0x7fff_ffff,
            Self::Fnv1a => key.iter().fold(0x811c_9dc5_u32, |hash, &byte| {
                (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
            }),
        };
        hash % u32::from(n_partitions)
    }
}

/// Appleby's 32-bit MurmurHash2, with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    let scramble = |number: u32| number.wrapping_mul(0x5bd1_e995);
    let (words, rest) = key.as_chunks();
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    for word in words.iter().map(|word| scramble(u32::from_le_bytes(*word))) {
        hash = scramble(hash) ^ scramble(word ^ (word >> 24));
    }
    if !rest.is_empty() {
        hash = scramble(hash ^ rest.iter().rfold(0, |word, &byte| (word << 8) | u32::from(byte)));
    }
    hash = scramble(hash ^ (hash >> 13));
    hash ^ (hash >> 15)
}

/// A request that only the owner of a key can answer has reached another cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("the key belongs to cell {owner}, and this is cell {asked}; ask cell {owner}")]
#[non_exhaustive]
pub struct ForeignKey {
    /// The number of the cell that owns the key, from 1.
    pub owner: u16,
    /// The number of the cell that got the request.
    pub asked: u16,
}

/// The settings of a node contradict the data of its cluster. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum CellConflict {
    #[error(
        "the data belongs to cell {stored:#}, but the settings name {}; state cannot move between cells, so \
         restore cell.number, cell.count and cell.partitions",
        given.map_or_else(|| "no cell".to_owned(), |cell| format!("cell {cell:#}"))
    )]
    OtherCell { stored: Cell, given: Option<Cell> },
    #[error(
        "the topic {topic} already has events, whose keys were not divided among cells; take it out of \
         cell.topics, or start the cell with new data directories"
    )]
    HasEvents { topic: TopicName },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected partitions were computed by librdkafka, and from the definition of FNV-1a.
    #[test]
    fn partitions_are_the_same_as_for_other_publishers() {
        let keys = ["a", "ab", "abc", "abcd", "account-4711", "Zürich"];
        let partitions = |it: Partitioner| keys.map(|key| it.partition_of(key.as_bytes(), 1_000));
        assert_eq!(partitions(Partitioner::Murmur2), [524, 434, 107, 100, 935, 833]);
        assert_eq!(partitions(Partitioner::Fnv1a), [220, 946, 331, 533, 900, 984]);
    }

    #[test]
    fn each_partition_has_one_owner() {
        let cell =
            |number| Cell { number, n_cells: 3, n_partitions: 7, partitioner: Partitioner::Fnv1a };
        let owned = [1, 2, 3].map(|number| cell(number).partitions().collect::<Vec<_>>());
        assert_eq!(owned, [vec![0, 3, 6], vec![1, 4], vec![2, 5]]);
        assert_eq!([0, 3, 4].map(|number| cell(number).is_valid()), [false, true, false]);
    }
}
