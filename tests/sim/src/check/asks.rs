//! I47 and I48: the model of asks and tickets, built from the log and from the simulated handlers.
//!
//! The log does not tell which success of an event it has taken. So the asker decides how each request is handled, and
//! all successes of an event give the same answer to a ticket. An ask is committed when its first request is stored,
//! which I23 ties to the ack.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tidings_types::answer::Answer;
use tidings_types::ask::{AnswerItem, EndedAsk};
use tidings_types::erasure::{ErasureScope, KeyDigest};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::offset::LogIndex;
use tidings_types::ticket::Ticket;

use crate::check::group_model::Place;
use crate::payload;
use crate::plan::{ASKED_GROUP, group_name};
use crate::stats::Stats;
use crate::workload::key_text;

/// The number of the newest tickets that handlers answer, whether they are open or not.
const RECENT_TICKETS: usize = 3;

/// How each successful handler treats a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Manner {
    /// It replies with the number of the event.
    Replies,
    IsSilent,
    TakesTicket {
        deadline_ms: u64,
        /// Whether the asking group may answer too.
        names_asker: bool,
    },
}

/// A request as its asker has made it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewRequest {
    pub(crate) event: u64,
    pub(crate) key: u64,
    pub(crate) manner: Manner,
}

/// An ask of a handler, which may never be committed. Its number is the id of its event, and its context.
#[derive(Clone, Debug)]
pub(crate) struct MadeAsk {
    pub(crate) number: u64,
    pub(crate) key: u64,
    pub(crate) deadline_ms: u64,
    pub(crate) topic: TopicId,
    pub(crate) requests: Vec<NewRequest>,
    /// The number of its first requests that are not queued.
    pub(crate) n_direct: usize,
}

/// A ticket that is committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TakenTicket {
    pub(crate) request: u64,
    pub(crate) ticket: Ticket,
    pub(crate) names_asker: bool,
    /// A replica that has applied this entry has the ticket.
    pub(crate) known_at: LogIndex,
}

/// The answer of a handler to a ticket. Its JSON is its index among all such answers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TicketAnswer {
    pub(crate) to: TakenTicket,
    pub(crate) group: GroupId,
    /// The event of the handler.
    pub(crate) place: Place,
    /// Whether it is part of the reaction to a dead letter.
    pub(crate) is_reaction: bool,
}

impl TicketAnswer {
    pub(crate) fn is_allowed(&self) -> bool {
        self.group == ASKED_GROUP || self.to.names_asker
    }
}

#[derive(Debug)]
struct Ask {
    made: MadeAsk,
    made_at: LogIndex,
    has_ended: bool,
    /// The places of the requests whose outcomes have come after its end, in the order of their arrival.
    late: Vec<usize>,
    /// The late outcomes that are in an event.
    n_delivered: usize,
}

#[derive(Debug)]
struct Request {
    new: NewRequest,
    ask: u64,
    idx: usize,
    is_queued: bool,
    is_stored: bool,
    /// The ticket that its handler has taken, which counts once the request is settled.
    ticket: Option<Ticket>,
    is_settled: bool,
    /// The first outcome. A dead letter has no text.
    outcome: Option<Answer>,
    is_erased: bool,
}

/// An event with answers.
#[derive(Debug)]
struct AnswersEvent {
    ask: u64,
    /// The id that the cluster has given that ask.
    id: u64,
    /// Its items in the order of the requests.
    items: Vec<Item>,
    is_dead: bool,
}

/// A request as it was when an event with answers was appended.
#[derive(Debug)]
struct Item {
    request: u64,
    outcome: Option<Answer>,
    is_erased: bool,
}

/// The model. It is given the events of the log once and in their order, and closed tickets by each replica.
#[derive(Debug, Default)]
pub(crate) struct Asks {
    /// The asks of each call that is not committed, by the first request of that call.
    proposed: BTreeMap<u64, Vec<MadeAsk>>,
    asks: BTreeMap<u64, Ask>,
    /// The number of each ask that has ended, by the id that the cluster has given it.
    numbers: BTreeMap<u64, u64>,
    /// The requests of committed asks, by the numbers of their events.
    requests: BTreeMap<u64, Request>,
    stored_at: BTreeMap<Place, u64>,
    events: BTreeMap<Place, AnswersEvent>,
    tickets: Vec<TakenTicket>,
    ticket_answers: Vec<TicketAnswer>,
    /// The answer that each success of an event gives, from its first success on.
    fixed_answers: BTreeMap<(GroupId, Place), Option<usize>>,
    /// The answers that have closed a ticket in this step.
    counted: Vec<TicketAnswer>,
    /// The events that were settled in this step, and whether they became dead letters.
    settled: BTreeSet<(GroupId, Place, bool)>,
    last_erasure: LogIndex,
    /// The requests of asks that were complete when their keys were erased. The simulated operator does not search
    /// complete asks, so these copies stay until the leader sweeps them.
    spared: BTreeSet<u64>,
}

/// An outcome without the text of a dead letter, which the model does not know.
fn without_text(answer: &Answer) -> Answer {
    match answer {
        Answer::DeadLetter(_) => Answer::DeadLetter("".into()),
        other => other.clone(),
    }
}

/// The life of asks.
impl Asks {
    /// Records the asks of a successful call. The first of them begins with a request that is not queued.
    pub(crate) fn propose(&mut self, asks: Vec<MadeAsk>) {
        let first = asks.first().and_then(|ask| ask.requests.first()).expect("it has a request");
        self.proposed.insert(first.event, asks);
    }

    /// Takes a request that this entry has appended to its topic.
    pub(crate) fn request_appended(
        &mut self,
        event: u64,
        place: Place,
        index: LogIndex,
        stats: &mut Stats,
    ) -> Result<(), String> {
        for made in self.proposed.remove(&event).unwrap_or_default() {
            stats.committed_asks += 1;
            for (idx, &new) in made.requests.iter().enumerate() {
                let request = Request {
                    new,
                    ask: made.number,
                    idx,
                    is_queued: idx >= made.n_direct,
                    is_stored: false,
                    ticket: None,
                    is_settled: false,
                    outcome: None,
                    is_erased: false,
                };
                self.requests.insert(new.event, request);
            }
            let number = made.number;
            let late = Vec::new();
            let ask = Ask { made, made_at: index, has_ended: false, late, n_delivered: 0 };
            self.asks.insert(number, ask);
        }
        let Some(request) = self.requests.get_mut(&event) else {
            return Err(format!("I47: request {event} is stored without its ask"));
        };
        if mem::replace(&mut request.is_stored, true) || request.is_erased {
            return Err(format!("I47: {request:?} is stored again, or after its erasure"));
        }
        stats.queued_requests += u64::from(request.is_queued);
        self.stored_at.insert(place, event);
        Ok(())
    }

    /// How this event is handled, if it is a request.
    pub(crate) fn manner(&self, event: u64) -> Option<Manner> {
        self.requests.get(&event).map(|request| request.new.manner)
    }

    /// Takes an event that a group has settled. `known_at` is not before the entry that has settled it.
    pub(crate) fn settle(
        &mut self,
        group: GroupId,
        place: Place,
        is_dead: bool,
        known_at: LogIndex,
        stats: &mut Stats,
    ) -> Result<(), String> {
        self.settled.insert((group, place, is_dead));
        if let Some(event) = self.events.get_mut(&place) {
            event.is_dead = is_dead;
        }
        if let Some(&event) = self.stored_at.get(&place).filter(|_| group == ASKED_GROUP) {
            self.settle_request(event, is_dead, known_at, stats);
        }
        let fixed = self.fixed_answer(group, place).flatten().filter(|_| !is_dead);
        let Some(answer) = fixed.and_then(|idx| self.ticket_answers.get(idx)) else {
            return Ok(());
        };
        if self.request(answer.to.request).outcome.is_none() {
            return Err(format!("I48: {answer:?} is committed, and its ticket stays open"));
        }
        let has_counted = self.counted.iter().any(|it| it.group == group && it.place == place);
        stats.surplus_ticket_answers += u64::from(!has_counted);
        Ok(())
    }

    /// Takes an event that is cancelled in a group. No reply of its handlers counts, and no answer to a ticket.
    pub(crate) fn cancel(&mut self, group: GroupId, place: Place) {
        if let Some(&event) = self.stored_at.get(&place).filter(|_| group == ASKED_GROUP) {
            self.close(event, Answer::Cancelled);
        }
    }

    fn settle_request(&mut self, event: u64, is_dead: bool, known_at: LogIndex, stats: &mut Stats) {
        let request = self.requests.get_mut(&event).expect("a stored request is known");
        request.is_settled = true;
        stats.dead_requests += u64::from(is_dead);
        let outcome = match request.new.manner {
            _ if is_dead => Answer::DeadLetter("".into()),
            Manner::Replies => Answer::Replied(event.to_string().into()),
            Manner::IsSilent => Answer::NoReply,
            Manner::TakesTicket { names_asker, .. } => {
                let ticket = request.ticket.expect("only a handler settles a request");
                self.tickets.push(TakenTicket { request: event, ticket, names_asker, known_at });
                return;
            }
        };
        self.close(event, outcome);
    }

    fn request(&self, event: u64) -> &Request {
        self.requests.get(&event).expect("the requests of a committed ask are known")
    }

    /// Gives a request its outcome, unless it has one.
    fn close(&mut self, event: u64, outcome: Answer) {
        let Some(request) = self.requests.get_mut(&event).filter(|it| it.outcome.is_none()) else {
            return;
        };
        request.outcome = Some(outcome);
        if let Some(ask) = self.asks.get_mut(&request.ask).filter(|ask| ask.has_ended) {
            ask.late.push(request.idx);
        }
    }

    /// Whether each outcome of an ask is in an event.
    fn is_complete(&self, number: u64) -> bool {
        let ask = self.asks.get(&number).expect("the ask is committed");
        ask.has_ended
            && ask.n_delivered == ask.late.len()
            && ask.made.requests.iter().all(|it| self.request(it.event).outcome.is_some())
    }

    /// Whether an erasure may have left a copy of this event in an ask.
    pub(crate) fn is_spared(&self, event: u64) -> bool {
        self.spared.contains(&event)
    }

    /// Takes the erasure in the entry `index` of the data up to the entry `through`. Each replica may report it.
    pub(crate) fn erase(
        &mut self,
        index: LogIndex,
        through: LogIndex,
        scope: &ErasureScope,
        stats: &mut Stats,
    ) {
        if index <= self.last_erasure {
            return;
        }
        self.last_erasure = index;
        let asks = self.asks.values();
        let asks = asks.filter(|ask| ask.made_at <= through && scope.has_topic(ask.made.topic));
        let (spared, erased): (Vec<u64>, Vec<u64>) = asks
            .flat_map(|ask| &ask.made.requests)
            .filter(|it| scope.keys.contains(&KeyDigest::of(key_text(it.key).as_bytes())))
            .map(|it| it.event)
            .partition(|&event| self.is_complete(self.request(event).ask));
        self.spared.extend(spared);
        for event in erased {
            self.close(event, Answer::Unavailable);
            let request = self.requests.get_mut(&event).expect("its ask is committed");
            stats.erased_requests += u64::from(!mem::replace(&mut request.is_erased, true));
        }
    }

    /// Takes an event with answers that has this id. No leader has had a later time than `leader_wall_ms`.
    pub(crate) fn answers_appended(
        &mut self,
        place: Place,
        event_id: &str,
        ended: &EndedAsk,
        leader_wall_ms: u64,
        stats: &mut Stats,
    ) -> Result<(), String> {
        let number = match ended.late {
            Some(_) => self.numbers.get(&ended.ask).copied(),
            None => event_id.parse().ok(),
        };
        let Some(ask) = number.and_then(|number| self.asks.get_mut(&number)) else {
            return Err(format!(
                "I47: {ended:?} is of no ask that is committed, or comes too soon"
            ));
        };
        let number = ask.made.number;
        let n_requests = ask.made.requests.len();
        if ended.key != key_text(ask.made.key) || ended.requests as usize != n_requests {
            return Err(format!("I47: {ended:?} does not describe {ask:?}"));
        }
        if ended.timed_out && leader_wall_ms < ask.made.deadline_ms {
            return Err(format!("I47: {ask:?} times out at {leader_wall_ms}"));
        }
        let mut places: Vec<usize> = (0..n_requests).collect();
        if let Some(late) = &ended.late {
            let numbers = late.start as usize..late.end as usize;
            let is_next = numbers.start == ask.n_delivered && !numbers.is_empty();
            let Some(due) = ask.late.get(numbers).filter(|_| is_next) else {
                return Err(format!("I47: {ended:?} has not the next late answers of {ask:?}"));
            };
            places = due.to_vec();
            places.sort_unstable();
            ask.n_delivered += places.len();
            stats.late_answers += places.len() as u64;
        } else if ask.has_ended || self.numbers.insert(ended.ask, number).is_some() {
            return Err(format!("I47: {ask:?} ends again with {ended:?}"));
        }
        ask.has_ended = true;
        let mut items = Vec::new();
        for new in places.into_iter().filter_map(|idx| ask.made.requests.get(idx)) {
            let Request { outcome, is_erased, .. } =
                self.requests.get(&new.event).expect("its ask is committed");
            items.push(Item {
                request: new.event,
                outcome: outcome.clone(),
                is_erased: *is_erased,
            });
        }
        let is_incomplete = items.iter().any(|item| item.outcome.is_none());
        if is_incomplete && !ended.timed_out {
            return Err(format!("I47: {ended:?} comes before the answers to {items:?}"));
        }
        stats.timed_out_asks += u64::from(is_incomplete);
        let event = AnswersEvent { ask: number, id: ended.ask, items, is_dead: false };
        self.events.insert(place, event);
        Ok(())
    }

    /// Checks what a handler has read for the event at this place.
    pub(crate) fn check_answers(
        &self,
        place: Place,
        context: &[u8],
        mut found: Vec<AnswerItem>,
    ) -> Result<(), String> {
        let event = self.events.get(&place).expect("a delivered event was appended");
        // The model does not know the order of the outcomes in one entry.
        found.sort_by_key(|item| item.idx);
        let is_right = context == event.ask.to_string().as_bytes()
            && found.len() == event.items.len()
            && found.iter().zip(&event.items).all(|(found, item)| self.is_item(found, item));
        if is_right { Ok(()) } else { Err(format!("I47: {event:?} has {context:?}, {found:?}")) }
    }

    /// An erasure after the event shows only in a store that has applied it.
    fn is_item(&self, found: &AnswerItem, item: &Item) -> bool {
        let request = self.request(item.request);
        let is_same = match &found.request {
            None => request.is_erased && found.answer == Some(Answer::Unavailable),
            Some(asked) => {
                let content = payload::decode(&asked.payload);
                !item.is_erased
                    && found.answer.as_ref().map(without_text) == item.outcome
                    && content.is_whole
                    && content.event == item.request
                    && asked.key == key_text(request.new.key).as_bytes()
                    && asked.group == group_name(1).as_str()
            }
        };
        is_same && found.idx as usize == request.idx
    }

    /// Describes an outcome that is not delivered yet.
    pub(crate) fn unfinished(&self) -> Option<String> {
        if let Some(request) = self.requests.values().find(|it| it.outcome.is_none()) {
            return Some(format!("I47: {request:?} has no outcome"));
        }
        let ask = self.asks.values().find(|it| !it.has_ended || it.n_delivered < it.late.len())?;
        Some(format!("I47: an event of {ask:?} is missing"))
    }

    /// The cluster's ids of the asks that must keep their rows in the end, because a dead letter needs them.
    pub(crate) fn kept(&self) -> BTreeSet<u64> {
        self.events.values().filter(|event| event.is_dead).map(|event| event.id).collect()
    }

    pub(crate) fn has_erased_requests(&self) -> bool {
        self.requests.values().any(|request| request.is_erased)
    }
}

/// The life of tickets.
impl Asks {
    /// Records the ticket that a handler of this request has taken.
    pub(crate) fn take_ticket(&mut self, event: u64, ticket: Ticket) -> Result<(), String> {
        let request = self.requests.get_mut(&event).expect("a delivered request is known");
        let first = *request.ticket.get_or_insert(ticket);
        if first == ticket { Ok(()) } else { Err(format!("I48: {request:?} also gets {ticket}")) }
    }

    pub(crate) fn recent_tickets(&self) -> &[TakenTicket] {
        self.tickets.rchunks(RECENT_TICKETS).next().unwrap_or_default()
    }

    /// Records an answer that may be committed, and returns its index.
    pub(crate) fn add_ticket_answer(&mut self, answer: TicketAnswer) -> usize {
        self.ticket_answers.push(answer);
        self.ticket_answers.len() - 1
    }

    pub(crate) fn ticket_answer(&self, idx: usize) -> Option<&TicketAnswer> {
        self.ticket_answers.get(idx)
    }

    /// The index of the answer that each success of an event gives, if any. `None` before its first success.
    pub(crate) fn fixed_answer(&self, group: GroupId, place: Place) -> Option<Option<usize>> {
        self.fixed_answers.get(&(group, place)).copied()
    }

    pub(crate) fn fix_answer(&mut self, group: GroupId, place: Place, idx: Option<usize>) {
        self.fixed_answers.insert((group, place), idx);
    }

    /// Takes the report of a replica that the ticket of the request at this place has its answer.
    pub(crate) fn ticket_closed(
        &mut self,
        place: Place,
        outcome: &Answer,
        leader_wall_ms: u64,
        stats: &mut Stats,
    ) -> Result<(), String> {
        let request = self.stored_at.get(&place).and_then(|event| self.requests.get(event));
        let Some(request) = request.filter(|it| it.is_settled) else {
            return Err(format!("I48: {place:?} has no ticket, and gets {outcome:?}"));
        };
        if request.outcome.as_ref() == Some(outcome) {
            return Ok(());
        }
        let event = request.new.event;
        let is_right = match outcome {
            _ if request.outcome.is_some() => false,
            Answer::Expired => {
                stats.expired_tickets += 1;
                request.ticket.is_some_and(|ticket| ticket.is_expired(leader_wall_ms))
            }
            Answer::Replied(json) => {
                stats.answered_tickets += 1;
                let answer = json.parse::<usize>().ok().and_then(|it| self.ticket_answers.get(it));
                self.counted.extend(answer);
                answer.is_some_and(|it| it.to.request == event && it.is_allowed())
            }
            _ => false,
        };
        if !is_right {
            return Err(format!("I48: {request:?} gets {outcome:?} at {leader_wall_ms}"));
        }
        self.close(event, outcome.clone());
        Ok(())
    }

    /// Checks that each answer which has closed a ticket since the last call was committed with its event.
    pub(crate) fn end_step(&mut self) -> Result<(), String> {
        let settled = mem::take(&mut self.settled);
        for answer in mem::take(&mut self.counted) {
            if !settled.contains(&(answer.group, answer.place, answer.is_reaction)) {
                return Err(format!("I48: {answer:?} counts without the outcome of its event"));
            }
        }
        Ok(())
    }
}
