//! Problems that a node finds in itself.
//!
//! The problems are part of the node's view, so the status of every node shows them, and each
//! problem has a metric and log lines.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SignedDuration;
use tidings_actors::cluster::OldReader;
use tidings_actors::time::clock_agreement::{ClockStatus, JUMP_WAIT, TOLERANCE_MS};
use tidings_api::{ProblemInfo, ProblemKind, Severity, time_text};
use tidings_config::quantity::show_rounded_size;
use tidings_link::cluster::CertificateStatus;
use tidings_link::cluster::certs::{AUTHORITY, CERTIFICATE};
use tidings_node::handle::reports::{BlockedThreads, NodeReport};
use tidings_node::schemas::SchemaReport;
use tidings_node::storage::LogReport;
use tidings_replica::{DiskSpeed, Replica};
use tidings_resources::descriptors;
use tidings_resources::shortage::Resource;
use tidings_types::id::{NodeId, TopicId};
use tidings_types::limits::LOW_MEMORY_BYTES_PER_SECOND;
use tidings_types::name::service_of;
use tidings_types::offset::LogIndex;

use crate::problems::corruption::{corruption_problems, repaired_topics};
use crate::problems::credentials::refused_service;
use crate::problems::disk::{Holding, disk_full, disk_slow, flushes_slow};
use crate::problems::quotas::quota_exceeded;
use crate::problems::schemas::schema_problems;
use crate::problems::service::Trouble;
use crate::problems::text::problem;

const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// A certificate is a problem from this many days before it expires.
const EXPIRY_WARNING_DAYS: u64 = 30;

/// The replica's findings about the history of its log, and about its disk.
#[derive(Debug)]
pub(crate) struct ReplicaFindings {
    /// See [`Replica::awaited`].
    awaited: Option<Vec<NodeId>>,
    /// See [`Replica::forks`]. Nodes that were removed are left out.
    forks: Vec<(NodeId, LogIndex)>,
    /// The holders that use the most disk space; empty unless the disk is full.
    largest: Vec<Holding>,
    disk_speed: DiskSpeed,
    /// See [`Replica::slow_flush`].
    slow_flush: Option<Duration>,
    /// The names of the topics in the record of repairs.
    repaired_topics: BTreeMap<TopicId, String>,
}

impl ReplicaFindings {
    pub(crate) fn of(replica: &Replica) -> Self {
        let is_current = |(peer, _): &(NodeId, _)| replica.removed().all(|it| it != *peer);
        let is_full = replica.reader().spare_bytes() == 0;
        let largest = if is_full { Holding::largest(replica.state()) } else { Vec::new() };
        Self {
            awaited: replica.awaited(),
            largest,
            disk_speed: replica.disk_speed(),
            slow_flush: replica.slow_flush(),
            repaired_topics: repaired_topics(replica),
            forks: replica.forks().filter(is_current).collect(),
        }
    }
}

/// The current problems of a node, at the wall time `now_ms`.
pub(crate) fn node_problems(
    node: &NodeReport,
    findings: &ReplicaFindings,
    schemas: &SchemaReport,
    now_ms: u64,
) -> Vec<ProblemInfo> {
    let name = &node.identity.node.to_string();
    let mut problems = Vec::new();
    problems.extend(disk_full(name, &node.log, &findings.largest));
    let slow_flushes = || findings.slow_flush.map(|flush_time| flushes_slow(name, flush_time));
    problems.extend(disk_slow(name, findings.disk_speed).or_else(slow_flushes));
    problems.extend(clocks_differ(name, node.clock));
    problems.extend(shortages(name, node));
    problems.extend(node.services.iter().filter_map(|(group, it)| {
        Some(Trouble::of(&it.state)?.problem(service_of(group).0, name, it.reason.as_ref()?))
    }));
    problems.extend(node.blocked_threads.as_ref().map(|it| handlers_blocked(name, it)));
    problems.extend(corruption_problems(name, node, &findings.repaired_topics, now_ms));
    problems.extend(checkpoint_failed(name, &node.log));
    problems.extend(archive_failed(name, &node.log));
    problems.extend(store_failed(name, &node.log));
    problems.extend(wipe_failed(name, &node.log));
    problems.extend(schema_problems(schemas));
    problems.extend(node.exceeded_quotas.iter().map(|(name, quota)| quota_exceeded(name, quota)));
    problems.extend(node.refused_services.iter().map(refused_service));
    problems.extend(node.old_readers.iter().map(old_reader));
    problems.extend(spans_not_exported(name, node));
    problems.extend(node.certificates.iter().flat_map(|it| certificates(name, it, now_ms)));
    problems.extend(findings.awaited.as_deref().map(|awaited| tail_cut(name, awaited)));
    // A peer that has halted has a problem of its own.
    let forks = findings.forks.iter().filter(|(peer, _)| !node.halted.contains_key(peer));
    problems.extend(forks.map(|&(peer, index)| fork(name, peer, index)));
    for problem in &mut problems {
        problem.node = Some(name.clone());
    }
    problems
}

fn handlers_blocked(name: &str, blocked: &BlockedThreads) -> ProblemInfo {
    ProblemInfo {
        detail: format!(
            "All of its service threads are blocked by {}. {name} leaves the services that another node can run, and \
             rejoins them once its handlers are unblocked. If this persists, restart {name}. Move blocking calls \
             into `spawn_blocking`.",
            blocked.handlers
        ),
        command: "tidings service ls".to_owned(),
        ..problem(
            Severity::Error,
            ProblemKind::HandlersBlocked,
            format!("The handlers of {name} are blocked"),
        )
    }
}

fn clocks_differ(name: &str, clock: ClockStatus) -> Option<ProblemInfo> {
    let ClockStatus { offset_ms, has_jumped, dissent } = clock;
    let (severity, title, detail) = match dissent {
        Some((peer, ahead_ms)) => (
            Severity::Error,
            format!("The clocks of {name} and {peer} differ"),
            format!(
                "{peer} is {}, and there is no third node to break the tie. Scheduled events can be early or late. \
                 Correct the wrong clock, or start the missing nodes.",
                offset_text(ahead_ms)
            ),
        ),
        None if offset_ms.unsigned_abs() <= TOLERANCE_MS => return None,
        None if has_jumped => (
            Severity::Warning,
            format!("The clock of {name} has jumped and is {}", offset_text(offset_ms)),
            format!(
                "Scheduled events follow the old time until the new one has held for {} minutes. If the new time is \
                 right, restart the node to adopt it immediately.",
                JUMP_WAIT.as_secs() / 60
            ),
        ),
        None => (
            Severity::Warning,
            format!("The clock of {name} is {}", offset_text(offset_ms)),
            format!(
                "{name} uses the time that the nodes agree on instead, but a second wrong clock could shift scheduled \
                 events. Synchronize its machine's clock with NTP."
            ),
        ),
    };
    let command = "tidings event scheduled".to_owned();
    Some(ProblemInfo { detail, command, ..problem(severity, ProblemKind::ClocksDiffer, title) })
}

/// Such as `1h 30m ahead`, rounded to seconds.
fn offset_text(ahead_ms: i64) -> String {
    let seconds = (ahead_ms.saturating_abs().saturating_add(500)) / 1_000;
    let direction = if ahead_ms < 0 { "behind" } else { "ahead" };
    format!("{:#} {direction}", SignedDuration::from_secs(seconds))
}

fn checkpoint_failed(name: &str, log: &LogReport) -> Option<ProblemInfo> {
    let error = log.checkpoint_error.clone()?;
    Some(ProblemInfo {
        detail: "Until it can, retention frees no disk space there, and its next start takes longer. Check the ckpt \
                 directory in its data directory."
            .to_owned(),
        error: Some(error),
        command: "tidings node ls".to_owned(),
        ..problem(
            Severity::Error,
            ProblemKind::CheckpointFailed,
            format!("{name} cannot write checkpoints"),
        )
    })
}

fn archive_failed(name: &str, log: &LogReport) -> Option<ProblemInfo> {
    Some(ProblemInfo {
        detail: "Until it can, it keeps its whole log, and cannot install a snapshot. No event is lost. Free some \
                 disk space, or check the archive directory in its data directory."
            .to_owned(),
        error: Some(log.archive_error.clone()?),
        command: "tidings node ls".to_owned(),
        ..problem(Severity::Error, ProblemKind::ArchiveFailed, format!("{name} cannot move events to its archive"))
    })
}

fn store_failed(name: &str, log: &LogReport) -> Option<ProblemInfo> {
    Some(ProblemInfo {
        detail: "Until it can, it keeps new rows in memory and writes no checkpoint. Near 128 MiB it stops accepting \
                 rows. No row is lost. Free some disk space, or check the store directory in its data directory."
            .to_owned(),
        error: Some(log.store_error.clone()?),
        command: "tidings node ls".to_owned(),
        ..problem(Severity::Error, ProblemKind::StoreFailed, format!("{name} cannot use its store file"))
    })
}

fn wipe_failed(name: &str, log: &LogReport) -> Option<ProblemInfo> {
    Some(ProblemInfo {
        detail: "No read returns the erased data, but its bytes remain in this node's files. A wipe needs space for a \
                 second copy of store/rows.redb. Free some disk space, or replace the node. It retries at least \
                 every two minutes."
            .to_owned(),
        error: Some(log.wipe_error.clone()?),
        command: "tidings node ls".to_owned(),
        ..problem(Severity::Error, ProblemKind::WipeFailed, format!("{name} cannot wipe erased data from its files"))
    })
}

/// The problem of a client that reads a service's state with an older type.
fn old_reader(OldReader { group, version, supported, name }: &OldReader) -> ProblemInfo {
    let name = name.as_deref().unwrap_or("A client");
    ProblemInfo {
        detail: format!(
            "It has read a state of version {version}, and supports versions up to {supported}. Deploy it with the new \
             state type. Next time, deploy readers before the service."
        ),
        service: Some(group.to_string()),
        command: format!("tidings state ls {group}"),
        ..problem(
            Severity::Warning,
            ProblemKind::UnreadableState,
            format!("{name} is too old to read the state of {group}"),
        )
    }
}

fn spans_not_exported(name: &str, node: &NodeReport) -> Option<ProblemInfo> {
    Some(ProblemInfo {
        detail: "Its spans are dropped, and its events are not affected. Check the OpenTelemetry collector, and \
                 OTEL_EXPORTER_OTLP_ENDPOINT on this node."
            .to_owned(),
        error: Some(node.span_export_error.clone()?),
        command: "tidings status".to_owned(),
        ..problem(Severity::Notice, ProblemKind::SpansNotExported, format!("{name} cannot export spans"))
    })
}

/// The kinds of problem before and after a certificate has expired.
struct ExpiryKinds {
    expires: ProblemKind,
    expired: ProblemKind,
}

const OF_CERTIFICATE: ExpiryKinds = ExpiryKinds {
    expires: ProblemKind::CertificateExpires,
    expired: ProblemKind::CertificateExpired,
};
const OF_AUTHORITY: ExpiryKinds =
    ExpiryKinds { expires: ProblemKind::AuthorityExpires, expired: ProblemKind::AuthorityExpired };

fn certificates(name: &str, status: &CertificateStatus, now_ms: u64) -> Vec<ProblemInfo> {
    let expiry = |kinds: ExpiryKinds, what, file, advice, expires_ms: u64| {
        let left_ms = expires_ms.saturating_sub(now_ms);
        let (severity, kind, expires) = match left_ms.div_ceil(DAY_MS) {
            0 => (Severity::Critical, kinds.expired, "has expired".to_owned()),
            1 => (Severity::Error, kinds.expires, "expires within a day".to_owned()),
            n @ ..=7 => (Severity::Error, kinds.expires, format!("expires within {n} days")),
            n @ ..=EXPIRY_WARNING_DAYS => {
                (Severity::Warning, kinds.expires, format!("expires within {n} days"))
            }
            _ => return None,
        };
        let path = status.dir.join(file);
        let until = time_text(expires_ms);
        Some(ProblemInfo {
            detail: format!("{} is valid until {until}. {advice}", path.display()),
            command: "tidings node certs show".to_owned(),
            ..problem(severity, kind, format!("The {what} of {name} {expires}"))
        })
    };
    let renew = "Without a valid certificate, the node cannot restart or reconnect. Renew it with `tidings node certs \
                 create --renew` or your own authority; the node picks up new files automatically.";
    let change =
        "Switch to a new authority, as described under Certificates in docs/operations/cluster.md.";
    let own = expiry(OF_CERTIFICATE, "certificate", CERTIFICATE, renew, status.own_expires_ms);
    let authority = expiry(
        OF_AUTHORITY,
        "certificate authority",
        AUTHORITY,
        change,
        status.authority_expires_ms,
    );
    // Once the certificate has expired, that is also the error of reading it again.
    let error = status.error.clone().filter(|_| now_ms < status.own_expires_ms);
    let invalid = error.map(|error| ProblemInfo {
        detail: "The node keeps working, but cannot restart with these files.".to_owned(),
        error: Some(error),
        command: "tidings node certs show".to_owned(),
        ..problem(
            Severity::Error,
            ProblemKind::CertificateInvalid,
            format!("The certificate files of {name} are wrong"),
        )
    });
    let own = own.map(|own| ProblemInfo { error: status.error.clone(), ..own });
    [own, authority, invalid].into_iter().flatten().collect()
}

/// One problem for each resource that the process is short of.
fn shortages(name: &str, node: &NodeReport) -> Vec<ProblemInfo> {
    let mut resources = node.shortages.clone();
    if node.log.lacks_descriptor && !resources.contains(&Resource::FileDescriptors) {
        resources.push(Resource::FileDescriptors);
    }
    resources.into_iter().map(|resource| shortage(name, resource, node)).collect()
}

fn shortage(name: &str, resource: Resource, node: &NodeReport) -> ProblemInfo {
    let is_paused = node.log.lacks_descriptor;
    let (severity, kind, title, detail) = match resource {
        Resource::FileDescriptors => (
            if is_paused { Severity::Outage } else { Severity::Critical },
            ProblemKind::OutOfFileDescriptors,
            "has run out of file descriptors",
            format!(
                "{} Find the service that leaks files or sockets, or raise the limit of {} open files (`ulimit -n`, \
                 `LimitNOFILE`). Nothing is lost, and the node recovers automatically.",
                if is_paused {
                    "Publishing is paused there."
                } else {
                    "The node is using its reserve, but its services cannot open any."
                },
                descriptors::limit()
            ),
        ),
        Resource::HttpConnections => (
            Severity::Error,
            ProblemKind::OutOfHttpConnections,
            "has too many HTTP connections",
            format!(
                "Idle connections are closed early, and new clients may get 429. Find the clients that hold them. A \
                 node allows half of its {} open files for connections, up to 4,096, and one address may use a \
                 quarter of those.",
                descriptors::limit()
            ),
        ),
        Resource::ClusterConnections => (
            Severity::Warning,
            ProblemKind::OutOfClusterConnections,
            "has too many unknown connections at its cluster port",
            "They present no certificate, and the oldest ones are closed. Restrict that port to the other nodes."
                .to_owned(),
        ),
        Resource::Threads => (
            Severity::Error,
            ProblemKind::OutOfThreads,
            "cannot start threads",
            "Blocking work waits for the existing threads. Find the service that leaks threads, or raise the limit on \
             tasks (`ulimit -u`, `TasksMax`) or on memory."
                .to_owned(),
        ),
        Resource::BlockingThreads => (
            Severity::Error,
            ProblemKind::OutOfBlockingThreads,
            "has no idle thread for blocking work",
            "`spawn_blocking` tasks have been waiting for seconds. Find the service whose blocking calls do not \
             return, or check whether the disk is stalling."
                .to_owned(),
        ),
        Resource::Memory => (
            Severity::Error,
            ProblemKind::LowMemory,
            "is low on memory",
            format!(
                "It uses {} of its {} budget, so the cluster throttles publishers to {} per second. Handlers \
                 continue, and nothing is lost. Raise its container's memory limit or `node.memory`, or find the \
                 service in its process that holds the memory.",
                show_rounded_size(node.resident_bytes),
                show_rounded_size(node.memory_budget_bytes),
                show_rounded_size(LOW_MEMORY_BYTES_PER_SECOND.into())
            ),
        ),
    };
    let command = match resource {
        Resource::HttpConnections | Resource::ClusterConnections | Resource::Memory => {
            "tidings status"
        }
        _ => "tidings service tree",
    };
    let command = command.to_owned();
    ProblemInfo { detail, command, ..problem(severity, kind, format!("{name} {title}")) }
}

fn tail_cut(name: &str, awaited: &[NodeId]) -> ProblemInfo {
    let cause = format!(
        "At startup, {name} truncated the end of its log, which was incomplete or corrupted."
    );
    let names: Vec<_> = awaited.iter().map(ToString::to_string).collect();
    if names.is_empty() {
        return ProblemInfo {
            detail: format!("{cause} It votes again when it has caught up from a leader."),
            command: "tidings node ls".to_owned(),
            ..problem(Severity::Error, ProblemKind::TailCut, format!("{name} waits for a leader"))
        };
    }
    let nodes = names.join(" and ");
    ProblemInfo {
        detail: format!(
            "{cause} Acknowledged events may now be only on {nodes}, so {name} votes again when it has caught up from \
             a leader or has heard from all voters. Start {nodes}. Continue without a node only if it is lost for \
             good: any events stored only on that node are then lost. See `tidings node continue-without --help`."
        ),
        command: "tidings node ls".to_owned(),
        ..problem(
            Severity::Error,
            ProblemKind::TailCut,
            format!("{name} waits for {nodes} before it votes"),
        )
    }
}

fn fork(name: &str, peer: NodeId, index: LogIndex) -> ProblemInfo {
    if index == LogIndex::ZERO {
        return ProblemInfo {
            detail:
                "They were started with different nodes in cluster.nodes, so they do not elect each other. Correct \
                 the setting and restart the node. A node that joins a running cluster must not list itself there."
                    .to_owned(),
            command: "tidings config show".to_owned(),
            ..problem(
                Severity::Critical,
                ProblemKind::HistoryForked,
                format!("{name} and {peer} have different first voters"),
            )
        };
    }
    ProblemInfo {
        detail: format!(
            "{peer} has committed entry {index}, and the log of {name} does not have that entry: data directories \
             were restored from old copies, or nodes have lost data. The two cannot work together, and a node halts \
             if its history differs from the leader's. Keep the data directory of a halted node: it may hold \
             acknowledged events that the others lack. Then replace the node."
        ),
        command: "tidings node ls".to_owned(),
        ..problem(
            Severity::Critical,
            ProblemKind::HistoryForked,
            format!("{peer} has another history than {name}"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_a_problem_from_30_days_before_they_expire() {
        let found = |day, error: Option<&str>| {
            let status = CertificateStatus {
                dir: "certs".into(),
                own_expires_ms: 100 * DAY_MS,
                authority_expires_ms: 125 * DAY_MS,
                error: error.map(str::to_owned),
            };
            let found = certificates("n2", &status, day * DAY_MS).into_iter();
            found
                .map(|it| format!("{} {}: {}", it.severity.level(), it.kind, it.title))
                .collect::<Vec<_>>()
        };
        assert_eq!(found(69, None), [""; 0]);
        let own = "2 certificate_expires: The certificate of n2 expires within 30 days";
        assert_eq!(found(70, None), [own]);
        let expired = [
            "4 certificate_expired: The certificate of n2 has expired",
            "2 authority_expires: The certificate authority of n2 expires within 25 days",
        ];
        assert_eq!(found(100, Some("tls.crt has expired")), expired);
        let invalid = "3 certificate_invalid: The certificate files of n2 are wrong";
        assert_eq!(found(1, Some("tls.key is missing")), [invalid]);
    }
}
