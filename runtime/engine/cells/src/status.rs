//! What operators see of a link.

use std::collections::BTreeMap;

/// The part of a link that has a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    State,
    Admission,
    Recovery,
    Scan,
    Sender,
    Notes,
    /// The receiver of the channels of the owned partitions.
    Partitions,
    /// The receiver of the cell's own channel.
    Inbox,
    /// The move of partitions away from this cell.
    Export,
    /// The move of partitions to this cell.
    Import,
    /// The start of the partitions that have moved to this cell.
    Unpacking,
    /// The deletion of the data of partitions that are no longer here.
    Cleanup,
}

/// The state of a link since its leader has begun to run it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStatus {
    /// Why a part cannot go on at present.
    pub failures: BTreeMap<Part, String>,
    /// The events that the broker has confirmed.
    pub n_sent: u64,
    /// The events from the broker that the log has stored.
    pub n_received: u64,
    /// How often this cell has gone back, because the broker had lost its packs.
    pub n_resends: u64,
    /// The messages at the broker that this cell has yet to read, as far as it knows of them.
    pub n_unread: u64,
    /// The wall time at which the oldest of them was stored, in milliseconds since 1970.
    pub unread_since_ms: Option<u64>,
    /// The wall time at which the oldest event was stored that the broker has not confirmed.
    pub unsent_since_ms: Option<u64>,
    /// Whether the log has the messages that had gathered at the broker when their readers were opened.
    pub has_caught_up: bool,
    /// The cells that have yet to give the mirrors their backlog, or to fail, since the link has begun to ask them.
    pub n_mirrors_behind: usize,
    /// Why the read models get no events from a cell at present.
    pub mirror_failures: BTreeMap<u16, String>,
    /// The sentence about the topics that have a read model, but no capacity for a mirror.
    pub mirror_limit: Option<String>,
    /// The last sentence about events that may be lost or doubled.
    pub loss: Option<String>,
    /// The last sentence about a message that was left out.
    pub bad_message: Option<String>,
}
