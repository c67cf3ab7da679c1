//! A pending cancellation meets exactly the rows that were committed before it, and that its caller may cancel.

use tidings_types::credential::{Credential, Permissions, Verifier};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::effect::{CommandReply, Refused};
use tidings_types::erasure::KeyDigest;
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::layout::cancellation::{PendingAction, PendingCancellation, RowSelector};
use tidings_types::layout::command::{Command, CredentialChange, DeclaredTypes, GroupStart};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::limits::PENDING_CANCELLATION_BYTES_MAX;
use tidings_types::name::{CredentialName, GroupName, TopicName};
use tidings_types::offset::LogIndex;

use crate::pending_cancellations::{KeptCancellation, PendingCancellations};
use crate::support_test::{GROUP, TOPIC, command, event_state, filters, with_events};
use crate::{EventState, StateMachine};

const OUTBOX: &str = "outbox.shop";
/// The entries of these tests have the wall time 0.
const BEFORE_MS: u64 = 0;
const AFTER_MS: u64 = 1;

struct Row {
    id: &'static str,
    key: &'static str,
    kind: &'static str,
    committed_ms: u64,
}

const fn row(id: &'static str, key: &'static str, committed_ms: u64) -> Row {
    Row { id, key, kind: "job.v1", committed_ms }
}

fn append(state: &mut StateMachine, timing: EventTiming, rows: &[Row]) {
    let mut records = RecordsBuilder::with_capacity(0);
    for &Row { id, key, kind, .. } in rows {
        let event =
            NewEvent { id, kind, key: key.as_bytes(), time_ms: 9, headers: b"", payload: b"0" };
        records.push_with(&event, DuplicateCheck::Content);
    }
    if timing == EventTiming::Scheduled {
        records.mark_scheduled();
    }
    let after = state.source_position(OUTBOX);
    let append = Command::AppendFromSource {
        source: OUTBOX.to_owned(),
        after,
        through: after + 1,
        bookmarks: [].into(),
        commit_times_ms: vec![rows.iter().map(|row| row.committed_ms).collect()],
        sections: vec![records.finish_compressed(TOPIC).into()],
    };
    command(state, append).unwrap();
}

/// The cancellation of a key by an operator.
fn of_key(key: &str) -> PendingCancellation {
    PendingCancellation {
        rows: RowSelector::Key(KeyDigest::of(key.as_bytes())),
        topic: None,
        by: None,
        action: PendingAction::Settle { group: GROUP, is_operator: true },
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
        let action = PendingAction::Settle { group: GROUP, is_operator: false };
        add(&mut state, PendingCancellation { by: Some(name), action, ..of_key(key) });
    }
    let entry = Row { kind: "entry.v1", ..row("1", "ann", BEFORE_MS) };
    let rows = [entry, row("2", "ann", BEFORE_MS), row("3", "bob", BEFORE_MS)];
    append(&mut state, EventTiming::Immediate, &rows);
    assert_eq!(settled_offsets(&state), [2]);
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
