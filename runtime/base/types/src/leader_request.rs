//! Requests to the leader. A request never reaches the log; only the [`Command`] that the leader proposes for it does.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cron::ScheduleRequest;
use crate::id::{GroupId, TopicId, TypeHash};
use crate::layout::command::Command;
use crate::layout::scheduled::ScheduleKey;
use crate::name::CredentialName;
use crate::step::StepRequest;
use crate::version::ClusterVersion;

/// What a caller asks of the leader.
///
/// Part of messages between processes: a release adds its variants at the end, and names its version in
/// [`LeaderRequest::since`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderRequest {
    /// Proposes a command as it is. The leader replies when it has applied it.
    Propose(Command),
    /// Deletes the scheduled events of a topic with this id. The leader looks the events up, and replies when a
    /// [`Command::RemoveScheduled`] has removed them.
    CancelScheduled {
        topic: TopicId,
        id: String,
        /// Selects one of these events.
        key: Option<ScheduleKey>,
        /// Selects the events that this credential has scheduled, or that its groups have emitted.
        credential: Option<CredentialName>,
    },
    /// Sets or runs a cron schedule. The leader computes its times, and proposes a [`Command::ChangeCron`].
    Cron(Box<ScheduleRequest>),
    /// Counts the events of an HTTP request towards the publish rate of a credential. The leader replies at once.
    CountPublished { credential: CredentialName, n_events: u32 },
    /// Opens the steps of a running attempt, or records one. The leader checks the attempt, and proposes a
    /// [`Command::RecordStep`] for a new step.
    Steps(Box<StepRequest>),
    /// Adds due cancellation timers to a key's row. The leader replies when they are committed. Repeating it is safe.
    CancelRuns(Box<CancelRuns>),
}

/// Cancels, terminates or restarts workflow runs of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelRuns {
    pub group: GroupId,
    pub key: Bytes,
    /// The full names of the [timers](crate::workflow::is_run_command).
    pub timers: Vec<String>,
    /// If a timer is new, the key's running events of these types are interrupted and redelivered.
    pub interrupts: Vec<TypeHash>,
}

impl LeaderRequest {
    /// The first cluster version with this request. An older leader could not decode it.
    pub fn since(&self) -> ClusterVersion {
        match self {
            Self::Propose(command) => command.since(),
            Self::CancelScheduled { .. }
            | Self::Cron(_)
            | Self::CountPublished { .. }
            | Self::Steps(_)
            | Self::CancelRuns(_) => ClusterVersion::FIRST,
        }
    }
}

impl From<Command> for LeaderRequest {
    fn from(command: Command) -> Self {
        Self::Propose(command)
    }
}

impl From<ScheduleRequest> for LeaderRequest {
    fn from(request: ScheduleRequest) -> Self {
        Self::Cron(Box::new(request))
    }
}

impl From<StepRequest> for LeaderRequest {
    fn from(request: StepRequest) -> Self {
        Self::Steps(Box::new(request))
    }
}
