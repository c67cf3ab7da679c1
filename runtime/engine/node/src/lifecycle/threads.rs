//! The node's own threads. A handler that blocks one of the user's threads delays no heartbeat.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use crate::shared::shortages::Shortages;
use crate::shared::turns::TURNS_MAX;

/// The threads stop when this is dropped. Their tasks are cancelled.
#[derive(Debug)]
pub(crate) struct NodeThreads {
    /// The runtime for the PubSub actor and the links. They share one thread, because two threads
    /// would wake each other for every message: this costs latency, and CPU time on an idle node.
    pub(crate) pubsub: Handle,
    _stop_pubsub: oneshot::Sender<()>,
    /// Taken on drop, because dropping a runtime inside another runtime would block.
    core: Option<Runtime>,
}

const CORE_THREADS: usize = 2;
/// The threads for reads of old events and for checkpoints.
const BLOCKING_THREADS_MAX: usize = 16;
/// tokio panics if a blocking pool has no thread and the system refuses a new one. So threads that a
/// pool once has are kept.
const KEEP_ALIVE: Duration = Duration::from_secs(365 * 24 * 3_600);

impl NodeThreads {
    pub(crate) fn start() -> io::Result<Self> {
        let core = Builder::new_multi_thread()
            .worker_threads(CORE_THREADS)
            .max_blocking_threads(BLOCKING_THREADS_MAX + TURNS_MAX)
            .thread_keep_alive(KEEP_ALIVE)
            .thread_name("tidings-core")
            .enable_all()
            .build()?;
        let runtime =
            Builder::new_current_thread().thread_keep_alive(KEEP_ALIVE).enable_all().build()?;
        let pubsub = runtime.handle().clone();
        let (stop_pubsub, stopped) = oneshot::channel();
        let run = move || {
            // Ends when the sender is dropped.
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        };
        thread::Builder::new().name("tidings-pubsub".to_owned()).spawn(run)?;
        Ok(Self { pubsub, _stop_pubsub: stop_pubsub, core: Some(core) })
    }

    /// Looks for shortages until the threads stop. The caller's runtime is the runtime of the
    /// services.
    pub(crate) fn monitor(&self, shortages: Arc<Shortages>) {
        let runtimes = [self.core().clone(), self.pubsub.clone(), Handle::current()];
        self.core().spawn(shortages.monitor(runtimes));
    }

    /// The runtime for HTTP, reads and everything else.
    pub(crate) fn core(&self) -> &Handle {
        self.core.as_ref().expect("taken only when dropped").handle()
    }
}

impl Drop for NodeThreads {
    fn drop(&mut self) {
        if let Some(core) = self.core.take() {
            core.shutdown_background();
        }
    }
}
