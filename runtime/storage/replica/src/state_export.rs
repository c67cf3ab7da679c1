//! The state of a replica, and the entries after it, on their way into a backup.
//!
//! ```text
//!   length of the head u32 · head (bincode) · state
//!   for each entry:  length u32 · data
//! ```

use std::ops::RangeInclusive;

use bytes::Bytes;
use raft::eraftpb::EntryType;
use serde::{Deserialize, Serialize};
use tidings_log::{ReadError, Reader};
use tidings_types::codec;
use tidings_types::id::ClusterId;
use tidings_types::layout::entry::CommitMark;
use tidings_types::layout::{ByteReader, Malformed};
use tidings_types::offset::LogIndex;

use crate::wire;

/// The replicated state at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateExport {
    pub cluster: ClusterId,
    /// Identifies the entries of the state.
    pub mark: CommitMark,
    /// Whether the state has the entries of the earlier export that the request has named. Then the events of
    /// that export are events of this state too.
    pub continues: bool,
    /// The last entry of the state that has written to the store.
    pub last_write: LogIndex,
    /// Wall time in milliseconds since 1970.
    pub wall_ms: u64,
    /// The result of [`StateMachine::encode`](tidings_state_machine::StateMachine::encode).
    #[serde(skip)]
    pub state: Bytes,
}

impl StateExport {
    pub fn encode(&self) -> Vec<u8> {
        let head = codec::encode(self);
        [&(head.len() as u32).to_le_bytes()[..], &head, &self.state].concat()
    }

    /// Reads the result of [`StateExport::encode`]. The state is not checked.
    pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("exported state", bytes);
        let n_bytes = reader.u32()? as usize;
        let head: Self =
            codec::decode(&reader.bytes(n_bytes)?).map_err(|_| reader.malformed("invalid head"))?;
        Ok(Self { state: reader.rest(), ..head })
    }
}

/// The data of consecutive entries, as the state machine applies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntriesExport(pub Vec<Bytes>);

impl EntriesExport {
    /// Reads about `max_bytes` of the first of these applied entries, blocking on the disk. The result is empty if
    /// they are purged.
    ///
    /// # Errors
    /// If the entries are corrupted or cannot be read.
    pub fn read(
        reader: &Reader,
        indexes: RangeInclusive<LogIndex>,
        max_bytes: usize,
    ) -> Result<Self, ReadError> {
        let entries = reader.read_entries(*indexes.start(), max_bytes)?.into_iter();
        let wanted = entries.zip(indexes.start().get()..=indexes.end().get());
        let data =
            wanted.take_while(|(entry, index)| entry.index.get() == *index).map(|(entry, _)| {
                let is_normal = wire::entry_type(entry.kind) == Some(EntryType::EntryNormal);
                if is_normal { entry.data } else { Bytes::new() }
            });
        Ok(Self(data.collect()))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for data in &self.0 {
            bytes.extend((data.len() as u32).to_le_bytes());
            bytes.extend_from_slice(data);
        }
        bytes
    }

    /// Reads the result of [`EntriesExport::encode`]. The entries are not checked.
    pub fn decode(bytes: Bytes) -> Result<Self, Malformed> {
        let mut reader = ByteReader::new("exported entries", bytes);
        let mut entries = Vec::new();
        while reader.n_left() > 0 {
            entries.push(reader.length_prefixed()?);
        }
        Ok(Self(entries))
    }
}
