//! Queries about requests, answers and tickets.

use std::time::Duration;

use tidings_types::answer::{Answer, AnswerSource, IdHash};
use tidings_types::erasure::ErasureScope;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::cell_command::RequestName;
use tidings_types::layout::headers::SOURCE;
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::reply::Reply;
use tidings_types::limits::{DUPLICATE_WINDOW, REQUEST_OPEN_MAX};
use tidings_types::name::{GroupName, service_of};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::millis;
use tidings_types::ticket::{Ticket, request_identity};
use tidings_types::version::ClusterVersion;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::state::StateMachine;
use crate::state::asks::pages::{Block, PageId, Role};
use crate::state::duplicates::id_table::Fingerprint;
use crate::state::duplicates::identity::Identity;
use crate::state::requests::table::{Asker, CallerLoad, Request, Stage};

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

/// Queries about requests, answers and tickets.
#[derive(Clone, Copy, Debug)]
pub struct RequestQueries<'a> {
    state: &'a StateMachine,
}

impl StateMachine {
    pub const fn requests(&self) -> RequestQueries<'_> {
        RequestQueries { state: self }
    }
}

impl RequestQueries<'_> {
    /// The requests that wait for the answer of another cell, or for the answer to their ticket.
    pub fn n_awaited(self) -> usize {
        self.state.requests.deadlines.due(u64::MAX).count() + self.state.asks.pages.n_awaited()
    }

    /// The open and the answered requests of these keys and topics.
    pub fn in_scope(self, scope: &ErasureScope) -> Vec<(GroupId, TopicOffset)> {
        let requests = self.state.requests.in_scope(scope);
        let open = requests.map(|(event, request)| (request.group, event));
        let answered = self.state.requests.answers.in_scope(scope);
        open.chain(answered.map(|it| (it.group(), it.position()))).collect()
    }

    /// The size of a group's kept replies in the store.
    pub fn reply_bytes(self, group: GroupId) -> u64 {
        self.state.requests.answers.row_bytes(group)
    }

    /// Whether a log entry at this cluster time would expire answers.
    pub fn has_expired_answers(self, now_ms: u64) -> bool {
        let pinned = &self.state.link.notes.pinned_batches;
        self.state.requests.answers.next_expired(now_ms, pinned).is_some()
    }

    /// Whether a ticket has reached its deadline at this wall time.
    pub fn has_expired_tickets(self, wall_ms: u64) -> bool {
        self.state.requests.deadlines.due(wall_ms).next().is_some()
    }

    /// The answer of a group to the credential `caller`. `None` while the request is open, or is not appended yet.
    pub fn answer(
        self,
        group: GroupId,
        position: TopicOffset,
        id: IdHash,
        caller: Option<&str>,
    ) -> Option<AnswerSource> {
        if self.state.topics.get(position.topic).is_some_and(|it| position.offset >= it.end) {
            return None;
        }
        if let Some(open) = self.state.requests.get(position)
            && let Asker::Caller { name, fingerprint } = &open.asker
            && open.group == group
            && name.as_deref() == caller
            && fingerprint.id_hash == id.get()
        {
            return None;
        }
        match self.state.requests.answers.get(position) {
            Some(kept) if kept.is_between(caller, group) && kept.has_id(id) => Some(kept.source()),
            _ => Some(AnswerSource::Known(Answer::Unavailable)),
        }
    }

    /// The wall time at which the request at this position expires; `None` unless it waits for a reply to its ticket.
    pub fn ticket_deadline_ms(self, position: TopicOffset) -> Option<u64> {
        match self.state.requests.get(position)?.stage {
            Stage::Deferred { deadline_ms, .. } => Some(deadline_ms),
            Stage::Forwarded { ticket_deadline_ms, .. } => ticket_deadline_ms,
            Stage::Unsettled => None,
        }
    }

    /// The open requests of each caller to each group, with the quota of that caller.
    pub fn caller_loads(self) -> Vec<CallerLoad> {
        self.state.requests.loads(|group| Some(self.state.groups.get(&group)?.name.clone()))
    }

    /// How long answers are kept at this cluster time, for the groups in which that is less than the
    /// [`DUPLICATE_WINDOW`].
    pub fn shortened_reply_windows(self, now_ms: u64) -> Vec<(GroupName, Duration)> {
        let evicted_ms = &self.state.requests.answers.evicted_ms;
        let shortened = evicted_ms.iter().filter_map(|(group, &since_ms)| {
            let window = Duration::from_millis(now_ms.saturating_sub(since_ms));
            let group = self.state.groups.get(group).filter(|_| window < DUPLICATE_WINDOW)?;
            Some((group.name.clone(), window))
        });
        shortened.collect()
    }

    /// Whether an event is the open request of an ask to this group.
    pub(crate) fn is_asked(self, group: GroupId, event: TopicOffset) -> bool {
        let request = self.state.requests.get(event).filter(|it| it.group == group);
        request.is_some_and(|it| matches!(it.asker, Asker::Ask { .. } | Asker::OtherCells))
            || self.state.asks.pages.of_request(event).is_some_and(|(_, asked)| asked == group)
    }

    /// The requests of spilled asks that a handler can still answer. It visits each of them.
    pub(crate) fn n_spilled(self) -> usize {
        let mut n_open = 0;
        for &(block, bits) in self.state.asks.pages.iter().flat_map(|(_, page)| &page.bitmaps) {
            if block.role != Role::Origin {
                n_open += block.events(bits).filter(|&it| !self.is_abandoned(block, it)).count();
            }
        }
        n_open
    }

    /// Whether no handler will answer this spilled request any more.
    pub(super) fn is_abandoned(self, block: Block, request: TopicOffset) -> bool {
        match block.role {
            Role::UnsettledRequest => self.answer_without_handler(block.group, request).is_some(),
            Role::Ticket | Role::ForwardedRequest => !self.state.groups.contains_key(&block.group),
            Role::Origin => false,
        }
    }

    /// The page of spilled asks that has the request for this reply.
    pub(crate) fn page_of(self, group: GroupId, reply: &Reply) -> Option<PageId> {
        let (page, _) = self.state.asks.pages.of_request(reply.position())?;
        if let Reply::ToTicket { ticket, .. } = reply
            && matches!(self.ticket_state(group, ticket), TicketState::InCell(_))
        {
            return None;
        }
        Some(page)
    }

    /// The fingerprint that recognizes repeats of the request in this event.
    pub(crate) fn fingerprint(self, records: &Records, event: &Event) -> Option<Fingerprint> {
        Some(Identity::of(records, None, event, self.state.version)?.tagged)
    }

    /// The unsettled request of an event in the current entry.
    pub(crate) fn new_request(self, group: GroupId, asker: Asker, event: &Event) -> Request {
        let asked_ms = event.reply_address().map_or(0, |address| address.asked_ms);
        Request {
            group,
            asker,
            identity: request_identity(event.id(), asked_ms),
            key_hash: if event.key().is_empty() { 0 } else { event.key_hash },
            appended_at: self.state.applied,
            stage: Stage::Unsettled,
            return_to: Vec::new(),
        }
    }

    /// The ticket with the present position of its request.
    ///
    /// A restored cell reads the requests since its backup from the broker again, at other offsets. Their handlers take
    /// tickets with the same identities and deadlines as before, while other cells still hold the old tickets.
    pub(crate) fn relocated(self, ticket: Ticket) -> Ticket {
        let requests = &self.state.requests;
        let has_request = |position: TopicOffset| {
            position.topic == ticket.position.topic
                && requests.get(position).is_some_and(|it| it.identity == ticket.identity)
        };
        let answered = requests.answers.get(ticket.position);
        let is_current = has_request(ticket.position)
            || answered.is_some_and(|it| it.has_identity(ticket.identity));
        let is_own = self.state.cell().is_some_and(|cell| cell.number == ticket.cell.max(1));
        let Some(ancestry) = &self.state.ancestry else { return ticket };
        if !is_own || is_current {
            return ticket;
        }
        let topic = ticket.position.topic;
        let mut candidates = Vec::new();
        if let Some(deadline_ms) = ticket.deadline_ms {
            candidates.extend(requests.deadlines.at(deadline_ms).filter(|&it| has_request(it)));
        } else if self.state.version >= ClusterVersion::SECOND {
            // A service that uses plain HTTP passes its tickets on without a deadline.
            let backup_end = ancestry.ends.get(&topic).copied().unwrap_or(Offset::ZERO);
            if ticket.position.offset >= backup_end {
                let first = TopicOffset::new(topic, backup_end);
                candidates.extend(requests.with_identity(first, ticket.identity));
            }
        }
        match candidates[..] {
            [position] => Ticket { position, ..ticket },
            _ => ticket,
        }
    }

    /// What the answer of this group to a ticket would do.
    pub(crate) fn ticket_state(self, group: GroupId, ticket: &Ticket) -> TicketState {
        // A cluster that is no cell can only become the first cell.
        let giver = ticket.cell.max(1);
        match self.state.cell() {
            Some(cell) if cell.number != giver => return TicketState::InCell(giver),
            None if ticket.cell > 0 => return TicketState::Unknown,
            _ => {}
        }
        if let Some(answered) = self.state.requests.answers.get(ticket.position)
            && answered.has_identity(ticket.identity)
        {
            let is_expired = answered.source() == AnswerSource::Known(Answer::Expired);
            return if is_expired { TicketState::Expired } else { TicketState::Answered };
        }
        let request = self.state.requests.get(ticket.position);
        let Some(request) = request.filter(|it| it.identity == ticket.identity) else {
            let is_expired = ticket.is_expired(self.state.wall_ms);
            return if is_expired { TicketState::Expired } else { TicketState::Unknown };
        };
        match &request.stage {
            _ if request.group == group => TicketState::Open,
            Stage::Unsettled => TicketState::Unsettled(request.group),
            Stage::Forwarded { .. } => TicketState::Unknown,
            Stage::Deferred { services, .. } => {
                let found = self.state.groups.get(&group);
                let name = found.map_or("", |it| it.name.as_str());
                let former = found.into_iter().flat_map(|it| it.former_names.as_slice());
                let mut names = former.map(GroupName::as_str).chain([name, service_of(name).0]);
                let is_named = names.any(|it| services.contains(&name_hash(it)));
                if is_named { TicketState::Open } else { TicketState::NotNamed(request.group) }
            }
        }
    }

    /// A deadline that is at most [`REQUEST_OPEN_MAX`] after the current entry.
    pub(crate) fn limit_deadline(self, deadline_ms: u64) -> u64 {
        deadline_ms.min(self.state.wall_ms.saturating_add(millis(REQUEST_OPEN_MAX)))
    }

    /// Whether an event that is appended now will be handled only when it has come out of the broker.
    pub(crate) fn is_forwarded(self, topic: TopicId, event: &Event) -> bool {
        let ownership = self.state.topics.ownership_of(topic).filter(|_| !event.is_from_broker());
        ownership.is_some_and(|it| !it.tenure_of(event).is_direct())
    }

    pub(crate) fn request_name(self, topic: TopicId, event: &Event) -> RequestName {
        request_name(self.state.topics.get(topic).map_or("", |it| it.name.as_str()), event)
    }

    /// The stage of a request that is forwarded now. Its handler may begin late, and then take a ticket.
    pub(crate) fn forwarded_stage(self, name: RequestName) -> Stage {
        let expires_ms = self.state.wall_ms.saturating_add(2 * millis(REQUEST_OPEN_MAX));
        Stage::Forwarded { name, expires_ms, ticket_deadline_ms: None }
    }

    /// The answer to a request whose event the group will not handle; `None` if it will.
    pub(crate) fn answer_without_handler(
        self,
        group: GroupId,
        position: TopicOffset,
    ) -> Option<Answer> {
        let found =
            self.state.groups.get(&group).and_then(|it| it.subscriptions.get(&position.topic));
        match found {
            Some(found) => found.cursor().is_acked(position.offset).then_some(Answer::NoReply),
            None => Some(Answer::Unavailable),
        }
    }
}

pub(crate) fn name_hash(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

/// The name of the request in an event of the topic with this name.
pub fn request_name(topic: &str, event: &Event) -> RequestName {
    let address = event.reply_address();
    let fields = [
        topic,
        event.id(),
        event.header(SOURCE).unwrap_or_default(),
        address.map_or("", |it| it.group),
        address.and_then(|it| it.caller).unwrap_or_default(),
    ];
    let seed = xxh3_64_with_seed(event.key(), 0);
    // The highest number would end a range of the index.
    RequestName(fields.iter().fold(seed, |seed, it| xxh3_64_with_seed(it.as_bytes(), seed)) >> 1)
}
