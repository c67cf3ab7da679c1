//! Test helpers: small histories, and a replica with messages for it.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use tidings_types::id::NodeId;
use tidings_types::layout::entry::EntryBuilder;
use tidings_types::offset::{EntryId, LogIndex, Term};

use crate::history::History;
use crate::message_check::LocalState;
use crate::wire;

/// The entry after the last entry. It has data if a time is given.
pub(crate) fn next_entry(history: &History, term: u64, ts_ms: Option<u64>) -> Entry {
    let index = history.last() + 1;
    let previous = history.checksum(history.last()).unwrap();
    let data = ts_ms.map_or_else(Bytes::new, |ts_ms| {
        let data = EntryBuilder::with_capacity(0).finish(NodeId::new(1), ts_ms, ts_ms);
        previous.chain(EntryId { index: LogIndex::new(index), term: Term::new(term) }, data)
    });
    Entry { index, ..wire::entry(EntryType::EntryNormal, term, data) }
}

/// A history of entries with these terms and times.
pub(crate) fn history_of(entries: &[(u64, Option<u64>)]) -> History {
    let mut history = History::default();
    for &(term, ts_ms) in entries {
        history.append(&next_entry(&history, term, ts_ms));
    }
    history
}

pub(crate) const LOCAL_STATE: LocalState = LocalState {
    node: 2,
    term: 5,
    last_term: 5,
    last_index: 9,
    committed: 0,
    is_leader: false,
    is_lone_voter: false,
    shares_vote: true,
    has_unwritten: true,
    is_voter: true,
    has_voted: true,
    is_new: false,
    last_heartbeat: None,
};

pub(crate) fn message(kind: MessageType) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = 1;
    message.to = 2;
    message.term = 5;
    message
}
