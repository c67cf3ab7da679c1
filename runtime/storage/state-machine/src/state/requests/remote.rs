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

use tidings_types::answer::{Answer, AnswerSource};
use tidings_types::cell::{CELLS_MAX, Channel};
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::{Effect, MissedTicket};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::cell_command::Note;
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::reply::{Reply, ReplyBody};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::ticket::Ticket;

use crate::state::asks::pages::Update;
use crate::state::cells::notes::request_hash;
use crate::state::requests::table::{Asker, Request, ReturnAddress, Stage};
use crate::state::{StateMachine, requests};

/// Opens the requests among the events of the cell `sender`. All but the duplicates have the offsets from `first` on.
pub(crate) fn open_remote_requests(
    state: &mut StateMachine,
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
        let original = duplicates.next_if(|it| it.idx == idx).map(|it| Offset::new(it.original));
        let position = TopicOffset::new(records.topic, original.unwrap_or(next));
        next = next.plus(original.is_none().into());
        if event.reply_address().is_none() {
            continue;
        }
        let request = state.requests().request_name(records.topic, &event);
        let address = ReturnAddress { channel: Channel::Cell(sender), request };
        if original.is_some() {
            join_request(state, position, &event, address, effects);
        } else {
            open_remote_request(state, records, position, &event, address, effects);
        }
    }
}

/// Opens the request of an event from another cell, which has just got this position.
pub(crate) fn open_remote_request(
    state: &mut StateMachine,
    records: &Records,
    position: TopicOffset,
    event: &Event,
    address: ReturnAddress,
    effects: &mut Vec<Effect>,
) {
    let asked = event.reply_address().and_then(|it| Some((it, state.groups().asked_as(it.group)?)));
    let Some((reply_address, group)) = asked else {
        return send_answer(state, address, Answer::Unavailable, 0, effects);
    };
    // As the request of a caller, it keeps its answer for a repeat that comes through any cell.
    let fingerprint = state.requests().fingerprint(records, event).filter(|it| {
        reply_address.ask.is_none()
            && state.requests.offset_of(it).is_none()
            && state.requests.admits(reply_address.caller, group, &mut 0)
    });
    let asker = fingerprint.map_or(Asker::OtherCells, |fingerprint| Asker::Caller {
        name: reply_address.caller.map(Into::into),
        fingerprint,
    });
    let request =
        Request { return_to: vec![address], ..state.requests().new_request(group, asker, event) };
    requests::insert_unsettled(state, position, request, effects);
}

/// Lets another cell wait for the request at this position, because it has forwarded a repeat.
fn join_request(
    state: &mut StateMachine,
    position: TopicOffset,
    repeat: &Event,
    address: ReturnAddress,
    effects: &mut Vec<Effect>,
) {
    if let Some(answered) = state.requests.answers.get(position)
        && let Some(asked) = repeat.reply_address()
        && let Some(group) = state.groups().asked_as(asked.group)
        && answered.is_between(asked.caller, group)
    {
        let source = answered.source();
        return send_kept_answer(state, address, source, effects);
    }
    let is_same = |request: &&Request| {
        let Some(asked) = repeat.reply_address() else { return false };
        let is_of_caller = match &request.asker {
            Asker::Caller { name, .. } => name.as_deref() == asked.caller,
            Asker::Ask { .. } | Asker::OtherCells => false,
        };
        (is_of_caller || request.return_to.iter().any(|it| it.request == address.request))
            && state.groups().asked_as(asked.group) == Some(request.group)
    };
    let request = state.requests.get(position).filter(is_same).cloned();
    share_answer(state, position, request, address, effects);
}

/// Sends the answer of the open request at this position to a further address, when it comes.
fn share_answer(
    state: &mut StateMachine,
    position: TopicOffset,
    request: Option<Request>,
    address: ReturnAddress,
    effects: &mut Vec<Effect>,
) {
    let Some(mut request) = request else {
        return send_answer(state, address, Answer::Unavailable, 0, effects);
    };
    if !request.return_to.contains(&address) {
        request.return_to.push(address);
    }
    if let Some(deadline_ms) = state.requests().ticket_deadline_ms(position) {
        return_deadline(state, &request, deadline_ms, effects);
    }
    state.requests.insert(position, request);
}

/// Sends the answer of a request to the cells that wait for it.
pub(crate) fn return_answer(
    state: &mut StateMachine,
    topic: TopicId,
    request: &Request,
    answer: &Answer,
    effects: &mut Vec<Effect>,
) {
    let hash = request_hash(request.key_hash, topic, state.version);
    for &address in &request.return_to {
        send_answer(state, address, answer.clone(), hash, effects);
    }
}

/// Tells the cells that wait for a request that its handler has taken a ticket.
pub(crate) fn return_deadline(
    state: &mut StateMachine,
    request: &Request,
    deadline_ms: u64,
    effects: &mut Vec<Effect>,
) {
    for &ReturnAddress { channel, request } in &request.return_to {
        send_note(state, channel, Note::Deferred { request, deadline_ms }, 0, effects);
    }
}

/// Passes the answer of a group on to the cell that has given out the ticket.
pub(crate) fn forward_ticket_answer(
    state: &mut StateMachine,
    cell: u16,
    group: GroupId,
    Ticket { position, identity, deadline_ms, .. }: Ticket,
    body: ReplyBody,
    key_hash: u64,
    effects: &mut Vec<Effect>,
) {
    let Some(name) = state.groups.get(&group).map(|it| it.name.clone()) else { return };
    if cell > CELLS_MAX {
        return effects.push(Effect::TicketMissed { group, why: MissedTicket::Unknown });
    }
    let note = Note::TicketAnswer { position, identity, deadline_ms, group: name, body };
    send_note(state, Channel::Cell(cell), note, key_hash, effects);
}

pub(crate) fn apply_note(state: &mut StateMachine, note: Note, effects: &mut Vec<Effect>) {
    for page in state.asks.pages.of_note(&note) {
        state.asks.pages.defer(page, Update::Note(note.clone()), state.wall_ms);
    }
    apply_note_in_memory(state, note, effects);
}

/// [`apply_note`] without the forwarded requests that have spilled.
pub(crate) fn apply_note_in_memory(
    state: &mut StateMachine,
    note: Note,
    effects: &mut Vec<Effect>,
) {
    match note {
        Note::Answer { request, answer } => {
            for position in state.requests.forwarded(request) {
                requests::close_request(state, position, answer.clone(), effects);
            }
        }
        Note::Deferred { request, deadline_ms } => {
            for position in state.requests.forwarded(request) {
                defer_forwarded(state, position, deadline_ms, effects);
            }
        }
        Note::TicketAnswer { position, identity, deadline_ms, group, body } => {
            // Only a service of this cell can be among those that a ticket names.
            let Some(&group) = state.group_ids.get(&group) else { return };
            let cell = state.cell().map_or(0, |it| it.number);
            let ticket = Ticket { position, identity, cell, deadline_ms };
            requests::apply_reply(state, group, Reply::ToTicket { ticket, body }, 0, effects);
        }
        Note::Watch { position, identity, cell, request } => {
            let address = ReturnAddress { channel: Channel::Cell(cell), request };
            if let Some(answered) = state.requests.answers.get(position)
                && answered.has_identity(identity)
            {
                let source = answered.source();
                return send_kept_answer(state, address, source, effects);
            }
            let watched = state.requests.get(position).filter(|it| it.identity == identity);
            share_answer(state, position, watched.cloned(), address, effects);
        }
    }
}

fn defer_forwarded(
    state: &mut StateMachine,
    position: TopicOffset,
    deadline_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let Some(mut request) = state.requests.get(position).cloned() else { return };
    if let Stage::Forwarded { ticket_deadline_ms: known @ None, .. } = &mut request.stage {
        *known = Some(deadline_ms);
        state.requests.insert(position, request.clone());
        return_deadline(state, &request, deadline_ms, effects);
    }
}

/// Only the link can read a row, so such an answer goes through the broker even if it is for this cell.
fn send_kept_answer(
    state: &mut StateMachine,
    to: ReturnAddress,
    source: AnswerSource,
    effects: &mut Vec<Effect>,
) {
    match source {
        AnswerSource::Known(answer) => send_answer(state, to, answer, 0, effects),
        AnswerSource::Row(row) => {
            state.link.notes.push_row(to.channel, to.request, row, state.ts_ms);
            effects.push(Effect::CellChanged);
        }
    }
}

fn send_answer(
    state: &mut StateMachine,
    to: ReturnAddress,
    answer: Answer,
    key_hash: u64,
    effects: &mut Vec<Effect>,
) {
    send_note(state, to.channel, Note::Answer { request: to.request, answer }, key_hash, effects);
}

pub(crate) fn send_note(
    state: &mut StateMachine,
    to: Channel,
    note: Note,
    key_hash: u64,
    effects: &mut Vec<Effect>,
) {
    // During a recovery, an answer can come before its request is made again, and must wait at the broker.
    let is_own = state.cell().is_some_and(|cell| to == Channel::Cell(cell.number));
    if is_own && state.link.recovery.is_none() {
        return apply_note(state, note, effects);
    }
    state.link.notes.push(to, note, key_hash, state.ts_ms);
    effects.push(Effect::CellChanged);
}
