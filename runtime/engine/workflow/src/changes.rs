//! What the engine wants committed with an event.

use std::collections::{BTreeMap, BTreeSet};

use tidings_types::event::NewEvent;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::reply::Reply;
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::workflow::{JOURNAL_MAP, Signal};

/// The part of an ack or a checkpoint that one kind of bulk work may fill.
pub(crate) const SLICE_BYTES: usize = 512 << 10;
/// Changes of this size fit beside the largest state.
const SURE_BYTES_MAX: usize = 64 << 10;
/// An ack above this size stores its chunks with checkpoints first. The margin covers its framing.
const ACK_BYTES_MAX: usize = TRANSACTION_BYTES_MAX - (128 << 10);

/// The effects of one event. A host adds them to its ack, unless they need a [checkpoint](Self::checkpoint) first.
#[derive(Debug, Default)]
pub struct Changes {
    pub entries: EntryWrites,
    /// The new due time of each changed timer. `None` cancels it.
    pub timers: BTreeMap<&'static str, Option<u64>>,
    /// In order, because a reply to the handled event replaces its deferral.
    pub replies: Vec<Reply>,
    pub dead_letters: Vec<ExpiredSignal>,
    /// The turn's new asks, whose requests the host sends.
    pub asks: Vec<SentAsk>,
    /// The host cancels them before the ack, so that a crash cannot forget them.
    pub cancelled: Vec<Children>,
    /// Present if the event counts as skipped, although it changes something.
    pub skip_reason: Option<String>,
    /// The names of the journal chunks among `entries`.
    pub(crate) chunks: BTreeSet<String>,
    /// The signals that the event has dropped.
    pub(crate) n_unreceived: u64,
    /// Whether only `entries` count, and the event must return after they are stored.
    pub(crate) is_partial: bool,
}

/// An ask that begins with this event.
#[derive(Debug, PartialEq, Eq)]
pub struct SentAsk {
    pub name: String,
    /// Its context, and each request's [parent](tidings_types::workflow::PARENT_HEADER).
    pub token: String,
}

/// The requests that one ask has sent to some keys.
#[derive(Debug, PartialEq, Eq)]
pub struct Children {
    pub service: String,
    pub token: String,
    pub keys: Vec<String>,
}

/// A buffered signal that becomes a dead letter in its service's timer topic.
#[derive(Debug)]
pub struct ExpiredSignal {
    pub error: String,
    pub(crate) signal: Signal,
    pub(crate) headers: Vec<u8>,
}

impl Changes {
    /// Whether no quota or size limit can reject these changes, so that a step needs no record of its own beside them.
    pub fn is_sure_to_commit(&self, key: &[u8]) -> bool {
        self.asks.is_empty() && self.entries.n_bytes(key) <= SURE_BYTES_MAX
    }

    /// The writes to store instead of an ack of `n_ack_bytes`, which include [`entries`](Self::entries). The event is
    /// then handled again. `None` if the host should ack.
    pub fn checkpoint(&self, key: &[u8], n_ack_bytes: usize) -> Option<EntryWrites> {
        if self.is_partial {
            return Some(self.entries.clone());
        }
        if n_ack_bytes <= ACK_BYTES_MAX || self.chunks.is_empty() {
            return None;
        }
        let mut writes = EntryWrites::default();
        let mut n_bytes = 0;
        for (name, entry) in &self.entries.maps.get(JOURNAL_MAP)?.entries {
            if let Some(chunk) = entry
                && self.chunks.contains(name)
            {
                n_bytes += key.len() + name.len() + chunk.json.len();
                if n_bytes > SLICE_BYTES {
                    break;
                }
                writes.set(JOURNAL_MAP, name.clone(), entry.clone());
            }
        }
        Some(writes)
    }
}

impl ExpiredSignal {
    /// The signal as an event of the handled key.
    pub fn event<'a>(&'a self, key: &'a [u8]) -> NewEvent<'a> {
        NewEvent {
            id: &self.signal.id,
            kind: &self.signal.event_type,
            key,
            time_ms: self.signal.arrived_ms,
            headers: &self.headers,
            payload: self.signal.json.as_bytes(),
        }
    }
}
