//! The steps of leased events.
//!
//! The task of the consumer only checks and extends the lease. Each request then waits for the leader by itself, so
//! that the records of many handlers share entries.

use std::time::Duration;

use tidings_actors::service::steps::{OpenSteps, StepClient};
use tidings_link::instances::Secret;
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::step::Step;

use crate::http_consumers::request::{Holder, LeaseError, LeaseId, Request};
use crate::http_consumers::{Leases, ask};

/// How long a request waits for the leader. Its client then repeats it, which extends the lease again.
const PATIENCE: Duration = Duration::from_secs(2);

/// An event of a lease, as its client names it.
#[derive(Clone, Debug)]
pub struct LeasedEventRef {
    pub lease: LeaseId,
    pub topic: TopicName,
    pub offset: Offset,
}

/// A request about the steps of an event, for the task of its consumer.
#[derive(Debug)]
pub(super) struct StepAccess {
    pub(super) event: LeasedEventRef,
    pub(super) purpose: StepPurpose,
    pub(super) holder: Holder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepPurpose {
    /// Takes back the later events of the run, which must not wait behind a long handler.
    Open,
    Record,
    /// A new step is recorded, so the attempt counts as the first one.
    RenewAttempts,
}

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
        Ok(client.open(PATIENCE).await?)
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
        let earlier = client.record(step, PATIENCE).await?;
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
        ask(self.queue_of_lease(&event.lease)?, &event.lease.group, request).await
    }
}
