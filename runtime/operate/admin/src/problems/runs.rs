//! The problems of workflows: failed runs, dropped signals, and runs that wait for each other.

use std::collections::BTreeMap;
use std::time::Duration;

use tidings_api::{
    CommandLine, ProblemInfo, ProblemKind, ServiceInfo, Severity, UnreceivedSignalsInfo,
};

use crate::problems::text::{count, problem, quoted};

/// The runs of a cycle that its problem names.
const NAMED_RUNS_MAX: usize = 5;

/// An open run that waits for replies.
pub(crate) struct AskingRun {
    pub(crate) service: String,
    pub(crate) key: String,
    pub(crate) id: String,
    /// The tokens of the asks that wait for this run, or for a run that is queued behind it.
    pub(crate) askers: Vec<String>,
}

/// The latest search for a deadlock.
pub(crate) struct DeadlockCheck {
    pub(crate) at: Duration,
    /// The queued runs and the open asks at that time.
    pub(crate) counts: [u64; 2],
    pub(crate) problem: Option<ProblemInfo>,
}

pub(crate) fn failed_runs(service: &ServiceInfo) -> Option<ProblemInfo> {
    let n_failed = service.runs.filter(|runs| runs.failed > 0)?.failed;
    let name = &service.name;
    let title = format!("{name}: {} recently", count(n_failed, "run failed", "runs failed"));
    Some(ProblemInfo {
        detail: "A failed workflow run is not retried. Its timeline shows the error and any compensation, and `tidings \
                 workflow restart` starts it again, which also takes it off this list.".to_owned(),
        base_service: Some(service.base_service.clone()),
        service: Some(name.clone()),
        command: format!("tidings workflow ls {name} --status failed"),
        ..problem(Severity::Notice, ProblemKind::FailedRuns, title)
    })
}

pub(crate) fn unreceived_signals(service: &ServiceInfo) -> Option<ProblemInfo> {
    let UnreceivedSignalsInfo { signals, last_event } = service.unreceived_signals.as_ref()?;
    let name = &service.name;
    let title =
        format!("{name}: {} no run recently", count(*signals, "signal reached", "signals reached"));
    Some(ProblemInfo {
        detail: format!(
            "Each arrived after its run had finished, or its run ended without receiving it. That is harmless for a \
             double click. The latest was dropped while {name} handled {last_event}, whose key names the run."
        ),
        base_service: Some(service.base_service.clone()),
        service: Some(name.clone()),
        command: format!("tidings event show {last_event}"),
        ..problem(Severity::Notice, ProblemKind::UnreceivedSignals, title)
    })
}

/// Names one cycle among these runs, which are keyed by their asks' tokens.
pub(crate) fn deadlock(mut runs: BTreeMap<String, AskingRun>) -> Option<ProblemInfo> {
    // A depth-first search from each run to its askers. A run without an untried asker is in no cycle.
    let mut path: Vec<(String, AskingRun)> = Vec::new();
    let cycle = loop {
        let Some((_, last)) = path.last_mut() else {
            path.push(runs.pop_first()?);
            continue;
        };
        let Some(asker) = last.askers.pop() else {
            path.pop();
            continue;
        };
        if let Some(start) = path.iter().position(|(token, _)| *token == asker) {
            break path.split_off(start);
        }
        path.extend(runs.remove_entry(&asker));
    };
    let (_, first) = cycle.last()?;
    let named = cycle.iter().rev().take(NAMED_RUNS_MAX);
    let mut names: Vec<_> = named
        .map(|(_, it)| format!("{} ({}, key {})", quoted(&it.id), it.service, quoted(&it.key)))
        .collect();
    if cycle.len() > NAMED_RUNS_MAX {
        names.push(format!("a chain of {} more", cycle.len() - NAMED_RUNS_MAX));
    }
    let title = format!("{}: workflow runs wait for each other", first.service);
    Some(ProblemInfo {
        detail: format!(
            "Each of these runs waits for the next one's key, and the last for the first one's: {}. A key runs one \
             workflow at a time, so they wait until an ask times out. Cancel one of them, and ask an ordinary \
             handler or send a signal instead.",
            names.join(", ")
        ),
        base_service: Some(first.service.clone()),
        service: Some(first.service.clone()),
        command: CommandLine::new("tidings workflow show")
            .operand(&first.service)
            .operand(&first.key)
            .to_string(),
        ..problem(Severity::Error, ProblemKind::WorkflowDeadlock, title)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a run, followed by its askers.
    fn cycle_in(graph: &str) -> Option<String> {
        let runs = graph.split(' ').map(|word| {
            let (id, askers) = word.split_at(1);
            let askers = askers.chars().map(String::from).collect();
            (
                id.to_owned(),
                AskingRun { service: "s".into(), key: "k".into(), id: id.into(), askers },
            )
        });
        let detail = deadlock(runs.collect())?.detail;
        Some(detail.split('"').skip(1).step_by(4).collect())
    }

    #[test]
    fn only_the_runs_of_a_cycle_are_named() {
        assert_eq!(cycle_in("abc bd cd dx"), None);
        assert_eq!(cycle_in("ab ba").unwrap(), "ba");
        assert_eq!(cycle_in("ab bce cd db e").unwrap(), "dcb");
    }
}
