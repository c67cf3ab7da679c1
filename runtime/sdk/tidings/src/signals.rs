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
#[derive(Clone, Debug)]
pub struct ShutdownSignal {
    is_received: watch::Receiver<bool>,
}

impl ShutdownSignal {
    /// Listens for signals.
    ///
    /// The process ends 1.5 s after `drain_timeout` has passed since the signal, whatever its threads
    /// do. A second signal ends it at once, with the exit code that a shell reports for that signal.
    ///
    /// # Errors
    /// If the system provides no thread or refuses to report signals.
    pub fn listen(drain_timeout: Duration) -> io::Result<Self> {
        Self::listen_with(drain_timeout, |second_signal| match second_signal {
            Some(signal) => {
                tracing::warn!("second signal; unfinished events will be redelivered");
                128 + signal.as_raw_value()
            }
            None => {
                tracing::warn!("shutdown timed out; unfinished events will be redelivered");
                0
            }
        })
    }

    /// As [`listen`](Self::listen), but calls `before_exit` if it has to end the process. That function gets the
    /// second signal, or `None` after the timeout, and returns the exit code.
    ///
    /// # Errors
    /// If the system provides no thread or refuses to report signals.
    pub fn listen_with(
        drain_timeout: Duration,
        before_exit: impl FnOnce(Option<SignalKind>) -> i32 + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let (terminate, interrupt) = {
            let _entered = runtime.enter();
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?)
        };
        let (report, is_received) = watch::channel(false);
        let work = move || {
            let end = wait_for_forced_end(terminate, interrupt, report, drain_timeout);
            std::process::exit(before_exit(runtime.block_on(end)))
        };
        thread::Builder::new().name("tidings-signals".to_owned()).spawn(work)?;
        Ok(Self { is_received })
    }

    /// Whether a signal has arrived.
    pub fn is_received(&self) -> bool {
        *self.is_received.borrow()
    }

    /// Waits for the first signal.
    pub async fn wait(&mut self) {
        // This fails only if the thread has ended, and then the process ends, too.
        let _ = self.is_received.wait_for(|is_received| *is_received).await;
    }
}

/// Reports the first signal. Returns the second one, or `None` if the shutdown takes too long.
async fn wait_for_forced_end(
    mut terminate: Signal,
    mut interrupt: Signal,
    report: watch::Sender<bool>,
    drain_timeout: Duration,
) -> Option<SignalKind> {
    let mut next = async || {
        tokio::select! {
            _ = terminate.recv() => SignalKind::terminate(),
            _ = interrupt.recv() => SignalKind::interrupt(),
        }
    };
    next().await;
    report.send_replace(true);
    tokio::select! {
        () = sleep(drain_timeout.saturating_add(MARGIN)) => None,
        signal = next() => Some(signal),
    }
}
