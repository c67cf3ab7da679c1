//! The commands with which a cell records what it has sent and received.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::answer::Answer;
use crate::attachment::Attachment;
use crate::cell::mirror::MirrorCursors;
use crate::cell::moves::Release;
use crate::cell::{CellSettings, Channel, ChannelCursor, Serial};
use crate::id::TopicId;
use crate::layout::reply::ReplyBody;
use crate::layout::transfer::MoveCommand;
use crate::name::GroupName;
use crate::offset::{LogIndex, Offset, TopicOffset};

/// A change of the replicated state of a cell. The order is persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CellCommand {
    /// Makes the cluster a cell, or adds shared topics to it. Repeating it changes nothing.
    Join {
        settings: CellSettings,
        /// A random number, which tells this cell from another cluster that claims its number.
        seed: u64,
    },
    /// Records that the other cells agree with the settings of this cell, which may send from now on.
    Admit,
    /// Stores the content of messages together with the positions after them.
    Receive(Received),
    /// Records what the broker has confirmed.
    Sent(Sent),
    /// Lets a restored cell run its handlers, after it has searched the broker for what it has done since its backup.
    Confirm {
        /// The marks of its moves that the search has found.
        released: Vec<Release>,
        /// The end of each channel of a partition at the time of the search.
        ends: BTreeMap<u16, u64>,
    },
    /// Ends the recovery of a restored cell, which has handled its lost events again.
    Recovered(RecoveryReport),
    /// Moves partitions to or from this cell.
    Move(Box<MoveCommand>),
    /// Records that a cell, which may be this one, has left the set of cells for good.
    Retire { cell: u16 },
    /// Stores events for the read models, together with the positions after them.
    Mirror(Mirrored),
    /// Records that the mirrors of these topics are no longer kept current, unless they have a read model again.
    EndMirrors(BTreeSet<TopicId>),
    /// Replaces the shared topics that have used up their disk quota in another cell, each with that cell.
    SetFullElsewhere(BTreeMap<TopicId, u16>),
}

impl From<MoveCommand> for CellCommand {
    fn from(command: MoveCommand) -> Self {
        Self::Move(Box::new(command))
    }
}

impl CellCommand {
    pub(crate) fn attachments_mut(&mut self) -> &mut [Attachment] {
        match self {
            Self::Receive(received) => &mut received.sections,
            Self::Mirror(mirrored) => &mut mirrored.sections,
            Self::Move(command) => command.attachments_mut(),
            Self::Join { .. }
            | Self::Admit
            | Self::SetFullElsewhere(_)
            | Self::EndMirrors(_)
            | Self::Sent(_)
            | Self::Confirm { .. }
            | Self::Recovered(_)
            | Self::Retire { .. } => &mut [],
        }
    }
}

/// The content of some messages. All of it is stored, or nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Received {
    /// The new cursors. Each must have the revision after the stored one, and a partition must be owned.
    pub cursors: BTreeMap<Channel, ChannelCursor>,
    /// Records sections of shared topics, whose events are [from the broker](crate::cell::Way::Received).
    pub sections: Vec<Attachment>,
    /// For each section, the cell that has sent it, and that gets the answers to its requests.
    pub senders: Vec<u16>,
    pub notes: Vec<Note>,
    /// The numbers of this cell's notes that have reached their receivers.
    pub delivered_notes: Vec<u64>,
}

/// The next events of a [mirror](crate::cell::mirror) from one owner. All of them are stored, or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirrored {
    /// The new cursors of some partitions. Each must have the revision after the stored one.
    pub cursors: BTreeMap<TopicId, MirrorCursors>,
    /// Records sections of these topics, whose events are [mirrored](crate::cell::Way::Mirrored).
    pub sections: Vec<Attachment>,
    /// The entry of this cell's last erasure when it has asked the owner. A later erasure may cover the events.
    pub last_erasure: LogIndex,
}

/// What the broker has confirmed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// For each shared topic, the offset below which all events are sent.
    pub floors: BTreeMap<TopicId, Offset>,
    /// The last packs of the partitions that have got one.
    pub partitions: BTreeMap<u16, LastPack>,
}

/// The last pack that a cell has sent to a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastPack {
    /// All events of the partition up to this serial are in this pack or in earlier ones.
    pub through: Serial,
    /// Its offset at the broker. After a restore, the search for lost packs begins there.
    pub offset: u64,
}

/// Names a request in all cells, also if a restored cell sends it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestName(pub u64);

/// What one cell tells another about a request. A note may come several times, and in any order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// The request has ended.
    Answer { request: RequestName, answer: Answer },
    /// Its handler has taken a ticket, which expires at this wall time.
    Deferred { request: RequestName, deadline_ms: u64 },
    /// A handler answers a [ticket](crate::ticket::Ticket) that the receiver has given out.
    TicketAnswer {
        position: TopicOffset,
        identity: u64,
        deadline_ms: Option<u64>,
        group: GroupName,
        body: ReplyBody,
    },
    /// The event of a request whose ticket is open has moved to this cell, which needs the answer for repeats.
    Watch { position: TopicOffset, identity: u64, cell: u16, request: RequestName },
}

/// How the events that a restored cell has emitted again differ from those that it had sent before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryReport {
    /// The wall time at which the recovery has ended.
    pub ended_ms: u64,
    /// The events that were not sent again.
    pub n_left_out: u64,
    /// Those of them whose content has changed. The other cells have the earlier content.
    pub n_changed: u64,
    /// The events that handlers had emitted, and have not emitted again. The other cells have them.
    pub n_missing: u64,
    /// The first of the changed and the missing events, each as `TOPIC/ID`.
    pub examples: Vec<String>,
}
