//! Gives every problem a metric, and a log line when it begins and when it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_actors::status::bridge::bridge_name;
use tidings_api::{ProblemInfo, ProblemKind, Severity};
use tracing::{info, warn};

use crate::metrics::{Metrics, ProblemLabel};

/// The time after which a problem that is no longer seen has ended. A problem that returns within this time is not
/// logged again.
const ENDED_AFTER: Duration = Duration::from_secs(5);
/// The time that a node may take to find its peers. A node that has just started, or was suspended for this long, has
/// no links and no leader yet. It logs that only after this time.
const STARTING: Duration = Duration::from_secs(5);
/// The lowest severity that is logged as a warning. Less severe problems are logged as information: events that are
/// retried come and go all day.
const WARN_SEVERITY_MIN: Severity = Severity::Warning;

/// The problems that have not ended.
#[derive(Debug, Default)]
pub(crate) struct ProblemLog {
    open: BTreeMap<ProblemLabel, OpenProblem>,
    /// The uptime of the last update, and the uptime of the first update after a long gap.
    updated: Duration,
    resumed: Duration,
}

#[derive(Debug)]
struct OpenProblem {
    /// The title of the problem. It is logged when the problem ends, which an erasure can cause. So no title may name a
    /// key.
    title: String,
    /// The uptime at which it was last seen.
    seen: Duration,
    is_logged: bool,
}

impl ProblemLog {
    /// Takes all problems that exist now, the most severe first. `now` is the node's uptime.
    pub(crate) fn update(&mut self, now: Duration, problems: &[ProblemInfo], metrics: &Metrics) {
        if now > std::mem::replace(&mut self.updated, now) + STARTING {
            self.resumed = now;
        }
        let mut current = BTreeMap::new();
        for problem in problems {
            current.entry(label(problem)).or_insert(problem);
        }
        self.open.retain(|label, OpenProblem { title, seen, is_logged }| {
            if current.contains_key(label) {
                return true;
            }
            metrics.problem_severity.remove(label);
            let has_ended = now >= *seen + ENDED_AFTER;
            if has_ended && *is_logged {
                info!(kind = label.kind, subject = label.subject, "problem has ended: {title}");
            }
            !has_ended
        });
        for (label, problem) in current {
            metrics.problem_severity.get_or_create(&label).set(problem.severity.level().into());
            let is_expected = now < self.resumed + STARTING
                && matches!(
                    problem.kind,
                    ProblemKind::Unavailable | ProblemKind::NodeDown | ProblemKind::NotCatchingUp
                );
            let was_logged = self.open.get(&label).is_some_and(|open| open.is_logged);
            if !is_expected && !was_logged {
                log(&label, problem);
            }
            let title = problem.title.clone();
            self.open.insert(
                label,
                OpenProblem { title, seen: now, is_logged: was_logged || !is_expected },
            );
        }
    }
}

/// The part of a problem that stays the same while the problem lasts. Its title may count events.
fn label(problem: &ProblemInfo) -> ProblemLabel {
    let subject = problem.base_service.as_deref().or(problem.node.as_deref()).unwrap_or("cluster");
    ProblemLabel { kind: problem.kind.to_string(), subject: subject.to_owned() }
}

fn log(ProblemLabel { kind, subject }: &ProblemLabel, problem: &ProblemInfo) {
    let ProblemInfo { severity, title, detail, error, command, .. } = problem;
    let error = match bridge_name(subject) {
        // Further lines are the answer of another system, which can quote an event.
        Some(_) => error.as_deref().and_then(|error| error.lines().next()),
        None => error.as_deref(),
    };
    if *severity >= WARN_SEVERITY_MIN {
        warn!(kind, subject, %severity, error, command, "problem: {title}. {detail}");
    } else {
        info!(kind, subject, %severity, error, command, "problem: {title}. {detail}");
    }
}
