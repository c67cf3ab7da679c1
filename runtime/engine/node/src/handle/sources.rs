//! Stores the events of a source outside the cluster, such as an outbox, together with the position in that source.
//!
//! A reader asks for the position, reads the events after it, and appends them as a [`SourceBatch`]. After any error
//! it asks for the position again. Readers need no lock: of two batches after one position, the log refuses the second.

use std::collections::BTreeMap;

use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::CommandReply;
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::command::Command;
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::limits::EVENT_BYTES_MAX;

use crate::error::CommandError;
use crate::handle::NodeHandle;

/// An upper bound for the bytes that a further section adds to a command, without its events.
const SECTION_OVERHEAD_BYTES: usize = 64;

/// Where an event of a source goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    pub topic: TopicId,
    /// The event enters the topic at its [time](NewEvent::time_ms).
    pub is_scheduled: bool,
}

/// Consecutive events of a source, for any number of topics. It holds about 1 MiB.
#[derive(Debug)]
pub struct SourceBatch {
    after: u64,
    through: u64,
    sections: BTreeMap<Destination, RecordsBuilder>,
    n_event_bytes: usize,
}

impl SourceBatch {
    /// An empty batch for the events after this position.
    pub const fn after(position: u64) -> Self {
        Self { after: position, through: position, sections: BTreeMap::new(), n_event_bytes: 0 }
    }

    /// The position of its last event.
    pub const fn through(&self) -> u64 {
        self.through
    }

    /// Adds an event that has passed [`NewEvent::check`], unless the batch is full. An empty batch takes every event.
    #[must_use = "an event that was not added must begin the next batch"]
    pub fn push(
        &mut self,
        position: u64,
        destination: Destination,
        (event, check): (&NewEvent<'_>, DuplicateCheck),
    ) -> bool {
        let n_event_bytes = self.n_event_bytes + event.encoded_bytes();
        if EVENT_BYTES_MAX < n_event_bytes + self.sections.len() * SECTION_OVERHEAD_BYTES {
            return false;
        }
        let new = || RecordsBuilder::with_capacity(event.encoded_bytes());
        self.sections.entry(destination).or_insert_with(new).push_with(event, check);
        (self.through, self.n_event_bytes) = (position, n_event_bytes);
        true
    }
}

impl NodeHandle {
    /// The position up to which the cluster has stored the events of a source; 0 if it has none.
    ///
    /// # Errors
    /// As [`NodeHandle::catch_up`].
    pub async fn source_position(&self, source: &str) -> Result<u64, CommandError> {
        self.catch_up().await?;
        let source = source.to_owned();
        Ok(self.read_state(move |state| state.source_position(&source)).await?)
    }

    /// Stores all events of a batch and its last position, or nothing. Returns the number of duplicates among them.
    ///
    /// # Errors
    /// [`Refused::SourceMoved`](tidings_types::effect::Refused::SourceMoved) if the batch does not continue the stored
    /// position. Otherwise as [`NodeHandle::run`].
    pub async fn append_from_source(
        &self,
        source: &str,
        batch: SourceBatch,
    ) -> Result<u64, CommandError> {
        let SourceBatch { after, through, sections: builders, .. } = batch;
        let mut sections = Vec::with_capacity(builders.len());
        for (Destination { topic, is_scheduled }, mut records) in builders {
            // The state machine would refuse them too, but only after they have taken space in the log.
            self.publisher.check_room(topic, is_scheduled)?;
            if is_scheduled {
                records.mark_scheduled();
            }
            sections.push(records.finish(topic, ProducerId::NONE, Sequence::new(0)));
        }
        let source = source.to_owned();
        match self.run(Command::AppendFromSource { source, after, through, sections }).await? {
            CommandReply::Appended { n_duplicates } => Ok(n_duplicates),
            _ => Err(CommandError::Unknown),
        }
    }
}
