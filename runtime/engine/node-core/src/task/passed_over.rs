//! Reads a topic for the search of a catch-up.

use std::ops::Range;

use tidings_log::{Block, Reader};
use tidings_types::id::TopicId;
use tidings_types::limits::READ_CHUNK_BYTES;
use tidings_types::offset::Offset;

/// A part of a topic that a search has yet to read.
#[derive(Clone, Debug)]
pub struct TopicRead {
    pub(crate) topic: TopicId,
    pub(crate) offsets: Range<Offset>,
    /// Skips the events that were stored before this wall time.
    pub(crate) since_ms: Option<u64>,
}

impl TopicRead {
    /// The next blocks; none if the part has no more events.
    ///
    /// # Errors
    /// The text of a failed read.
    pub(super) fn run(&self, reader: &Reader) -> Result<Vec<Block>, String> {
        let Range { start: mut from, end } = self.offsets;
        if let Some(since_ms) = self.since_ms {
            // A leader can apply an entry before its own log has it, and the search by time would miss such events.
            self.read(reader, Offset::new(end.get().saturating_sub(1)), 0)?;
            let first = reader.first_stored_since(self.topic, since_ms);
            from = from.max(first.map_err(|error| error.to_string())?.unwrap_or(end));
        }
        if from < end { self.read(reader, from, READ_CHUNK_BYTES) } else { Ok(Vec::new()) }
    }

    fn read(&self, reader: &Reader, from: Offset, max_bytes: usize) -> Result<Vec<Block>, String> {
        match reader.read(self.topic, from, max_bytes) {
            Ok(blocks) if blocks.is_empty() => Err(format!("offset {from} is not stored yet")),
            Ok(blocks) => Ok(blocks),
            Err(error) => Err(error.to_string()),
        }
    }
}
