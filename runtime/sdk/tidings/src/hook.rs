//! The arguments of the hook that runs around every handler of a service.

use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;

use tidings_actors::cluster::BoxFuture;

use crate::context::ServiceContext;
use crate::failure::Handled;
use crate::metadata::Metadata;

/// A [`Hook`](crate::handler::Hook) whose type is erased.
pub(crate) type HookFn =
    Arc<dyn for<'a> Fn(Call, Next<'a>) -> BoxFuture<'a, Handled> + Send + Sync>;

/// One handler call, as seen by a [`Plan::around`](crate::plan::Plan::around) hook.
///
/// For a batch, the [`Metadata`] belongs to its first event.
#[derive(Debug)]
pub struct Call {
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) first: Metadata,
    pub(crate) n_events: usize,
}

impl Deref for Call {
    type Target = Metadata;

    fn deref(&self) -> &Metadata {
        &self.first
    }
}

impl Call {
    /// The service's name. For a broadcast service, it ends in the node's name.
    pub fn service(&self) -> &str {
        self.context.service()
    }

    /// Number of events in the call: 1, unless the handler takes batches.
    pub const fn n_events(&self) -> usize {
        self.n_events
    }
}

/// The handler, which has not started yet.
#[must_use = "the handler runs only with `next.run().await`"]
pub struct Next<'a>(pub(crate) Pin<&'a mut (dyn Future<Output = Handled> + Send + 'a)>);

impl Next<'_> {
    /// Runs the handler. Its reply counts if the hook succeeds too.
    ///
    /// # Errors
    /// The handler's failure. Per-event failures, which a batch handler reports with
    /// [`BatchCx::fail`](crate::batch::BatchCx::fail), are not included.
    pub async fn run(self) -> Handled {
        self.0.await
    }
}

impl fmt::Debug for Next<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").finish_non_exhaustive()
    }
}
