//! Corruption that a node has found in its files: what it is repairing, what has no good copy, and what it has repaired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidings_api::{ProblemInfo, ProblemKind, Severity, time_text};
use tidings_log::{CorruptedPart, RepairProgress};
use tidings_node::handle::reports::NodeReport;
use tidings_replica::Replica;
use tidings_types::id::TopicId;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;

use crate::problems::text::{count, problem};

/// How long a repair is reported.
const REPAIRED_FOR: Duration = Duration::from_secs(24 * 3_600);
/// The number of repairs since its start from which a node should get another disk.
const REPEATED_REPAIRS: u64 = 3;

/// The names of the topics that a replica repairs or has repaired.
pub(super) fn repaired_topics(replica: &Replica) -> BTreeMap<TopicId, String> {
    let repairs = replica.reader().repairs().get();
    let parts = repairs.open.keys().chain(repairs.finished.iter().map(|it| &it.part));
    let with_name = |topic| Some((topic, replica.state().topic(topic)?.name.to_string()));
    parts.filter_map(topic_of).filter_map(with_name).collect()
}

/// The problems of the node `name` at the wall time `now_ms`.
pub(super) fn corruption_problems(
    name: &str,
    node: &NodeReport,
    topics: &BTreeMap<TopicId, String>,
    now_ms: u64,
) -> Vec<ProblemInfo> {
    let corruption = NodeCorruption { name, node, topics };
    let mut problems = corruption.without_copy();
    if problems.is_empty() {
        problems.extend(corruption.corrupted());
    }
    problems.extend(corruption.repaired(now_ms));
    problems
}

struct NodeCorruption<'a> {
    name: &'a str,
    node: &'a NodeReport,
    topics: &'a BTreeMap<TopicId, String>,
}

/// The parts of one topic, or the other parts, of which no good copy was found.
#[derive(Default)]
struct Lost<'a> {
    parts: Vec<&'a CorruptedPart>,
    /// The nodes that could still have one.
    silent: BTreeSet<String>,
}

impl NodeCorruption<'_> {
    fn corrupted(&self) -> Option<ProblemInfo> {
        let Self { name, node, .. } = *self;
        let open = &node.log.repairs.open;
        if node.log.corruption.is_empty() && open.is_empty() {
            return None;
        }
        let (severity, detail, command) = if node.address.is_some() {
            let what =
                if open.is_empty() { "its files".to_owned() } else { self.list(open.keys()) };
            let detail = format!(
                "It is repairing {what} with copies from the other nodes. Meanwhile it still stores new events, but \
                 leads only if no healthy node can. If this persists, replace it while it is still running."
            );
            (Severity::Error, detail, "tidings node ls")
        } else {
            let detail = "No other node has a copy. Keep this node running, because it may not start again, and try a \
                          backup now: a running node can still read a store whose file was deleted. Keep the data \
                          directory and check the disk. See docs/operations/corruption.md for next steps.";
            (Severity::Critical, detail.to_owned(), "tidings service ls")
        };
        Some(ProblemInfo {
            detail,
            error: self.errors(),
            command: command.to_owned(),
            ..problem(severity, ProblemKind::Corrupted, format!("The data of {name} is corrupted"))
        })
    }

    /// One problem for each topic, and one for all other parts.
    fn without_copy(&self) -> Vec<ProblemInfo> {
        let mut by_topic = BTreeMap::<_, Lost<'_>>::new();
        for (part, progress) in &self.node.log.repairs.open {
            if let RepairProgress::NoCopy { silent } = progress {
                let lost =
                    by_topic.entry(topic_of(part).and_then(|it| self.topics.get(&it))).or_default();
                lost.parts.push(part);
                lost.silent.extend(silent.iter().map(ToString::to_string));
            }
        }
        by_topic
            .into_iter()
            .map(|(topic, lost)| self.no_good_copy(topic.map(String::as_str), lost))
            .collect()
    }

    fn no_good_copy(&self, topic: Option<&str>, Lost { parts, silent }: Lost<'_>) -> ProblemInfo {
        let name = self.name;
        let spans = parts.iter().filter_map(|part| match **part {
            CorruptedPart::Events { first, end, .. } => Some(span(first, end)),
            _ => None,
        });
        let spans = spans.collect::<Vec<_>>().join(" ");
        let what = match topic {
            Some(topic) => format!("offsets {spans} of {topic}"),
            None => self.list(parts.iter().copied()),
        };
        let (detail, command) = match topic {
            _ if !silent.is_empty() => (
                format!(
                    "Start {}, which may have one. {name} keeps asking, and then repairs itself. If that is not \
                     possible, see docs/operations/corruption.md.",
                    Vec::from_iter(silent).join(" and ")
                ),
                "tidings node ls".to_owned(),
            ),
            Some(topic) => (
                "Services, backups, erasures and new nodes are blocked at these events. Restore a backup, or give up \
                 exactly these events; all others are intact."
                    .to_owned(),
                format!("tidings topic give-up {topic} {spans} --dry-run"),
            ),
            None if parts.iter().any(|part| matches!(part, CorruptedPart::Rows(_))) => (
                "Services, backups, erasures and new nodes are blocked at these rows, and only a backup has them. \
                 Keep the data directories, and restore the backup. Alternatively, delete all data for the first \
                 service or topic named here, which unblocks the others. See docs/operations/corruption.md."
                    .to_owned(),
                "tidings backup restore --help".to_owned(),
            ),
            None => (
                "Keep the nodes running, and keep their data directories. See docs/operations/corruption.md for next \
                 steps."
                    .to_owned(),
                "tidings node ls".to_owned(),
            ),
        };
        ProblemInfo {
            detail,
            error: self.errors(),
            command,
            ..problem(
                Severity::Critical,
                ProblemKind::NoGoodCopy,
                format!("{name} finds no good copy of {what}"),
            )
        }
    }

    fn repaired(&self, now_ms: u64) -> Option<ProblemInfo> {
        let Self { name, node, .. } = *self;
        let repairs = &node.log.repairs;
        let at_start = node.log.repaired_files.iter().filter(|_| node.uptime < REPAIRED_FOR);
        let recent = || {
            repairs
                .finished
                .iter()
                .filter(|it| now_ms < it.at_ms.saturating_add(millis(REPAIRED_FOR)))
        };
        let parts: Vec<_> =
            at_start.cloned().chain(recent().map(|it| self.describe(&it.part))).collect();
        if parts.is_empty() {
            return None;
        }
        let n_repairs = repairs.n_finished + node.log.repaired_files.len() as u64;
        let (severity, advice, command) = match node.address {
            _ if n_repairs < REPEATED_REPAIRS => {
                (Severity::Warning, "Check its disk.", "tidings node ls".to_owned())
            }
            Some(_) => (
                Severity::Error,
                "Unless you know the cause, its disk is failing: replace the node.",
                format!("tidings node replace {name} --with NEW"),
            ),
            None => (
                Severity::Error,
                "Unless you know the cause, its disk is failing: move the node to another disk.",
                "tidings backup DIR".to_owned(),
            ),
        };
        let title = format!(
            "{name} has repaired {} of its data",
            count(n_repairs, "corrupted part", "corrupted parts")
        );
        Some(ProblemInfo {
            detail: format!(
                "No event was lost. {advice} This problem clears a day after the last repair."
            ),
            error: Some(format!("corrupted: {}", parts.join(", "))),
            since: recent().next().map(|it| time_text(it.at_ms)),
            command,
            ..problem(severity, ProblemKind::Repaired, title)
        })
    }

    /// The errors of the reads that have found corruption.
    fn errors(&self) -> Option<String> {
        Some(self.node.log.corruption.join("; ")).filter(|errors| !errors.is_empty())
    }

    fn list<'p>(&self, parts: impl Iterator<Item = &'p CorruptedPart>) -> String {
        parts.map(|part| self.describe(part)).collect::<Vec<_>>().join(", ")
    }

    fn describe(&self, part: &CorruptedPart) -> String {
        match (part, topic_of(part).and_then(|topic| self.topics.get(&topic))) {
            (&CorruptedPart::Events { first, end, .. }, Some(topic)) => {
                format!("offsets {} of {topic}", span(first, end))
            }
            _ => part.to_string(),
        }
    }
}

const fn topic_of(part: &CorruptedPart) -> Option<TopicId> {
    match *part {
        CorruptedPart::Events { topic, .. } => Some(topic),
        _ => None,
    }
}

/// Offsets as the command line takes them, such as `7` or `100-227`.
fn span(first: Offset, end: Offset) -> String {
    let first = first.get();
    let last = end.get().saturating_sub(1);
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}
