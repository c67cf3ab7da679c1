//! Cancellations of events, for the publishers, the handlers and the routes of a process.

use std::sync::Arc;

use crate::cluster::{CancelError, CancelRequest, Cancelled};
use crate::process::ProcessHandle;

impl ProcessHandle {
    /// Cancels events, and waits until that is committed. The work goes on if the future is dropped, as that of a
    /// handler is which cancels its own event.
    ///
    /// # Errors
    /// See [`CancelError`].
    pub async fn cancel(&self, request: CancelRequest) -> Result<Cancelled, CancelError> {
        let cluster = Arc::clone(self.cluster());
        let cancelling = self.core().spawn(async move { cluster.cancel(request).await });
        cancelling.await.map_err(CancelError::unfinished)?
    }
}
