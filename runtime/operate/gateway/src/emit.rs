//! Encodes the emitted events and the reply of a consumer's ack, as a Rust handler would.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::value::RawValue;
use tidings_actors::publish::RawPublisher;
use tidings_actors::service::headers::of_emitted;
use tidings_actors::telemetry::spans::PublishSpans;
use tidings_api::EmittedEvent;
use tidings_api::error_codes;
use tidings_core::error::PublishError;
use tidings_core::worker_batches::Delivery;
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::{Consumer, LeasedEvent};
use tidings_schema::CheckedEvents;
use tidings_types::derived_id::DerivedIds;
use tidings_types::event::{EventTiming, ID_BYTES, NewEvent};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::reply;
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::TopicOffset;

use crate::caller::{Action, Caller};
use crate::event_check::{check_events, warnings};
use crate::event_request::{json_problem, read_one};
use crate::problem::Problem;

/// The checked events of one ack.
#[derive(Debug, Default)]
pub(crate) struct Emitted {
    /// One section for each topic, and another one for its scheduled events.
    sections: BTreeMap<(TopicName, EventTiming), RecordsBuilder>,
    /// The section of the reply.
    reply: Option<Bytes>,
    /// The source of the ids of emitted events, which the first event sets.
    ids: Option<DerivedIds>,
    pub(crate) warnings: BTreeSet<String>,
}

/// Whether a caller would get the reply of this group. The answer for an event that is given up is its error.
pub(crate) fn wants_reply(delivery: &Delivery, group: &GroupName) -> bool {
    delivery.given_up.is_none() && reply::is_wanted(&delivery.event, group.as_str())
}

impl Emitted {
    /// Sets the reply, if it is wanted. It must come before the events, whose check of the size includes it.
    pub(crate) fn reply(
        &mut self,
        json: &RawValue,
        consumer: &Consumer,
        request: &LeasedEvent,
    ) -> Result<(), Problem> {
        let LeasedEvent { topic, delivery, .. } = request;
        if wants_reply(delivery, &consumer.group) {
            let position = TopicOffset::new(delivery.topic, delivery.offset);
            let json = json.get().as_bytes();
            self.reply =
                Some(reply::section(&delivery.event, position, json).map_err(|error| {
                    let detail = format!("{topic}@{}: {error}", delivery.offset);
                    Problem::new(error_codes::BODY_TOO_LARGE, detail)
                })?);
        }
        Ok(())
    }

    /// Adds an event that a consumer emits while it handles `cause`.
    pub(crate) async fn push(
        &mut self,
        json: &RawValue,
        consumer: &Consumer,
        cause: &LeasedEvent,
        node: &NodeHandle,
        caller: &Caller,
    ) -> Result<(), Problem> {
        let Consumer { group, plan, .. } = consumer;
        let EmittedEvent { topic } =
            serde_json::from_str(json.get()).map_err(|it| json_problem(&it))?;
        // The errors of a schema are only for callers that may publish to its topic.
        if self.sections.keys().all(|(allowed, _)| *allowed != topic) {
            caller.check(node, Action::Publish(topic.clone())).await?;
        }
        let publisher = node.publisher();
        let request =
            caller.parse(node, json.get().len(), || read_one(json.get().as_bytes())).await?;
        let now_ms = publisher.wall_ms();
        let mut id = [0; ID_BYTES];
        let delay_ms = request.appended_ms(now_ms)? - now_ms;
        let first = || {
            let ids = DerivedIds::new(group.as_str(), &cause.topic, &cause.delivery.event);
            if cause.delivery.given_up.is_some() { ids.for_dead_letter() } else { ids }
        };
        let id = self.ids.get_or_insert_with(first).make(topic.as_str(), request.kind(), &mut id);
        let mut event = request.as_new(id, now_ms);
        event.check()?;
        let checked = match publisher.known_topic(&topic) {
            Some(topic) => {
                check_events(node, caller, topic, &[event], |_, problem| problem).await?
            }
            None => CheckedEvents::default(),
        };
        checked.set_keys(std::slice::from_mut(&mut event));
        self.warnings.extend(warnings(&checked));
        // The inherited headers depend on the key, which may come from the schema.
        let propagated: Vec<_> = plan.propagated.iter().map(String::as_str).collect();
        let headers = of_emitted(&event, delay_ms, &cause.delivery, group.as_str(), &propagated)
            .map_err(|reason| Problem::new(error_codes::BAD_EVENT, reason))?;
        let event = NewEvent { headers: &headers, ..event };
        event.check()?;
        let spans = PublishSpans::start(|| topic.to_string(), &[event]);
        let event = spans.traced_one(&event);

        let timing = EventTiming::of(request.deliver_at.is_some());
        let section = self.sections.entry((topic, timing));
        let section = section.or_insert_with(|| RecordsBuilder::with_capacity(0));
        if timing == EventTiming::Scheduled {
            section.mark_scheduled();
        }
        section.push_with(&event, request.duplicate_check());
        // A dead letter is stored in one transaction with the events of its reaction.
        let dead_letter =
            cause.delivery.given_up.as_ref().map(|_| cause.delivery.event.encoded_bytes());
        let n_bytes = self.n_bytes() + dead_letter.unwrap_or_default();
        if n_bytes > TRANSACTION_BYTES_MAX {
            let detail = format!("{n_bytes} emitted bytes exceed {TRANSACTION_BYTES_MAX} bytes");
            return Err(Problem::new(error_codes::BATCH_TOO_LARGE, detail));
        }
        Ok(())
    }

    pub(crate) fn n_bytes(&self) -> usize {
        let of_events: usize = self.sections.values().map(RecordsBuilder::n_bytes).sum();
        of_events + self.reply.as_ref().map_or(0, Bytes::len)
    }

    /// Finishes the sections, and creates the topics that do not exist. So the whole report must be checked before.
    pub(crate) async fn seal(
        self,
        group: &GroupName,
        cause: &LeasedEvent,
        publisher: &RawPublisher,
        caller: &Caller,
    ) -> Result<Vec<Bytes>, Problem> {
        let n_bytes = self.sections.values().map(RecordsBuilder::n_bytes).sum();
        let emission = cause.delivery.emission(group.as_str(), n_bytes);
        let mut sealed = Vec::new();
        for ((name, timing), section) in self.sections {
            let topic = publisher.topic_on_behalf_of(&name, caller.credential()).await?;
            // A reaction to a dead letter is not repeated, so its events would be lost.
            if cause.delivery.given_up.is_none()
                && let Err(refused) = publisher.check_emission(topic, timing, &emission)
            {
                let detail = format!("cannot emit an event to {name}: {refused}");
                let code = error_codes::find(PublishError::from(refused).code());
                return Err(Problem::new(code.unwrap_or(error_codes::PUBLISH_REFUSED), detail));
            }
            publisher.add_publisher(topic, group.as_str());
            sealed.push(section.finish_compressed(topic));
        }
        sealed.extend(self.reply);
        Ok(sealed)
    }
}
