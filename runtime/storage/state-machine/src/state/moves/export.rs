//! The part of a move in the cell that gives partitions away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use tidings_types::cell::mirror::Stamp;
use tidings_types::cell::moves::{Catalog, MoveRefused, Release};
use tidings_types::cell::{CELLS_MAX, Channel, LogPlace, partition_key};
use tidings_types::codec;
use tidings_types::effect::{Effect, Refused};
use tidings_types::id::{GroupId, TopicId};
use tidings_types::layout::acks::{AckRange, Exception, ack_ranges};
use tidings_types::layout::ask_rows::rows_of;
use tidings_types::layout::cell_command::RequestName;
use tidings_types::layout::records::only_event;
use tidings_types::layout::transfer::{
    ExportStep, MovedAsk, MovedEvent, MovedItem, OpenDelivery, Rank, Record, Selection, TakenEvent,
    batches,
};
use tidings_types::offset::{Offset, TopicOffset};
use tidings_types::ownership::Role;
use tidings_types::store::{KeyRange, MoveTable, StoreWrite, Table};

use crate::state::StateMachine;
use crate::state::asks::kept_ask::{Item, ItemStage, KeptAsk};
use crate::state::asks::pages::Update;
use crate::state::cells::ownership;
use crate::state::groups::table::group_mut;
use crate::state::moves::common::{
    FIRST_VIRTUAL_OFFSET, advance_ingress, clear, fence_ingress_topics, ingress_of,
    name_of_request, set_role, shifted,
};
use crate::state::moves::table::{Outgoing, OutgoingPhase};
use crate::state::requests::table::{AskId, Asker, Request, ReturnAddress, Stage};

/// The size of the journal from which on its attempt is given up, because the receiver does not keep up.
const JOURNAL_BYTES_MAX: u64 = if cfg!(test) { 1 << 20 } else { 1 << 30 };
/// The memory of the asks that one command takes.
const TAKEN_ASKS_BYTES: usize = 4 << 20;

pub(super) fn start(
    state: &mut StateMachine,
    to: u16,
    partitions: &BTreeSet<u16>,
    n_bytes: u64,
) -> Result<(), Refused> {
    let known = state.moves().table().outgoing.as_ref();
    if known.is_some_and(|it| it.to == to && it.epochs.keys().eq(partitions)) {
        return Ok(());
    } else if !(1..=CELLS_MAX).contains(&to) {
        return Err(MoveRefused::NoSuchCell { cell: to }.into());
    }
    let offer = state.moves().offer_of(to, partitions)?;
    state.link.moves.outgoing = Some(Arc::new(Outgoing {
        to,
        epochs: offer.epochs,
        phase: OutgoingPhase::Copying,
        started_at: state.applied,
        began_ms: state.wall_ms,
        n_bytes,
        n_copied_bytes: 0,
        n_attempts: 0,
        attempt: None,
        catalog: Arc::new(offer.catalog),
        journal: 0..0,
        taken_from: None,
        taken_asks: Arc::default(),
    }));
    Ok(())
}

pub(super) fn abort(state: &mut StateMachine, effects: &mut Vec<Effect>) -> Result<(), Refused> {
    match state.moves().table().outgoing.as_ref().map(|it| it.phase) {
        None => Err(MoveRefused::NoMove { cell: state.cells().cell_number() }.into()),
        Some(OutgoingPhase::Copying) => {
            end(state, effects);
            Ok(())
        }
        Some(_) => Err(MoveRefused::TooLate.into()),
    }
}

pub(super) fn begin(
    state: &mut StateMachine,
    attempt: u64,
    catalog: Catalog,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let moves = state.moves().table();
    let known = moves.outgoing.as_ref().filter(|_| attempt > moves.last_attempt);
    let known = known.ok_or(Refused::CellChanged)?;
    if known.phase == OutgoingPhase::Copying {
        state.moves().check_state_is_shared(&catalog)?;
    } else if *known.catalog != catalog {
        return Err(Refused::CellChanged);
    }
    state.link.moves.last_attempt = attempt;
    let outgoing = outgoing_mut(state);
    outgoing.attempt = Some(attempt);
    outgoing.n_attempts = outgoing.n_attempts.saturating_add(1);
    outgoing.n_copied_bytes = 0;
    outgoing.catalog = Arc::new(catalog);
    outgoing.journal = 0..0;
    effects.push(clear(MoveTable::Journal));
    Ok(())
}

pub(super) fn step(
    state: &mut StateMachine,
    attempt: u64,
    step: ExportStep,
    place: LogPlace,
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    let outgoing = state.moves().table().outgoing.as_ref().ok_or(Refused::CellChanged)?;
    let phase = outgoing.phase;
    // The end of a move needs no data, so any leader can record it.
    if outgoing.attempt != Some(attempt) && step != ExportStep::Finish {
        return Err(Refused::CellChanged);
    } else if phase == OutgoingPhase::Copying && *outgoing.catalog != state.moves().catalog() {
        return Err(MoveRefused::CatalogChanged { cell: state.cells().cell_number() }.into());
    }
    let epochs = outgoing.epochs.clone();
    let to = outgoing.to;
    match (step, phase) {
        (ExportStep::Progress { journal_start, n_copied_bytes }, _) => {
            let outgoing = outgoing_mut(state);
            outgoing.n_copied_bytes = n_copied_bytes;
            outgoing.journal.start =
                journal_start.max(outgoing.journal.start).min(outgoing.journal.end);
            let end = Some(Bytes::copy_from_slice(&outgoing.journal.start.to_be_bytes()));
            let keys = KeyRange { start: Bytes::new(), end };
            let table = Table::Move(MoveTable::Journal);
            effects.push(Effect::Write(StoreWrite::DeleteRange { table, keys }));
        }
        (ExportStep::Freeze, OutgoingPhase::Copying) => {
            state.moves().check_state_is_shared(&state.moves().catalog())?;
            close(state, &epochs, place, Role::Frozen);
            outgoing_mut(state).phase = OutgoingPhase::Frozen;
            state.cells().announce_ownership(effects);
        }
        (ExportStep::Take(events), OutgoingPhase::Frozen) => take(state, events, effects),
        (ExportStep::Seal, OutgoingPhase::Frozen) => seal(state, &epochs, effects),
        (ExportStep::Release, OutgoingPhase::Sealed) => {
            outgoing_mut(state).phase = OutgoingPhase::Released;
            Arc::make_mut(&mut state.link.moves.releases)
                .insert(to, Release { to, epochs, attempt });
        }
        (ExportStep::Finish, OutgoingPhase::Released) if is_released_in(state, to, attempt) => {
            end(state, effects);
            vacate(state, &epochs);
            state.cells().announce_ownership(effects);
        }
        // These are repeats.
        (ExportStep::Freeze | ExportStep::Take(_) | ExportStep::Seal, _)
            if phase > OutgoingPhase::Copying => {}
        (ExportStep::Release, OutgoingPhase::Released) => {}
        _ => return Err(Refused::CellChanged),
    }
    Ok(())
}

fn is_released_in(state: &StateMachine, to: u16, attempt: u64) -> bool {
    state.moves().table().releases.get(&to).is_some_and(|it| it.attempt == attempt)
}

/// Adds the writes for moving keys among the effects from the index `first` on to the journal.
pub(crate) fn journal(state: &mut StateMachine, first: usize, effects: &mut Vec<Effect>) {
    let outgoing = state.moves().table().outgoing.as_ref();
    let outgoing = outgoing.filter(|it| it.attempt.is_some() && it.phase < OutgoingPhase::Sealed);
    let Some((outgoing, cell)) = outgoing.zip(state.cell()) else { return };
    let selection = Selection { cell, epochs: &outgoing.epochs, catalog: &outgoing.catalog };
    let writes = effects.iter().skip(first).filter_map(|effect| match effect {
        Effect::Write(write) => selection.for_receiver(write),
        _ => None,
    });
    for batch in batches(writes.collect(), codec::encoded_bytes) {
        let positions = &mut outgoing_mut(state).journal;
        let key = Bytes::copy_from_slice(&positions.end.to_be_bytes());
        let value = Bytes::from(codec::encode(&batch));
        positions.end += value.len() as u64;
        let table = Table::Move(MoveTable::Journal);
        effects.push(Effect::Write(StoreWrite::Put { table, key, value }));
        if positions.end - positions.start > JOURNAL_BYTES_MAX {
            outgoing_mut(state).attempt = None;
            effects.extend([clear(MoveTable::Journal), Effect::CellChanged]);
            return;
        }
    }
}

/// Lets no further event of some partitions in.
fn close(state: &mut StateMachine, epochs: &BTreeMap<u16, u32>, place: LogPlace, role: Role) {
    set_role(state, epochs.keys(), role);
    for partition in epochs.keys() {
        state.link.indirect.remove(partition);
        if let Some(tenure) = ownership::ownership_mut(state).tenure_mut(*partition) {
            tenure.end_direct(place);
            tenure.end_founding(place);
        }
    }
    fence_ingress_topics(state);
}

fn take(state: &mut StateMachine, events: Vec<TakenEvent>, effects: &mut Vec<Effect>) {
    let mut settled = Settled::default();
    for TakenEvent { place, position, event } in events {
        // The record of an event that is taken again would say that it is settled.
        let order = (place, position.offset);
        let taken_from = &mut outgoing_mut(state).taken_from;
        if taken_from.is_some_and(|taken| taken <= order) {
            continue;
        }
        *taken_from = Some(order);
        let key_with = |last: &[u8]| {
            let index = place.index.get().to_be_bytes();
            Rank::Event.key(&[
                &index,
                &place.at.to_be_bytes(),
                &position.offset.get().to_be_bytes(),
                last,
            ])
        };
        let mut fate = state.moves().settled_fate(position, event.type_hash());
        for group in open_in(state, position) {
            let found = group_mut(&mut state.groups, group).expect("it has the event");
            let failed = found.failed(position.topic, position.offset);
            let message = failed.map(|it| it.message.to_string()).unwrap_or_default();
            let failures = failed.map(|it| shifted(it.failures, state.ts_ms, state.wall_ms));
            let is_cancelling = found.steps.is_cancelling(position);
            fate.open.push(OpenDelivery {
                group,
                failures: failures.unwrap_or_default(),
                message,
                is_cancelling,
            });
            if let Some(journal) = found.steps.take(position, &mut state.quota) {
                let key = Bytes::copy_from_slice(partition_key(event.key(), event.id()));
                let record = Record::Steps { group, key, event: position, journal };
                let last = [&[0][..], &group.get().to_be_bytes()].concat();
                keep(&record, key_with(&last), effects);
            }
            settled.add(group, position);
        }
        let name = state.requests().request_name(position.topic, &event);
        fate.is_awaited = forward_request(state, position, name);
        let serial = state.link.restore_epochs.serial(place, position.offset);
        let stamp =
            state.cells().ownership().map(|it| Stamp { epoch: it.tenure_of(&event).epoch, serial });
        keep(&Record::Event(MovedEvent { position, stamp, event, fate }), key_with(&[1]), effects);
    }
    settled.apply(state, effects);
}

/// Settles events whose partitions a restored cell has released since its backup.
pub(super) fn disown(
    state: &mut StateMachine,
    events: &[TakenEvent],
    effects: &mut Vec<Effect>,
) -> Result<(), Refused> {
    if !state.topics.is_ownership_in_doubt {
        return Err(Refused::CellChanged);
    }
    let mut settled = Settled::default();
    for TakenEvent { position, event, .. } in events {
        open_in(state, *position).into_iter().for_each(|group| settled.add(group, *position));
        let name = state.requests().request_name(position.topic, event);
        if let Some((page, _)) = state.asks.pages.of_request(*position) {
            let update = Update::Forwarded { position: *position, name };
            state.asks.pages.defer(page, update, state.wall_ms);
        } else {
            forward_request(state, *position, name);
        }
    }
    settled.apply(state, effects);
    Ok(())
}

/// The groups that have to give an event up.
fn open_in(state: &StateMachine, TopicOffset { topic, offset }: TopicOffset) -> Vec<GroupId> {
    let is_open = |group: &GroupId| {
        let found = state.groups.get(group).and_then(|it| it.subscriptions.get(&topic));
        found.is_some_and(|it| !it.cursor().is_acked(offset)) && offset < state.topics().end(topic)
    };
    state.moves().lasting_readers(topic).filter(is_open).collect()
}

/// Lets an unsettled request wait for the answer of another cell. Returns whether there is one.
pub(crate) fn forward_request(
    state: &mut StateMachine,
    position: TopicOffset,
    name: RequestName,
) -> bool {
    let request = state.requests.get(position);
    let request =
        request.filter(|it| it.stage == Stage::Unsettled && state.moves().moves_along(it.group));
    let Some(request) = request.cloned() else { return false };
    let stage = state.requests().forwarded_stage(name);
    state.requests.insert(position, Request { stage, ..request });
    true
}

/// The events that groups give up in one command.
#[derive(Default)]
struct Settled(BTreeMap<(GroupId, TopicId), Vec<Offset>>);

impl Settled {
    fn add(&mut self, group: GroupId, TopicOffset { topic, offset }: TopicOffset) {
        self.0.entry((group, topic)).or_default().push(offset);
    }

    fn apply(self, state: &mut StateMachine, effects: &mut Vec<Effect>) {
        for (&(group, topic), offsets) in &self.0 {
            let events = offsets.iter().map(|&offset| TopicOffset { topic, offset }).collect();
            effects.push(Effect::MovedAway { group, events });
        }
        for ((group, topic), mut offsets) in self.0 {
            let found = group_mut(&mut state.groups, group).expect("it has the events");
            for &offset in &offsets {
                // Only the new cell will know.
                found.note_exception(TopicOffset { topic, offset }, Exception::Unknown);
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
    }
}

/// Takes the next asks, and with the last of them everything else that is only in memory.
fn seal(state: &mut StateMachine, epochs: &BTreeMap<u16, u32>, effects: &mut Vec<Effect>) {
    let mut n_bytes = 0;
    let mut has_more = false;
    for id in asks_of(state, epochs) {
        let ask = state.asks.get(id).expect("it was just listed");
        // Queued requests name the topics and the groups of this cell, so the leader sends them first.
        if n_bytes >= TAKEN_ASKS_BYTES || !ask.queue.is_empty() {
            has_more = true;
            continue;
        }
        n_bytes += ask.n_bytes();
        let ask = take_ask(state, id);
        Arc::make_mut(&mut outgoing_mut(state).taken_asks).push((ask.group, ask.id));
        keep(&Record::Ask(ask), Rank::Ask.key(&[&id.get().to_be_bytes()]), effects);
    }
    if has_more {
        return;
    }
    let mut records = take_from_groups(state, epochs, effects);
    for (name, schedule) in state.cron.all() {
        let key = Bytes::from(schedule.definition.event.key.clone());
        if schedule.definition.group.is_some_and(|group| moves(state, epochs, group, &key)) {
            let record = Record::Schedule { name: name.clone(), key, next_ms: schedule.next_ms };
            records.push(RankedRecord { rank: Rank::Schedule, record });
        }
    }
    let ingress_topics: Vec<_> = state
        .cells()
        .shared_topics()
        .map(|(id, _)| (id, state.sources().get_or_default(&ingress_of(state, id))))
        .collect();
    for &partition in epochs.keys() {
        let mut cursor = state.link.cursor(Channel::Partition(partition));
        cursor
            .moved_through
            .insert(state.cells().cell_number(), state.link.restore_epochs.end_of(state.applied));
        let source_offsets = ingress_topics.iter().map(|(topic, source)| {
            (*topic, source.source_offsets.get(&u32::from(partition)).cloned().unwrap_or_default())
        });
        let record =
            Record::Partition { partition, cursor, source_offsets: source_offsets.collect() };
        records.push(RankedRecord { rank: Rank::Partition, record });
    }
    records.push(RankedRecord { rank: Rank::Acquire, record: Record::Acquire });
    for (number, RankedRecord { rank, record }) in (0_u32..).zip(records) {
        keep(&record, rank.key(&[&number.to_be_bytes()]), effects);
    }
    outgoing_mut(state).phase = OutgoingPhase::Sealed;
}

fn moves(state: &StateMachine, epochs: &BTreeMap<u16, u32>, group: GroupId, key: &[u8]) -> bool {
    state.cell().is_some_and(|cell| epochs.contains_key(&cell.partition_of(key)))
        && state.moves().moves_along(group)
}

fn asks_of(state: &StateMachine, epochs: &BTreeMap<u16, u32>) -> Vec<AskId> {
    let moving = state.asks.iter().filter(|it| moves(state, epochs, it.group, &it.event.key));
    moving.map(|it| it.id).collect()
}

/// Removes an ask. The answers to its open requests go to the channel of its partition from now on.
fn take_ask(state: &mut StateMachine, id: AskId) -> MovedAsk {
    let ask = state.asks.remove(id).expect("the caller has found it");
    let KeptAsk { group, event, items, deadline_ms, late, stored_bytes, .. } =
        Arc::unwrap_or_clone(ask);
    let channel = Channel::Partition(state.cell().map_or(0, |cell| cell.partition_of(&event.key)));
    for (idx, item) in (0..).zip(&items) {
        let ItemStage::Open(offset) = item.stage else { continue };
        let position = TopicOffset::new(item.topic, offset);
        // If the ask has moved here, the answer goes to that channel anyway.
        let request = state.requests.remove(position).filter(|_| offset < FIRST_VIRTUAL_OFFSET);
        if let Some(mut request) = request {
            request.asker = Asker::OtherCells;
            request
                .return_to
                .push(ReturnAddress { channel, request: name_of_request(id.get(), idx) });
            state.requests.insert(position, request);
        }
    }
    let moved =
        |it: &Item| MovedItem { key: it.key(), awaited: it.is_awaited().then_some(it.group) };
    MovedAsk {
        id: id.get(),
        group,
        key: event.key,
        event_id: event.id,
        kind: event.kind,
        headers: event.headers,
        stored_bytes: stored_bytes as u64,
        items: items.iter().map(moved).collect(),
        deadline_ms,
        late,
    }
}

/// A record, and the rank that decides when the receiver applies it.
struct RankedRecord {
    rank: Rank,
    record: Record,
}

/// Removes the redriven events and the cancelled timers of some partitions, and returns their records.
fn take_from_groups(
    state: &mut StateMachine,
    epochs: &BTreeMap<u16, u32>,
    effects: &mut Vec<Effect>,
) -> Vec<RankedRecord> {
    let Some(cell) = state.cell() else { return Vec::new() };
    let moves = |key: &[u8]| epochs.contains_key(&cell.partition_of(key));
    let catalog = state.moves().catalog();
    let mut records = Vec::new();
    for &group in catalog.groups.keys() {
        let found = group_mut(&mut state.groups, group).expect("it is in the catalog");
        for timer in found.cancellations.timers.extract_if(.., |it| moves(&it.key)) {
            let record = Record::CancelledTimer { group, timer };
            records.push(RankedRecord { rank: Rank::CancelledTimer, record });
        }
        for redriven in found.dead_letters.redriven() {
            let event =
                only_event(redriven.records).filter(|it| moves(partition_key(it.key(), it.id())));
            let position = TopicOffset::new(redriven.topic, redriven.offset);
            let row = found.dead_letters.row_of_redriven(position, state.wall_ms);
            let row =
                row.filter(|_| event.is_some() && catalog.topics.contains_key(&position.topic));
            let Some(mut row) = row else { continue };
            row.is_cancelling = found.steps.is_cancelling(position);
            row.journal = found.steps.take(position, &mut state.quota).map(Box::new);
            found.drop_redriven(position.topic, position.offset, &mut state.quota);
            let range = AckRange { start: position.offset, len: 1 };
            effects.push(Effect::MovedAway { group, events: vec![position] });
            effects.push(Effect::Settled { group, topic: position.topic, range, dead: false });
            let record = Record::of_dead_letter(group, row, true);
            records.extend(record.map(|record| RankedRecord { rank: Rank::Redriven, record }));
        }
    }
    records
}

/// Drops all that a restored cell has in memory of partitions that it has released since its backup.
pub(super) fn forget(
    state: &mut StateMachine,
    epochs: &BTreeMap<u16, u32>,
    effects: &mut Vec<Effect>,
) {
    let mut epochs = epochs.clone();
    let outgoing = state.moves().table().outgoing.clone();
    if let Some(outgoing) = outgoing.filter(|it| it.epochs.keys().any(|it| epochs.contains_key(it)))
    {
        // Frozen partitions are released together, whichever marks the broker has kept.
        for (&partition, &epoch) in
            outgoing.epochs.iter().filter(|_| outgoing.phase > OutgoingPhase::Copying)
        {
            epochs.entry(partition).or_insert(epoch);
        }
        end(state, effects);
    }
    if epochs.is_empty() {
        return;
    }
    let epochs = Arc::new(epochs);
    let in_memory: Vec<_> = state.asks.iter().map(|ask| ask.id).collect();
    forget_asks(state, &in_memory, &epochs, effects);
    let pages: Vec<_> = state.asks.pages.iter().map(|(id, _)| id).collect();
    for page in pages {
        state.asks.pages.defer(page, Update::Released(Arc::clone(&epochs)), state.wall_ms);
    }
    take_from_groups(state, &epochs, effects);
    // The mirror has to fetch the events that this cell has lost.
    let recovery = state.link.recovery.as_ref().expect("only a restored cell forgets partitions");
    let place = LogPlace::end_of(recovery.restored_through);
    close(state, &epochs, place, Role::Vacated);
    vacate(state, &epochs);
}

/// Drops those of these asks that belong to released partitions.
pub(crate) fn forget_asks(
    state: &mut StateMachine,
    ids: &[AskId],
    epochs: &BTreeMap<u16, u32>,
    effects: &mut Vec<Effect>,
) {
    for &id in ids {
        if state.asks.get(id).is_some_and(|ask| moves(state, epochs, ask.group, &ask.event.key)) {
            let ask = take_ask(state, id);
            effects.push(delete_ask(ask.group, ask.id));
        }
    }
}

/// Ends the outgoing move, and deletes its tables.
fn end(state: &mut StateMachine, effects: &mut Vec<Effect>) {
    let Some(outgoing) = state.link.moves.outgoing.take() else { return };
    effects.extend(outgoing.taken_asks.iter().map(|&(group, ask)| delete_ask(group, ask)));
    effects.extend([MoveTable::Journal, MoveTable::Taken].map(clear));
}

/// Records that other cells own some partitions now, each in this epoch.
fn vacate(state: &mut StateMachine, epochs: &BTreeMap<u16, u32>) {
    for (&partition, &epoch) in epochs {
        state.link.cursors.remove(&Channel::Partition(partition));
        if let Some(tenure) = ownership::ownership_mut(state).tenure_mut(partition) {
            tenure.role = Role::Vacated;
            tenure.epoch = epoch;
        }
    }
    for topic in state.cells().shared_topics().map(|(id, _)| id).collect::<Vec<_>>() {
        let removed = epochs.keys().map(|&partition| (partition.into(), Bytes::new()));
        advance_ingress(state, topic, removed.collect());
    }
}

fn delete_ask(group: GroupId, ask: u64) -> Effect {
    Effect::Write(StoreWrite::DeleteRange { table: Table::Asks(group), keys: rows_of(ask) })
}

fn keep(record: &Record, key: Bytes, effects: &mut Vec<Effect>) {
    effects.push(Effect::Write(record.put(MoveTable::Taken, key)));
}

fn outgoing_mut(state: &mut StateMachine) -> &mut Outgoing {
    Arc::make_mut(state.link.moves.outgoing.as_mut().expect("checked by the caller"))
}
