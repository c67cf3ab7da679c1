//! The life of a request: an event whose publisher, a caller or an ask, waits for the answer of one group.
//!
//! ```text
//!   appended ──▶ unsettled ──────────────── settled ───────────────▶ answered ──ANSWER_KEPT_FOR──▶ forgotten
//!                    └──settled with a ticket──▶ deferred ──answer or deadline──┘
//! ```
//!
//! The first outcome is the answer for good, so a seek or a redrive does not change it. "No reply" is stored like
//! any other answer, so it is never confused with a reply that is forgotten. The answer for an ask goes to
//! [that ask](crate::asks) instead.
//!
//! In a cell, a request can also be [forwarded](remote) to the owner of its key.
//!
//! A request is found by its position, and that of a caller by its id until it is forgotten. So neither a slow handler
//! nor a flood of other ids turns a repeat into a second event.

pub(crate) mod remote;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tidings_types::answer::{Answer, IdHash};
use tidings_types::effect::{Effect, MissedTicket};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::reply::Reply;
use tidings_types::limits::{ANSWER_KEPT_FOR, DUPLICATE_WINDOW, REQUEST_OPEN_MAX};
use tidings_types::name::{GroupName, TopicName, service_of};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::millis;
use tidings_types::ticket::{Ticket, request_identity};
use xxhash_rust::xxh3::xxh3_64;

use crate::id_table::Fingerprint;
use crate::request_table::{Asker, CallerLoad, Request, Stage};
use crate::state::StateMachine;

/// Old answers that one entry forgets, and tickets that one command expires, so that the first entry after a pause does
/// not stop the replica.
const EXPIRED_PER_ENTRY: usize = 1_024;

/// What the answer of a group to a ticket would do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TicketState {
    /// It would answer the request.
    Open,
    /// It would go to the cell with this number, which has given out the ticket.
    InCell(u16),
    /// The request has another answer.
    Answered,
    Expired,
    Unknown,
    /// The ticket, which this asked group has taken, does not name the group.
    NotNamed(GroupId),
    /// This asked group has not committed the ticket yet.
    Unsettled(GroupId),
}

impl StateMachine {
    /// The ids of a group and a topic, if that group reads that topic.
    pub fn find_subscription(
        &self,
        group: &GroupName,
        topic: &TopicName,
    ) -> Option<(GroupId, TopicId)> {
        let group = *self.group_ids.get(group)?;
        let topic = self.topics.id(topic)?;
        self.groups.get(&group)?.subscriptions.contains_key(&topic).then_some((group, topic))
    }

    /// The answer of a group to the credential `caller`. `None` while the request is open, or is not appended yet.
    pub fn answer(
        &self,
        group: GroupId,
        position: TopicOffset,
        id: IdHash,
        caller: Option<&str>,
    ) -> Option<Answer> {
        if self.topics.get(position.topic).is_some_and(|it| position.offset >= it.end) {
            return None;
        }
        let is_own = |it: &&Request| match &it.asker {
            Asker::Caller { name, fingerprint } => {
                it.group == group && name.as_deref() == caller && fingerprint.id_hash == id.get()
            }
            Asker::Ask { .. } | Asker::OtherCells => false,
        };
        let request = self.requests.get(position).filter(is_own);
        request.map_or(Some(Answer::Unavailable), |request| request.answer().cloned())
    }

    /// The wall time at which the request at this position expires; `None` unless it waits for a reply to its ticket.
    pub fn ticket_deadline_ms(&self, position: TopicOffset) -> Option<u64> {
        match self.requests.get(position)?.stage {
            Stage::Deferred { deadline_ms, .. } => Some(deadline_ms),
            Stage::Forwarded { ticket_deadline_ms, .. } => ticket_deadline_ms,
            Stage::Unsettled | Stage::Answered { .. } => None,
        }
    }

    /// The open requests of each caller to each group, with the share of that caller.
    pub fn caller_loads(&self) -> Vec<CallerLoad> {
        self.requests.loads(|group| Some(self.groups.get(&group)?.name.clone()))
    }

    /// How long answers are kept at this cluster time, for the groups in which that is less than the
    /// [`DUPLICATE_WINDOW`].
    pub fn shortened_reply_windows(&self, now_ms: u64) -> Vec<(GroupName, Duration)> {
        let shortened = self.requests.evicted_ms.iter().filter_map(|(group, &since_ms)| {
            let window = Duration::from_millis(now_ms.saturating_sub(since_ms));
            let group = self.groups.get(group).filter(|_| window < DUPLICATE_WINDOW)?;
            Some((group.name.clone(), window))
        });
        shortened.collect()
    }

    /// How far back a repeated event of a topic is certainly recognized, at this cluster time. `asked` is the group
    /// of a request.
    pub fn duplicate_window(
        &self,
        topic: TopicId,
        asked: Option<&GroupName>,
        now_ms: u64,
    ) -> Duration {
        let of_topic = self.recent_ids.shortened_windows(now_ms).find(|(id, _)| *id == topic);
        let of_topic = of_topic.map_or(DUPLICATE_WINDOW, |(_, window)| window);
        let Some(asked) = asked else { return of_topic };
        let of_group =
            self.shortened_reply_windows(now_ms).into_iter().find(|(name, _)| name == asked);
        of_group.map_or(DUPLICATE_WINDOW, |(_, window)| window).max(of_topic)
    }

    /// Opens the requests of callers among events that have got the offsets from `first` on.
    pub(crate) fn open_requests(&mut self, records: &Records, first: Offset) {
        for (idx, event) in (0..records.n_events).zip(records.events().flatten()) {
            let Some(address) = event.reply_address().filter(|it| it.ask.is_none()) else {
                continue;
            };
            let group = self.group_ids.get(address.group).filter(|_| !event.is_from_broker());
            let Some(&group) = group else { continue };
            // Only a faulty instance sends a request that was not checked for being a duplicate.
            let fingerprint = Fingerprint::of(records, None, &event);
            let is_forwarded = self.is_forwarded(records.topic, &event);
            let fingerprint = fingerprint.map(|it| if is_forwarded { it.forwarded() } else { it });
            let fingerprint = fingerprint.filter(|it| self.requests.offset_of(it).is_none());
            let Some(fingerprint) = fingerprint else { continue };
            let asker = Asker::Caller { name: address.caller.map(Arc::from), fingerprint };
            let position = TopicOffset::new(records.topic, first.plus(idx.into()));
            // The answer to a caller has no effects.
            self.open_request(group, asker, position, &event, &mut Vec::new());
        }
    }

    /// Opens the request of an event that has just got this position.
    pub(crate) fn open_request(
        &mut self,
        group: GroupId,
        asker: Asker,
        position: TopicOffset,
        event: &Event,
        effects: &mut Vec<Effect>,
    ) {
        let mut request = self.new_request(group, asker, event);
        if self.is_forwarded(position.topic, event) {
            request.stage = self.forwarded_stage(self.request_name(position.topic, event));
            return self.requests.insert(position, request);
        }
        self.insert_unsettled(position, request, effects);
    }

    /// The unsettled request of an event in the current entry.
    pub(crate) fn new_request(&self, group: GroupId, asker: Asker, event: &Event) -> Request {
        let asked_ms = event.reply_address().map_or(0, |address| address.asked_ms);
        Request {
            group,
            asker,
            identity: request_identity(event.id(), asked_ms),
            key_hash: if event.key().is_empty() { 0 } else { event.key_hash },
            appended_at: self.applied,
            stage: Stage::Unsettled,
            return_to: Vec::new(),
        }
    }

    /// Adds a request that a handler of this cluster has to answer.
    pub(crate) fn insert_unsettled(
        &mut self,
        position: TopicOffset,
        request: Request,
        effects: &mut Vec<Effect>,
    ) {
        let group = request.group;
        self.requests.insert(position, request);
        // The group may have left the topic after the request was sent.
        if let Some(answer) = self.answer_without_handler(group, position) {
            self.close_request(position, answer, effects);
        }
    }

    /// Applies what a handler of this group says about a request. `key_hash` is that of the key of the handler.
    pub(crate) fn apply_reply(
        &mut self,
        group: GroupId,
        reply: Reply,
        key_hash: u64,
        effects: &mut Vec<Effect>,
    ) {
        // After a seek, a handler gets its request again. The first outcome stays, also if it is a ticket.
        let own = self.requests.get(reply.position());
        let own = own.filter(|it| it.group == group && it.stage == Stage::Unsettled);
        match reply {
            Reply::Now { position, json } => {
                if own.is_some() {
                    self.close_request(position, Answer::Replied(json), effects);
                }
            }
            Reply::Later { ticket, groups } => {
                let Some(own) = own.filter(|it| it.identity == ticket.identity) else { return };
                let deadline_ms = self.limit_deadline(ticket.deadline_ms.unwrap_or_default());
                let services = groups.iter().map(|name| name_hash(name.as_str())).collect();
                let stage = Stage::Deferred { deadline_ms, services };
                let deferred = Request { stage, ..own.clone() };
                self.return_deadline(&deferred, deadline_ms, effects);
                self.requests.insert(ticket.position, deferred);
            }
            Reply::ToTicket { ticket, json } => {
                let why = match self.ticket_state(group, &ticket) {
                    TicketState::Open => {
                        return self.close_request(ticket.position, Answer::Replied(json), effects);
                    }
                    TicketState::Answered => return,
                    TicketState::InCell(cell) => {
                        return self
                            .forward_ticket_answer(cell, group, ticket, &json, key_hash, effects);
                    }
                    TicketState::Expired => MissedTicket::Expired,
                    TicketState::Unknown => MissedTicket::Unknown,
                    TicketState::NotNamed(_) | TicketState::Unsettled(_) => MissedTicket::NotNamed,
                };
                effects.push(Effect::TicketMissed { group, why });
            }
        }
    }

    /// What the answer of this group to a ticket would do.
    pub(crate) fn ticket_state(&self, group: GroupId, ticket: &Ticket) -> TicketState {
        // A cluster that is no cell can only become the first cell.
        let giver = ticket.cell.max(1);
        match self.cell() {
            Some(cell) if cell.number != giver => return TicketState::InCell(giver),
            None if ticket.cell > 0 => return TicketState::Unknown,
            _ => {}
        }
        let request = self.requests.get(ticket.position);
        let Some(request) = request.filter(|it| it.identity == ticket.identity) else {
            let is_expired = ticket.is_expired(self.wall_ms);
            return if is_expired { TicketState::Expired } else { TicketState::Unknown };
        };
        match &request.stage {
            Stage::Answered { answer: Answer::Expired, .. } => TicketState::Expired,
            Stage::Answered { .. } => TicketState::Answered,
            _ if request.group == group => TicketState::Open,
            Stage::Unsettled => TicketState::Unsettled(request.group),
            Stage::Forwarded { .. } => TicketState::Unknown,
            Stage::Deferred { services, .. } => {
                let name = self.groups.get(&group).map_or("", |it| it.name.as_str());
                let names = [name, service_of(name).0];
                let is_named = names.into_iter().any(|it| services.contains(&name_hash(it)));
                if is_named { TicketState::Open } else { TicketState::NotNamed(request.group) }
            }
        }
    }

    /// A deadline that is at most [`REQUEST_OPEN_MAX`] after the current entry.
    pub(crate) fn limit_deadline(&self, deadline_ms: u64) -> u64 {
        deadline_ms.min(self.wall_ms.saturating_add(millis(REQUEST_OPEN_MAX)))
    }

    /// Answers the first requests whose tickets have reached their deadline at this wall time.
    pub(crate) fn expire_tickets(&mut self, wall_ms: u64, effects: &mut Vec<Effect>) {
        let due: Vec<_> = self.requests.deadlines.due(wall_ms).take(EXPIRED_PER_ENTRY).collect();
        for position in due {
            self.close_request(position, Answer::Expired, effects);
        }
    }

    /// Answers the requests among events that a group has settled, unless their handlers have taken a ticket.
    pub(crate) fn answer_settled(
        &mut self,
        group: GroupId,
        topic: TopicId,
        offsets: Range<Offset>,
        answer: &Answer,
        effects: &mut Vec<Effect>,
    ) {
        for offset in self.requests.unsettled_in(group, topic, offsets) {
            self.close_request(TopicOffset { topic, offset }, answer.clone(), effects);
        }
    }

    /// Removes the request of an event that is erased.
    pub(crate) fn erase_request(&mut self, position: TopicOffset, effects: &mut Vec<Effect>) {
        let Some(request) = self.requests.remove(position) else { return };
        self.return_answer(&request, &Answer::Unavailable, effects);
        if let Asker::Ask { ask, idx } = request.asker {
            self.erase_items(ask, &[idx], effects);
        }
    }

    /// Draws the consequences for steps, requests and asks from the effects of a section, which begin at the index `first`.
    /// There are many ways to settle an event or to move a group, and each of them has such an effect.
    pub(crate) fn follow_effects(&mut self, first: usize, effects: &mut Vec<Effect>) {
        for idx in first..effects.len() {
            match effects.get(idx) {
                Some(&Effect::Settled { group, topic, range, dead }) => {
                    let offsets = range.start..range.start.plus(range.len.into());
                    self.end_steps(group, TopicOffset::range(topic, offsets.clone()), effects);
                    if !dead {
                        self.answer_settled(group, topic, offsets, &Answer::NoReply, effects);
                    }
                }
                Some(Effect::GroupChanged(snapshot) | Effect::SeekApplied(snapshot)) => {
                    let group = snapshot.group;
                    self.answer_passed_over(group, effects);
                }
                Some(&Effect::GroupRemoved { group }) => self.forget_group(group, effects),
                _ => {}
            }
        }
    }

    /// Ends an entry: forgets the requests whose answers are old.
    pub(crate) fn forget_old_answers(&mut self) {
        if self.requests.is_empty() {
            return self.requests.evicted_ms.clear();
        }
        let expired_ms = self.ts_ms.saturating_sub(millis(ANSWER_KEPT_FOR));
        for _ in 0..EXPIRED_PER_ENTRY {
            if self.requests.pop_before(expired_ms).is_none() {
                break;
            }
        }
    }

    /// Gives a request its answer, unless it has one.
    pub(crate) fn close_request(
        &mut self,
        position: TopicOffset,
        answer: Answer,
        effects: &mut Vec<Effect>,
    ) {
        if self.requests.get(position).is_none_or(|it| it.answer().is_some()) {
            return;
        }
        let open = self.requests.remove(position).expect("it was just found");
        if matches!(open.stage, Stage::Deferred { .. }) {
            let answer = answer.clone();
            effects.push(Effect::TicketClosed { group: open.group, request: position, answer });
        }
        if matches!(open.stage, Stage::Forwarded { .. }) {
            effects.push(Effect::AnswerArrived { request: position });
        }
        match open.asker {
            Asker::Ask { ask, idx } => self.asks.update(ask, |it| it.answer(idx, &answer, effects)),
            Asker::Caller { .. } => {
                let stage = Stage::Answered { answer: answer.clone(), since_ms: self.ts_ms };
                let answered = Request { stage, return_to: Vec::new(), ..open.clone() };
                self.requests.insert(position, answered);
            }
            Asker::OtherCells => {}
        }
        self.return_answer(&open, &answer, effects);
    }

    /// Answers the unsettled requests that no handler of a group will get.
    fn answer_passed_over(&mut self, group: GroupId, effects: &mut Vec<Effect>) {
        let unsettled = self.requests.unsettled_of(group);
        let answers =
            unsettled.filter_map(|it| Some((it, self.answer_without_handler(group, it)?)));
        for (position, answer) in answers.collect::<Vec<_>>() {
            self.close_request(position, answer, effects);
        }
    }

    /// Removes the asks of a group that is gone, and answers all open requests to it.
    fn forget_group(&mut self, group: GroupId, effects: &mut Vec<Effect>) {
        self.remove_asks_of(group, effects);
        self.asks.complete.remove(&group);
        self.answer_passed_over(group, effects);
        if self.requests.n_tickets.of(&group) > 0 || self.cell().is_some() {
            let is_own =
                |&it: &TopicOffset| self.requests.get(it).is_some_and(|it| it.group == group);
            let own: Vec<_> = self.requests.deadlines.due(u64::MAX).filter(is_own).collect();
            for position in own {
                self.close_request(position, Answer::Unavailable, effects);
            }
        }
        self.requests.evicted_ms.remove(&group);
    }

    /// The answer to a request whose event the group will not handle; `None` if it will.
    fn answer_without_handler(&self, group: GroupId, position: TopicOffset) -> Option<Answer> {
        let found = self.groups.get(&group).and_then(|it| it.subscriptions.get(&position.topic));
        match found {
            Some(found) => found.cursor().is_acked(position.offset).then_some(Answer::NoReply),
            None => Some(Answer::Unavailable),
        }
    }
}

fn name_hash(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}
