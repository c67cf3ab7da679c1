//! The steps of leased events.
//!
//! The task of the consumer only checks and extends the lease. Each request then waits for the leader by itself, so
//! that the records of many handlers share entries.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tidings_actors::service::steps::{OpenSteps, StepClient, StepLogError};
use tidings_link::instances::Secret;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::step::Step;

use crate::http_consumers::request::{
    LeaseError, LeasedEventRef, Request, StepAccess, StepPurpose,
};
use crate::http_consumers::{Leases, hand_over};

/// How long a request waits for the leader. Its client then repeats it, which extends the lease again.
const PATIENCE: Duration = Duration::from_secs(2);

/// The requests that wait for the leader. A reply can have a whole page of steps, so copies of one small request must
/// not wait side by side.
#[derive(Debug, Default)]
pub(super) struct StepRequests(Mutex<BTreeSet<RequestKey>>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RequestKey {
    lease: u64,
    topic: TopicName,
    offset: Offset,
    /// The name of the step to record; `None` for an opening.
    name: Option<String>,
}

/// Lists a request as waiting until it is dropped.
#[derive(Debug)]
struct WaitingRequest<'a> {
    requests: &'a StepRequests,
    key: RequestKey,
}

impl RequestKey {
    fn new(event: &LeasedEventRef, name: Option<String>) -> Self {
        Self { lease: event.lease.number, topic: event.topic.clone(), offset: event.offset, name }
    }
}

impl StepRequests {
    fn admit(&self, key: RequestKey) -> Result<WaitingRequest<'_>, StepLogError> {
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

impl Leases {
    /// Returns a page of a leased event's steps, and extends its lease. The later events of its run count as released.
    ///
    /// # Errors
    /// No step may run.
    pub async fn open_steps(
        &self,
        event: &LeasedEventRef,
        from_step: u16,
        holder: Option<&Secret>,
    ) -> Result<OpenSteps, LeaseError> {
        let client = self.step_client(event, StepPurpose::Open, holder).await?;
        let _waiting = self.step_requests.admit(RequestKey::new(event, None))?;
        self.unless_handed_over(event, client.open(from_step, PATIENCE).await).await
    }

    /// Commits a step of a leased event, and extends its lease. Returns the step that counts instead, if its name has
    /// another record already.
    ///
    /// # Errors
    /// The step is not recorded, except perhaps after a request without a reply from the leader.
    pub async fn record_step(
        &self,
        event: &LeasedEventRef,
        step: Step,
        holder: Option<&Secret>,
    ) -> Result<Option<Step>, LeaseError> {
        let client = self.step_client(event, StepPurpose::Record, holder).await?;
        let _waiting = self.step_requests.admit(RequestKey::new(event, Some(step.name.clone())))?;
        let is_finished = step.result.is_finished();
        let earlier = self.unless_handed_over(event, client.record(step, PATIENCE).await).await?;
        if is_finished && client.is_renewed_by(earlier.as_ref()) {
            // The step is recorded even if the lease has ended meanwhile, and then no outcome needs the renewal.
            let _ = self.step_client(event, StepPurpose::RenewAttempts, holder).await;
        }
        Ok(earlier)
    }

    async fn step_client(
        &self,
        event: &LeasedEventRef,
        purpose: StepPurpose,
        holder: Option<&Secret>,
    ) -> Result<StepClient, LeaseError> {
        let access = StepAccess { event: event.clone(), purpose, holder: holder.cloned() };
        let request = |reply| Request::Steps { access, reply };
        self.ask_about(&event.lease, request).await
    }

    /// The result of a request to the leader. A hand-over also fences the attempt, but then its handler must go on.
    async fn unless_handed_over<T>(
        &self,
        event: &LeasedEventRef,
        result: Result<T, StepLogError>,
    ) -> Result<T, LeaseError> {
        let is_fenced = matches!(result, Err(StepLogError::Fenced));
        if is_fenced && hand_over::is_handed_over(&self.node, event.lease.number).await {
            return Err(LeaseError::HandedOver);
        }
        Ok(result?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_copy_of_a_request_waits() {
        let key = |name: Option<&str>| RequestKey {
            lease: 1,
            topic: TopicName::new("jobs").unwrap(),
            offset: Offset::ZERO,
            name: name.map(str::to_owned),
        };
        let requests = StepRequests::default();
        let opening = requests.admit(key(None)).unwrap();
        assert!(requests.admit(key(None)).is_err());
        assert!(requests.admit(key(Some("charge"))).is_ok());
        drop(opening);
        assert!(requests.admit(key(None)).is_ok());
    }
}
