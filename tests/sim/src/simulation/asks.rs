//! The stateful group asks the second group, and both answer tickets.
//!
//! This module has their handlers, and the input of the [model](Asks).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tidings_checker::history::HandlerOutcome;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_node_core::asks::read_answers;
use tidings_store::Store;
use tidings_types::answer::Answer;
use tidings_types::ask::{AnswersPage, AnswersQuery, EndedAsk};
use tidings_types::erasure::Erasure;
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::FailureClass;
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests};
use tidings_types::layout::headers::{AskPlace, ReplyAddress};
use tidings_types::layout::records::{Event, RecordsBuilder};
use tidings_types::layout::reply::{Reply, ReplyBody, ticket_of};
use tidings_types::offset::{LogIndex, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::store::{KeyRange, Table};
use tidings_types::ticket::Ticket;

use crate::check::asks::{Asks, MadeAsk, Manner, NewRequest, TicketAnswer};
use crate::check::group_model::Place;
use crate::payload;
use crate::plan::{ASKED_GROUP, STATEFUL_GROUP, group_name, topic_id};
use crate::simulation::Simulation;
use crate::simulation::stateful::ROWS_MAX;
use crate::workers::WorkerKey;
use crate::workload::{EventType, key_text};

/// Longest time until an ask or a ticket expires. Less than the time for finishing all work.
const DEADLINE_MS_MAX: u64 = 2_000;
/// The type of all requests.
const REQUEST_TYPE: EventType = EventType::Happened;

/// The model of asks, and the successes to which the leader may object.
#[derive(Debug, Default)]
pub(crate) struct Asking {
    pub(crate) model: Asks,
    doubted: Vec<DoubtedSuccess>,
    /// Those that a leader has turned into failures. Until the next attempt, their members can still report them to the
    /// next leader, which may have no rejection.
    objected: Vec<DoubtedSuccess>,
}

/// A success at a first attempt that the leader may turn into a failure, by its state when the report arrives.
#[derive(Debug)]
struct DoubtedSuccess {
    at: usize,
    worker: WorkerKey,
    delivery: Delivery,
    /// The length of the history just before the line with this success.
    n_lines: usize,
}

impl DoubtedSuccess {
    fn is_of(&self, group: GroupId, place: Place) -> bool {
        self.worker.group == group && place_of(&self.delivery) == place
    }
}

fn place_of(delivery: &Delivery) -> Place {
    Place::of(delivery.topic, delivery.offset)
}

fn reply_section(reply: &Reply, delivery: &Delivery) -> Bytes {
    reply.section(delivery.event.key()).expect("a simulated reply is small")
}

fn request_payload(request: &NewRequest) -> Vec<u8> {
    payload::encode(request.event, request.key, 0)
}

/// The section of the ask with this number in its call.
fn ask_section(ask: &MadeAsk, number: u16) -> Bytes {
    let queued = ask.requests.iter().skip(ask.n_direct).map(|request| QueuedRequest {
        key: key_text(request.key).into(),
        headers: Bytes::new(),
        payload: request_payload(request).into(),
    });
    let run = QueuedRequests {
        topic: ask.topic,
        group: group_name(1),
        kind: REQUEST_TYPE.name().to_owned(),
        requests: queued.collect(),
    };
    let queued = if run.requests.is_empty() { Vec::new() } else { vec![run] };
    let id = ask.number.to_string();
    let key = key_text(ask.key);
    let new = NewAsk {
        number,
        n_requests: ask.requests.len() as u32,
        deadline_ms: ask.deadline_ms,
        origin: None,
        priority: Priority::Normal,
        context: id.as_bytes(),
        id: &id,
        kind: EventType::Answers.name(),
        key: key.as_bytes(),
        headers: &[],
        queued: &queued,
    };
    new.section()
}

/// The section with the requests of a call that are not queued.
fn requests_section(asks: &[MadeAsk], topic: TopicId, asked_ms: u64) -> Bytes {
    let group = group_name(1);
    let mut records = RecordsBuilder::with_capacity(0);
    for (number, ask) in (1..).zip(asks) {
        for (idx, request) in (0..).zip(ask.requests.iter().take(ask.n_direct)) {
            let place = Some(AskPlace { number, idx, priority: Priority::Normal });
            let address =
                ReplyAddress { group: group.as_str(), caller: None, asked_ms, ask: place };
            records.push(&NewEvent {
                id: &format!("event-{}", request.event),
                kind: REQUEST_TYPE.name(),
                key: key_text(request.key).as_bytes(),
                time_ms: 0,
                headers: &address.before(&[]),
                payload: &request_payload(request),
            });
        }
    }
    records.finish_compressed(topic)
}

/// All answers of an event as one page. `None` if the store does not have them, or cannot be read.
fn all_answers(store: &Store, ended: &EndedAsk) -> Option<AnswersPage> {
    let read = |from| {
        let query = AnswersQuery { ask: ended.ask, late: ended.late.clone(), from };
        read_answers(store, STATEFUL_GROUP, &query).ok().flatten()
    };
    let mut all = read(0)?;
    while let Some(from) = all.next {
        let page = read(from)?;
        all.items.extend(page.items);
        all.next = page.next;
    }
    Some(all)
}

/// The handlers.
impl Simulation {
    /// Lets the handler of an event with answers read them, and checks them. `None` if the read has failed.
    pub(crate) fn use_answers(&mut self, at: usize, delivery: &Delivery) -> Option<()> {
        // The leader may be sweeping the answers of a cancelled event.
        if self.cancellations.contains(STATEFUL_GROUP, place_of(delivery)) {
            return None;
        }
        let ended: EndedAsk =
            serde_json::from_slice(delivery.event.payload()).expect("a leader wrote it");
        let AnswersPage { context, items, .. } =
            self.read_store(at, |store| all_answers(store, &ended))?;
        self.stats.checked_answers += items.len() as u64;
        let result = self.asking.model.check_answers(place_of(delivery), &context, items);
        self.require(result);
        Some(())
    }

    /// Adds asks, replies and answers to tickets to the success of a handler that has emitted these sections.
    /// `is_last` says that its batch has no further event.
    pub(crate) fn ask_and_answer(
        &mut self,
        at: usize,
        worker: WorkerKey,
        delivery: &Delivery,
        mut sections: Vec<Bytes>,
        is_last: bool,
    ) -> DeliveryResult {
        let group = worker.group;
        // The history can take a success back only if no later event of its batch has relied on it. After a first
        // attempt, the leader's back-off is short.
        let may_be_doubted = is_last && delivery.attempt == 1 && !self.is_steady();
        let mut is_doubted = false;
        let may_ask = group == STATEFUL_GROUP
            && self.admin.groups().contains(&ASKED_GROUP)
            && sections.is_empty()
            && !self.is_calm
            && (may_be_doubted || !self.plan.may_lack_capacity());
        if may_ask && self.rng.percent(12) {
            match self.ask(at, delivery) {
                DeliveryResult::DoneEmitting(asked) => sections = asked,
                refused => return refused,
            }
            is_doubted = self.plan.may_lack_capacity();
        }
        if group == ASKED_GROUP {
            sections.extend(self.reply(delivery));
        }
        if let Some(idx) = self.fixed_answer(group, delivery) {
            sections.push(self.answer_section(idx, delivery));
        }
        if may_be_doubted
            && self.rng.percent(10)
            && let Some(answer) = self.random_answer(group, delivery).filter(|it| !it.is_allowed())
        {
            let idx = self.asking.model.add_ticket_answer(answer);
            sections.push(self.answer_section(idx, delivery));
            self.stats.forbidden_ticket_answers += 1;
            is_doubted = true;
        }
        if is_doubted {
            // The earlier successes of its run have given their change to this outcome.
            self.invalidate(Some(payload::decode(delivery.event.payload()).key));
            let n_lines = self.record.n_lines();
            let delivery = delivery.clone();
            self.asking.doubted.push(DoubtedSuccess { at, worker, delivery, n_lines });
        }
        if sections.is_empty() {
            DeliveryResult::Done
        } else {
            DeliveryResult::DoneEmitting(sections)
        }
    }

    /// Makes one or two asks. Only the second one can be empty, or have nothing but queued requests.
    fn ask(&mut self, at: usize, delivery: &Delivery) -> DeliveryResult {
        let key = payload::decode(delivery.event.payload()).key;
        let topic = TopicId::new(topic_id(self.plan.n_topics - 1));
        let mut asks = vec![self.random_ask(key, topic, 1)];
        if self.rng.percent(15) {
            asks.push(self.random_ask(key, topic, 0));
        }
        let requests = requests_section(&asks, topic, self.now(at).wall_ms);
        let emitted = match self.emit(at, delivery, requests) {
            DeliveryResult::DoneEmitting(emitted) => emitted,
            refused => return refused,
        };
        let sections = (1..).zip(&asks).map(|(number, ask)| ask_section(ask, number));
        let sections = sections.chain(emitted).collect();
        self.asking.model.propose(asks);
        DeliveryResult::DoneEmitting(sections)
    }

    fn random_ask(&mut self, key: u64, topic: TopicId, n_direct_min: u64) -> MadeAsk {
        let n_requests_max = if self.rng.percent(10) { 10 } else { 3 };
        let n_requests = self.rng.between(n_direct_min, n_requests_max);
        let has_queue = self.rng.percent(30);
        let n_direct =
            if has_queue { self.rng.between(n_direct_min, n_requests) } else { n_requests };
        MadeAsk {
            number: self.calls.event(),
            key,
            deadline_ms: self.random_deadline(),
            topic,
            requests: (0..n_requests).map(|_| self.random_request(topic)).collect(),
            n_direct: n_direct as usize,
        }
    }

    fn random_request(&mut self, topic: TopicId) -> NewRequest {
        let event = self.calls.event();
        let key = self.rng.below(self.plan.n_keys);
        self.record_unanswered(event, key, topic.get());
        let manner = match self.rng.below(10) {
            0..5 => Manner::Replies,
            5 => Manner::IsSilent,
            _ => {
                let deadline_ms = self.random_deadline();
                Manner::TakesTicket { deadline_ms, names_asker: self.rng.percent(50) }
            }
        };
        NewRequest { event, key, manner }
    }

    /// A third of the deadlines is so near that it races with the answers.
    fn random_deadline(&mut self) -> u64 {
        let within_ms_max = if self.rng.percent(33) { 50 } else { DEADLINE_MS_MAX };
        self.wall_ms() + self.rng.below(within_ms_max)
    }

    /// The section with what the asked group says about an event, if that is a request.
    fn reply(&mut self, delivery: &Delivery) -> Option<Bytes> {
        let event = payload::decode(delivery.event.payload()).event;
        let position = TopicOffset::new(delivery.topic, delivery.offset);
        let reply = match self.asking.model.manner(event)? {
            Manner::Replies => {
                Reply::Now { position, body: ReplyBody::Json(event.to_string().into()) }
            }
            Manner::IsSilent => return None,
            Manner::TakesTicket { deadline_ms, names_asker } => {
                let (ticket, _) = ticket_of(&delivery.event, position, group_name(1).as_str(), 0)
                    .expect("a request names the asked group");
                let ticket = Ticket { deadline_ms: Some(deadline_ms), ..ticket };
                let result = self.asking.model.take_ticket(event, ticket);
                self.require(result);
                let groups = if names_asker { vec![group_name(0)] } else { Vec::new() };
                Reply::Later { ticket, groups }
            }
        };
        Some(reply_section(&reply, delivery))
    }

    /// The answer to a ticket that each success of this event gives. The leader has no reason to object to it.
    fn fixed_answer(&mut self, group: GroupId, delivery: &Delivery) -> Option<usize> {
        let place = place_of(delivery);
        if let Some(fixed) = self.asking.model.fixed_answer(group, place) {
            return fixed;
        }
        // Events of the other types can also be settled without a handler.
        let is_always_handled = matches!(
            EventType::of(delivery.event.kind()),
            EventType::Happened | EventType::Charged | EventType::Answers
        );
        let answers = is_always_handled && self.rng.percent(12);
        let answer = if answers { self.random_answer(group, delivery) } else { None };
        let answer = answer.filter(|it| it.is_allowed() && self.do_leaders_know(it.to.known_at));
        let idx = answer.map(|answer| self.asking.model.add_ticket_answer(answer));
        self.asking.model.fix_answer(group, place, idx);
        idx
    }

    fn do_leaders_know(&self, index: LogIndex) -> bool {
        let leaders = self.nodes.iter().filter(|node| node.leads());
        leaders.filter_map(|node| node.replica()).all(|it| it.state().applied() >= index)
    }

    /// The section with which a reaction to a dead letter sometimes answers a ticket, whether it may or not.
    pub(crate) fn answer_in_reaction(
        &mut self,
        group: GroupId,
        delivery: &Delivery,
    ) -> Option<Bytes> {
        if !self.plan.asks || self.rng.percent(50) {
            return None;
        }
        let answer = TicketAnswer { is_reaction: true, ..self.random_answer(group, delivery)? };
        self.stats.forbidden_ticket_answers += u64::from(!answer.is_allowed());
        let idx = self.asking.model.add_ticket_answer(answer);
        Some(self.answer_section(idx, delivery))
    }

    fn random_answer(&mut self, group: GroupId, delivery: &Delivery) -> Option<TicketAnswer> {
        let to = self.rng.pick(self.asking.model.recent_tickets())?;
        Some(TicketAnswer { to, group, place: place_of(delivery), is_reaction: false })
    }

    fn answer_section(&self, idx: usize, delivery: &Delivery) -> Bytes {
        let answer = self.asking.model.ticket_answer(idx).expect("the model has given the index");
        let reply = Reply::ToTicket {
            ticket: answer.to.ticket,
            body: ReplyBody::Json(idx.to_string().into()),
        };
        reply_section(&reply, delivery)
    }

    /// Records that the first attempt of an event has counted as a failure. If that attempt was a doubted success, the
    /// history and the model of its group get a failure in its place.
    pub(crate) fn first_attempt_failed(&mut self, group: GroupId, place: Place) {
        let failed: Vec<_> =
            self.asking.doubted.extract_if(.., |it| it.is_of(group, place)).collect();
        for success in failed {
            self.stats.rejections += 1;
            self.record.correct_outcome(success.n_lines, HandlerOutcome::Again);
            let after = Duration::ZERO;
            let class = FailureClass::Error;
            let failure = DeliveryResult::Retry { after, class, message: String::new() };
            self.attempt_ended(success.at, success.worker, &success.delivery, &failure);
            self.disturb();
            self.asking.objected.push(success);
        }
    }

    /// Records that an event is attempted again, so that its earlier success no longer counts.
    pub(crate) fn forget_objected(&mut self, group: GroupId, place: Place) {
        self.asking.objected.retain(|it| !it.is_of(group, place));
    }
}

/// The input of the model.
impl Simulation {
    /// Records that the first replica has appended an event in this entry.
    pub(crate) fn follow_ask_event(&mut self, place: Place, event: &Event, index: LogIndex) {
        let payload::Content { event: number, key, .. } = payload::decode(event.payload());
        let result = if event.reply_address().is_some() {
            self.asking.model.request_appended(number, place, index, &mut self.stats)
        } else if EventType::of(event.kind()) == EventType::Answers {
            self.record_unanswered(number, key, place.topic);
            let ended: EndedAsk =
                serde_json::from_slice(event.payload()).expect("a leader wrote it");
            let wall_ms = self.stateful.leader_wall_ms;
            self.asking.model.answers_appended(place, event.id(), &ended, wall_ms, &mut self.stats)
        } else {
            Ok(())
        };
        self.require(result);
    }

    /// Records that the first replica has settled an event.
    pub(crate) fn follow_settled(
        &mut self,
        at: usize,
        group: GroupId,
        place: Place,
        is_dead: bool,
    ) {
        let applied = self.node(at).replica().map(|replica| replica.state().applied());
        let Some(applied) = applied.filter(|_| self.plan.asks) else { return };
        self.asking.doubted.retain(|it| !it.is_of(group, place));
        if self.cancellations.contains(group, place) {
            return self.asking.model.cancel(group, place);
        }
        for resumed in self.asking.objected.extract_if(.., |it| it.is_of(group, place) && !is_dead)
        {
            self.record.correct_outcome(resumed.n_lines, HandlerOutcome::Done);
        }
        let result = self.asking.model.settle(group, place, is_dead, applied, &mut self.stats);
        self.require(result);
    }

    /// Records that a replica has given a ticket its answer.
    pub(crate) fn ticket_closed(&mut self, at: usize, request: TopicOffset, answer: &Answer) {
        let place = Place::of(request.topic, request.offset);
        let id = self.id(at);
        let store = self.node_mut(at).store_mut();
        if store.is_some_and(|store| !store.closed_tickets.insert(place)) {
            return self.fail(format!("I48: {id} answers {place:?} again, with {answer:?}"));
        }
        let wall_ms = self.stateful.leader_wall_ms;
        let result = self.asking.model.ticket_closed(place, answer, wall_ms, &mut self.stats);
        self.require(result);
    }

    /// Records that a replica has applied an erasure.
    pub(crate) fn erase_requests(&mut self, Erasure { index, through, scope, .. }: &Erasure) {
        self.asking.model.erase(*index, *through, scope, &mut self.stats);
    }

    /// Describes the asks that the leader has yet to sweep, once all events are settled.
    pub(crate) fn unswept(&self, leader: usize) -> Option<String> {
        let n_kept = self.node(leader).replica()?.state().asks().n_kept(STATEFUL_GROUP);
        let needed = self.asking.model.kept();
        (n_kept > needed.len() as u64)
            .then(|| format!("I47: the leader keeps {n_kept} asks, but needs only {needed:?}"))
    }

    /// Checks at the end of the run that a replica has nothing left but the asks that dead letters need.
    pub(crate) fn check_asks_are_gone(&self, at: usize) -> Result<(), String> {
        let Some(replica) = self.node(at).replica() else { return Ok(()) };
        let state = replica.state();
        let id = self.id(at);
        let open = [STATEFUL_GROUP, ASKED_GROUP].map(|group| state.asks().request_totals(group));
        if open.iter().any(|it| it.n_open_asks > 0 || it.n_open_tickets > 0) {
            return Err(format!("I47: {id} still has {open:?}"));
        }
        let table = Table::Asks(STATEFUL_GROUP);
        let read = replica.store().scan(table, &KeyRange::ALL, ROWS_MAX, usize::MAX);
        let rows = read.map_err(|error| error.to_string())?.value.rows;
        let ids = rows.iter().filter_map(|(key, _)| key.first_chunk().copied());
        // The index of complete asks is under the id 0.
        let stored: BTreeSet<_> = ids.map(u64::from_be_bytes).filter(|&ask| ask > 0).collect();
        let n_records = state.asks().n_kept(STATEFUL_GROUP);
        let kept = self.asking.model.kept();
        if stored != kept || n_records != kept.len() as u64 {
            return Err(format!(
                "I47: {id} has {n_records} asks and the rows of {stored:?}, but needs {kept:?}"
            ));
        }
        let n_bytes: u64 = rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        let n_counted = state.asks().n_bytes(STATEFUL_GROUP);
        // The erasure of an asked key does not lower the size with which its ask counts.
        let may_count_more = !kept.is_empty() && self.asking.model.has_erased_requests();
        if n_counted < n_bytes || (n_counted > n_bytes && !may_count_more) {
            return Err(format!("I47: {id} counts {n_counted} bytes of asks, and has {n_bytes}"));
        }
        Ok(())
    }
}
