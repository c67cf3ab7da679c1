//! Appends events to their topics. A batch gets its offsets once, however often it is sent, and a duplicate gets none.

use std::sync::Arc;

use bytes::Bytes;
use tidings_types::credential::Forbidden;
use tidings_types::duplicate::Duplicate;
use tidings_types::effect::{Accepted, BatchReply, Effect, OffsetRange, Refused};
use tidings_types::event::EventTiming;
use tidings_types::id::{GroupId, ProducerId, TopicId};
use tidings_types::layout::records::{EVENT_FIXED_BYTES, Event, Records};
use tidings_types::offset::Offset;
use tidings_types::retention::EventsSize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::state::access::table::Credentials;
use crate::state::duplicates::producers::SequenceCheck;
use crate::state::duplicates::quota_sizes::QuotaId;
use crate::state::duplicates::recent_ids::{FreshRun, IdOrigin, runs};
use crate::state::scheduled::table::is_readable;
use crate::state::topics::table::Topics;
use crate::state::{StateMachine, requests};

/// Applies a records section that starts at `at` in its entry's data.
///
/// # Errors
/// If the section is too malformed to identify its producer.
pub(crate) fn apply_records(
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
            let duplicates = state.recent_ids.recall(
                &records,
                state.version,
                offsets,
                state.ts_ms,
                &state.requests,
            );
            Ok((offsets, duplicates.ok_or(Refused::ResultExpired { sequence })?))
        }),
        SequenceCheck::Next => {
            let capacity = state.disk_quotas.check_topic(records.topic, EventTiming::Immediate);
            let answer = capacity.and_then(|()| accept_records(state, at, &records, effects));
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
pub(crate) fn append_records(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    emitter: Option<GroupId>,
    effects: &mut Vec<Effect>,
) -> (OffsetRange, Vec<Duplicate>) {
    let first = state.topics.end(records.topic);
    let duplicates = admit_ids(state, records, emitter, first);
    (assign_offsets(state, at, records, &duplicates, effects), duplicates)
}

/// Appends events that have moved here with their partitions, and returns their first offset. Their ids are remembered,
/// but none of them is a duplicate.
pub(crate) fn append_moved(
    state: &mut StateMachine,
    at: u32,
    records: &Records,
    effects: &mut Vec<Effect>,
) -> Offset {
    let first = state.topics.end(records.topic);
    let quota = || id_quota(&state.topics, &state.credentials, records.topic);
    state.recent_ids.remember(records, state.version, first, state.ts_ms, quota);
    assign_offsets(state, at, records, &[], effects).first
}

pub(crate) fn assign_offsets(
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
    for FreshRun { n_skipped_bytes, records } in runs(records, duplicates) {
        let n_events = records.n_events;
        let offset_range = OffsetRange { first: first.plus(all.n_events.into()), n_events, topic };
        all.n_events += n_events;
        uncompressed_bytes += records.n_bytes();
        note_indirect(state, &records);
        if records.has_requests() {
            requests::open_requests(state, &records, offset_range.first, effects);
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
        // The quota of the duplicates in the stored bytes is garbage. Compression is limited to a ratio that leaves each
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

/// The quota of the recent ids towards which those of a topic count: that of its publishers.
fn id_quota(topics: &Topics, credentials: &Credentials, topic: TopicId) -> QuotaId {
    let topic = &topics.get(topic).expect("the section was checked").name;
    let publishers = credentials.iter().filter(|(_, it)| it.permissions.may_publish(topic));
    publishers.fold(0, |seed, (name, _)| xxh3_64_with_seed(name.as_str().as_bytes(), seed))
}

/// Remembers the chosen ids of a section whose events are numbered from `first` on, and returns its duplicates.
pub(crate) fn admit_ids(
    state: &mut StateMachine,
    records: &Records,
    emitter: Option<GroupId>,
    first: Offset,
) -> Vec<Duplicate> {
    let quota = || id_quota(&state.topics, &state.credentials, records.topic);
    // An event from another cell names its emitter only in its source, which is compared anyway.
    let ownership = state.topics.ownership_of(records.topic).map(Arc::as_ref);
    let emitter = if ownership.is_some() { None } else { emitter };
    let ownership = if records.is_scheduled() { None } else { ownership };
    let origin = IdOrigin { emitter, ownership, version: state.version };
    let mut n_added_bytes = 0;
    let has_capacity = |event: &Event| {
        // Another cell has acknowledged an event from the broker, so only its answer can be refused.
        let Some(address) = event.reply_address() else { return true };
        if records.is_scheduled() || event.is_from_broker() {
            return true;
        }
        let asked =
            state.group_ids.get(address.group).or_else(|| state.renamed_ids.get(address.group));
        let Some(&group) = asked else { return true };
        state.requests.admits(address.caller, group, &mut n_added_bytes)
    };
    state.recent_ids.admit(
        records,
        origin,
        first,
        state.ts_ms,
        &state.requests,
        quota,
        has_capacity,
    )
}

/// Runs [`check_records`], and checks that the topic of the section exists and is not internal.
pub(crate) fn check_topic_records(state: &StateMachine, records: &Records) -> Result<(), Refused> {
    check_records(records)?;
    let topic = records.topic;
    let found = state.topics.get(topic).ok_or(Refused::NoSuchTopic { topic })?;
    Ok(Forbidden::check_public(&found.name)?)
}

/// Checks that the number of events is positive and possible for the size of the section. Events are
/// read only if the state needs their times or their ids.
pub(crate) fn check_records(records: &Records) -> Result<(), Refused> {
    let n_events_max = records.events_bytes() / EVENT_FIXED_BYTES;
    let can_be = records.n_events > 0
        && !records.is_reply()
        && !records.is_ask()
        && !records.is_dead_letter()
        && records.n_events as usize <= n_events_max
        && (!records.is_scheduled() || is_readable(records))
        && (!records.has_duplicate_checks() || records.check().is_ok());
    if can_be { Ok(()) } else { Err(Refused::Malformed) }
}

/// Notes the stored events that this cell has to get back from the broker before later events can be direct.
fn note_indirect(state: &mut StateMachine, records: &Records) {
    if state.link.indirect.is_empty() {
        return;
    }
    let Some(ownership) = state.topics.ownership_of(records.topic) else { return };
    for event in records.events().flatten().filter(|it| !it.is_from_broker()) {
        if let Some(last) = state.link.indirect.get_mut(&ownership.partition_of(&event)) {
            *last = state.applied;
        }
    }
}
