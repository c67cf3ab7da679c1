//! Aborts the process when an actor of tidings itself panics.
//!
//! A panic can leave an actor's state half-changed, so the state is recovered from disk at the next
//! start. The workers and tasks of a service are different: its supervisor restarts them.

use std::thread;

use tracing::error;

/// A guard that aborts the process after a panic. It is held while such an actor handles a message.
pub struct AbortOnPanic {
    pub actor: &'static str,
}

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            error!(
                actor = self.actor,
                "actor of the node panicked; aborting; the next start recovers the state from disk"
            );
            std::process::abort();
        }
    }
}
