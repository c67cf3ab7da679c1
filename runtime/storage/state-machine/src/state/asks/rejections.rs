//! The leader's check of a success that asks, answers a ticket or emits a dead letter, before it goes to the log.
//!
//! The log would take such a success, and the requests or the answer would have no effect. The leader turns it into a
//! failed attempt instead, so that nothing is lost and operators see the reason.

use std::collections::BTreeSet;
use std::slice;

use bytes::Bytes;
use thiserror::Error;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::dead_letter;
use tidings_types::layout::emitted_asks::{EmittedAsk, asks_in};
use tidings_types::layout::records::{FLAG_ASK, FLAG_DEAD_LETTER, FLAG_REPLY, Records, has_flag};
use tidings_types::layout::reply::answered_ticket;
use tidings_types::limits::SPILLED_REPLIES_BYTES_MAX;
use tidings_types::offset::TopicOffset;

use crate::state::asks::queries::AskQueries;
use crate::state::dead_letters::{has_disk_space, parse_emitted};
use crate::state::requests::queries::TicketState;

/// Why a success must not be committed now.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    #[error("an ask is malformed, or one of its requests exceeds an event limit")]
    Malformed,
    #[error("only the handlers of a stateful service can ask")]
    NotStateful,
    #[error("the asked service {group} does not exist; start it")]
    NoSuchGroup { group: String },
    #[error("the asked service {group} does not read the topic {topic}")]
    NotSubscribed { group: String, topic: String },
    #[error(
        "the ticket of the service {asked} does not name the service {group}, which has answered it"
    )]
    NotNamed { group: String, asked: String },
    #[error("the service {asked} has not committed the answered ticket yet")]
    Unsettled { asked: String },
    #[error(
        "the open asks of the service have used up its quota of {} KiB of memory; capacity returns when they are answered",
        .quota_bytes >> 10
    )]
    TooManyAsks { quota_bytes: usize },
    #[error("replies arrive faster than their asks can be loaded from disk")]
    TooManyReplies,
    #[error(
        "the service's state quota is too full for an ask; `tidings status` says how to free space"
    )]
    StateFull,
    #[error("an emitted dead letter is malformed, or is not for the service's timer topic")]
    BadDeadLetter,
    #[error("the service's dead letter quota is used up; redrive or discard some dead letters")]
    DeadLettersFull,
}

impl Rejection {
    /// How the attempt is recorded. Only [`FailureClass::Error`] counts against the retry policy.
    pub const fn failure_class(&self) -> FailureClass {
        match self {
            Self::StateFull => FailureClass::StateFull,
            Self::Unsettled { .. } | Self::TooManyAsks { .. } | Self::TooManyReplies => {
                FailureClass::Unavailable
            }
            // Only this key waits, so the circuit breaker stays closed.
            Self::DeadLettersFull => FailureClass::RetryIn,
            Self::Malformed
            | Self::BadDeadLetter
            | Self::NotStateful
            | Self::NoSuchGroup { .. }
            | Self::NotSubscribed { .. }
            | Self::NotNamed { .. } => FailureClass::Error,
        }
    }
}

impl AskQueries<'_> {
    /// The wall time at which the last ask without a receiver times out, among a handler's emitted sections.
    pub fn receiver_deadline_ms(self, sections: &[Bytes]) -> Option<u64> {
        let sections: Vec<_> = sections.iter().cloned().flat_map(Records::parse).collect();
        let mut asks = asks_in(&sections)?;
        asks.retain(|ask| self.check_receivers(slice::from_ref(ask)).is_err());
        asks.iter().map(|emitted| emitted.ask.deadline_ms).max()
    }

    /// Checks the sections that a handler of a group has emitted for an event. `capacity_bytes` gives the
    /// [capacity of its state](crate::DiskQueries::state_capacity_bytes). Sections with only events are not read.
    ///
    /// # Errors
    /// The first reason why the success must wait.
    pub fn check_success(
        self,
        group: GroupId,
        event: TopicOffset,
        sections: &[Bytes],
        capacity_bytes: impl FnOnce() -> u64,
    ) -> Result<(), Rejection> {
        if !sections
            .iter()
            .any(|section| has_flag(section, FLAG_ASK | FLAG_REPLY | FLAG_DEAD_LETTER))
        {
            return Ok(());
        }
        // A member repeats its successes until they are confirmed, so this one may be committed already.
        let found = self.state.groups.get(&group);
        let found =
            found.filter(|it| it.check_open(event.topic, event.offset, &self.state.topics).is_ok());
        let Some(found) = found else { return Ok(()) };
        let sections: Vec<_> = sections.iter().cloned().flat_map(Records::parse).collect();
        let mut dead_bytes = 0;
        for records in sections.iter().filter(|records| records.is_dead_letter()) {
            let dead_letter =
                parse_emitted(self.state, found, records).ok_or(Rejection::BadDeadLetter)?;
            dead_bytes += dead_letter::quota_bytes(&dead_letter.records(), None);
            if !found.dead_letters.has_capacity(dead_bytes) || !has_disk_space(self.state, group) {
                return Err(Rejection::DeadLettersFull);
            }
        }
        for ticket in sections.iter().filter_map(answered_ticket) {
            let ticket = self.state.requests().relocated(ticket);
            match self.state.requests().ticket_state(group, &ticket) {
                TicketState::NotNamed(asked) => {
                    let group = found.name.to_string();
                    return Err(Rejection::NotNamed { group, asked: self.group_text(asked) });
                }
                TicketState::Unsettled(asked) => {
                    return Err(Rejection::Unsettled { asked: self.group_text(asked) });
                }
                TicketState::Unknown => {
                    if let Some(asked) = self.state.asks.pages.unsettled_by(ticket.position)
                        && asked != group
                        && self
                            .state
                            .requests()
                            .answer_without_handler(asked, ticket.position)
                            .is_none()
                    {
                        return Err(Rejection::Unsettled { asked: self.group_text(asked) });
                    }
                }
                _ => {}
            }
        }
        let pages = &self.state.asks.pages;
        if pages.update_bytes.sum() > SPILLED_REPLIES_BYTES_MAX {
            let tickets = sections.iter().filter_map(answered_ticket).map(|ticket| ticket.position);
            if tickets.chain([event]).any(|request| pages.of_request(request).is_some()) {
                return Err(Rejection::TooManyReplies);
            }
        }
        if !sections.iter().any(Records::is_ask) {
            return Ok(());
        }
        found.state.ok_or(Rejection::NotStateful)?;
        let asks = asks_in(&sections).ok_or(Rejection::Malformed)?;
        let is_asked = self.state.requests().is_asked(group, event);
        if !self.state.asks.has_capacity(group, is_asked) {
            let quota_bytes = self.state.asks.quota_bytes(group, is_asked);
            return Err(Rejection::TooManyAsks { quota_bytes });
        }
        if capacity_bytes() == 0 {
            return Err(Rejection::StateFull);
        }
        // This comes last, because the leader overrules it at the ask's timeout.
        self.check_receivers(&asks)
    }

    /// Checks that each request of these asks will reach a handler.
    fn check_receivers(self, asks: &[EmittedAsk]) -> Result<(), Rejection> {
        let mut receivers = BTreeSet::<(&str, TopicId)>::new();
        for EmittedAsk { ask, direct } in asks {
            let direct =
                direct.iter().filter_map(|it| Some((it.event.reply_address()?.group, it.topic)));
            receivers
                .extend(direct.chain(ask.queued.iter().map(|it| (it.group.as_str(), it.topic))));
        }
        for (name, topic) in receivers {
            let topic_text = || {
                let found = self.state.topics.get(topic);
                found.map_or_else(|| topic.to_string(), |it| it.name.shown().to_owned())
            };

            let Some(group) =
                self.state.groups().asked_as(name).and_then(|id| self.state.groups.get(&id))
            else {
                return Err(Rejection::NoSuchGroup { group: name.to_owned() });
            };
            if !group.subscriptions.contains_key(&topic) {
                return Err(Rejection::NotSubscribed {
                    group: name.to_owned(),
                    topic: topic_text(),
                });
            }
        }
        Ok(())
    }

    fn group_text(self, group: GroupId) -> String {
        self.state.groups.get(&group).map_or_else(|| group.to_string(), |it| it.name.to_string())
    }
}
