//! An ask ends once, gets each answer once, and leaves nothing behind.

mod spill_test;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use tidings_types::answer::Answer;
use tidings_types::ask::AnswersRef;
use tidings_types::codec;
use tidings_types::effect::{CommandReply, Effect, Refused};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{GroupId, NodeId, ProducerId, Sequence, TopicId, TypeHash};
use tidings_types::key::key_hash;
use tidings_types::layout::acks::{AckRange, Acks};
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests};
use tidings_types::layout::ask_rows::AskRow;
use tidings_types::layout::cancellation::{CancelEvents, CancelledEvent};
use tidings_types::layout::command::{
    Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart, ReplayEmits,
};
use tidings_types::layout::complete_ask::{AskDiscard, KeysRow};
use tidings_types::layout::dead_letter::DeadLetterCount;
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::{AskPlace, ReplyAddress};
use tidings_types::layout::key_transactions::{KeyTransaction, KeyTransactions, SettledEvent};
use tidings_types::layout::records::{RecordsBuilder, single_event};
use tidings_types::layout::reply::{Reply, ReplyBody};
use tidings_types::layout::transaction::Transaction;
use tidings_types::name::GroupName;
use tidings_types::offset::{GroupEpoch, Offset, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::store::{KeyRange, StoreWrite, Table};
use tidings_types::ticket::{Ticket, request_identity};
use tidings_types::workflow::{DeclaredWorkflow, PARENT_HEADER};

use crate::naive_test::records;
use crate::state::asks::table::BYTES_MAX;
use crate::support_test::{apply, command, create_group, filters};
use crate::{Inventory, Rejection, StateMachine};

const ORDERS: GroupId = GroupId::new(1);
const STOCK: GroupId = GroupId::new(2);
const INPUT: TopicId = TopicId::new(1);
const TIMERS: TopicId = TopicId::new(2);
const REQUESTS: TopicId = TopicId::new(3);
const DEADLINE_MS: u64 = 30_000;
const EVENT: NewEvent<'static> =
    NewEvent { id: "id", kind: "t.v1", key: b"order", time_ms: 1, headers: b"", payload: b"1" };

/// The stateful group `orders`, which asks `stock`, and the rows of its asks.
#[derive(Clone)]
struct Cluster {
    state: StateMachine,
    rows: BTreeMap<Bytes, Bytes>,
    wall_ms: u64,
}

/// The sections of one ask of the key `order`, with a request to each of these keys.
fn sections(asked: &str, direct: &[&str], queued: &[&str]) -> Vec<Bytes> {
    let request = |key: &&str| QueuedRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        headers: Bytes::new(),
        payload: "1".into(),
    };
    let run = QueuedRequests {
        topic: REQUESTS,
        group: GroupName::new(asked).unwrap(),
        kind: "t.v1".into(),
        requests: queued.iter().map(request).collect(),
    };
    let ask = NewAsk {
        number: 1,
        n_requests: (direct.len() + queued.len()) as u32,
        deadline_ms: DEADLINE_MS,
        origin: Some(at(INPUT, 0)),
        priority: Priority::Normal,
        context: b"7",
        id: "ask",
        kind: "tidings.answers.t.v1",
        key: b"order",
        headers: &[],
        queued: &[run],
    };
    let mut sections = vec![ask.section()];
    sections.extend((!direct.is_empty()).then(|| requests(asked, 0, direct)));
    sections
}

fn requests(group: &str, first: u32, keys: &[&str]) -> Bytes {
    let mut records = RecordsBuilder::with_capacity(0);
    for (idx, key) in (first..).zip(keys) {
        let ask = Some(AskPlace { number: 1, idx, priority: Priority::Normal });
        let headers = ReplyAddress { group, caller: None, asked_ms: 0, ask }.before(&[]);
        records.push(&NewEvent { key: key.as_bytes(), headers: &headers, ..EVENT });
    }
    records.finish(REQUESTS, ProducerId::NONE, Sequence::new(0))
}

const fn at(topic: TopicId, offset: u64) -> TopicOffset {
    TopicOffset::new(topic, Offset::new(offset))
}

fn replied(json: &str) -> Option<Answer> {
    Some(Answer::Replied(json.into()))
}

fn cancel_first_event() -> Command {
    Command::Cancel(CancelEvents {
        group: ORDERS,
        by: None,
        is_forced: false,
        key_hash: key_hash(b"order", ""),
        timer_key: Bytes::new(),
        events: vec![CancelledEvent { event: at(INPUT, 0), is_running: false, timer: None }],
    })
}

impl Cluster {
    fn new() -> Self {
        let mut state = StateMachine::new();
        create_group(&mut state, "orders", &["orders".into(), "tidings.timers.orders".into()])
            .unwrap();
        create_group(&mut state, "stock", &["stock".into()]).unwrap();
        apply(
            &mut state,
            SectionKind::Records,
            &records(INPUT, 9, ProducerId::NONE, Sequence::new(0)),
        );
        Self { state, rows: BTreeMap::new(), wall_ms: 0 }
    }

    fn with_ask(direct: &[&str], queued: &[&str]) -> Self {
        let mut cluster = Self::new();
        cluster.commit("order", 0, sections("stock", direct, queued));
        assert_eq!(cluster.state.asks().n_kept(ORDERS), 1);
        cluster
    }

    fn with_cancellable_stock() -> Self {
        let mut cluster = Self::new();
        let handled = filters("stock", ["t.v1"]);
        cluster.run(Command::CreateGroup {
            name: GroupName::new("stock").unwrap(),
            topics: Vec::new(),
            start: GroupStart::Earliest,
            types: DeclaredTypes::Add(handled.clone()),
            credential: None,
        });
        cluster.run(Command::DeclareHandlers {
            group: STOCK,
            cancellable: handled.clone(),
            handled,
            workflows: Vec::new(),
        });
        cluster
    }

    /// Also checks that a checkpoint restores all indexes.
    fn apply(&mut self, kind: SectionKind, body: &[u8]) -> Vec<Effect> {
        let mut entry = EntryBuilder::with_capacity(0);
        entry.push(kind, body);
        let data = entry.finish(NodeId::new(1), 7, self.wall_ms);
        let mut effects = Vec::new();
        self.state.apply(self.state.applied().next(), &data, &mut effects).unwrap();
        self.write(&effects);
        assert!(StateMachine::decode(&self.state.encode()).unwrap() == self.state);
        effects
    }

    fn write(&mut self, effects: &[Effect]) {
        for effect in effects {
            let Effect::Write(write) = effect else { continue };
            match write {
                StoreWrite::Put { table: Table::Asks(ORDERS), key, value } => {
                    self.rows.insert(key.clone(), value.clone());
                }
                StoreWrite::Delete { table: Table::Asks(ORDERS), key } => _ = self.rows.remove(key),
                StoreWrite::DeleteRange { table: Table::Asks(ORDERS), keys } => {
                    self.rows.retain(|key, _| !keys.contains(key));
                }
                _ => {}
            }
        }
    }

    fn try_run(&mut self, command: Command) -> Result<(), Refused> {
        let effects = self.apply(SectionKind::Command, &command.encode());
        match effects.into_iter().rfind(|effect| !matches!(effect, Effect::Write(_))) {
            Some(Effect::CommandApplied { reply, .. }) => reply.map(drop),
            other => panic!("{other:?} is no reply"),
        }
    }

    fn run(&mut self, command: Command) {
        self.try_run(command).unwrap();
    }

    fn commit(&mut self, key: &'static str, offset: u64, emitted: Vec<Bytes>) {
        let events = vec![SettledEvent::handled(at(INPUT, offset), TypeHash::default())];
        let transactions = vec![KeyTransaction { key: key.into(), events, write: None, emitted }];
        let epoch = self.state.groups[&ORDERS].epoch;
        let section = KeyTransactions { group: ORDERS, epoch, transactions };
        self.apply(SectionKind::KeyTransactions, &section.encode());
    }

    fn succeed(&mut self, offset: u64, reply: &Reply) {
        let transaction = Transaction {
            group: STOCK,
            topic: REQUESTS,
            offset: Offset::new(offset),
            type_hash: TypeHash::default(),
            epoch: GroupEpoch::FIRST,
            emitted: vec![reply.section(b"k").unwrap()],
        };
        self.apply(SectionKind::Transaction, &transaction.encode());
    }

    fn reply(&mut self, offset: u64, json: &str) {
        self.succeed(
            offset,
            &Reply::Now { position: at(REQUESTS, offset), body: ReplyBody::Json(json.into()) },
        );
    }

    fn ack(&mut self, group: GroupId, TopicOffset { topic, offset }: TopicOffset) {
        let ranges = vec![AckRange { start: offset, len: 1 }];
        let acks = Acks {
            group,
            topic,
            ranges,
            failed_attempts: Vec::new(),
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        };
        self.apply(SectionKind::Acks, &acks.encode());
    }

    fn give_up(&mut self, group: GroupId, TopicOffset { topic, offset }: TopicOffset) {
        let dead_letter = DeadLetter {
            group,
            topic,
            offset,
            epoch: GroupEpoch::FIRST,
            reason: DeadReason::Fatal,
            message: "no".into(),
            attempts: 1,
            records: single_event(topic, &EVENT).to_vec(),
            trace: None,
        };
        self.run(Command::AddDeadLetter {
            dead_letter,
            wall_ms: 7,
            is_forced: false,
            emitted: vec![],
        });
    }

    fn deliver(&mut self, late: Option<Range<u32>>) -> Result<(), Refused> {
        let answers = vec![AnswersRef { ask: 1, late }];
        let records = single_event(TIMERS, &EVENT).into();
        self.try_run(Command::DeliverAnswers { group: ORDERS, answers, records })
    }

    fn erase(&mut self, key: &str) {
        let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
        assert_eq!(self.state.asks().in_scope(&scope), BTreeMap::from([(ORDERS, 1)]));
        let through = self.state.applied();
        self.run(Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false });
    }

    /// The command that deletes the complete asks of a key.
    fn discard_of(&self, key: &str) -> Command {
        let hash = KeyDigest::of(key.as_bytes()).hash;
        let rows = self.rows.iter().filter(|(key, _)| KeysRow::all().contains(key));
        let rows = rows.map(|(_, value)| KeysRow::parse(value).unwrap());
        let discards: Vec<AskDiscard> =
            rows.filter_map(|row| row.erase(|key, _| key.hash == hash)).collect();
        Command::DiscardAsks { group: ORDERS, read_at: self.state.applied(), discards }
    }

    fn discard(&mut self) {
        let command = self.discard_of("order");
        self.run(command);
    }

    fn has_secret(&self) -> bool {
        self.rows.values().any(|value| value.windows(6).any(|it| it == b"secret"))
    }

    fn n_due(&self, wall_ms: u64) -> usize {
        self.state.asks().due(wall_ms).count()
    }

    fn stored(&self, row: AskRow) -> Option<Answer> {
        self.rows.get(&row.key(1)).map(|value| codec::decode(value).unwrap())
    }

    fn answer(&self, idx: u32) -> Option<Answer> {
        self.stored(AskRow::Answer { idx })
    }

    /// Whether the ask has left neither a record nor a row nor an open request.
    fn is_gone(&self) -> bool {
        self.rows.is_empty()
            && self.state.asks().n_kept(ORDERS) + self.state.asks().n_bytes(ORDERS) == 0
            && self.state.requests.is_empty()
    }
}

#[test]
fn an_ask_ends_once_with_all_outcomes_and_its_rows_count_until_it_is_discarded() {
    let mut cluster = Cluster::with_ask(&["a", "b", "c", "d"], &[]);
    cluster.reply(0, "true");
    cluster.ack(STOCK, at(REQUESTS, 1));
    cluster.give_up(STOCK, at(REQUESTS, 2));
    let identity = request_identity("id", 0);
    let ticket = Ticket { position: at(REQUESTS, 3), identity, cell: 0, deadline_ms: Some(9) };
    cluster.succeed(3, &Reply::Later { ticket, groups: Vec::new() });
    let open = &cluster.state.asks().open().by_key(ORDERS, &KeyRange::ALL, 1)[EVENT.key][0];
    assert_eq!((open.n_answered, open.request_type.as_str()), (3, "t.v1"));
    assert_eq!(open.awaited_groups, [GroupName::new("stock").unwrap()]);
    assert_eq!(cluster.n_due(0), 0);

    cluster.run(Command::ExpireTickets { wall_ms: 9 });
    let dead = Answer::DeadLetter("no".into());
    let expected = [replied("true"), Some(Answer::NoReply), Some(dead), Some(Answer::Expired)];
    assert_eq!([0, 1, 2, 3].map(|idx| cluster.answer(idx)), expected);
    assert_eq!(cluster.n_due(0), 1);
    assert_eq!([cluster.deliver(None), cluster.deliver(None)], [Ok(()), Err(Refused::AskChanged)]);
    let n_bytes: usize = cluster.rows.iter().map(|(key, value)| key.len() + value.len()).sum();
    assert_eq!(cluster.state.group_by_id(ORDERS).unwrap().state.unwrap().n_bytes, n_bytes as u64);
    let discard = cluster.discard_of("order");
    cluster.run(discard.clone());
    assert!(cluster.is_gone());
    assert_eq!(cluster.try_run(discard), Err(Refused::AskChanged));
}

#[test]
fn answers_after_the_deadline_are_late_and_keep_the_ask() {
    let mut cluster = Cluster::with_ask(&["a", "b", "c"], &[]);
    assert_eq!([cluster.n_due(DEADLINE_MS - 1), cluster.n_due(DEADLINE_MS)], [0, 1]);
    cluster.reply(0, "0");
    cluster.deliver(None).unwrap();
    cluster.ack(ORDERS, at(TIMERS, 0));
    assert_eq!(cluster.n_due(u64::MAX), 0);
    cluster.reply(2, "2");
    cluster.reply(1, "1");
    assert_eq!([0, 2].map(|idx| cluster.answer(idx)), [replied("0"), None]);
    assert_eq!(cluster.stored(AskRow::LateAnswer { idx: 2 }), replied("2"));
    let results = [0..3, 0..1, 0..2, 1..2].map(|late| cluster.deliver(Some(late)).is_ok());
    assert_eq!(results, [false, true, false, true]);
    assert_eq!(cluster.state.asks().request_totals(ORDERS).n_open_asks, 0);
    cluster.discard();
    assert!(cluster.is_gone());
}

/// The events with the answers are behind the backlog, so none of them is handled before its last event.
#[test]
fn a_backlog_in_which_each_event_asks_finds_capacity_until_its_end() {
    const N_EVENTS: u64 = 9;
    const N_REQUESTS: u32 = 2_000;
    const { assert!(N_EVENTS as usize * N_REQUESTS as usize * 32 > BYTES_MAX / 2) };
    let mut cluster = Cluster::new();
    cluster.run(Command::SetStateLimit { group: ORDERS, n_bytes: Some(1) });
    for offset in 0..N_EVENTS {
        let emitted = sections("stock", &[], &vec!["a"; N_REQUESTS as usize]);
        let capacity_bytes = || cluster.state.disk().state_capacity_bytes(ORDERS, 1 << 40);
        let verdict =
            cluster.state.asks().check_success(ORDERS, at(INPUT, offset), &emitted, capacity_bytes);
        assert_eq!(verdict, Ok(()), "event {offset}");
        cluster.commit("order", offset, emitted);
        let ask = offset + 1;
        cluster.run(Command::SendRequests { ask, end: N_REQUESTS, sections: Vec::new() });
        let answers = vec![AnswersRef { ask, late: None }];
        let records = single_event(TIMERS, &EVENT).into();
        cluster.run(Command::DeliverAnswers { group: ORDERS, answers, records });
        assert_eq!(cluster.state.asks().request_totals(ORDERS).ask_memory_bytes, 0);
    }
    assert_eq!(cluster.state.asks().n_kept(ORDERS), N_EVENTS);
    cluster.discard();
    assert!(cluster.is_gone());
}

#[test]
fn a_reset_and_a_removal_delete_complete_asks() {
    for end in [
        Command::ResetState { group: ORDERS, emits: ReplayEmits::Again },
        Command::RemoveGroup { group: ORDERS },
    ] {
        let mut cluster = Cluster::with_ask(&[], &[]);
        cluster.deliver(None).unwrap();
        let outdated = cluster.discard_of("order");
        cluster.run(end);
        assert!(cluster.is_gone());
        assert_eq!(cluster.try_run(outdated), Err(Refused::AskChanged));
    }
}

#[test]
fn a_restore_erases_the_asking_and_the_asked_keys_of_complete_asks() {
    for key in ["order", "secret"] {
        let mut cluster = Cluster::with_ask(&["secret", "b"], &[]);
        cluster.reply(0, "secret");
        cluster.reply(1, "1");
        cluster.deliver(None).unwrap();
        let mut later = cluster.clone();
        let scope = ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None };
        let through = later.state.applied();
        later.run(Command::Erase { scope, through, cut: ErasureCut::default(), is_urgent: false });
        let missed = cluster
            .state
            .restore()
            .missed(0, vec![later.state.restore().retractions(String::new(), 1)]);

        let table = Table::Asks(ORDERS);
        assert!(
            cluster.has_secret() && cluster.state.erasures().tables_with_keys().contains(&table)
        );
        let mut effects = Vec::new();
        for (key, value) in cluster.rows.clone() {
            cluster.state.erase_row(&missed, table, key, value, &mut effects).unwrap();
        }
        cluster.write(&effects);
        assert!(!cluster.has_secret());
        if key == "secret" {
            assert_eq!(cluster.answer(1), replied("1"));
            cluster.discard();
        }
        assert!(cluster.is_gone());
    }
}

#[test]
fn a_request_that_its_group_will_never_handle_is_answered_at_once() {
    let dead_letters = DeadLetterCount::default();
    let to = Offset::new(1);
    let seek = Command::Seek {
        group: STOCK,
        topic: REQUESTS,
        to,
        dead_letters,
        keeps_state: false,
        emits: ReplayEmits::Again,
    };
    for (command, expected) in [
        (seek, Answer::NoReply),
        (Command::Unsubscribe { group: STOCK, topic: REQUESTS }, Answer::Unavailable),
        (Command::RemoveGroup { group: STOCK }, Answer::Unavailable),
    ] {
        let mut cluster = Cluster::with_ask(&["a"], &[]);
        cluster.run(command);
        assert_eq!((cluster.answer(0), cluster.n_due(0)), (Some(expected), 1));
    }
}

#[test]
fn a_reset_a_removal_and_an_erasure_of_the_asking_key_remove_its_asks() {
    let ends: [fn(&mut Cluster); 3] = [
        |cluster| cluster.run(Command::ResetState { group: ORDERS, emits: ReplayEmits::Again }),
        |cluster| cluster.run(Command::RemoveGroup { group: ORDERS }),
        |cluster| cluster.erase("order"),
    ];
    for end in ends {
        let mut cluster = Cluster::with_ask(&["a"], &["b"]);
        end(&mut cluster);
        cluster.reply(0, "1");
        assert!(cluster.is_gone() && cluster.deliver(None).is_err());
    }
}

/// The erased keys have answered, are in a handler, and are queued.
#[test]
fn an_erasure_of_an_asked_key_removes_its_request_and_its_answer() {
    let mut cluster = Cluster::with_ask(&["secret-a", "secret-b"], &["secret-c"]);
    cluster.reply(0, "secret");
    ["secret-a", "secret-b", "secret-c"].into_iter().for_each(|key| cluster.erase(key));
    cluster.reply(1, "secret");
    assert!(!cluster.has_secret());
    assert!(!cluster.state.encode().windows(6).any(|it| it == b"secret"));
    assert_eq!((cluster.n_due(0), cluster.state.asks().with_queue().count()), (1, 0));
}

#[test]
fn a_queued_request_is_appended_once() {
    let mut cluster = Cluster::with_ask(&["a"], &["b", "c"]);
    let send = |end| Command::SendRequests {
        ask: 1,
        end,
        sections: vec![requests("stock", 1, &["b"]).into()],
    };
    cluster.run(send(2));
    assert_eq!(cluster.try_run(send(3)), Err(Refused::AskChanged));
    cluster.reply(1, "1");
    cluster.run(Command::SendRequests { ask: 1, end: 3, sections: Vec::new() });
    assert_eq!(
        [0, 1, 2].map(|idx| cluster.answer(idx)),
        [None, replied("1"), Some(Answer::Unavailable)]
    );
}

#[test]
fn an_ask_counts_only_for_the_key_of_its_transaction_and_with_all_its_requests() {
    let mut cluster = Cluster::new();
    let valid = sections("stock", &["a"], &[]);
    cluster.commit("other", 0, valid.clone());
    cluster.commit("order", 0, valid[..1].to_vec());
    let epoch = GroupEpoch::FIRST;
    let keyless = Transaction {
        group: ORDERS,
        topic: INPUT,
        offset: Offset::ZERO,
        type_hash: TypeHash::default(),
        epoch,
        emitted: valid,
    };
    cluster.apply(SectionKind::Transaction, &keyless.encode());
    assert!(cluster.is_gone());
    assert_eq!(
        cluster.state.subscriptions().n_settled(ORDERS, INPUT, Offset::ZERO..Offset::new(1)),
        Some(0)
    );
}

#[test]
fn the_leader_objects_to_an_ask_without_a_receiver_or_without_capacity() {
    let mut cluster = Cluster::with_ask(&[], &[]);
    cluster.deliver(None).unwrap();
    let rejection = |cluster: &Cluster, asked: &str, event: TopicOffset, capacity_bytes: u64| {
        let sections = sections(asked, &["a"], &[]);
        cluster.state.asks().check_success(ORDERS, event, &sections, || capacity_bytes).err()
    };
    let event = at(INPUT, 8);
    let not_subscribed = Rejection::NotSubscribed { group: "orders".into(), topic: "stock".into() };
    assert_eq!(rejection(&cluster, "stock", event, 1), None);
    assert_eq!(
        rejection(&cluster, "stok", event, 1),
        Some(Rejection::NoSuchGroup { group: "stok".into() })
    );
    assert_eq!(rejection(&cluster, "orders", event, 1), Some(not_subscribed));
    assert_eq!(rejection(&cluster, "stock", event, 0), Some(Rejection::StateFull));
    assert_eq!(rejection(&cluster, "stok", at(INPUT, 0), 0), None, "it is committed already");

    cluster.commit("order", 1, sections("stock", &[], &vec!["a"; BYTES_MAX / 2 / 250]));
    let full = Rejection::TooManyAsks { quota_bytes: BYTES_MAX / 2 };
    assert_eq!(rejection(&cluster, "stock", event, 1), Some(full));
}

/// Otherwise a group that asks itself, or two groups that ask each other, would wait for their own answers.
#[test]
fn a_handler_that_works_for_another_ask_has_more_capacity() {
    let mut cluster = Cluster::new();
    let topics = ["orders".into(), "tidings.timers.orders".into(), "stock".into()];
    create_group(&mut cluster.state, "orders", &topics).unwrap();
    cluster.commit("order", 0, sections("orders", &["a"], &vec!["a"; BYTES_MAX / 2 / 250]));
    cluster.run(Command::SetStateLimit { group: ORDERS, n_bytes: Some(1) });
    let nested = sections("stock", &["a"], &[]);
    let has_capacity =
        |event| cluster.state.asks().check_success(ORDERS, event, &nested, || 1).is_ok();
    assert_eq!([at(INPUT, 1), at(REQUESTS, 0)].map(has_capacity), [false, true]);
}

/// Their requests and answers may be behind the events that would wait.
#[test]
fn asks_do_not_count_towards_the_state_limit() {
    let mut cluster = Cluster::with_ask(&[], &[]);
    let n_bytes = 1;
    cluster.commit("order", 1, sections("stock", &["a"], &[]));
    cluster.run(Command::SetStateLimit { group: ORDERS, n_bytes: Some(n_bytes) });
    let sections = sections("stock", &["a"], &[]);
    let check = |cluster: &Cluster| {
        let capacity_bytes = cluster.state.disk().state_capacity_bytes(ORDERS, 1 << 40);
        assert_eq!(capacity_bytes, n_bytes, "a handler may keep the answers in its state");
        cluster.state.asks().check_success(ORDERS, at(INPUT, 8), &sections, || capacity_bytes)
    };
    assert_eq!(check(&cluster), Ok(()));
    cluster.reply(0, "0");
    for ask in [1, 2] {
        let answers = vec![AnswersRef { ask, late: None }];
        let records = single_event(TIMERS, &EVENT).into();
        cluster.run(Command::DeliverAnswers { group: ORDERS, answers, records });
    }
    assert_eq!(cluster.state.asks().n_kept(ORDERS), 2);
    assert_eq!(check(&cluster), Ok(()));
}

/// The leader has checked each of these transactions against the empty table.
#[test]
fn a_burst_of_asks_stops_at_the_quota_of_its_group() {
    let mut cluster = Cluster::new();
    let transaction = |offset| KeyTransaction {
        key: "order".into(),
        events: vec![SettledEvent::handled(at(INPUT, offset), TypeHash::default())],
        write: None,
        emitted: sections("stock", &[], &vec!["a"; BYTES_MAX / 2 / 250]),
    };
    let transactions = (0..3).map(transaction).collect();
    let section = KeyTransactions { group: ORDERS, epoch: GroupEpoch::FIRST, transactions };
    let effects = cluster.apply(SectionKind::KeyTransactions, &section.encode());
    let deferred = effects.iter().filter(|it| matches!(it, Effect::AskDeferred { .. }));
    assert_eq!((cluster.state.asks().n_kept(ORDERS), deferred.count()), (1, 2));
    assert_eq!(
        cluster.state.subscriptions().n_settled(ORDERS, INPUT, Offset::ZERO..Offset::new(3)),
        Some(1)
    );
    assert!(cluster.state.asks().request_totals(STOCK).ask_memory_bytes_max > 0);
}

#[test]
fn a_snapshot_of_the_open_asks_can_be_searched_while_the_state_changes() {
    let mut cluster = Cluster::with_ask(&["a"], &[]);
    let before = cluster.state.asks().open();
    cluster.reply(0, "0");
    let snapshots = [before, cluster.state.asks().open()];
    assert_eq!(
        snapshots.map(|it| it.by_key(ORDERS, &KeyRange::ALL, 1)[EVENT.key][0].n_answered),
        [0, 1]
    );
}

#[test]
fn an_ask_from_a_replayed_event_is_reported() {
    let mut cluster = Cluster::new();
    cluster.commit("order", 0, Vec::new());
    cluster.run(Command::ResetState { group: ORDERS, emits: ReplayEmits::Once });
    cluster.commit("order", 1, sections("stock", &["a"], &[]));
    assert_eq!(cluster.state.replays().repeating(0), []);
    cluster.commit("order", 0, sections("stock", &["a"], &[]));
    assert_eq!(cluster.state.replays().repeating(0).len(), 1);
}

#[test]
fn a_request_to_a_missing_service_is_unavailable_and_is_not_stored() {
    let mut cluster = Cluster::new();
    cluster.commit("order", 0, sections("stok", &["a"], &[]));
    assert_eq!((cluster.answer(0), cluster.n_due(0)), (Some(Answer::Unavailable), 1));
    assert_eq!(cluster.state.topics.end(REQUESTS), Offset::ZERO);
}

#[test]
fn a_dry_run_counts_discarded_asks_and_requests() {
    let cluster = Cluster::with_ask(&["a", "b"], &[]);
    let dry_run = |command| cluster.state.clone().dry_run(&command).unwrap();
    let requests = Inventory { n_open_requests: 2, ..Inventory::default() };
    let reset = Command::ResetState { group: ORDERS, emits: ReplayEmits::Again };
    assert_eq!(dry_run(reset), Inventory { n_asks: 1, ..requests });
    let unsubscribe = Command::Unsubscribe { group: STOCK, topic: REQUESTS };
    assert_eq!(dry_run(unsubscribe), Inventory { n_unhandled_events: 2, ..requests });
}

#[test]
fn queued_children_are_found_by_their_parent_and_key() {
    let mut cluster = Cluster::new();
    cluster.commit("order", 0, sections("stock", &["a"], &["b"]));
    let id = cluster.state.asks.iter().next().unwrap().id;
    let mut parent = Vec::new();
    tidings_types::layout::headers::put(&mut parent, PARENT_HEADER, "p1");
    cluster.state.asks.update(id, |ask| ask.queue[0].headers = parent.into());
    let asks = cluster.state.asks();
    assert!(asks.has_queued_child("p1", b"b"));
    assert!(!asks.has_queued_child("p1", b"a") && !asks.has_queued_child("p2", b"b"));
}

#[test]
fn a_cancellation_does_not_propagate_to_a_workflows_start_event() {
    let mut cluster = Cluster::with_cancellable_stock();
    let handled = filters("stock", ["t.v1"]);
    let workflows =
        vec![DeclaredWorkflow { start: handled[0].clone(), receives: Vec::new().into() }];
    cluster.run(Command::DeclareHandlers {
        group: STOCK,
        cancellable: handled.clone(),
        handled,
        workflows,
    });
    cluster.commit("order", 0, sections("stock", &["a"], &[]));
    cluster.run(cancel_first_event());
    assert_eq!(cluster.state.asks.iter().next().unwrap().n_awaited, 1);
    assert!(cluster.state.cancellations().of_event(STOCK, at(REQUESTS, 0)).is_none());
}

#[test]
fn a_cancellation_answers_the_appended_and_the_queued_requests() {
    let mut cluster = Cluster::with_cancellable_stock();
    cluster.commit("order", 0, sections("stock", &["a"], &["b"]));
    cluster.run(cancel_first_event());
    let ask = cluster.state.asks.iter().next().unwrap();
    assert_eq!((ask.n_awaited, ask.queue.len()), (0, 0));
    assert!(cluster.state.cancellations().of_event(STOCK, at(REQUESTS, 0)).is_some());
    assert_eq!(cluster.state.replays().n_cancelled(ORDERS, at(INPUT, 0)), 1);
    cluster.deliver(None).unwrap();
}
