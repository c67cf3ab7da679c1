//! All cells and the broker of a run, and the handle by which its tasks share them.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{AbortHandle, abortable};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::coop::unconstrained;
use tokio::time::sleep;

use crate::cells::channels::Channels;
use crate::cells::cluster::Cluster;
use crate::cells::env::Env;
use crate::cells::ledger::Ledger;
use crate::cells::tasks::Tasks;
use crate::failure::RunFailure;

pub(super) struct World {
    pub(super) env: Env,
    pub(super) ledger: Ledger,
    pub(super) channels: Channels,
    pub(super) clusters: Vec<Cluster>,
    /// The owners that each partition has had, the last one at the end.
    owners: Vec<Vec<u16>>,
}

/// One cell, with all that it needs to apply an entry.
pub(super) struct CellParts<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) env: &'a mut Env,
    pub(super) ledger: &'a mut Ledger,
}

/// The lock is never contended. It is there because the traits of the link demand `Send`.
#[derive(Clone)]
pub(super) struct Sim {
    world: Arc<Mutex<World>>,
    tasks: Arc<Tasks>,
}

impl World {
    pub(super) fn cell(&mut self, number: u16) -> CellParts<'_> {
        let cluster =
            self.clusters.get_mut(usize::from(number) - 1).expect("the plan has the cell");
        CellParts { cluster, env: &mut self.env, ledger: &mut self.ledger }
    }

    /// The number of a random cell among those that are chosen.
    pub(super) fn pick(&mut self, is_chosen: impl Fn(&Cluster) -> bool) -> Option<u16> {
        let chosen = self.clusters.iter().filter(|it| is_chosen(it));
        self.env.rng.pick(&chosen.map(|it| it.number).collect::<Vec<_>>())
    }

    /// Checks that no partition has two owners, and counts the moves.
    pub(super) fn check_owners(&mut self) {
        for (partition, earlier) in (0..).zip(&mut self.owners) {
            let mut owners =
                self.clusters.iter().filter(|it| it.owns(partition)).map(|it| it.number);
            let Some(owner) = owners.next() else { continue };
            if let Some(other) = owners.next() {
                let witness =
                    format!("the cells {owner} and {other} both own partition {partition}");
                return self.env.violate("I56", witness);
            }
            if earlier.last() != Some(&owner) {
                self.env.note(|| format!("partition {partition} belongs to cell {owner}"));
                self.env.stats.moved_partitions += u64::from(!earlier.is_empty());
                self.env.stats.returned_partitions += u64::from(earlier.contains(&owner));
                earlier.push(owner);
            }
        }
    }
}

impl Sim {
    pub(super) fn new(env: Env) -> Self {
        let clusters = (1..=env.plan.n_cells).map(Cluster::new).collect();
        let owners = vec![Vec::new(); env.plan.n_partitions.into()];
        let world = World {
            env,
            ledger: Ledger::default(),
            channels: Channels::default(),
            clusters,
            owners,
        };
        Self { world: Arc::new(Mutex::new(world)), tasks: Arc::default() }
    }

    /// A panic ends the run, so nobody relies on the world after it.
    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    pub(super) fn with<T>(&self, act: impl FnOnce(&mut World) -> T) -> T {
        act(&mut self.world())
    }

    pub(super) fn with_cell<T>(&self, number: u16, act: impl FnOnce(CellParts<'_>) -> T) -> T {
        act(self.world().cell(number))
    }

    /// Waits for a random time within these bounds.
    pub(super) async fn pause(&self, low_ms: u64, high_ms: u64) {
        let time = self.world().env.time(low_ms, high_ms);
        if !time.is_zero() {
            sleep(time).await;
        }
    }

    /// Starts a task whose panic is a violation.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let sim = self.clone();
        let guarded = async move {
            if AssertUnwindSafe(task).catch_unwind().await.is_err() {
                sim.world().env.fail(RunFailure::of_last_panic());
            }
        };
        let (guarded, handle) = abortable(guarded);
        self.tasks.start(Box::pin(guarded.map(drop)));
        handle
    }

    pub(super) async fn run_until_violation(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let end = Arc::clone(&self.world().env.end);
        self.spawn(task.map({
            let end = Arc::clone(&end);
            move |()| end.notify_one()
        }));
        let mut ended = pin!(end.notified());
        let run = poll_fn(|context| {
            self.tasks.poll(context.waker());
            ended.as_mut().poll(context)
        });
        unconstrained(run).await;
        self.tasks.clear();
        let env = &mut self.world().env;
        env.stats.simulated_s = env.now_ms() / 1_000;
    }

    /// Ends a run whose tasks are dropped.
    pub(super) fn into_env(self) -> Env {
        // The links have handles too.
        self.world().clusters.clear();
        let world = Arc::into_inner(self.world).expect("no task is left").into_inner();
        world.env
    }
}
