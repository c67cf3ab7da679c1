//! Stores the events of messages together with their source offsets, so that each message counts exactly once.
//!
//! After any failure the appender is dropped, and the next one begins with the committed source offsets.

use std::mem;

use tidings_actors::telemetry::spans::PublishSpans;
use tidings_cloudevents::Fields;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::{Destination, ErasedKeys, SourceBatch};
use tidings_state_machine::Source;
use tidings_types::cell::{Cell, partition_key};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::{EventTiming, ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tidings_types::layout::headers;

use crate::backoff::wall_ms;
use crate::broker::{Bridge, Reader, Resume};
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::decoder::{DECODED_BYTES_MAX, Decoder, decoded_bytes};
use crate::inbound::events::check_schemas;
use crate::inbound::failure::Failure;
use crate::inbound::originals::Rejection;
use crate::inbound::reports::{self, log_rejection};
use crate::message::{IdSource, Message, Received};
use crate::record_ids::RecordIds;
use crate::refusal;
use crate::source_offsets::{Extent, SourceOffsets};

pub(super) struct Appender<'a> {
    bridge: &'a Bridge,
    node: &'a NodeHandle,
    topic: TopicId,
    types: &'a CopiedTypes,
    source_offsets: SourceOffsets,
    erased: ErasedKeys,
    ids: RecordIds,
    /// The number of commits so far, which is the position of the source in the log.
    n_commits: u64,
    uncommitted: Uncommitted,
    /// See [`Reader::keeps_messages`]. It is known once the reader is connected.
    pub(super) broker_keeps_messages: bool,
}

#[derive(Default)]
struct Uncommitted {
    batch: SourceBatch,
    spans: Vec<PublishSpans>,
    losses: Vec<String>,
    n_events: u64,
    n_refused: u64,
    n_repeated: u64,
    /// The position of the last event at the broker.
    position: Option<String>,
}

/// A message with its content.
struct Arrival<'a> {
    message: &'a Message,
    events: Vec<Received>,
}

impl<'a> Appender<'a> {
    pub(super) async fn open<R: Reader>(
        bridge: &'a Bridge,
        node: &'a NodeHandle,
        topic: TopicId,
        types: &'a CopiedTypes,
        source: Source,
    ) -> Result<Self, Failure> {
        let source_offsets = SourceOffsets::decode(
            &bridge.config.read,
            R::HAS_ORDERED_TIMES,
            &source.source_offsets,
        )?;
        let erased = node.erased_keys().await?;
        Ok(Self {
            bridge,
            node,
            topic,
            types,
            source_offsets,
            erased,
            ids: RecordIds::default(),
            n_commits: source.position,
            uncommitted: Uncommitted::after(source.position),
            broker_keeps_messages: false,
        })
    }

    pub(super) const fn resume(&mut self) -> Resume<'_> {
        Resume { source_offsets: &mut self.source_offsets, partitions: None }
    }

    /// See [`SourceOffsets::has_backlog`].
    #[cfg(any(feature = "nats", feature = "kafka"))]
    pub(super) fn has_backlog(&self) -> bool {
        self.source_offsets.has_backlog()
    }

    /// Stores the new events of these messages, the reports of losses, and all changes of the source offsets.
    pub(super) async fn append(
        &mut self,
        messages: &[Message],
        decoder: &mut Decoder<'_>,
        extents: Vec<Extent>,
    ) -> Result<(), Failure> {
        let is_rewound = !messages.iter().all(|message| self.source_offsets.check_history(message));
        extents
            .into_iter()
            .for_each(|extent| self.source_offsets.check_deletions(extent, messages));
        for loss in self.source_offsets.take_losses() {
            // The status shows the loss too.
            if reports::has_capacity(self.bridge, &self.node.publisher()).await? {
                self.push_loss(&loss).await?;
            }
            self.uncommitted.losses.push(loss);
        }
        if is_rewound {
            return self.commit().await.and(Err(Failure::Rewound));
        }
        let mut rest = messages;
        while !rest.is_empty() {
            let mut arrivals = decode_first(rest, decoder).await?;
            rest = rest.split_at(arrivals.len()).1;
            let unchecked = arrivals
                .iter_mut()
                .filter(|arrival| !self.source_offsets.has_read(arrival.message))
                .flat_map(|arrival| &mut arrival.events)
                .collect();
            check_schemas(self.bridge, self.node, self.topic, self.types, unchecked).await?;
            for arrival in arrivals {
                self.push_message(arrival).await?;
            }
        }
        self.commit().await
    }

    async fn push_message(&mut self, arrival: Arrival<'_>) -> Result<(), Failure> {
        let Arrival { message, mut events } = arrival;
        if self.source_offsets.has_read(message) {
            // A reader asks for its last message again, to check the history.
            let last = self.source_offsets.last_offset(message.at.partition);
            self.uncommitted.n_repeated += u64::from(last != Some(message.at.offset.get()));
            events.clear();
        }
        for (n_stored, mut received) in
            (1..).zip(events).skip(self.source_offsets.n_stored(message))
        {
            if received.id_source == IdSource::Position && self.source_offsets.is_rewound(message) {
                // An earlier message may have had this position.
                received.fields.id = format!("{}:{}", received.fields.id, message.time_ms);
            }
            self.ids.distinguish(self.node, self.topic, None, &mut received).await?;
            if let Some(cell) = self.bridge.cell {
                admit(cell, message.at.partition, &mut received);
            }
            let key = received.fields.key.as_bytes();
            let is_erased = self.erased.covers(&self.bridge.config.topic, key, message.time_ms);
            match received.check() {
                _ if is_erased => {}
                Ok(()) => self.push_event(received).await?,
                Err(reason) => self.push_rejection(Rejection { reason, received, message }).await?,
            }
            self.source_offsets.set_stored(message, n_stored);
        }
        self.source_offsets.pass(message);
        Ok(())
    }

    async fn push_event(&mut self, received: Received) -> Result<(), Failure> {
        let event = received.event();
        // Only a publisher that has set an id can be caught sending twice.
        let has_own_id = received.id_source != IdSource::Position;
        let check = if has_own_id { received.duplicate_check() } else { DuplicateCheck::Off };
        let spans = PublishSpans::start(|| self.bridge.config.topic.clone(), &[event]);
        self.push(self.topic, &spans.traced_one(&event), check).await?;
        self.types.note(event.kind);
        self.uncommitted.spans.push(spans);
        self.uncommitted.n_events += 1;
        self.uncommitted.position = Some(received.position);
        Ok(())
    }

    async fn push_rejection(&mut self, rejection: Rejection<'_>) -> Result<(), Failure> {
        log_rejection(self.bridge, &rejection.reason, &rejection.received);
        let publisher = self.node.publisher();
        if !self.broker_keeps_messages || reports::has_capacity(self.bridge, &publisher).await? {
            let topic = publisher.topic(&self.bridge.refused_topic()).await?;
            let mut id = [0; ID_BYTES];
            let time_ms = self.node.wall_ms();
            let id = publisher.new_id(time_ms, &mut id);
            for event in rejection.into_events(&self.bridge.config.topic, id) {
                self.push(topic, &event.as_new(time_ms), DuplicateCheck::Off).await?;
            }
        }
        self.uncommitted.n_refused += 1;
        Ok(())
    }

    async fn push_loss(&mut self, loss: &str) -> Result<(), Failure> {
        let Bridge { config, .. } = self.bridge;
        let publisher = self.node.publisher();
        let mut id = [0; ID_BYTES];
        let time_ms = self.node.wall_ms();
        let topic = publisher.topic(&self.bridge.refused_topic()).await?;
        let fields = Fields::default();
        let report = refusal::report(&config.read, &config.topic, loss, &fields).to_string();
        let event = refusal::event(publisher.new_id(time_ms, &mut id), time_ms, &report, &fields);
        self.push(topic, &event, DuplicateCheck::Off).await
    }

    /// Adds an event to the batch. Commits a full batch first, whose source offsets have not passed this event.
    async fn push(
        &mut self,
        topic: TopicId,
        event: &NewEvent<'_>,
        check: DuplicateCheck,
    ) -> Result<(), Failure> {
        let destination = Destination { topic, timing: EventTiming::Immediate };
        while !self.uncommitted.batch.push(self.n_commits + 1, destination, event, check) {
            Box::pin(self.commit()).await?;
        }
        Ok(())
    }

    async fn commit(&mut self) -> Result<(), Failure> {
        let changes = self.source_offsets.take_changes();
        if changes.is_empty() && self.uncommitted.batch.through() == self.n_commits {
            return Ok(());
        }
        self.n_commits += 1;
        let mut taken = mem::replace(&mut self.uncommitted, Uncommitted::after(self.n_commits));
        taken.batch.end_at(self.n_commits, changes);
        let n_duplicates = self.node.append_from_source(&self.bridge.source(), taken.batch).await?;

        let status = &self.bridge.status;
        let topic = self.topic;
        taken.losses.into_iter().for_each(|loss| status.lost(loss));
        (0..taken.n_refused).for_each(|_| status.refused());
        status.repeated(taken.n_repeated + n_duplicates);
        if taken.n_events > 0 {
            let newest =
                self.node.read_state(move |state| state.topic(topic)?.end.get().checked_sub(1));
            let offset = newest.await.unwrap_or_default();
            status.copied(taken.n_events, taken.position, offset, wall_ms());
        }
        Ok(())
    }
}

impl Uncommitted {
    fn after(n_commits: u64) -> Self {
        Self { batch: SourceBatch::after(n_commits), ..Self::default() }
    }
}

/// Decodes the first messages, up to [`DECODED_BYTES_MAX`].
async fn decode_first<'m>(
    messages: &'m [Message],
    decoder: &mut Decoder<'_>,
) -> Result<Vec<Arrival<'m>>, Failure> {
    let mut arrivals = Vec::with_capacity(messages.len());
    let mut n_bytes = 0;
    for message in messages {
        let events = decoder.events(message).await?;
        n_bytes += decoded_bytes(&events);
        arrivals.push(Arrival { message, events });
        if n_bytes >= DECODED_BYTES_MAX {
            break;
        }
    }
    Ok(arrivals)
}

/// Marks an event that has come through the right partition of an ingress topic, so that this cell handles it and does not
/// send it. A publisher cannot know the partition of an event without a key, which its id decides. In another
/// partition, such an event stays unmarked, and travels to its owner like an event that was published to this cell.
fn admit(cell: Cell, found: u32, received: &mut Received) {
    let Fields { key, id, .. } = &received.fields;
    let expected = cell.partition_of(partition_key(key.as_bytes(), id));
    if u32::from(expected) == found {
        let mut marked = Vec::new();
        headers::put_from_broker(&received.fields.headers, &mut marked);
        received.fields.headers = marked;
    } else if !key.is_empty() {
        received.refuse(format!(
            "the key belongs to partition {expected} of {}, but the message is in partition {found}; \
             docs/operations/cells.md says how publishers choose a partition",
            cell.n_partitions,
        ));
    }
}
