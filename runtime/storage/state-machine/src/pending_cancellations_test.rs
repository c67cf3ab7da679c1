//! A pending cancellation meets exactly the rows that were committed before it, and that its caller may cancel.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use tidings_types::cell::{Cell, CellSettings, Partitioner};
use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::id::{NodeId, TopicId};
use tidings_types::layout::cancellation::{PendingAction, PendingCancellation, RowSelector};
use tidings_types::layout::cell_command::CellCommand;
use tidings_types::layout::command::{Command, CredentialChange, DeclaredTypes, GroupStart};
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::put_from_broker;
use tidings_types::layout::records::{Event, RecordsBuilder, only_event, single_event};
use tidings_types::limits::PENDING_CANCELLATION_BYTES_MAX;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::LogIndex;
use tidings_types::store::{StoreWrite, Table};

use crate::pending_cancellations::{KeptCancellation, OutboxRow, PendingCancellations};
use crate::support_test::{
    GROUP, TOPIC, apply, command, create_group, event_state, filters, names, with_events,
};
use crate::{EventState, StateMachine};

const OUTBOX: &str = "outbox.shop";
/// The entries of these tests have the wall time 0.
const BEFORE_MS: u64 = 0;
const AFTER_MS: u64 = 1;

#[derive(Clone, Copy, Debug)]
struct Row<'a> {
    id: &'a str,
    key: &'a str,
    kind: &'a str,
    time_ms: u64,
    committed_ms: u64,
}

const fn row<'a>(id: &'a str, key: &'a str, committed_ms: u64) -> Row<'a> {
    Row { id, key, kind: "job.v1", time_ms: 9, committed_ms }
}

/// A section with the events of these rows, which are marked as a relay does it.
fn marked(state: &StateMachine, timing: EventTiming, rows: &[Row<'_>]) -> Bytes {
    let mut records = RecordsBuilder::with_capacity(0);
    for &Row { id, key, kind, time_ms, committed_ms } in rows {
        let event =
            NewEvent { id, kind, key: key.as_bytes(), time_ms, headers: b"", payload: b"0" };
        let row = OutboxRow { topic: TOPIC, timing, event, committed_ms };
        let marks = state.cancellation_marks(OUTBOX, &row);
        let headers = marks.iter().fold(Vec::new(), |headers, mark| mark.before(&headers));
        records.push_with(&NewEvent { headers: &headers, ..event }, DuplicateCheck::Content);
    }
    if timing == EventTiming::Scheduled {
        records.mark_scheduled();
    }
    records.finish_compressed(TOPIC)
}

/// The next command of the relay.
fn batch(state: &StateMachine, timing: EventTiming, rows: &[Row<'_>]) -> Command {
    let after = state.source_position(OUTBOX);
    Command::AppendFromSource {
        source: OUTBOX.to_owned(),
        after,
        through: after + 1,
        bookmarks: [].into(),
        commit_times_ms: vec![rows.iter().map(|row| row.committed_ms).collect()],
        sections: vec![marked(state, timing, rows).into()],
    }
}

fn append(state: &mut StateMachine, timing: EventTiming, rows: &[Row<'_>]) {
    let append = batch(state, timing, rows);
    command(state, append).unwrap();
}

const fn settle(is_operator: bool) -> PendingAction {
    PendingAction::Settle { group: GROUP, is_operator, is_topic_allowed: false }
}

/// The cancellation of a key by an operator.
fn of_key(key: &str) -> PendingCancellation {
    PendingCancellation {
        rows: RowSelector::Key(KeyDigest::of(key.as_bytes())),
        topic: None,
        by: None,
        action: settle(true),
    }
}

fn of_id(id: &str) -> PendingCancellation {
    PendingCancellation { rows: RowSelector::Id(KeyDigest::of(id.as_bytes())), ..of_key("") }
}

fn of_scheduled(id: &str) -> PendingCancellation {
    let action = PendingAction::DropScheduled { source: None };
    PendingCancellation { topic: TopicName::new("topic-0").ok(), action, ..of_id(id) }
}

fn add(state: &mut StateMachine, cancellation: PendingCancellation) {
    let outboxes = vec![OUTBOX.to_owned()];
    let add = Command::AddPendingCancellation { outboxes, cancellation: Box::new(cancellation) };
    assert_eq!(command(state, add), Ok(CommandReply::Done));
}

fn settled_offsets(state: &StateMachine) -> Vec<u64> {
    let offsets = 0..state.topics.end(TOPIC).get();
    offsets.filter(|&offset| event_state(state, offset) == EventState::Settled).collect()
}

/// The second row is a duplicate, so the offsets of the later rows differ from their places in the section.
#[test]
fn earlier_rows_arrive_cancelled_and_the_key_can_be_used_again() {
    let mut state = with_events(1);
    add(&mut state, of_key("ann"));
    add(&mut state, of_id("4"));
    add(&mut state, PendingCancellation { topic: TopicName::new("other").ok(), ..of_key("bob") });
    let mut state = StateMachine::decode(&state.encode()).unwrap();
    let rows = [
        row("1", "bob", BEFORE_MS),
        row("1", "bob", BEFORE_MS),
        row("2", "ann", BEFORE_MS),
        row("3", "ann", AFTER_MS),
        row("4", "bob", BEFORE_MS),
        row("5", "4", BEFORE_MS),
    ];
    append(&mut state, EventTiming::Immediate, &rows);
    assert_eq!(settled_offsets(&state), [2, 4]);
    assert_eq!(state.cancellations(GROUP).count(), 2);
}

#[test]
fn a_publisher_reaches_only_the_cancellable_handlers_of_its_own_topics() {
    let mut state = with_events(1);
    let handled = filters("topic-0", ["entry.v1", "job.v1"]);
    let create = Command::CreateGroup {
        name: GroupName::new("group").unwrap(),
        topics: Vec::new(),
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(handled.clone()),
        credential: None,
    };
    command(&mut state, create).unwrap();
    let cancellable = filters("topic-0", ["job.v1"]);
    command(&mut state, Command::DeclareCancellable { group: GROUP, handled, cancellable })
        .unwrap();
    for (key, topic) in [("ann", "topic-0"), ("bob", "other")] {
        let name = CredentialName::new(key).unwrap();
        let publish = [topic.parse().unwrap()].into();
        let permissions = Permissions { publish, ..Permissions::default() };
        let verifier = Verifier { stored_key: [0; 32], server_key: [0; 32] };
        let change = CredentialChange::Create(Box::new(Credential::new(permissions, verifier, 0)));
        command(&mut state, Command::ChangeCredential { name: name.clone(), change }).unwrap();
        let action = settle(false);
        add(&mut state, PendingCancellation { by: Some(name), action, ..of_key(key) });
    }
    let entry = Row { kind: "entry.v1", ..row("1", "ann", BEFORE_MS) };
    let rows = [entry, row("2", "ann", BEFORE_MS), row("3", "bob", BEFORE_MS)];
    append(&mut state, EventTiming::Immediate, &rows);
    assert_eq!(settled_offsets(&state), [2]);

    // Another cell has checked a credential that this cell does not have.
    let action = PendingAction::Settle { group: GROUP, is_operator: false, is_topic_allowed: true };
    add(
        &mut state,
        PendingCancellation { by: CredentialName::new("cy").ok(), action, ..of_key("cy") },
    );
    let entry = Row { kind: "entry.v1", ..row("4", "cy", BEFORE_MS) };
    append(&mut state, EventTiming::Immediate, &[entry, row("5", "cy", BEFORE_MS)]);
    assert_eq!(settled_offsets(&state), [2, 5]);
}

/// The last row equals the cancelled row, and must not count as its duplicate.
#[test]
fn a_scheduled_row_is_dropped_and_its_id_can_be_scheduled_again() {
    let mut state = with_events(1);
    add(&mut state, of_scheduled("1"));
    add(
        &mut state,
        PendingCancellation { by: CredentialName::new("bob").ok(), ..of_scheduled("2") },
    );
    add(&mut state, PendingCancellation { topic: None, ..of_scheduled("2") });
    add(&mut state, of_key("ann"));
    let n_scheduled = |state: &StateMachine| state.scheduled()[&TOPIC].n_events;
    append(
        &mut state,
        EventTiming::Scheduled,
        &[row("1", "ann", BEFORE_MS), row("2", "ann", BEFORE_MS)],
    );
    assert_eq!(n_scheduled(&state), 1);
    append(&mut state, EventTiming::Scheduled, &[row("1", "ann", AFTER_MS)]);
    assert_eq!(n_scheduled(&state), 2);
}

#[test]
fn a_relay_ends_only_the_cancellations_that_it_has_seen() {
    let mut state = with_events(1);
    add(&mut state, of_key("ann"));
    add(&mut state, of_key("bob"));
    let through = state.applied();
    add(&mut state, of_key("bob"));
    let end = |through| Command::EndPendingCancellations {
        outbox: OUTBOX.to_owned(),
        through,
        parked: Vec::new(),
    };
    command(&mut state, end(through)).unwrap();
    append(
        &mut state,
        EventTiming::Immediate,
        &[row("1", "ann", BEFORE_MS), row("2", "bob", BEFORE_MS)],
    );
    assert_eq!(settled_offsets(&state), [2]);

    let through = state.applied();
    command(&mut state, end(through)).unwrap();
    assert!(!state.has_pending_cancellations(OUTBOX, &[]));
}

#[test]
fn a_full_list_refuses_and_makes_room_once_its_outbox_is_removed() {
    let mut pending = PendingCancellations::default();
    let mut add = |outbox: &str, number: usize| {
        let cancellation = of_key(&number.to_string());
        let kept = KeptCancellation { index: LogIndex::ZERO, cancelled_ms: 0, cancellation };
        pending.add(&[outbox.to_owned()], &kept)
    };
    let refused = (0..PENDING_CANCELLATION_BYTES_MAX / 100).find_map(|it| add(OUTBOX, it).err());
    assert_eq!(refused, Some(Refused::TooManyPendingCancellations));
    add("outbox.other", 0).unwrap();
    assert!(pending.of(OUTBOX).is_none());
}

#[test]
fn a_cancellation_without_a_source_keeps_to_the_source_of_its_first_row() {
    let mut state = with_events(1);
    add(&mut state, of_scheduled("1"));
    append(&mut state, EventTiming::Scheduled, &[row("1", "ann", BEFORE_MS)]);
    let list = state.pending_cancellations.of(OUTBOX).unwrap();
    let actions: Vec<_> = list.cancellations().map(|it| it.action).collect();
    assert_eq!(actions, [PendingAction::DropScheduled { source: Some(KeyDigest::of(b"")) }]);
}

#[test]
fn a_parked_topic_keeps_only_the_cancellations_that_can_reach_its_rows() {
    let mut state = with_events(1);
    add(&mut state, of_key("ann"));
    add(&mut state, of_scheduled("1"));
    add(&mut state, PendingCancellation { topic: TopicName::new("other").ok(), ..of_key("bob") });
    for (topic, n_kept) in [("topic-0", 2), ("other", 0)] {
        let parked = vec![TopicName::new(topic).unwrap()];
        let through = state.applied();
        let end = Command::EndPendingCancellations { outbox: OUTBOX.to_owned(), through, parked };
        command(&mut state, end).unwrap();
        let list = state.pending_cancellations.of(OUTBOX);
        assert_eq!(list.map_or(0, |it| it.cancellations().count()), n_kept);
    }
}

#[test]
fn a_credential_that_has_used_up_its_share_leaves_room_for_others() {
    let mut pending = PendingCancellations::default();
    let mut add = |name: &str, number: usize| {
        let by = CredentialName::new(name).ok();
        let cancellation = PendingCancellation { by, ..of_key(&number.to_string()) };
        let kept = KeptCancellation { index: LogIndex::ZERO, cancelled_ms: 0, cancellation };
        pending.add(&[OUTBOX.to_owned()], &kept)
    };
    let refused = (0..PENDING_CANCELLATION_BYTES_MAX / 100).find_map(|it| add("ann", it).err());
    assert!(matches!(refused, Some(Refused::ShareExceeded(_))), "{refused:?}");
    add("bob", 0).unwrap();
}

/// Cell 1 owns the key `a`, and cell 2 the key `b`.
#[test]
fn a_row_of_a_shared_topic_is_settled_in_the_cell_that_handles_it() {
    let cell = |number| {
        let mut state = StateMachine::new();
        create_group(&mut state, "group", &names("topic", 1)).unwrap();
        let cell = Cell { number, n_founders: 2, n_partitions: 2, partitioner: Partitioner::Fnv1a };
        let settings = CellSettings { cell, topics: [TopicName::new("topic-0").unwrap()].into() };
        command(&mut state, Command::Cell(CellCommand::Join { settings, seed: 1 })).unwrap();
        state
    };
    let mut relaying = cell(1);
    add(&mut relaying, of_key("a"));
    add(&mut relaying, of_key("b"));
    let foreign = row("2", "b", BEFORE_MS);
    append(&mut relaying, EventTiming::Immediate, &[row("1", "a", BEFORE_MS), foreign]);
    assert_eq!(settled_offsets(&relaying), [0]);

    let sent = only_event(marked(&relaying, EventTiming::Immediate, &[foreign])).unwrap();
    let mut headers = Vec::new();
    put_from_broker(sent.headers(), &mut headers);
    let mut owner = cell(2);
    let received = single_event(TOPIC, &NewEvent { headers: &headers, ..sent.as_new() });
    apply(&mut owner, SectionKind::Records, &received);
    assert_eq!(settled_offsets(&owner), [0]);
    assert_eq!(owner.cancellations(GROUP).count(), 1);
}

/// No relay ends these cancellations, as after the removal of their outbox.
#[test]
fn an_erasure_ends_the_cancellations_whose_rows_it_covers() {
    let mut state = with_events(1);
    let in_topic = PendingCancellation { topic: TopicName::new("topic-0").ok(), ..of_key("ann") };
    for cancellation in [in_topic, of_key("ann"), of_key("bob")] {
        add(&mut state, cancellation);
    }
    let later = Command::AddPendingCancellation {
        outboxes: vec![OUTBOX.to_owned()],
        cancellation: Box::new(of_key("cy")),
    };
    apply_at(&mut state, AFTER_MS, later);
    let mut erase = |topics: Option<BTreeSet<TopicId>>| {
        let keys = ["ann", "cy"].map(|key| KeyDigest::of(key.as_bytes())).into();
        let scope = ErasureScope { keys, topics };
        let through = state.applied();
        let cut = ErasureCut { last_scheduled: 0, wall_ms: BEFORE_MS };
        command(&mut state, Command::Erase { scope, through, cut, is_urgent: false }).unwrap();
        let left = state.pending_cancellations.of(OUTBOX).unwrap().cancellations();
        left.cloned().collect::<Vec<_>>()
    };
    let left = erase(Some([TOPIC].into()));
    assert_eq!(left.len(), 3);
    assert!(left.iter().all(|it| it.topic.is_none()));
    let left = erase(None);
    assert_eq!(left.len(), 2);
    assert!(left.contains(&of_key("bob")) && left.contains(&of_key("cy")));
}

/// Applies a command in an entry with this time.
fn apply_at(state: &mut StateMachine, wall_ms: u64, command: Command) -> Vec<Effect> {
    let mut builder = EntryBuilder::with_capacity(64);
    builder.push(SectionKind::Command, &command.encode());
    let data = builder.finish(NodeId::new(1), wall_ms, wall_ms);
    let mut effects = Vec::new();
    state.apply(state.applied().next(), &data, &mut effects).unwrap();
    effects
}

/// What happens next to an outbox whose relay is slow.
#[derive(Clone, Copy, Debug)]
enum Step {
    Commit {
        key: u8,
        delay_ms: Option<u64>,
    },
    CancelKey(u8),
    /// Cancels a row by its id, which is its number. The row need not exist yet.
    CancelId(usize),
    /// The relay marks the next row. If there is none, it ends the cancellations.
    Read,
    /// The relay proposes the row that it has marked.
    Store,
    /// The database is down for a month.
    Outage,
}

fn step() -> impl Strategy<Value = Step> {
    let commit = (0_u8..3, prop::option::of(0_u64..6));
    prop_oneof![
        3 => commit.prop_map(|(key, delay_ms)| Step::Commit { key, delay_ms }),
        2 => (0_u8..3).prop_map(Step::CancelKey),
        1 => (0_usize..8).prop_map(Step::CancelId),
        3 => Just(Step::Read),
        3 => Just(Step::Store),
        1 => Just(Step::Outage),
    ]
}

struct ModelRow {
    key: u8,
    committed_ms: u64,
    due_ms: Option<u64>,
}

/// A database with its relay, and the rows that must arrive cancelled.
#[derive(Default)]
struct Model {
    state: StateMachine,
    wall_ms: u64,
    rows: Vec<ModelRow>,
    n_stored: usize,
    proposal: Option<Command>,
    cancelled: BTreeSet<usize>,
    /// The events in the order of their offsets.
    appended: Vec<Event>,
    scheduled: Vec<Event>,
}

impl Model {
    fn take(&mut self, step: Step) {
        self.wall_ms += 1;
        let wall_ms = self.wall_ms;
        let waiting = self.n_stored..self.rows.len();
        match step {
            Step::Commit { key, delay_ms } => {
                let due_ms = delay_ms.map(|delay_ms| wall_ms + delay_ms);
                self.rows.push(ModelRow { key, committed_ms: wall_ms, due_ms });
            }
            Step::CancelKey(key) => {
                let is_reached =
                    |row: &ModelRow| row.key == key && row.due_ms.is_none_or(|it| it <= wall_ms);
                self.cancelled.extend(waiting.filter(|&idx| is_reached(&self.rows[idx])));
                self.cancel(of_key(&key.to_string()));
            }
            Step::CancelId(idx) => {
                self.cancelled.extend(waiting.contains(&idx).then_some(idx));
                self.cancel(of_id(&idx.to_string()));
            }
            Step::Read => self.read(),
            Step::Store => self.store(),
            Step::Outage => self.wall_ms += 30 * 24 * 3_600_000,
        }
    }

    fn cancel(&mut self, cancellation: PendingCancellation) {
        let outboxes = vec![OUTBOX.to_owned()];
        let add =
            Command::AddPendingCancellation { outboxes, cancellation: Box::new(cancellation) };
        apply_at(&mut self.state, self.wall_ms, add);
    }

    fn read(&mut self) {
        let Some(next) = self.rows.get(self.n_stored) else {
            let outbox = OUTBOX.to_owned();
            let through = self.state.applied();
            let end = Command::EndPendingCancellations { outbox, through, parked: Vec::new() };
            apply_at(&mut self.state, self.wall_ms, end);
            return;
        };
        let id = self.n_stored.to_string();
        let key = next.key.to_string();
        let time_ms = next.due_ms.unwrap_or(next.committed_ms);
        let row = Row { time_ms, ..row(&id, &key, next.committed_ms) };
        self.proposal = Some(batch(&self.state, EventTiming::of(next.due_ms.is_some()), &[row]));
    }

    fn store(&mut self) {
        let Some(proposal) = self.proposal.take() else { return };
        for effect in apply_at(&mut self.state, self.wall_ms, proposal) {
            match effect {
                Effect::Accepted(it) => self.appended.extend(it.records.events().flatten()),
                Effect::Write(StoreWrite::Put { table: Table::Scheduled(_), value, .. }) => {
                    self.scheduled.extend(only_event(value));
                }
                Effect::CommandApplied { reply: Ok(_), .. } => self.n_stored += 1,
                Effect::CommandApplied { reply, .. } => {
                    assert_eq!(reply, Err(Refused::RowCancelled));
                }
                _ => {}
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The scheduled events are released last, when no cancellation is pending any more.
    #[test]
    fn exactly_the_rows_that_waited_at_their_cancellation_arrive_settled(
        steps in prop::collection::vec(step(), 0..40),
    ) {
        let mut model = Model::default();
        create_group(&mut model.state, "group", &names("topic", 1)).unwrap();
        for step in steps {
            model.take(step);
        }
        for _ in model.n_stored..=model.rows.len() {
            model.take(Step::Read);
            model.take(Step::Store);
        }
        prop_assert_eq!(model.n_stored, model.rows.len());
        prop_assert!(!model.state.has_pending_cancellations(OUTBOX, &[]));
        for event in model.scheduled {
            apply(&mut model.state, SectionKind::Records, &single_event(TOPIC, &event.as_new()));
            model.appended.push(event);
        }
        let number_at = |offset: u64| model.appended[offset as usize].id().parse::<usize>().unwrap();
        let settled: BTreeSet<usize> =
            settled_offsets(&model.state).into_iter().map(number_at).collect();
        prop_assert_eq!(settled, model.cancelled);
    }
}
