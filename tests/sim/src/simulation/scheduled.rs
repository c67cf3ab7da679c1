//! Scheduled events: each one must get into its topic, once, and not before its time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tidings_core::{CommandFailure, CommandResult, Input};
use tidings_types::effect::{Accepted, CommandReply};
use tidings_types::id::TopicId;
use tidings_types::layout::command::Command;
use tidings_types::layout::records::{Records, only_event};

use crate::check::group_model::Place;
use crate::node::Caller;
use crate::payload;
use crate::simulation::admin::AdminRequest;
use crate::simulation::{MS, Simulation, WALL_MS};

/// Maximum delay of an event. Less than the time for finishing all work.
const DELAY_MS_MAX: u64 = 8_000;

/// The events that were stored with a later time.
#[derive(Debug, Default)]
pub(crate) struct ScheduledEvents {
    /// The events that are not in their topic yet, with their time and that topic.
    waiting: BTreeMap<u64, (u64, TopicId)>,
    /// Topic and offset of the scheduled events that are published.
    published: BTreeMap<u64, Place>,
    cancelled: BTreeSet<u64>,
    /// The event that the operator is cancelling.
    cancelling: Option<u64>,
}

impl Simulation {
    /// Wall time of a node without an error.
    pub(crate) fn wall_ms(&self) -> u64 {
        WALL_MS + self.now_us / MS
    }

    /// A time for an event, up to a few seconds from now.
    pub(crate) fn later_ms(&mut self) -> u64 {
        self.wall_ms() + self.rng.below(DELAY_MS_MAX)
    }

    /// Stores an event that is published later. The request is not repeated, so it can be refused
    /// or lost.
    pub(crate) fn schedule_event(&mut self, at: usize) {
        let later_ms = self.later_ms();
        let (event, section) = self.unanswered_event(Some(later_ms));
        let command = Command::Schedule { records: section.into() };
        self.send_input(
            at,
            Input::Request { request: command.into(), reply: Caller::Publisher(event) },
        );
    }

    /// The reply to [`Simulation::schedule_event`].
    pub(crate) fn event_scheduled(&mut self, event: u64, result: &CommandResult) {
        let ScheduledEvents { waiting, published, cancelled, .. } = &self.scheduled;
        let is_stored = waiting.contains_key(&event)
            || published.contains_key(&event)
            || cancelled.contains(&event);
        let is_wrong = match result {
            Ok(_) => !is_stored,
            Err(CommandFailure::Refused(_) | CommandFailure::NotProposed) => is_stored,
            Err(CommandFailure::Unknown) => false,
        };
        if is_wrong {
            self.fail(format!("scheduling event {event}: {result:?}, stored: {is_stored}"));
        }
    }

    /// Records that a node has stored the row of a scheduled event.
    pub(crate) fn note_scheduled(&mut self, row: &Bytes) {
        let Some((event, records)) = only_event(row.clone()).zip(Records::parse(row.clone()).ok())
        else {
            return self.fail("the row of a scheduled event is invalid".to_owned());
        };
        let number = payload::decode(event.payload()).event;
        self.stateful.model.store(number);
        let ScheduledEvents { waiting, published, cancelled, .. } = &mut self.scheduled;
        if !published.contains_key(&number) && !cancelled.contains(&number) {
            waiting.insert(number, (event.time_ms, records.topic));
        }
    }

    /// Checks events that a node has appended to a topic.
    pub(crate) fn check_appended(&mut self, accepted: &Accepted, events: &[u64]) {
        let topic = accepted.offset_range.topic.get();
        let first = accepted.offset_range.first.get();
        for (&event, offset) in events.iter().zip(first..) {
            let place = Place { topic, offset };
            if let Some((at_ms, _)) = self.scheduled.waiting.remove(&event) {
                self.stats.scheduled += 1;
                self.scheduled.published.insert(event, place);
                if self.wall_ms() < at_ms && !self.has_jumped {
                    let early_ms = at_ms - self.wall_ms();
                    self.fail(format!("event {event} is published {early_ms} ms early"));
                }
            } else if self.scheduled.published.get(&event).is_some_and(|known| *known != place) {
                self.fail(format!("scheduled event {event} is published twice"));
            } else if self.scheduled.cancelled.contains(&event) {
                self.fail(format!("event {event} is published although it was cancelled"));
            }
        }
    }

    /// Describes a stored event that is not published yet.
    pub(crate) fn unpublished(&self) -> Option<String> {
        let (event, (at_ms, _)) = self.scheduled.waiting.first_key_value()?;
        let late_ms = self.wall_ms() as i64 - *at_ms as i64;
        Some(format!("scheduled event {event} is not published, {late_ms} ms after its time"))
    }

    /// The operator cancels the newest event from time to time.
    pub(crate) fn cancel_scheduled(&mut self) {
        let Some((&event, &(_, topic))) = self.scheduled.waiting.last_key_value() else { return };
        self.scheduled.cancelling = Some(event);
        let id = format!("event-{event}");
        self.admin.request(AdminRequest::CancelScheduled { topic, id });
    }

    /// The reply to [`Simulation::cancel_scheduled`]. If the first reply was lost, the event may be
    /// gone already.
    pub(crate) fn scheduled_cancelled(&mut self, reply: &CommandReply) {
        let Some(event) = self.scheduled.cancelling.take() else { return };
        let is_published = self.scheduled.published.contains_key(&event);
        if *reply == CommandReply::Discarded(1) && is_published {
            self.fail(format!("event {event} is cancelled although it was published"));
        }
        if !is_published {
            self.scheduled.waiting.remove(&event);
            self.scheduled.cancelled.insert(event);
        }
    }
}
