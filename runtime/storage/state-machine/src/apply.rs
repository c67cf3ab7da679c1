//! Applies committed entries section by section, each completely or not at all.
//!
//! A published batch gets its offsets once, however often it is sent, and a duplicate gets none. An
//! outcome settles its event or counts a failed attempt. [`command`] has the administrative commands.

mod ask_commands;

mod asks;

mod audit;

mod cancel;
mod cells;

mod command;

mod cron;

mod dead_letters;

mod entries;

mod erase;

mod instances;

mod keyed_state;

mod late_data;

mod losses;

mod moves;

mod new_cluster;

mod patterns;

mod purge;

mod replays;

pub(crate) mod retract;

mod scheduled;

mod sources;

use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::answer::Answer;
use tidings_types::attachment::Attachment;
use tidings_types::credential::Forbidden;
use tidings_types::disk_share::Holder;
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::{
    Accepted, BatchReply, CommandReply, Effect, OffsetRange, OutcomeRefused, Refused,
};
use tidings_types::event::EventTiming;
use tidings_types::id::{GroupId, ProducerId, TopicId};
use tidings_types::layout::Malformed;
use tidings_types::layout::acks::{AckRange, Acks, cut_message};
use tidings_types::layout::command::{Command, DeadLetter};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::entry::{EntryData, SectionKind};
use tidings_types::layout::records::{EVENT_FIXED_BYTES, Event, Records};
use tidings_types::layout::reply::{Reply, answered_ticket};
use tidings_types::layout::transaction::Transaction;
use tidings_types::offset::{LogIndex, Offset, TopicOffset};
use tidings_types::retention::EventsSize;
use tidings_types::version::{ClusterVersion, UnknownVersion};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::erased_keys::ErasedKeys;
use crate::group::group_mut;
use crate::instances::Credentials;
use crate::producers::SequenceCheck;
use crate::recent_ids::{IdOrigin, Run, runs};
use crate::replay::LIMIT_EVERY_ENTRIES;
use crate::schedule::is_readable;
use crate::share_sizes::Share;
use crate::state::StateMachine;
use crate::topics::Topics;

/// The dead letters that a group may have on a full disk. One bad event would otherwise hold back the retention that
/// frees the disk.
const FULL_DISK_DEAD_LETTER_BYTES: u64 = 256 * 1_024;

/// Why a committed entry cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The entry cannot be parsed, although its checksum is valid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// From this entry on, only a newer program gets the same state as the other replicas.
    #[error(transparent)]
    Version(#[from] UnknownVersion),
}

impl StateMachine {
    /// Applies a committed entry and appends its effects. An entry without data, which a new leader
    /// proposes at the start of its term, only changes [`StateMachine::applied`].
    ///
    /// A malformed section is skipped and reported, either in the reply to its batch or as
    /// [`Effect::CommandApplied`] with its index. Usually only the header of a records section is
    /// checked: the leader has checked the events before, and every reader does so again.
    ///
    /// # Errors
    /// If the entry itself is malformed, or raises the version beyond this program; nothing is changed.
    ///
    /// # Panics
    /// If the entry was applied before.
    pub fn apply(
        &mut self,
        index: LogIndex,
        data: &Bytes,
        effects: &mut Vec<Effect>,
    ) -> Result<(), ApplyError> {
        assert!(index > self.applied, "entries are applied once and in order");
        if data.is_empty() {
            self.applied = index;
            return Ok(());
        }
        let entry = EntryData::parse(data.clone())?;
        let commands = entry.sections.iter().filter(|it| it.kind == SectionKind::Command);
        if let Some(raised) = commands.filter_map(|it| Command::raised_version(&it.body)).max() {
            ClusterVersion::known(raised.max(self.version).get().into())?;
        }
        self.applied = index;
        self.ts_ms = self.ts_ms.max(entry.ts_ms);
        self.wall_ms = entry.stored_ms;
        self.log_bytes += data.len() as u64;
        self.producers.expire(self.ts_ms);
        self.recent_ids.expire(self.ts_ms);
        if let Some(ancestry) = self.ancestry.as_mut().filter(|it| it.has_expired_keys(self.ts_ms))
        {
            Arc::make_mut(ancestry).erased_keys = ErasedKeys::default();
        }
        let n_before = effects.len();
        for (number, section) in (0_u16..).zip(entry.sections) {
            let body = section.body;
            let watched = late_data::is_watching(self).then(|| body.clone());
            let n_earlier = effects.len();
            let refusal = |outcome: Result<(), Refused>| outcome.err().map(Err);
            let reply = match section.kind {
                SectionKind::Records => refusal(apply_records(self, section.at, body, effects)),
                SectionKind::Acks => refusal(apply_acks(self, body, effects)),
                SectionKind::Transaction => {
                    refusal(apply_transaction(self, section.at, body, effects))
                }
                SectionKind::KeyTransactions => {
                    refusal(keyed_state::apply_key_transactions(self, section.at, body, effects))
                }
                SectionKind::Command => {
                    Some(command::apply(self, section.at, &body, entry.stored_ms, effects))
                }
            };
            self.follow_effects(n_earlier, effects);
            moves::journal(self, n_earlier, effects);
            effects.extend(reply.map(|reply| Effect::CommandApplied { section: number, reply }));
            if let Some(body) = watched {
                late_data::find(self, section.kind, body, effects.split_at(n_earlier).1);
            }
        }
        self.forget_old_answers();
        if index.get().is_multiple_of(LIMIT_EVERY_ENTRIES) {
            self.limit_replay_marks();
            self.limit_exceptions();
        }
        // After all sections: a purge deletes the entry with the events of all its sections.
        if effects.iter().skip(n_before).any(|effect| *effect == Effect::Checkpoint) {
            self.purge_points.add(self.purge_point());
            self.check_invariants();
        }
        Ok(())
    }
}

/// Applies a records section that starts at `at` in its entry's data.
///
/// # Errors
/// If the section is too malformed to identify its producer.
fn apply_records(
    state: &mut StateMachine,
    at: u32,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let Ok(records) = Records::parse(body) else {
        return Err(Refused::Malformed);
    };
    let producer = records.producer;
    let sequence = records.sequence;
    if producer == ProducerId::NONE {
        return accept_records(state, at, &records, effects).map(|_| ());
    }
    let answer = match state.producers.check(producer, sequence, state.ts_ms) {
        SequenceCheck::Known(answer) => answer.and_then(|offsets| {
            let duplicates =
                state.recent_ids.recall(&records, offsets, state.ts_ms, &state.requests);
            Ok((offsets, duplicates.ok_or(Refused::ResultExpired { sequence })?))
        }),
        SequenceCheck::Next => {
            let room = state.disk_shares.check_topic(records.topic, EventTiming::Immediate);
            let answer = room.and_then(|()| accept_records(state, at, &records, effects));
            let kept = answer.as_ref().map(|&(offsets, _)| offsets).map_err(Refused::clone);
            state.producers.record(producer, sequence, kept, state.ts_ms);
            answer
        }
    };
    let (result, duplicates) = match answer {
        Ok((offsets, duplicates)) => (Ok(offsets), duplicates),
        Err(refused) => (Err(refused), Vec::new()),
    };
    effects.push(Effect::BatchReply(BatchReply { producer, sequence, result, duplicates }));
    Ok(())
}

/// Assigns offsets to the events of a section. Returns them, and the duplicates, which get none.
///
/// # Errors
/// If the topic does not exist, the header is invalid, or the section is scheduled.
fn accept_records(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    effects: &mut Vec<Effect>,
) -> Result<(OffsetRange, Vec<Duplicate>), Refused> {
    if records.is_scheduled() {
        return Err(Refused::Malformed);
    }
    check_topic_records(state, records)?;
    Ok(append_records(state, at, records, None, effects))
}

/// Appends a section to its topic without its duplicates, after [`check_topic_records`].
fn append_records(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    emitter: Option<GroupId>,
    effects: &mut Vec<Effect>,
) -> (OffsetRange, Vec<Duplicate>) {
    let first = state.topics.end(records.topic);
    let duplicates = admit_ids(state, records, emitter, first);
    cells::note_indirect(state, records);
    (assign_offsets(state, at, records, &duplicates, effects), duplicates)
}

/// Appends events that have moved here with their partitions, and returns their first offset. Their ids are remembered,
/// but none of them is a duplicate.
fn append_moved(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    effects: &mut Vec<Effect>,
) -> Offset {
    let first = state.topics.end(records.topic);
    let share = || id_share(&state.topics, &state.credentials, records.topic);
    state.recent_ids.remember(records, first, state.ts_ms, share);
    assign_offsets(state, at, records, &[], effects).first
}

fn assign_offsets(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    duplicates: &[Duplicate],
    effects: &mut Vec<Effect>,
) -> OffsetRange {
    let topic = records.topic;
    let first = state.topics.end(topic);
    let index = state.applied;
    let stored = records.stored();
    let mut all = OffsetRange { topic, first, n_events: 0 };
    let mut uncompressed_bytes = 0;
    for Run { n_skipped_bytes, records } in runs(records, duplicates) {
        let n_events = records.n_events;
        let offset_range = OffsetRange { first: first.plus(all.n_events.into()), n_events, topic };
        all.n_events += n_events;
        uncompressed_bytes += records.n_bytes();
        if records.has_requests() {
            state.open_requests(&records, offset_range.first);
        }
        let accepted = Accepted { offset_range, index, at, n_skipped_bytes, stored, records };
        effects.push(Effect::Accepted(accepted));
    }
    debug_assert_eq!(
        all.n_events as usize + duplicates.len(),
        records.n_events as usize,
        "each event gets an offset or is a duplicate"
    );
    if all.n_events > 0 {
        // The share of the duplicates in the stored bytes is garbage. Compression is limited to a ratio that leaves each
        // event some bytes, which its span needs.
        let n_bytes = uncompressed_bytes * records.stored_bytes() / records.n_bytes();
        let size = EventsSize {
            n_events: all.n_events.into(),
            stored_bytes: n_bytes as u64,
            uncompressed_bytes: uncompressed_bytes as u64,
        };
        state.topics.assign_offsets(topic, size, state.ts_ms);
    }
    all
}

/// The share of the recent ids towards which those of a topic count: that of its publishers.
fn id_share(topics: &Topics, credentials: &Credentials, topic: TopicId) -> Share {
    let topic = &topics.get(topic).expect("the section was checked").name;
    let publishers = credentials.iter().filter(|(_, it)| it.permissions.may_publish(topic));
    publishers.fold(0, |seed, (name, _)| xxh3_64_with_seed(name.as_str().as_bytes(), seed))
}

/// Remembers the chosen ids of a section whose events are numbered from `first` on, and returns its duplicates.
fn admit_ids(
    state: &mut StateMachine,
    records: &Records,
    emitter: Option<GroupId>,
    first: Offset,
) -> Vec<Duplicate> {
    let share = || id_share(&state.topics, &state.credentials, records.topic);
    // An event from another cell names its emitter only in its source, which is compared anyway.
    let ownership = state.topics.ownership_of(records.topic).map(Arc::as_ref);
    let emitter = emitter.filter(|_| ownership.is_none());
    let origin = IdOrigin { emitter, ownership: ownership.filter(|_| !records.is_scheduled()) };
    let mut n_added_bytes = 0;
    let has_room = |event: &Event| {
        // Another cell has acknowledged an event from the broker, so only its answer can be refused.
        let address =
            event.reply_address().filter(|_| !records.is_scheduled() && !event.is_from_broker());
        let asked = address.and_then(|it| Some((it.caller, *state.group_ids.get(it.group)?)));
        asked.is_none_or(|(caller, group)| state.requests.admits(caller, group, &mut n_added_bytes))
    };
    state.recent_ids.admit(records, origin, first, state.ts_ms, &state.requests, share, has_room)
}

/// Appends or schedules a section that a handler of a group has emitted, after [`check_topic_records`]. The
/// handler has ended and gets no answer, so each duplicate is an effect. A reply answers its request instead.
fn emit_records(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    group: GroupId,
    effects: &mut Vec<Effect>,
) {
    if let Some(reply) = Reply::parse(records) {
        let event = records.events().flatten().next().expect("a reply has one event");
        return state.apply_reply(group, reply, event.key_hash, effects);
    }
    state.charge_overdraft(group, records);
    let duplicates = if records.is_scheduled() {
        scheduled::add_without_duplicates(state, records, Some(group), effects)
    } else {
        append_records(state, at, records, Some(group), effects).1
    };
    if duplicates.is_empty() {
        return; // The events need not be decompressed.
    }
    let topic = records.topic;
    let mut events = (0..).zip(records.events().flatten());
    let dropped = duplicates.iter().filter_map(|it| events.find(|(idx, _)| *idx == it.idx));
    effects.extend(dropped.map(|(_, event)| Effect::DuplicateEmitted { group, topic, event }));
}

/// Runs [`check_records`], and checks that the topic of the section exists and is not internal.
fn check_topic_records(state: &StateMachine, records: &Records) -> Result<(), Refused> {
    check_records(records)?;
    let topic = records.topic;
    let found = state.topics.get(topic).ok_or(Refused::NoSuchTopic { topic })?;
    Ok(Forbidden::check_public(&found.name)?)
}

/// Checks that the number of events is positive and possible for the size of the section. Events are
/// read only if the state needs their times or their ids.
fn check_records(records: &Records) -> Result<(), Refused> {
    let n_events_max = records.events_bytes() / EVENT_FIXED_BYTES;
    let can_be = records.n_events > 0
        && !records.is_reply()
        && !records.is_ask()
        && records.n_events as usize <= n_events_max
        && (!records.is_scheduled() || is_readable(records))
        && (!records.has_duplicate_checks() || records.check().is_ok());
    if can_be { Ok(()) } else { Err(Refused::Malformed) }
}

/// Size of a transaction section before the first emitted records, and of the length before each.
const TRANSACTION_HEADER_BYTES: u32 = 28;
const EMITTED_HEADER_BYTES: u32 = 4;

/// Applies an acks section.
fn apply_acks(
    state: &mut StateMachine,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let acks = Acks::parse(body).map_err(|_| Refused::Malformed)?;
    let StateMachine { groups, topics, quota, ts_ms, .. } = state;
    let mut found = group_mut(groups, acks.group).ok();
    if let Some(found) = &mut found {
        found.note_acks(&acks, topics, quota);
    }
    let Acks { group, topic, ranges, failed_attempts, are_gaps, .. } = acks;
    if are_gaps && let Some(found) = &mut found {
        let are_first = found.count_gaps(topic, &ranges);
        // Other groups want only the newest event of each key, and erased events must leave no trace.
        let compacts = topics.get(topic).is_some_and(|it| it.retention.compacts);
        if are_first && compacts && found.state.is_some() {
            effects.push(Effect::MissedCompacted { group, topic });
        }
    }
    for range in ranges {
        let result = match &mut found {
            Some(found) => found.ack(topic, range, topics, quota),
            None => Err(OutcomeRefused::NoSuchEvent),
        };
        effects.push(match result {
            Ok(()) => Effect::Settled { group, topic, range, dead: false },
            Err(why) => Effect::OutcomeRefused { group, topic, offset: range.start, why },
        });
    }
    for failure in failed_attempts {
        let result = match &mut found {
            Some(found) => found.fail(topic, &failure, *ts_ms, topics, quota),
            None => Err(OutcomeRefused::NoSuchEvent),
        };
        let offset = failure.offset;
        effects.push(match result {
            Ok(failures) => Effect::Failed { group, topic, offset, failures },
            Err(why) => Effect::OutcomeRefused { group, topic, offset, why },
        });
    }
    Ok(())
}

/// Applies a transaction section that starts at `at` in its entry's data, completely or not at all.
///
/// # Errors
/// If it is malformed or emits to a topic that does not exist.
fn apply_transaction(
    state: &mut StateMachine,
    at: u32,
    body: Bytes,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let transaction = Transaction::parse(body).map_err(|_| Refused::Malformed)?;
    let emitted = transaction.records().map_err(|_| Refused::Malformed)?;
    if emitted.iter().any(Records::is_ask) {
        return Err(Refused::Malformed);
    }
    check_emitted(state, &emitted)?;
    let Transaction { group, topic, offset, type_hash, epoch, .. } = transaction;
    let checked = match state.groups.get(&group) {
        Some(found) => found.check(topic, offset, epoch, &state.topics),
        None => Err(OutcomeRefused::NoSuchEvent),
    };
    if let Err(why) = checked {
        effects.push(Effect::OutcomeRefused { group, topic, offset, why });
        return Ok(());
    }
    let event = TopicOffset { topic, offset };
    if !state.groups.get(&group).is_some_and(|it| it.is_silent(event, type_hash)) {
        accept_emitted(state, at, &emitted, group, effects);
    }
    let found = group_mut(&mut state.groups, group).expect("just checked");
    found.note_success(event, type_hash, state.wall_ms);
    found.settle(topic, offset..offset.next(), &mut state.quota);
    effects.push(settled(group, topic, offset, false));
    Ok(())
}

/// Checks that the events which a handler has emitted can be stored. The caller checks the asks among them.
fn check_emitted(state: &StateMachine, emitted: &[Records]) -> Result<(), Refused> {
    for records in emitted.iter().filter(|it| !it.is_ask() && Reply::parse(it).is_none()) {
        check_topic_records(state, records)?;
        state.schedule.check_room(records, true)?;
    }
    Ok(())
}

/// Accepts the checked events of a transaction section that starts at `at`.
fn accept_emitted(
    state: &mut StateMachine,
    at: u32,
    emitted: &[Records],
    group: GroupId,
    effects: &mut Vec<Effect>,
) {
    let mut at = at + TRANSACTION_HEADER_BYTES;
    for records in emitted {
        at += EMITTED_HEADER_BYTES;
        emit_records(state, at, records, group, effects);
        at += records.stored_bytes() as u32;
    }
}

/// Applies the command that dead-letters an event at this wall time. A refused outcome is an effect
/// and not an error, unless an operator waits for the reply.
///
/// # Errors
/// If the group does not exist or the dead letter does not contain its event.
fn apply_dead_letter(
    state: &mut StateMachine,
    dead_letter: DeadLetter,
    wall_ms: u64,
    is_forced: bool,
    effects: &mut Vec<Effect>,
) -> Result<CommandReply, Refused> {
    let DeadLetter { group, topic, offset, epoch, .. } = dead_letter;
    let records = Bytes::from(dead_letter.records);
    let parsed = Records::parse(records.clone()).map_err(|_| Refused::Malformed)?;
    check_records(&parsed)?;
    if parsed.n_events != 1 || parsed.topic != topic {
        return Err(Refused::Malformed);
    }
    let dead_letter = DeadLetterRow {
        topic,
        offset,
        reason: dead_letter.reason,
        message: match dead_letter.message.as_str() {
            "" => last_error(state, group, topic, offset),
            message => cut_message(message).to_owned(),
        },
        attempts: dead_letter.attempts,
        dead_at_ms: wall_ms,
        added_at: state.applied,
        records,
        original: None,
        steps: Vec::new(),
        steps_discarded_ms: 0,
        trace: dead_letter.trace,
    };
    let StateMachine { groups, topics, quota, disk_shares, .. } = state;
    let found = group_mut(groups, group)?;
    let epoch = (!is_forced).then_some(epoch);
    // A redriven event still holds its space.
    let has_room = disk_shares.may_grow(Holder::DeadLetters(group))
        || found.dead_letters.held_bytes() < FULL_DISK_DEAD_LETTER_BYTES
        || found.dead_letters.is_redriven(topic, offset);
    let room = has_room.then_some(()).ok_or(OutcomeRefused::DeadLettersFull);
    match room.and_then(|()| found.add_dead_letter(dead_letter, epoch, topics, quota)) {
        Ok(row) => {
            effects.extend([settled(group, topic, offset, true), dead_letters::put(group, &row)]);
            let answer = Answer::DeadLetter(row.message.as_str().into());
            state.answer_settled(group, topic, offset..offset.next(), &answer, effects);
        }
        Err(why) if is_forced => return Err(Refused::Outcome(why)),
        Err(why) => effects.push(Effect::OutcomeRefused { group, topic, offset, why }),
    }
    Ok(CommandReply::Done)
}

/// Publishes the events with which a service has reacted to a dead letter. Sections of topics that were removed
/// meanwhile are dropped, and so are scheduled events beyond their quota, asks, and all replies except those to tickets.
fn emit_reaction(
    state: &mut StateMachine,
    group: GroupId,
    event: TopicOffset,
    emitted: Vec<Attachment>,
    effects: &mut Vec<Effect>,
) {
    let found = group_mut(&mut state.groups, group).expect("it has just got the dead letter");
    let subscription = found.subscriptions.get_mut(&event.topic);
    if let Some(subscription) = subscription.filter(|_| !emitted.is_empty()) {
        subscription.marks.note_reaction(event.offset);
    }
    for Attachment { at, body } in emitted {
        let Ok(records) = Records::parse(body) else { continue };
        let is_for_reaction =
            !records.is_ask() && (!records.is_reply() || answered_ticket(&records).is_some());
        if is_for_reaction && check_emitted(state, slice::from_ref(&records)).is_ok() {
            emit_records(state, at, &records, group, effects);
        }
    }
}

/// The text of the last failed attempt.
fn last_error(state: &StateMachine, group: GroupId, topic: TopicId, offset: Offset) -> String {
    let failed = state.groups.get(&group).and_then(|found| found.failed(topic, offset));
    failed.map(|failed| failed.message.as_ref().to_owned()).unwrap_or_default()
}

fn settled(group: GroupId, topic: TopicId, offset: Offset, dead: bool) -> Effect {
    Effect::Settled { group, topic, range: AckRange { start: offset, len: 1 }, dead }
}
