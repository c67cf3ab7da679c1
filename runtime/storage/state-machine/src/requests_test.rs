//! A request gets one answer, which only its caller can read, and which is kept within bounds.

use bytes::Bytes;
use tidings_types::answer::{Answer, IdHash};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, NodeId, ProducerId, Sequence};
use tidings_types::layout::command::Command;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::ReplyAddress;
use tidings_types::layout::records::{RecordsBuilder, only_event, single_event};
use tidings_types::layout::reply;
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::{ANSWER_KEPT_FOR, DUPLICATE_WINDOW, REPLY_BYTES_MAX};
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::seam::millis;

use crate::request_table::BYTES_MAX;
use crate::support_test::{
    GROUP, TOPIC, ack, add_dead_letter, apply, command, create_group, event_state, names, redrive,
    with_events,
};
use crate::{EventState, StateMachine};

const EVENT: NewEvent<'static> =
    NewEvent { id: "id", kind: "t.v1", key: b"k", time_ms: 1, headers: b"", payload: b"1" };

fn ask(state: &mut StateMachine, caller: &str, ids: &[&str]) {
    let headers = ReplyAddress { group: "group", caller: Some(caller) }.before(&[]);
    let mut records = RecordsBuilder::with_capacity(0);
    for id in ids {
        records.push_with(&NewEvent { id, headers: &headers, ..EVENT }, DuplicateCheck::Id);
    }
    apply(state, SectionKind::Records, &records.finish(TOPIC, ProducerId::NONE, Sequence::new(0)));
}

fn reply_section(offset: u64, json: &[u8]) -> Bytes {
    let request = only_event(single_event(TOPIC, &EVENT)).unwrap();
    reply::section(&request, TopicOffset::new(TOPIC, Offset::new(offset)), json).unwrap()
}

fn reply_as(state: &mut StateMachine, group: GroupId, epoch: GroupEpoch, offset: u64, json: &[u8]) {
    let emitted = vec![reply_section(offset, json)];
    let transaction =
        Transaction { group, topic: TOPIC, offset: Offset::new(offset), epoch, emitted };
    apply(state, SectionKind::Transaction, &transaction.encode());
}

fn reply_to(state: &mut StateMachine, offset: u64, json: &str) {
    reply_as(state, GROUP, GroupEpoch::FIRST, offset, json.as_bytes());
}

/// Also checks that a checkpoint restores the table with its indexes.
fn answer(state: &StateMachine, caller: &str, offset: u64, id: &str) -> Option<Answer> {
    assert!(StateMachine::decode(&state.encode()).unwrap() == *state);
    state.answer(GROUP, TopicOffset::new(TOPIC, Offset::new(offset)), IdHash::of(id), Some(caller))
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
    assert_eq!(state.shortened_reply_windows(state.ts_ms()), []);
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
    assert_eq!(state.shortened_reply_windows(state.ts_ms()).len(), 1);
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
