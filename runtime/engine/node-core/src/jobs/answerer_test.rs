//! Runs the answerer and the sweeper against a real state machine and store, and reads the answers of its events.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidings_core::CommandFailure;
use tidings_log::{Identity, LogOptions, MemoryDisk};
use tidings_state_machine::StateMachine;
use tidings_store::Store;
use tidings_types::answer::Answer;
use tidings_types::ask::{AnswerItem, AnswersQuery, EndedAsk};
use tidings_types::effect::{CommandReply, Effect};
use tidings_types::erasure::{ErasureCut, ErasureScope, KeyDigest};
use tidings_types::event::NewEvent;
use tidings_types::id::{ClusterId, GroupId, Incarnation, NodeId, Token, TopicId, TypeHash};
use tidings_types::layout::acks::{AckRange, Acks};
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests};
use tidings_types::layout::command::{
    Command, DeadLetter, DeadReason, DeclaredTypes, GroupStart, ReplayEmits,
};
use tidings_types::layout::dead_letter::{DeadLetterCount, DeadLetterRow};
use tidings_types::layout::entry::{EntryBuilder, SectionKind};
use tidings_types::layout::headers::{self, CAUSE};
use tidings_types::layout::key_transactions::{KeyTransaction, KeyTransactions, SettledEvent};
use tidings_types::layout::records::{Event, single_event};
use tidings_types::layout::reply::{Reply, ticket_of};
use tidings_types::layout::transaction::Transaction;
use tidings_types::leader_request::LeaderRequest;
use tidings_types::limits::{PUBLISH_REFUSED_PAUSE, STORE_PAGE_ITEMS_MAX, TICK};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::{EntryId, GroupEpoch, Offset, Term, TopicOffset};
use tidings_types::priority::Priority;
use tidings_types::seam::{TurnTime, millis};
use tidings_types::store::{KeyRange, Table};
use tidings_types::ticket::Ticket;

use crate::asks::read_answers;
use crate::dispatcher::{Clocks, Dispatcher};
use crate::jobs::job::{JobContext, JobOutput, JobWork};
use crate::jobs::{JobId, JobRunner};
use crate::task::{JobRead, Task};

type Round = Vec<(JobWork, LeaderRequest)>;

const ORDERS: GroupId = GroupId::new(1);
const STOCK: GroupId = GroupId::new(2);
const INPUT: TopicId = TopicId::new(1);
const TIMERS: TopicId = TopicId::new(2);
const REQUESTS: TopicId = TopicId::new(3);
const DEADLINE_MS: u64 = 1_000;

#[derive(Default)]
struct Appended {
    requests: Vec<Event>,
    answers: Vec<Event>,
}

struct Leader {
    state: StateMachine,
    store: Store,
    jobs: JobRunner,
    dispatcher: Dispatcher,
    wall_ms: u64,
    appended: Appended,
}

impl Leader {
    fn new() -> Self {
        let cluster = ClusterId::new([1; 16]);
        let identity =
            Identity { cluster, node: NodeId::new(1), incarnation: Incarnation::default() };
        let opened =
            tidings_log::open(Arc::new(MemoryDisk::new()), LogOptions::small(64 << 10), identity);
        let mut leader = Self {
            state: StateMachine::new(),
            store: Store::open(opened.unwrap().log.reader()).unwrap(),
            jobs: JobRunner::default(),
            dispatcher: Dispatcher::new(Token::new(1)),
            wall_ms: 0,
            appended: Appended::default(),
        };
        for topics in [&["orders", "tidings.timers.orders"][..], &["stock"]] {
            let command = Command::CreateGroup {
                name: GroupName::new(topics[0]).unwrap(),
                topics: topics.iter().map(|&name| TopicName::new(name).unwrap()).collect(),
                start: GroupStart::Earliest,
                types: DeclaredTypes::default(),
                credential: None,
            };
            leader.apply(SectionKind::Command, &command.encode());
        }
        leader
    }

    fn apply(&mut self, kind: SectionKind, body: &[u8]) -> Vec<Effect> {
        let mut entry = EntryBuilder::with_capacity(0);
        entry.push(kind, body);
        let mut effects = Vec::new();
        let index = self.state.applied().next();
        self.state
            .apply(index, &entry.finish(NodeId::new(1), 0, self.wall_ms), &mut effects)
            .unwrap();
        let writes = effects.iter().filter_map(|effect| match effect {
            Effect::Write(write) => Some(write),
            _ => None,
        });
        self.store.apply(EntryId { index, term: Term::new(1) }, writes);
        self.jobs.apply_effects(&effects, &self.state);
        for effect in &effects {
            let Effect::Accepted(accepted) = effect else { continue };
            match accepted.records.topic {
                REQUESTS => self.appended.requests.extend(accepted.records.events().flatten()),
                TIMERS => self.appended.answers.extend(accepted.records.events().flatten()),
                _ => {}
            }
        }
        effects
    }

    /// Commits an ask of this key, with queued requests to the keys `sku-0`, `sku-1` and so on.
    fn ask(&mut self, key: &'static str, n_requests: u32) {
        let offset = self.state.topic(INPUT).unwrap().end;
        let cause =
            NewEvent { id: "e", kind: "t.v1", key: b"", time_ms: 0, headers: b"", payload: b"" };
        self.apply(SectionKind::Records, &single_event(INPUT, &cause));
        let request = |idx| QueuedRequest {
            key: format!("sku-{idx}").into(),
            headers: Bytes::new(),
            payload: "1".into(),
        };
        let run = QueuedRequests {
            topic: REQUESTS,
            group: GroupName::new("stock").unwrap(),
            kind: "t.v1".into(),
            requests: (0..n_requests).map(request).collect(),
        };
        let headers = headers::encode([(CAUSE, "e")].into_iter()).unwrap();
        let ask = NewAsk {
            number: 1,
            n_requests,
            deadline_ms: DEADLINE_MS,
            origin: None,
            priority: Priority::Normal,
            context: b"7",
            id: key,
            kind: "tidings.answers.t.v1",
            key: key.as_bytes(),
            headers: &headers,
            queued: &[run],
        };
        let events =
            vec![SettledEvent::handled(TopicOffset::new(INPUT, offset), TypeHash::default())];
        let emitted = vec![ask.section()];
        let transactions = vec![KeyTransaction { key: key.into(), events, write: None, emitted }];
        let section = KeyTransactions { group: ORDERS, epoch: GroupEpoch::FIRST, transactions };
        self.apply(SectionKind::KeyTransactions, &section.encode());
    }

    fn ack(&mut self, group: GroupId, topic: TopicId, start: u64, len: u32) {
        let ranges = vec![AckRange { start: Offset::new(start), len }];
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

    fn call<T>(
        &mut self,
        call: impl FnOnce(&mut JobRunner, &JobContext<'_>, &mut JobOutput) -> T,
    ) -> (T, JobOutput) {
        let now = TurnTime { mono: Duration::from_millis(self.wall_ms), wall_ms: self.wall_ms };
        let cx = JobContext {
            step_history: Default::default(),
            now,
            state: &self.state,
            dispatcher: &self.dispatcher,
            append_bytes_max: usize::MAX,
        };
        let mut out = JobOutput::default();
        (call(&mut self.jobs, &cx, &mut out), out)
    }

    fn start(&mut self) -> Round {
        self.call(|jobs, cx, out| jobs.run(JobId::Answerer, cx, out)).1.proposals
    }

    fn commit(&mut self, round: Round) {
        for (work, request) in round {
            let LeaderRequest::Propose(command) = request else { panic!("no command") };
            self.run(command);
            self.call(|jobs, cx, out| jobs.end_proposal(work, None, cx, out));
        }
    }

    /// Works at this time until nothing is due, and returns the number of commands.
    fn run_at(&mut self, wall_ms: u64) -> usize {
        self.wall_ms = wall_ms;
        let mut n_commands = 0;
        for _ in 0..100 {
            let round = self.start();
            if round.is_empty() {
                return n_commands;
            }
            n_commands += round.len();
            self.commit(round);
        }
        panic!("the answerer keeps proposing");
    }

    fn run(&mut self, command: Command) -> CommandReply {
        let effect = self.apply(SectionKind::Command, &command.encode()).pop();
        let Some(Effect::CommandApplied { reply, .. }) = effect else { panic!("no reply") };
        reply.unwrap()
    }

    /// Runs the next sweep, and calls `meanwhile` after its read. `false`: nothing is due.
    fn sweep_with(&mut self, meanwhile: impl FnOnce(&mut Self)) -> bool {
        self.wall_ms += millis(TICK);
        let (_, out) = self.call(|jobs, cx, out| jobs.run(JobId::Sweeper, cx, out));
        let Some(Task::ReadAsks(read)) = out.read else { return false };
        let found = JobRead::Asks(Some(read.run(&self.store).unwrap()));
        meanwhile(self);
        let ((), out) = self.call(|jobs, cx, out| jobs.end_read(found, cx, out));
        self.commit(out.proposals);
        true
    }

    /// Sweeps until nothing is due, checks the totals, and returns the number of the asks that are left.
    fn sweep(&mut self) -> u64 {
        assert!((0..100).any(|_| !self.sweep_with(|_| {})), "the sweeper keeps reading");
        let rows = self.rows(Table::Asks(ORDERS));
        let n_bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!(self.state.asks().n_bytes(ORDERS), n_bytes as u64);
        self.state.asks().n_kept(ORDERS)
    }

    fn rows(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        self.store.scan(table, &KeyRange::ALL, usize::MAX, usize::MAX).unwrap().value.rows
    }

    /// Makes the event with this index a dead letter, and returns the first dead letter.
    fn give_up(&mut self, idx: usize) -> DeadLetterRow {
        let dead_letter = DeadLetter {
            group: ORDERS,
            topic: TIMERS,
            offset: Offset::new(idx as u64),
            epoch: GroupEpoch::FIRST,
            reason: DeadReason::Fatal,
            message: "no".into(),
            attempts: 1,
            records: single_event(TIMERS, &self.appended.answers[idx].as_new()).to_vec(),
            trace: None,
        };
        let emitted = Vec::new();
        self.run(Command::AddDeadLetter { dead_letter, wall_ms: 7, is_forced: false, emitted });
        DeadLetterRow::parse(&self.rows(Table::DeadLetters(ORDERS))[0].1).unwrap()
    }

    fn ended(&self, idx: usize) -> EndedAsk {
        serde_json::from_slice(self.appended.answers[idx].payload()).unwrap()
    }

    /// All items of the event with this index; `None` if its ask is gone.
    fn items(&self, idx: usize) -> Option<Vec<AnswerItem>> {
        let EndedAsk { ask, late, .. } = self.ended(idx);
        let mut items = Vec::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let query = AnswersQuery { ask, late: late.clone(), from };
            let page = read_answers(&self.store, ORDERS, &query).unwrap()?;
            assert_eq!(page.context, if from == 0 { "7" } else { "" });
            assert!(page.items.len() <= STORE_PAGE_ITEMS_MAX);
            items.extend(page.items);
            next = page.next;
        }
        Some(items)
    }

    fn outcomes(&self, idx: usize) -> Vec<(u32, Option<Answer>)> {
        self.items(idx).unwrap().into_iter().map(|item| (item.idx, item.answer)).collect()
    }
}

fn scope(key: &str) -> Arc<ErasureScope> {
    Arc::new(ErasureScope { keys: [KeyDigest::of(key.as_bytes())].into(), topics: None })
}

#[test]
fn a_large_ask_leaves_in_chunks_and_returns_in_pages() {
    let mut leader = Leader::new();
    leader.ask("order", 5_000);
    assert!((2..10).contains(&leader.run_at(0)));
    let requests = &leader.appended.requests;
    assert!((0..5_000).all(|idx| requests[idx].key() == format!("sku-{idx}").as_bytes()));
    assert!(requests.iter().all(|it| it.header(CAUSE) == Some("e")));
    assert_eq!(requests.iter().map(Event::id).collect::<BTreeSet<_>>().len(), 5_000);
    let query = AnswersQuery { ask: 1, late: None, from: 0 };
    assert_eq!(read_answers(&leader.store, ORDERS, &query).unwrap(), None, "it has not ended");

    leader.ack(STOCK, REQUESTS, 0, 5_000);
    assert_eq!(leader.run_at(0), 1);
    assert!(!leader.ended(0).timed_out);
    assert!(leader.outcomes(0).into_iter().eq((0..5_000).map(|idx| (idx, Some(Answer::NoReply)))));
    leader.ack(ORDERS, TIMERS, 0, 1);
    assert_eq!((leader.sweep(), leader.items(0)), (0, None));
}

#[test]
fn asks_share_a_command_and_wait_for_no_earlier_command() {
    let mut leader = Leader::new();
    leader.ask("a", 0);
    leader.ask("b", 0);
    let first = leader.start();
    leader.ask("c", 0);
    let second = leader.start();
    assert_eq!([first.len(), second.len()], [1, 1]);
    leader.commit(first);
    leader.commit(second);
    assert_eq!(leader.run_at(0), 0);
    assert_eq!([0, 1, 2].map(|idx| leader.ended(idx).key), ["a", "b", "c"]);
    assert_eq!(leader.items(2), Some(Vec::new()));
}

#[test]
fn the_deadline_ends_an_ask_and_later_answers_follow_once() {
    let mut leader = Leader::new();
    leader.ask("order", 3);
    leader.run_at(0);
    leader.ack(STOCK, REQUESTS, 0, 1);
    assert_eq!(leader.run_at(DEADLINE_MS - 1), 0);
    assert_eq!(leader.call(|jobs, cx, _| jobs.next_work(cx)).0, Some(Duration::from_millis(1)));
    leader.run_at(DEADLINE_MS);
    leader.ack(STOCK, REQUESTS, 2, 1);
    leader.ack(STOCK, REQUESTS, 1, 1);
    // A new leader knows only the replicated state.
    leader.jobs.restart(&leader.state);
    leader.run_at(DEADLINE_MS);
    assert_eq!(leader.appended.answers.len(), 2);
    assert!(leader.ended(0).timed_out);
    assert_ne!(leader.appended.answers[0].id(), leader.appended.answers[1].id());
    assert_eq!(leader.outcomes(0), [(0, Some(Answer::NoReply)), (1, None), (2, None)]);
    assert_eq!(leader.outcomes(1), [(2, Some(Answer::NoReply)), (1, Some(Answer::NoReply))]);
    let ahead = AnswersQuery { ask: 1, late: Some(1..3), from: 0 };
    assert_eq!(read_answers(&leader.store, ORDERS, &ahead).unwrap(), None);
}

#[test]
fn a_ticket_expires_at_its_deadline() {
    let mut leader = Leader::new();
    leader.ask("order", 1);
    leader.run_at(0);
    let position = TopicOffset::new(REQUESTS, Offset::ZERO);
    let (ticket, _) = ticket_of(&leader.appended.requests[0], position, "stock", 0).unwrap();
    let later = Reply::Later { ticket: Ticket { deadline_ms: Some(9), ..ticket }, groups: vec![] };
    let emitted = vec![later.section(b"sku-0").unwrap()];
    let epoch = GroupEpoch::FIRST;
    let success = Transaction {
        group: STOCK,
        topic: REQUESTS,
        offset: Offset::ZERO,
        type_hash: TypeHash::default(),
        epoch,
        emitted,
    };
    leader.apply(SectionKind::Transaction, &success.encode());
    assert_eq!([leader.run_at(8), leader.run_at(9)], [0, 2]);
    assert_eq!(leader.outcomes(0), [(0, Some(Answer::Expired))]);
}

#[test]
fn held_keys_get_neither_requests_nor_answers() {
    let mut leader = Leader::new();
    let [asked, asker] = ["sku-1", "a"].map(scope);
    leader.dispatcher.hold_keys(Clocks::default(), &asked, true);
    leader.dispatcher.hold_keys(Clocks::default(), &asker, true);
    leader.ask("a", 0);
    leader.ask("b", 3);
    leader.run_at(0);
    assert_eq!([leader.appended.requests.len(), leader.appended.answers.len()], [1, 0]);

    let erase = Command::Erase {
        scope: ErasureScope::clone(&asked),
        through: leader.state.applied(),
        cut: ErasureCut::default(),
        is_urgent: false,
    };
    leader.apply(SectionKind::Command, &erase.encode());
    leader.run_at(0);
    leader.dispatcher.stop_leading();
    leader.run_at(millis(TICK));
    assert_eq!([leader.appended.requests.len(), leader.appended.answers.len()], [2, 1]);
    leader.run_at(DEADLINE_MS);
    let erased = AnswerItem { idx: 1, request: None, answer: Some(Answer::Unavailable) };
    assert_eq!(leader.items(1).unwrap()[1], erased);
}

#[test]
fn a_refused_command_is_repeated_after_a_pause() {
    let mut leader = Leader::new();
    leader.ask("order", 0);
    let (work, _) = leader.start().pop().unwrap();
    leader
        .call(|jobs, cx, out| jobs.end_proposal(work, Some(CommandFailure::NotProposed), cx, out));
    assert_eq!([leader.run_at(0), leader.run_at(millis(PUBLISH_REFUSED_PAUSE))], [0, 1]);
}

/// A running erasure searches the store and then the memory, so the ask must not move between the two.
#[test]
fn an_ask_does_not_end_while_an_asked_key_is_held() {
    let mut leader = Leader::new();
    leader.ask("order", 1);
    leader.run_at(0);
    leader.ack(STOCK, REQUESTS, 0, 1);
    leader.dispatcher.hold_keys(Clocks::default(), &scope("sku-0"), true);
    assert_eq!(leader.run_at(0), 0);
    leader.dispatcher.stop_leading();
    assert_eq!(leader.run_at(millis(TICK)), 1);
}

#[test]
fn asks_go_behind_a_stuck_event_and_after_a_failover_and_a_seek() {
    let mut leader = Leader::new();
    (0..200).for_each(|_| leader.ask("order", 0));
    leader.run_at(0);
    leader.ack(ORDERS, TIMERS, 1, 99);
    leader.ack(ORDERS, TIMERS, 101, 1);
    assert_eq!(leader.sweep(), 100);
    assert_eq!([0, 1, 100].map(|idx| leader.items(idx).is_some()), [true, false, true]);

    leader.ack(ORDERS, TIMERS, 150, 50);
    leader.jobs.restart(&leader.state);
    assert_eq!(leader.sweep(), 50);

    let dead_letters = DeadLetterCount::default();
    let to = Offset::new(200);
    leader.run(Command::Seek {
        group: ORDERS,
        topic: TIMERS,
        to,
        dead_letters,
        keeps_state: true,
        emits: ReplayEmits::Again,
    });
    assert_eq!(leader.sweep(), 0);
}

/// The dead letter has the answers in time, and the late answer is handled.
#[test]
fn a_dead_letter_keeps_its_ask_until_it_is_discarded_or_handled() {
    for is_discarded in [true, false] {
        let mut leader = Leader::new();
        leader.ask("order", 1);
        leader.run_at(0);
        leader.run_at(DEADLINE_MS);
        leader.ack(STOCK, REQUESTS, 0, 1);
        leader.run_at(DEADLINE_MS);
        let row = leader.give_up(0);
        leader.ack(ORDERS, TIMERS, 0, 2);
        assert_eq!(leader.sweep(), 1);
        let read_at = leader.state.applied();
        if is_discarded {
            let dead_letters = vec![(row.key(), row.n_bytes())];
            leader.run(Command::DiscardDeadLetters { group: ORDERS, read_at, dead_letters });
        } else {
            leader.run(Command::Redrive { group: ORDERS, read_at, dead_letters: vec![row] });
            assert_eq!((leader.sweep(), leader.outcomes(0)), (1, vec![(0, None)]));
            leader.ack(ORDERS, TIMERS, 0, 1);
        }
        assert_eq!(leader.sweep(), 0);
    }
}

#[test]
fn an_event_that_becomes_a_dead_letter_during_a_sweep_keeps_its_ask() {
    let mut leader = Leader::new();
    leader.ask("order", 0);
    leader.run_at(0);
    leader.jobs.restart(&leader.state);
    assert!(leader.sweep_with(|leader| drop(leader.give_up(0))));
    assert_eq!(leader.sweep(), 1);
}
