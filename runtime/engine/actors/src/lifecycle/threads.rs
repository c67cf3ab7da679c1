//! The node's own threads. A handler that blocks one of the user's threads delays no heartbeat.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use crate::shared::pool_sizes::{PoolSizes, n_cores};
use crate::shared::shortages::Shortages;

/// The threads of a node or an instance, which stop when this is dropped. Their tasks are cancelled.
#[derive(Debug)]
pub(crate) struct NodeThreads {
    pubsub: SingleThread,
    /// Encodes, encrypts and sends the messages between nodes. It runs nothing else, so no client can delay a heartbeat.
    links: Option<SingleThread>,
    /// The core runtime. It is taken on drop, because dropping a runtime inside another runtime would block.
    core: Option<Runtime>,
}

/// How long an idle thread of a blocking pool is kept. tokio panics if a blocking pool has no thread and the system
/// refuses a new one. So threads that a pool once has are kept.
const KEEP_ALIVE: Duration = Duration::from_secs(365 * 24 * 3_600);

impl NodeThreads {
    /// Starts the threads of a node. With one core, a thread for the links would only cost wake-ups.
    pub(crate) fn of_node(has_peers: bool) -> io::Result<Self> {
        let needs_thread = has_peers && n_cores() > 1;
        let links = needs_thread.then(|| SingleThread::start("tidings-links")).transpose()?;
        Self::start(PoolSizes::of_node(n_cores()), links)
    }

    /// Starts the threads of an instance. The PubSub actor of an instance has little to do, so its links share its
    /// thread.
    pub(crate) fn of_instance() -> io::Result<Self> {
        Self::start(PoolSizes::of_instance(), None)
    }

    fn start(sizes: PoolSizes, links: Option<SingleThread>) -> io::Result<Self> {
        let core = Builder::new_multi_thread()
            .worker_threads(sizes.n_core_threads)
            .max_blocking_threads(sizes.blocking_threads_max + sizes.turns_max)
            .thread_keep_alive(KEEP_ALIVE)
            .thread_name("tidings-core")
            .enable_all()
            .build()?;
        let pubsub = SingleThread::start("tidings-pubsub")?;
        Ok(Self { pubsub, links, core: Some(core) })
    }

    /// Looks for shortages until the threads stop. The caller's runtime is the runtime of the
    /// services.
    pub(crate) fn monitor(&self, shortages: Arc<Shortages>) {
        let runtimes = [self.core().clone(), self.links().clone(), Handle::current()];
        self.core().spawn(shortages.monitor(runtimes));
    }

    /// The runtime for the PubSub actor.
    pub(crate) const fn pubsub(&self) -> &Handle {
        &self.pubsub.runtime
    }

    /// The runtime for the links to nodes.
    pub(crate) fn links(&self) -> &Handle {
        &self.links.as_ref().unwrap_or(&self.pubsub).runtime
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

/// A runtime with one thread, which stops when this is dropped.
#[derive(Debug)]
struct SingleThread {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl SingleThread {
    fn start(name: &str) -> io::Result<Self> {
        let runtime =
            Builder::new_current_thread().thread_keep_alive(KEEP_ALIVE).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            // Ends when the sender is dropped.
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Self { runtime: handle, _stop: stop })
    }
}
