//! Cron schedules of services: through leader kills, clock changes, outages and deploys.
//!
//! The clock of the testkit starts on 2026-01-01 at 00:00 UTC.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test's helper may panic, and prints its counts"
)]

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tidings::api::{ProblemKind, ScheduleInfo, ScheduleState};
use tidings::prelude::*;
use tidings::testkit::{TestCluster, TestNode, TestNodeBuilder};
use tidings_admin::NodeInternals;
use tidings_types::name::ScheduleName;
use tokio::time::{advance, sleep};

const GROUP: &str = "jobs";

trait Version: Sized + Send + 'static {
    fn plan(plan: Plan<Jobs<Self>>) -> Plan<Jobs<Self>>;
}

macro_rules! version {
    ($name:ident, |$plan:ident| $body:expr) => {
        struct $name;

        impl Version for $name {
            fn plan($plan: Plan<Jobs<Self>>) -> Plan<Jobs<Self>> {
                $body
            }
        }
    };
}

version!(Hourly, |plan| plan.cron("sweep", "0 * * * *", Jobs::note));
version!(HalfPast, |plan| plan.cron("sweep", "30 * * * *", Jobs::note));
version!(WithoutSweep, |plan| plan.cron("yearly", "@yearly", Jobs::note));
version!(Failing, |plan| plan.cron("sweep", "0 * * * *", Jobs::fail).on_dead_letter(Jobs::react));
version!(Misspelled, |plan| plan.cron("sweep", "0 * * * *", Jobs::note.zone("Europe/Berln")));
version!(Broadcast, |plan| plan.broadcast().cron("sweep", "0 * * * *", Jobs::note));
version!(EachNight, |plan| in_berlin(plan, "30 2 * * *"));
version!(SomeNights, |plan| in_berlin(plan, "30 2 25,29 3,10 *"));

/// Adds a schedule that follows the clock on the last Sundays of March and October, when that clock changes.
fn in_berlin<V: Version>(plan: Plan<Jobs<V>>, nightly: &str) -> Plan<Jobs<V>> {
    plan.cron("nightly", nightly, Jobs::note.zone("Europe/Berlin")).cron(
        "often",
        "*/30 2,3 * 3,10 0L",
        Jobs::note.zone("Europe/Berlin"),
    )
}

/// A stored tick that a handler has got. A redelivery is equal to it, and a second copy in the log is not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Seen {
    offset: tidings::Offset,
    name: String,
    due: String,
    id: String,
    missed_since: Option<String>,
}

#[derive(Clone, Default)]
struct Journal(Arc<Mutex<BTreeSet<Seen>>>);

impl Journal {
    fn service<V: Version>(&self) -> TestNodeBuilder {
        let journal = self.clone();
        TestNode::builder().service(move || Jobs::<V>(journal.clone(), PhantomData))
    }

    fn ticks(&self) -> Vec<Seen> {
        self.0.lock().unwrap().iter().cloned().collect()
    }

    /// Each as `HH:MM`.
    fn times(&self) -> Vec<String> {
        self.ticks().iter().map(|it| it.due[11..16].to_owned()).collect()
    }
}

struct Jobs<V>(Journal, PhantomData<V>);

impl<V: Version> Service for Jobs<V> {
    const NAME: &'static str = GROUP;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        V::plan(plan.workers(1))
    }
}

impl<V: Version> Jobs<V> {
    async fn note(&mut self, tick: Tick, cx: &mut Cx) -> Handled {
        self.0.0.lock().unwrap().insert(Seen {
            offset: cx.offset(),
            name: tick.name().to_owned(),
            due: tick.due_local().to_owned(),
            id: cx.event_id().to_owned(),
            missed_since: cx.header("missedsince").map(str::to_owned),
        });
        Ok(())
    }

    async fn fail(&mut self, _: Tick, _: &mut Cx) -> Handled {
        Err(Failure::fatal("no report"))
    }

    async fn react(&mut self, tick: Tick, _: &FinalError, cx: &mut Cx) -> Handled {
        self.note(tick, cx).await
    }
}

/// Skips time without its heartbeats, and then lets the nodes work.
async fn skip(time: Duration) {
    advance(time).await;
    sleep(5.secs()).await;
}

fn sweep() -> ScheduleName {
    ScheduleName::new("jobs.sweep").unwrap()
}

async fn shown(node: &TestNode) -> Option<ScheduleInfo> {
    node.admin().schedules().get(&sweep()).await.ok()
}

async fn problems(node: &TestNode) -> BTreeSet<ProblemKind> {
    node.admin().health().overview().await.unwrap().problems.into_iter().map(|it| it.kind).collect()
}

/// Ends the leader around each due time of 2026: before its tick, while it is not committed, or after it.
async fn kill_leaders_for_a_year(cluster: &mut TestCluster) -> u64 {
    const END_MS: u64 = 1_798_761_600_000;
    const LEAD_MS: u64 = 5_000;
    let mut n_kills = 0;
    loop {
        cluster.wait_until_settled(GROUP).await;
        let node = cluster.node(cluster.leader().await).handle().clone();
        let next = node.read_state(|it| it.cron().schedules().values().map(|it| it.next_ms).min());
        let due_ms = next.await.unwrap().unwrap();
        if due_ms >= END_MS {
            return n_kills;
        }
        let until = |wall_ms: u64| Duration::from_millis(wall_ms.saturating_sub(node.wall_ms()));
        advance(until(due_ms - LEAD_MS)).await;
        sleep(until(due_ms - 20)).await;
        let leader = cluster.leader().await;
        if n_kills % 3 == 1 {
            cluster.isolate(leader);
        }
        sleep(Duration::from_millis(n_kills * 37 % 120)).await;
        cluster.crash(leader).await;
        n_kills += 1;
        cluster.reconnect(leader);
        cluster.restart(leader).await;
        cluster.leader().await;
        sleep(1.secs()).await;
    }
}

async fn each_tick_comes_once<V: Version>(n_nights: usize) {
    let journal = Journal::default();
    let mut cluster = journal.service::<V>().start_cluster(3).await;
    let n_kills = kill_leaders_for_a_year(&mut cluster).await;

    let ticks = journal.ticks();
    let n_ids = ticks.iter().map(|it| &it.id).collect::<BTreeSet<_>>().len();
    let nights: BTreeSet<_> =
        ticks.iter().filter(|it| it.name == "nightly").map(|it| &it.due[..10]).collect();
    let on = |name: &str, day: &str| -> Vec<_> {
        ticks
            .iter()
            .filter(|it| it.name == name)
            .filter_map(|it| it.due.strip_prefix(day))
            .collect()
    };
    let spring = "2026-03-29T";
    let autumn = "2026-10-25T";
    let n_expected = n_nights + 8;
    println!(
        "{n_kills} leader kills: {} of {n_expected} ticks, {} doubled, {} of {n_nights} nights; 02:30 came at {:?} in \
         spring and at {:?} in autumn",
        ticks.len(),
        ticks.len() - n_ids,
        nights.len(),
        on("nightly", spring),
        on("nightly", autumn),
    );
    assert_eq!((ticks.len(), n_ids, nights.len()), (n_expected, n_expected, n_nights));
    assert_eq!(on("nightly", spring), ["03:00:00+02:00"]);
    assert_eq!(on("nightly", autumn), ["02:30:00+02:00"]);
    assert_eq!([on("often", spring).len(), on("often", autumn).len()], [2, 6]);
    assert!(ticks.iter().all(|it| it.missed_since.is_none()));
}

#[tokio::test(start_paused = true)]
async fn each_tick_comes_once_through_leader_kills_and_both_clock_changes() {
    each_tick_comes_once::<SomeNights>(4).await;
}

mod slow {
    use super::{EachNight, each_tick_comes_once};

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn each_tick_of_a_year_comes_once_although_its_leader_is_killed() {
        each_tick_comes_once::<EachNight>(365).await;
    }
}

/// Each start declares the schedule again, long after the window of ids.
#[tokio::test(start_paused = true)]
async fn a_restart_adds_no_tick_and_an_outage_ends_with_one() {
    let journal = Journal::default();
    let mut node = journal.service::<Hourly>().start().await;
    skip(1.hours()).await;
    for downtime in [11.mins(), 5.hours(), 11.mins()] {
        let stopped = node.crash().await;
        sleep(downtime).await;
        node = journal.service::<Hourly>().start_on(stopped).await;
        sleep(2.secs()).await;
    }
    assert_eq!(journal.times(), ["01:00", "06:00"]);
    let last = journal.ticks().pop().unwrap();
    assert_eq!(last.id, "jobs.sweep:2026-01-01T06:00:00Z");
    assert_eq!(last.missed_since.unwrap(), "2026-01-01T02:00:00+00:00");
}

#[tokio::test(start_paused = true)]
async fn a_service_that_is_down_is_a_problem_and_gets_no_pile_of_ticks() {
    let journal = Journal::default();
    let cluster = TestNode::builder().start_cluster(1).await;
    let credential = cluster.create_credential(GROUP, &["jobs=tidings.schedules"], &[]).await;
    let start = || cluster.start_instance(&credential, journal.service::<Hourly>());
    let instance = start().await.unwrap();
    let node = cluster.node(1);
    sleep(2.secs()).await;
    instance.stop().await;
    skip(1.hours()).await;
    skip(1.mins()).await;
    assert!(problems(node).await.contains(&ProblemKind::NotRunning));
    for _ in 0..4 {
        skip(1.hours()).await;
    }
    assert_eq!(shown(node).await.unwrap().state, ScheduleState::Waiting);
    assert!(problems(node).await.contains(&ProblemKind::ScheduleOverdue));

    let _instance = start().await.unwrap();
    sleep(5.secs()).await;
    assert_eq!(journal.times(), ["01:00", "05:00"]);
    assert_eq!(problems(node).await, BTreeSet::new());
}

/// The version that has started last is not always the version that stays.
#[tokio::test(start_paused = true)]
async fn a_schedule_follows_the_versions_that_keep_running() {
    let journal = Journal::default();
    let cluster = TestNode::builder().start_cluster(1).await;
    let credential = cluster.create_credential(GROUP, &["jobs=tidings.schedules"], &[]).await;
    let start = async |version| cluster.start_instance(&credential, version).await.unwrap();
    let cron_after = async |time| {
        sleep(time).await;
        shown(cluster.node(1)).await.map(|it| it.cron)
    };
    let old = start(journal.service::<Hourly>()).await;
    assert_eq!(cron_after(3.secs()).await.unwrap(), "0 * * * *");
    let new = start(journal.service::<HalfPast>()).await;
    assert_eq!(cron_after(3.secs()).await.unwrap(), "0 * * * *");
    old.stop().await;
    assert_eq!(cron_after(3.secs()).await.unwrap(), "30 * * * *");
    let _without = start(journal.service::<WithoutSweep>()).await;
    assert_eq!(cron_after(70.secs()).await.unwrap(), "30 * * * *");

    // Only the version that knows the schedule gets its ticks.
    let admin = cluster.node(1).admin();
    for _ in 0..4 {
        admin.schedules().run(&sweep(), None).await.unwrap();
        cluster.wait_until_settled(GROUP).await;
    }
    assert_eq!(journal.ticks().len(), 4);
    let refused = admin.schedules().remove(&sweep()).await.unwrap_err();
    assert!(refused.to_string().contains("a running service declares"), "{refused}");

    // A last tick that has lost its handler ends with its schedule.
    new.stop().await;
    admin.schedules().run(&sweep(), None).await.unwrap();
    assert!(cron_after(50.secs()).await.is_some());
    assert_eq!(cron_after(15.secs()).await, None);
    cluster.wait_until_settled(GROUP).await;
    assert_eq!((journal.ticks().len(), cluster.node(1).dead_letters().await.len()), (4, 0));
    assert!(problems(cluster.node(1)).await.contains(&ProblemKind::EventsLost));
}

/// A lone node believes its clock when it starts.
#[tokio::test(start_paused = true)]
async fn a_schedule_that_a_wrong_clock_has_moved_is_a_problem_until_it_is_run() {
    const MONTH_MS: i64 = 30 * 86_400_000;
    let journal = Journal::default();
    let mut node = journal.service::<Hourly>().start().await;
    for by_ms in [MONTH_MS, -MONTH_MS] {
        node.set_wall_clock(by_ms);
        node = journal.service::<Hourly>().start_on(node.stop().await).await;
        sleep(2.secs()).await;
    }
    assert!(problems(&node).await.contains(&ProblemKind::ScheduleAhead));
    let schedule = node.admin().schedules().run(&sweep(), None).await.unwrap();
    assert_eq!(schedule.next_at, "2026-01-01T01:00:00+00:00");
    assert!(!problems(&node).await.contains(&ProblemKind::ScheduleAhead));
}

#[tokio::test(start_paused = true)]
async fn a_dead_tick_has_its_reaction_and_holds_up_no_later_tick() {
    let journal = Journal::default();
    let node = journal.service::<Failing>().start().await;
    skip(1.hours()).await;
    skip(1.hours()).await;
    assert_eq!(journal.times(), ["01:00", "02:00"]);
    assert_eq!(node.dead_letters().await.len(), 2);
}

#[test]
#[should_panic = r#"schedule "sweep": unknown time zone "Europe/Berln": did you mean "Europe/Berlin"?"#]
fn a_misspelled_zone_is_an_error_of_the_plan() {
    let _ = Journal::default().service::<Misspelled>();
}

#[test]
#[should_panic = "a broadcast service cannot have a schedule"]
fn a_broadcast_service_has_no_schedule() {
    let _ = Journal::default().service::<Broadcast>();
}
