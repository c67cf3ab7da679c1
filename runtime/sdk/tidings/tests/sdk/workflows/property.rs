//! Generated workflows take one path, whatever crashes them and whichever of two versions replays them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use futures_util::StreamExt;
use futures_util::future::{select_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_types::seam::{Rng, SplitMix};
use tokio::time::{sleep, timeout};

use super::{FLOWS, Start, outcome, start};

const N_OPERATIONS: u64 = 10;

/// What the second version changes about the effect with one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Nothing,
    Renames,
    Patches,
    Removes,
    Adds,
}

/// The outside world of one run.
struct Case {
    seed: u64,
    change: Change,
    /// Decides durations, crashes and versions, which differ between attempts.
    chance: Mutex<SplitMix>,
    /// What each attempt has seen of its steps and waits, in order.
    traces: Mutex<Vec<Vec<String>>>,
    /// The idempotency keys with which each effect was requested.
    effects: Mutex<BTreeMap<String, BTreeSet<String>>>,
}

/// One call of the function.
struct Attempt<'a> {
    case: &'a Case,
    wf: &'a Workflow,
    is_new_version: bool,
}

struct Generated(Arc<BTreeMap<String, Case>>);

impl Service for Generated {
    const NAME: &'static str = FLOWS;

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workflow(Self::run)
    }
}

impl Generated {
    async fn run(&mut self, start: Start, wf: &mut Workflow) -> Handled<String> {
        let case = self.0.get(&start.key).unwrap();
        case.traces.lock().unwrap().push(Vec::new());
        let is_new_version = case.draw(2) == 0;
        let mut program = SplitMix::new(case.seed);
        for n in 0..N_OPERATIONS {
            let attempt = Attempt { case, wf, is_new_version };
            match program.next_u64() % 7 {
                0 => attempt.gather(n).await?,
                1 => attempt.race(n).await?,
                2 => attempt.pool(n).await?,
                3 => attempt.race_timer(n).await?,
                4 => attempt.select(n).await?,
                _ => wf.sleep(format!("sleep {n}"), 1.millis()).await?,
            }
            case.maybe_crash();
            Attempt { case, wf, is_new_version }.act(n).await?;
            if case.draw(10) == 0 {
                return Err(Failure::retryable_in(1.millis(), "down"));
            }
        }
        Ok(String::new())
    }
}

impl Case {
    fn draw(&self, n_values: u64) -> u64 {
        self.chance.lock().unwrap().next_u64() % n_values
    }

    fn maybe_crash(&self) {
        if self.draw(40) == 0 {
            std::panic::resume_unwind(Box::new("a crash"));
        }
    }

    fn see(&self, what: String) {
        self.traces.lock().unwrap().last_mut().unwrap().push(what);
    }

    fn check(&self) {
        let Self { seed, change, .. } = self;
        let traces = self.traces.lock().unwrap();
        let path = traces.last().unwrap();
        for trace in traces.iter() {
            assert!(path.starts_with(trace), "seed {seed}, {change:?}: {trace:?} leaves {path:?}");
        }
        let effects = self.effects.lock().unwrap();
        for (effect, keys) in effects.iter() {
            assert_eq!(keys.len(), 1, "seed {seed}, {change:?}: {effect} was repeated");
        }
        let n_expected = path.iter().filter(|seen| seen.starts_with("act")).count();
        let n_effects = effects.keys().filter(|effect| effect.starts_with("act")).count();
        assert_eq!(n_effects, n_expected, "seed {seed}, {change:?}: {effects:?} after {path:?}");
    }
}

impl Attempt<'_> {
    /// A step that takes another time at each call.
    async fn quote(&self, name: String) -> Handled<String> {
        let call = |_| async {
            sleep(self.case.draw(300).millis()).await;
            self.case.maybe_crash();
            Handled::Ok(())
        };
        self.wf.step(&name, call).await?;
        self.case.see(name.clone());
        Ok(name)
    }

    async fn gather(&self, n: u64) -> Handled {
        let branch = async |name: &'static str| {
            self.quote(format!("{name} {n}")).await?;
            self.quote(format!("after {name} {n}")).await
        };
        try_join_all(["a", "b", "c"].map(branch)).await.map(drop)
    }

    async fn race(&self, n: u64) -> Handled {
        select_all(["a", "b", "c"].map(|name| Box::pin(self.quote(format!("{name} {n}")))))
            .await
            .0
            .map(drop)
    }

    /// Keeps two steps running, and names each after the one that made way for it.
    async fn pool(&self, n: u64) -> Handled {
        let mut pool: FuturesUnordered<_> =
            ["a", "b"].map(|name| self.quote(format!("{name} {n}"))).into_iter().collect();
        for _ in 0..3 {
            let name = pool.next().await.unwrap()?;
            pool.push(self.quote(format!("after {name}")));
        }
        while pool.next().await.transpose()?.is_some() {}
        Ok(())
    }

    /// Until the next step begins, a retry may still call the dropped one, so only that step shows the timer's win.
    async fn race_timer(&self, n: u64) -> Handled {
        match timeout(150.millis(), self.quote(format!("a {n}"))).await {
            Ok(quoted) => quoted.map(drop),
            Err(_) => self.quote(format!("instead of a {n}")).await.map(drop),
        }
    }

    /// A sleep keeps its first deadline, so the later draws change nothing. The next step shows the winner.
    async fn select(&self, n: u64) -> Handled {
        let sleeps = ["a", "b"]
            .map(|name| self.wf.sleep(format!("{name} {n}"), self.case.draw(300).millis()));
        let (winner, ()) = self.wf.select(format!("select {n}"), Vec::from(sleeps)).await?;
        self.case.see(format!("winner {winner}"));
        Ok(())
    }

    /// An effect that depends on all that the function has seen.
    async fn act(&self, n: u64) -> Handled {
        let Self { case, wf, is_new_version } = *self;
        let change = if n == case.seed % N_OPERATIONS { case.change } else { Change::Nothing };
        let seen = case.traces.lock().unwrap().last().unwrap().join(", ");
        let perform = |effect: String| {
            move |key| {
                case.effects.lock().unwrap().entry(effect.clone()).or_default().insert(key);
                async move {
                    // A renamed step cannot be told from a new one if its only call has left no record.
                    if change != Change::Renames {
                        case.maybe_crash();
                    }
                    Handled::Ok(())
                }
            }
        };
        match change {
            Change::Removes if !is_new_version => wf.step("extra", perform("extra".into())).await?,
            Change::Adds if is_new_version => {
                wf.step("extra", perform("extra".into())).added().await?
            }
            _ => {}
        }
        let is_renamed = is_new_version
            && (change == Change::Renames
                || (change == Change::Patches && wf.patched("patch").await?));
        wf.step(
            format!("{} {n}", if is_renamed { "new act" } else { "act" }),
            perform(format!("act {n} after {seen}")),
        )
        .await?;
        case.see(format!("act {n}"));
        Ok(())
    }
}

async fn check(seeds: std::ops::Range<u64>) {
    let changes =
        [Change::Nothing, Change::Renames, Change::Patches, Change::Removes, Change::Adds];
    let new_case = |seed: u64| Case {
        seed,
        change: *changes.get((seed / 2 % 5) as usize).unwrap(),
        chance: Mutex::new(SplitMix::new(!seed)),
        traces: Mutex::default(),
        effects: Mutex::default(),
    };
    let cases: Arc<BTreeMap<_, _>> =
        Arc::new(seeds.map(|seed| (seed.to_string(), new_case(seed))).collect());
    let shared = Arc::clone(&cases);
    let node = TestNode::start(move || Generated(Arc::clone(&shared))).await;
    for (key, case) in cases.iter() {
        let run = node.start_workflow(FLOWS, start(key, "")).await;
        _ = run.result(1.hours()).await;
        assert_eq!(outcome(&run).await, "");
        case.check();
    }
}

#[tokio::test(start_paused = true)]
async fn every_attempt_takes_the_same_path() {
    check(0..30).await;
}

mod slow {
    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn the_property_holds_for_many_seeds() {
        super::check(30..1_000).await;
    }
}
