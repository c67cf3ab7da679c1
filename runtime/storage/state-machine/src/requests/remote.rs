//! Requests between cells.
//!
//! ```text
//!   first cell   forwarded ─────────────────────────────────────────▶ answered
//!                    │ pack                                     ▲ note
//!   owner            └──▶ unsettled, with a return address ──▶ answered
//! ```
//!
//! When a partition moves, its unsettled requests become forwarded, and keep their own return addresses. So an answer
//! goes back the way that its request has come.

use tidings_types::answer::Answer;
use tidings_types::cell::{CELLS_MAX, Channel};
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::{Effect, MissedTicket};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::cell_command::{Note, RequestName};
use tidings_types::layout::headers::SOURCE;
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::reply::Reply;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::seam::millis;
use tidings_types::ticket::Ticket;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::id_table::Fingerprint;
use crate::request_table::{Asker, Request, ReturnAddress, Stage};
use crate::state::StateMachine;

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

impl StateMachine {
    /// Whether an event that is appended now will be handled only when it has come out of the broker.
    pub(crate) fn is_forwarded(&self, topic: TopicId, event: &Event) -> bool {
        let ownership = self.topics.ownership_of(topic).filter(|_| !event.is_from_broker());
        ownership.is_some_and(|it| !it.tenure_of(event).is_direct())
    }

    pub(crate) fn request_name(&self, topic: TopicId, event: &Event) -> RequestName {
        request_name(self.topics.get(topic).map_or("", |it| it.name.as_str()), event)
    }

    /// The stage of a request that is forwarded now. Its handler may begin late, and then take a ticket.
    pub(crate) fn forwarded_stage(&self, name: RequestName) -> Stage {
        let expires_ms = self.wall_ms.saturating_add(2 * millis(REQUEST_OPEN_MAX));
        Stage::Forwarded { name, expires_ms, ticket_deadline_ms: None }
    }

    /// Opens the requests among the events of the cell `sender`. All but the duplicates have the offsets from `first` on.
    pub(crate) fn open_remote_requests(
        &mut self,
        records: &Records,
        first: Offset,
        duplicates: &[Duplicate],
        sender: u16,
        effects: &mut Vec<Effect>,
    ) {
        if !records.has_requests() {
            return;
        }
        let mut duplicates = duplicates.iter().peekable();
        let mut next = first;
        for (idx, event) in (0..).zip(records.events().flatten()) {
            let original =
                duplicates.next_if(|it| it.idx == idx).map(|it| Offset::new(it.original));
            let position = TopicOffset::new(records.topic, original.unwrap_or(next));
            next = next.plus(original.is_none().into());
            if event.reply_address().is_none() {
                continue;
            }
            let request = self.request_name(records.topic, &event);
            let address = ReturnAddress { channel: Channel::Cell(sender), request };
            if original.is_some() {
                self.join_request(position, &event, address, effects);
            } else {
                self.open_remote_request(records, position, &event, address, effects);
            }
        }
    }

    /// Opens the request of an event from another cell, which has just got this position.
    pub(crate) fn open_remote_request(
        &mut self,
        records: &Records,
        position: TopicOffset,
        event: &Event,
        address: ReturnAddress,
        effects: &mut Vec<Effect>,
    ) {
        let asked = event.reply_address().and_then(|it| Some((it, *self.group_ids.get(it.group)?)));
        let Some((reply_address, group)) = asked else {
            return self.send_answer(address, Answer::Unavailable, 0, effects);
        };
        // As the request of a caller, it keeps its answer for a repeat that comes through any cell.
        let fingerprint = Fingerprint::of(records, None, event).filter(|it| {
            reply_address.ask.is_none()
                && self.requests.offset_of(it).is_none()
                && self.requests.admits(reply_address.caller, group, &mut 0)
        });
        let asker = fingerprint.map_or(Asker::OtherCells, |fingerprint| Asker::Caller {
            name: reply_address.caller.map(Into::into),
            fingerprint,
        });
        let request = Request { return_to: vec![address], ..self.new_request(group, asker, event) };
        self.insert_unsettled(position, request, effects);
    }

    /// Lets another cell wait for the request at this position, because it has forwarded a repeat.
    fn join_request(
        &mut self,
        position: TopicOffset,
        repeat: &Event,
        address: ReturnAddress,
        effects: &mut Vec<Effect>,
    ) {
        let is_same = |request: &&Request| {
            let Some(asked) = repeat.reply_address() else { return false };
            let is_of_caller = match &request.asker {
                Asker::Caller { name, .. } => name.as_deref() == asked.caller,
                Asker::Ask { .. } | Asker::OtherCells => false,
            };
            (is_of_caller || request.return_to.iter().any(|it| it.request == address.request))
                && self.group_ids.get(asked.group) == Some(&request.group)
        };
        let request = self.requests.get(position).filter(is_same).cloned();
        self.share_answer(position, request, address, effects);
    }

    /// Sends the answer of the request at this position to a further address, now or when it comes.
    fn share_answer(
        &mut self,
        position: TopicOffset,
        request: Option<Request>,
        address: ReturnAddress,
        effects: &mut Vec<Effect>,
    ) {
        let Some(mut request) = request else {
            return self.send_answer(address, Answer::Unavailable, 0, effects);
        };
        if let Some(answer) = request.answer() {
            return self.send_answer(address, answer.clone(), request.key_hash, effects);
        }
        if !request.return_to.contains(&address) {
            request.return_to.push(address);
        }
        if let Some(deadline_ms) = self.ticket_deadline_ms(position) {
            self.return_deadline(&request, deadline_ms, effects);
        }
        self.requests.insert(position, request);
    }

    /// Sends the answer of a request to the cells that wait for it.
    pub(crate) fn return_answer(
        &mut self,
        request: &Request,
        answer: &Answer,
        effects: &mut Vec<Effect>,
    ) {
        for &address in &request.return_to {
            self.send_answer(address, answer.clone(), request.key_hash, effects);
        }
    }

    /// Tells the cells that wait for a request that its handler has taken a ticket.
    pub(super) fn return_deadline(
        &mut self,
        request: &Request,
        deadline_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        for &ReturnAddress { channel, request } in &request.return_to {
            self.send_note(channel, Note::Deferred { request, deadline_ms }, 0, effects);
        }
    }

    /// Passes the answer of a group on to the cell that has given out the ticket.
    pub(super) fn forward_ticket_answer(
        &mut self,
        cell: u16,
        group: GroupId,
        Ticket { position, identity, deadline_ms, .. }: Ticket,
        json: &str,
        key_hash: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some(name) = self.groups.get(&group).map(|it| it.name.clone()) else { return };
        if cell > CELLS_MAX {
            return effects.push(Effect::TicketMissed { group, why: MissedTicket::Unknown });
        }
        let json = json.to_owned();
        let note = Note::TicketAnswer { position, identity, deadline_ms, group: name, json };
        self.send_note(Channel::Cell(cell), note, key_hash, effects);
    }

    pub(crate) fn apply_note(&mut self, note: Note, effects: &mut Vec<Effect>) {
        match note {
            Note::Answer { request, answer } => {
                for position in self.requests.forwarded(request) {
                    self.close_request(position, answer.clone(), effects);
                }
            }
            Note::Deferred { request, deadline_ms } => {
                for position in self.requests.forwarded(request) {
                    self.defer_forwarded(position, deadline_ms, effects);
                }
            }
            Note::TicketAnswer { position, identity, deadline_ms, group, json } => {
                // Only a service of this cell can be among those that a ticket names.
                let Some(&group) = self.group_ids.get(&group) else { return };
                let cell = self.cell().map_or(0, |it| it.number);
                let ticket = Ticket { position, identity, cell, deadline_ms };
                self.apply_reply(group, Reply::ToTicket { ticket, json: json.into() }, 0, effects);
            }
            Note::Watch { position, identity, cell, request } => {
                let watched = self.requests.get(position).filter(|it| it.identity == identity);
                let address = ReturnAddress { channel: Channel::Cell(cell), request };
                self.share_answer(position, watched.cloned(), address, effects);
            }
        }
    }

    fn defer_forwarded(
        &mut self,
        position: TopicOffset,
        deadline_ms: u64,
        effects: &mut Vec<Effect>,
    ) {
        let Some(mut request) = self.requests.get(position).cloned() else { return };
        if let Stage::Forwarded { ticket_deadline_ms: known @ None, .. } = &mut request.stage {
            *known = Some(deadline_ms);
            self.requests.insert(position, request.clone());
            self.return_deadline(&request, deadline_ms, effects);
        }
    }

    fn send_answer(
        &mut self,
        to: ReturnAddress,
        answer: Answer,
        key_hash: u64,
        effects: &mut Vec<Effect>,
    ) {
        self.send_note(to.channel, Note::Answer { request: to.request, answer }, key_hash, effects);
    }

    pub(crate) fn send_note(
        &mut self,
        to: Channel,
        note: Note,
        key_hash: u64,
        effects: &mut Vec<Effect>,
    ) {
        // During a recovery, an answer can come before its request is made again, and must wait at the broker.
        let is_own = self.cell().is_some_and(|cell| to == Channel::Cell(cell.number));
        if is_own && self.link.recovery.is_none() {
            return self.apply_note(note, effects);
        }
        self.link.notes.push(to, note, key_hash, self.ts_ms);
        effects.push(Effect::CellChanged);
    }
}
