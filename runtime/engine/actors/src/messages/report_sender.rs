//! Sends the batch reports of a group's workers to the PubSub actor.

use tidings_core::worker_batches::BatchReport;
use tidings_core::{Input, member};
use tidings_types::id::{GroupId, WorkerId};

use crate::messages::pubsub_client::PubSubClient;

/// Sends batch reports of one group.
#[derive(Clone, Debug)]
pub struct ReportSender {
    group: GroupId,
    pubsub: PubSubClient,
}

impl ReportSender {
    pub const fn new(group: GroupId, pubsub: PubSubClient) -> Self {
        Self { group, pubsub }
    }

    /// Sends a report. If the actor has stopped, the report is not needed: after a restart,
    /// delivery continues from the log.
    pub fn send(&self, worker: WorkerId, report: BatchReport) {
        let report = member::Input::Report { group: self.group, worker, report };
        self.pubsub.tell(Input::Member(report));
    }
}
