//! A node whose services misbehave on purpose, or hold much state, for the acceptance tests.
//!
//! Usage: `test-node SERVICES FOLDER [RETENTION_BYTES]`. The handlers append lines to journals in
//! the folder. Unlike the setting, the limit of the log may be smaller than four segments.
//!
//! Under the name of an example service, this program is that service. So Cargo builds all programs of the
//! tests with the tests, and none of them can be missing or out of date.

mod ballast;
mod carts;
#[path = "../languages/program.rs"]
mod cases;
mod counters;
mod customers;
mod dispatch;
mod errands;
mod formats;
mod greedy;
mod ledger;
mod marks;
mod pages;
mod parcels;
mod trips;

#[expect(clippy::print_stdout, reason = "it is written as users write their programs")]
mod welcome {
    include!("../../../services/welcome/src/main.rs");

    pub(crate) fn run() -> tidings::Result<()> {
        main()
    }
}

use std::fmt::Display;
use std::fs::File;
use std::hint::black_box;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tidings::axum::http::StatusCode;
use tidings::axum::routing::post;
use tidings::axum::{Router, extract};
use tidings::prelude::*;
use tidings_bridges::Bridges;
use tidings_config::load::{Options, load};
use tidings_types::seam::noise;

fn main() -> tidings::Result<()> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).enable_all();
    if std::env::args().nth(1).as_deref() == Some("greedy") {
        runtime.max_blocking_threads(greedy::BLOCKING_THREADS);
    }
    let program = std::env::current_exe().expect("the system knows its programs");
    let node = match program.file_name().and_then(|name| name.to_str()) {
        Some("welcome") => return welcome::run(),
        Some("users") => tidings_users::add_to(Node::from_env()?),
        Some("notifications") => tidings_notifications::add_to(Node::from_env()?),
        Some("analytics") => tidings_analytics::add_to(Node::from_env()?),
        Some("orders") => add_orders(Node::from_env()?),
        Some("marketplace") => {
            let bank = std::env::var_os("BANK").and_then(|it| it.into_string().ok());
            tidings_marketplace::program::add_to(Node::from_env()?, bank, 2.secs())
        }
        _ => node_of_arguments()?,
    };
    runtime.build().expect("the system has capacity for threads").block_on(node.run())
}

fn add_orders(node: Node) -> Node {
    node.service(|| tidings_orders::Orders).routes(tidings_orders::routes)
}

fn node_of_arguments() -> tidings::Result<Node> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [services, folder, retention_bytes @ ..] = arguments.as_slice() else {
        panic!("usage: test-node SERVICES FOLDER [RETENTION_BYTES]");
    };
    let [handled, starts] = ["handled", "starts"].map(|name| Journal::open(folder.as_ref(), name));
    let node = if let [bytes] = retention_bytes {
        let mut config = load(Options::default())?.config;
        config.retention.bytes = bytes.parse().expect("the limit is a number");
        Node::with(config)
    } else {
        Node::from_env()?
    };
    let node = match services.as_str() {
        "payment" => {
            node.service(move || Payment { handled: handled.clone(), starts: starts.clone() })
        }
        "payment-with-bridges" => node
            .service(move || Payment { handled: handled.clone(), starts: starts.clone() })
            .bridges()?,
        "drinkers" => node.service(move || Drinker { handled: handled.clone(), is_fixed: false }),
        "fixed-drinkers" => {
            node.service(move || Drinker { handled: handled.clone(), is_fixed: true })
        }
        "reminders" => node.service(move || Reminders(handled.clone())),
        "alarms" => node.service(move || Alarms(handled.clone())),
        "profiles" => node.service(|| Profiles).routes(profile_routes),
        "orders" => add_orders(node),
        "hoard" => node.service(|| Hoard).service(|| Profiles).routes(profile_routes),
        "pages" => node.service(|| pages::Indexer).service(|| pages::Copier),
        "archive" => node.service(move || Archive(handled.clone())),
        "archive-and-former" => node.service(move || Archive(handled.clone())).service(|| Former),
        "attic" => node.service(|| ballast::Attic),
        "ballast" => node.service(ballast::Ballast::default),
        "carts" if std::env::var_os("CARTS_RETIRED").is_some() => node,
        "carts" => node.service(|| carts::Carts),
        "cases" => cases::add_to(node),
        "counters" | "fixed-counters" => {
            let is_fixed = services == "fixed-counters";
            node.service(move || counters::Counters { latencies_us: handled.clone(), is_fixed })
        }
        "customers" => node.service(|| customers::Customers).bridges()?,
        "errands" => errands::add_to(node, folder.as_ref())?,
        "ledger" => ledger::add_to(node)?,
        "marks" => marks::add_to(node)?,
        "marks-and-list" => marks::add_with_read_model(node)?,
        "marks-and-clock" => marks::add_to(node.service(|| marks::Clock))?,
        "trips" => node.service(|| trips::Trips).service(|| trips::Hotels).bridges()?,
        "dispatch" => node.service(|| dispatch::Dispatch),
        "formats" => node.service(move || formats::Shop(handled.clone())).bridges()?,
        "greedy" => node.service(|| greedy::Greedy),
        "billing" => node.service(|| parcels::Billing),
        "billing-and-refunds" => node.service(|| parcels::Billing).service(|| parcels::Refunds),
        "batches" => node.service(|| parcels::Archive).service(|| parcels::Cache),
        "chain" => node.service(|| parcels::Labels).service(|| parcels::Tracking),
        "saga" => node.service(|| parcels::Reminders),
        other => panic!("there are no services {other}"),
    };
    Ok(node)
}

#[derive(Clone)]
struct Journal(Arc<File>);

impl Journal {
    fn open(folder: &Path, name: &str) -> Self {
        let file = File::options().create(true).append(true).open(folder.join(name));
        Self(Arc::new(file.expect("the test has created the folder")))
    }

    /// Uses one write, so that the lines of several workers and processes do not mix.
    fn add(&self, line: impl Display) -> io::Result<()> {
        (&*self.0).write_all(format!("{line}\n").as_bytes())
    }
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "orders", type = "order.placed.v1", key = number)]
struct OrderPlaced {
    number: u64,
    harm: Harm,
}

/// The behaviour of the handler of an order.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
enum Harm {
    None,
    /// The handler returns a fatal error.
    Fatal,
    /// The handler ends the process.
    Abort,
    /// The handler overflows its stack.
    Overflow,
    /// The handler never returns, and never yields its thread.
    Loop,
}

struct Payment {
    handled: Journal,
    /// The number of a harmful order, each time that such an order starts.
    starts: Journal,
}

impl Service for Payment {
    const NAME: &'static str = "payment";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::order_placed)
    }
}

impl Payment {
    async fn order_placed(&mut self, order: OrderPlaced, _: &mut Cx) -> Handled {
        if order.harm != Harm::None {
            self.starts.add(order.number)?;
        }
        match order.harm {
            Harm::None => {}
            Harm::Fatal => return Err(Failure::fatal("the order is invalid")),
            Harm::Abort => std::process::abort(),
            Harm::Overflow => drop(black_box(overflow(0))),
            Harm::Loop => loop {
                std::hint::spin_loop();
            },
        }
        Ok(self.handled.add(order.number)?)
    }
}

/// Recurses until the stack is full.
fn overflow(depth: u64) -> u64 {
    let local = black_box([depth; 64]);
    if depth == u64::MAX { 0 } else { overflow(depth + 1) + local[0] }
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "doses", type = "dose.given.v1", key = key)]
struct DoseGiven {
    key: String,
    number: u64,
    is_poison: bool,
}

/// Panics on poison until it is fixed.
struct Drinker {
    handled: Journal,
    is_fixed: bool,
}

impl Service for Drinker {
    const NAME: &'static str = "drinkers";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(10.millis()..=50.millis()).attempts(3);
        plan.workers(4).on(Self::dose_given.retry(retry))
    }
}

impl Drinker {
    async fn dose_given(&mut self, dose: DoseGiven, _: &mut Cx) -> Handled {
        assert!(self.is_fixed || !dose.is_poison, "poison {}", dose.number);
        Ok(self.handled.add(dose.number)?)
    }
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "reminders", type = "reminder.due.v1", key = number)]
struct ReminderDue {
    number: u64,
}

/// Records the number of each reminder, and by how many milliseconds the reminder was late.
struct Reminders(Journal);

impl Service for Reminders {
    const NAME: &'static str = "reminders";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::reminder_due)
    }
}

impl Reminders {
    async fn reminder_due(&mut self, reminder: ReminderDue, cx: &mut Cx) -> Handled {
        Ok(self.0.add(format!("{} {}", reminder.number, late_ms(cx, cx.time())))?)
    }
}

/// Negative if the handler is early.
fn late_ms(cx: &Cx, due: SystemTime) -> i128 {
    match cx.now().duration_since(due) {
        Ok(late) => late.as_millis() as i128,
        Err(early) => -(early.duration().as_millis() as i128),
    }
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "alarms", type = "alarm.set.v1", key = number)]
struct AlarmSet {
    number: u64,
    /// Milliseconds since 1970.
    at_ms: u64,
}

/// Sets a timer for each alarm. Records its number, and by how many milliseconds the timer was late.
struct Alarms(Journal);

impl Service for Alarms {
    const NAME: &'static str = "alarms";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::alarm_set).on(Self::timer)
    }
}

impl Stateful for Alarms {
    /// The time that was asked for.
    type State = Duration;
}

impl Alarms {
    async fn alarm_set(&mut self, at: &mut Duration, alarm: AlarmSet, cx: &mut StateCx) -> Handled {
        *at = Duration::from_millis(alarm.at_ms);
        let delay = (SystemTime::UNIX_EPOCH + *at).duration_since(cx.now());
        cx.set_timer("alarm", delay.unwrap_or_default());
        Ok(())
    }

    async fn timer(&mut self, at: &mut Duration, timer: Timer, cx: &mut StateCx) -> Handled {
        cx.delete_state();
        Ok(self.0.add(format!("{} {}", timer.key(), late_ms(cx, SystemTime::UNIX_EPOCH + *at)))?)
    }
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "visits", type = "profile.visited.v1", key = user)]
struct ProfileVisited {
    user: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Profile {
    n_visits: u64,
    text: String,
}

/// Keeps 1 KiB of JSON for each user.
struct Profiles;

impl Service for Profiles {
    const NAME: &'static str = "profiles";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::visited)
    }
}

impl Stateful for Profiles {
    type State = Profile;
}

impl Profiles {
    async fn visited(
        &mut self,
        profile: &mut Profile,
        visit: ProfileVisited,
        _: &mut Cx,
    ) -> Handled {
        profile.n_visits += 1;
        profile.text = format!("{:010}{}", visit.user, noise(990));
        Ok(())
    }
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "loads", type = "load.added.v1", key = number)]
struct LoadAdded {
    number: u64,
    /// A load with a text becomes a dead letter.
    text: String,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "t", type = "load.due.v1", key = number)]
struct LoadDue {
    number: u64,
}

/// Keeps 100 kB for each load. For load 0, it also schedules an event.
struct Hoard;

impl Service for Hoard {
    const NAME: &'static str = "hoard";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::added.retry(Retry::exponential(10.millis()..=50.millis()).attempts(1)))
    }
}

impl Stateful for Hoard {
    type State = String;
}

impl Hoard {
    async fn added(&mut self, state: &mut String, load: LoadAdded, cx: &mut Cx) -> Handled {
        if load.number == 0 {
            cx.emit_in(60.mins(), LoadDue { number: 0 });
        }
        *state = noise(100_000);
        if load.text.is_empty() { Ok(()) } else { Err(Failure::fatal("the load has a text")) }
    }
}

fn profile_routes(publisher: Publisher) -> Router {
    Router::new().route("/profiles/{user}", post(visit)).with_state(publisher)
}

/// Answers with the number of visits, once this visit is committed.
async fn visit(
    extract::State(publisher): extract::State<Publisher>,
    extract::Path(user): extract::Path<u64>,
) -> Result<String, (StatusCode, String)> {
    let visited = async {
        let published = publisher.publish(&ProfileVisited { user }).await?;
        publisher.wait_for(Profiles::NAME, &published, 8.secs()).await?;
        Ok::<_, Failure>(publisher.state::<Profiles>(user).await?)
    };
    match visited.await {
        Ok(profile) => Ok(profile.unwrap_or_default().n_visits.to_string()),
        Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
    }
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "scans", type = "scan.stored.v1", key = number)]
struct ScanStored {
    number: u64,
    image: String,
}

/// Handles scans more slowly than they are published.
struct Archive(Journal);

impl Service for Archive {
    const NAME: &'static str = "archive";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(4).on(Self::scan_stored)
    }
}

impl Archive {
    async fn scan_stored(&mut self, scan: ScanStored, _: &mut Cx) -> Handled {
        tokio::time::sleep(Duration::from_micros(500)).await;
        Ok(self.0.add(scan.number)?)
    }
}

/// A group that runs once and then never again.
struct Former;

impl Service for Former {
    const NAME: &'static str = "former";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::scan_stored)
    }
}

impl Former {
    async fn scan_stored(&mut self, _: ScanStored, _: &mut Cx) -> Handled {
        Ok(())
    }
}
