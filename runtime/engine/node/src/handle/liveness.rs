//! Whether a process can still do its work, or has to be started again.

use crate::handle::NodeHandle;
use crate::messages::uplink::wait_for_value;
use crate::shared::service_failure::ServiceFailure;

impl NodeHandle {
    /// Waits until a service has failed in a way that must end the process.
    pub async fn service_failure(&self) -> ServiceFailure {
        wait_for_value(&self.shared.failure).await
    }

    /// Why `/livez` fails; `None` unless only a new process can help. It only reads memory.
    pub fn not_live(&self) -> Option<String> {
        let shared = &self.shared;
        let failure = shared.failure.borrow().clone().or_else(|| shared.lock_blockage().hang());
        let refusal = || Some(shared.uplink.as_ref()?.final_refusal()?.to_string());
        failure.map(|failure| failure.to_string()).or_else(refusal)
    }
}
