//! A cell keeps its place, stores each message once, and never gives two events the same serial.

use bytes::Bytes;
use tidings_types::answer::{Answer, AnswerSource, IdHash};
use tidings_types::cell::moves::{MoveRefused, Release};
use tidings_types::cell::{
    Cell, CellConflict, CellSettings, Channel, ChannelCursor, LogPlace, Partitioner,
};
use tidings_types::disk_quota::QuotaLimits;
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::{EventTiming, NewEvent};
use tidings_types::filter::EventFilter;
use tidings_types::id::{ProducerId, Sequence, TopicId, TypeHash};
use tidings_types::layout::cell_command::{CellCommand, Note, Received, RecoveryReport};
use tidings_types::layout::command::{Command, DeclaredTypes, GroupStart};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::headers::{ReplyAddress, put_from_broker};
use tidings_types::layout::records::RecordsBuilder;
use tidings_types::layout::reply::{Reply, ReplyBody};
use tidings_types::layout::transaction::Transaction;
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::ticket::{Ticket, request_identity};
use tidings_types::version::ClusterVersion;

use crate::state::StateMachine;
use crate::support_test::{GROUP, TOPIC, ack, apply, command, create_group, names, with_events};

const CELL: Cell =
    Cell { number: 1, n_founders: 2, n_partitions: 2, partitioner: Partitioner::Fnv1a };
/// The name of [`TOPIC`].
const SHARED: &str = "topic-0";
/// A key of the partition 0, which cell 1 owns.
const KEY: &[u8] = b"a";
const PARTITION: Channel = Channel::Partition(0);

fn run(state: &mut StateMachine, it: CellCommand) -> Result<CommandReply, Refused> {
    let reply = command(state, Command::Cell(it));
    assert!(StateMachine::decode(&state.encode()).unwrap() == *state);
    reply
}

fn join(state: &mut StateMachine, cell: Cell) -> Result<CommandReply, Refused> {
    let settings = CellSettings { cell, topics: [TopicName::new(SHARED).unwrap()].into() };
    run(state, CellCommand::Join { settings, seed: 1 })
}

/// An admitted cell with one group.
fn running(number: u16) -> StateMachine {
    let mut state = StateMachine::new();
    create_group(&mut state, "group", &names("topic", 1)).unwrap();
    join(&mut state, Cell { number, ..CELL }).unwrap();
    run(&mut state, CellCommand::Admit).unwrap();
    state
}

/// A section with a request to the group, as it is published or as it comes from the broker.
fn request(is_from_broker: bool) -> Bytes {
    let own = ReplyAddress { group: "group", caller: None, asked_ms: 0, ask: None }.before(&[]);
    let mut marked = Vec::new();
    put_from_broker(&own, &mut marked);
    let headers = if is_from_broker { &marked } else { &own };
    let event = NewEvent { id: "id", kind: "t.v1", key: KEY, time_ms: 1, headers, payload: b"1" };
    let mut records = RecordsBuilder::with_capacity(0);
    records.push_with(&event, DuplicateCheck::Id);
    records.finish(TOPIC, ProducerId::NONE, Sequence::new(0))
}

/// The request from a cell, with this revision of the cursor of its partition.
fn received(sender: u16, revision: u64) -> Received {
    Received {
        cursors: [(PARTITION, ChannelCursor { revision, ..ChannelCursor::default() })].into(),
        sections: vec![request(true).into()],
        senders: vec![sender],
        ..Received::default()
    }
}

fn is_direct(state: &StateMachine) -> bool {
    state.cells().ownership().unwrap().tenure(0).unwrap().is_direct()
}

fn restored(state: &StateMachine, wall_ms: u64) -> StateMachine {
    state.clone().for_new_cluster("lost", wall_ms, &mut Vec::new())
}

#[test]
fn a_cell_keeps_its_place() {
    let mut state = StateMachine::new();
    assert_eq!(join(&mut state, Cell { n_founders: 0, ..CELL }), Err(Refused::Malformed));
    assert_eq!(state.cell(), None);

    join(&mut state, CELL).unwrap();
    for other in [
        Cell { number: 2, ..CELL },
        Cell { n_founders: 1, ..CELL },
        Cell { n_partitions: 8, ..CELL },
    ] {
        let conflict = CellConflict::OtherCell { stored: CELL, given: Some(other) };
        assert_eq!(join(&mut state, other), Err(Refused::Cell(conflict.into())));
    }
    assert!(state.cells().check_cell(None).is_err());
}

#[test]
fn only_the_owner_of_all_partitions_can_share_a_topic_with_events() {
    let mut state = with_events(1);
    let conflict = CellConflict::HasEvents { topic: TopicName::new(SHARED).unwrap() };
    assert_eq!(join(&mut state, CELL), Err(Refused::Cell(conflict.into())));

    join(&mut state, Cell { n_founders: 1, ..CELL }).unwrap();
    assert!(state.cells().ownership().unwrap().tenure(1).unwrap().was_direct(LogPlace::default()));
    assert_eq!(
        state.cells().sent_floors(),
        [(TOPIC, Offset::new(1))].into(),
        "old events are not sent"
    );
}

#[test]
fn a_restored_cell_cannot_share_a_topic_with_events() {
    let cell = Cell { n_founders: 1, ..CELL };
    let mut state = with_events(1);
    let settings = CellSettings { cell, topics: [TopicName::new("other").unwrap()].into() };
    run(&mut state, CellCommand::Join { settings, seed: 1 }).unwrap();
    let conflict = CellConflict::HasEvents { topic: TopicName::new(SHARED).unwrap() };
    assert_eq!(join(&mut restored(&state, 7), cell), Err(Refused::Cell(conflict.into())));
    join(&mut state, cell).unwrap();
}

#[test]
fn only_the_owner_stores_a_message_and_only_once() {
    let receive = |state: &mut StateMachine, revision| {
        run(state, CellCommand::Receive(received(2, revision))).map(drop)
    };
    assert_eq!(receive(&mut running(2), 1), Err(Refused::CellChanged));

    let mut owner = running(1);
    assert_eq!(receive(&mut owner, 2), Err(Refused::CellChanged));
    assert_eq!(receive(&mut owner, 1), Ok(()));
    assert_eq!(receive(&mut owner, 1), Err(Refused::CellChanged));
    assert_eq!(owner.topics().end(TOPIC), Offset::new(1));
}

#[test]
fn the_answer_of_the_owner_returns_to_the_cell_that_was_asked() {
    let answer = |state: &StateMachine| {
        state.requests().answer(
            GROUP,
            TopicOffset::new(TOPIC, Offset::ZERO),
            IdHash::of("id"),
            None,
        )
    };
    let mut asked = running(2);
    apply(&mut asked, SectionKind::Records, &request(false));
    ack(&mut asked, 0, 1);
    assert_eq!(answer(&asked), None, "the ack of a foreign event is no answer");
    assert_eq!(asked.requests().n_awaited(), 1);

    let mut owner = running(1);
    run(&mut owner, CellCommand::Receive(received(2, 1))).unwrap();
    ack(&mut owner, 0, 1);
    let (number, outgoing) = owner.cells().link().notes_after(0).next().unwrap();
    assert_eq!(outgoing.to, Channel::Cell(2));
    let notes = vec![outgoing.note.clone()];
    run(&mut asked, CellCommand::Receive(Received { notes, ..Received::default() })).unwrap();
    assert_eq!(answer(&asked), Some(AnswerSource::Known(Answer::NoReply)));

    let delivered = Received { delivered_notes: vec![number], ..Received::default() };
    run(&mut owner, CellCommand::Receive(delivered)).unwrap();
    assert_eq!(owner.cells().link().notes_after(0).count(), 0);
}

/// The cell that is asked rejects a reused ID, also if it only forwards the first event. The owner cannot reject what
/// another cell has acknowledged, so it stores both requests, and each gets its own answer.
#[test]
fn a_reused_id_is_rejected_by_its_cell_and_stored_by_the_owner() {
    let publish_other_type = |state: &mut StateMachine| {
        let address = ReplyAddress { group: "group", caller: None, asked_ms: 0, ask: None };
        let headers = &address.before(&[]);
        let event =
            NewEvent { id: "id", kind: "u.v1", key: KEY, time_ms: 1, headers, payload: b"" };
        let mut records = RecordsBuilder::with_capacity(0);
        records.push_all(&[event], &[DuplicateCheck::Id]);
        let section = records.finish(TOPIC, ProducerId::new([1; 16]), Sequence::new(0));
        match apply(state, SectionKind::Records, &section).pop() {
            Some(Effect::BatchReply(reply)) => reply.duplicates,
            other => panic!("{other:?}"),
        }
    };
    let [mut owner, mut asked] = [1, 2].map(running);
    for state in [&mut owner, &mut asked] {
        command(state, Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    }
    apply(&mut asked, SectionKind::Records, &request(false));
    let rejected = Duplicate { idx: 0, original: Duplicate::ID_IN_USE };
    assert_eq!(publish_other_type(&mut asked), [rejected]);

    assert_eq!(publish_other_type(&mut owner), []);
    for (revision, n_duplicates) in [(1, 0), (2, 1)] {
        let reply = run(&mut owner, CellCommand::Receive(received(2, revision)));
        assert_eq!(reply, Ok(CommandReply::Appended { n_duplicates }));
    }
    for (offset, n_notes) in [(0, 0), (1, 1)] {
        ack(&mut owner, offset, 1);
        assert_eq!(owner.cells().link().notes_after(0).count(), n_notes);
    }
}

/// A cell in which the handler of [`KEY`] has answered a ticket of cell 2.
fn with_ticket_answer() -> StateMachine {
    let mut state = running(1);
    apply(&mut state, SectionKind::Records, &request(false));
    let position = TopicOffset::new(TOPIC, Offset::new(7));
    let ticket = Ticket { position, identity: 1, cell: 2, deadline_ms: None };
    let emitted = vec![
        Reply::ToTicket { ticket, body: ReplyBody::Json("secret".into()) }.section(KEY).unwrap(),
    ];
    let epoch = GroupEpoch::FIRST;
    let transaction = Transaction {
        group: GROUP,
        topic: TOPIC,
        offset: Offset::ZERO,
        type_hash: TypeHash::default(),
        epoch,
        emitted,
    };
    apply(&mut state, SectionKind::Transaction, &transaction.encode());
    state
}

/// The ticket has the offset that its request had before the restore.
#[test]
fn a_restored_cell_answers_a_ticket_from_before_the_restore() {
    let identity = request_identity("id", 0);
    let deadline_ms = Some(60_000);
    let answer = Note::TicketAnswer {
        position: TopicOffset::new(TOPIC, Offset::new(7)),
        identity,
        deadline_ms,
        group: GroupName::new("group").unwrap(),
        body: ReplyBody::Json("true".into()),
    };
    let receive = |state: &mut StateMachine, note| {
        run(state, CellCommand::Receive(Received { notes: vec![note], ..Received::default() }))
            .unwrap();
    };
    let mut state = restored(&running(1), 1_000);
    run(&mut state, CellCommand::Confirm { released: Vec::new(), ends: [].into() }).unwrap();
    receive(&mut state, answer.clone());
    let (_, postponed) = state.cells().link().notes_after(0).next().unwrap();
    assert_eq!((postponed.to, &postponed.note), (Channel::Cell(1), &answer));

    run(&mut state, CellCommand::Receive(received(2, 1))).unwrap();
    let position = TopicOffset::new(TOPIC, Offset::ZERO);
    let ticket = Ticket { position, identity, cell: 1, deadline_ms };
    let transaction = Transaction {
        group: GROUP,
        topic: TOPIC,
        offset: Offset::ZERO,
        type_hash: TypeHash::default(),
        epoch: state.groups[&GROUP].epoch,
        emitted: vec![Reply::Later { ticket, groups: Vec::new() }.section(KEY).unwrap()],
    };
    apply(&mut state, SectionKind::Transaction, &transaction.encode());
    receive(&mut state, answer);
    let (_, last) = state.cells().link().notes_after(0).last().unwrap();
    assert_eq!(last.to, Channel::Cell(2));
    assert!(
        matches!(&last.note, Note::Answer { answer: Answer::Replied(json), .. } if &**json == "true")
    );
}

#[test]
fn a_topic_that_is_full_in_another_cell_rejects_publishers_and_takes_arrivals() {
    let mut state = running(1);
    let decide = |state: &mut StateMachine, full: &[(TopicId, u16)]| {
        run(state, CellCommand::SetFullElsewhere(full.iter().copied().collect())).unwrap();
        let quotas = state.disk().due_disk_quotas(QuotaLimits::of_spare(1 << 30)).unwrap();
        command(state, Command::SetDiskQuotas(quotas)).unwrap();
        state.disk().disk_quotas().check_topic(TOPIC, EventTiming::Immediate)
    };
    assert_eq!(decide(&mut state, &[(TOPIC, 2)]), Err(Refused::FullInCell { cell: 2 }));
    assert_eq!(state.cells().full_topics().count(), 0, "the cells must not keep each other full");
    run(&mut state, CellCommand::Receive(received(2, 1))).unwrap();
    assert_eq!(decide(&mut state, &[]), Ok(()));
}

#[test]
fn an_erasure_drops_the_answer_to_a_ticket_that_waits_for_another_cell() {
    let mut state = with_ticket_answer();
    for (key, stays) in [(&b"other"[..], true), (KEY, false)] {
        let scope = ErasureScope { keys: [KeyDigest::of(key)].into(), topics: None };
        let through = state.applied();
        let erase = Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false };
        command(&mut state, erase).unwrap();
        assert_eq!(state.encode().windows(6).any(|it| it == b"secret"), stays);
    }
}

#[test]
fn only_a_cell_without_partitions_retires_and_then_gets_neither_notes_nor_partitions() {
    let mut state = with_ticket_answer();
    let offer = state.moves().offer_of(3, &[0].into()).unwrap();
    assert!(run(&mut state, CellCommand::Retire { cell: 1 }).is_err());
    for (cell, n_notes) in [(3, 1), (2, 0)] {
        run(&mut state, CellCommand::Retire { cell }).unwrap();
        assert_eq!(state.cells().link().notes_after(0).count(), n_notes);
    }
    assert_eq!(state.moves().offer_of(3, &[0].into()), Err(MoveRefused::Retired { cell: 3 }));

    let mut empty = running(3);
    run(&mut empty, CellCommand::Retire { cell: 3 }).unwrap();
    assert_eq!(empty.moves().translate_offer(&offer), Err(MoveRefused::Retired { cell: 3 }));
}

#[test]
fn each_restore_gives_new_serials_to_the_places_after_its_backup() {
    let state = running(1);
    let kept = state.cells().link().restore_epochs.end_of(state.applied());
    let lost = state.cells().link().restore_epochs.end_of(state.applied().next());
    let [first, second] =
        [7, 8].map(|wall_ms| restored(&state, wall_ms).cells().link().restore_epochs.clone());
    assert!(first.has(kept) && !first.has(lost));

    let again = first.end_of(state.applied().next());
    assert!(again > lost && !second.has(again));
}

#[test]
fn a_restored_cell_gives_up_the_partitions_that_it_has_released() {
    let mut state = restored(&running(1), 7);
    assert!(state.groups().snapshots().iter().all(|it| it.awaits_cell == (it.group == GROUP)));
    assert_eq!(run(&mut state, CellCommand::Receive(received(2, 1))), Err(Refused::CellChanged));

    let released = vec![Release { to: 2, epochs: [(0, 1)].into(), attempt: 1 }];
    run(&mut state, CellCommand::Confirm { released, ends: [].into() }).unwrap();
    assert!(state.groups().snapshots().iter().all(|it| !it.awaits_cell));
    assert!(state.cells().check_key(GROUP, KEY).is_err());
}

#[test]
fn events_are_direct_again_when_the_last_forwarded_one_has_come_back() {
    let mut state = restored(&running(1), 7);
    run(&mut state, CellCommand::Confirm { released: [].into(), ends: [].into() }).unwrap();
    run(&mut state, CellCommand::Recovered(RecoveryReport::default())).unwrap();
    let before = state.cells().link().restore_epochs.end_of(state.applied());
    apply(&mut state, SectionKind::Records, &request(false));
    let after = state.cells().link().restore_epochs.end_of(state.applied());

    let mut empty = Received { sections: Vec::new(), senders: Vec::new(), ..received(1, 1) };
    empty.cursors.get_mut(&PARTITION).unwrap().marks.insert(1, before);
    run(&mut state, CellCommand::Receive(empty)).unwrap();
    assert!(!is_direct(&state));

    let mut back = received(1, 2);
    back.cursors.get_mut(&PARTITION).unwrap().marks.insert(1, after);
    let reply = run(&mut state, CellCommand::Receive(back));
    assert_eq!(reply, Ok(CommandReply::Appended { n_duplicates: 0 }), "it is no repeat of itself");
    assert!(is_direct(&state));
}

/// A duplicate is not stored, so the sender has no reason to send another pack.
#[test]
fn a_duplicate_does_not_keep_a_partition_indirect() {
    let mut state = restored(&running(1), 7);
    run(&mut state, CellCommand::Confirm { released: [].into(), ends: [].into() }).unwrap();
    run(&mut state, CellCommand::Recovered(RecoveryReport::default())).unwrap();
    apply(&mut state, SectionKind::Records, &request(false));
    let sent_through = state.cells().link().restore_epochs.end_of(state.applied());
    apply(&mut state, SectionKind::Records, &request(false));
    assert_eq!(state.topics().end(TOPIC), Offset::new(1));

    let mut back = received(1, 1);
    back.cursors.get_mut(&PARTITION).unwrap().marks.insert(1, sent_through);
    run(&mut state, CellCommand::Receive(back)).unwrap();
    assert!(is_direct(&state));
}

fn declare_key_by(state: &mut StateMachine) -> Result<CommandReply, Refused> {
    let name = GroupName::new("totals").unwrap();
    let types = ["t.v1", "tidings.keyed.t.v1"].map(EventFilter::of_type);
    let create = Command::CreateGroup {
        topics: vec![TopicName::new(SHARED).unwrap(), name.timer_topic().unwrap()],
        name,
        start: GroupStart::Earliest,
        types: DeclaredTypes::Add(types.into_iter().collect()),
        credential: None,
    };
    command(state, create)
}

fn keyed_topic(state: &StateMachine) -> Option<TopicId> {
    state.topic_id(&TopicName::new("tidings.keyed.totals").unwrap())
}

#[test]
fn a_keyed_topic_waits_for_the_upgrade_and_is_shared_when_its_cluster_becomes_a_cell() {
    let mut state = StateMachine::new();
    declare_key_by(&mut state).unwrap();
    assert_eq!(keyed_topic(&state), None);
    command(&mut state, Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    let topic = keyed_topic(&state).unwrap();
    assert!(!state.cells().is_shared(topic));
    join(&mut state, CELL).unwrap();
    assert!(state.cells().is_shared(topic));
    assert!(state.cells().sent_floors().contains_key(&topic));
}

#[test]
fn a_cell_does_not_count_the_events_of_a_removed_service_again() {
    let mut state = running(1);
    command(&mut state, Command::RaiseVersion(ClusterVersion::SECOND)).unwrap();
    let Ok(CommandReply::Group(group, _)) = declare_key_by(&mut state) else { panic!("no group") };
    assert!(state.cells().is_shared(keyed_topic(&state).unwrap()));
    command(&mut state, Command::RemoveGroup { group }).unwrap();
    let conflict = CellConflict::CountedBefore { service: GroupName::new("totals").unwrap() };
    assert_eq!(declare_key_by(&mut state), Err(Refused::Cell(conflict.into())));
}
