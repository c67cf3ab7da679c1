//! A property test of sagas under random step failures, crashes, deploys and cancellations.
//!
//! Each saga must end fully done, fully compensated, or paused with a problem in the status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tidings::api::ProblemKind;
use tidings::prelude::*;
use tidings::testkit::{TestCluster, TestNode};
use tidings_admin::NodeInternals;
use tidings_types::name::GroupName;
use tidings_types::seam::{Rng, SplitMix};
use tokio::time::sleep;

const PARTS: [&str; 3] = ["flight", "hotel", "car"];
const N_ROUNDS: u64 = 6;
const TRIPS_PER_ROUND: u64 = 8;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "trips", type = "trip.requested.v1", key = id)]
struct Trip {
    id: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Rule {
    RecordedOutcomes,
    /// The control: the handler sees every error, and nothing records it.
    UnrecordedErrors,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Book,
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Ending {
    Done,
    Compensated,
    Paused,
}

/// Unreliable booking APIs, which remember what took effect for each trip.
struct Providers {
    rng: Mutex<SplitMix>,
    effects: Mutex<BTreeMap<u64, Vec<(Action, &'static str)>>>,
}

impl Providers {
    fn draw(&self, bound: u64) -> u64 {
        self.rng.lock().unwrap().below(bound)
    }

    async fn call(&self, trip: u64, action: Action, part: &'static str) -> Handled {
        sleep(self.draw(800).millis()).await;
        let fate = self.draw(100);
        match fate {
            0..20 => return Err(Failure::retryable("503")),
            20..25 => return Err(Failure::unavailable("connection refused")),
            25..33 => return Err(Failure::fatal("401")),
            _ => self.effects.lock().unwrap().entry(trip).or_default().push((action, part)),
        }
        // Sometimes the response comes after the step's timeout.
        sleep(if fate < 38 { 3.secs() } else { 100.millis() }).await;
        Ok(())
    }
}

struct Agency {
    providers: Arc<Providers>,
    rule: Rule,
}

impl Stateful for Agency {
    /// Whether the trip is confirmed.
    type State = bool;
}

impl Service for Agency {
    const NAME: &'static str = "agency";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::requested.cancellable())
    }
}

impl Agency {
    async fn requested(
        &mut self,
        is_confirmed: &mut bool,
        trip: Trip,
        cx: &mut StateCx,
    ) -> Handled {
        for (n_booked, part) in PARTS.into_iter().enumerate() {
            let Err(failure) = self.book(trip.id, part, cx).await else { continue };
            let may_be_booked = failure.step_failed().is_some_and(|it| it.is_outcome_unknown);
            for &part in PARTS[..n_booked + usize::from(may_be_booked)].iter().rev() {
                let release = |_| self.providers.call(trip.id, Action::Release, part);
                cx.step(format!("release {part}"), release).await?;
            }
            return Err(failure);
        }
        *is_confirmed = true;
        Ok(())
    }

    async fn book(&self, trip: u64, part: &'static str, cx: &Cx) -> Handled {
        if self.rule == Rule::UnrecordedErrors && self.providers.draw(100) < 20 {
            return Err(Failure::retryable("503"));
        }
        let step =
            cx.step(part, |_| self.providers.call(trip, Action::Book, part)).timeout(2.secs());
        match trip % 3 {
            0 => step.await,
            1 => step.attempts(2).await,
            _ => step.retry_for(3.secs()).await,
        }
    }
}

/// Runs the trips of one seed, and returns how each ended.
async fn run(seed: u64, rule: Rule) -> Result<Vec<Ending>, String> {
    let rng = Mutex::new(SplitMix::new(seed));
    let providers = Arc::new(Providers { rng, effects: Mutex::default() });
    let for_workers = Arc::clone(&providers);
    let agency = move || Agency { providers: Arc::clone(&for_workers), rule };
    let mut cluster = TestNode::builder().service(agency).start_cluster(3).await;
    let mut n_trips = 0;
    for _ in 0..N_ROUNDS {
        for _ in 0..TRIPS_PER_ROUND {
            cluster.publish(Trip { id: n_trips }).await;
            n_trips += 1;
        }
        sleep(providers.draw(1_500).millis()).await;
        let leader = cluster.node(cluster.leader().await);
        let cancelled = n_trips - 1 - providers.draw(TRIPS_PER_ROUND);
        leader.publisher().cancel_key("agency", cancelled).await.unwrap();
        let node = 1 + providers.draw(3) as u16;
        if providers.draw(2) == 0 {
            cluster.crash(node).await;
        } else {
            cluster.stop(node).await;
        }
        cluster.restart(node).await;
    }

    let paused = wait_until_only_paused(&cluster).await;
    let mut endings = Vec::new();
    for trip in 0..n_trips {
        let is_confirmed = cluster.state::<Agency>(trip).await == Some(true);
        let effects = providers.effects.lock().unwrap().remove(&trip).unwrap_or_default();
        let Some(ending) = ending(&effects, is_confirmed, paused.contains(&trip)) else {
            return Err(format!(
                "seed {seed}: trip {trip} (confirmed: {is_confirmed}) had {effects:?}"
            ));
        };
        endings.push(ending);
    }
    Ok(endings)
}

/// Returns the paused trips once all others are settled.
async fn wait_until_only_paused(cluster: &TestCluster) -> BTreeSet<u64> {
    let service = GroupName::new("agency").unwrap();
    for _ in 0..200 {
        sleep(5.secs()).await;
        let admin = cluster.node(cluster.leader().await).admin();
        let status = admin.health().status().await.unwrap();
        let info = admin.groups().get(&service).await.unwrap();
        if info.lag == info.paused_events {
            let has_problem = status.problems.iter().any(|it| it.kind == ProblemKind::PausedKeys);
            assert_eq!(has_problem, info.lag > 0, "{:?}", status.problems);
            let (waiting, _) = admin.groups().retrying(&service, 1_000).await.unwrap();
            return waiting.iter().map(|it| it.offset).collect();
        }
    }
    panic!("the sagas are still running");
}

/// `None` is a wrong business result.
fn ending(effects: &[(Action, &str)], is_confirmed: bool, is_paused: bool) -> Option<Ending> {
    let mut booked = BTreeSet::new();
    let mut has_released = false;
    for &(action, part) in effects {
        match action {
            Action::Book if has_released => return None,
            Action::Book => booked.insert(part),
            Action::Release => {
                has_released = true;
                booked.remove(part)
            }
        };
    }
    if is_confirmed {
        (booked.len() == PARTS.len()).then_some(Ending::Done)
    } else if is_paused {
        Some(Ending::Paused)
    } else {
        booked.is_empty().then_some(Ending::Compensated)
    }
}

async fn check(seeds: std::ops::Range<u64>) {
    let mut counts = BTreeMap::<Ending, u32>::new();
    for seed in seeds {
        for ending in run(seed, Rule::RecordedOutcomes).await.unwrap() {
            *counts.entry(ending).or_default() += 1;
        }
    }
    assert_eq!(counts.len(), 3, "the seeds must reach every ending: {counts:?}");
}

#[tokio::test(start_paused = true)]
async fn every_saga_is_done_compensated_or_visibly_paused() {
    check(0..2).await;
}

#[tokio::test(start_paused = true)]
async fn unrecorded_errors_break_the_property() {
    for seed in 0..5 {
        if run(seed, Rule::UnrecordedErrors).await.unwrap_err().contains("Release") {
            return;
        }
    }
    panic!("no trip was booked after its compensation");
}

mod slow {
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn the_property_holds_for_many_seeds() {
        super::check(2..60).await;
    }
}
