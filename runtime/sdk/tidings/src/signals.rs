//! Signals that shut the process down: gracefully, or by force after a deadline.
//!
//! A handler that never yields can block every thread of its runtime. Then nothing on that runtime
//! sees a signal, and the runtime cannot be dropped. Therefore a thread of its own waits for signals.

use std::io;
use std::thread;
use std::time::Duration;

use tokio::runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

/// How long a shutdown may take beyond the timeout of its handlers.
const MARGIN: Duration = Duration::from_millis(1_500);

/// Receives SIGTERM and Ctrl-C from its creation on, so that none is lost before
/// [`ShutdownSignal::wait`].
#[derive(Debug)]
pub struct ShutdownSignal {
    is_received: watch::Receiver<bool>,
}

impl ShutdownSignal {
    /// Listens for signals.
    ///
    /// The process ends 1.5 s after `drain_timeout` has passed since the signal, whatever its threads
    /// do. A second signal ends it at once.
    ///
    /// # Errors
    /// If the system provides no thread or refuses to report signals.
    pub fn listen(drain_timeout: Duration) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let (terminate, interrupt) = {
            let _entered = runtime.enter();
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
        };
        let (report, is_received) = watch::channel(false);
        let work =
            move || runtime.block_on(end_process(terminate, interrupt, report, drain_timeout));
        thread::Builder::new().name("tidings-signals".to_owned()).spawn(work)?;
        Ok(Self { is_received })
    }

    /// Waits for the first signal.
    pub async fn wait(&mut self) {
        // This fails only if the thread has ended, and then the process ends, too.
        let _ = self.is_received.wait_for(|is_received| *is_received).await;
    }
}

async fn end_process(
    mut terminate: Signal,
    mut interrupt: Signal,
    report: watch::Sender<bool>,
    drain_timeout: Duration,
) {
    let mut next = async || {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    next().await;
    report.send_replace(true);
    tokio::select! {
        () = sleep(drain_timeout.saturating_add(MARGIN)) => {
            tracing::warn!(?drain_timeout, "shutdown timed out; unfinished events will be redelivered");
        }
        () = next() => tracing::warn!("second signal; unfinished events will be redelivered"),
    }
    std::process::exit(0);
}
