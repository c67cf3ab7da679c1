//! The cluster as a whole: nodes, problems, incidents and history.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::bridges::BridgeInfo;
use crate::cells::CellInfo;
use crate::fields::null_as_default;
use crate::instances::InstanceInfo;
use crate::open_enum::open_enum;
use crate::runs::RunCounts;
use crate::services::ServiceInfo;
use crate::topics::TopicInfo;

/// Everything that changes while a cluster works, as one node sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverviewInfo {
    /// Wall time in milliseconds since 1970.
    pub time_ms: u64,
    /// The problems that need attention, most severe first.
    pub problems: Vec<ProblemInfo>,
    pub nodes: Vec<NodeInfo>,
    pub topics: Vec<TopicInfo>,
    pub services: Vec<ServiceInfo>,
    pub bridges: Vec<BridgeInfo>,
    pub instances: Vec<InstanceInfo>,
    /// The cell that the cluster is, if it shares topics with other clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<CellInfo>,
}

/// A node of the cluster, as it described itself last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeInfo {
    pub name: String,
    pub state: NodeState,
    /// When that state began, RFC 3339. `None` if it was never reached.
    pub state_since: Option<String>,
    pub role: NodeRole,
    /// Where it listens for other nodes: `host:port`. Empty for a lone node.
    pub address: String,
    /// Where it listens for service instances: `host:port`. `None` if it admits none.
    pub instances_address: Option<String>,
    pub member: Membership,
    /// The progress of a drain, if the node hands over its work.
    pub drain: Option<DrainState>,
    /// Raft term.
    pub term: u64,
    /// Elections that it has won since it started.
    pub elections_won: u64,
    /// Version of tidings.
    pub version: String,
    /// The cluster version that it has applied; 0 if it has never answered.
    pub cluster_version: u16,
    /// The highest cluster version that its program and its setting `cluster.version_max` allow.
    pub cluster_version_max: u16,
    pub uptime_ms: u64,
    /// Index of the last log entry that it has applied.
    pub applied_index: u64,
    /// Log entries that other nodes have applied and this node has not.
    pub entries_behind: u64,
    /// The round-trip time to the node that was asked; `None` for that node itself.
    pub round_trip_us: Option<u64>,
    /// Bytes that were sent to the node and are not confirmed yet.
    pub bytes_in_flight: u64,
    /// Why there is no link to it, or why the last link ended.
    pub link_error: Option<String>,
    /// Why it has halted for good, if it could tell the node that was asked.
    pub halt_reason: Option<String>,
    /// The time within which 99 % of the recent writes of the log were synced.
    pub fsync_p99_us: Option<u64>,
    /// Size of the log on disk.
    pub log_bytes: u64,
    pub disk_free_bytes: Option<u64>,
    pub disk_space: DiskSpaceState,
    /// Whether publishing and delivery continue if it stops now.
    pub safe_to_stop: bool,
    /// The reason why the node is safe to stop, or why it is not.
    pub safe_to_stop_reason: String,
    /// Whether it runs under `tidings up`, so that `tidings chaos revive` can start it.
    pub can_revive: bool,
    /// The problems of the node while it runs. The problems of the cluster include these.
    pub problems: Vec<ProblemInfo>,
}

open_enum! {
    /// Whether a node answers the node that was asked.
    pub enum NodeState {
        Up = "up",
        /// There is no link to it.
        Unreachable = "unreachable",
        /// It has a link, but does not answer.
        NotResponding = "not_responding",
    }
}

open_enum! {
    /// The role of a node in Raft. It is empty if the node has never answered.
    pub enum NodeRole {
        Leader = "leader",
        Follower = "follower",
        Candidate = "candidate",
        /// It has found corruption, and neither votes nor replies.
        Halted = "halted",
    }
}

open_enum! {
    /// The way in which a node belongs to its cluster.
    pub enum Membership {
        Voter = "voter",
        /// It receives the log and does not vote.
        Learner = "learner",
        /// It is no member yet.
        Joining = "joining",
    }
}

open_enum! {
    /// How far a node has handed over its work.
    pub enum DrainState {
        Draining = "draining",
        Drained = "drained",
    }
}

open_enum! {
    /// The effect of the free disk space of a node. It is empty if the node has never answered.
    pub enum DiskSpaceState {
        Ok = "ok",
        PublishPaused = "publish_paused",
        DeliveryPaused = "delivery_paused",
    }
}

open_enum! {
    /// How severe a problem is, in ascending order.
    pub enum Severity {
        /// Worth a look.
        Notice = "notice",
        /// Something is waiting for an operator.
        Warning = "warning",
        /// A node is down, or a service is too slow.
        Error = "error",
        /// A service handles no events.
        Critical = "critical",
        /// Publishing is unavailable.
        Outage = "outage",
    }
}

impl Severity {
    /// The value of the `tidings_problem_severity` gauge. An unknown severity ranks highest.
    pub const fn level(&self) -> u8 {
        match self {
            Self::Notice => 1,
            Self::Warning => 2,
            Self::Error => 3,
            Self::Critical => 4,
            Self::Outage | Self::Other(_) => 5,
        }
    }
}

/// Something that needs attention.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = OperationalProblem))]
pub struct ProblemInfo {
    pub severity: Severity,
    pub kind: ProblemKind,
    /// The problem in a few words, such as `notifications is failing`.
    pub title: String,
    pub detail: String,
    /// Text of the last error.
    pub error: Option<String>,
    /// When the problem began, RFC 3339.
    pub since: Option<String>,
    /// The service's name without a broadcast suffix: `users` for `users.n1`.
    pub base_service: Option<String>,
    /// The service for which the command is.
    pub service: Option<String>,
    pub node: Option<String>,
    /// A command that helps. It neither deletes data nor delivers settled events again.
    pub command: String,
}

open_enum! {
    /// The kind of a problem, for programs. `docs/reference/http.md` explains each kind.
    pub enum ProblemKind {
        Unavailable = "unavailable",
        NodeDown = "node_down",
        Drained = "drained",
        BridgeWarning = "bridge_warning",
        RefusedMessages = "refused_messages",
        NodeHalted = "node_halted",
        HistoryForked = "history_forked",
        TailCut = "tail_cut",
        NotCatchingUp = "not_catching_up",
        RoundTrip = "round_trip",
        ClocksDiffer = "clocks_differ",
        Corrupted = "corrupted",
        NoGoodCopy = "no_good_copy",
        Repaired = "repaired",
        DiskFull = "disk_full",
        DiskSlow = "disk_slow",
        CheckpointFailed = "checkpoint_failed",
        ArchiveFailed = "archive_failed",
        StoreFailed = "store_failed",
        WipeFailed = "wipe_failed",
        DiskQuotaUsedUp = "disk_quota_used_up",
        StateFull = "state_full",
        LargeState = "large_state",
        ScheduleOverdue = "schedule_overdue",
        ScheduleAhead = "schedule_ahead",
        ScheduleFull = "schedule_full",
        DividedState = "divided_state",
        CellLag = "cell_lag",
        CellRecovering = "cell_recovering",
        CellRetired = "cell_retired",
        RecoveryDiffers = "recovery_differs",
        MoveWaiting = "move_waiting",
        WipeOverdue = "wipe_overdue",
        RetentionHeldBack = "retention_held_back",
        EventsMissed = "events_missed",
        EmitsRepeated = "emits_repeated",
        ReadModelBehind = "read_model_behind",
        ReplyWindow = "reply_window",
        RequestsFull = "requests_full",
        StepsFull = "steps_full",
        AsksFull = "asks_full",
        MissedTickets = "missed_tickets",
        DuplicateWindow = "duplicate_window",
        EventCycle = "event_cycle",
        EmittedDuplicate = "emitted_duplicate",
        UnhandledType = "unhandled_type",
        QuotaExceeded = "quota_exceeded",
        CredentialExpiring = "credential_expiring",
        CredentialExpired = "credential_expired",
        UnusableSchema = "unusable_schema",
        SpansNotExported = "spans_not_exported",
        OutOfFileDescriptors = "out_of_file_descriptors",
        OutOfHttpConnections = "out_of_http_connections",
        OutOfClusterConnections = "out_of_cluster_connections",
        OutOfThreads = "out_of_threads",
        LowMemory = "low_memory",
        OutOfBlockingThreads = "out_of_blocking_threads",
        UpgradeUnfinished = "upgrade_unfinished",
        NodeTooOld = "node_too_old",
        CertificateExpires = "certificate_expires",
        AuthorityExpires = "authority_expires",
        CertificateExpired = "certificate_expired",
        AuthorityExpired = "authority_expired",
        CertificateInvalid = "certificate_invalid",
        Failing = "failing",
        Paused = "paused",
        Behind = "behind",
        MemberFailing = "member_failing",
        MemberFlapping = "member_flapping",
        TopicsUnread = "topics_unread",
        HotKey = "hot_key",
        BlockedKey = "blocked_key",
        Limited = "limited",
        NoHandler = "no_handler",
        DeadLettersFull = "dead_letters_full",
        BacklogLarge = "backlog_large",
        BacklogFull = "backlog_full",
        UnreadableState = "unreadable_state",
        Undecodable = "undecodable",
        HandlersBlocked = "handlers_blocked",
        Blocked = "blocked",
        Blocking = "blocking",
        InstanceLost = "instance_lost",
        InstanceSilent = "instance_silent",
        Restarting = "restarting",
        CannotStart = "cannot_start",
        Stopped = "stopped",
        InstancesNotAdmitted = "instances_not_admitted",
        NotRunning = "not_running",
        EventsLost = "events_lost",
        Retrying = "retrying",
        StuckWork = "stuck_work",
        StuckCancellation = "stuck_cancellation",
        WorkflowDeadlock = "workflow_deadlock",
        FailedRuns = "failed_runs",
        PausedKeys = "paused_keys",
        DeadLetters = "dead_letters",
    }
}

/// Something that happened and that an operator may want to know later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IncidentInfo {
    /// When it happened, RFC 3339.
    pub time: String,
    pub kind: IncidentKind,
    /// The node that noticed it.
    pub node: String,
    pub service: Option<String>,
    pub message: String,
}

open_enum! {
    /// The kind of an incident.
    pub enum IncidentKind {
        NodeStarted = "node_started",
        TailCut = "tail_cut",
        Crash = "crash",
        ServiceStopped = "service_stopped",
        ServiceRestarted = "service_restarted",
        DeliveryPaused = "delivery_paused",
        DeliveryResumed = "delivery_resumed",
        LeaderElected = "leader_elected",
        NodeUnreachable = "node_unreachable",
        NodeReachable = "node_reachable",
        InstanceLost = "instance_lost",
        EventIsolated = "event_isolated",
        EventsLost = "events_lost",
        EventsMissed = "events_missed",
        BackupNotAudited = "backup_not_audited",
        StepsUnreached = "steps_unreached",
        /// An operator has changed something, as the audit topic records.
        Change = "change",
    }
}

/// The last hour, as this node has seen it. The newest value comes last.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HistoryInfo {
    /// Time between two values of `totals`.
    pub interval_ms: u64,
    pub totals: HistoryTotals,
    /// Time between two values of `topics` and `services`.
    pub detail_interval_ms: u64,
    /// Published events per second, by topic.
    pub topics: BTreeMap<String, Vec<f64>>,
    /// Lag, by service.
    pub services: BTreeMap<String, Vec<u64>>,
}

/// Sums over all topics and services.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HistoryTotals {
    /// Published events per second.
    pub published: Vec<f64>,
    /// Events per second that handlers finished or skipped.
    pub handled: Vec<f64>,
    pub lag: Vec<u64>,
    pub dead_letters: Vec<u64>,
}

/// Status of a node and its replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StatusInfo {
    /// Version of tidings.
    pub version: String,
    pub node: String,
    pub cluster: String,
    /// The version of the formats and messages in use. It rises when all nodes agree to a higher one.
    pub cluster_version: u16,
    /// The cell that the cluster is, if it shares topics with other clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<CellInfo>,
    /// The origin of the cluster, if it comes from a restore or a recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredInfo>,
    /// Number of starts with this data directory.
    pub incarnation: u64,
    /// The readiness checks.
    pub checks: Vec<CheckInfo>,
    /// The problems of the whole cluster, most severe first.
    pub problems: Vec<ProblemInfo>,
    pub role: NodeRole,
    /// The node that leads, as far as this node knows.
    pub leader: Option<String>,
    /// All nodes of the cluster, including this node.
    pub nodes: Vec<NodeInfo>,
    /// The open service instances.
    pub instances: Vec<InstanceInfo>,
    /// A name for a new node. The names of removed nodes are never used again.
    pub next_node: String,
    /// Raft term.
    pub term: u64,
    /// Index of the last committed entry.
    pub commit_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Size of the log on disk.
    pub log_bytes: u64,
    pub disk_space: DiskSpaceState,
    pub uptime_ms: u64,
    pub data_dir: String,
    /// Number of topics.
    pub topics: u64,
    /// Number of services.
    pub services: u64,
    /// The workflow runs of all services. Absent if no service has workflows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs: Option<RunCounts>,
}

/// The lost cluster from which a cluster comes, and how far its erasures and revocations were applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoredInfo {
    /// The id of the lost cluster.
    pub from_cluster: String,
    /// The time until which the erasures of the lost cluster are known, RFC 3339. Data that the lost cluster has erased
    /// after this time may be back.
    pub erasures_known_until: String,
    /// The time until which the revocations of the lost cluster are known, RFC 3339. Secrets and permissions that the
    /// lost cluster has withdrawn after this time may be valid again.
    pub revocations_known_until: String,
}

/// One readiness check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckInfo {
    pub check: String,
    pub ok: bool,
    /// The checked part works only partly: a bridge cannot reach its broker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_degraded: bool,
    /// Why it fails, or the current value.
    pub detail: String,
}

/// The query of the readiness probe. With any value of `verbose`, the readiness probe responds with a
/// [`ReadinessInfo`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReadyQuery {
    pub verbose: Option<String>,
}

/// Whether a process accepts work, with all its checks.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReadinessInfo {
    pub ready: bool,
    pub checks: Vec<CheckInfo>,
}

/// The nodes to remove, with names such as `n2`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeRemoval {
    pub nodes: Vec<String>,
    /// The node that takes over a vote.
    pub successor: Option<String>,
    /// Only checks, and changes nothing.
    #[serde(default, deserialize_with = "null_as_default")]
    pub dry_run: bool,
}

/// The nodes that will not come back.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LostNodes {
    pub nodes: Vec<String>,
}

/// The nodes that a command has affected.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeChangeInfo {
    pub nodes: Vec<String>,
    pub done: NodeAction,
}

open_enum! {
    /// The action that a command has carried out on nodes.
    pub enum NodeAction {
        /// They have begun to hand over their work.
        Draining = "draining",
        Removed = "removed",
        /// A dry run has found that they can be removed.
        Checked = "checked",
        /// They no longer wait for lost nodes.
        Continued = "continued",
    }
}
