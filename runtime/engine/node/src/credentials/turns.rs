//! Runs the work whose cost a caller controls: parsing large bodies, compiling schemas and checking events.
//!
//! A thread passes all its other tasks to another thread before it does such work, so no link and no probe waits
//! for it. A credential has one turn at a time, and then queues behind the other credentials.

use tidings_types::name::CredentialName;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::{block_in_place, yield_now};

use crate::credentials::keyed_semaphore::KeyedSemaphore;
use crate::machine::pool_sizes::{PoolSizes, n_cores};

/// The queue of one node for costly work.
#[derive(Debug)]
pub struct Turns {
    of_callers: KeyedSemaphore<Option<CredentialName>>,
    of_all: Semaphore,
    /// The turns of operators and bridges together.
    operator_turns_max: usize,
}

impl Turns {
    pub(crate) fn new() -> Self {
        let turns_max = PoolSizes::of_node(n_cores()).turns_max;
        Self {
            of_callers: KeyedSemaphore::new(),
            of_all: Semaphore::new(turns_max),
            operator_turns_max: turns_max / 2,
        }
    }

    /// Runs `work` in a turn of this credential; `None` is an operator or a bridge. The work must be short, because
    /// only the wait for it can be cancelled.
    pub async fn run<T>(&self, credential: Option<&CredentialName>, work: impl FnOnce() -> T) -> T {
        // Otherwise a task that takes turn after turn would never see its deadline.
        yield_now().await;
        let n_turns = if credential.is_some() { 1 } else { self.operator_turns_max };
        let of_caller = self.of_callers.of(credential.cloned(), n_turns);
        // The semaphores are never closed.
        let _permits = (of_caller.acquire().await, self.of_all.acquire().await);
        match Handle::current().runtime_flavor() {
            RuntimeFlavor::MultiThread => block_in_place(work),
            _ => work(),
        }
    }
}
