//! The life of a request: an event whose publisher, a caller or an ask, waits for the answer of one group.
//!
//! ```text
//!   appended ──▶ unsettled ──────────────── settled ───────────────▶ answered ──ANSWER_KEPT_FOR──▶ forgotten
//!                    └──settled with a ticket──▶ deferred ──answer or deadline──┘
//! ```
//!
//! The first outcome is the answer for good, so a seek or a redrive does not change it. "No reply" is stored like
//! any other answer, so it is never confused with a reply that is forgotten. The answer for an ask goes to
//! [that ask](crate::state::asks) instead.
//!
//! In a cell, a request can also be [forwarded](remote) to the owner of its key.
//!
//! A request is found by its position, and that of a caller by its id until it is forgotten. So neither a slow handler
//! nor a flood of other ids turns a repeat into a second event.

mod answer_batch;
pub(crate) mod answer_index;
pub(crate) mod queries;
pub(crate) mod remote;
#[cfg(test)]
mod requests_test;
pub(crate) mod table;
mod usage;

use std::ops::Range;
use std::sync::Arc;

use tidings_types::answer::Answer;
use tidings_types::effect::{Effect, MissedTicket};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::reply::Reply;
use tidings_types::offset::{Offset, TopicOffset};

use crate::state::asks::pages::Update;
use crate::state::requests::queries::{TicketState, name_hash};
use crate::state::requests::table::{Asker, Request, Stage};
use crate::state::{StateMachine, asks, steps};

/// Tickets that one command expires, so that the first command after a pause does not stall the replica.
const EXPIRED_PER_ENTRY: usize = 1_024;

/// Opens the requests of callers among events that have got the offsets from `first` on.
pub(crate) fn open_requests(
    state: &mut StateMachine,
    records: &Records,
    first: Offset,
    effects: &mut Vec<Effect>,
) {
    for (idx, event) in (0..records.n_events).zip(records.events().flatten()) {
        let Some(address) = event.reply_address().filter(|it| it.ask.is_none()) else {
            continue;
        };
        let group = state.groups().asked_as(address.group).filter(|_| !event.is_from_broker());
        let Some(group) = group else { continue };
        // Only a faulty instance sends a request that was not checked for being a duplicate.
        let fingerprint = state.requests().fingerprint(records, &event);
        let is_forwarded = state.requests().is_forwarded(records.topic, &event);
        let fingerprint = fingerprint.map(|it| if is_forwarded { it.forwarded() } else { it });
        let fingerprint = fingerprint.filter(|it| state.requests.offset_of(it).is_none());
        let Some(fingerprint) = fingerprint else { continue };
        let asker = Asker::Caller { name: address.caller.map(Arc::from), fingerprint };
        let position = TopicOffset::new(records.topic, first.plus(idx.into()));
        open_request(state, group, asker, position, &event, effects);
    }
}

/// Opens the request of an event that has just got this position.
pub(crate) fn open_request(
    state: &mut StateMachine,
    group: GroupId,
    asker: Asker,
    position: TopicOffset,
    event: &Event,
    effects: &mut Vec<Effect>,
) {
    let mut request = state.requests().new_request(group, asker, event);
    if state.requests().is_forwarded(position.topic, event) {
        request.stage =
            state.requests().forwarded_stage(state.requests().request_name(position.topic, event));
        return state.requests.insert(position, request);
    }
    insert_unsettled(state, position, request, effects);
}

/// Adds a request that a handler of this cluster has to answer.
pub(crate) fn insert_unsettled(
    state: &mut StateMachine,
    position: TopicOffset,
    request: Request,
    effects: &mut Vec<Effect>,
) {
    let group = request.group;
    state.requests.insert(position, request);
    // The group may have left the topic after the request was sent.
    if let Some(answer) = state.requests().answer_without_handler(group, position) {
        close_request(state, position, answer, effects);
    }
}

/// Applies what a handler of this group says about a request. `key_hash` is that of the key of the handler.
pub(crate) fn apply_reply(
    state: &mut StateMachine,
    group: GroupId,
    mut reply: Reply,
    key_hash: u64,
    effects: &mut Vec<Effect>,
) {
    if let Reply::ToTicket { ticket, .. } = &mut reply {
        *ticket = state.requests().relocated(*ticket);
    }
    if let Some(page) = state.requests().page_of(group, &reply) {
        return state.asks.pages.defer(page, Update::Reply { group, reply }, state.wall_ms);
    }
    // After a seek, a handler gets its request again. The first outcome stays, also if it is a ticket.
    let own = state.requests.get(reply.position());
    let own = own.filter(|it| it.group == group && it.stage == Stage::Unsettled);
    match reply {
        Reply::Now { position, body } => {
            if own.is_some() {
                close_request(state, position, body.into(), effects);
            }
        }
        Reply::Later { ticket, groups } => {
            let Some(own) = own.filter(|it| it.identity == ticket.identity) else { return };
            let deadline_ms =
                state.requests().limit_deadline(ticket.deadline_ms.unwrap_or_default());
            let services = groups.iter().map(|name| name_hash(name.as_str())).collect();
            let stage = Stage::Deferred { deadline_ms, services };
            let deferred = Request { stage, ..own.clone() };
            remote::return_deadline(state, &deferred, deadline_ms, effects);
            state.requests.insert(ticket.position, deferred);
        }
        Reply::ToTicket { ticket, body } => {
            let why = match state.requests().ticket_state(group, &ticket) {
                TicketState::Open => {
                    return close_request(state, ticket.position, body.into(), effects);
                }
                TicketState::Answered => return,
                TicketState::InCell(cell) => {
                    return remote::forward_ticket_answer(
                        state, cell, group, ticket, body, key_hash, effects,
                    );
                }
                // A restored cell may not have handled the request again yet, so the answer waits for its recovery.
                TicketState::Unknown | TicketState::Unsettled(_)
                    if state.link.recovery.is_some() =>
                {
                    let cell = state.cells().cell_number();
                    return remote::forward_ticket_answer(
                        state, cell, group, ticket, body, key_hash, effects,
                    );
                }
                TicketState::Expired => MissedTicket::Expired,
                TicketState::Unknown => MissedTicket::Unknown,
                TicketState::NotNamed(_) | TicketState::Unsettled(_) => MissedTicket::NotNamed,
            };
            effects.push(Effect::TicketMissed { group, why });
        }
    }
}

/// Answers the first requests whose tickets have reached their deadline at this wall time.
pub(crate) fn expire_tickets(state: &mut StateMachine, wall_ms: u64, effects: &mut Vec<Effect>) {
    let due: Vec<_> = state.requests.deadlines.due(wall_ms).take(EXPIRED_PER_ENTRY).collect();
    for position in due {
        close_request(state, position, Answer::Expired, effects);
    }
}

/// Answers the requests among events that a group has settled, unless their handlers have taken a ticket.
pub(crate) fn answer_settled(
    state: &mut StateMachine,
    group: GroupId,
    topic: TopicId,
    offsets: Range<Offset>,
    answer: &Answer,
    effects: &mut Vec<Effect>,
) {
    state.asks.pages.defer_settled(group, topic, &offsets, answer, state.wall_ms);
    for offset in state.requests.unsettled_in(group, topic, offsets) {
        close_request(state, TopicOffset { topic, offset }, answer.clone(), effects);
    }
}

/// Removes the request of an event that is erased.
pub(crate) fn erase_request(
    state: &mut StateMachine,
    position: TopicOffset,
    effects: &mut Vec<Effect>,
) {
    state.requests.answers.erase_at(position, effects);
    if let Some((page, _)) = state.asks.pages.of_request(position) {
        return state.asks.pages.defer(page, Update::Erased(position), state.wall_ms);
    }
    let Some(request) = state.requests.remove(position) else { return };
    remote::return_answer(state, position.topic, &request, &Answer::Unavailable, effects);
    if let Asker::Ask { ask, idx } = request.asker {
        asks::erase_items(state, ask, &[idx], effects);
    }
}

/// Draws the consequences for steps, requests and asks from the effects of a section, which begin at the index `first`.
/// There are many ways to settle an event or to move a group, and each of them has such an effect.
pub(crate) fn follow_effects(state: &mut StateMachine, first: usize, effects: &mut Vec<Effect>) {
    for idx in first..effects.len() {
        match effects.get(idx) {
            Some(&Effect::Settled { group, topic, range, dead }) => {
                let offsets = range.start..range.start.plus(range.len.into());
                steps::end_steps(state, group, TopicOffset::range(topic, offsets.clone()), effects);
                if !dead {
                    answer_settled(state, group, topic, offsets, &Answer::NoReply, effects);
                }
            }
            Some(Effect::GroupChanged(snapshot) | Effect::SeekApplied(snapshot)) => {
                let group = snapshot.group;
                steps::archive_ended(state, group, effects);
                answer_passed_over(state, group, effects);
            }
            Some(&Effect::Cancelled { group, .. }) => steps::archive_ended(state, group, effects),
            Some(&Effect::GroupRemoved { group }) => forget_group(state, group, effects),
            Some(&Effect::TopicRemoved { topic }) => {
                state.requests.answers.forget_topic(topic, effects);
            }
            _ => {}
        }
    }
}

/// Gives a request its answer, unless it has one.
pub(crate) fn close_request(
    state: &mut StateMachine,
    position: TopicOffset,
    answer: Answer,
    effects: &mut Vec<Effect>,
) {
    let Some(open) = state.requests.remove(position) else { return };
    if matches!(open.stage, Stage::Deferred { .. }) {
        let answer = answer.clone();
        effects.push(Effect::TicketClosed { group: open.group, request: position, answer });
    }
    if matches!(open.stage, Stage::Forwarded { .. }) {
        effects.push(Effect::AnswerArrived { request: position });
    }
    match open.asker {
        Asker::Ask { ask, idx } => state.asks.update(ask, |it| it.answer(idx, &answer, effects)),
        Asker::Caller { .. } => {
            state.requests.keep_answer(position, &open, &answer, state.ts_ms, effects);
        }
        Asker::OtherCells => {}
    }
    remote::return_answer(state, position.topic, &open, &answer, effects);
}

/// Answers the unsettled requests that no handler of a group will get.
fn answer_passed_over(state: &mut StateMachine, group: GroupId, effects: &mut Vec<Effect>) {
    wake_abandoned_pages(state, group);
    let unsettled = state.requests.unsettled_of(group);
    let answers =
        unsettled.filter_map(|it| Some((it, state.requests().answer_without_handler(group, it)?)));
    for (position, answer) in answers.collect::<Vec<_>>() {
        close_request(state, position, answer, effects);
    }
}

/// Wakes the pages with requests that a group will not answer. A seek skips a prefix of the topic, so it is enough to
/// check each bitmap's first request.
fn wake_abandoned_pages(state: &mut StateMachine, group: GroupId) {
    let mut abandoned = Vec::new();
    for (id, page) in state.asks.pages.iter() {
        for &(block, bits) in page.bitmaps.iter().filter(|(block, _)| block.group == group) {
            if block.events(bits).next().is_some_and(|it| state.requests().is_abandoned(block, it))
            {
                abandoned.push(id);
            }
        }
    }
    for id in abandoned {
        state.asks.pages.wake(id, state.wall_ms);
    }
}

/// Removes the asks of a group that is gone, and answers all open requests to it.
fn forget_group(state: &mut StateMachine, group: GroupId, effects: &mut Vec<Effect>) {
    asks::remove_asks_of(state, group, effects);
    state.asks.complete.remove(&group);
    answer_passed_over(state, group, effects);
    if state.requests.n_tickets.of(&group) > 0 || state.cell().is_some() {
        let is_own = |&it: &TopicOffset| state.requests.get(it).is_some_and(|it| it.group == group);
        let own: Vec<_> = state.requests.deadlines.due(u64::MAX).filter(is_own).collect();
        for position in own {
            close_request(state, position, Answer::Unavailable, effects);
        }
    }
    state.requests.answers.forget_group(group, effects);
}
