//! A move takes each event, row and ask exactly once, and no other command gets in its way.

mod spill_test;

use std::collections::BTreeMap;

use bytes::Bytes;
use tidings_types::answer::{Answer, AnswerSource, IdHash};
use tidings_types::cell::mirror::MirrorCursor;
use tidings_types::cell::moves::{
    MoveLoad, MoveRefused, Offer, Release, RowTotals, ServiceLoad, TopicLoad,
};
use tidings_types::cell::{Cell, CellSettings, Channel, LogPlace, Partitioner};
use tidings_types::claim::ClientKey;
use tidings_types::codec;
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::{Effect, Refused};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{ProducerId, Sequence, TopicId, TypeHash};
use tidings_types::layout::acks::{
    AckRange, Acks, Exception, FailedAttempt, FailureClass, NextAttempt,
};
use tidings_types::layout::ask::NewAsk;
use tidings_types::layout::cell_command::{CellCommand, Mirrored, Received};
use tidings_types::layout::command::{
    Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart, ReplayEmits,
};
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::headers::{AskPlace, ReplyAddress, put_from_broker, put_mirrored};
use tidings_types::layout::key_transactions::{
    KeyTransaction, KeyTransactions, RowWrite, SettledEvent,
};
use tidings_types::layout::records::{RecordsBuilder, single_event};
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::layout::transfer::{
    CleanStep, ExportStep, ImportStep, MoveCommand, MovedEvents, PlacedFate, Rank, Record,
    ReplayMark, RowChanges, TakenEvent,
};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, LogIndex, Offset, TopicOffset};
use tidings_types::ownership::Role;
use tidings_types::priority::Priority;
use tidings_types::retention::TopicRetention;
use tidings_types::step::{Step, StepHistory, StepRecord, StepResult};
use tidings_types::store::{MoveTable, StoreWrite, Table};
use tidings_types::timer::TIMER_TYPE;
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::state::cells::link::MIRROR_CURSORS_MAX;
use crate::state::groups::table::group_mut;
use crate::state::steps::table::Cancelling;
use crate::state::subscriptions::queries::EventState;
use crate::support_test::{
    GROUP, TOPIC, add_dead_letter, apply, create_group, event_state, filters, redrive,
};

const TIMERS: TopicId = TopicId::new(2);
/// A key of the partition 0, which moves, and one of the partition 1, which stays.
const MOVING: &str = "a";
const STAYING: &str = "b";
const ATTEMPT: u64 = 1;

/// A cell with its store. Both cells have the same ids.
struct TestCell {
    state: StateMachine,
    rows: BTreeMap<(Table, Bytes), Bytes>,
    /// The events that were published to it.
    events: Vec<TakenEvent>,
}

fn event<'a>(key: &'a str, id: &'a str) -> NewEvent<'a> {
    NewEvent { id, kind: "t.v1", key: key.as_bytes(), time_ms: 1, headers: &[], payload: b"1" }
}

fn section(topic: TopicId, event: &NewEvent<'_>, check: DuplicateCheck) -> Bytes {
    let mut records = RecordsBuilder::with_capacity(0);
    records.push_with(event, check);
    records.finish(topic, ProducerId::NONE, Sequence::new(0))
}

const fn at(offset: u64) -> TopicOffset {
    TopicOffset::new(TOPIC, Offset::new(offset))
}

fn timer() -> RowTimer {
    RowTimer { due_ms: 9, token: 1, name: "t".to_owned() }
}

fn row() -> Bytes {
    Row { version: 1, timers: vec![timer()], state: "7".into(), ..Row::default() }.encode()
}

fn release() -> Release {
    Release { to: 2, epochs: [(0, 1)].into(), attempt: ATTEMPT }
}

impl TestCell {
    /// Cell 1 owns both partitions.
    fn new(number: u16) -> Self {
        let mut state = StateMachine::new();
        create_group(&mut state, "group", &["topic".into(), "tidings.timers.group".into()])
            .unwrap();
        let mut this = Self { state, rows: BTreeMap::new(), events: Vec::new() };
        let cell = Cell { number, n_founders: 1, n_partitions: 2, partitioner: Partitioner::Fnv1a };
        let settings = CellSettings { cell, topics: [TopicName::new("topic").unwrap()].into() };
        this.run(Command::Cell(CellCommand::Join { settings, seed: 1 })).unwrap();
        this.run(Command::Cell(CellCommand::Admit)).unwrap();
        this
    }

    /// Also checks that a checkpoint restores the state.
    fn apply(&mut self, kind: SectionKind, body: &[u8]) -> Vec<Effect> {
        let effects = apply(&mut self.state, kind, body);
        assert!(StateMachine::decode(&self.state.encode()).unwrap() == self.state);
        for effect in effects.iter().cloned() {
            match effect {
                Effect::Write(StoreWrite::Put { table, key, value }) => {
                    self.rows.insert((table, key), value);
                }
                Effect::Write(StoreWrite::Delete { table, key }) => {
                    self.rows.remove(&(table, key));
                }
                Effect::Write(StoreWrite::DeleteRange { table, keys }) => {
                    self.rows.retain(|(other, key), _| *other != table || !keys.contains(key));
                }
                Effect::Accepted(accepted) => self.events.push(TakenEvent {
                    place: LogPlace { index: accepted.index, at: accepted.at },
                    position: TopicOffset::new(
                        accepted.offset_range.topic,
                        accepted.offset_range.first,
                    ),
                    event: accepted.records.events().next().unwrap().unwrap(),
                }),
                _ => {}
            }
        }
        effects
    }

    fn run(&mut self, command: Command) -> Result<(), Refused> {
        let effects = self.apply(SectionKind::Command, &command.encode());
        // Asks spill after the reply.
        match effects.into_iter().rfind(|effect| !matches!(effect, Effect::Write(_))) {
            Some(Effect::CommandApplied { reply, .. }) => reply.map(drop),
            other => panic!("{other:?} is no reply"),
        }
    }

    fn run_move(&mut self, command: MoveCommand) -> Result<(), Refused> {
        self.run(Command::Cell(command.into()))
    }

    fn export(&mut self, step: ExportStep) -> Result<(), Refused> {
        self.run_move(MoveCommand::Export { attempt: ATTEMPT, step })
    }

    fn import(&mut self, number: u64, step: ImportStep) -> Result<(), Refused> {
        self.run_move(MoveCommand::Import { attempt: ATTEMPT, number, step, next_offset: 0 })
    }

    fn table(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        let rows = self.rows.iter().filter(|((other, _), _)| *other == table);
        rows.map(|((_, key), value)| (key.clone(), value.clone())).collect()
    }

    fn role(&self) -> Role {
        self.state.cells().ownership().unwrap().tenure(0).unwrap().role
    }

    fn publish(&mut self, event: &NewEvent<'_>) {
        self.apply(SectionKind::Records, &section(TOPIC, event, DuplicateCheck::Id));
    }

    fn ack(&mut self, offset: u64) {
        let ranges = vec![AckRange { start: Offset::new(offset), len: 1 }];
        let acks = Acks {
            group: GROUP,
            topic: TOPIC,
            ranges,
            failed_attempts: vec![],
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        };
        self.apply(SectionKind::Acks, &acks.encode());
    }

    /// Commits a transaction that gives a key its first row.
    fn commit(&mut self, key: &'static str, events: Vec<TopicOffset>, emitted: Vec<Bytes>) {
        let write = Some(RowWrite::new(&Bytes::new(), row()).unwrap());
        let events =
            events.into_iter().map(|it| SettledEvent::handled(it, TypeHash::of("t.v1"))).collect();
        let transactions = vec![KeyTransaction { key: key.into(), events, write, emitted }];
        let section = KeyTransactions { group: GROUP, epoch: GroupEpoch::FIRST, transactions };
        self.apply(SectionKind::KeyTransactions, &section.encode());
    }

    fn record_step(&mut self, event: TopicOffset) {
        let result = StepResult::Value("1".into());
        let name = "pay".to_owned();
        let step = Step {
            name,
            input_hash: None,
            result,
            started_ms: 0,
            duration_ms: 0,
            attempt: 1,
            history: StepHistory::default(),
        };
        let record = StepRecord {
            group: GROUP,
            event,
            key_hash: 0,
            client: ClientKey::new(None, 7),
            tag: Default::default(),
            step,
        };
        self.run(Command::RecordStep(record)).unwrap();
    }

    fn set_cancelling(&mut self, event: TopicOffset) {
        group_mut(&mut self.state.groups, GROUP)
            .unwrap()
            .steps
            .set_cancelling(event, Cancelling::Seen);
    }

    fn start(&mut self) -> Offer {
        let offer = self.state.moves().offer_of(2, &[0].into()).unwrap();
        self.run_move(MoveCommand::Start { to: 2, partitions: [0].into(), n_bytes: 0 }).unwrap();
        let catalog = offer.catalog.clone();
        self.run_move(MoveCommand::BeginExport { attempt: ATTEMPT, catalog }).unwrap();
        offer
    }

    /// Takes the events with these offsets, the newest first.
    fn take(&mut self, offsets: &[usize]) {
        let events = offsets.iter().map(|&offset| self.events[offset].clone()).collect();
        self.export(ExportStep::Take(events)).unwrap();
    }

    fn restored(&self) -> Self {
        let state = self.state.clone().for_new_cluster("lost", 7_000, &mut Vec::new());
        Self { state, rows: self.rows.clone(), events: self.events.clone() }
    }

    /// Gives the notes of this cell to another one.
    fn send_notes(&self, channel: Channel, receiver: &mut Self) {
        let notes = self.state.cells().link().notes_after(0).filter(|(_, it)| it.to == channel);
        let notes = notes.map(|(_, it)| it.note.clone()).collect();
        let received = Received { notes, ..Received::default() };
        receiver.run(Command::Cell(CellCommand::Receive(received))).unwrap();
    }
}

fn importing(offer: Offer) -> TestCell {
    let mut new = TestCell::new(2);
    let begin = MoveCommand::BeginImport { offer, attempt: ATTEMPT, began_ms: 0, next_offset: 0 };
    new.run_move(begin).unwrap();
    new
}

fn replay_from_start(state: &mut StateMachine) {
    let found = group_mut(&mut state.groups, GROUP).unwrap();
    found.seek(at(0), ReplayEmits::Once, &state.topics, &mut state.quota).unwrap();
}

/// Moves the partition 0 with the events that have these offsets, and returns the new cell.
fn move_with(old: &mut TestCell, offsets: &[usize]) -> TestCell {
    let mut new = importing(old.start());
    old.export(ExportStep::Freeze).unwrap();
    old.take(offsets);
    old.take(offsets);
    old.export(ExportStep::Seal).unwrap();
    new.import(0, ImportStep::Complete).unwrap();
    old.export(ExportStep::Release).unwrap();
    new.run_move(MoveCommand::EndImport { from: 1, release: release() }).unwrap();

    let mut after = Bytes::new();
    for (through, value) in old.table(Table::Move(MoveTable::Taken)) {
        let mut events = MovedEvents::default();
        let record = codec::decode(&value).unwrap();
        if let Record::Event(moved) = &record {
            let mut headers = Vec::new();
            put_from_broker(moved.event.headers(), &mut headers);
            let marked = NewEvent { headers: &headers, ..moved.event.as_new() };
            events.sections.push(section(moved.position.topic, &marked, moved.event.check).into());
            let fate = moved.fate.clone();
            events.fates.push(PlacedFate { section: 0, idx: 0, source: moved.position, fate });
        }
        let records = vec![record];
        let unpack = MoveCommand::Unpack {
            attempt: ATTEMPT,
            after,
            through: through.clone(),
            records,
            events,
        };
        new.run_move(unpack.clone()).unwrap();
        assert_eq!(new.run_move(unpack), Err(Refused::CellChanged));
        after = through;
    }
    assert_eq!(after[0], Rank::Acquire as u8);
    old.export(ExportStep::Finish).unwrap();
    assert_eq!([old.role(), new.role()], [Role::Vacated, Role::Owned]);
    new
}

#[test]
fn the_journal_has_the_writes_of_the_moving_keys() {
    let mut old = TestCell::new(1);
    old.start();
    old.commit(STAYING, vec![], vec![]);
    assert_eq!(old.table(Table::Move(MoveTable::Journal)), []);

    old.commit(MOVING, vec![], vec![]);
    let journal = old.table(Table::Move(MoveTable::Journal));
    let writes: Vec<StoreWrite> = codec::decode(&journal[0].1).unwrap();
    let tables: Vec<_> = writes.iter().map(StoreWrite::table).collect();
    assert_eq!(tables, [Table::Timers(GROUP), Table::State(GROUP)]);

    old.run_move(MoveCommand::Abort).unwrap();
    assert_eq!(old.table(Table::Move(MoveTable::Journal)), []);
    assert_eq!(old.export(ExportStep::Freeze), Err(Refused::CellChanged));
}

#[test]
fn imported_rows_count_once_and_leave_after_a_failed_attempt() {
    let mut old = TestCell::new(1);
    old.commit(MOVING, vec![], vec![]);
    let mut new = importing(old.start());
    let totals = |cell: &TestCell| cell.state.group_by_id(GROUP).unwrap().state.unwrap();
    let mut of_row = RowTotals::default();
    of_row.add_row(MOVING.as_bytes(), &row());
    let table = Table::State(GROUP);
    let put = |replaced| {
        let writes = vec![StoreWrite::Put { table, key: MOVING.into(), value: row() }];
        ImportStep::Rows(RowChanges {
            replaced_journals: Vec::new(),
            writes,
            replaced: [(GROUP, replaced)].into(),
        })
    };
    new.import(0, put(RowTotals::default())).unwrap();
    assert_eq!(new.import(0, put(RowTotals::default())), Err(Refused::CellChanged));
    new.import(1, put(of_row)).unwrap();
    assert_eq!(totals(&new), totals(&old));
    let end = MoveCommand::EndImport { from: 1, release: release() };
    assert_eq!(new.run_move(end), Err(Refused::CellChanged), "it lacks the last part");

    new.run_move(MoveCommand::DropImport { attempt: ATTEMPT }).unwrap();
    let writes = vec![StoreWrite::Delete { table, key: MOVING.into() }];
    let step = CleanStep::Rows(RowChanges {
        replaced_journals: Vec::new(),
        writes,
        replaced: [(GROUP, of_row)].into(),
    });
    let clean = MoveCommand::Clean { revision: 0, step };
    new.run_move(clean.clone()).unwrap();
    assert_eq!(new.run_move(clean), Err(Refused::CellChanged));
    new.run_move(MoveCommand::Clean { revision: 1, step: CleanStep::Done([0].into()) }).unwrap();
    assert_eq!(totals(&new), totals(&TestCell::new(2)));
    assert_eq!(new.role(), Role::Foreign);
}

#[test]
fn an_open_event_goes_on_in_the_new_cell_only() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "settled"));
    old.publish(&event(MOVING, "open"));
    old.ack(0);
    old.record_step(at(1));
    let failed = FailedAttempt {
        offset: Offset::new(1),
        epoch: GroupEpoch::FIRST,
        class: FailureClass::ProcessCrashed,
        is_counted: true,
        next: NextAttempt::Paused,
        message: "no".to_owned(),
    };
    let acks = Acks {
        group: GROUP,
        topic: TOPIC,
        ranges: vec![],
        failed_attempts: vec![failed],
        ignored: Vec::new(),
        skipped: Vec::new(),
        handled_types: Vec::new(),
        are_gaps: false,
    };
    old.apply(SectionKind::Acks, &acks.encode());
    old.set_cancelling(at(1));
    let before = event_state(&old.state, 1);

    let mut new = move_with(&mut old, &[1, 0]);
    assert_eq!([0, 1].map(|offset| event_state(&new.state, offset)), [EventState::Settled, before]);
    assert_eq!(new.state.steps().of_event(GROUP, at(1)).len(), 1);
    assert!(new.state.cancellations().is_cancelling(GROUP, at(1)));
    new.publish(&event(MOVING, "settled"));
    assert_eq!(new.state.topics().end(TOPIC), Offset::new(2), "the ids have moved along");

    old.commit(MOVING, vec![at(1)], vec![]);
    assert_eq!(old.table(Table::State(GROUP)), [], "a late outcome does not count");
}

#[test]
fn an_event_that_has_never_succeeded_emits_in_a_replay_in_the_new_cell() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "handled"));
    old.publish(&event(MOVING, "dead"));
    old.ack(0);
    group_mut(&mut old.state.groups, GROUP).unwrap().settle_unhandled(
        at(1),
        Exception::DeadLettered,
        &mut old.state.quota,
    );

    let new = move_with(&mut old, &[1, 0]);
    let n_silent = [0, 1].map(|offset| {
        new.state.replays().n_silent_after_seek(GROUP, at(offset), ReplayEmits::Once)
    });
    assert_eq!(n_silent, [Ok(1), Ok(0)]);
}

#[test]
fn a_cancelled_event_stays_cancelled_in_the_new_cell() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "cancelled"));
    let found = group_mut(&mut old.state.groups, GROUP).unwrap();
    found.settle_unhandled(at(0), Exception::Cancelled, &mut old.state.quota);
    found.note_cancelled(at(0), 0, None);
    assert_eq!(move_with(&mut old, &[0]).state.replays().n_cancelled(GROUP, at(0)), 1);
}

#[test]
fn ignored_events_emit_in_a_replay_in_the_new_cell() {
    let mut old = TestCell::new(1);
    for id in ["handled", "ignored", "handled later"] {
        old.publish(&event(MOVING, id));
    }
    let type_hash = TypeHash::of("t.v1");
    old.commit(MOVING, vec![at(0)], vec![]);
    let found = group_mut(&mut old.state.groups, GROUP).unwrap();
    found.note_ignored(at(1), type_hash, &mut old.state.quota);
    old.ack(1);
    old.ack(2);

    let mut new = move_with(&mut old, &[2, 1, 0]);
    replay_from_start(&mut new.state);
    let is_silent = [0, 1, 2].map(|it| new.state.groups[&GROUP].is_silent(at(it), type_hash));
    assert_eq!(is_silent, [true, false, true]);
}

#[test]
fn running_replay_stays_silent_in_the_new_cell() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "handled"));
    old.publish(&event(MOVING, "new"));
    old.ack(0);
    replay_from_start(&mut old.state);

    let new = move_with(&mut old, &[1, 0]);
    let is_silent = |offset| new.state.groups[&GROUP].is_silent(at(offset), TypeHash::of("t.v1"));
    assert_eq!([0, 1].map(is_silent), [true, false]);
}

#[test]
fn a_reset_that_would_repeat_timers_from_the_old_cell_is_refused() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "handled"));
    old.ack(0);
    let mut new = move_with(&mut old, &[0]);
    new.state.link.moves.incoming = None;
    let reset = |emits| Command::ResetState { group: GROUP, emits };
    assert_eq!(new.run(reset(ReplayEmits::Once)), Ok(()));

    let group = group_mut(&mut new.state.groups, GROUP).unwrap();
    group.filters = filters("tidings.timers.group", [TIMER_TYPE]).into();
    assert_eq!(new.run(reset(ReplayEmits::Once)), Err(Refused::AppliesTwice));
    assert_eq!(new.run(reset(ReplayEmits::Again)), Ok(()));
}

#[test]
fn replaying_a_dead_letter_that_was_redriven_after_its_move_is_reported() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "id"));
    let row = add_dead_letter(&mut old.state, 0, &single_event(TOPIC, &event(MOVING, "id")));
    redrive(&mut old.state, GROUP, &[row.unwrap()]).unwrap();
    let mut new = move_with(&mut old, &[0]);
    // The redriven dead letter arrives before its event.
    new.ack(0);
    let type_hash = TypeHash::of("t.v1");
    let fate = new.state.moves().settled_fate(at(1), type_hash);
    assert_eq!(fate.marks[&GROUP], ReplayMark::InDoubt);

    replay_from_start(&mut new.state);
    assert_eq!(new.state.replays().repeating(0), []);
    group_mut(&mut new.state.groups, GROUP).unwrap().note_success(at(1), type_hash, 1);
    assert_eq!(new.state.replays().repeating(0).len(), 1);
}

#[test]
fn a_caller_gets_the_answer_of_the_new_cell() {
    let mut old = TestCell::new(1);
    let headers = ReplyAddress { group: "group", caller: None, asked_ms: 0, ask: None }.before(&[]);
    old.publish(&NewEvent { headers: &headers, ..event(MOVING, "id") });
    let answer =
        |cell: &TestCell| cell.state.requests().answer(GROUP, at(0), IdHash::of("id"), None);

    let mut new = move_with(&mut old, &[0]);
    assert_eq!(answer(&old), None);
    new.ack(0);
    new.send_notes(Channel::Cell(1), &mut old);
    assert_eq!(answer(&old), Some(AnswerSource::Known(Answer::NoReply)));
}

#[test]
fn an_ask_gets_its_answer_from_the_cell_that_it_has_left() {
    let mut old = TestCell::new(1);
    let ask = NewAsk {
        number: 1,
        n_requests: 1,
        deadline_ms: 1_000,
        origin: None,
        priority: Priority::Normal,
        context: b"",
        id: "ask",
        kind: "tidings.answers.t.v1",
        key: MOVING.as_bytes(),
        headers: &[],
        queued: &[],
    };
    let place = Some(AskPlace { number: 1, idx: 0, priority: Priority::Normal });
    let headers =
        ReplyAddress { group: "group", caller: None, asked_ms: 0, ask: place }.before(&[]);
    let request = single_event(TOPIC, &NewEvent { headers: &headers, ..event(STAYING, "id") });
    old.publish(&event(MOVING, "cause"));
    old.commit(MOVING, vec![at(0)], vec![ask.section(), request]);

    let mut new = move_with(&mut old, &[]);
    assert_eq!([&old, &new].map(|cell| cell.state.asks().n_kept(GROUP)), [0, 1]);
    assert_eq!(old.table(Table::Asks(GROUP)), []);
    assert_eq!(new.state.asks().due(0).count(), 0);
    old.ack(1);
    old.send_notes(Channel::Partition(0), &mut new);
    assert_eq!(new.state.asks().due(0).count(), 1);
    assert!(new.state.asks.next_id().get() > u64::from(u32::MAX), "its own asks have other ids");
}

#[test]
fn a_redriven_event_moves_with_its_steps() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "id"));
    old.record_step(at(0));
    let dead_letter = DeadLetter {
        group: GROUP,
        topic: TOPIC,
        offset: Offset::ZERO,
        epoch: GroupEpoch::FIRST,
        reason: DeadReason::Fatal,
        message: "no".into(),
        attempts: 1,
        records: single_event(TOPIC, &event(MOVING, "id")).to_vec(),
        trace: None,
    };
    let add = Command::AddDeadLetter { dead_letter, wall_ms: 7, is_forced: false, emitted: vec![] };
    old.run(add).unwrap();
    let row = DeadLetterRow::parse(&old.table(Table::DeadLetters(GROUP))[0].1).unwrap();
    let read_at = old.state.applied();
    old.run(Command::Redrive { group: GROUP, read_at, dead_letters: vec![row] }).unwrap();
    old.set_cancelling(at(0));

    let new = move_with(&mut old, &[]);
    assert!(new.state.cancellations().is_cancelling(GROUP, at(0)));
    let states = [&old, &new].map(|cell| event_state(&cell.state, 0));
    assert_eq!(states, [EventState::Settled, EventState::Redriven]);
    assert_eq!(new.state.steps().of_event(GROUP, at(0)).len(), 1);
    let placeholder = &new.events[0];
    assert!(!new.state.cells().ownership().unwrap().handles(&placeholder.event, placeholder.place));
}

#[test]
fn nothing_but_the_move_changes_a_frozen_key() {
    let mut old = TestCell::new(1);
    old.start();
    let scope = ErasureScope { keys: [KeyDigest::of(b"a")].into(), topics: None };
    let cut = ErasureCut::default();
    let erase = Command::Erase { scope, through: LogIndex::ZERO, cut, is_urgent: false };
    for command in [erase, Command::ResetState { group: GROUP, emits: ReplayEmits::Once }] {
        assert_eq!(old.run(command), Err(MoveRefused::Moving.into()));
    }

    old.export(ExportStep::Freeze).unwrap();
    assert_eq!(old.run_move(MoveCommand::Abort), Err(MoveRefused::TooLate.into()));
    let declared = create_group(&mut old.state, "new", &["topic".into()]);
    assert_eq!(declared, Err(MoveRefused::HandingOver.into()));
    let fired = [MOVING, STAYING].map(|key| {
        let index_keys = vec![timer().index_key(key.as_bytes()).to_vec()];
        let records = single_event(TIMERS, &event(key, "id")).into();
        old.run(Command::FireTimers { group: GROUP, index_keys, records }).is_ok()
    });
    assert_eq!(fired, [false, true]);
    old.commit(MOVING, vec![], vec![]);
    assert_eq!(old.table(Table::State(GROUP)), []);
}

#[test]
fn a_new_service_prevents_the_freeze_until_both_cells_have_it() {
    let mut old = TestCell::new(1);
    old.start();
    create_group(&mut old.state, "new", &["topic".into()]).unwrap();
    assert_eq!(old.export(ExportStep::Freeze), Err(MoveRefused::CatalogChanged { cell: 1 }.into()));

    old.run_move(MoveCommand::Abort).unwrap();
    let refused = TestCell::new(2)
        .state
        .moves()
        .translate_offer(&old.state.moves().offer_of(2, &[0].into()).unwrap());
    assert!(matches!(refused, Err(MoveRefused::LacksService { cell: 2, .. })));
}

#[test]
fn a_cell_that_is_restored_in_the_middle_of_a_move_drops_what_it_has_released() {
    let mut old = TestCell::new(1);
    old.publish(&event(MOVING, "id"));
    old.start();
    let mut old = old.restored();
    let disown = MoveCommand::Disown { events: old.events.clone() };
    old.run_move(disown.clone()).unwrap();
    let confirm = CellCommand::Confirm { released: vec![release()], ends: [].into() };
    old.run(Command::Cell(confirm)).unwrap();

    assert_eq!(event_state(&old.state, 0), EventState::Settled);
    assert_eq!(old.role(), Role::Vacated);
    assert_eq!(old.state.moves().table().outgoing, None);
    assert_eq!(
        old.state.moves().table().releases.get(&2),
        Some(&release()),
        "the new cell may ask for it"
    );
    assert_eq!(old.run_move(disown), Err(Refused::CellChanged));
}

#[test]
fn a_compacted_topic_does_not_move_to_a_cell_that_would_delete_its_old_events() {
    let topic = TopicName::new("topic").unwrap();
    let retention = TopicRetention { compacts: true, ..TopicRetention::default() };
    let events = TopicLoad { retention, ..TopicLoad::default() };
    let load = MoveLoad { topics: [(topic.clone(), events)].into(), ..MoveLoad::default() };
    let mut new = TestCell::new(2);
    let refused = MoveRefused::OtherRetention { cell: 2, topic };
    assert_eq!(new.state.moves().check_retention(&load), Err(refused));

    new.run(Command::SetRetention { topic: TOPIC, retention }).unwrap();
    assert_eq!(new.state.moves().check_retention(&load), Ok(()));
}

#[test]
fn nothing_moves_to_a_cell_whose_service_would_skip_a_type() {
    let name = GroupName::new("billing").unwrap();
    let declare = |event_type: &str| Command::CreateGroup {
        name: name.clone(),
        topics: vec![TopicName::new("topic").unwrap()],
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(filters("topic", [event_type])),
        credential: None,
    };
    let handled = filters("topic", ["old.v1", "new.v1"]);
    let service = ServiceLoad { filters: handled, ..ServiceLoad::default() };
    let load = MoveLoad { services: [(name.clone(), service)].into(), ..MoveLoad::default() };
    let mut new = TestCell::new(2);
    new.run(declare("old.v1")).unwrap();
    let refused = new.state.moves().check_handlers(&load).unwrap_err().to_string();
    assert!(refused.contains("would skip new.v1 in topic in cell 2"), "{refused}");

    new.run(declare("new.v1")).unwrap();
    assert_eq!(new.state.moves().check_handlers(&load), Ok(()));

    let paused = ServiceLoad { is_paused: true, ..ServiceLoad::default() };
    let load = MoveLoad { services: [(name.clone(), paused)].into(), ..MoveLoad::default() };
    let refused = MoveRefused::NotPaused { cell: 2, service: name };
    assert_eq!(new.state.moves().check_handlers(&load), Err(refused));
}

#[test]
fn a_renamed_service_moves_only_while_it_has_no_work() {
    let mut old = TestCell::new(1);
    old.run(Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    let service = GroupName::new("group").unwrap();
    let check = |cell: &TestCell, load: &ServiceLoad| {
        let offer = cell.state.moves().offer_of(2, &[0].into()).unwrap();
        let services = [(service.clone(), load.clone())].into();
        cell.state.moves().check_renames(&offer, &MoveLoad { services, ..MoveLoad::default() })
    };
    let running = ServiceLoad::default();
    assert_eq!(check(&old, &running), Ok(()));

    let former = GroupName::new("former").unwrap();
    group_mut(&mut old.state.groups, GROUP).unwrap().former_names.add(former);
    crate::state::groups::rename::index_former_names(&mut old.state);
    let rejected = Err(MoveRefused::Renamed { cell: 1, service: service.clone() });
    let paused = ServiceLoad { is_paused: true, ..ServiceLoad::default() };
    assert_eq!(check(&old, &running), rejected);
    assert_eq!(check(&old, &ServiceLoad { n_dead_letters: 1, ..paused.clone() }), rejected);
    assert_eq!(check(&old, &paused), Ok(()));

    old.publish(&event(MOVING, "job"));
    old.record_step(at(0));
    assert_eq!(check(&old, &paused), rejected);
}

#[test]
fn a_stateful_service_cannot_mix_shared_and_unshared_topics_once_keys_are_divided() {
    let topics = |name: &str| [name.to_owned(), "tidings.timers.group".to_owned()];
    let mut divided = TestCell::new(2);
    divided.run(Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    let rejected = MoveRefused::UnsharedTopic {
        cell: 2,
        service: GroupName::new("group").unwrap(),
        topic: TopicName::new("local").unwrap(),
    };
    assert_eq!(create_group(&mut divided.state, "group", &topics("local")), Err(rejected.into()));
    create_group(&mut divided.state, "stateless", &["topic".into(), "local".into()]).unwrap();
    create_group(&mut divided.state, "own", &["tidings.timers.own".into(), "local".into()])
        .unwrap();
    let local: Vec<_> = divided.state.moves().topics_of_local_state().into_values().collect();
    assert_eq!(local, [(TopicName::new("local").unwrap(), GroupName::new("own").unwrap())]);

    let mut whole = TestCell::new(1);
    whole.run(Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    create_group(&mut whole.state, "group", &topics("local")).unwrap();

    let mut upgraded = TestCell::new(2);
    create_group(&mut upgraded.state, "group", &topics("local")).unwrap();
    upgraded.run(Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    create_group(&mut upgraded.state, "group", &topics("local")).unwrap();
}

#[test]
fn no_cell_gets_data_of_a_higher_cluster_version() {
    let needed = ClusterVersion::new(ClusterVersion::FIRST.get() + 1);
    let older = TestCell::new(1);
    let mut newer = TestCell::new(2);
    newer.state.version = needed;
    newer
        .state
        .moves()
        .translate_offer(&older.state.moves().offer_of(2, &[0].into()).unwrap())
        .unwrap();

    let mut newer = TestCell::new(1);
    newer.state.version = needed;
    let offer = newer.state.moves().offer_of(2, &[0].into()).unwrap();
    let begin = MoveCommand::BeginImport { offer, attempt: ATTEMPT, began_ms: 0, next_offset: 0 };
    let refused = MoveRefused::NeedsUpgrade { cell: 2, needed };
    assert_eq!(TestCell::new(2).run_move(begin), Err(refused.into()));
}

#[test]
fn the_cluster_version_waits_while_partitions_move_away() {
    let raise = || Command::RaiseVersion(ClusterVersion::NEWEST);
    let mut old = TestCell::new(1);
    let mut new = importing(old.start());
    assert_eq!(old.run(raise()), Err(MoveRefused::Moving.into()));
    new.run(raise()).unwrap();
    old.restored().run(raise()).unwrap();

    old.run_move(MoveCommand::Abort).unwrap();
    old.run(raise()).unwrap();
}

/// Gives both cells a service that has state and a schedule, and reads no shared topic.
#[test]
fn a_service_with_a_schedule_moves_with_its_keys() {
    let topics = ["tidings.schedules.clock".into(), "tidings.timers.clock".into()];
    let mut old = TestCell::new(1);
    let mut new = TestCell::new(2);
    create_group(&mut old.state, "clock", &topics).unwrap();
    let offer = old.state.moves().offer_of(2, &[0].into()).unwrap();
    let service = GroupName::new("clock").unwrap();
    let refused = MoveRefused::LacksService { cell: 2, service: service.clone() };
    assert_eq!(new.state.moves().translate_offer(&offer), Err(refused));

    create_group(&mut new.state, "clock", &topics).unwrap();
    let clock = old.state.groups().stateful(&service).unwrap();
    assert!(new.state.moves().translate_offer(&offer).unwrap().groups.contains_key(&clock));
    assert!(new.state.cells().check_key(clock, MOVING.as_bytes()).is_err());
}

#[test]
fn the_mirrors_beyond_the_limit_of_cursors_have_no_capacity() {
    let cell = TestCell::new(2);
    let n_fitting = u32::try_from(MIRROR_CURSORS_MAX / 2).unwrap();
    let last = TopicId::new(n_fitting + 1);
    let topics = (1..=n_fitting + 1).map(TopicId::new);
    assert_eq!(Vec::from_iter(cell.state.cells().mirrors_without_capacity(topics)), [last]);
}

#[test]
fn a_mirror_takes_no_answer_twice_and_none_that_a_later_erasure_covers() {
    let mut new = TestCell::new(2);
    let mirror = |revision, last_erasure| {
        let cursor = MirrorCursor { revision, has_caught_up: true, ..MirrorCursor::default() };
        let mut headers = Vec::new();
        put_mirrored(&[], &mut headers);
        let event = NewEvent { headers: &headers, ..event(MOVING, "id") };
        Command::Cell(CellCommand::Mirror(Mirrored {
            cursors: [(TOPIC, [(0, cursor.clone()), (1, cursor)].into())].into(),
            sections: vec![single_event(TOPIC, &event).into()],
            last_erasure: LogIndex::new(last_erasure),
        }))
    };
    assert!(new.state.cells().is_mirror_incomplete(TOPIC));
    new.run(mirror(1, 0)).unwrap();
    assert_eq!(new.run(mirror(1, 0)), Err(Refused::CellChanged));
    assert_eq!(new.run(mirror(2, 1)), Err(Refused::CellChanged));
    assert_eq!(new.events.len(), 1);
    assert!(
        new.state.cells().is_mirroring(TOPIC) && !new.state.cells().is_mirror_incomplete(TOPIC)
    );

    let erase = |cell: &mut TestCell, key: &str| {
        let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
        let through = cell.state.applied();
        let cut = ErasureCut::default();
        cell.run(Command::Erase { scope, through, cut, is_urgent: false }).unwrap();
    };
    erase(&mut new, STAYING);
    new.run(mirror(2, 0)).unwrap();
    erase(&mut new, MOVING);
    assert_eq!(new.run(mirror(3, 0)), Err(Refused::CellChanged));
    let last_erasure = new.state.erasures().last_erasure_entry().get();
    new.run(mirror(3, last_erasure)).unwrap();

    new.run(Command::Cell(CellCommand::EndMirrors([TOPIC].into()))).unwrap();
    assert!(
        !new.state.cells().is_mirroring(TOPIC) && new.state.cells().is_mirror_incomplete(TOPIC)
    );
}

#[test]
fn the_whole_lag_of_a_topic_may_be_in_the_partitions_that_move() {
    let mut cell = TestCell::new(1);
    for number in 0..8 {
        cell.publish(&event(if number < 6 { STAYING } else { MOVING }, &number.to_string()));
    }
    for offset in 0..6 {
        cell.ack(offset);
    }
    let moves = cell.state.moves();
    let catalog = moves.offer_of(2, &[0].into()).unwrap().catalog;
    let moving = TopicLoad { n_events: 2, n_bytes: 10 << 20, ..TopicLoad::default() };
    let topics = [(TopicName::new("topic").unwrap(), moving)].into();
    let load = MoveLoad { topics, ..MoveLoad::default() };

    assert_eq!(moves.check_backlog(&catalog, &load, 40 << 20), Ok(()));
    assert_eq!(
        moves.check_backlog(&catalog, &load, 39 << 20),
        Err(MoveRefused::BacklogTooLarge { cell: 1, n_bytes: 40 << 20, spare_bytes: 39 << 20 })
    );
}
