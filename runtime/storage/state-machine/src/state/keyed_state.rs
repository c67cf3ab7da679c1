//! Applies the changes of stateful groups: key transactions, timers that fire, and resets.
//!
//! The state machine cannot read rows, so it cannot check that a handler has seen the current row. The
//! leader has validated that, and proposes one transaction of a key at a time. Only a seek can change the
//! row in between, and a seek changes the epoch.

mod entries;
#[cfg(test)]
mod keyed_state_test;
pub(crate) mod large_states;
pub(crate) mod merged;
pub(crate) mod totals;
pub(crate) mod unreceived;

use std::collections::BTreeMap;
use std::slice;

use bytes::Bytes;
use tidings_types::attachment::Attachment;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::event::is_keyed_type;
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{AckKind, AckRange, Exception, ack_ranges};
use tidings_types::layout::cancellation::CancelledTimer;
use tidings_types::layout::command::ReplayEmits;
use tidings_types::layout::key_transactions::{
    EMITTED_HEADER_BYTES, KEY_TRANSACTIONS_HEADER_BYTES, KeyTransaction, KeyTransactions, RowWrite,
    SettledEvent,
};
use tidings_types::layout::records::Records;
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::name::TopicName;
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::store::{KeyRange, StoreWrite, Table};
use tidings_types::version::ClusterVersion;

use crate::state::asks::creation::TransactionAsks;
use crate::state::dead_letters::{self, forget_topic};
use crate::state::groups::table::{Group, group_mut};
use crate::state::keyed_state::entries::write_entries;
use crate::state::keyed_state::large_states::LargeStates;
use crate::state::keyed_state::totals::StateTotals;
use crate::state::keyed_state::unreceived::UnreceivedSignals;
use crate::state::subscriptions::{check_emitted, emit_records};
use crate::state::topics::append::{append_records, check_records};
use crate::state::{StateMachine, asks, cancellations, passed_over, retention};

/// Applies a section of key transactions that starts at `at` in its entry's data. A refused transaction has
/// no effect: the leader sees that its events are still open.
///
/// # Errors
/// If the section is malformed.
pub(crate) fn apply_key_transactions(
    state: &mut StateMachine,
    at: u32,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let section = KeyTransactions::parse(body).map_err(|_| Refused::Malformed)?;
    let KeyTransactions { group, epoch, transactions } = section;
    if state.groups.get(&group).is_none_or(|found| found.epoch != epoch) {
        return Ok(());
    }
    let Some(mut summary) = StateSummary::of(state, group) else { return Ok(()) };
    let mut end = at as usize + KEY_TRANSACTIONS_HEADER_BYTES;
    let mut settled: Vec<SettledEvent> = Vec::with_capacity(transactions.len());
    // Most transactions write a row, and have one effect for each emitted section.
    effects.reserve(transactions.iter().map(|it| 1 + it.emitted.len()).sum());
    for transaction in transactions {
        end += transaction.encoded_bytes();
        let Some((timers, emitted)) = check(state, group, &transaction) else { continue };
        let Some(mut asks) = TransactionAsks::check(state, group, &transaction, &emitted, effects)
        else {
            continue;
        };
        let KeyTransaction { key, events, write, emitted: sections } = transaction;
        if emitted.iter().any(Records::is_ask) {
            note_repeated_asks(state, group, &events);
        }
        let n_bytes = |section: &Bytes| EMITTED_HEADER_BYTES + section.len();
        let mut start = end - sections.iter().map(n_bytes).sum::<usize>();
        for (records, section) in emitted.iter().zip(sections) {
            let at = (start + EMITTED_HEADER_BYTES) as u32;
            start += n_bytes(&section);
            if records.is_dead_letter() {
                dead_letters::add_emitted(state, group, at, records, effects);
                continue;
            }
            summary.note_emitted(state, records);
            asks.apply_section(state, group, records, effects, |state, effects| {
                emit_records(state, at, records, group, effects);
            });
        }
        if let Some(write) = write {
            note_unreceived(state, group, &write, &events);
            summary.write(key, write, &timers, effects);
        }
        settled.extend(events);
    }
    summary.store(state);
    settle(state, group, &settled, &settled_ranges(&settled), effects);
    Ok(())
}

/// What a stateful group knows about its rows, while a section changes them.
struct StateSummary {
    group: GroupId,
    totals: StateTotals,
    large_states: LargeStates,
    cancelled_timers: Vec<CancelledTimer>,
    handles_own_events: bool,
}

impl StateSummary {
    /// `None` unless the group is stateful.
    fn of(state: &StateMachine, group: GroupId) -> Option<Self> {
        let found = state.groups.get(&group)?;
        Some(Self {
            group,
            totals: found.state?,
            large_states: found.large_states.clone(),
            cancelled_timers: found.cancellations.timers.clone(),
            handles_own_events: state.groups().handles_own_events(group),
        })
    }

    fn note_emitted(&mut self, state: &StateMachine, records: &Records) {
        self.handles_own_events =
            self.handles_own_events || handles_any(state, self.group, records);
    }

    /// Replaces the row of a key by one with these timers.
    fn write(
        &mut self,
        key: Bytes,
        write: RowWrite,
        timers: &[RowTimer],
        effects: &mut Vec<Effect>,
    ) {
        self.totals.count(&key, &write, timers.len());
        self.large_states.note(&key, &write.row);
        self.cancelled_timers.retain(|cancelled| {
            cancelled.key != key || timers.iter().any(|timer| cancelled.timer.is_same_as(timer))
        });
        write_row(self.group, key, write, timers, effects);
    }

    fn store(self, state: &mut StateMachine) {
        let found = group_mut(&mut state.groups, self.group).expect("no section removes its group");
        found.state = Some(self.totals);
        found.large_states = self.large_states;
        found.cancellations.timers = self.cancelled_timers;
        found.handles_own_events = self.handles_own_events;
    }
}

/// Different keys have mostly consecutive offsets, so settling them together takes a few ranges.
fn settled_ranges(events: &[SettledEvent]) -> Vec<(TopicId, AckRange)> {
    let mut by_topic: BTreeMap<TopicId, Vec<Offset>> = BTreeMap::new();
    for SettledEvent { position, .. } in events {
        by_topic.entry(position.topic).or_default().push(position.offset);
    }
    let mut ranges = Vec::new();
    for (topic, mut offsets) in by_topic {
        ranges.extend(ack_ranges(&mut offsets).into_iter().map(|range| (topic, range)));
    }
    ranges
}

/// Settles open events of an existing group, given their [ranges](settled_ranges).
fn settle(
    state: &mut StateMachine,
    group: GroupId,
    events: &[SettledEvent],
    ranges: &[(TopicId, AckRange)],
    effects: &mut Vec<Effect>,
) {
    let ignored = events.iter().filter(|event| event.is_ignored());
    passed_over::note(state, group, ignored.clone().map(|event| (event.position, event.type_hash)));
    let found = group_mut(&mut state.groups, group).expect("checked by the caller");
    // A success is noted only for a type that has its own marks, so the ignored events come first.
    for event in ignored {
        found.note_ignored(event.position, event.type_hash, &mut state.quota);
    }
    for &SettledEvent { position, type_hash, kind } in events {
        if kind != AckKind::Ignored {
            found.note_success(position, type_hash, state.wall_ms);
        }
        if kind == AckKind::Skipped {
            found.note_exception(position, Exception::Skipped);
        }
    }
    for &(topic, range) in ranges {
        found.settle(topic, range.start..range.start.plus(range.len.into()), &mut state.quota);
        effects.push(Effect::Settled { group, topic, range, dead: false });
    }
}

/// The timers of the new row and the emitted events, if the whole transaction can be applied.
fn check(
    state: &StateMachine,
    group: GroupId,
    transaction: &KeyTransaction,
) -> Option<(Vec<RowTimer>, Vec<Records>)> {
    let found = state.groups.get(&group)?;
    if transaction.events.is_empty() && state.moves().is_key_moving(group, &transaction.key) {
        return None;
    }
    for SettledEvent { position, .. } in &transaction.events {
        found.check(position.topic, position.offset, found.epoch, &state.topics).ok()?;
    }
    let timers = transaction.write.as_ref().map(|write| Row::timers_in(write.row.clone()));
    let emitted = transaction.emitted.iter().cloned().map(Records::parse);
    let emitted = emitted.collect::<Result<Vec<_>, _>>().ok()?;
    let emitted = without_repeats(found, &transaction.events, emitted)?;
    for records in &emitted {
        if records.is_dead_letter() {
            dead_letters::parse_emitted(state, found, records)
                .filter(|dead_letter| transaction.key == dead_letter.event.key())?;
        } else if !are_keyed_copies(state, found, records) {
            check_emitted(state, slice::from_ref(records)).ok()?;
        }
    }
    Some((timers.transpose().ok()?.unwrap_or_default(), emitted))
}

/// Whether a section has only keyed copies for the group's own keyed topic, from where they reach the owners of their keys.
fn are_keyed_copies(state: &StateMachine, group: &Group, records: &Records) -> bool {
    state.topic_name(records.topic).is_some_and(TopicName::is_keyed_topic)
        && group.keyed_topic(&state.topics) == Some(records.topic)
        && group.ownership(&state.topics).is_some() == state.cells().is_shared(records.topic)
        && !records.is_scheduled()
        && !records.has_requests()
        && check_records(records).is_ok()
        && records.events().all(|event| event.is_ok_and(|event| is_keyed_type(event.kind())))
}

/// The sections that count of those which the handlers of these events have emitted: none if the events are silent.
///
/// A transaction does not say which event has emitted a section. So it is refused with `None` if its events differ, and
/// the leader then delivers each of them alone. A call that asks is never silent, because its key waits for the answers.
fn without_repeats(
    found: &Group,
    events: &[SettledEvent],
    emitted: Vec<Records>,
) -> Option<Vec<Records>> {
    let handled = || events.iter().filter(|it| !it.is_ignored());
    let is_silent = |event: &SettledEvent| found.is_silent(event.position, event.type_hash);
    if emitted.is_empty() || !handled().any(is_silent) {
        return Some(emitted);
    }
    if handled().all(is_silent) && !emitted.iter().any(Records::is_ask) {
        return Some(Vec::new());
    }
    (events.len() == 1).then_some(emitted)
}

/// Reports replayed events that ask. That happens if a version with asks is deployed after the seek.
fn note_repeated_asks(state: &mut StateMachine, group: GroupId, events: &[SettledEvent]) {
    let Ok(found) = group_mut(&mut state.groups, group) else { return };
    for &SettledEvent { position, type_hash, .. } in events {
        if let Some(subscription) = found.subscriptions.get_mut(&position.topic)
            && subscription.marks.is_silent(position.offset, type_hash)
        {
            subscription.marks.note_repeat(state.wall_ms);
        }
    }
}

/// Whether the group will get one of these events, and has a handler for it. Keyed copies don't count, because
/// a reset that emits again replaces them.
pub(crate) fn handles_any(state: &StateMachine, group: GroupId, records: &Records) -> bool {
    let reader = state
        .groups
        .get(&group)
        .filter(|it| !records.is_reply() && it.subscriptions.contains_key(&records.topic));
    reader.is_some_and(|it| {
        let topic = state.topic_name(records.topic).map_or("", |name| name.shown());
        !state.topic_name(records.topic).is_some_and(TopicName::is_keyed_topic)
            && records.events().flatten().any(|event| it.filters.matches(topic, event.kind()))
    })
}

/// Writes a row and its entries, and keeps the index of timers in step. A timer that has fired stays out of the index.
pub(crate) fn write_row(
    group: GroupId,
    key: Bytes,
    RowWrite { old_timers, row, entries, .. }: RowWrite,
    timers: &[RowTimer],
    effects: &mut Vec<Effect>,
) {
    let table = Table::Timers(group);
    for removed in old_timers.iter().filter(|timer| !timers.contains(timer)) {
        effects.push(Effect::Write(StoreWrite::Delete { table, key: removed.index_key(&key) }));
    }
    for added in timers.iter().filter(|timer| !old_timers.contains(timer)) {
        let key = added.index_key(&key);
        let value = Bytes::new();
        effects.push(Effect::Write(StoreWrite::Put { table, key, value }));
    }
    if let Some(change) = entries {
        write_entries(group, &key, &change.writes, effects);
    }
    let table = Table::State(group);
    effects.push(Effect::Write(if row.is_empty() {
        StoreWrite::Delete { table, key }
    } else {
        StoreWrite::Put { table, key, value: row }
    }));
}

/// Takes timers out of the index, and appends the section with their events.
///
/// # Errors
/// If the group does not exist, or the section is malformed or belongs to another topic than its timer topic.
pub(crate) fn fire_timers(
    state: &mut StateMachine,
    group: GroupId,
    index_keys: Vec<Vec<u8>>,
    section: Attachment,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let found = state.groups.get(&group).ok_or(Refused::NoSuchGroup { group })?;
    let records = Records::parse(section.body).map_err(|_| Refused::Malformed)?;
    check_records(&records)?;
    if records.is_scheduled() || found.timer_topic(&state.topics) != Some(records.topic) {
        return Err(Refused::Malformed);
    }
    let first = state.topics.end(records.topic);
    let n_before = effects.len();
    append_records(state, section.at, &records, None, effects);
    cancellations::cancel_repeated_timers(state, group, &records, first, effects);
    // The leader must learn of a cancelled timer before it can deliver the event.
    effects.split_at_mut(n_before).1.sort_by_key(|it| !matches!(it, Effect::Cancelled { .. }));
    let found = group_mut(&mut state.groups, group).expect("just found");
    if let Some(subscription) = found.subscriptions.get_mut(&records.topic) {
        subscription.note_fired(&records, first);
    }
    let table = Table::Timers(group);
    let delete = |key: Vec<u8>| Effect::Write(StoreWrite::Delete { table, key: key.into() });
    effects.extend(index_keys.into_iter().map(delete));
    Ok(CommandReply::Done)
}

/// Checks that a seek delivers no event again that has changed a state. The proposer has checked that too, but
/// another seek or a new leader may have resumed delivery since then.
pub(crate) fn check_seek(
    state: &StateMachine,
    group: GroupId,
    TopicOffset { topic, offset: to }: TopicOffset,
) -> Result<(), Refused> {
    let is_stateful = state.groups.get(&group).is_some_and(|found| found.state.is_some());
    let end = state.topics.end(topic);
    let n_cancelled = state.replays().n_cancelled(group, TopicOffset::new(topic, to));
    match state.subscriptions().n_settled(group, topic, to.min(end)..end) {
        Some(n_settled) if is_stateful && n_settled > n_cancelled => Err(Refused::AppliesTwice),
        _ => Ok(()),
    }
}

/// Lets a group build its state again from the retained events.
///
/// A silent reset also replays the timers that have fired. Each of them takes its timer out of the new row at the same
/// place among the events of its key as before, so that this timer does not fire and emit a second time.
///
/// # Errors
/// If the group is not stateful, or [cannot be reset](check_reset) in this way.
pub(crate) fn reset_state(
    state: &mut StateMachine,
    group: GroupId,
    emits: ReplayEmits,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    check_reset(state, group, emits)?;
    let emits_again = emits == ReplayEmits::Again;
    let StateMachine { groups, topics, quota, applied, .. } = state;
    let found = group_mut(groups, group)?;
    let timer_topic = found.timer_topic(topics).ok_or(Refused::NotStateful)?;
    let keyed_topic = found.keyed_topic(topics);
    for topic in std::mem::take(&mut found.left_topics).into_keys() {
        effects.extend(forget_topic(group, &mut found.dead_letters, topic, *applied));
    }
    for topic in found.subscriptions.keys().copied().collect::<Vec<_>>() {
        let retained = topics.get(topic).expect("a topic that is read cannot be removed");
        // A cancelling event needs its steps for its compensation.
        let mut cancelling =
            found.steps.events_in(TopicOffset::range(topic, Offset::ZERO..retained.end));
        cancelling.retain(|&event| found.steps.is_cancelling(event));
        found.drop_steps(topic, quota, |offset, is_redriven| {
            is_redriven || cancelling.binary_search(&TopicOffset { topic, offset }).is_err()
        });
        found.dead_letters.settle(topic, Offset::ZERO..retained.end, quota);
        let is_made_by_group = topic == timer_topic || Some(topic) == keyed_topic;
        let to = if is_made_by_group && emits_again { retained.end } else { retained.start };
        found.seek(TopicOffset::new(topic, to), emits, topics, quota).expect("the offset exists");
        if !is_made_by_group && to > Offset::ZERO {
            found.missing_mut(topic).n_deleted = to.get();
            effects.push(Effect::Missed { group, topic, n_events: to.get() });
        }
        effects.extend(forget_topic(group, &mut found.dead_letters, topic, *applied));
    }
    found.state = Some(StateTotals::default());
    found.large_states = LargeStates::default();
    delete_state(group, effects);
    effects.push(Effect::SeekApplied(found.snapshot(group, topics)));
    asks::remove_asks_of(state, group, effects);
    if emits_again && let Some(topic) = keyed_topic {
        // The replay makes new copies, and a later silent reset would count the old ones too.
        retention::trim_all(state, topic, effects);
        state.added.replaced_copies.insert(topic, state.topics.end(topic));
    }
    Ok(CommandReply::Done)
}

/// Checks that a reset which emits again does not feed the group itself, and that its replay is allowed.
fn check_reset(state: &StateMachine, group: GroupId, emits: ReplayEmits) -> Result<(), Refused> {
    let found = state.groups.get(&group).ok_or(Refused::NoSuchGroup { group })?;
    let applies_twice = match emits {
        ReplayEmits::Once => state.replays().lacks_moved_timers(group),
        ReplayEmits::Again => found.handles_own_events || state.replays().shares_copies(group),
    };
    if applies_twice {
        return Err(Refused::AppliesTwice);
    }
    state.replays().check_full_replay(group, emits).map_err(|_| Refused::AppliesTwice)
}

/// Deletes all rows, entries and timers of a group.
pub(crate) fn delete_state(group: GroupId, effects: &mut Vec<Effect>) {
    for table in [Table::State(group), Table::Entries(group), Table::Timers(group)] {
        effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys: KeyRange::ALL }));
    }
}

impl StateMachine {
    /// `None` if the group has dropped no signal for a day before `now_ms`.
    pub fn unreceived_signals(&self, group: GroupId, now_ms: u64) -> Option<UnreceivedSignals> {
        self.added.unreceived.get(&group).copied().filter(|it| it.is_recent(now_ms))
    }
}

/// Counts the signals that a key's transaction has dropped.
fn note_unreceived(
    state: &mut StateMachine,
    group: GroupId,
    write: &RowWrite,
    events: &[SettledEvent],
) {
    let Some(n_dropped) = unreceived::n_dropped(write) else { return };
    let Some(last) = events.last() else { return };
    if state.version < ClusterVersion::SECOND {
        return;
    }
    let n_before = state.unreceived_signals(group, state.wall_ms).map_or(0, |it| it.n_signals);
    let counted = UnreceivedSignals {
        n_signals: n_before.saturating_add(n_dropped),
        last_event: last.position,
        last_ms: state.wall_ms,
    };
    let StateMachine { added, groups, .. } = state;
    added.unreceived.retain(|group, _| groups.contains_key(group));
    added.unreceived.insert(group, counted);
}
