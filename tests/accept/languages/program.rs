//! The program of the shared cases in Rust; `languages.rs` describes it, and `test-node` runs it.

#[path = "scripted_workflow.rs"]
mod scripted_workflow;
#[path = "typical_workflows.rs"]
mod typical_workflows;

use std::fmt::Write;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::LazyLock;
use std::time::SystemTime;

use rustix::process::{Signal, getpid, kill_process};
use serde_json::json;
use tidings::codec::{DecodeError, EncodeError, Json};
use tidings::prelude::*;

use crate::Journal;

static JOURNAL: LazyLock<Journal> = LazyLock::new(|| Journal::open(".".as_ref(), "handled"));
static NAME: LazyLock<String> = LazyLock::new(|| {
    std::env::var_os("TIDINGS_PROGRAM_VERSION").unwrap_or_default().to_string_lossy().into()
});

pub(crate) fn add_to(node: Node) -> Node {
    let node = match NAME.as_str() {
        "caller" => return node.task("caller", Restart::Temporary, call),
        "latecomer" => return node.task("latecomer", Restart::Temporary, cancel_rows),
        "canceller" => return node.task("canceller", Restart::Temporary, cancel),
        "waiter" => return node.task("waiter", Restart::Temporary, wait),
        "hog" => return node.service(|| Hog),
        "asker" => return node.service(|| Trips),
        "asked" => return node.service(|| Hotels).service(|| Shelves),
        "customer" => return node.task("customer", Restart::Temporary, withdraw),
        "exporter" => return node.service(|| Exports),
        "office" => return node.service(|| Mailer).service(|| Chores).service(|| Metered),
        "merchant" => return node.service(|| Checkouts).service(|| Payouts),
        "banker" => return node.service(|| Bank::<true>).service(|| Bank::<false>),
        name if name.starts_with("typical") => return typical_workflows::add_to(node),
        name if name.starts_with("scripted") => return scripted_workflow::add_to(node),
        "canary" => node.service(|| Accounts::<2>),
        _ => node.service(|| Accounts::<1>),
    };
    node.service(|| Jobs)
        .service(|| Ledgers)
        .service(|| Mirror)
        .service(|| Audit)
        .service(|| Newcomer)
        .service(|| Cache)
        .service(|| Limited)
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "job.v1", key = key)]
struct Job {
    key: String,
    action: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "hurried.v1", key = key)]
struct Hurried {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "results", type = "done.v1", key = key)]
struct Done {
    key: String,
    text: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "secrets", type = "leaked.v1", key = key)]
struct Leaked {
    key: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    balance: i64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "accounts", type = "deposit.v1", key = key, reply = Account)]
struct Deposit {
    key: String,
    amount: i64,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "accounts", type = "change.v1", key = key)]
struct Change {
    key: String,
    action: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "accounts", type = "review.v1", key = key)]
struct Review {
    key: String,
}

fn note(id: &str, step: &str) {
    JOURNAL.add(json!({"process": *NAME, "id": id, "step": step})).expect("the disk has room");
}

/// Notes its step when it is dropped, which is how a handler is cancelled.
struct LastStep<'a> {
    id: &'a str,
    step: &'static str,
}

impl Drop for LastStep<'_> {
    fn drop(&mut self) {
        note(self.id, self.step);
    }
}

async fn work(cx: &mut Cx) -> Handled {
    note(cx.event_id(), &format!("start {}", cx.attempt()));
    stay_while_held(cx.event_id()).await;
    Ok(())
}

async fn stay_while_held(id: &str) {
    let mut last = LastStep { id, step: "cancelled" };
    while Path::new(&format!("hold-{}", last.id)).exists() {
        tokio::time::sleep(5.millis()).await;
    }
    last.step = "end";
    drop(last);
}

async fn record<S>(_: &mut S, _: AnyEvent, cx: &mut Cx) -> Handled {
    work(cx).await
}

async fn ask_in_handler(cx: &mut Cx) -> Handled {
    let request = Deposit { key: cx.event_id().to_owned(), amount: 1 };
    let asked = cx.publisher().ask("accounts", &request, 30.secs()).await;
    if matches!(asked, Err(AskError::AskedByHandler { .. })) {
        note(cx.event_id(), "refused");
    }
    asked.map(drop).map_err(Failure::retryable)
}

struct Jobs;

impl Service for Jobs {
    const NAME: &'static str = "jobs";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(10.millis()..=20.millis());
        let plan = plan.propagate("tenant");
        let plan = plan.on(Self::job.retry(retry.attempts(3))).on_dead_letter(Self::given_up);
        let plan = plan.on(Self::errand.retry(retry.attempts(3)));
        let plan = plan.on(Self::estimate);
        let plan = plan.on(Self::stubborn.retry(retry.attempts(3)).timeout(100.millis()));
        plan.on(Self::hurried.retry(retry.attempts(1)).timeout(100.millis()))
    }
}

impl Jobs {
    async fn job(&mut self, Job { key, action }: Job, cx: &mut Cx) -> Handled {
        work(cx).await?;
        if ["emit", "leak"].contains(&action.as_str()) {
            cx.emit(Done { key: key.clone(), text: format!("attempt {}", cx.attempt()) });
        }
        match if *NAME == "broken" { "fail" } else { action.as_str() } {
            "fail" => return Err(Failure::retryable("the database is down")),
            "fatal" => return Err(Failure::fatal("the job makes no sense")),
            "skip" => return Err(Failure::skip("the job is outdated")),
            "wait" if cx.attempt() <= 3 => {
                return Err(Failure::retryable_in(150.millis(), "not yet"));
            }
            "emit" if cx.attempt() == 1 => return Err(Failure::retryable("once more")),
            "leak" => cx.emit(Leaked { key }),
            "follow_up" => cx.emit(Job { key, action: "succeed".to_owned() }),
            "ask" => ask_in_handler(cx).await?,
            "crash_later" => crash_later(),
            "crash" => kill_process(getpid(), Signal::KILL)?,
            _ => {}
        }
        Ok(())
    }

    async fn given_up(&mut self, job: Job, error: &FinalError, cx: &mut Cx) -> Handled {
        cx.emit(Done { key: job.key, text: error.reason.as_str().to_owned() });
        Ok(())
    }

    async fn hurried(&mut self, _: Hurried, cx: &mut Cx) -> Handled {
        work(cx).await
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "errand.v1", key = key)]
struct Errand {
    key: String,
    action: String,
}

tokio::task_local! {
    static TENANT: String;
}

impl Jobs {
    async fn errand(&mut self, Errand { key, action }: Errand, cx: &mut Cx) -> Handled {
        match action.as_str() {
            "set_tenant" => {
                let tenant = TENANT.try_with(String::clone).unwrap_or_else(|_| "none".to_owned());
                note(cx.event_id(), &format!("tenant {tenant}"));
                TENANT.scope(key, tokio::task::yield_now()).await;
            }
            "publish" => {
                cx.publisher().publish(&Done { key, text: "published".to_owned() }).await?;
            }
            _ => std::process::exit(0),
        }
        Ok(())
    }
}

struct Accounts<const VERSION: u32>;

impl<const VERSION: u32> Service for Accounts<VERSION> {
    const NAME: &'static str = "accounts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.on(Self::deposit).on(Self::change).on(Self::timer);
        let plan = plan.cron("interest", "0 2 * FEB MON#5", Self::interest.zone("Asia/Tokyo"));
        if VERSION == 2 { plan.on(Self::review) } else { plan }
    }
}

impl<const VERSION: u32> Stateful for Accounts<VERSION> {
    type State = Account;
    const VERSION: u32 = VERSION;

    fn upgrade(_: u32, json: &[u8]) -> Result<Account, Failure> {
        let old: Account = Json::decode(json)?;
        Ok(Account { balance: old.balance * 100 })
    }
}

impl<const VERSION: u32> Accounts<VERSION> {
    async fn deposit(
        &mut self,
        account: &mut Account,
        deposit: Deposit,
        cx: &mut Cx,
    ) -> Handled<Account> {
        account.balance += deposit.amount;
        work(cx).await?;
        if account.balance < 0 {
            return Err(Failure::fatal("the account is overdrawn"));
        }
        Ok(account.clone())
    }

    async fn change(&mut self, account: &mut Account, change: Change, cx: &mut StateCx) -> Handled {
        match change.action.as_str() {
            "set_timers" => {
                cx.set_timer("bonus", 20.millis());
                cx.set_timer("fee", 1.hours());
            }
            "set_deadlines" => {
                cx.set_timer("bonus", 1.hours());
                cx.set_timer_at("bonus", SystemTime::UNIX_EPOCH - 1.hours());
                cx.set_timer_at("fee", SystemTime::UNIX_EPOCH + 4_102_444_800.secs());
            }
            "remind" => cx.set_timer("reminder", 20.millis()),
            "cancel_fee" => cx.cancel_timer("fee"),
            "expire" => cx.expire_in(20.millis()),
            "delete" => cx.delete_state(),
            _ => {
                account.balance += 1_000;
                return Err(Failure::skip("the change is unknown"));
            }
        }
        Ok(())
    }

    async fn timer(&mut self, account: &mut Account, timer: Timer, cx: &mut Cx) -> Handled {
        match timer.name() {
            "bonus" => account.balance += 10,
            "fee" => account.balance -= 1,
            _ => cx.emit(Done { key: timer.key().to_owned(), text: "reminder".to_owned() }),
        }
        Ok(())
    }

    async fn interest(&mut self, account: &mut Account, tick: Tick, _: &mut Cx) -> Handled {
        account.balance += tick.name().len() as i64;
        Ok(())
    }

    async fn review(&mut self, account: &mut Account, review: Review, cx: &mut Cx) -> Handled {
        account.balance += i64::from(review.key == "ann");
        work(cx).await
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "ledger", type = "entry.v1", key = key)]
struct Entry {
    key: String,
    action: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "copies", type = "measured.v1", unordered)]
struct Measured {
    ratio: f64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Ledger {
    cents: u64,
    owner: Owner,
    lines: Vec<Line>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Owner {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    phone: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Line {
    text: String,
    #[serde(rename(serialize = "fragile_out"))]
    fragile: Option<u64>,
}

struct Ledgers;

impl Service for Ledgers {
    const NAME: &'static str = "ledger";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::enter.on_max_attempts(PauseKey))
    }
}

impl Stateful for Ledgers {
    type State = Ledger;
}

impl Ledgers {
    async fn enter(&mut self, ledger: &mut Ledger, entry: Entry, cx: &mut Cx) -> Handled {
        work(cx).await?;
        ledger.cents += 1;
        match entry.action.as_str() {
            "grow" => ledger.lines.push(Line { text: "x".repeat(300_000), fragile: None }),
            "keep_fragile" => ledger.lines.push(Line { text: String::new(), fragile: Some(500) }),
            "emit_nan" => cx.emit(Measured { ratio: f64::NAN }),
            _ => {}
        }
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "rows", type = "row.v1", key = key)]
struct Row {
    key: String,
    n_copies: usize,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "rows", type = "watched.v1", key = key)]
struct Watched {
    key: String,
}

struct Copied {
    key: String,
    payload: Vec<u8>,
}

impl Event for Copied {
    type Reply = ();

    const TOPIC: &'static str = "copies";
    const TYPE: &'static str = "copied.v1";

    fn key(&self) -> impl std::fmt::Display {
        &self.key
    }

    fn encode(&self, target: &mut Vec<u8>) -> Result<(), EncodeError> {
        target.extend(&self.payload);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { key: String::new(), payload: payload.to_vec() })
    }
}

struct Mirror;

impl Service for Mirror {
    const NAME: &'static str = "mirror";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::fan_out).on(Self::watch).on_any("rows", Self::copy)
    }
}

impl Mirror {
    async fn fan_out(&mut self, row: Row, cx: &mut Cx) -> Handled {
        work(cx).await?;
        for _ in 0..row.n_copies {
            cx.emit(Copied { key: row.key.clone(), payload: vec![0; 10_000] });
        }
        Ok(())
    }

    async fn watch(&mut self, watched: Option<Watched>, cx: &mut Cx) -> Handled {
        note(cx.event_id(), if watched.is_some() { "value" } else { "tombstone" });
        Ok(())
    }

    async fn copy(&mut self, event: AnyEvent, cx: &mut Cx) -> Handled {
        let is_json =
            cx.header("content-type").is_none() && event.json::<serde_json::Value>().is_ok();
        note(cx.event_id(), if is_json { "json" } else { "bytes" });
        for key in [String::from_utf8(cx.key().to_vec())?, "other".to_owned()] {
            cx.emit(Copied { key, payload: event.payload().to_vec() });
        }
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "estimate.v1", key = key, reply = f64)]
struct Estimate {
    key: String,
}

impl Jobs {
    async fn estimate(&mut self, _: Estimate, _: &mut Cx) -> Handled<f64> {
        Ok(f64::NAN)
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "jobs", type = "stubborn.v1", key = key)]
struct Stubborn {
    key: String,
}

impl Jobs {
    #[expect(clippy::disallowed_methods, reason = "no timeout must be able to stop it")]
    async fn stubborn(&mut self, _: Stubborn, cx: &mut Cx) -> Handled {
        note(cx.event_id(), &format!("start {}", cx.attempt()));
        tokio::task::block_in_place(|| {
            while Path::new(&format!("hold-{}", cx.event_id())).exists() {
                std::thread::sleep(5.millis());
            }
        });
        note(cx.event_id(), "end");
        Ok(())
    }
}

#[expect(clippy::disallowed_methods, reason = "the task must outlive its handler")]
fn crash_later() {
    tokio::spawn(async {
        tokio::time::sleep(300.millis()).await;
        kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
    });
}

struct Hog;

impl Service for Hog {
    const NAME: &'static str = "jobs";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::job.timeout(100.millis()))
    }
}

impl Hog {
    async fn job(&mut self, _: Job, _: &mut Cx) -> Handled {
        loop {
            std::thread::park();
        }
    }
}

struct Audit;

impl Service for Audit {
    const NAME: &'static str = "audit";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on_any("orders.*", record::<Self>)
    }
}

struct Newcomer;

impl Service for Newcomer {
    const NAME: &'static str = "newcomer";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.from_now().on_any("news", record::<Self>)
    }
}

struct Cache;

impl Service for Cache {
    const NAME: &'static str = "cache";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.broadcast().on_any("prices", record::<Self>)
    }
}

struct Limited;

impl Service for Limited {
    const NAME: &'static str = "limited";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.limit(Limit::concurrency(2).per_second(20))
            .limit_per_key_prefix(':', Limit::concurrency(1))
            .on_any("calls", record::<Self>)
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "hotels", type = "stay.v1", key = hotel, reply = usize)]
struct Stay {
    hotel: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "trips", type = "settle.v1", key = key)]
struct Settle {
    key: String,
    ticket: Ticket<usize>,
    nights: usize,
}

struct Hotels;

impl Service for Hotels {
    const NAME: &'static str = "hotels";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::stay.cancellable())
    }
}

impl Hotels {
    async fn stay(&mut self, Stay { hotel }: Stay, cx: &mut Cx) -> Handled<Reply<usize>> {
        if hotel.starts_with("busy") {
            toil(&hotel).await?;
        }
        let ticket: Ticket<usize> = match hotel.split('-').next().unwrap_or_default() {
            "later" | "relayed" => cx.ticket_for(["trips"], 10.mins()),
            "hasty" => cx.ticket_for(["trips"], 0.secs()),
            "private" => cx.ticket(10.mins()),
            "skipped" => return Err(Failure::skip("the hotel is unknown")),
            "closed" => return Err(Failure::fatal("closed for the winter")),
            _ => return Ok(Reply::Now(hotel.len())),
        };
        if hotel == "relayed" {
            cx.emit(Settle { key: hotel, ticket, nights: 100 });
        } else {
            cx.emit(Done { key: hotel, text: ticket.to_string() });
        }
        Ok(Reply::Later(ticket))
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "shelves", type = "edit.v1", key = (room, shelf))]
struct Edit {
    room: String,
    shelf: u32,
    action: String,
    year: u32,
    title: String,
}

#[derive(Serialize, Deserialize)]
struct Book {
    note: String,
}

/// A year and a title.
type BookName = (u32, String);

const BOOKS: Map<BookName, Book> = Map::new("books").version(2, upgrade_book);
const OLD_BOOKS: Map<BookName, u32> = Map::new("books");

fn upgrade_book(_: u32, json: &[u8]) -> Result<Book, Failure> {
    let old: u32 = Json::decode(json)?;
    Ok(Book { note: format!("old {old}") })
}

fn listing(books: &[(BookName, Book)]) -> String {
    let lines = books.iter().map(|((year, title), book)| format!("{year} {title} {}", book.note));
    lines.collect::<Vec<_>>().join(", ")
}

fn note_of(book: Option<Book>) -> String {
    book.map_or_else(|| "none".to_owned(), |book| book.note)
}

struct Shelves;

impl Service for Shelves {
    const NAME: &'static str = "shelves";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::edit)
    }
}

impl Stateful for Shelves {
    type State = u32;
}

impl Shelves {
    async fn edit(&mut self, n_edits: &mut u32, edit: Edit, cx: &mut StateCx) -> Handled {
        *n_edits += 1;
        let name: BookName = (edit.year, edit.title);
        let mut books = cx.map(BOOKS);
        let mut old_books = cx.map(OLD_BOOKS);
        match edit.action.as_str() {
            "put" | "put_and_skip" => books.insert(&name, &Book { note: "new".to_owned() }),
            "put_large" => books.insert(&name, &Book { note: "x".repeat(300_000) }),
            "put_old" => old_books.insert(&name, &7),
            "look_old" => drop(old_books.get(&name).await),
            "take" => books.remove(&name),
            "clear" => books.clear(),
            "delete" => cx.delete_state(),
            _ => {}
        }
        let n_books = books.len().await?;
        let last = books.range(..).rev().limit(2).await?;
        let edited = books.get(&name).await?;
        note(cx.event_id(), &format!("{n_books}: {}", listing(&last)));
        note(cx.event_id(), &note_of(edited));
        if edit.action == "put_and_skip" {
            return Err(Failure::skip("the book is lost"));
        }
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "trips", type = "journey.v1", key = key, reply = Summary)]
struct Journey {
    key: String,
    hotels: Vec<String>,
    timeout_ms: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Summary {
    nights: Vec<usize>,
    missing: Vec<String>,
    error: String,
    n_pages: usize,
    is_late: bool,
    is_complete: bool,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "trips", type = "donate.v1", key = room)]
struct Donate {
    room: String,
    shelf: u32,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "trips", type = "browse.v1", key = room, reply = Vec<String>)]
struct Browse {
    room: String,
    shelf: u32,
}

struct Trips;

impl Service for Trips {
    const NAME: &'static str = "trips";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan
            .on(Self::journey.cancellable().priority(Priority::High))
            .on(Self::answered)
            .on(Self::settle);
        plan.on(Self::donate).on(Self::browse)
    }
}

impl Stateful for Trips {
    type State = Vec<Summary>;
}

impl Trips {
    async fn journey(
        &mut self,
        _: &mut Vec<Summary>,
        journey: Journey,
        cx: &mut StateCx,
    ) -> Handled<Ticket<Summary>> {
        let ticket = cx.ticket(10.mins());
        let stays = journey.hotels.into_iter().map(|hotel| Stay { hotel });
        cx.ask_all("hotels", stays, journey.timeout_ms.millis()).with_context(ticket);
        Ok(ticket)
    }

    async fn answered(
        &mut self,
        summaries: &mut Vec<Summary>,
        answers: Answers<Stay>,
        cx: &mut StateCx,
    ) -> Handled {
        let is_complete = answers.have_all_replied().await?;
        let mut summary = Summary { is_late: answers.is_late(), is_complete, ..Summary::default() };
        let mut pages = answers.pages();
        while let Some(page) = pages.next_page().await? {
            summary.n_pages += 1;
            for Answer { index, request, outcome, .. } in page {
                let outcome = match outcome {
                    Ok(nights) => {
                        summary.nights.push(nights);
                        continue;
                    }
                    Err(NoAnswer::DeadLetter(error)) => {
                        summary.error = error;
                        "dead_letter"
                    }
                    Err(NoAnswer::NoReply) => "no_reply",
                    Err(NoAnswer::Timeout) => "timeout",
                    Err(NoAnswer::Expired) => "expired",
                    Err(NoAnswer::Cancelled) => "cancelled",
                    Err(_) => "other",
                };
                summary.missing.push(format!("{index} {} {outcome}", request.hotel));
            }
        }
        let ticket: Ticket<Summary> = answers.context().await?;
        cx.reply_to(ticket, summary.clone());
        summaries.push(summary);
        Ok(())
    }

    async fn settle(&mut self, _: &mut Vec<Summary>, settle: Settle, cx: &mut Cx) -> Handled {
        let is_sent = cx.reply_to(settle.ticket, settle.nights) == ReplyStatus::Sent;
        note(cx.event_id(), if is_sent { "sent" } else { "expired" });
        Ok(())
    }

    async fn donate(&mut self, _: &mut Vec<Summary>, donate: Donate, cx: &mut Cx) -> Handled {
        let Donate { room, shelf } = donate;
        cx.emit(Edit { room, shelf, action: "put".to_owned(), year: 1, title: "gift".to_owned() });
        Ok(())
    }

    async fn browse(
        &mut self,
        _: &mut Vec<Summary>,
        browse: Browse,
        cx: &mut Cx,
    ) -> Handled<Vec<String>> {
        let room = CompositeKey::new(browse.room);
        let keys = cx.publisher().states::<Shelves>(room.clone().prefix()).await?;
        let keys: Vec<_> =
            keys.into_iter().map(|(key, n)| format!("{key} {}", n.unwrap_or_default())).collect();
        let books = cx.publisher().key::<Shelves>(room.and(browse.shelf)).map(BOOKS);
        let name: BookName = (19, "a".to_owned());
        let n_books = books.len().await?;
        let one = books.get(&name).await?;
        let of_year = books.prefix(19_u32).await?;
        let later = books.range(..).after(&name).await?;
        let (n_edits, last) = books.range(..).rev().limit(1).with_state().await?;
        Ok(vec![
            format!("keys: {}", keys.join(", ")),
            format!("count: {n_books}"),
            format!("one: {}", note_of(one)),
            format!("prefix: {}", listing(&of_year)),
            format!("after: {}", listing(&later)),
            format!("last of {}: {}", n_edits.unwrap_or_default(), listing(&last)),
        ])
    }
}

async fn cancel(context: ServiceContext) -> Handled {
    for id in ["reminder/kept", "reminder/unwanted"] {
        let reminder = Done { key: "reminder".to_owned(), text: "later".to_owned() }.with_id(id);
        context.publisher().publish_at(context.now() + 2.hours(), &reminder).await?;
    }
    for id in ["reminder/unwanted", "reminder/unwanted", "reminder/foreign"] {
        let was_waiting = context.publisher().cancel::<Done>(id).await?.count > 0;
        note("canceller", if was_waiting { "cancelled" } else { "not found" });
    }
    Ok(())
}

async fn call(context: ServiceContext) -> Handled {
    for (id, amount, timeout) in [
        ("ask-twice", 5, 30.secs()),
        ("ask-twice", 5, 30.secs()),
        ("ask-too-much", -100, 30.secs()),
        ("ask-late", 2, 500.millis()),
    ] {
        let request = Deposit { key: "caller".to_owned(), amount }.with_id(id);
        match context.publisher().ask("accounts", &request, timeout).await {
            Ok(account) => note("caller", &format!("balance {}", account.balance)),
            Err(AskError::Timeout { offset, .. }) => {
                note("caller", "timeout");
                let reply = context.publisher().wait_for_reply::<Deposit>(
                    "accounts",
                    id,
                    offset,
                    30.secs(),
                );
                note("caller", &format!("balance {}", reply.await?.balance));
            }
            Err(AskError::DeadLetter { .. }) => note("caller", "dead letter"),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn wait(context: ServiceContext) -> Handled {
    let request = Deposit { key: "waiter".to_owned(), amount: 100 };
    let account = context.publisher().ask("accounts", &request, 5.mins()).await?;
    note("waiter", &format!("balance {}", account.balance));
    Ok(())
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "exports", type = "export.v1", key = key, reply = String)]
struct Export {
    key: String,
    action: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "exports", type = "archive.v1", key = key)]
struct Archive {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "exports", type = "parcel.v1", key = key)]
struct Parcel {
    key: String,
}

#[derive(Serialize, Deserialize)]
struct Receipt {
    key: String,
}

struct Exports;

impl Service for Exports {
    const NAME: &'static str = "exports";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(10.millis()..=20.millis()).attempts(2);
        let plan = plan.on(Self::export.retry(retry).timeout(10.mins()).cancellable());
        plan.on(Self::archive.timeout(10.mins())).on(Self::parcel.timeout(10.mins()).cancellable())
    }
}

impl Exports {
    async fn export(&mut self, Export { key, action }: Export, cx: &mut Cx) -> Handled<String> {
        let id = cx.event_id();
        let attempt = cx.attempt();
        note(id, &format!("start {attempt}"));
        if action == "supersede" {
            note(id, &summary_of(cx.cancel_key("exports", key).await?));
        }
        let cents = if action == "drift" { attempt } else { 950 };
        let input =
            json!({"user": "Zoë \"€\"\n", "cents": cents, "rates": [1.0, 1.5e-7, null, true]});
        let receipt = cx.step("charge", |key| charge(id, key)).input(&input).await?;
        if ["stumble", "drift"].contains(&action.as_str()) && attempt == 1 {
            return Err(Failure::retryable(format!("{id} has stumbled")));
        }
        let cover = match cx.step("insure", |key| insure(id, key)).await {
            Ok(cover) => cover,
            Err(failure) => failure.step_failed().map(|it| it.text.clone()).ok_or(failure)?,
        };
        if action == "stumble" && attempt == 2 {
            return Err(Failure::retryable(format!("{id} has stumbled")));
        }
        cx.progress(2, 3);
        cx.progress_message("printing");
        cx.step("print", |key| print(id, key)).await?;
        note(id, &format!("done with {} and {cover}", receipt.key));
        Ok(receipt.key)
    }

    async fn parcel(&mut self, _: Parcel, cx: &mut Cx) -> Handled {
        let id = cx.event_id();
        cx.step("charge", |key| charge(id, key)).await?;
        let printed = cx.step("print", |key| print(id, key)).await;
        if printed.is_err() {
            let name = if id == "misnamed" { "charge" } else { "reimburse" };
            cx.step(name, |_| reimburse(id)).await?;
        }
        printed
    }

    async fn archive(&mut self, _: Archive, cx: &mut Cx) -> Handled {
        work(cx).await
    }
}

async fn charge(id: &str, key: String) -> Handled<Receipt> {
    note(id, &format!("charge {key}"));
    Ok(Receipt { key })
}

async fn reimburse(id: &str) -> Handled {
    if Path::new(&format!("jam-{id}")).exists() {
        return Err(Failure::fatal("the bank rejects our key"));
    }
    note(id, "reimbursed");
    Ok(())
}

async fn insure(id: &str, key: String) -> Handled<String> {
    note(id, &format!("insure {key}"));
    Err(Failure::fatal("no cover"))
}

async fn print(id: &str, key: String) -> Handled {
    note(id, &format!("print {key}"));
    if Path::new(&format!("jam-{id}")).exists() {
        return Err(Failure::retryable(format!("{id} has jammed the printer")));
    }
    stay_while_held(id).await;
    Ok(())
}

fn summary_of(Cancelled { outcome, count, refused, is_outbox_behind, .. }: Cancelled) -> String {
    let outcome = match outcome {
        CancelOutcome::Cancelled => "cancelled",
        CancelOutcome::Cancelling => "cancelling",
        CancelOutcome::TooLate => "too_late",
        CancelOutcome::OutboxBehind => "outbox_behind",
    };
    let behind = if is_outbox_behind { ", behind" } else { "" };
    format!("{outcome} {count}, refused {refused}{behind}")
}

async fn cancel_rows(context: ServiceContext) -> Handled {
    let publisher = context.publisher();
    let by_id = publisher.cancel_event_by_id("exports", "exports", "row").await?;
    note("latecomer", &summary_of(by_id));
    note("latecomer", &summary_of(publisher.cancel_key("exports", "row").await?));
    note("latecomer", &summary_of(publisher.cancel::<Done>("row").await?));
    Ok(())
}

async fn withdraw(context: ServiceContext) -> Handled {
    let publisher = context.publisher();
    let tell = |cancelled: Cancelled| {
        let running = if cancelled.was_running { ", running" } else { "" };
        note("customer", &format!("{}{running}", summary_of(cancelled)));
    };
    for id in ["own-archive", "own-finished", "own-waiting", "own-waiting"] {
        match publisher.cancel_event_by_id("exports", "exports", id).await {
            Err(CancelError::NotCancellable { .. }) => note("customer", "not cancellable"),
            result => tell(result?),
        }
    }
    tell(publisher.cancel_key("exports", "own").await?);
    let export = |id| Export { key: "own".to_owned(), action: String::new() }.with_id(id);
    let published = publisher.publish(&export("own-regretted")).await?;
    tell(publisher.cancel_event("exports", &published).await?);
    let asked = publisher.ask("exports", &export("own-asked"), 1.mins()).await;
    if matches!(asked, Err(AskError::Cancelled { .. })) {
        note("customer", "no reply");
    }
    Ok(())
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "mails", type = "newsletter.v1", key = key)]
struct Newsletter {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "mails", type = "reset.v1", key = key)]
struct Reset {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "chores", type = "chore.v1", key = key)]
struct Chore {
    key: String,
}

async fn toil(id: &str) -> Handled {
    note(id, "start");
    tokio::time::sleep(20.millis()).await;
    Ok(())
}

struct Mailer;

impl Service for Mailer {
    const NAME: &'static str = "mails";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(1).on(Self::newsletter).on(Self::reset.priority(Priority::High))
    }
}

impl Mailer {
    async fn newsletter(&mut self, _: Newsletter, cx: &mut Cx) -> Handled {
        toil(cx.event_id()).await
    }

    async fn reset(&mut self, _: Reset, cx: &mut Cx) -> Handled {
        toil(cx.event_id()).await
    }
}

struct Chores;

impl Service for Chores {
    const NAME: &'static str = "chores";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(1.millis()..=1.millis());
        plan.workers(1).on(Self::chore).on(Self::alarm.retry(retry).wait_limit(1.millis()))
    }
}

impl Stateful for Chores {
    type State = u32;
}

impl Chores {
    async fn chore(&mut self, _: &mut u32, chore: Chore, cx: &mut StateCx) -> Handled {
        if chore.key == "chore-0" || chore.key == "endless" {
            cx.set_timer("alarm", 200.millis());
        }
        toil(cx.event_id()).await
    }

    async fn alarm(&mut self, _: &mut u32, _: Timer, cx: &mut Cx) -> Handled {
        if cx.key() != b"endless" {
            toil("chore-alarm").await
        } else if cx.attempt() <= 21 {
            Err(Failure::retryable("down"))
        } else {
            Err(Failure::retryable_in(1.secs(), "not yet"))
        }
    }
}

struct Metered;

impl Service for Metered {
    const NAME: &'static str = "metered";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.limit(Limit::per_minute(40)).on_any("metered", record::<Self>)
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "checkouts", type = "checkout.v1", key = key)]
struct Checkout {
    key: String,
    action: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "payouts", type = "payout.v1", key = key)]
struct Payout {
    key: String,
    action: String,
}

async fn call_api(id: &str, name: &str, key: String) -> Handled {
    note(id, &format!("call {name} {key}"));
    let file = format!("status-{id}-{name}");
    let status = std::fs::read_to_string(&file).unwrap_or_default();
    if status == "503 once" {
        std::fs::remove_file(&file)?;
    }
    if status.starts_with("503") {
        return Err(Failure::retryable("503"));
    }
    if status == "401" {
        return Err(Failure::fatal("401"));
    }
    stay_while_held(&format!("{id}-{name}")).await;
    note(id, &format!("did {name}"));
    Ok(())
}

async fn scan(id: &str, n: u32, key: String) -> Handled<String> {
    call_api(id, &format!("scan-{n}"), key).await?;
    let random = RandomState::new();
    let mut page = String::new();
    while page.len() < 900_000 {
        let digits = random.hash_one(page.len());
        write!(page, "{digits:016x}")?;
    }
    Ok(page)
}

async fn scan_pages(cx: &Cx) -> Handled {
    let id = cx.event_id();
    for n in 0..5 {
        let page = cx.step(format!("scan-{n}"), |key| scan(id, n, key)).await?;
        let (_, end) = page.split_at(page.len() - 16);
        note(id, &format!("read {} {end}", page.len()));
    }
    if cx.step("mail", |key| call_api(id, "mail", key)).await.is_err() {
        note(id, "caught a failure");
    }
    cx.step("confirm", |key| call_api(id, "confirm", key)).await
}

struct Checkouts;

impl Service for Checkouts {
    const NAME: &'static str = "checkouts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::checkout)
    }
}

impl Checkouts {
    async fn checkout(&mut self, Checkout { action, .. }: Checkout, cx: &mut Cx) -> Handled {
        if action == "scan" {
            return scan_pages(cx).await;
        }
        let id = cx.event_id();
        cx.step("charge", |key| call_api(id, "charge", key)).await?;
        let ship = cx.step("ship", |key| call_api(id, "ship", key));
        let delay = 100.millis();
        let shipped = match action.as_str() {
            "two_attempts" => ship.attempts(2).backoff(delay, delay).await,
            "deadline" => ship.retry_for(300.millis()).await,
            "timeout" => ship.attempts(2).backoff(delay, delay).timeout(100.millis()).await,
            "with_mail" => {
                let mail = cx.step("mail", |key| call_api(id, "mail", key));
                tokio::try_join!(mail, ship).map(drop)
            }
            "nested" => {
                let inner = |_| cx.step("ship", |key| call_api(id, "ship", key));
                cx.step("deliver", inner).attempts(1).await
            }
            _ => ship.await,
        };
        if let Err(failure) = shipped {
            let is_unknown = failure.step_failed().is_some_and(|failed| failed.is_outcome_unknown);
            note(id, if is_unknown { "caught an unknown outcome" } else { "caught a failure" });
            cx.step("refund", |key| call_api(id, "refund", key)).await?;
            return Err(failure);
        }
        cx.step("confirm", |key| call_api(id, "confirm", key)).await
    }
}

const PAID: Map<u32, u32> = Map::new("paid");

struct Payouts;

impl Service for Payouts {
    const NAME: &'static str = "payouts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::pay_out)
    }
}

impl Stateful for Payouts {
    type State = u32;
}

impl Payouts {
    async fn pay_out(&mut self, cents: &mut u32, payout: Payout, cx: &mut StateCx) -> Handled {
        let id = cx.event_id();
        let action = payout.action.as_str();
        cx.step("pay", |key| call_api(id, "pay", key)).await?;
        if !action.is_empty() {
            let paid = tokio::sync::Mutex::new(cx.map(PAID));
            let mistake = cx.step(action, |_| async {
                if action == "write_map" {
                    paid.lock().await.insert(1, &950);
                    return Handled::Ok(None);
                }
                Ok(Some(Line { text: String::new(), fragile: Some(500) }))
            });
            if mistake.await.is_err() {
                note(id, "caught a failure");
            }
        }
        cx.step("confirm", |key| call_api(id, "confirm", key)).await?;
        *cents += 950;
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "banks", type = "transfer.v1", key = key)]
struct Transfer {
    key: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "banks", type = "credit.v1", key = key, reply = u64)]
struct Credit {
    key: String,
}

struct Bank<const IS_EAST: bool>;

impl<const IS_EAST: bool> Service for Bank<IS_EAST> {
    const NAME: &'static str = if IS_EAST { "east" } else { "west" };

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::transfer).on(Self::credit).on(Self::credited).propagate("padding")
    }
}

impl<const IS_EAST: bool> Stateful for Bank<IS_EAST> {
    type State = u64;
}

impl<const IS_EAST: bool> Bank<IS_EAST> {
    async fn transfer(&mut self, _: &mut u64, transfer: Transfer, cx: &mut StateCx) -> Handled {
        let partner = if IS_EAST { "west" } else { "east" };
        cx.ask(partner, Credit { key: transfer.key }, 1.hours());
        Ok(())
    }

    async fn credit(&mut self, sum: &mut u64, _: Credit, _: &mut StateCx) -> Handled<u64> {
        *sum += 1;
        Ok(1_000)
    }

    async fn credited(
        &mut self,
        sum: &mut u64,
        answers: Answers<Credit>,
        _: &mut StateCx,
    ) -> Handled {
        let mut pages = answers.pages();
        while let Some(page) = pages.next_page().await? {
            *sum += page.into_iter().flat_map(|answer| answer.outcome).sum::<u64>();
        }
        Ok(())
    }
}
