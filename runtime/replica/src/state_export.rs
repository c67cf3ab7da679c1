//! The state of a replica on its way into a backup.
//!
//! ```text
//!   length of the head u32 · head (bincode) · state
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::codec;
use tidings_types::id::ClusterId;
use tidings_types::layout::{ByteReader, Malformed};

use crate::status::CommitMark;

/// The replicated state at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateExport {
    pub cluster: ClusterId,
    /// Identifies the entries of the state.
    pub mark: CommitMark,
    /// Whether the state has the entries of the earlier export that the request has named. Then the events of
    /// that export are events of this state too.
    pub continues: bool,
    /// Wall time in milliseconds since 1970.
    pub wall_ms: u64,
    /// The result of [`StateMachine::encode`](tidings_state::StateMachine::encode).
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
