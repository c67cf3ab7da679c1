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

/// The cluster's live state, as one node sees it.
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
    /// The cluster's cell details, if it shares topics with other clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<CellInfo>,
}

/// A cluster node's last self-reported status.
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
    /// Where it listens for service instances: `host:port`. `None` if it accepts none.
    pub instances_address: Option<String>,
    pub member: Membership,
    /// Drain progress, if the node is handing over its work.
    pub drain: Option<DrainState>,
    /// Raft term.
    pub term: u64,
    /// Elections that it has won since it started.
    pub elections_won: u64,
    /// Version of tidings.
    pub version: String,
    /// The cluster version that it has applied, or 0 if it has never responded.
    pub cluster_version: u16,
    /// The highest cluster version that its binary and its `cluster.version_max` setting allow.
    pub cluster_version_max: u16,
    pub uptime_ms: u64,
    /// Index of the last log entry that it has applied.
    pub applied_index: u64,
    /// Log entries that other nodes have applied and this node has not.
    pub entries_behind: u64,
    /// The round-trip time to the responding node. `None` for that node itself.
    pub round_trip_us: Option<u64>,
    /// Bytes that were sent to the node and are not confirmed yet.
    pub bytes_in_flight: u64,
    /// Why there is no link to it, or why the last link ended.
    pub link_error: Option<String>,
    /// Why it halted permanently, if it was able to tell the responding node.
    pub halt_reason: Option<String>,
    /// The p99 fsync latency of recent log writes.
    pub fsync_p99_us: Option<u64>,
    /// Size of the log on disk.
    pub log_bytes: u64,
    pub disk_free_bytes: Option<u64>,
    pub disk_space: DiskSpaceState,
    /// Whether publishing and delivery continue if it stops now.
    pub safe_to_stop: bool,
    /// Why the node is or is not safe to stop.
    pub safe_to_stop_reason: String,
    /// Whether it runs under `tidings up`, so that `tidings chaos revive` can start it.
    pub can_revive: bool,
    /// The node's problems while it is running. They also appear among the cluster's problems.
    pub problems: Vec<ProblemInfo>,
}

open_enum! {
    /// Whether a node is reachable from the responding node.
    pub enum NodeState {
        Up = "up",
        /// There is no link to it.
        Unreachable = "unreachable",
        /// It is connected, but does not respond.
        NotResponding = "not_responding",
    }
}

open_enum! {
    /// A node's Raft role. Empty if the node has never responded.
    pub enum NodeRole {
        Leader = "leader",
        Follower = "follower",
        Candidate = "candidate",
        /// It detected corruption, and neither votes nor responds.
        Halted = "halted",
    }
}

open_enum! {
    /// How a node belongs to its cluster.
    pub enum Membership {
        Voter = "voter",
        /// It receives the log and does not vote.
        Learner = "learner",
        /// It is not part of the cluster yet.
        Joining = "joining",
    }
}

open_enum! {
    /// A node's progress in handing over its work.
    pub enum DrainState {
        Draining = "draining",
        Drained = "drained",
    }
}

open_enum! {
    /// How a node's free disk space affects it. Empty if the node has never responded.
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
    /// The latest error message.
    pub error: Option<String>,
    /// When the problem began, RFC 3339.
    pub since: Option<String>,
    /// The service's name without a broadcast suffix: `users` for `users.n1`.
    pub base_service: Option<String>,
    /// The service that the command applies to.
    pub service: Option<String>,
    pub node: Option<String>,
    /// A suggested command. It never deletes data or redelivers settled events.
    pub command: String,
}

open_enum! {
    /// The machine-readable kind of a problem. `docs/reference/http.md` explains each kind.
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
        NodeUnreached = "node_unreached",
        Restarting = "restarting",
        CannotStart = "cannot_start",
        Stopped = "stopped",
        InstancesNotAdmitted = "instances_not_admitted",
        NotRunning = "not_running",
        EventsLost = "events_lost",
        Retrying = "retrying",
        StuckWork = "stuck_work",
        StuckCancellation = "stuck_cancellation",
        DivergedRuns = "diverged_runs",
        WorkflowDeadlock = "workflow_deadlock",
        FailedRuns = "failed_runs",
        UnreceivedSignals = "unreceived_signals",
        PausedKeys = "paused_keys",
        DeadLetters = "dead_letters",
    }
}

/// A past occurrence that an operator may want to review.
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
        /// An operator made a change, which the audit topic records.
        Change = "change",
    }
}

/// The last hour as this node saw it, oldest value first.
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
    /// The version of the formats and messages in use. It increases when all nodes agree on a higher one.
    pub cluster_version: u16,
    /// The cluster's cell details, if it shares topics with other clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<CellInfo>,
    /// The cluster's origin, if it was created by a restore or recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredInfo>,
    /// How many times the node has started with this data directory.
    pub incarnation: u64,
    /// The readiness checks.
    pub checks: Vec<CheckInfo>,
    /// The problems of the whole cluster, most severe first.
    pub problems: Vec<ProblemInfo>,
    pub role: NodeRole,
    /// The current leader, as far as this node knows.
    pub leader: Option<String>,
    /// All nodes of the cluster, including this node.
    pub nodes: Vec<NodeInfo>,
    /// The open service instances.
    pub instances: Vec<InstanceInfo>,
    /// A name for a new node. Removed nodes' names are never reused.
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

/// The lost cluster that this cluster was restored from, and how far its erasures and revocations were applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoredInfo {
    /// The lost cluster's ID.
    pub from_cluster: String,
    /// The lost cluster's erasures are known up to this time, RFC 3339. Data that it erased later may be back.
    pub erasures_known_until: String,
    /// The lost cluster's revocations are known up to this time, RFC 3339. Secrets and permissions that it revoked
    /// later may be valid again.
    pub revocations_known_until: String,
}

/// One readiness check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckInfo {
    pub check: String,
    pub ok: bool,
    /// Whether the checked component is only partly working: a bridge cannot reach its broker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_degraded: bool,
    /// Why it fails, or the current value.
    pub detail: String,
}

/// The readiness probe's query. If `verbose` is set to any value, the probe responds with a [`ReadinessInfo`].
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
    /// Validates the request without changing anything.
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

/// The nodes that a command affected.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeChangeInfo {
    pub nodes: Vec<String>,
    pub done: NodeAction,
}

open_enum! {
    /// What a command did to the nodes.
    pub enum NodeAction {
        /// They started handing over their work.
        Draining = "draining",
        Removed = "removed",
        /// A dry run found that they can be removed.
        Checked = "checked",
        /// They no longer wait for lost nodes.
        Continued = "continued",
    }
}
