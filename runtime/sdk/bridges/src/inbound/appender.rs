//! Stores the events of messages together with their bookmarks, so that each message counts exactly once.
//!
//! After any failure the appender is dropped, and the next one begins with the committed bookmarks.

use std::mem;
use std::time::Duration;

use tidings_actors::error::CommandError;
use tidings_actors::telemetry::spans::PublishSpans;
use tidings_cloudevents::Fields;
use tidings_node::handle::NodeHandle;
use tidings_node::handle::sources::{Destination, ErasedKeys, SourceBatch};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::{EventTiming, ID_BYTES, NewEvent};
use tidings_types::id::TopicId;
use tokio::time::sleep;
use tracing::warn;

use crate::backoff::wall_ms;
use crate::bookmarks::{Bookmarks, Extent};
use crate::broker::{Bridge, Reader, Resume};
use crate::exact_copy;
use crate::inbound::copied_types::CopiedTypes;
use crate::inbound::decoder::{DECODED_BYTES_MAX, Decoder, decoded_bytes};
use crate::inbound::events::{check_schemas, kept_payload};
use crate::inbound::failure::Failure;
use crate::inbound::reports;
use crate::message::{Message, Received};
use crate::refusal;
use crate::shared_topic::SharedTopic;
use crate::stamp::Stamp;

/// How often the reader of a new cell looks whether the log has recorded the cell.
const JOIN_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Appender<'a> {
    bridge: &'a Bridge,
    node: &'a NodeHandle,
    topic: TopicId,
    types: &'a CopiedTypes,
    shared: Option<SharedTopic>,
    bookmarks: Bookmarks,
    erased: ErasedKeys,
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
    /// The stamp of the message, if another cell has sent it.
    stamp: Option<Stamp>,
    events: Vec<Received>,
}

impl<'a> Appender<'a> {
    pub(super) async fn open<R: Reader>(
        bridge: &'a Bridge,
        node: &'a NodeHandle,
        topic: TopicId,
        types: &'a CopiedTypes,
    ) -> Result<Self, Failure> {
        loop {
            let name = bridge.source();
            let cell = bridge.cell;
            let found = node.read_state(move |state| {
                (state.source(&name), cell.and_then(|cell| SharedTopic::find(state, cell, topic)))
            });
            let (source, shared) = found.await.map_err(CommandError::from)?;
            if cell.is_some() && shared.is_none() {
                sleep(JOIN_INTERVAL).await;
                continue;
            }
            let bookmarks =
                Bookmarks::decode(&bridge.config.read, R::HAS_ORDERED_TIMES, &source.bookmarks)?;
            let n_commits = source.position;
            let uncommitted = Uncommitted::after(source.position);
            let erased = node.erased_keys().await?;
            return Ok(Self {
                bridge,
                node,
                topic,
                types,
                shared,
                bookmarks,
                erased,
                n_commits,
                uncommitted,
                broker_keeps_messages: false,
            });
        }
    }

    pub(super) fn resume(&mut self) -> Resume<'_> {
        Resume {
            bookmarks: &mut self.bookmarks,
            claim: self.shared.as_ref().map(SharedTopic::claim),
        }
    }

    /// Stores the new events of these messages, the reports of losses, and all changes of the bookmarks.
    pub(super) async fn append(
        &mut self,
        messages: &[Message],
        decoder: &mut Decoder<'_>,
        extents: Vec<Extent>,
    ) -> Result<(), Failure> {
        let is_rewound = !messages.iter().all(|message| self.bookmarks.check_history(message));
        extents.into_iter().for_each(|extent| self.bookmarks.check_deletions(extent, messages));
        for loss in self.bookmarks.take_losses() {
            // The status shows the loss too.
            if reports::has_room(self.bridge, &self.node.publisher()).await? {
                self.push_report(&self.bridge.config.read, &loss, &Fields::default()).await?;
            }
            self.uncommitted.losses.push(loss);
        }
        if is_rewound {
            return self.commit().await.and(Err(Failure::Rewound));
        }
        let mut rest = messages;
        while !rest.is_empty() {
            let mut arrivals = self.decode_first(rest, decoder).await?;
            rest = rest.split_at(arrivals.len()).1;
            // The cell in which an event was published has checked it.
            let unchecked = arrivals.iter_mut().filter(|it| it.stamp.is_none());
            let unchecked = unchecked.flat_map(|it| &mut it.events).collect();
            check_schemas(self.node, self.topic, self.types, unchecked).await?;
            for arrival in arrivals {
                self.push_message(arrival).await?;
            }
        }
        self.commit().await
    }

    /// Decodes the first messages, up to [`DECODED_BYTES_MAX`].
    async fn decode_first<'m>(
        &mut self,
        messages: &'m [Message],
        decoder: &mut Decoder<'_>,
    ) -> Result<Vec<Arrival<'m>>, Failure> {
        let config = &self.bridge.config;
        let mut arrivals = Vec::with_capacity(messages.len());
        let mut n_bytes = 0;
        for message in messages {
            let stamped =
                self.shared.as_ref().and_then(|it| Some((it, Stamp::of(message, &config.read)?)));
            let (stamp, events) = match stamped {
                None => (None, decoder.events(message).await?),
                Some((shared, stamp)) if shared.is_own(&stamp) => (None, Vec::new()),
                Some((shared, stamp)) => {
                    let mut events = decoder.events(message).await?;
                    events
                        .iter_mut()
                        .for_each(|it| exact_copy::restore(&mut it.fields, message, &config.topic));
                    events.retain(|received| !shared.is_emitted_again(&stamp, received));
                    (Some(stamp), events)
                }
            };
            n_bytes += decoded_bytes(&events);
            arrivals.push(Arrival { message, stamp, events });
            if n_bytes >= DECODED_BYTES_MAX {
                break;
            }
        }
        Ok(arrivals)
    }

    async fn push_message(&mut self, arrival: Arrival<'_>) -> Result<(), Failure> {
        let Arrival { message, stamp, mut events } = arrival;
        let is_sent_again = stamp.is_some_and(|stamp| self.bookmarks.has_seen(message, &stamp));
        if self.bookmarks.has_read(message) || is_sent_again {
            // A reader asks for its last message again, to check the history.
            let last = self.bookmarks.last_offset(message.at.partition);
            self.uncommitted.n_repeated += u64::from(last != Some(message.at.offset.get()));
            events.clear();
        }
        for (n_stored, mut received) in (1..).zip(events).skip(self.bookmarks.n_stored(message)) {
            self.shared.iter().for_each(|shared| shared.admit(message, &mut received));
            let key = received.fields.key.as_bytes();
            let is_erased = self.erased.covers(&self.bridge.config.topic, key, message.time_ms);
            match received.check() {
                _ if is_erased => {}
                Ok(()) => self.push_event(received, stamp).await?,
                Err(reason) => self.push_refused(&received, &reason).await?,
            }
            self.bookmarks.set_stored(message, n_stored);
        }
        self.bookmarks.pass(message, stamp.as_ref());
        Ok(())
    }

    async fn push_event(
        &mut self,
        received: Received,
        stamp: Option<Stamp>,
    ) -> Result<(), Failure> {
        let event = received.event();
        let check = match stamp {
            Some(stamp) => stamp.check,
            // Only a publisher that has set an id can be caught sending twice.
            None if event.id == received.position => DuplicateCheck::Off,
            None => received.duplicate_check(),
        };
        let spans = PublishSpans::start(|| self.bridge.config.topic.clone(), &[event]);
        self.push(self.topic, &spans.traced_one(&event), check).await?;
        self.types.note(event.kind);
        self.uncommitted.spans.push(spans);
        self.uncommitted.n_events += 1;
        self.uncommitted.position = Some(received.position);
        Ok(())
    }

    async fn push_refused(&mut self, received: &Received, reason: &str) -> Result<(), Failure> {
        let Received { position, fields, .. } = received;
        warn!(bridge = self.bridge.name, position, reason, "message cannot become an event");
        if self.broker_keeps_messages
            && !reports::has_room(self.bridge, &self.node.publisher()).await?
        {
            self.uncommitted.n_refused += 1;
            return Ok(());
        }
        let topic = self.push_report(position, reason, fields).await?;
        self.uncommitted.n_refused += 1;
        let mut id = [0; ID_BYTES];
        let time_ms = self.node.wall_ms();
        match kept_payload(received, self.node.publisher().new_id(time_ms, &mut id), time_ms) {
            Some(event) => self.push(topic, &event, DuplicateCheck::Off).await,
            None => Ok(()),
        }
    }

    /// Adds a report to the topic for refused messages, and returns that topic.
    async fn push_report(
        &mut self,
        position: &str,
        reason: &str,
        fields: &Fields,
    ) -> Result<TopicId, Failure> {
        let publisher = self.node.publisher();
        let mut id = [0; ID_BYTES];
        let time_ms = self.node.wall_ms();
        let topic = publisher.topic(&self.bridge.refused_topic()).await?;
        let report = refusal::report(position, reason, fields).to_string();
        let event = refusal::event(publisher.new_id(time_ms, &mut id), time_ms, &report, fields);
        self.push(topic, &event, DuplicateCheck::Off).await?;
        Ok(topic)
    }

    /// Adds an event to the batch. Commits a full batch first, whose bookmarks have not passed this event.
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
        let changes = self.bookmarks.take_changes();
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
