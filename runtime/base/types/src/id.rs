//! Typed ids of nodes, shards, topics, groups and producers.
//!
//! Ids are persisted, so only the id of an instance is ever reused. The state machine counts topics and groups up, a
//! replaced node gets a new id, and producer ids are random.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $show:literal) => {
        number!($(#[$doc])* $name($inner));

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $show, self.0)
            }
        }
    };
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize,
            Deserialize,
        )]
        pub struct $name($inner);

        impl $name {
            pub const fn new(number: $inner) -> Self {
                Self(number)
            }

            pub const fn get(self) -> $inner {
                self.0
            }
        }
    };
}

number!(
    /// A process of the cluster: a node such as `n2`, or a service instance such as `i7`. It is never 0.
    /// The id of a node is never reused; the id of an instance is, with another [`Incarnation`].
    NodeId(u32)
);
number!(
    /// Stands for an event type in the outcomes of a group. Two types with one hash only share their marks for replays.
    TypeHash(u32)
);

impl TypeHash {
    /// The hash of a type with its version, such as `order.paid.v1`.
    pub fn of(event_type: &str) -> Self {
        Self::of_bytes(event_type.as_bytes())
    }

    pub(crate) fn of_bytes(event_type: &[u8]) -> Self {
        Self(xxh3_64(event_type) as u32)
    }
}

number!(
    /// A Raft group. There is only one so far: shard 0.
    ShardId(u32), "shard {}"
);
number!(
    /// A topic; numbered in order of creation.
    TopicId(u32), "topic {}"
);
number!(
    /// A consumer group; numbered in order of creation.
    GroupId(u32), "group {}"
);
number!(
    /// Counts the starts of a node on one data directory. An instance has the index of the log entry
    /// that opened it.
    Incarnation(u64), "incarnation {}"
);
number!(
    /// Numbers the batches of a producer over all topics: 0, 1, 2 …
    Sequence(u64), "sequence {}"
);
number!(
    /// Matches a reply to its request within one process.
    Token(u64), "token {}"
);
number!(
    /// A worker of one service in one process.
    WorkerId(u32), "worker {}"
);

/// The ids above this number belong to instances.
const INSTANCES_FROM: u32 = 1 << 31;

impl NodeId {
    /// The instance with this number, from 1.
    pub const fn instance(number: u32) -> Self {
        Self(INSTANCES_FROM | number)
    }

    /// Whether the process is a service instance, which has no replica and is not trusted.
    pub const fn is_instance(self) -> bool {
        self.0 >= INSTANCES_FROM
    }
}

/// One run of a node or an instance. A restart keeps the id of the node, and begins a new incarnation.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ProcessId {
    pub node: NodeId,
    pub incarnation: Incarnation,
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.checked_sub(INSTANCES_FROM) {
            Some(number) => write!(f, "i{number}"),
            None => write!(f, "n{}", self.0),
        }
    }
}

/// A node: `n2`, or only `2`.
impl FromStr for NodeId {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let number = name.strip_prefix('n').unwrap_or(name);
        let id = number.parse().map_err(|_| format!("{name:?} is not a node such as n1"))?;
        match id {
            0 => Err("node IDs start at 1".to_owned()),
            INSTANCES_FROM.. => Err(format!("node IDs cannot exceed {}", INSTANCES_FROM - 1)),
            _ => Ok(Self(id)),
        }
    }
}

impl Sequence {
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

macro_rules! random {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        pub struct $name([u8; 16]);

        impl $name {
            pub const fn new(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            pub const fn get(self) -> [u8; 16] {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&const_hex::encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    };
}

random!(
    /// One publishing process: 128 random bits, new at each start. All zeros means none.
    ProducerId
);
random!(
    /// One cluster: 128 random bits, generated with the first data directory.
    ClusterId
);

random!(
    /// One start of a service instance: 128 random bits, which only the instance and the nodes know.
    InstanceNonce
);

impl ProducerId {
    /// No producer: for records in a transaction.
    pub const NONE: Self = Self([0; 16]);
}
