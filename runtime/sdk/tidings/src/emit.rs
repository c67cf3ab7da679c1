//! The emitted events and the reply of a handler, which are committed together with the ack or not at all.

use bytes::Bytes;
use serde::Serialize;
use tidings_core::worker_batches::Delivery;
use tidings_types::derived_id::DerivedIds;
use tidings_types::disk_share::Emission;
use tidings_types::event::{EventTiming, ID_BYTES, NewEvent};
use tidings_types::id::{ProducerId, Sequence, TopicId};
use tidings_types::layout::records::{Records, RecordsBuilder};
use tidings_types::layout::reply;
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::name::TopicName;
use tidings_types::offset::TopicOffset;

use crate::codec::to_json;
use crate::context::ServiceContext;
use crate::event::{Event, EventId, EventType};
use crate::failure::Failure;
use crate::metadata::Metadata;
use crate::outbox::OutboxRow;
use crate::publish::{EncodedEvent, Publisher};
use tidings_actors::service::headers;
use tidings_actors::telemetry::spans::PublishSpans;

/// Encoded events of one handler call. Allocates nothing while it is empty.
#[derive(Debug, Default)]
pub(crate) struct Emitted {
    /// One section per topic, and another one for its scheduled events.
    sections: Vec<EmittedSection>,
    /// The section of the reply.
    reply: Option<Bytes>,
    /// The first event that could not be emitted. It fails the handler call, because emitted events
    /// are committed all or none.
    problem: Option<String>,
    /// The generator of the events' ids, which the first event sets.
    ids: Option<Box<DerivedIds>>,
    /// Whether the call is a reaction to a dead letter.
    pub(crate) is_for_dead_letter: bool,
}

#[derive(Debug)]
struct EmittedSection {
    /// The type of its first event.
    first_type: EventType,
    other_types: Vec<EventType>,
    /// Whether its events are published later.
    is_scheduled: bool,
    builder: RecordsBuilder,
}

impl Emitted {
    /// An empty collection for a reaction to a dead letter.
    pub(crate) fn for_dead_letter() -> Self {
        Self { is_for_dead_letter: true, ..Self::default() }
    }

    /// Adds an event that is emitted by the handler of `cause`, to be published at `later_ms` if that
    /// is given.
    pub(crate) fn push<E: Event>(
        &mut self,
        event: &E,
        later_ms: Option<u64>,
        Metadata { topic, delivery: cause }: &Metadata,
        context: &ServiceContext,
    ) {
        let ids = self.ids.get_or_insert_with(|| {
            let ids = DerivedIds::new(context.group(), topic, &cause.event);
            Box::new(if self.is_for_dead_letter { ids.for_dead_letter() } else { ids })
        });
        let mut derived = [0; ID_BYTES];
        ids.make(E::TOPIC, E::TYPE, &mut derived);
        let id = event.chosen_id().map_or_else(|| EventId::generated(derived), EventId::chosen);
        let now_ms = context.publisher().wall_ms();
        let time_ms = later_ms.unwrap_or(now_ms);
        let delay_ms = time_ms.saturating_sub(now_ms);
        let pushed =
            EncodedEvent::of(event).map_err(|error| error.to_string()).and_then(|encoded| {
                let new = encoded.event::<E>(&id, time_ms);
                let headers = headers::of_emitted(
                    &new,
                    delay_ms,
                    cause,
                    context.group(),
                    context.propagated(),
                )?;
                self.try_push::<E>(NewEvent { headers: &headers, ..new }, &id, later_ms.is_some())?;
                encoded.put_back();
                Ok(())
            });
        if let Err(reason) = pushed {
            self.problem.get_or_insert_with(|| format!("emitting {}: {reason}", E::TYPE));
        }
    }

    /// Sets the reply to `request`, if its publisher has asked this group.
    pub(crate) fn reply(&mut self, value: &impl Serialize, request: &Metadata, group: &str) {
        self.reply_with(|| to_json(value).map_err(|error| error.to_string()), request, group);
    }

    /// As [`Emitted::reply`], with a function that returns the JSON.
    pub(crate) fn reply_with(
        &mut self,
        encode: impl FnOnce() -> Result<Vec<u8>, String>,
        request: &Metadata,
        group: &str,
    ) {
        if self.is_for_dead_letter || !reply::is_wanted(&request.delivery.event, group) {
            return;
        }
        if let Err(reason) = encode().and_then(|json| self.try_reply(&json, request)) {
            self.problem.get_or_insert_with(|| format!("replying: {reason}"));
        }
    }

    fn try_reply(
        &mut self,
        json: &[u8],
        Metadata { delivery, .. }: &Metadata,
    ) -> Result<(), String> {
        let position = TopicOffset::new(delivery.topic, delivery.offset);
        let section = reply::section(&delivery.event, position, json);
        self.reply = Some(section.map_err(|error| error.to_string())?);
        self.check_size(0)
    }

    fn try_push<E: Event>(
        &mut self,
        new: NewEvent<'_>,
        id: &EventId,
        is_scheduled: bool,
    ) -> Result<(), String> {
        new.check().map_err(|error| error.to_string())?;
        let spans = PublishSpans::start(|| E::TOPIC.to_owned(), &[new]);
        let new = spans.traced_one(&new);
        self.check_size(new.encoded_bytes())?;
        Self::builder::<E>(&mut self.sections, is_scheduled)?.push_with(&new, id.duplicate_check());
        Ok(())
    }

    /// Whether the handler has neither emitted nor replied, and has not tried to.
    pub(crate) fn is_unused(&self) -> bool {
        self.sections.is_empty() && self.reply.is_none() && self.problem.is_none()
    }

    fn check_size(&self, n_added: usize) -> Result<(), String> {
        let of_events: usize = self.sections.iter().map(|section| section.builder.n_bytes()).sum();
        let n_bytes = of_events + self.reply.as_ref().map_or(0, Bytes::len) + n_added;
        if n_bytes > TRANSACTION_BYTES_MAX {
            return Err(format!(
                "{n_bytes} bytes in one transaction exceed {TRANSACTION_BYTES_MAX} bytes"
            ));
        }
        Ok(())
    }

    fn builder<E: Event>(
        sections: &mut Vec<EmittedSection>,
        is_scheduled: bool,
    ) -> Result<&mut RecordsBuilder, String> {
        let is_its = |section: &EmittedSection| {
            section.first_type.topic == E::TOPIC && section.is_scheduled == is_scheduled
        };
        let found = sections.iter().position(is_its);
        let idx = match found {
            Some(idx) => idx,
            None => {
                TopicName::new(E::TOPIC).map_err(|error| error.to_string())?;
                let mut builder = RecordsBuilder::with_capacity(0);
                if is_scheduled {
                    builder.mark_scheduled();
                }
                let first_type = EventType::of::<E>();
                let other_types = Vec::new();
                let section = EmittedSection { first_type, other_types, is_scheduled, builder };
                sections.push(section);
                sections.len() - 1
            }
        };
        let section = sections.get_mut(idx).expect("found or just pushed");
        if section.other_types.iter().chain([&section.first_type]).all(|it| it.name != E::TYPE) {
            section.other_types.push(EventType::of::<E>());
        }
        Ok(&mut section.builder)
    }

    /// Removes the events, so that an outbox publishes them instead of the ack. The reply stays.
    pub(crate) async fn take_rows(
        &mut self,
        publisher: &Publisher,
    ) -> Result<Vec<OutboxRow>, Failure> {
        if let Some(problem) = &self.problem {
            return Err(Failure::unstorable(problem.as_str()));
        }
        let mut rows = Vec::new();
        for EmittedSection { first_type, other_types, is_scheduled, builder } in
            self.sections.drain(..)
        {
            // A row names its topic, so the id in the section does not matter.
            let section = builder.finish(TopicId::new(1), ProducerId::NONE, Sequence::new(0));
            for event in Records::parse(section)?.events() {
                rows.push(OutboxRow::new(first_type.topic, &event?.as_new(), is_scheduled));
            }
            for event_type in other_types.into_iter().chain([first_type]) {
                publisher.announce(event_type).await?;
            }
        }
        Ok(rows)
    }

    #[cfg(feature = "postgres")]
    pub(crate) fn reply_json(&self) -> Option<String> {
        let (_, json) = reply::parse(&Records::parse(self.reply.clone()?).ok()?)?;
        Some(json.to_string())
    }

    /// Forgets the call, so that its repetition gets the same ids.
    #[cfg(feature = "postgres")]
    pub(crate) fn clear(&mut self) {
        *self = Self { is_for_dead_letter: self.is_for_dead_letter, ..Self::default() };
    }

    /// Finishes the sections. Creates topics that do not exist, and registers the schemas of new types.
    pub(crate) async fn seal(
        self,
        context: &ServiceContext,
        cause: &Delivery,
    ) -> Result<Vec<Bytes>, Failure> {
        let n_bytes = self.sections.iter().map(|section| section.builder.n_bytes()).sum();
        let emission = cause.emission(context.group(), n_bytes);
        self.seal_checking(context.publisher(), Some(emission)).await
    }

    /// As [`Emitted::seal`], also for topics without room: a reaction is not repeated, so its events would be lost.
    pub(crate) async fn seal_reaction(self, publisher: &Publisher) -> Result<Vec<Bytes>, Failure> {
        self.seal_checking(publisher, None).await
    }

    async fn seal_checking(
        self,
        publisher: &Publisher,
        emission: Option<Emission<'_>>,
    ) -> Result<Vec<Bytes>, Failure> {
        if let Some(problem) = self.problem {
            return Err(Failure::unstorable(problem));
        }
        let mut sealed = Vec::with_capacity(self.sections.len());
        for section in self.sections {
            let topic = publisher.topic_of(&section.first_type).await?;
            for other in &section.other_types {
                publisher.topic_of(other).await?;
            }
            let timing = EventTiming::of(section.is_scheduled);
            if let Some(emission) = &emission
                && let Err(refused) = publisher.check_emission(topic, timing, emission)
            {
                let why =
                    format!("cannot emit an event to {}: {refused}", section.first_type.topic);
                return Err(Failure::without_room(why));
            }
            sealed.push(section.builder.finish_compressed(topic));
        }
        sealed.extend(self.reply);
        Ok(sealed)
    }
}
