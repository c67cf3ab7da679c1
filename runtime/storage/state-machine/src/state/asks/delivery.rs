//! Applies the commands with which the leader appends the events and the queued requests of asks.

use std::collections::BTreeSet;

use bytes::Bytes;
use tidings_types::ask::AnswersRef;
use tidings_types::attachment::Attachment;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::id::GroupId;
use tidings_types::layout::records::Records;

use crate::state::StateMachine;
use crate::state::asks::complete;
use crate::state::asks::creation::{open_appended, place_of};
use crate::state::asks::kept_ask::ItemStage;
use crate::state::groups::table::group_mut;
use crate::state::keyed_state::handles_any;
use crate::state::requests::table::AskId;
use crate::state::topics::append::{append_records, check_records, check_topic_records};

/// Parses a section of which each event must get an offset at once.
fn parse_plain(section: Bytes) -> Result<Records, Refused> {
    let records = Records::parse(section).map_err(|_| Refused::Malformed)?;
    check_records(&records)?;
    let is_plain = !records.is_scheduled() && !records.has_duplicate_checks();
    if is_plain && records.check().is_ok() { Ok(records) } else { Err(Refused::Malformed) }
}

/// Appends the events that end asks, or that have their late answers.
///
/// # Errors
/// If one of the events is not due, or the section does not fit.
pub(crate) fn deliver_answers(
    state: &mut StateMachine,
    group: GroupId,
    answers: &[AnswersRef],
    section: Attachment,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let records = parse_plain(section.body)?;
    let topic = records.topic;
    if records.n_events as usize != answers.len() || state.topics.get(topic).is_none() {
        return Err(Refused::Malformed);
    }
    let mut seen = BTreeSet::new();
    for AnswersRef { ask, late } in answers {
        let found = state.asks.get(AskId::new(*ask));
        let found = found.filter(|it| it.group == group && it.key.topic == topic);
        if found.is_none_or(|it| !it.can_deliver(late.as_ref())) || !seen.insert(ask) {
            return Err(Refused::AskChanged);
        }
    }
    let (offsets, _) = append_records(state, section.at, &records, None, effects);
    for (n_before, AnswersRef { ask, late }) in (0..).zip(answers) {
        let ask = AskId::new(*ask);
        let offset = offsets.first.plus(n_before);
        state.asks.update(ask, |ask| ask.deliver(late.as_ref(), offset, effects));
        complete::store_if_complete(state, ask, effects);
    }
    Ok(CommandReply::Done)
}

/// Takes the requests before the place `end` out of the queue of an ask, and appends the sections with their events.
///
/// # Errors
/// If one of the events is not queued, or a section is invalid.
pub(crate) fn send_requests(
    state: &mut StateMachine,
    id: AskId,
    end: u32,
    sections: Vec<Attachment>,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let ask = state.asks.get(id).ok_or(Refused::AskChanged)?;
    let group = ask.group;
    let mut seen = BTreeSet::new();
    let mut checked = Vec::with_capacity(sections.len());
    for Attachment { at, body } in sections {
        let records = parse_plain(body)?;
        check_topic_records(state, &records)?;
        for event in records.events().flatten() {
            let idx = place_of(&event).ok_or(Refused::Malformed)?.idx;
            let item = ask.item(idx).filter(|item| item.topic == records.topic && idx < end);
            if item.is_none_or(|item| item.stage != ItemStage::Unsent) || !seen.insert(idx) {
                return Err(Refused::AskChanged);
            }
        }
        checked.push((at, records));
    }
    let n_before = effects.len();
    for (at, records) in checked {
        if !state.groups().handles_own_events(group) && handles_any(state, group, &records) {
            let found = group_mut(&mut state.groups, group).expect("it handles the events");
            found.handles_own_events = true;
        }
        append_records(state, at, &records, None, effects);
    }
    open_appended(state, n_before, |_| Some(id), effects);
    state.asks.update(id, |ask| ask.dequeue(end, effects));
    Ok(CommandReply::Done)
}
