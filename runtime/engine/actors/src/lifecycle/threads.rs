//! A process's own threads. A handler that blocks one of the user's threads delays no heartbeat.

use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use crate::process::Runtimes;

/// The threads of a node or an instance, which stop when this is dropped. Their tasks are cancelled.
#[derive(Debug)]
pub struct Threads {
    pubsub: SingleThread,

    /// The core runtime. It is taken on drop, because dropping a runtime inside another runtime would block.
    core: Option<Runtime>,
}

/// How long an idle thread of a blocking pool is kept. tokio panics if a blocking pool has no thread and the system
/// refuses a new one. So threads that a pool once has are kept.
const KEEP_ALIVE: Duration = Duration::from_secs(365 * 24 * 3_600);

impl Threads {
    /// Starts the thread of the PubSub actor, and a core runtime with these numbers of threads.
    ///
    /// # Errors
    /// If the system refuses a thread.
    pub fn start(n_core_threads: usize, blocking_threads_max: usize) -> io::Result<Self> {
        let core = Builder::new_multi_thread()
            .worker_threads(n_core_threads)
            .max_blocking_threads(blocking_threads_max)
            .thread_keep_alive(KEEP_ALIVE)
            .thread_name("tidings-core")
            .enable_all()
            .build()?;
        let pubsub = SingleThread::start("tidings-pubsub")?;
        Ok(Self { pubsub, core: Some(core) })
    }

    /// These threads, with the caller's runtime for the services.
    pub fn runtimes(&self) -> Runtimes {
        Runtimes {
            pubsub: self.pubsub().clone(),
            core: self.core().clone(),
            services: Handle::current(),
        }
    }

    /// The runtime for the PubSub actor.
    pub const fn pubsub(&self) -> &Handle {
        self.pubsub.runtime()
    }

    /// The runtime for HTTP, reads and everything else.
    pub fn core(&self) -> &Handle {
        self.core.as_ref().expect("taken only when dropped").handle()
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(core) = self.core.take() {
            core.shutdown_background();
        }
    }
}

/// A runtime with one thread, which stops when this is dropped.
#[derive(Debug)]
pub struct SingleThread {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl SingleThread {
    pub const fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Starts a thread with this name.
    ///
    /// # Errors
    /// If the system refuses it.
    pub fn start(name: &str) -> io::Result<Self> {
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
