//! Which resources this process is short of: file descriptors, connections, threads or memory.
//!
//! A monitor tries once a second to get each resource that services can use up, so a shortage is
//! reported even while the node needs nothing. The rest is counted where it happens.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tidings_actors::time::beat;
use tidings_actors::time::clock::SystemClock;
use tidings_node_core::NodeInput;
use tidings_resources::descriptors;
use tidings_resources::shortage::Resource;
use tidings_types::seam::Clock;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::machine::memory::{MemoryBudget, resident_bytes};
use crate::replica::ReplicaClient;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of checks without a sign of a shortage after which it has ended.
const QUIET_CHECKS: u32 = 3;
/// The number of checks for which an empty task must have waited before its blocking pool counts as exhausted.
const WAITING_CHECKS: u32 = 3;

/// The shortages that the monitor has seen lately.
#[derive(Debug, Default)]
pub(crate) struct Shortages {
    /// For each resource, the number of checks that remain until its shortage has ended.
    n_checks_left: Mutex<BTreeMap<Resource, u32>>,
}

impl Shortages {
    pub(crate) fn current(&self) -> Vec<Resource> {
        self.n_checks_left.lock().keys().copied().collect()
    }

    /// Checks until the task is cancelled. The blocking pools of `runtimes` are watched.
    pub(crate) async fn monitor(self: Arc<Self>, runtimes: [Handle; 3], memory: MemoryWatch) {
        let mut was_low_on_memory = false;
        let mut pools = runtimes.map(|runtime| BlockingPool { runtime, waiting: None });
        let mut counts = Resource::ALL.map(|resource| (resource, resource.n_shortages()));
        loop {
            descriptors::fill_reserves();
            pools.iter_mut().for_each(BlockingPool::check);
            drop(Handle::current().spawn_blocking(check_threads));
            memory.check();
            self.update(&mut counts);
            let is_low_on_memory = self.n_checks_left.lock().contains_key(&Resource::Memory);
            if is_low_on_memory != was_low_on_memory {
                was_low_on_memory = is_low_on_memory;
                memory.replica.tell(NodeInput::LowOnMemory(is_low_on_memory));
            }
            beat::wait(SystemClock.now(), CHECK_INTERVAL).await;
        }
    }

    fn update(&self, counts: &mut [(Resource, u64)]) {
        let mut n_checks_left = self.n_checks_left.lock();
        n_checks_left.retain(|_, n_left| {
            *n_left -= 1;
            *n_left > 0
        });
        for (resource, count) in counts {
            let before = std::mem::replace(count, resource.n_shortages());
            if *count > before {
                n_checks_left.insert(*resource, QUIET_CHECKS);
            }
        }
    }
}

/// Compares the process with the memory budget of its node.
pub(crate) struct MemoryWatch {
    pub(crate) budget: MemoryBudget,
    pub(crate) resident_bytes: Gauge,
    pub(crate) replica: Arc<ReplicaClient>,
}

impl MemoryWatch {
    fn check(&self) {
        let Some(n_bytes) = resident_bytes() else { return };
        self.resident_bytes.set(i64::try_from(n_bytes).unwrap_or(i64::MAX));
        if self.budget.is_low(n_bytes) {
            Resource::Memory.note_shortage();
        }
    }
}

fn check_threads() {
    match thread::Builder::new().name("tidings-check".to_owned()).spawn(|| ()) {
        Ok(thread) => thread.join().expect("an empty thread does not panic"),
        Err(_) => Resource::Threads.note_shortage(),
    }
}

/// Sends empty tasks to the blocking pool of a runtime.
///
/// The tasks also keep one of its threads alive. Without a thread, `spawn_blocking` would panic
/// while the system refuses new threads: in a handler, in a projection, or in `tokio::fs`.
struct BlockingPool {
    runtime: Handle,
    /// The last task, and the number of checks at which it had not run yet.
    waiting: Option<(JoinHandle<()>, u32)>,
}

impl BlockingPool {
    fn check(&mut self) {
        if let Some((_, n_checks)) = self.waiting.as_mut().filter(|(task, _)| !task.is_finished()) {
            *n_checks += 1;
            if *n_checks >= WAITING_CHECKS {
                Resource::BlockingThreads.note_shortage();
            }
            return;
        }
        match catch_unwind(AssertUnwindSafe(|| self.runtime.spawn_blocking(|| ()))) {
            Ok(task) => self.waiting = Some((task, 0)),
            Err(_) => Resource::Threads.note_shortage(),
        }
    }
}
