//! The workload: the events of a bank, and the handlers of its two services.
//!
//! An account keeps the ids of all events that have changed it. The id of an emitted event extends that of its cause, and
//! nothing that a handler emits depends on the state. So a restored cell emits the same events in any order.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_types::answer::Answer;
use tidings_types::ask::{AskedRequest, EndedAsk, answers_type, is_answers_type};
use tidings_types::claim::ClientKey;
use tidings_types::codec;
use tidings_types::derived_id::event_tag;
use tidings_types::effect::GroupSnapshot;
use tidings_types::event::{NewEvent, TIMER_TYPE};
use tidings_types::id::TypeHash;
use tidings_types::layout::acks::{Acks, FailedAttempt, FailureClass, NextAttempt, ack_ranges};
use tidings_types::layout::ask::{NewAsk, QueuedRequest, QueuedRequests};
use tidings_types::layout::ask_rows::AskRow;
use tidings_types::layout::command::{Command, DeadLetter, DeadReason};
use tidings_types::layout::entries::{EntryWrites, MapEntry, Revision};
use tidings_types::layout::entry::SectionKind;
use tidings_types::layout::headers::{self, AskPlace, CAUSE, ReplyAddress, SOURCE};
use tidings_types::layout::key_transactions::{
    KeyTransaction, KeyTransactions, RowWrite, SettledEvent,
};
use tidings_types::layout::records::{Event, single_event};
use tidings_types::layout::reply::{Reply, ReplyBody, ticket_of};
use tidings_types::layout::row::{Row, RowTimer};
use tidings_types::layout::transaction::Transaction;
use tidings_types::limits::STEP_INLINE_BYTES_MAX;
use tidings_types::offset::TopicOffset;
use tidings_types::priority::Priority;
use tidings_types::step::{Step, StepHistory, StepRecord, StepResult};
use tidings_types::store::Table;
use tidings_types::ticket::Ticket;
use tidings_types::timer::FiredTimer;

use crate::cells::cell_log::CellLog;
use crate::cells::env::Env;
use crate::cells::ledger::Ledger;

/// The stateful service, which reads both topics.
pub(super) const BANK: &str = "bank";
/// The stateless service, which reads the second topic.
pub(super) const MAIL: &str = "mail";
/// The group of a read model of both topics. It has no handler, because the audit looks at what its filter accepts.
pub(super) const READ_MODEL: &str = "statements.n1";
pub(super) const TOPICS: [&str; 2] = ["accounts", "payments"];
pub(super) const EVENT_TYPE: &str = "order.v1";
/// Begins the keys that have no state, and that the operator erases.
pub(super) const GUEST: &str = "guest-";
/// How long a ticket or an ask stays open. No repair takes this long.
const OPEN_MS: u64 = 500_000;

/// The payload of an event.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// It also becomes an entry of its account.
    Deposit {
        amount: i64,
        padding: Bytes,
    },
    /// Emits a credit.
    Transfer {
        to: u64,
        amount: i64,
    },
    Credit {
        amount: i64,
    },
    /// Sets a timer, which emits a credit of nothing.
    Reminder {
        to: u64,
        delay_ms: u64,
    },
    /// The stateless service emits a credit of nothing.
    Notice {
        to: u64,
    },
    /// A request, whose reply is its id.
    Query,
    /// A request that takes a ticket, which the handler of another account answers.
    Application {
        to: u64,
    },
    Approval {
        ticket: String,
        request: String,
    },
    /// Asks accounts. The request to `queued` is sent after the commit.
    Survey {
        direct: u64,
        queued: Option<u64>,
    },
    /// Records a step, and then fails once.
    Flaky {
        back_off_ms: u64,
    },
    /// Becomes a dead letter, and succeeds when it is redriven.
    Poison,
    /// The event of a guest, which changes nothing.
    Visit,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) balance: i64,
    /// The ids of the events that have changed it, in their order.
    pub(super) history: Vec<String>,
    pub(super) n_entries: u64,
}

/// A section for the log.
pub(super) struct Section {
    pub(super) kind: SectionKind,
    pub(super) body: Bytes,
}

/// One attempt of a handler.
pub(super) struct Attempt<'a> {
    pub(super) log: &'a CellLog,
    pub(super) group: &'a GroupSnapshot,
    pub(super) position: TopicOffset,
    pub(super) event: &'a Event,
    pub(super) n_failures: u32,
    pub(super) is_redriven: bool,
    pub(super) env: &'a mut Env,
    pub(super) ledger: &'a mut Ledger,
}

/// What a success of the bank changes.
struct Change {
    /// The id that the account gets in its history.
    id: String,
    row: Row,
    account: Account,
    entries: EntryWrites,
    emitted: Vec<Bytes>,
}

pub(super) fn account_key(number: u64) -> String {
    format!("account-{number}")
}

impl Account {
    pub(super) fn of(row: &Bytes) -> Self {
        let row = Row::parse(row.clone()).expect("a handler has written it");
        if row.state.is_empty() {
            return Self::default();
        }
        codec::decode(&row.state).expect("a handler has written it")
    }
}

impl From<Command> for Section {
    fn from(command: Command) -> Self {
        Self { kind: SectionKind::Command, body: command.encode().into() }
    }
}

impl From<Acks> for Section {
    fn from(acks: Acks) -> Self {
        Self { kind: SectionKind::Acks, body: acks.encode() }
    }
}

impl Attempt<'_> {
    /// Runs the handler, and returns its outcome or its next step.
    pub(super) fn run(mut self) -> Section {
        if self.group.name.as_str() == MAIL {
            return self.mail();
        }
        let old = self.log.row(Table::State(self.group.group), self.event.key());
        let mut change = Change {
            id: self.event.id().to_owned(),
            row: Row::parse(old.clone()).expect("a handler has written it"),
            account: Account::of(&old),
            entries: EntryWrites::default(),
            emitted: Vec::new(),
        };
        let other_outcome = match self.event.kind() {
            TIMER_TYPE => self.take_timer(&mut change),
            kind if is_answers_type(kind) => self.check_answers(),
            _ => self.follow_order(&mut change),
        };
        other_outcome.unwrap_or_else(|| self.success(&old, change))
    }

    fn mail(&mut self) -> Section {
        let Order::Notice { to } = self.order() else { return self.acks(None) };
        let emitted = vec![self.emit(self.event.id(), "n", to, &Order::Credit { amount: 0 }, None)];
        let TopicOffset { topic, offset } = self.position;
        let GroupSnapshot { group, epoch, .. } = *self.group;
        let body = Transaction {
            group,
            topic,
            offset,
            type_hash: TypeHash::of(self.event.kind()),
            epoch,
            emitted,
        }
        .encode();
        Section { kind: SectionKind::Transaction, body }
    }

    fn follow_order(&mut self, change: &mut Change) -> Option<Section> {
        let id = self.event.id();
        match self.order() {
            Order::Deposit { amount, .. } => {
                change.account.balance += amount;
                change.account.n_entries += 1;
                let entry = MapEntry { version: 1, json: amount.to_string().into() };
                change.entries.set("deposits", id.to_owned(), Some(entry));
            }
            Order::Transfer { to, amount } => {
                change.account.balance -= amount;
                change.emitted.push(self.emit(id, "c", to, &Order::Credit { amount }, None));
            }
            Order::Credit { amount } => change.account.balance += amount,
            Order::Reminder { to, delay_ms } => {
                let name = format!("{id}.t");
                self.ledger.expect(id, &name);
                change.row.take_timer(&name);
                let due_ms = self.event.time_ms + delay_ms;
                change.row.timers.push(RowTimer { due_ms, token: to, name });
            }
            Order::Notice { .. } => self.ledger.expect(id, &format!("{id}.n")),
            Order::Query => {
                let reply =
                    Reply::Now { position: self.position, body: ReplyBody::Json(id.into()) };
                change.emitted.push(self.reply(&reply));
            }
            Order::Application { to } => self.take_ticket(to, change),
            Order::Approval { ticket, request } => {
                let ticket = ticket.parse().expect("a handler has taken it");
                change.emitted.push(
                    self.reply(&Reply::ToTicket { ticket, body: ReplyBody::Json(request.into()) }),
                );
            }
            Order::Survey { direct, queued } => self.ask(direct, queued, change),
            Order::Flaky { back_off_ms } => return self.step_or_failure(back_off_ms),
            Order::Poison => return (!self.is_redriven).then(|| self.dead_letter()),
            Order::Visit => return Some(self.transaction(None, Vec::new())),
        }
        None
    }

    fn take_timer(&mut self, change: &mut Change) -> Option<Section> {
        let fired: FiredTimer =
            serde_json::from_slice(self.event.payload()).expect("it is a timer");
        if change.row.take_timer(&fired.name).is_none() {
            return Some(self.transaction(None, Vec::new()));
        }
        self.env.stats.timers += 1;
        let credit = Order::Credit { amount: 0 };
        change.emitted.push(self.emit(&fired.name, "c", fired.token, &credit, None));
        change.id = fired.name;
        None
    }

    fn take_ticket(&mut self, to: u64, change: &mut Change) {
        let cell = self.log.state.cell().map_or(0, |cell| cell.number);
        let (ticket, asked_ms) =
            ticket_of(self.event, self.position, BANK, cell).expect("it is a request");
        let ticket = Ticket { deadline_ms: Some(asked_ms + OPEN_MS), ..ticket };
        self.env.stats.tickets += 1;
        self.ledger.approvers.insert(change.id.clone(), account_key(to).into_bytes());
        change.emitted.push(self.reply(&Reply::Later { ticket, groups: Vec::new() }));
        let approval = Order::Approval { ticket: ticket.to_string(), request: change.id.clone() };
        change.emitted.push(self.emit(&change.id, "k", to, &approval, None));
    }

    /// The requests of the ask `ID.a` have the ids `ID.a.0` and `ID.a.1`.
    fn ask(&mut self, direct: u64, queued: Option<u64>, change: &mut Change) {
        let id = format!("{}.a", change.id);
        self.ledger.expect(&change.id, &id);
        let run = |to| {
            self.ledger.expect(&id, &format!("{id}.1"));
            let request = QueuedRequest {
                key: account_key(to).into(),
                headers: Bytes::new(),
                payload: codec::encode(&Order::Query).into(),
            };
            QueuedRequests {
                topic: self.log.topic(TOPICS[0]),
                group: self.group.name.clone(),
                kind: EVENT_TYPE.to_owned(),
                requests: vec![request],
            }
        };
        let queued = Vec::from_iter(queued.map(run));
        let ask = NewAsk {
            number: 1,
            n_requests: 1 + queued.len() as u32,
            deadline_ms: self.event.time_ms + OPEN_MS,
            origin: None,
            priority: Priority::Normal,
            context: b"1",
            id: &id,
            kind: &answers_type(EVENT_TYPE),
            key: self.event.key(),
            headers: &self.headers(),
            queued: &queued,
        };
        change.emitted.push(ask.section());
        let place = AskPlace { number: 1, idx: 0, priority: Priority::Normal };
        change.emitted.push(self.emit(&id, "0", direct, &Order::Query, Some(place)));
    }

    fn check_answers(&mut self) -> Option<Section> {
        let ended: EndedAsk = serde_json::from_slice(self.event.payload()).expect("it ends an ask");
        let id = self.event.id();
        let row = |row: AskRow| self.log.row(Table::Asks(self.group.group), &row.key(ended.ask));
        for idx in 0..ended.requests {
            let answer = codec::decode(&row(AskRow::Answer { idx })).ok();
            let asked =
                codec::decode::<AskedRequest>(&row(AskRow::Request { idx })).map(|it| it.key);
            let keys = [self.event.key(), asked.as_deref().unwrap_or_default()];
            match answer {
                Some(Answer::Replied(json)) if *json == format!("{id}.{idx}") => {
                    self.env.stats.ask_answers += 1
                }
                None if asked.is_ok()
                    && keys.iter().any(|key| self.ledger.may_lose_answer(id, key, self.env)) =>
                {
                    self.env.stats.lost_answers += 1;
                    self.ledger.unanswered_asks.insert(id.to_owned(), self.event.key().to_vec());
                }
                other => {
                    self.env.violate("I57", format!("the request {id}.{idx} has got {other:?}"))
                }
            }
        }
        None
    }

    fn step_or_failure(&mut self, back_off_ms: u64) -> Option<Section> {
        let id = self.event.id();
        let GroupSnapshot { group, epoch, .. } = *self.group;
        if self.log.state.steps().of_event(group, self.position).is_empty() {
            if self.ledger.with_step.contains(id) {
                self.env.violate("I58", format!("the recorded step of {id} runs again"));
            }
            let step = Step {
                name: id.to_owned(),
                input_hash: None,
                result: StepResult::Value("1".repeat(STEP_INLINE_BYTES_MAX + 1).into()),
                started_ms: self.env.wall_ms(),
                duration_ms: 1,
                attempt: self.n_failures + 1,
                history: StepHistory::default(),
            };
            let key_hash = self.event.key_hash;
            let tag = event_tag(self.event);
            let record = StepRecord {
                group,
                event: self.position,
                key_hash,
                client: ClientKey::new(None, 7),
                tag,
                step,
            };
            return Some(Command::RecordStep(record).into());
        }
        if self.n_failures > 0 {
            self.env.stats.replayed_steps += 1;
            return None;
        }
        Some(self.acks(Some(FailedAttempt {
            offset: self.position.offset,
            epoch,
            class: FailureClass::Error,
            is_counted: true,
            next: NextAttempt::after(self.env.now_ms(), back_off_ms),
            message: "flaky".to_owned(),
        })))
    }

    fn dead_letter(&mut self) -> Section {
        let TopicOffset { topic, offset } = self.position;
        let dead_letter = DeadLetter {
            group: self.group.group,
            topic,
            offset,
            epoch: self.group.epoch,
            reason: DeadReason::Fatal,
            message: "poison".to_owned(),
            attempts: 1,
            records: single_event(topic, &self.event.as_new()).into(),
            trace: None,
        };
        self.env.stats.dead_letters += 1;
        // A redriven event is handled at the time of its redrive.
        self.ledger.sendings.entry(self.event.id().to_owned()).and_modify(|it| it.cell = None);
        let wall_ms = self.env.wall_ms();
        Command::AddDeadLetter { dead_letter, wall_ms, is_forced: false, emitted: Vec::new() }
            .into()
    }

    fn success(&mut self, old: &Bytes, change: Change) -> Section {
        let Change { id, mut row, mut account, entries, emitted } = change;
        if self.event.is_from_broker() {
            self.env.stats.received_events += 1;
        } else {
            self.env.stats.direct_events += 1;
        }
        account.history.push(id);
        row.state = codec::encode(&account).into();
        if !entries.is_empty() {
            let origin = Revision::origin(self.group.epoch, self.position);
            row.revision = Some(row.revision.unwrap_or(origin).after(&entries));
        }
        let write = RowWrite::with_entries(self.event.key(), old, row.encode(), &entries, &[0]);
        self.transaction(Some(write.expect("the rows are valid")), emitted)
    }

    fn transaction(&self, write: Option<RowWrite>, emitted: Vec<Bytes>) -> Section {
        let key = Bytes::copy_from_slice(self.event.key());
        let transactions = vec![KeyTransaction {
            key,
            events: vec![SettledEvent::handled(self.position, TypeHash::of(self.event.kind()))],
            write,
            emitted,
        }];
        let GroupSnapshot { group, epoch, .. } = *self.group;
        let body = KeyTransactions { group, epoch, transactions }.encode();
        Section { kind: SectionKind::KeyTransactions, body }
    }

    /// A failure, or else an ack.
    fn acks(&self, failure: Option<FailedAttempt>) -> Section {
        let TopicOffset { topic, offset } = self.position;
        let ranges = ack_ranges(&mut Vec::from_iter(failure.is_none().then_some(offset)));
        let failed_attempts = Vec::from_iter(failure);
        Acks {
            group: self.group.group,
            topic,
            ranges,
            failed_attempts,
            ignored: Vec::new(),
            skipped: Vec::new(),
            handled_types: Vec::new(),
            are_gaps: false,
        }
        .into()
    }

    /// A section with the event `CAUSE.SUFFIX` for an account.
    fn emit(
        &mut self,
        cause: &str,
        suffix: &str,
        to: u64,
        order: &Order,
        ask: Option<AskPlace>,
    ) -> Bytes {
        let id = format!("{cause}.{suffix}");
        self.ledger.expect(cause, &id);
        let time_ms = self.env.wall_ms();
        let mut headers = self.headers();
        if ask.is_some() {
            let address = ReplyAddress { group: BANK, caller: None, asked_ms: time_ms, ask };
            headers = address.before(&headers);
        }
        let event = NewEvent {
            id: &id,
            kind: EVENT_TYPE,
            key: &account_key(to).into_bytes(),
            time_ms,
            headers: &headers,
            payload: &codec::encode(order),
        };
        let topic = if id.len().is_multiple_of(2) { TOPICS[0] } else { TOPICS[1] };
        single_event(self.log.topic(topic), &event)
    }

    fn headers(&self) -> Vec<u8> {
        let pairs = [(CAUSE, self.event.id()), (SOURCE, self.group.name.as_str())];
        headers::encode(pairs.into_iter()).expect("they are short")
    }

    fn reply(&self, reply: &Reply) -> Bytes {
        reply.section(self.event.key()).expect("it is short")
    }

    fn order(&self) -> Order {
        codec::decode(self.event.payload()).expect("a client or a handler has encoded it")
    }
}
