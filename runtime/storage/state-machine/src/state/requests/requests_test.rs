//! A request gets one answer, which only its caller can read, and which is kept within bounds.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidings_types::answer::{Answer, AnswerRow, AnswerSource, IdHash};
use tidings_types::disk_quota::{Holder, QuotaLimits};
use tidings_types::duplicate::{Duplicate, DuplicateCheck};
use tidings_types::effect::{Effect, MissedTicket};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, NodeId, ProducerId, Sequence, TypeHash};
use tidings_types::layout::cell_command::{Note, RequestName};
use tidings_types::layout::command::Command;
use tidings_types::layout::dead_letter::DeadLetterRow;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::ReplyAddress;
use tidings_types::layout::records::{RecordsBuilder, single_event};
use tidings_types::layout::reply::{Reply, ReplyBody};
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::{ANSWER_KEPT_FOR, DUPLICATE_WINDOW, REPLY_BYTES_MAX, REQUEST_OPEN_MAX};
use tidings_types::name::GroupName;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::seam::millis;
use tidings_types::store::{StoreWrite, Table};
use tidings_types::ticket::{Ticket, request_identity};

use crate::state::groups::table::group_mut;
use crate::state::requests;
use crate::state::requests::answer_index::{BYTES_MAX, ROW_KEPT_MS_MIN};
use crate::state::requests::table::OPEN_BYTES_MAX;
use crate::support_test::{
    GROUP, TOPIC, ack, apply, create_group, event_state, fail_for_good, names, redrive, with_events,
};
use crate::{EventState, Rejection, StateMachine};

const FLAGS_AT: usize = 33;
const EVENT: NewEvent<'static> =
    NewEvent { id: "id", kind: "t.v1", key: b"k", time_ms: 1, headers: b"", payload: b"1" };

/// A state machine with its store.
struct Node {
    state: StateMachine,
    rows: BTreeMap<(Table, Bytes), Bytes>,
}

impl Node {
    /// One group, and one event that is not a request.
    fn new() -> Self {
        Self { state: with_events(1), rows: BTreeMap::new() }
    }

    fn apply(&mut self, kind: SectionKind, body: &[u8]) -> Vec<Effect> {
        let effects = apply(&mut self.state, kind, body);
        self.store(&effects);
        effects
    }

    fn run(&mut self, command: Command) {
        let last = self.apply(SectionKind::Command, &command.encode()).pop();
        assert!(matches!(last, Some(Effect::CommandApplied { reply: Ok(_), .. })), "{last:?}");
    }

    fn store(&mut self, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Write(StoreWrite::Put { table, key, value }) => {
                    self.rows.insert((*table, key.clone()), value.clone());
                }
                Effect::Write(StoreWrite::DeleteRange { table, keys }) => {
                    self.rows.retain(|(other, key), _| other != table || !keys.contains(key));
                }
                _ => {}
            }
        }
    }

    fn end(&self) -> u64 {
        self.state.topic(TOPIC).unwrap().end.get()
    }

    /// Sends requests whose IDs are their offsets, and replies to them in reverse order.
    fn serve(&mut self, caller: &str, n_requests: u64, json: &str) {
        let offsets = self.end()..self.end() + n_requests;
        for offset in offsets.clone() {
            ask(self, caller, &[&offset.to_string()]);
        }
        for offset in offsets.rev() {
            reply_to(self, offset, json);
        }
    }

    /// Applies the leader's decision for this spare disk space. `false`: none is due.
    fn check_disk(&mut self, spare_mib: u64) -> bool {
        let limits = QuotaLimits::of_spare(spare_mib << 20);
        let Some(quotas) = self.state.disk().due_disk_quotas(limits) else { return false };
        self.run(Command::SetDiskQuotas(quotas));
        true
    }
}

fn address(group: &str, caller: &str) -> Vec<u8> {
    ReplyAddress { group, caller: Some(caller), asked_ms: 5, ask: None }.before(&[])
}

fn ask(node: &mut Node, caller: &str, ids: &[&str]) {
    let headers = address("group", caller);
    let mut records = RecordsBuilder::with_capacity(0);
    for id in ids {
        records.push_with(&NewEvent { id, headers: &headers, ..EVENT }, DuplicateCheck::Id);
    }
    node.apply(SectionKind::Records, &records.finish(TOPIC, ProducerId::NONE, Sequence::new(0)));
}

fn reply_section(offset: u64, json: &[u8]) -> Bytes {
    // The bytes need not be a text.
    let position = TopicOffset::new(TOPIC, Offset::new(offset));
    let valid = Reply::Now { position, body: ReplyBody::Json("1".into()) }.section(b"k").unwrap();
    let mut records = RecordsBuilder::with_capacity(0);
    records.push(&NewEvent { id: "-", kind: "now", payload: json, ..EVENT });
    let mut section = records.finish(TOPIC, ProducerId::NONE, Sequence::new(offset)).to_vec();
    section[FLAGS_AT] = valid[FLAGS_AT];
    section.into()
}

fn reply_as(node: &mut Node, group: GroupId, epoch: GroupEpoch, offset: u64, json: &[u8]) {
    let emitted = vec![reply_section(offset, json)];
    let transaction = Transaction {
        group,
        topic: TOPIC,
        offset: Offset::new(offset),
        type_hash: TypeHash::default(),
        epoch,
        emitted,
    };
    node.apply(SectionKind::Transaction, &transaction.encode());
}

fn reply_to(node: &mut Node, offset: u64, json: &str) {
    reply_as(node, GROUP, GroupEpoch::FIRST, offset, json.as_bytes());
}

/// Also checks that a checkpoint restores the table with its indexes.
fn answer(node: &Node, caller: &str, offset: u64, id: &str) -> Option<Answer> {
    assert!(StateMachine::decode(&node.state.encode()).unwrap() == node.state);
    let source = node.state.requests().answer(
        GROUP,
        TopicOffset::new(TOPIC, Offset::new(offset)),
        IdHash::of(id),
        Some(caller),
    )?;
    Some(match source {
        AnswerSource::Known(answer) => answer,
        AnswerSource::Row(row) => {
            AnswerRow::decode(node.rows.get(&(row.table(), row.key())).map(|value| &value[..]))
        }
    })
}

fn replied(json: &str) -> Option<Answer> {
    Some(Answer::Replied(json.into()))
}

fn pass(node: &mut Node, n_ms: u64) {
    let data = EntryBuilder::with_capacity(0).finish(NodeId::new(1), node.state.ts_ms() + n_ms, 0);
    let mut effects = Vec::new();
    node.state.apply(node.state.applied().next(), &data, &mut effects).unwrap();
    node.store(&effects);
}

/// The second caller guesses an id, in a batch in which the duplicate shifts the offsets.
#[test]
fn only_the_caller_gets_the_answer() {
    let mut node = Node::new();
    ask(&mut node, "web", &["a"]);
    ask(&mut node, "other", &["b", "a", "c"]);
    (0..4).for_each(|offset| reply_to(&mut node, offset, &offset.to_string()));
    let hidden = || Some(Answer::Unavailable);
    let requests = [(0, "id"), (1, "a"), (2, "b"), (3, "c"), (4, "d")];
    let all = |caller| requests.map(|(offset, id)| answer(&node, caller, offset, id));
    assert_eq!(all("web"), [hidden(), replied("1"), hidden(), hidden(), None]);
    assert_eq!(all("other"), [hidden(), hidden(), replied("2"), replied("3"), None]);
    assert_eq!(answer(&node, "other", 2, "c"), hidden(), "another request has this offset");
}

/// The replies come from a stale member, from another group, from a publisher, and in invalid bytes.
#[test]
fn a_reply_counts_only_with_the_ack_of_the_asked_group() {
    let mut node = Node::new();
    create_group(&mut node.state, "other", &names("topic", 1)).unwrap();
    ask(&mut node, "web", &["a"]);
    reply_as(&mut node, GROUP, GroupEpoch::FIRST.next(), 1, b"1");
    reply_as(&mut node, GroupId::new(2), GroupEpoch::FIRST, 1, b"2");
    node.apply(SectionKind::Records, &reply_section(1, b"3"));
    reply_as(&mut node, GROUP, GroupEpoch::FIRST, 1, b"\xff");
    assert_eq!(answer(&node, "web", 1, "a"), None);
    ack(&mut node.state, 0, 2);
    assert_eq!(answer(&node, "web", 1, "a"), Some(Answer::NoReply));
    assert_eq!(node.state.topic(TOPIC).unwrap().end, Offset::new(2));
}

#[test]
fn a_redrive_does_not_change_the_answer() {
    let mut node = Node::new();
    ask(&mut node, "web", &["a"]);
    let effects = fail_for_good(&mut node.state, GROUP, 1, &single_event(TOPIC, &EVENT));
    node.store(&effects);
    let row = DeadLetterRow::parse(node.rows.values().next().unwrap()).unwrap();
    let first = Answer::DeadLetter(row.message.as_str().into());
    redrive(&mut node.state, GROUP, &[row]).unwrap();
    reply_to(&mut node, 1, "1");
    assert_eq!(event_state(&node.state, 1), EventState::Settled);
    assert_eq!(answer(&node, "web", 1, "a"), Some(first));
}

#[test]
fn an_answer_outlasts_its_id_and_an_open_request_does_not_expire() {
    let mut node = Node::new();
    ask(&mut node, "web", &["a", "b"]);
    reply_to(&mut node, 1, "1");
    pass(&mut node, millis(DUPLICATE_WINDOW) + 1);
    assert_eq!(answer(&node, "web", 1, "a"), replied("1"));
    pass(&mut node, millis(ANSWER_KEPT_FOR));
    assert_eq!(answer(&node, "web", 1, "a"), Some(Answer::Unavailable));
    reply_to(&mut node, 2, "2");
    assert_eq!(answer(&node, "web", 2, "b"), replied("2"));
    pass(&mut node, millis(ANSWER_KEPT_FOR) + 1);
    assert!(node.state.requests.is_empty() && node.rows.is_empty());
}

/// The request is repeated while it is open for longer than ids are remembered, and after its late answer.
#[test]
fn a_repeat_is_a_duplicate_for_as_long_as_its_request_is_kept() {
    let mut node = Node::new();
    let end_after_repeat = |node: &mut Node| {
        ask(node, "web", &["a"]);
        node.state.topic(TOPIC).unwrap().end.get()
    };
    assert_eq!(end_after_repeat(&mut node), 2);
    pass(&mut node, 3 * millis(DUPLICATE_WINDOW));
    node.state = StateMachine::decode(&node.state.encode()).unwrap();
    assert_eq!(end_after_repeat(&mut node), 2);
    reply_to(&mut node, 1, "1");
    pass(&mut node, millis(DUPLICATE_WINDOW));
    assert_eq!(end_after_repeat(&mut node), 2);
    pass(&mut node, millis(ANSWER_KEPT_FOR));
    assert_eq!(end_after_repeat(&mut node), 3);
}

#[test]
fn a_flood_costs_only_the_oldest_answers_of_its_caller() {
    let mut node = Node::new();
    ask(&mut node, "web", &["quiet"]);
    reply_to(&mut node, 1, "1");
    ask(&mut node, "greedy", &["slow"]);
    assert_eq!(node.state.requests().shortened_reply_windows(node.state.ts_ms()), []);
    for _ in 0..BYTES_MAX / 4_000 {
        node.serve("greedy", 100, "7");
    }
    let last = node.end() - 1;
    assert!(node.rows.len() < BYTES_MAX / 48, "evicted answers leave no rows");
    assert!(node.state.requests.answers.memory_bytes() <= BYTES_MAX);
    assert_eq!(answer(&node, "web", 1, "quiet"), replied("1"));
    assert_eq!(answer(&node, "greedy", 2, "slow"), None);
    assert_eq!(answer(&node, "greedy", 3, "3"), Some(Answer::Unavailable));
    assert_eq!(answer(&node, "greedy", last, &last.to_string()), replied("7"));
    assert_eq!(node.state.requests().shortened_reply_windows(node.state.ts_ms()).len(), 1);
}

/// One request has a reply, one is in a handler that replies too late, and one comes while the erasure runs.
#[test]
fn an_erasure_removes_the_earlier_requests_of_its_key() {
    let mut node = Node::new();
    ask(&mut node, "web", &["a", "b"]);
    reply_to(&mut node, 1, "secret");
    node.run(Command::SkipEvents { events: vec![TopicOffset::new(TOPIC, Offset::new(2))] });
    reply_to(&mut node, 2, "secret");
    assert_eq!(answer(&node, "web", 2, "b"), Some(Answer::Unavailable));
    let through = node.state.applied();
    ask(&mut node, "web", &["c"]);
    for (key, first) in [("other", replied("secret")), ("k", Some(Answer::Unavailable))] {
        let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
        node.run(Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false });
        assert_eq!([answer(&node, "web", 1, "a"), answer(&node, "web", 3, "c")], [first, None]);
    }
    assert!(!node.state.encode().windows(6).any(|it| it == b"secret"));
    assert!(node.rows.is_empty());
}

#[test]
fn an_erasure_spares_the_other_replies_in_a_batch() {
    let mut node = Node::new();
    node.serve("web", 2, "1");
    let through = node.state.applied();
    node.serve("web", 3, "2");
    let scope = ErasureScope { keys: [KeyDigest::of(b"k")].into(), topics: None };
    assert_eq!(node.state.requests().in_scope(&scope).len(), 5);
    node.run(Command::SkipEvents { events: vec![TopicOffset::new(TOPIC, Offset::new(4))] });
    node.run(Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false });
    for offset in 1..=5 {
        let expected =
            if [3, 5].contains(&offset) { replied("2") } else { Some(Answer::Unavailable) };
        assert_eq!(answer(&node, "web", offset, &offset.to_string()), expected);
    }
    assert_eq!(node.rows.len(), 2);
}

#[test]
fn replies_take_disk_space_and_stay_out_of_checkpoints() {
    let mut node = Node::new();
    let json = "7".repeat(1_000);
    for _ in 0..3 {
        node.serve("web", 500, &json);
    }
    let checkpoint_bytes = node.state.encode().len() as u64;
    assert!(checkpoint_bytes < 1_500 * 55, "{checkpoint_bytes}, including the recent IDs");
    let row_bytes: usize = node.rows.iter().map(|((_, key), value)| key.len() + value.len()).sum();
    assert!(node.state.disk().usage().any(|it| it == (Holder::Replies(GROUP), row_bytes as u64)));
    pass(&mut node, millis(DUPLICATE_WINDOW));
    for offset in [1, 1_023, 1_024, 1_500] {
        assert_eq!(answer(&node, "web", offset, &offset.to_string()), replied(&json));
    }
    pass(&mut node, millis(ANSWER_KEPT_FOR));
    pass(&mut node, 0);
    assert!(node.state.requests.is_empty() && node.rows.is_empty());
}

#[test]
fn disk_pressure_drops_only_the_old_replies_of_the_largest_caller() {
    let mut node = Node::new();
    let large = "7".repeat(REPLY_BYTES_MAX);
    node.serve("web", 1, "1");
    for _ in 0..80 {
        node.serve("greedy", 1, &large);
    }
    assert!(!node.check_disk(100));
    assert!(node.check_disk(2));
    assert_eq!(node.rows.len(), 81, "their callers may still be waiting");
    assert!(node.state.disk().disk_quotas().used_up.is_empty(), "replies block nothing");

    pass(&mut node, ROW_KEPT_MS_MIN);
    assert!(node.check_disk(2));
    assert!(!node.check_disk(2));
    assert!(node.state.requests().reply_bytes(GROUP) <= 2 << 20);
    assert_eq!(answer(&node, "web", 1, "1"), replied("1"));
    assert_eq!(answer(&node, "greedy", 2, "2"), Some(Answer::Unavailable));
    assert_eq!(answer(&node, "greedy", 81, "81"), replied(&large));
    let windows = node.state.requests().shortened_reply_windows(node.state.ts_ms());
    assert_eq!(windows, [(GroupName::new("group").unwrap(), Duration::from_secs(5))]);

    pass(&mut node, millis(DUPLICATE_WINDOW));
    ask(&mut node, "greedy", &["2"]);
    assert_eq!(node.end(), 82, "a request without its reply is still a duplicate");
}

#[test]
fn a_reply_outlasts_its_time_until_another_cell_confirms_it() {
    let mut node = with_request();
    reply_to(&mut node, 1, "1");
    node.serve("app", 1, "2");
    let Ticket { position, identity, .. } = ticket(9);
    let watch = Note::Watch { position, identity, cell: 2, request: RequestName(1) };
    requests::remote::apply_note(&mut node.state, watch, &mut Vec::new());
    pass(&mut node, 2 * millis(ANSWER_KEPT_FOR));
    assert_eq!((answer(&node, "web", 1, "a"), node.rows.len()), (replied("1"), 1));
    assert!(!node.state.requests().has_expired_answers(node.state.ts_ms()));
    node.state.link.notes.remove(1);
    assert!(node.state.requests().has_expired_answers(node.state.ts_ms()));
    pass(&mut node, 0);
    assert!(node.rows.is_empty());
}

#[test]
fn replies_yield_to_a_growing_state() {
    let mut node = Node::new();
    node.serve("web", 48, &"7".repeat(REPLY_BYTES_MAX));
    pass(&mut node, ROW_KEPT_MS_MIN);
    assert_eq!(node.state.disk().state_capacity_bytes(GROUP, 40 << 20), 40 << 20);
    assert!(!node.check_disk(40));
    group_mut(&mut node.state.groups, GROUP).unwrap().state.get_or_insert_default().n_bytes =
        28 << 20;
    assert!(node.check_disk(40));
    assert!(node.state.requests().reply_bytes(GROUP) <= 2 << 20);
}

#[test]
fn removing_a_service_or_a_topic_deletes_its_replies() {
    for removal in [Effect::GroupRemoved { group: GROUP }, Effect::TopicRemoved { topic: TOPIC }] {
        let mut node = Node::new();
        node.serve("web", 2, "1");
        node.serve("app", 2, "1");
        let mut effects = vec![removal];
        requests::follow_effects(&mut node.state, 0, &mut effects);
        node.store(&effects);
        assert_eq!((node.rows.len(), node.state.requests().reply_bytes(GROUP)), (0, 0));
        assert_eq!(answer(&node, "web", 1, "1"), Some(Answer::Unavailable));
    }
}

const NAMED: GroupId = GroupId::new(2);
const STRANGER: GroupId = GroupId::new(3);

/// The ticket of the request `a` at offset 1.
fn ticket(deadline_ms: u64) -> Ticket {
    let position = TopicOffset::new(TOPIC, Offset::new(1));
    Ticket { position, identity: request_identity("a", 5), cell: 0, deadline_ms: Some(deadline_ms) }
}

fn to_ticket(ticket: Ticket, json: &str) -> Reply {
    Reply::ToTicket { ticket, body: ReplyBody::Json(json.into()) }
}

/// Commits a success, and returns its effects besides the ack and the rows.
fn succeed(node: &mut Node, group: GroupId, offset: u64, reply: &Reply) -> Vec<Effect> {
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
    let mut effects = node.apply(SectionKind::Transaction, &transaction.encode());
    effects.retain(|effect| !matches!(effect, Effect::Settled { .. } | Effect::Write(_)));
    effects
}

/// Three groups, and the unsettled request `a` to the first one.
fn with_request() -> Node {
    let mut node = Node::new();
    for name in ["named", "stranger"] {
        create_group(&mut node.state, name, &names("topic", 1)).unwrap();
    }
    ask(&mut node, "web", &["a"]);
    node
}

fn defer(node: &mut Node, deadline_ms: u64) {
    let groups = vec![GroupName::new("named").unwrap()];
    succeed(node, GROUP, 1, &Reply::Later { ticket: ticket(deadline_ms), groups });
}

fn missed(group: GroupId, why: MissedTicket) -> [Effect; 1] {
    [Effect::TicketMissed { group, why }]
}

#[test]
fn a_ticket_keeps_its_request_open_until_the_first_answer_of_a_named_group() {
    let mut node = with_request();
    defer(&mut node, 9);
    pass(&mut node, 2 * millis(ANSWER_KEPT_FOR));
    assert_eq!(node.state.asks().request_totals(GROUP).n_open_tickets, 1);
    let effects = succeed(&mut node, STRANGER, 0, &to_ticket(ticket(9), "1"));
    assert_eq!(effects, missed(STRANGER, MissedTicket::NotNamed));
    let of_another_history = Ticket { identity: 1, ..ticket(9) };
    let effects = succeed(&mut node, NAMED, 0, &to_ticket(of_another_history, "2"));
    assert_eq!(effects, missed(NAMED, MissedTicket::Unknown));
    assert_eq!(answer(&node, "web", 1, "a"), None);

    let effects = succeed(&mut node, NAMED, 1, &to_ticket(ticket(9), "3"));
    assert!(matches!(effects[..], [Effect::TicketClosed { group: GROUP, .. }]));
    assert_eq!(succeed(&mut node, GROUP, 0, &to_ticket(ticket(9), "4")), []);
    assert_eq!(answer(&node, "web", 1, "a"), replied("3"));
    assert_eq!(node.state.asks().request_totals(GROUP).n_open_tickets, 0);
}

/// The second call may find the work of the first, and reply that it is under way.
#[test]
fn a_reply_after_a_seek_does_not_take_the_place_of_the_answer_to_a_ticket() {
    let mut node = with_request();
    defer(&mut node, 9);
    let position = ticket(9).position;
    requests::apply_reply(
        &mut node.state,
        GROUP,
        Reply::Now { position, body: ReplyBody::Json("1".into()) },
        0,
        &mut Vec::new(),
    );
    assert_eq!(answer(&node, "web", 1, "a"), None);
    succeed(&mut node, NAMED, 0, &to_ticket(ticket(9), "2"));
    assert_eq!(answer(&node, "web", 1, "a"), replied("2"));
}

#[test]
fn a_ticket_expires_at_its_deadline_which_is_limited() {
    let mut node = with_request();
    defer(&mut node, u64::MAX);
    let deadline_ms = millis(REQUEST_OPEN_MAX);
    assert_eq!(node.state.asks().next_deadline_ms(0), Some(deadline_ms));
    for (wall_ms, expected) in [(deadline_ms - 1, None), (deadline_ms, Some(Answer::Expired))] {
        node.run(Command::ExpireTickets { wall_ms });
        assert_eq!(answer(&node, "web", 1, "a"), expected);
    }
    let effects = succeed(&mut node, NAMED, 0, &to_ticket(ticket(u64::MAX), "1"));
    assert_eq!(effects, missed(NAMED, MissedTicket::Expired));
}

#[test]
fn the_leader_objects_to_a_ticket_that_is_not_committed_or_does_not_name_the_group() {
    let mut node = with_request();
    let rejections = |node: &Node| {
        let sections = [to_ticket(ticket(9), "1").section(b"k").unwrap()];
        let event = TopicOffset::new(TOPIC, Offset::ZERO);
        [GROUP, NAMED, STRANGER]
            .map(|group| node.state.asks().check_success(group, event, &sections, || 1).err())
    };
    let unsettled = Some(Rejection::Unsettled { asked: "group".into() });
    assert_eq!(rejections(&node), [None, unsettled.clone(), unsettled]);
    defer(&mut node, 9);
    let not_named = Rejection::NotNamed { group: "stranger".into(), asked: "group".into() };
    assert_eq!(rejections(&node), [None, None, Some(not_named)]);
}

/// The batch has a request beyond its quota, and is sent twice.
#[test]
fn a_full_quota_refuses_only_the_new_requests_of_its_caller_to_its_group() {
    let mut node = with_request();
    let ids = names("flood", OPEN_BYTES_MAX / 200);
    ask(&mut node, "web", &ids.iter().map(String::as_str).collect::<Vec<_>>());
    let mut records = RecordsBuilder::with_capacity(0);
    let batch = [address("group", "web"), address("named", "web"), address("group", "app"), vec![]];
    for (id, headers) in ["w", "x", "y", "z"].into_iter().zip(&batch) {
        records.push_with(&NewEvent { id, headers, ..EVENT }, DuplicateCheck::Id);
    }
    let section = records.finish(TOPIC, ProducerId::new([1; 16]), Sequence::new(0));
    for _ in 0..2 {
        let effects = node.apply(SectionKind::Records, &section);
        let Some(Effect::BatchReply(reply)) = effects.last() else { panic!("{effects:?}") };
        assert_eq!(reply.duplicates, [Duplicate { idx: 0, original: Duplicate::REFUSED }]);
        assert_eq!(reply.result.as_ref().unwrap().n_events, 3);
    }
    assert_eq!(answer(&node, "web", 1, "a"), None, "the oldest open request is not evicted");

    // The requests to another group, and those of another caller, have lowered the quota since it was filled.
    let full =
        node.state.requests().caller_loads().into_iter().filter(|it| it.n_open >= it.n_open_max);
    let full: Vec<_> = full.map(|it| (it.group.to_string(), it.caller)).collect();
    assert_eq!(full, [("group".to_owned(), Some("web".to_owned()))]);
}
