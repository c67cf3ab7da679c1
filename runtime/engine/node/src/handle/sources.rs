//! Stores the events of a source outside the cluster, such as an outbox, together with the position in that source.
//!
//! A reader asks for the position, reads the events after it, and appends them as a [`SourceBatch`]. After any error
//! it asks for the position again. Readers need no lock: of two batches after one position, the log refuses the second.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_actors::error::CommandError;
use tidings_actors::status::bridge::BridgeStatus;
use tidings_state_machine::Source;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::CommandReply;
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::key::key_hash;
use tidings_types::layout::command::{Command, TopicCreator};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::limits::EVENT_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::LogIndex;
use tidings_types::runs::Runs;

use crate::handle::NodeHandle;

pub use tidings_state_machine::ErasedKeys;

/// An upper bound for the bytes that a further section adds to a command, without its events.
const SECTION_OVERHEAD_BYTES: usize = 64;

/// Where an event of a source goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Destination {
    pub topic: TopicId,
    pub timing: EventTiming,
}

/// Consecutive events of a source, for any number of topics. It holds about 1 MiB.
///
/// The events keep their order within each topic, and for each key also across topics.
#[derive(Debug, Default)]
pub struct SourceBatch {
    after: u64,
    through: u64,
    source_offsets: BTreeMap<u32, Bytes>,
    sections: Runs<Section>,
    n_event_bytes: usize,
}

#[derive(Debug)]
struct Section {
    destination: Destination,
    records: RecordsBuilder,
}

impl SourceBatch {
    /// An empty batch for the events after this position.
    pub fn after(position: u64) -> Self {
        Self { after: position, through: position, ..Self::default() }
    }

    /// The position of its last event.
    pub const fn through(&self) -> u64 {
        self.through
    }

    /// Ends the batch at a position, with new source offsets for some parts of the source. It need not have events.
    pub fn end_at(&mut self, position: u64, source_offsets: BTreeMap<u32, Bytes>) {
        self.through = position;
        self.source_offsets = source_offsets;
    }

    /// Adds an event that has passed [`NewEvent::check`], unless the batch is full. An empty batch takes every event.
    #[must_use = "an event that was not added must begin the next batch"]
    pub fn push(
        &mut self,
        position: u64,
        destination: Destination,
        event: &NewEvent<'_>,
        check: DuplicateCheck,
    ) -> bool {
        let n_event_bytes = self.n_event_bytes + event.encoded_bytes();
        if n_event_bytes + self.sections.n_runs() * SECTION_OVERHEAD_BYTES > EVENT_BYTES_MAX {
            return false;
        }
        let fits = |section: &Section| section.destination == destination;
        let begin = || Section {
            destination,
            records: RecordsBuilder::with_capacity(event.encoded_bytes()),
        };
        let section = self.sections.run_for(key_hash(event.key, event.id), fits, begin);
        section.records.push_with(event, check);
        self.through = position;
        self.n_event_bytes = n_event_bytes;
        true
    }
}

impl NodeHandle {
    /// The status of a bridge that this node runs.
    pub fn bridge(&self, group: &GroupName) -> Option<&BridgeStatus> {
        self.parts.bridges.get(group)
    }

    /// How far the cluster has stored the events of a source; position 0 if it has none.
    ///
    /// # Errors
    /// As [`NodeHandle::catch_up`].
    pub async fn source(&self, name: &str) -> Result<Source, CommandError> {
        self.catch_up().await?;
        let name = name.to_owned();
        Ok(self.read_state(move |state| state.sources().get_or_default(&name)).await?)
    }

    /// The id of a topic. A new topic counts towards the quotas of the outbox whose relay has this name.
    ///
    /// # Errors
    /// If creating the topic fails.
    pub async fn topic_for_outbox(
        &self,
        outbox: &GroupName,
        name: &TopicName,
    ) -> Result<TopicId, CommandError> {
        let creator = Some(TopicCreator::Outbox(outbox.clone()));
        let create = Command::CreateTopic { name: name.clone(), creator };
        match self.run(create).await? {
            CommandReply::Topic { topic, .. } => Ok(topic),
            _ => Err(CommandError::Unknown),
        }
    }

    /// The erased keys whose old events a reader must leave out, because a restore has moved its position back.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn erased_keys(&self) -> Result<ErasedKeys, CommandError> {
        Ok(self.read_state(|state| state.erasures().erased_keys()).await?)
    }

    /// The keys that were erased after this entry; with `None`, all erased keys that the cluster remembers.
    ///
    /// # Errors
    /// If the node has stopped or does not answer.
    pub async fn keys_erased_after(
        &self,
        index: Option<LogIndex>,
    ) -> Result<ErasedKeys, CommandError> {
        // A clone of the state is cheap, and the keys are collected without the PubSub actor.
        let state = self.read_state(move |state| {
            state.erasures().has_erased_after(index).then(|| Box::new(state.clone()))
        });
        Ok(state.await?.map(|state| state.erasures().keys_erased_after(index)).unwrap_or_default())
    }

    /// Records, for operators, that a group has emitted these stored events through a source, and not with its acks.
    pub fn note_relayed(&self, emitter: &GroupName, topic: &TopicName, events: &[NewEvent<'_>]) {
        let known = self.catalog().groups.id_of(emitter).zip(self.publisher().known_topic(topic));
        let Some((group, topic)) = known else { return };
        self.publisher().add_publisher(topic, emitter.as_str());
        let now = self.now();
        events.iter().for_each(|event| self.parts.observer.relayed(group, event, now));
    }

    /// Stores all events of a batch and its last position, or nothing. Returns the number of duplicates among them.
    ///
    /// # Errors
    /// [`Refused::SourceMoved`](tidings_types::effect::Refused::SourceMoved) if the batch does not continue the stored
    /// position. Otherwise as [`ProcessHandle::run`](tidings_actors::process::ProcessHandle::run).
    pub async fn append_from_source(
        &self,
        source: &str,
        batch: SourceBatch,
    ) -> Result<u64, CommandError> {
        let SourceBatch { after, through, source_offsets, sections: builders, .. } = batch;
        let mut sections = Vec::with_capacity(builders.n_runs());
        for Section { destination: Destination { topic, timing }, mut records } in builders.finish()
        {
            // The state machine would refuse them too, but only after they have taken space in the log.
            self.publisher().check_capacity(topic, timing)?;
            if timing == EventTiming::Scheduled {
                records.mark_scheduled();
            }
            sections.push(records.finish_compressed(topic).into());
        }
        let source = source.to_owned();
        let command =
            Command::AppendFromSource { source, after, through, source_offsets, sections };
        match self.run(command).await? {
            CommandReply::Appended { n_duplicates } => Ok(n_duplicates),
            _ => Err(CommandError::Unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(batch: &mut SourceBatch, topic: u32, key: &str, payload: &[u8]) -> bool {
        let destination =
            Destination { topic: TopicId::new(topic), timing: EventTiming::Immediate };
        let event =
            NewEvent { id: "1", kind: "a", key: key.as_bytes(), time_ms: 0, headers: b"", payload };
        batch.push(batch.through() + 1, destination, &event, DuplicateCheck::Off)
    }

    #[test]
    fn an_event_does_not_overtake_its_key_in_another_topic() {
        let mut batch = SourceBatch::after(0);
        for (topic, key) in [(1, "ann"), (2, "bob"), (1, "cy"), (2, "ann"), (1, "bob"), (1, "dee")]
        {
            assert!(push(&mut batch, topic, key, b""));
        }
        let sections = batch
            .sections
            .finish()
            .into_iter()
            .map(|it| (it.destination.topic.get(), it.records.n_events()));
        assert_eq!(sections.collect::<Vec<_>>(), [(1, 2), (2, 2), (1, 2)]);
    }

    #[test]
    fn a_full_batch_keeps_its_position() {
        let mut batch = SourceBatch::after(7);
        let largest = vec![0; EVENT_BYTES_MAX - 30];
        assert!(push(&mut batch, 1, "", &largest));
        assert!(!push(&mut batch, 1, "", b""));
        assert_eq!(batch.through(), 8);
    }
}
