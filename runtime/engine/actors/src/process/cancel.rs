//! Cancellations of events, for the publishers, the handlers and the routes of a process.

use std::sync::Arc;

use tidings_types::name::{CredentialName, GroupName};

use crate::cluster::{CancelError, CancelRequest, CancelTarget, Cancelled};
use crate::process::ProcessHandle;

/// The keys whose children are cancelled at the same time.
const CONCURRENT_KEYS_MAX: usize = 16;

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

    /// Cancels the requests and runs that the workflow ask with this token has sent to these keys. Those that `by` may
    /// not cancel run to their end.
    ///
    /// # Errors
    /// Only an outage, after which the call should be repeated.
    pub async fn cancel_children(
        &self,
        service: &str,
        token: &str,
        keys: &[String],
        by: Option<&CredentialName>,
    ) -> Result<(), CancelError> {
        let Ok(group) = GroupName::new(service) else { return Ok(()) };
        for keys in keys.chunks(CONCURRENT_KEYS_MAX) {
            let mut tasks = Vec::new();
            for key in keys {
                let request = CancelRequest {
                    group: group.clone(),
                    target: CancelTarget::Parent { key: key.clone(), token: token.to_owned() },
                    except: None,
                    by: by.cloned(),
                    is_operator: false,
                    is_forced: false,
                    audit: None,
                };
                let cluster = Arc::clone(self.cluster());
                tasks.push(self.core().spawn(async move { cluster.cancel(request).await }));
            }
            for task in tasks {
                if let Err(
                    outage
                    @ (CancelError::OwnerUnavailable { .. } | CancelError::Unfinished { .. }),
                ) = task.await.map_err(CancelError::unfinished)?
                {
                    return Err(outage);
                }
            }
        }
        Ok(())
    }
}
