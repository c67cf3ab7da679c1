//! Sends the batch reports of a group's workers to the PubSub actor.

use ractor::ActorRef;
use tidings_core::worker_batches::BatchReport;
use tidings_core::{Input, member};
use tidings_types::id::{GroupId, WorkerId};

use crate::messages::to_pubsub::ToPubSub;

/// Sends batch reports of one group.
#[derive(Clone, Debug)]
pub(crate) struct ReportSender {
    group: GroupId,
    actor: ActorRef<ToPubSub>,
}

impl ReportSender {
    pub(crate) const fn new(group: GroupId, actor: ActorRef<ToPubSub>) -> Self {
        Self { group, actor }
    }

    /// Sends a report. If the actor has stopped, the report is not needed: after a restart,
    /// delivery continues from the log.
    pub(crate) fn send(&self, worker: WorkerId, report: BatchReport) {
        let report = member::Input::Report { group: self.group, worker, report };
        let _ = self.actor.cast(ToPubSub::Input(Input::Member(report)));
    }
}
