//! A request gets one answer, which only its caller can read, and which is kept within bounds.

use bytes::Bytes;
use tidings_types::answer::{Answer, IdHash};
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::{Effect, MissedTicket};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, NodeId, ProducerId, Sequence, TypeHash};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::ReplyAddress;
use tidings_types::layout::records::{RecordsBuilder, single_event};
use tidings_types::layout::reply::Reply;
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::{ANSWER_KEPT_FOR, DUPLICATE_WINDOW, REPLY_BYTES_MAX, REQUEST_OPEN_MAX};
use tidings_types::name::GroupName;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::seam::millis;
use tidings_types::ticket::{Ticket, request_identity};

use crate::state::requests;
use crate::state::requests::table::BYTES_MAX;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, create_group, event_state, names, redrive,
    with_events,
};
use crate::{EventState, Rejection, StateMachine};

const FLAGS_AT: usize = 33;
const EVENT: NewEvent<'static> =
    NewEvent { id: "id", kind: "t.v1", key: b"k", time_ms: 1, headers: b"", payload: b"1" };

fn address(group: &str, caller: &str) -> Vec<u8> {
    ReplyAddress { group, caller: Some(caller), asked_ms: 5, ask: None }.before(&[])
}

fn ask(state: &mut StateMachine, caller: &str, ids: &[&str]) {
    let headers = address("group", caller);
    let mut records = RecordsBuilder::with_capacity(0);
    for id in ids {
        records.push_with(&NewEvent { id, headers: &headers, ..EVENT }, DuplicateCheck::Id);
    }
    apply(state, SectionKind::Records, &records.finish(TOPIC, ProducerId::NONE, Sequence::new(0)));
}

fn reply_section(offset: u64, json: &[u8]) -> Bytes {
    // The bytes need not be a text.
    let position = TopicOffset::new(TOPIC, Offset::new(offset));
    let valid = Reply::Now { position, json: "1".into() }.section(b"k").unwrap();
    let mut records = RecordsBuilder::with_capacity(0);
    records.push(&NewEvent { id: "-", kind: "now", payload: json, ..EVENT });
    let mut section = records.finish(TOPIC, ProducerId::NONE, Sequence::new(offset)).to_vec();
    section[FLAGS_AT] = valid[FLAGS_AT];
    section.into()
}

fn reply_as(state: &mut StateMachine, group: GroupId, epoch: GroupEpoch, offset: u64, json: &[u8]) {
    let emitted = vec![reply_section(offset, json)];
    let transaction = Transaction {
        group,
        topic: TOPIC,
        offset: Offset::new(offset),
        type_hash: TypeHash::default(),
        epoch,
        emitted,
    };
    apply(state, SectionKind::Transaction, &transaction.encode());
}

fn reply_to(state: &mut StateMachine, offset: u64, json: &str) {
    reply_as(state, GROUP, GroupEpoch::FIRST, offset, json.as_bytes());
}

/// Also checks that a checkpoint restores the table with its indexes.
fn answer(state: &StateMachine, caller: &str, offset: u64, id: &str) -> Option<Answer> {
    assert!(StateMachine::decode(&state.encode()).unwrap() == *state);
    state.requests().answer(
        GROUP,
        TopicOffset::new(TOPIC, Offset::new(offset)),
        IdHash::of(id),
        Some(caller),
    )
}

fn replied(json: &str) -> Option<Answer> {
    Some(Answer::Replied(json.into()))
}

fn pass(state: &mut StateMachine, n_ms: u64) {
    let data = EntryBuilder::with_capacity(0).finish(NodeId::new(1), state.ts_ms() + n_ms, 0);
    state.apply(state.applied().next(), &data, &mut Vec::new()).unwrap();
}

/// The second caller guesses an id, in a batch in which the duplicate shifts the offsets.
#[test]
fn only_the_caller_gets_the_answer() {
    let mut state = with_events(1);
    ask(&mut state, "web", &["a"]);
    ask(&mut state, "other", &["b", "a", "c"]);
    (0..4).for_each(|offset| reply_to(&mut state, offset, &offset.to_string()));
    let hidden = || Some(Answer::Unavailable);
    let requests = [(0, "id"), (1, "a"), (2, "b"), (3, "c"), (4, "d")];
    let all = |caller| requests.map(|(offset, id)| answer(&state, caller, offset, id));
    assert_eq!(all("web"), [hidden(), replied("1"), hidden(), hidden(), None]);
    assert_eq!(all("other"), [hidden(), hidden(), replied("2"), replied("3"), None]);
    assert_eq!(answer(&state, "other", 2, "c"), hidden(), "another request has this offset");
}

/// The replies come from a stale member, from another group, from a publisher, and in invalid bytes.
#[test]
fn a_reply_counts_only_with_the_ack_of_the_asked_group() {
    let mut state = with_events(1);
    create_group(&mut state, "other", &names("topic", 1)).unwrap();
    ask(&mut state, "web", &["a"]);
    reply_as(&mut state, GROUP, GroupEpoch::FIRST.next(), 1, b"1");
    reply_as(&mut state, GroupId::new(2), GroupEpoch::FIRST, 1, b"2");
    apply(&mut state, SectionKind::Records, &reply_section(1, b"3"));
    reply_as(&mut state, GROUP, GroupEpoch::FIRST, 1, b"\xff");
    assert_eq!(answer(&state, "web", 1, "a"), None);
    ack(&mut state, 0, 2);
    assert_eq!(answer(&state, "web", 1, "a"), Some(Answer::NoReply));
    assert_eq!(state.topic(TOPIC).unwrap().end, Offset::new(2));
}

#[test]
fn a_redrive_does_not_change_the_answer() {
    let mut state = with_events(1);
    ask(&mut state, "web", &["a"]);
    let row = add_dead_letter(&mut state, 1, &single_event(TOPIC, &EVENT)).unwrap();
    let first = Answer::DeadLetter(row.message.as_str().into());
    redrive(&mut state, GROUP, &[row]).unwrap();
    reply_to(&mut state, 1, "1");
    assert_eq!(event_state(&state, 1), EventState::Settled);
    assert_eq!(answer(&state, "web", 1, "a"), Some(first));
}

#[test]
fn an_answer_outlasts_its_id_and_an_open_request_does_not_expire() {
    let mut state = with_events(1);
    ask(&mut state, "web", &["a", "b"]);
    reply_to(&mut state, 1, "1");
    pass(&mut state, millis(DUPLICATE_WINDOW) + 1);
    assert_eq!(answer(&state, "web", 1, "a"), replied("1"));
    pass(&mut state, millis(ANSWER_KEPT_FOR));
    assert_eq!(answer(&state, "web", 1, "a"), Some(Answer::Unavailable));
    reply_to(&mut state, 2, "2");
    assert_eq!(answer(&state, "web", 2, "b"), replied("2"));
    pass(&mut state, millis(ANSWER_KEPT_FOR) + 1);
    assert!(state.requests.is_empty());
}

/// The request is repeated while it is open for longer than ids are remembered, and after its late answer.
#[test]
fn a_repeat_is_a_duplicate_for_as_long_as_its_request_is_kept() {
    let mut state = with_events(1);
    let end_after_repeat = |state: &mut StateMachine| {
        ask(state, "web", &["a"]);
        state.topic(TOPIC).unwrap().end.get()
    };
    assert_eq!(end_after_repeat(&mut state), 2);
    pass(&mut state, 3 * millis(DUPLICATE_WINDOW));
    state = StateMachine::decode(&state.encode()).unwrap();
    assert_eq!(end_after_repeat(&mut state), 2);
    reply_to(&mut state, 1, "1");
    pass(&mut state, millis(DUPLICATE_WINDOW));
    assert_eq!(end_after_repeat(&mut state), 2);
    pass(&mut state, millis(ANSWER_KEPT_FOR));
    assert_eq!(end_after_repeat(&mut state), 3);
}

#[test]
fn a_flood_costs_only_the_oldest_answers_of_its_caller() {
    let mut state = with_events(1);
    ask(&mut state, "web", &["quiet"]);
    reply_to(&mut state, 1, "1");
    ask(&mut state, "greedy", &["slow"]);
    assert_eq!(state.requests().shortened_reply_windows(state.ts_ms()), []);
    let large = "7".repeat(REPLY_BYTES_MAX);
    let last = (2 * BYTES_MAX / REPLY_BYTES_MAX) as u64;
    for offset in 3..=last {
        ask(&mut state, "greedy", &[&offset.to_string()]);
        reply_to(&mut state, offset, &large);
    }
    assert!(state.encode().len() < BYTES_MAX);
    assert_eq!(answer(&state, "web", 1, "quiet"), replied("1"));
    assert_eq!(answer(&state, "greedy", 2, "slow"), None);
    assert_eq!(answer(&state, "greedy", 3, "3"), Some(Answer::Unavailable));
    assert_eq!(answer(&state, "greedy", last, &last.to_string()), replied(&large));
    assert_eq!(state.requests().shortened_reply_windows(state.ts_ms()).len(), 1);
}

/// One request has a reply, one is in a handler that replies too late, and one comes while the erasure runs.
#[test]
fn an_erasure_removes_the_earlier_requests_of_its_key() {
    let mut state = with_events(1);
    ask(&mut state, "web", &["a", "b"]);
    reply_to(&mut state, 1, "secret");
    command(
        &mut state,
        Command::SkipEvents { events: vec![TopicOffset::new(TOPIC, Offset::new(2))] },
    )
    .unwrap();
    reply_to(&mut state, 2, "secret");
    assert_eq!(answer(&state, "web", 2, "b"), Some(Answer::Unavailable));
    let through = state.applied();
    ask(&mut state, "web", &["c"]);
    for (key, first) in [("other", replied("secret")), ("k", Some(Answer::Unavailable))] {
        let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
        command(
            &mut state,
            Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false },
        )
        .unwrap();
        assert_eq!([answer(&state, "web", 1, "a"), answer(&state, "web", 3, "c")], [first, None]);
    }
    assert!(!state.encode().windows(6).any(|it| it == b"secret"));
}

const NAMED: GroupId = GroupId::new(2);
const STRANGER: GroupId = GroupId::new(3);

/// The ticket of the request `a` at offset 1.
fn ticket(deadline_ms: u64) -> Ticket {
    let position = TopicOffset::new(TOPIC, Offset::new(1));
    Ticket { position, identity: request_identity("a", 5), cell: 0, deadline_ms: Some(deadline_ms) }
}

fn to_ticket(ticket: Ticket, json: &str) -> Reply {
    Reply::ToTicket { ticket, json: json.into() }
}

/// Commits a success, and returns its effects besides the ack.
fn succeed(state: &mut StateMachine, group: GroupId, offset: u64, reply: &Reply) -> Vec<Effect> {
    let emitted = vec![reply.section(b"k").unwrap()];
    let epoch = GroupEpoch::FIRST;
    let transaction = Transaction {
        group,
        topic: TOPIC,
        offset: Offset::new(offset),
        type_hash: TypeHash::default(),
        epoch,
        emitted,
    };
    let mut effects = apply(state, SectionKind::Transaction, &transaction.encode());
    effects.retain(|effect| !matches!(effect, Effect::Settled { .. }));
    effects
}

/// Three groups, and the unsettled request `a` to the first one.
fn with_request() -> StateMachine {
    let mut state = with_events(1);
    for name in ["named", "stranger"] {
        create_group(&mut state, name, &names("topic", 1)).unwrap();
    }
    ask(&mut state, "web", &["a"]);
    state
}

fn defer(state: &mut StateMachine, deadline_ms: u64) {
    let groups = vec![GroupName::new("named").unwrap()];
    succeed(state, GROUP, 1, &Reply::Later { ticket: ticket(deadline_ms), groups });
}

fn missed(group: GroupId, why: MissedTicket) -> [Effect; 1] {
    [Effect::TicketMissed { group, why }]
}

#[test]
fn a_ticket_keeps_its_request_open_until_the_first_answer_of_a_named_group() {
    let mut state = with_request();
    defer(&mut state, 9);
    pass(&mut state, 2 * millis(ANSWER_KEPT_FOR));
    assert_eq!(state.asks().request_totals(GROUP).n_open_tickets, 1);
    let effects = succeed(&mut state, STRANGER, 0, &to_ticket(ticket(9), "1"));
    assert_eq!(effects, missed(STRANGER, MissedTicket::NotNamed));
    let of_another_history = Ticket { identity: 1, ..ticket(9) };
    let effects = succeed(&mut state, NAMED, 0, &to_ticket(of_another_history, "2"));
    assert_eq!(effects, missed(NAMED, MissedTicket::Unknown));
    assert_eq!(answer(&state, "web", 1, "a"), None);

    let effects = succeed(&mut state, NAMED, 1, &to_ticket(ticket(9), "3"));
    assert!(matches!(effects[..], [Effect::TicketClosed { group: GROUP, .. }]));
    assert_eq!(succeed(&mut state, GROUP, 0, &to_ticket(ticket(9), "4")), []);
    assert_eq!(answer(&state, "web", 1, "a"), replied("3"));
    assert_eq!(state.asks().request_totals(GROUP).n_open_tickets, 0);
}

/// The second call may find the work of the first, and reply that it is under way.
#[test]
fn a_reply_after_a_seek_does_not_take_the_place_of_the_answer_to_a_ticket() {
    let mut state = with_request();
    defer(&mut state, 9);
    let position = ticket(9).position;
    requests::apply_reply(
        &mut state,
        GROUP,
        Reply::Now { position, json: "1".into() },
        0,
        &mut Vec::new(),
    );
    assert_eq!(answer(&state, "web", 1, "a"), None);
    succeed(&mut state, NAMED, 0, &to_ticket(ticket(9), "2"));
    assert_eq!(answer(&state, "web", 1, "a"), replied("2"));
}

#[test]
fn a_ticket_expires_at_its_deadline_which_is_limited() {
    let mut state = with_request();
    defer(&mut state, u64::MAX);
    let deadline_ms = millis(REQUEST_OPEN_MAX);
    assert_eq!(state.asks().next_deadline_ms(0), Some(deadline_ms));
    for (wall_ms, expected) in [(deadline_ms - 1, None), (deadline_ms, Some(Answer::Expired))] {
        command(&mut state, Command::ExpireTickets { wall_ms }).unwrap();
        assert_eq!(answer(&state, "web", 1, "a"), expected);
    }
    let effects = succeed(&mut state, NAMED, 0, &to_ticket(ticket(u64::MAX), "1"));
    assert_eq!(effects, missed(NAMED, MissedTicket::Expired));
}

#[test]
fn the_leader_objects_to_a_ticket_that_is_not_committed_or_does_not_name_the_group() {
    let mut state = with_request();
    let rejections = |state: &StateMachine| {
        let sections = [to_ticket(ticket(9), "1").section(b"k").unwrap()];
        let event = TopicOffset::new(TOPIC, Offset::ZERO);
        [GROUP, NAMED, STRANGER]
            .map(|group| state.asks().check_success(group, event, &sections, || 1).err())
    };
    let unsettled = Some(Rejection::Unsettled { asked: "group".into() });
    assert_eq!(rejections(&state), [None, unsettled.clone(), unsettled]);
    defer(&mut state, 9);
    let not_named = Rejection::NotNamed { group: "stranger".into(), asked: "group".into() };
    assert_eq!(rejections(&state), [None, None, Some(not_named)]);
}

/// The batch has a request beyond its quota, and is sent twice.
#[test]
fn a_full_quota_refuses_only_the_new_requests_of_its_caller_to_its_group() {
    let mut state = with_request();
    let ids = names("flood", BYTES_MAX / 200);
    ask(&mut state, "web", &ids.iter().map(String::as_str).collect::<Vec<_>>());
    let mut records = RecordsBuilder::with_capacity(0);
    let batch = [address("group", "web"), address("named", "web"), address("group", "app"), vec![]];
    for (id, headers) in ["w", "x", "y", "z"].into_iter().zip(&batch) {
        records.push_with(&NewEvent { id, headers, ..EVENT }, DuplicateCheck::Id);
    }
    let section = records.finish(TOPIC, ProducerId::new([1; 16]), Sequence::new(0));
    for _ in 0..2 {
        let effects = apply(&mut state, SectionKind::Records, &section);
        let Some(Effect::BatchReply(reply)) = effects.last() else { panic!("{effects:?}") };
        assert_eq!(reply.duplicates, [Duplicate { idx: 0, original: Duplicate::REFUSED }]);
        assert_eq!(reply.result.as_ref().unwrap().n_events, 3);
    }
    assert_eq!(answer(&state, "web", 1, "a"), None, "the oldest open request is not evicted");

    // The requests to another group, and those of another caller, have lowered the quota since it was filled.
    let full = state.requests().caller_loads().into_iter().filter(|it| it.n_open >= it.n_open_max);
    let full: Vec<_> = full.map(|it| (it.group.to_string(), it.caller)).collect();
    assert_eq!(full, [("group".to_owned(), Some("web".to_owned()))]);
}
