//! Gives every problem a metric, and a log line when it begins and when it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use tracing::{info, warn};

use crate::api::ProblemInfo;
use crate::metrics::{Metrics, ProblemLabel};

/// A problem that returns within this time is not logged again.
const ENDED_AFTER: Duration = Duration::from_secs(5);
/// Less severe problems are logged as information: events that are retried come and go all day.
const WARN_SEVERITY_MIN: u8 = 2;

/// The problems that were logged and have not ended.
#[derive(Debug, Default)]
pub(crate) struct ProblemLog {
    open: BTreeMap<ProblemLabel, OpenProblem>,
}

#[derive(Debug)]
struct OpenProblem {
    title: String,
    /// Monotonic time when it was last seen.
    seen: Duration,
}

impl ProblemLog {
    /// Takes all problems that exist now, the most severe first.
    pub(crate) fn update(&mut self, now: Duration, problems: &[ProblemInfo], metrics: &Metrics) {
        let mut current = BTreeMap::new();
        for problem in problems {
            current.entry(label(problem)).or_insert(problem);
        }
        self.open.retain(|label, OpenProblem { title, seen }| {
            if current.contains_key(label) {
                return true;
            }
            metrics.problem_severity.remove(label);
            let has_ended = *seen + ENDED_AFTER <= now;
            if has_ended {
                info!(kind = label.kind, subject = label.subject, "problem has ended: {title}");
            }
            !has_ended
        });
        for (label, problem) in current {
            metrics.problem_severity.get_or_create(&label).set(problem.severity.into());
            if !self.open.contains_key(&label) {
                log(&label, problem);
            }
            self.open.insert(label, OpenProblem { title: problem.title.clone(), seen: now });
        }
    }
}

/// What stays the same while a problem lasts. Its title may count events.
fn label(problem: &ProblemInfo) -> ProblemLabel {
    let subject = problem.service.as_deref().or(problem.node.as_deref()).unwrap_or("cluster");
    ProblemLabel { kind: problem.kind.clone(), subject: subject.to_owned() }
}

fn log(ProblemLabel { kind, subject }: &ProblemLabel, problem: &ProblemInfo) {
    let ProblemInfo { severity, title, detail, error, command, .. } = problem;
    if WARN_SEVERITY_MIN <= *severity {
        warn!(kind, subject, severity, error, command, "problem: {title}. {detail}");
    } else {
        info!(kind, subject, severity, error, command, "problem: {title}. {detail}");
    }
}
