//! The RPCs that an instance sends to the leader, because it has no replica to read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidings_api::{Language, RunResultInfo};
use tidings_types::cell::CellSettings;
use tidings_types::disk_quota::DiskQuotas;
use tidings_types::erasure::ERASED_TEXT;
use tidings_types::id::{GroupId, NodeId, TopicId};
use tidings_types::limits::{CALL_TIMEOUT, LEADER_WAIT_MAX};
use tidings_types::name::{GroupName, TopicName};
use tidings_types::offset::TopicOffset;
use tidings_types::version::ClusterVersion;
use tokio::time::{Instant, sleep};

use crate::catalog::stored_times::StoredTimes;
use crate::catalog::topics::VisibleTopic;
use crate::cluster::{
    CancelError, CancelRequest, CancelScheduled, Cancelled, GroupPosition, NewSchema, OldReader,
    ReadStateError, RunLookupError, RunQuery, StoreQuery, StoreReading, Wait, WaitEnd, WatchQuery,
};
use crate::error::CommandError;
use crate::messages::peer_message::{PeerReply, PeerRequest};
use crate::messages::pubsub_client::{PubSubClient, RETRY_INTERVAL};
use crate::messages::rpc::{Rpc, RpcRequest, rpc};
use crate::status::condition::LastError;
use crate::status::summary::ServiceSummary;

/// The largest request, except for store queries. The leader keeps one report of each instance.
pub const RPC_BYTES_MAX: usize = 256 * 1_024;

rpc!(InstanceReport, "report", ReportReply);
// The reply is `None` if the wait has not ended after a few seconds.
rpc!(Wait, "wait", Option<WaitEnd>);
rpc!(CancelRequest, "cancel", Result<Cancelled, CancelError>);
rpc!(RunQuery, "run_result", Result<RunResultInfo, RunLookupError>);
// Since cluster version 2. As JSON, the largest schema could exceed `RPC_BYTES_MAX`.
rpc!(NewSchema, "find_renamed_field", Result<Option<String>, CommandError>, Binary);
// Since cluster version 2. The reply says whether the watcher has something to read, and comes after a few seconds if not.
rpc!(WatchQuery, "await_updates", bool);
rpc!(OldReader, "note_old_reader", ());
// Cells also send these two to each other.
rpc!(CancelScheduled, "cancel_scheduled", Result<Cancelled, CancelError>);
rpc!(StoreQuery, "read_store", Result<StoreReading, ReadStateError>, Binary);

/// Describes the cluster, with these topics and all topics that these groups read.
#[derive(Debug, Serialize, Deserialize)]
pub struct DescribeCluster {
    pub topics: BTreeSet<TopicName>,
    pub groups: BTreeSet<GroupId>,
}
rpc!(DescribeCluster, "describe_cluster", ClusterView);

/// See [`Cluster::position`](crate::cluster::Cluster::position). Also `None` if the instance may not join the group.
#[derive(Debug, Serialize, Deserialize)]
pub struct Position(pub GroupName);
rpc!(Position, "position", Option<GroupPosition>);

/// See [`Cluster::stored_times`](crate::cluster::Cluster::stored_times). Since cluster version 2.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReadStoredTimes(pub TopicOffset);
rpc!(ReadStoredTimes, "read_stored_times", Result<StoredTimes, ReadStateError>);

/// Selects the groups whose handlers also run in another process.
#[derive(Debug, Serialize, Deserialize)]
pub struct ServedElsewhere(pub BTreeSet<GroupName>);
rpc!(ServedElsewhere, "served_elsewhere", Vec<(GroupId, GroupName)>);

/// The part of the replicated state that an instance needs.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterView {
    pub nodes: Vec<NodeId>,

    /// The topics whose scheduled events have used up their quota, if the instance may publish to them.
    pub full_schedules: BTreeSet<TopicId>,
    /// The disk quotas. Of the holders, they have only topics to which the instance may publish.
    pub disk_quotas: DiskQuotas,
    /// The topics of the RPC that exist and that the instance may use.
    pub topics: Vec<VisibleTopic>,
    /// The cell, with the shared topics that the instance may use.
    pub cell: Option<CellSettings>,
    #[serde(default)]
    pub version: ClusterVersion,
}

/// An instance's own account of itself. Nothing in it is checked, so it is only for display.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceReport {
    pub program: Program,
    /// Wall time of its start, in milliseconds since 1970.
    pub started_ms: u64,
    /// Whether `/readyz` succeeds.
    pub is_ready: bool,
    pub is_draining: bool,
    /// How long a hosted instance's client has been silent, if that is abnormal.
    pub silent_ms: Option<u64>,
    /// The services, by group.
    pub services: BTreeMap<String, ServiceSummary>,
    /// The services that have published, by topic.
    pub publishers: BTreeMap<String, BTreeSet<String>>,
    pub last_error: Option<LastError>,
    /// Wall time of the last erasure for which it has forgotten its error texts.
    pub erased_at_ms: u64,
}

impl InstanceReport {
    /// Removes the texts that may quote an erased event.
    pub fn forget_error_texts(&mut self) {
        self.last_error = None;
        for failures in self.services.values_mut().flat_map(|service| &mut service.undecodable) {
            failures.last_error = ERASED_TEXT.to_owned();
        }
        for child in self.services.values_mut().flat_map(|service| &mut service.children) {
            if let Some(reason) = &mut child.last_reason {
                *reason = ERASED_TEXT.to_owned();
            }
        }
        for call in self.services.values_mut().flat_map(|service| &mut service.calls) {
            call.step = None;
            if let Some(progress) = &mut call.progress {
                progress.message = None;
            }
        }
    }

    /// Drops the services' youngest calls and last children until the report fits into an RPC.
    pub(crate) fn fit_calls(&mut self) {
        while self.services.values().any(|service| service.calls.len() + service.children.len() > 0)
            && serde_json::to_vec(&*self).is_ok_and(|json| json.len() > RPC_BYTES_MAX)
        {
            for service in self.services.values_mut() {
                service.calls.truncate(service.calls.len() / 2);
                service.children.truncate(service.children.len() / 2);
            }
        }
    }
}

/// The requests of the leader to an instance.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReportReply {
    /// The groups whose services it has to restart.
    pub restarts: BTreeSet<GroupName>,
    /// Wall time of an erasure for which it has to forget its error texts.
    pub erased_at_ms: Option<u64>,
}

/// The program that runs as an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Program {
    /// The name of its executable.
    pub name: String,
    pub language: Language,
    /// Tells its builds apart during a deploy.
    pub version: String,
    /// The name of its machine or pod.
    pub host: String,
    pub pid: u32,
    /// How long it waits for its handlers when it stops, if that is known.
    pub drain_timeout_ms: Option<u64>,
}

/// The name of this machine or pod.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Calls the leader, and retries until one replies.
///
/// # Errors
/// [`CommandError::NotProposed`] if there is no leader for [`LEADER_WAIT_MAX`], or the RPC is too large.
pub(crate) async fn call<R: Rpc>(pubsub: &PubSubClient, rpc: &R) -> Result<R::Reply, CommandError> {
    let request = rpc.to_request();
    if request.body.len() > RPC_BYTES_MAX {
        return Err(CommandError::NotProposed);
    }
    R::decode_reply(&send(pubsub, request).await?).map_err(|_| CommandError::Unknown)
}

/// Sends a request until a leader replies to it, and returns that reply.
///
/// # Errors
/// [`CommandError::NotProposed`] if there is no leader for [`LEADER_WAIT_MAX`].
pub(crate) async fn send(
    pubsub: &PubSubClient,
    request: RpcRequest,
) -> Result<Bytes, CommandError> {
    let deadline = Instant::now() + LEADER_WAIT_MAX;
    loop {
        match pubsub.ask_leader(PeerRequest::Rpc(request.clone()), CALL_TIMEOUT).await {
            Ok(PeerReply::Part { part, .. }) => return Ok(part),
            Err(error @ CommandError::Call(_)) => return Err(error),
            _ if Instant::now() >= deadline => return Err(CommandError::NotProposed),
            _ => sleep(RETRY_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::summary::{CallSummary, SUMMARY_CALLS_MAX};

    /// A report that is too large would not be sent, and its instance would never look ready.
    #[test]
    fn many_running_calls_fit_into_a_report() {
        let call = CallSummary { step: Some("\u{1}".repeat(128)), ..CallSummary::default() };
        let calls = vec![call; SUMMARY_CALLS_MAX];
        let service = ServiceSummary { calls, ..ServiceSummary::default() };
        let services = [("mail".to_owned(), service)].into();
        let mut report = InstanceReport { services, ..InstanceReport::default() };
        report.fit_calls();
        assert!(!report.services["mail"].calls.is_empty());
        assert!(report.to_request().body.len() <= RPC_BYTES_MAX);
    }
}
