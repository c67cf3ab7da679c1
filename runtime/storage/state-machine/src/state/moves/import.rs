//! The part of a move in the cell that gets partitions. Its commands have the ids of this cell.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::cell::moves::{MoveRefused, Offer, Release};
use tidings_types::cell::{Channel, ChannelCursor, LogPlace};
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::key::key_hash;
use tidings_types::layout::acks::{AckRange, Exception, ack_ranges};
use tidings_types::layout::cell_command::Note;
use tidings_types::layout::complete_ask::HashedKey;
use tidings_types::layout::headers::SOURCE;
use tidings_types::layout::journal::Journal;
use tidings_types::layout::records::{Event, Records};
use tidings_types::layout::transfer::{
    Fate, ImportStep, KeptAnswer, MovedAsk, MovedDeadLetter, MovedEvents, OpenDelivery, PlacedFate,
    Record, ReplayMark,
};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::ownership::Role;
use tidings_types::priority::Priority;
use tidings_types::step::StepRefused;
use tidings_types::store::{KeyRange, MoveTable, StoreWrite, Table, successor};

use crate::state::asks::complete;
use crate::state::asks::kept_ask::{EventTemplate, Item, ItemStage, KeptAsk};
use crate::state::cells::ownership;
use crate::state::groups::table::group_mut;
use crate::state::moves::common::{
    FIRST_VIRTUAL_OFFSET, advance_ingress, change_rows, clear, fence_ingress_topics,
    name_of_request, set_role, shifted,
};
use crate::state::moves::table::{Incoming, IncomingPhase};
use crate::state::requests::remote;
use crate::state::requests::table::{AskId, Asker, Request, ReturnAddress};
use crate::state::steps::table::Cancelling;
use crate::state::subscriptions::subscription::Subscription;
use crate::state::topics::append::{append_moved, check_records};
use crate::state::{StateMachine, dead_letters, passed_over, steps};

/// Begins an attempt for those partitions of an offer whose epochs this cell has not passed.
pub(super) fn begin(
    state: &mut StateMachine,
    offer: &Offer,
    attempt: u64,
    began_ms: u64,
    place: LogPlace,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let translation = state.moves().translate_offer(offer)?;
    let epochs = state.moves().coming_epochs(&offer.epochs);
    let role_of = |&partition: &u16| Some(state.cells().ownership()?.tenure(partition)?.role);
    let are_foreign = epochs.keys().all(|it| role_of(it) == Some(Role::Foreign));
    if state.moves().table().incoming.is_some() || epochs.is_empty() || !are_foreign {
        return Err(MoveRefused::Busy { cell: state.cells().cell_number() }.into());
    }
    for &partition in epochs.keys() {
        let tenure = ownership::ownership_mut(state).tenure_mut(partition).expect("it has a role");
        tenure.role = Role::Importing;
        tenure.since = place;
    }
    state.link.moves.incoming = Some(Arc::new(Incoming {
        from: offer.from,
        epochs,
        phase: if offer.is_frozen { IncomingPhase::Prepared } else { IncomingPhase::Copying },
        attempt,
        began_ms,
        next_part: 0,
        translation: Arc::new(translation),
        unpacked: Bytes::new(),
        catalog: Arc::new(state.moves().catalog()),
        steps: BTreeMap::new(),
        ask_events: BTreeMap::new(),
    }));
    state.cells().announce_ownership(effects);
    Ok(())
}

/// Records where the next leader goes on reading.
pub(super) fn note_offset(state: &mut StateMachine, next: u64) {
    let cursor = ChannelCursor { next, ..ChannelCursor::default() };
    state.link.cursors.insert(Channel::Moves(state.cells().cell_number()), Arc::new(cursor));
}

pub(super) fn step(
    state: &mut StateMachine,
    attempt: u64,
    number: u64,
    step: ImportStep,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let incoming = current(state, attempt)?;
    // A restored cell reads attempts again that nobody would repeat.
    let may_restart = incoming.phase == IncomingPhase::Copying && state.link.recovery.is_none();
    if number != incoming.next_part || incoming.phase >= IncomingPhase::Complete {
        return Err(Refused::CellChanged);
    } else if may_restart && *incoming.catalog != state.moves().catalog() {
        return Err(MoveRefused::CatalogChanged { cell: state.cells().cell_number() }.into());
    }
    match step {
        ImportStep::Rows(changes) => change_rows(state, changes, effects),
        ImportStep::History(events) => {
            let sections = check_sections(state, &events)?;
            append(state, &sections, events, effects);
        }
        ImportStep::Prepare => incoming_mut(state).phase = IncomingPhase::Prepared,
        ImportStep::Complete => incoming_mut(state).phase = IncomingPhase::Complete,
    }
    incoming_mut(state).next_part += 1;
    Ok(())
}

pub(super) fn give_up(
    state: &mut StateMachine,
    attempt: u64,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let incoming = current(state, attempt)?;
    if incoming.phase == IncomingPhase::Unpacking {
        return Err(Refused::CellChanged);
    }
    let epochs = incoming.epochs.clone();
    set_role(state, epochs.keys(), Role::Vacated);
    state.link.moves.incoming = None;
    effects.push(clear(MoveTable::Staged));
    state.cells().announce_ownership(effects);
    Ok(())
}

/// Leaves partitions out of the incoming move of a restored cell, which has passed them on since its backup.
pub(super) fn forget(
    state: &mut StateMachine,
    epochs: &BTreeMap<u16, u32>,
    effects: &mut Vec<Effect>,
) {
    let Some(incoming) = state.link.moves.incoming.as_mut().map(Arc::make_mut) else { return };
    incoming.epochs.retain(|partition, _| !epochs.contains_key(partition));
    if incoming.epochs.is_empty() {
        state.link.moves.incoming = None;
        effects.push(clear(MoveTable::Staged));
    }
}

pub(super) fn end(
    state: &mut StateMachine,
    from: u16,
    release: &Release,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let incoming =
        state.moves().table().incoming.clone().filter(|it| it.is_ended_by(from, release));
    for (&partition, &epoch) in &incoming.ok_or(Refused::CellChanged)?.epochs {
        let tenure =
            ownership::ownership_mut(state).tenure_mut(partition).expect("it is importing");
        tenure.role = Role::Arriving;
        tenure.epoch = epoch;
    }
    incoming_mut(state).phase = IncomingPhase::Unpacking;
    state.cells().announce_ownership(effects);
    Ok(())
}

/// Applies the staged records after the start of `keys` and through their end. An empty end says that none is left.
pub(super) fn unpack(
    state: &mut StateMachine,
    attempt: u64,
    keys: Range<Bytes>,
    records: Vec<Record>,
    events: MovedEvents,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let incoming = current(state, attempt)?;
    if incoming.phase != IncomingPhase::Unpacking || incoming.unpacked != keys.start {
        return Err(Refused::CellChanged);
    }
    let new_steps = records.iter().filter_map(|record| match record {
        Record::Steps { journal, .. } => Some(journal),
        _ => None,
    });
    let step_bytes: usize = incoming.steps.values().chain(new_steps).map(Journal::n_bytes).sum();
    if state.quota.step_bytes() + step_bytes > state.quota.step_capacity_bytes() {
        return Err(Refused::Step(StepRefused::NoCapacity));
    }
    let sections = check_sections(state, &events)?;

    let precedes_events = |record: &Record| {
        matches!(
            record,
            Record::AskRows { .. } | Record::CancelledTimer { .. } | Record::Steps { .. }
        )
    };
    let (before, after): (Vec<_>, Vec<_>) = records.into_iter().partition(precedes_events);
    before.into_iter().for_each(|record| apply_record(state, record, effects));
    append(state, &sections, events, effects);
    after.into_iter().for_each(|record| apply_record(state, record, effects));

    if keys.end.is_empty() {
        state.link.moves.incoming = None;
        effects.push(clear(MoveTable::Staged));
    } else {
        let applied = KeyRange { start: Bytes::new(), end: Some(successor(&keys.end)) };
        let table = Table::Move(MoveTable::Staged);
        effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys: applied }));
        incoming_mut(state).unpacked = keys.end;
    }
    Ok(())
}

fn apply_record(state: &mut StateMachine, record: Record, effects: &mut Vec<Effect>) {
    match record {
        Record::AskRows { group, rows, .. } => {
            let put = |(key, value)| {
                Effect::Write(StoreWrite::Put { table: Table::Asks(group), key, value })
            };
            effects.extend(rows.into_iter().map(put));
        }
        Record::CancelledTimer { group, timer } => {
            if let Ok(found) = group_mut(&mut state.groups, group) {
                found.cancellations.timers.push(timer);
            }
        }
        Record::Steps { group, event, journal, .. } => {
            incoming_mut(state).steps.insert((group, event), journal);
        }
        Record::Ask(ask) => add_ask(state, ask, effects),
        Record::Schedule { name, next_ms, .. } => state.cron.set_next(&name, next_ms),
        Record::Partition { partition, cursor, source_offsets } => {
            state.link.cursors.insert(Channel::Partition(partition), Arc::new(cursor));
            for (topic, source_offset) in source_offsets {
                advance_ingress(state, topic, BTreeMap::from([(partition.into(), source_offset)]));
            }
        }
        Record::Acquire => {
            let epochs = incoming_mut(state).epochs.clone();
            set_role(state, epochs.keys(), Role::Owned);
            let applied = state.applied;
            state.link.indirect.extend(epochs.keys().map(|&partition| (partition, applied)));
            fence_ingress_topics(state);
            state.cells().announce_ownership(effects);
        }
        // The proposer has made sections of them.
        Record::Event(_) => {}
    }
}

fn check_sections(state: &StateMachine, events: &MovedEvents) -> Result<Vec<Records>, Refused> {
    let check = |body: &Bytes| {
        let records = Records::parse(body.clone()).map_err(|_| Refused::Malformed)?;
        check_records(&records)?;
        let topic = records.topic;
        state.topics.get(topic).ok_or(Refused::NoSuchTopic { topic })?;
        if records.is_scheduled() { Err(Refused::Malformed) } else { Ok(records) }
    };
    events.sections.iter().map(|section| check(&section.body)).collect()
}

/// Appends events, and settles them in each group that is no read model, unless their fates say otherwise.
fn append(
    state: &mut StateMachine,
    sections: &[Records],
    MovedEvents { sections: attachments, fates }: MovedEvents,
    effects: &mut Vec<Effect>,
) {
    let mut fates = fates.into_iter().peekable();
    for ((number, records), attachment) in (0..).zip(sections).zip(attachments) {
        let mut of_section: BTreeMap<u32, PlacedFate> = BTreeMap::new();
        while let Some(placed) = fates.next_if(|it| it.section == number) {
            of_section.insert(placed.idx, placed);
        }
        let topic = records.topic;
        let first = append_moved(state, attachment.at, records, effects);
        for group in state.moves().lasting_readers(topic).collect::<Vec<_>>() {
            note_own_events(state, group, records);
            let is_open = |idx: &u32| {
                of_section
                    .get(idx)
                    .is_some_and(|it| it.fate.open.iter().any(|it| it.group == group))
            };
            let settled = (0..records.n_events).filter(|idx| !is_open(idx));
            let mut offsets: Vec<_> = settled.map(|idx| first.plus(idx.into())).collect();
            let is_unknown_to_sender =
                state.moves().table().incoming.as_ref().is_some_and(|incoming| {
                    !incoming.translation.groups.values().any(|&known| known == group)
                });
            let mark_of = |idx: u32| of_section.get(&idx)?.fate.marks.get(&group).copied();
            note_passed_over(state, group, records, first, mark_of);
            let found = group_mut(&mut state.groups, group).expect("it reads the topic");
            let subscription = found.subscriptions.get_mut(&topic).expect("it reads the topic");
            subscription.marks.moved_until = first.plus(records.n_events.into());
            adopt_marks(subscription, records, first, mark_of, &offsets);
            if is_unknown_to_sender && records.n_events > 0 {
                let events = first..first.plus(records.n_events.into());
                subscription.exceptions.set_all(events, Exception::NeverDelivered);
            }
            for (&idx, placed) in &of_section {
                if let Some(&exception) = placed.fate.exceptions.get(&group)
                    && idx < records.n_events
                {
                    subscription.exceptions.set(first.plus(idx.into()), exception);
                }
            }
            for range in ack_ranges(&mut offsets) {
                found.settle(
                    topic,
                    range.start..range.start.plus(range.len.into()),
                    &mut state.quota,
                );
                effects.push(Effect::Settled { group, topic, range, dead: false });
            }
        }
        if of_section.is_empty() {
            continue;
        }
        for (idx, event) in (0..records.n_events).zip(records.events().flatten()) {
            if let Some(placed) = of_section.remove(&idx) {
                let position = TopicOffset::new(topic, first.plus(idx.into()));
                resume(state, records, position, &event, placed, effects);
            }
        }
    }
}

/// Lets a later handler get the events from `first` on that the group has passed over in their old cell.
fn note_passed_over(
    state: &mut StateMachine,
    group: GroupId,
    records: &Records,
    first: Offset,
    mark_of: impl Fn(u32) -> Option<ReplayMark>,
) {
    let is_ignored = |idx| mark_of(idx) == Some(ReplayMark::Ignored);
    if !(0..records.n_events).any(is_ignored) {
        return; // The events need not be decompressed.
    }
    let mut ignored = Vec::new();
    for (idx, event) in (0..records.n_events).zip(records.events().flatten()) {
        if is_ignored(idx) {
            let position = TopicOffset::new(records.topic, first.plus(idx.into()));
            ignored.push((position, event.type_hash()));
        }
    }
    passed_over::note(state, group, ignored.into_iter());
}

/// Takes the marks of the events that were appended from `first` on. Those at the ascending offsets `settled` are about
/// to be settled.
fn adopt_marks(
    subscription: &mut Subscription,
    records: &Records,
    first: Offset,
    mark_of: impl Fn(u32) -> Option<ReplayMark>,
    settled: &[Offset],
) {
    let has_marks = (0..records.n_events).any(|idx| mark_of(idx).is_some());
    if !has_marks && !subscription.marks.has_ignored_types() {
        return; // The events need not be decompressed.
    }
    // A success is noted only for a type that has its own marks, so the successes come last.
    let mut successes = Vec::new();
    for (idx, event) in (0..records.n_events).zip(records.events().flatten()) {
        let offset = first.plus(idx.into());
        let type_hash = event.type_hash();
        if let Some(mark) = mark_of(idx) {
            subscription.adopt_mark(offset, type_hash, mark);
        } else if settled.binary_search(&offset).is_ok() {
            successes.push((offset, type_hash));
        }
    }
    for (offset, type_hash) in successes {
        subscription.marks.note_success(offset, type_hash);
    }
}

/// Lets the log refuse a reset that emits again, if a stateful group has handled its own events in the old cell.
fn note_own_events(state: &mut StateMachine, group: GroupId, records: &Records) {
    let found = state.groups.get(&group).filter(|it| it.state.is_some() && !it.handles_own_events);
    let Some(found) = found.filter(|_| state.cells().is_shared(records.topic)) else { return };
    let name = state.topic_name(records.topic).filter(|name| !name.is_keyed_topic());
    let Some(topic) = name.map(|name| name.shown()) else { return };
    let is_own = |event: Event| {
        event.header(SOURCE) == Some(found.name.as_str())
            && found.filters.matches(topic, event.kind())
    };
    if records.events().flatten().any(is_own) {
        group_mut(&mut state.groups, group).expect("just found").handles_own_events = true;
    }
}

/// Goes on with an event, which has just got this position, where its old cell has stopped.
fn resume(
    state: &mut StateMachine,
    records: &Records,
    position: TopicOffset,
    event: &Event,
    PlacedFate { source, fate, .. }: PlacedFate,
    effects: &mut Vec<Effect>,
) {
    if let Some(ask) =
        state.topics().is_timer_topic(position.topic).then(|| fate.ask_of(event)).flatten()
    {
        incoming_mut(state).ask_events.entry(ask).or_default().push(position.offset);
    }
    let Fate { open, is_awaited, answer, dead_letter, .. } = fate;
    let TopicOffset { topic, offset } = position;
    for OpenDelivery { group, failures, message, is_cancelling } in open {
        let journal = incoming_mut(state).steps.remove(&(group, source));
        let Ok(found) = group_mut(&mut state.groups, group) else { continue };
        let subscription = found.subscriptions.get_mut(&topic);
        let Some(subscription) = subscription.filter(|it| !it.cursor().is_acked(offset)) else {
            if let Some(journal) = &journal {
                steps::delete_results(group, topic, journal, effects);
            }
            continue;
        };
        if failures.attempts > 0 && subscription.failed(offset).is_none() {
            let failures = shifted(failures, state.wall_ms, state.ts_ms);
            subscription.adopt_failures(offset, failures, &message, &mut state.quota);
            effects.push(Effect::Failed { group, topic, offset, failures });
        }
        if let Some(journal) = journal {
            found.steps.insert(position, event.key_hash, journal, &mut state.quota);
        }
        if is_cancelling {
            found.steps.set_cancelling(position, Cancelling::Seen);
            found.note_cancelled(position, event.key_hash, None);
        }
    }
    if is_awaited {
        let channel = Channel::Cell(incoming_mut(state).from);
        let address =
            ReturnAddress { channel, request: state.requests().request_name(topic, event) };
        remote::open_remote_request(state, records, position, event, address, effects);
    } else if let Some(answer) = answer {
        keep_answer(state, records, position, event, answer, effects);
    }
    if let Some(dead_letter) = dead_letter {
        add_dead_letter(state, position, *dead_letter, effects);
    }
}

/// Keeps the answer to a request for a caller who repeats it.
fn keep_answer(
    state: &mut StateMachine,
    records: &Records,
    position: TopicOffset,
    event: &Event,
    answer: KeptAnswer,
    effects: &mut Vec<Effect>,
) {
    let Some(address) = event.reply_address() else { return };
    let Some(group) = state.groups().asked_as(address.group) else { return };
    let fingerprint = state.requests().fingerprint(records, event);
    let Some(fingerprint) = fingerprint.filter(|it| state.requests.offset_of(it).is_none()) else {
        return;
    };
    let asker = Asker::Caller { name: address.caller.map(Arc::from), fingerprint };
    let kept = state.requests().new_request(group, asker, event);
    match answer {
        KeptAnswer::Given(answer) => {
            state.requests.keep_answer(position, &kept, &answer, state.ts_ms, effects);
        }
        // No sender passes on an address in its own store.
        KeptAnswer::InRow(_) => {}
        KeptAnswer::Pending { position: source, identity } => {
            let request = state.requests().request_name(position.topic, event);
            let watch = Note::Watch {
                position: source,
                identity,
                cell: state.cells().cell_number(),
                request,
            };
            let old_cell = Channel::Cell(incoming_mut(state).from);
            remote::send_note(state, old_cell, watch, 0, effects);
            let stage = state.requests().forwarded_stage(request);
            state.requests.insert(position, Request { stage, ..kept });
        }
    }
}

fn add_dead_letter(
    state: &mut StateMachine,
    position: TopicOffset,
    MovedDeadLetter { group, mut row, is_redriven }: MovedDeadLetter,
    effects: &mut Vec<Effect>,
) {
    let Ok(found) = group_mut(&mut state.groups, group) else { return };
    row.offset = position.offset;
    row.added_at = state.applied;
    // The quota was checked before the move. A dead letter that exceeds it now has no other place.
    let bytes_max = mem::replace(&mut found.dead_letters.bytes_max, u64::MAX);
    let added = found.dead_letters.add(row, &mut state.quota);
    found.dead_letters.bytes_max = bytes_max;
    let Some(row) = added else { return };
    if let Some(subscription) = found.subscriptions.get_mut(&position.topic) {
        subscription.marks.note_unhandled(position.offset);
        subscription.exceptions.set(position.offset, Exception::DeadLettered);
    }
    effects.push(dead_letters::put(group, &row));
    if !is_redriven {
        // The row that came with its results still has the old offset.
        steps::take_from_dead_letter(
            group,
            &mut found.ended_journals,
            &row,
            state.applied,
            effects,
        );
    }
    steps::keep_for_dead_letter(group, &mut found.ended_journals, &row, effects);
    if is_redriven {
        // Without capacity, it stays a dead letter.
        let read_at = state.applied;
        _ = dead_letters::redrive(state, group, read_at, vec![row], effects);
    }
}

fn add_ask(state: &mut StateMachine, moved: MovedAsk, effects: &mut Vec<Effect>) {
    let MovedAsk {
        id,
        group,
        key,
        event_id,
        kind,
        headers,
        stored_bytes,
        items,
        deadline_ms,
        late,
    } = moved;
    let events = incoming_mut(state).ask_events.remove(&id).unwrap_or_default();
    let timer_topic = state.groups.get(&group).and_then(|it| it.timer_topic(&state.topics));
    let ask = AskId::new(id);
    let Some(topic) = timer_topic.filter(|_| state.asks.get(ask).is_none()) else { return };
    let mut kept = KeptAsk {
        id: ask,
        group,
        key: HashedKey { topic, hash: key_hash(&key, "") },
        made_at: state.applied,
        origin: None,
        stored_bytes: stored_bytes as usize,
        items: Vec::with_capacity(items.len()),
        event: EventTemplate { id: event_id, kind, key, headers },
        events: events.clone(),
        deadline_ms,
        n_awaited: 0,
        late,
        queue: VecDeque::new(),
        queue_bytes: 0,
        priority: Priority::Normal,
    };
    for (idx, moved) in (0..).zip(items) {
        let HashedKey { topic, hash: key_hash } = moved.key;
        let mut stage = ItemStage::Closed;
        if moved.awaited.is_some() {
            let name = name_of_request(id, idx);
            let offset = FIRST_VIRTUAL_OFFSET.plus(name.0);
            let request = Request {
                group,
                asker: Asker::Ask { ask, idx },
                identity: 0,
                key_hash,
                appended_at: state.applied,
                stage: state.requests().forwarded_stage(name),
                return_to: Vec::new(),
            };
            state.requests.insert(TopicOffset { topic, offset }, request);
            stage = ItemStage::Open(offset);
            kept.n_awaited += 1;
        }
        kept.items.push(Item {
            group: moved.awaited.unwrap_or_default(),
            topic,
            key_hash,
            stage,
            is_cancellable: false,
        });
    }
    state.asks.adopt(kept);
    complete::store_if_complete(state, ask, effects);
    repeat_settled(state, group, topic, &events, effects);
}

/// Tells the leader again of events that a handler has settled before their ask was there to be discarded.
fn repeat_settled(
    state: &StateMachine,
    group: GroupId,
    topic: TopicId,
    events: &[Offset],
    effects: &mut Vec<Effect>,
) {
    let Some(found) = state.groups.get(&group) else { return };
    for &start in events.iter().filter(|&&it| found.check_open(topic, it, &state.topics).is_err()) {
        effects.push(Effect::Settled {
            group,
            topic,
            range: AckRange { start, len: 1 },
            dead: false,
        });
    }
}

fn current(state: &StateMachine, attempt: u64) -> Result<&Incoming, Refused> {
    state
        .moves()
        .table()
        .incoming
        .as_deref()
        .filter(|it| it.attempt == attempt)
        .ok_or(Refused::CellChanged)
}

fn incoming_mut(state: &mut StateMachine) -> &mut Incoming {
    Arc::make_mut(state.link.moves.incoming.as_mut().expect("checked by the caller"))
}
