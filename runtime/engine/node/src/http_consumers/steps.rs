//! The steps of leased events.
//!
//! The task of the consumer only checks and extends the lease. Each request then waits for the leader by itself, so
//! that the records of many handlers share entries.

use std::time::Duration;

use tidings_actors::service::steps::{OpenSteps, StepClient, StepLogError};
use tidings_link::instances::Secret;
use tidings_types::step::Step;

use crate::http_consumers::request::{
    LeaseError, LeasedEventRef, Request, StepAccess, StepPurpose,
};
use crate::http_consumers::{Leases, hand_over};

/// How long a request waits for the leader. Its client then repeats it, which extends the lease again.
const PATIENCE: Duration = Duration::from_secs(2);

impl Leases {
    /// Opens the steps of a leased event, and extends its lease. The later events of its run count as released.
    ///
    /// # Errors
    /// No step may run.
    pub async fn open_steps(
        &self,
        event: &LeasedEventRef,
        holder: Option<&Secret>,
    ) -> Result<OpenSteps, LeaseError> {
        let client = self.step_client(event, StepPurpose::Open, holder).await?;
        self.unless_handed_over(event, client.open(PATIENCE).await).await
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
        let earlier = self.unless_handed_over(event, client.record(step, PATIENCE).await).await?;
        if client.is_renewed_by(earlier.as_ref()) {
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
