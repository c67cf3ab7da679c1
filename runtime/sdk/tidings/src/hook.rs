//! The arguments of the hook that runs around every handler of a service.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use tidings_core::worker_batches::Delivery;
use tidings_node::service::BoxFuture;

use crate::context::ServiceContext;
use crate::failure::Handled;
use tidings_node::service::headers;

/// A [`Hook`](crate::handler::Hook) whose type is erased.
pub(crate) type HookFn =
    Arc<dyn for<'a> Fn(Call, Next<'a>) -> BoxFuture<'a, Handled> + Send + Sync>;

/// One call of a handler, as the hook of [`Plan::around`](crate::plan::Plan::around) sees it.
///
/// For a batch, the id, key, attempt and headers belong to its first event.
#[derive(Debug)]
pub struct Call {
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) first: Delivery,
    pub(crate) n_events: usize,
}

impl Call {
    /// Group of the service. For a broadcast service, it ends in the node's name.
    pub fn group(&self) -> &str {
        self.context.group()
    }

    /// Type of the events, such as `user.signed_up.v1`.
    pub fn event_type(&self) -> &str {
        self.first.event.kind()
    }

    /// Id of the event.
    pub fn event_id(&self) -> &str {
        self.first.event.id()
    }

    /// Key of the event; empty if it is unordered.
    pub fn key(&self) -> &[u8] {
        self.first.event.key()
    }

    /// Number of this call for the event, as [`Cx::attempt`](crate::cx::Cx::attempt).
    pub const fn attempt(&self) -> u32 {
        self.first.attempt
    }

    /// The first value of a header, as [`Cx::header`](crate::cx::Cx::header).
    pub fn header(&self, name: &str) -> Option<&str> {
        headers::find(&self.first, name)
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
    /// Runs the handler.
    ///
    /// # Errors
    /// The failure of the handler. Failures of single events, which a handler of batches reports with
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
