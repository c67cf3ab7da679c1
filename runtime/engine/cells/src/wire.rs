//! The messages between cells, and their frames at the broker. No I/O.
//!
//! ```text
//!   frame   "tdc" · version u8 · sender u16 · partitions u16 · hash of the message u64 · part u8 · parts u8 · bytes
//! ```
//!
//! A message is bincode. One that exceeds the limit of the broker is cut into several frames.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_types::cell::moves::{MoveLoad, MoveRefused, Offer, Release};
use tidings_types::cell::{CELLS_MAX, Cell, Serial};
use tidings_types::codec;
use tidings_types::layout::cell_command::Note;
use tidings_types::layout::transfer::MovedEvent;
use tidings_types::name::TopicName;
use tidings_types::store::StoreWrite;
use xxhash_rust::xxh3::xxh3_64;

use crate::broker::MESSAGE_BYTES_MAX;
use crate::pack::{Pack, Run};

const MAGIC: [u8; 4] = *b"tdc\x01";
const HEADER_BYTES: usize = 18;
const PART_BYTES: usize = MESSAGE_BYTES_MAX - HEADER_BYTES;
const PARTS_MAX: usize = 4;
/// The size of the largest message, which has capacity for a whole log entry.
pub const WHOLE_BYTES_MAX: usize = PARTS_MAX * PART_BYTES;
/// The most messages of one channel whose frames are collected at a time.
const INCOMPLETE_MAX: usize = 8;

/// What one cell appends to a channel. The order is part of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// In the channel of the sender itself: it claims its number, and names its settings.
    Hello {
        id: u64,
        cell: Cell,
    },
    /// In the channel of a partition.
    Pack(Pack),
    /// To a cell: its packs to a partition have a gap.
    Resend(Resend),
    /// Notes with their numbers.
    Notes(Vec<(u64, Note)>),
    /// To a cell: its notes with these numbers are committed.
    NotesDelivered(Vec<u64>),
    /// In the channel of a partition: the sender has given it away. This is for the sender itself, after a restore.
    Released(Release),
    Call(Call),
    /// To a cell: the reply to its call.
    Reply {
        id: u64,
        body: Bytes,
    },
    /// In the channel of the moves to a cell, which sends a [`MoveReply`] as to a call with this id.
    Move {
        id: u64,
        body: Box<MoveMessage>,
    },
    /// To a cell: these shared topics have used up their disk quota at the sender.
    FullTopics(Vec<TopicName>),
}

/// What one cell of a move tells the other. The order is part of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveMessage {
    /// Asks whether the receiver could take some partitions. It changes nothing.
    Offer { offer: Offer, load: MoveLoad },
    /// Begins an attempt. `last_release` names the last partitions that the sender has given to this receiver.
    Begin { offer: Offer, attempt: u64, began_ms: u64, last_release: Option<Release> },
    /// The parts of an attempt count from 0.
    Part { attempt: u64, number: u64, part: MovePart },
    /// Asks which part the receiver needs next.
    Probe { attempt: u64 },
    /// The partitions belong to the receiver now. It tells itself so if it finds the mark of a sender that is gone.
    End(Release),
    /// From the receiver of an attempt that has stalled: does the move of these partitions still run?
    Inquiry { epochs: BTreeMap<u16, u32> },
    /// From the receiver to itself: the sender no longer knows this attempt, or is gone.
    GiveUp { attempt: u64 },
}

/// The content of an [`ImportStep`](tidings_types::layout::transfer::ImportStep), with the ids of the sender.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePart {
    Rows(Vec<StoreWrite>),
    History(Vec<MovedEvent>),
    Prepare,
    Complete,
}

/// The reply to a [`MoveMessage`]. The order is part of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveReply {
    /// The move can begin, or still runs.
    Accepted,
    Refused(MoveRefused),
    /// The parts before this number are committed.
    Stored {
        next: u64,
    },
    /// The message cannot be stored at present, for this reason.
    Blocked(String),
    /// The cell knows no such attempt or move.
    Lost,
    /// The partitions have changed their owner.
    Done,
}

/// Asks a sender for its events after a serial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resend {
    pub partition: u16,
    pub after: Serial,
    /// The [round](Pack::round) of the pack that has revealed the gap.
    pub round: u64,
}

/// An RPC for a cell, or for the owner of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    pub id: u64,
    /// The cell that gets the reply.
    pub caller: u16,
    /// The wall time from which on nobody waits for the reply.
    pub deadline_ms: u64,
    pub kind: CallKind,
    pub body: Bytes,
}

/// Who answers a call, and whether it may run twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallKind {
    /// It changes nothing, or a repeat does no harm.
    Repeatable,
    /// The receiver commits its position first, so that the next leader does not run it again.
    Once,
    /// It asks for the events of a mirror. The link answers it, and a repeat does no harm.
    Mirror,
}

/// A message with the number of the cell that has sent it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    pub from: u16,
    pub message: Message,
}

/// Why a frame is left out. If it was part of a pack, its sender is asked for that again.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadFrame {
    #[error("a message is not from this release of tidings, or is corrupted")]
    Malformed,
    #[error("cell {from} has {n_partitions} partitions; all cells need the same cell.partitions")]
    OtherPartitions { from: u16, n_partitions: u16 },
}

/// The frames of a message. `None` if it exceeds [`WHOLE_BYTES_MAX`].
pub fn frames(sender: Cell, message: &Message) -> Option<Vec<Bytes>> {
    let whole = codec::encode(message);
    let hash = xxh3_64(&whole);
    let parts = whole.chunks(PART_BYTES);
    let n_parts = parts.len();
    let frame = |(number, part): (u8, &[u8])| {
        let mut frame = Vec::with_capacity(HEADER_BYTES + part.len());
        frame.put_slice(&MAGIC);
        frame.put_u16_le(sender.number);
        frame.put_u16_le(sender.n_partitions);
        frame.put_u64_le(hash);
        frame.put_u8(number);
        frame.put_u8(n_parts as u8);
        frame.put_slice(part);
        Bytes::from(frame)
    };
    (n_parts <= PARTS_MAX).then(|| (0..).zip(parts).map(frame).collect())
}

/// Joins the frames of one channel. A message with a missing frame is lost, like any message that the broker loses.
#[derive(Debug)]
pub struct Assembler {
    n_partitions: u16,
    /// The oldest is first.
    incomplete: VecDeque<Incomplete>,
}

/// One part of a message, as a channel stores it.
#[derive(Debug)]
pub(crate) struct Frame {
    from: u16,
    n_partitions: u16,
    /// The hash of the whole message, which identifies it.
    pub(crate) hash: u64,
    /// The index of this part, from 0.
    pub(crate) part: usize,
    n_parts: usize,
    body: Bytes,
}

impl Frame {
    pub(crate) fn parse(mut bytes: Bytes) -> Result<Self, BadFrame> {
        if bytes.len() < HEADER_BYTES || bytes.split_to(MAGIC.len()) != MAGIC[..] {
            return Err(BadFrame::Malformed);
        }
        let from = bytes.get_u16_le();
        let n_partitions = bytes.get_u16_le();
        let hash = bytes.get_u64_le();
        let part = usize::from(bytes.get_u8());
        let n_parts = usize::from(bytes.get_u8());
        if !(1..=CELLS_MAX).contains(&from) || part >= n_parts || n_parts > PARTS_MAX {
            return Err(BadFrame::Malformed);
        }
        Ok(Self { from, n_partitions, hash, part, n_parts, body: bytes })
    }
}

#[derive(Debug)]
struct Incomplete {
    hash: u64,
    parts: Vec<Option<Bytes>>,
}

impl Assembler {
    pub const fn new(cell: Cell) -> Self {
        Self { n_partitions: cell.n_partitions, incomplete: VecDeque::new() }
    }

    /// Takes a frame, and returns the message that it completes.
    ///
    /// # Errors
    /// If the frame cannot be used.
    pub fn push(&mut self, frame: Bytes) -> Result<Option<Envelope>, BadFrame> {
        self.push_parsed(Frame::parse(frame)?)
    }

    pub(crate) fn push_parsed(&mut self, frame: Frame) -> Result<Option<Envelope>, BadFrame> {
        let Frame { from, n_partitions, hash, part, n_parts, body } = frame;
        let whole = if n_parts == 1 { Some(body) } else { self.collect(hash, part, n_parts, body) };
        let Some(whole) = whole else { return Ok(None) };
        let message = (xxh3_64(&whole) == hash).then(|| codec::decode_shared(&whole).ok());
        match message.flatten().ok_or(BadFrame::Malformed)? {
            Message::Pack(pack) if !pack.runs.iter().all(Run::has_known_layout) => {
                Err(BadFrame::Malformed)
            }
            // The admission compares its settings, and has the better explanation.
            message @ Message::Hello { .. } => Ok(Some(Envelope { from, message })),
            message if n_partitions == self.n_partitions => Ok(Some(Envelope { from, message })),
            _ => Err(BadFrame::OtherPartitions { from, n_partitions }),
        }
    }

    /// Whether the frame continues a message that this assembler has seen nothing of.
    pub(crate) fn has_missed_beginning(&self, frame: &Frame) -> bool {
        frame.part > 0 && self.incomplete.iter().all(|it| it.hash != frame.hash)
    }

    /// Drops the parts of the message with this hash.
    pub(crate) fn forget(&mut self, hash: u64) {
        self.incomplete.retain(|it| it.hash != hash);
    }

    fn collect(&mut self, hash: u64, part: usize, n_parts: usize, body: Bytes) -> Option<Bytes> {
        let known = self.incomplete.iter().position(|it| it.hash == hash);
        let known = known.and_then(|idx| self.incomplete.remove(idx));
        let mut message = known.unwrap_or_else(|| Incomplete { hash, parts: vec![None; n_parts] });
        *message.parts.get_mut(part)? = Some(body);
        if let Some(parts) = message.parts.iter().cloned().collect::<Option<Vec<_>>>() {
            return Some(parts.concat().into());
        }
        if self.incomplete.len() == INCOMPLETE_MAX {
            self.incomplete.pop_front();
        }
        self.incomplete.push_back(message);
        None
    }
}
