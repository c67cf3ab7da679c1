//! Cells: clusters that divide the keys of some topics among them, by partitions.
//!
//! An event of such a *shared topic* is stored in the cell in which it was published. A broker carries it from there to
//! the cell that owns the partition of its key, and only the groups of that cell handle it. The crate `tidings-cells`
//! explains the design.

pub mod mirror;
pub mod moves;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::{GroupName, TopicName};
use crate::offset::{LogIndex, Offset};

/// The most cells that can share topics.
pub const CELLS_MAX: u16 = 64;
/// The most partitions among which cells can divide their keys.
pub const PARTITIONS_MAX: u16 = 256;
/// The group whose ack floors say which events of the shared topics the broker has confirmed. It has no members.
pub const SENDER_GROUP: &str = "bridge.cell";
/// The group name prefix for bridges that read an ingress topic. The shared topic's name follows it.
pub const INGRESS_PREFIX: &str = "bridge.cell.";
/// The type of an event that only gives an offset to a dead letter that has moved to this cell. No group gets it.
pub const PLACEHOLDER_TYPE: &str = "tidings.moved-dead-letter.v1";

/// The place of a cluster among the cells. It never changes; only the owners of partitions do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cell {
    /// The number of this cell, from 1 to [`CELLS_MAX`].
    pub number: u16,
    /// The number of cells among which the partitions were divided at first. A later cell begins without partitions.
    pub n_founders: u16,
    /// The number of partitions, from `n_founders` to [`PARTITIONS_MAX`].
    pub n_partitions: u16,
    pub partitioner: Partitioner,
}

impl Cell {
    /// Whether its numbers are within their bounds. The other methods panic unless they are.
    pub fn is_valid(&self) -> bool {
        (1..=CELLS_MAX).contains(&self.number)
            && (1..=CELLS_MAX).contains(&self.n_founders)
            && (self.n_founders..=PARTITIONS_MAX).contains(&self.n_partitions)
    }

    pub fn partition_of(&self, key: &[u8]) -> u16 {
        self.partitioner.partition_of(key, self.n_partitions) as u16
    }

    /// The number of the cell that has owned a partition before any move.
    pub const fn founder_of(&self, partition: u16) -> u16 {
        partition % self.n_founders + 1
    }
}

/// Its number, and with `{:#}` also the settings that all cells have in common.
impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, n_founders, n_partitions, partitioner } = self;
        let broker = match partitioner {
            Partitioner::Murmur2 => "Kafka",
            Partitioner::Fnv1a => "NATS",
        };
        if f.alternate() {
            write!(f, "{number} (founders: {n_founders}, partitions at {broker}: {n_partitions})")
        } else {
            write!(f, "{number}")
        }
    }
}

/// A cell, and the topics that it shares with the other cells.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CellSettings {
    pub cell: Cell,
    pub topics: BTreeSet<TopicName>,
}

/// An ordered log at the broker, to which any cell appends. It is a stream at NATS, and a partition at Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Channel {
    /// Reaches whichever cell owns this partition.
    Partition(u16),
    /// Reaches the cell with this number.
    Cell(u16),
    /// Carries the partitions that move to the cell with this number, so that no other message waits behind them.
    Moves(u16),
}

impl fmt::Display for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Partition(partition) => write!(f, "partition {partition}"),
            Self::Cell(number) => write!(f, "cell {number}"),
            Self::Moves(number) => write!(f, "the moves to cell {number}"),
        }
    }
}

/// How an event has come into the log of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// It was published or emitted here.
    Published,
    /// It was sent to the owner of its partition, in a pack or through an ingress topic.
    Received,
    /// It has come along with its partition.
    Moved,
    /// It is for the read models alone, and comes from the log of its owner.
    Mirrored,
}

/// The place of a section in the log. Places compare in the order of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPlace {
    /// The entry that contains the section.
    pub index: LogIndex,
    /// The start of the section in the entry's data.
    pub at: u32,
}

impl LogPlace {
    /// A place after all sections of all entries.
    pub const MAX: Self = Self::end_of(LogIndex::new(u64::MAX));

    /// A place after all sections of this entry, and before the next entry.
    pub const fn end_of(index: LogIndex) -> Self {
        Self { index, at: u32::MAX }
    }
}

/// Names an event among all events that a cell has ever stored, in any topic. Serials compare in the order of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Serial {
    /// A restored cell uses the places of its lost events again, so each restore begins a new *restore epoch*. Its number is the
    /// wall time of its beginning, in milliseconds since 1970.
    pub restore_epoch: u64,
    pub place: LogPlace,
    /// The offset of the event in its topic, which orders the events of one section.
    pub offset: Offset,
}

/// How far a cell has read a channel. It moves with its partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelCursor {
    /// Counts its changes, so that the log can refuse a command that does not continue it.
    pub revision: u64,
    /// The offset of the next message at the broker. It decreases if the broker loses messages.
    pub next: u64,
    /// For each sending cell, the serial up to which its events are stored. These decide what is new.
    pub marks: BTreeMap<u16, Serial>,
    /// For each former owner whose mark is lower, the serial up to which its direct events have moved with the
    /// partition. They must not count again if the partition returns, and a restore of that cell has lost them.
    pub moved_through: BTreeMap<u16, Serial>,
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

/// This cell does not own a key at present, so the RPC has to go to the channel of its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("the key belongs to partition {partition}, which this cell does not own at present")]
#[non_exhaustive]
pub struct ForeignKey {
    pub partition: u16,
}

impl ForeignKey {
    pub const fn new(partition: u16) -> Self {
        Self { partition }
    }
}

/// The settings of a node, or a service, contradict the data of its cluster. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum CellConflict {
    #[error(
        "the data belongs to cell {stored:#}, but the settings name {}; restore cell.number, cell.founders and \
         cell.partitions, which never change. To add a cell, give it the next number and run `tidings cell move`",
        given.map_or_else(|| "no cell".to_owned(), |cell| format!("cell {cell:#}"))
    )]
    OtherCell { stored: Cell, given: Option<Cell> },
    #[error(
        "the topic {topic} already has events of all partitions, so only a cell that has always owned them all and was \
         never restored can begin to share it; start a cluster with data as cell 1 with cell.founders = 1, or take the \
         topic out of cell.topics"
    )]
    HasEvents { topic: TopicName },
    #[error(
        "a service named {service} has used key_by in this cell and was removed; a new one would count its events a \
         second time in the other cells, so give it another name"
    )]
    CountedBefore { service: GroupName },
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
    fn the_founders_divide_the_partitions_and_later_cells_get_none() {
        let cell = |number| Cell {
            number,
            n_founders: 3,
            n_partitions: 7,
            partitioner: Partitioner::Fnv1a,
        };
        let founders: Vec<_> = (0..7).map(|partition| cell(4).founder_of(partition)).collect();
        assert_eq!(founders, [1, 2, 3, 1, 2, 3, 1]);
        assert_eq!([0, 4, 65].map(|number| cell(number).is_valid()), [false, true, false]);
    }
}
