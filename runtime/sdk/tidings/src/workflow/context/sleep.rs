//! Durable sleeps.

use std::fmt;
use std::time::{Duration, SystemTime};

use tidings_actors::cluster::BoxFuture;
use tidings_types::seam::millis;
use tidings_workflow::WaitEnd;

use super::Workflow;
use super::branches::{Branch, Erased, TypedWait, branch};
use crate::failure::Handled;
use crate::publish::wall_ms;
use crate::workflow::waits::{Handle, Wait, WaitKind};

/// A wait for a time, from [`Workflow::sleep`]. It begins when it is first awaited, alone or as a [branch](Branch).
#[must_use = "a workflow only sleeps if this is awaited"]
pub struct Sleep {
    handle: Handle,
    end: WaitEnd,
}

impl Workflow {
    /// Suspends the run for `duration`, without holding a worker. A deploy does not change an open sleep's deadline.
    ///
    /// # Errors
    /// Only if the run is [cancelled](crate::workflow#cancellation).
    pub fn sleep(&self, name: impl Into<String>, duration: Duration) -> Sleep {
        Sleep {
            handle: self.handle(name.into()),
            end: WaitEnd::After { delay_ms: millis(duration) },
        }
    }

    /// Suspends the run until `time`, by the cluster's clock. If that has passed, the run commits and continues.
    ///
    /// # Errors
    /// Only if the run is [cancelled](crate::workflow#cancellation).
    pub fn sleep_until(&self, name: impl Into<String>, time: SystemTime) -> Sleep {
        Sleep { handle: self.handle(name.into()), end: WaitEnd::At { time_ms: wall_ms(time) } }
    }
}

impl TypedWait for Sleep {
    type Value = ();

    fn wait(&self) -> Wait<'_> {
        Wait { handle: &self.handle, kind: WaitKind::Sleep(self.end) }
    }

    async fn decode(&self) -> Handled {
        self.handle.waits.raise_if_cancelled(&self.handle.record().await)
    }
}

branch!(impl[] Sleep => (), 'static);

impl fmt::Debug for Sleep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sleep").field("name", &self.handle.name).finish_non_exhaustive()
    }
}
