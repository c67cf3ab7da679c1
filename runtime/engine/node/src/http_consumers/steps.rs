//! The step requests that wait for the leader. Each waits by itself, so that many handlers' records share log entries.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_actors::service::steps::StepLogError;

use crate::http_consumers::token::GrantPlace;

/// How long a request waits for the leader. Its client then repeats it, which extends the lease again.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);

/// The requests that wait for the leader. A reply can have a whole page of steps, so copies of one small request must
/// not wait side by side.
#[derive(Debug, Default)]
pub(super) struct StepRequests(Mutex<BTreeSet<RequestKey>>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RequestKey {
    place: GrantPlace,
    /// The name of the step to record; `None` for an opening.
    name: Option<String>,
}

/// Lists a request as waiting until it is dropped.
#[derive(Debug)]
pub(super) struct WaitingRequest<'a> {
    requests: &'a StepRequests,
    key: RequestKey,
}

impl StepRequests {
    pub(super) fn admit(
        &self,
        place: GrantPlace,
        name: Option<String>,
    ) -> Result<WaitingRequest<'_>, StepLogError> {
        let key = RequestKey { place, name };
        if !self.lock().insert(key.clone()) {
            let reason = "an earlier copy of this request still waits for the leader";
            return Err(StepLogError::Unavailable(reason.to_owned()));
        }
        Ok(WaitingRequest { requests: self, key })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<RequestKey>> {
        self.0.lock()
    }
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        self.requests.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use tidings_types::id::NodeId;

    use super::*;
    use crate::http_consumers::token::LeaseKey;

    #[test]
    fn only_one_copy_of_a_request_waits() {
        let lease = LeaseKey { node: NodeId::new(1), task: 1, number: 1 };
        let place = GrantPlace { lease, run: 0, idx: 0 };
        let requests = StepRequests::default();
        let opening = requests.admit(place, None).unwrap();
        assert!(requests.admit(place, None).is_err());
        assert!(requests.admit(place, Some("charge".to_owned())).is_ok());
        drop(opening);
        assert!(requests.admit(place, None).is_ok());
    }
}
