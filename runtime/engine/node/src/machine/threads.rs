//! The threads of a node: those of every process, and one for its links.

use std::io;
use std::sync::Arc;

use tidings_actors::lifecycle::threads::{SingleThread, Threads};
use tidings_actors::process::Runtimes;
use tokio::runtime::Handle;

use crate::machine::pool_sizes::{PoolSizes, n_cores};
use crate::machine::shortages::{MemoryWatch, Shortages};

/// The threads of a node, which stop when this is dropped. Their tasks are cancelled.
#[derive(Debug)]
pub(crate) struct NodeThreads {
    own: Threads,
    /// Encodes, encrypts and sends the messages between nodes. It runs nothing else, so no client can delay a heartbeat.
    links: Option<SingleThread>,
}

impl NodeThreads {
    /// Starts the threads.
    pub(crate) fn start(has_peers: bool) -> io::Result<Self> {
        let sizes = PoolSizes::of_node(n_cores());
        let needs_thread = has_peers && sizes.has_links_thread;
        let links = needs_thread.then(|| SingleThread::start("tidings-links")).transpose()?;
        let own =
            Threads::start(sizes.n_core_threads, sizes.blocking_threads_max + sizes.turns_max)?;
        Ok(Self { own, links })
    }

    /// Looks for shortages until the threads stop. The caller's runtime is the runtime of the
    /// services.
    pub(crate) fn monitor(&self, shortages: Arc<Shortages>, memory: MemoryWatch) {
        let runtimes = [self.core().clone(), self.links().clone(), Handle::current()];
        self.core().spawn(shortages.monitor(runtimes, memory));
    }

    /// These threads, with the caller's runtime for the services.
    pub(crate) fn runtimes(&self) -> Runtimes {
        self.own.runtimes()
    }

    /// The runtime for the PubSub actor.
    pub(crate) const fn pubsub(&self) -> &Handle {
        self.own.pubsub()
    }

    /// The runtime for the links to nodes.
    pub(crate) fn links(&self) -> &Handle {
        self.links.as_ref().map_or(self.pubsub(), SingleThread::runtime)
    }

    /// The runtime for HTTP, reads and everything else.
    pub(crate) fn core(&self) -> &Handle {
        self.own.core()
    }
}
