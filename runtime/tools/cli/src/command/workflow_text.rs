//! Formats workflow runs for people.

use std::time::Duration;

use tidings::api::{
    CommandLine, OperationInfo, OperationKind, RestartedRunInfo, RunCounts, RunDetail, RunInfo,
    RunStatus, RunWaitInfo, SignalTypeInfo, printable, time_text,
};
use tidings_command::output::{count, count_noun, table};

use crate::command::event_text::{activity, duration, excerpt};

pub(super) const LIST_HEADER: [&str; 7] =
    ["SERVICE", "KEY", "ID", "WORKFLOW", "STATUS", "SINCE", "DETAIL"];
const TIMELINE_HEADER: [&str; 6] = ["STARTED", "KIND", "NAME", "STATE", "TIME", "VALUE"];
const RESTART_HEADER: [&str; 4] = ["KIND", "NAME", "STATE", "IN THE NEW RUN"];
const SIGNAL_HEADER: [&str; 3] = ["BUFFERED-SIGNAL", "ARRIVED", "DATA"];

pub(super) fn run_command(verb: &str, service: &str, key: &str, id: &str) -> String {
    let command = CommandLine::new(format!("tidings workflow {verb}"));
    command.operand(service).operand(key).option("--id", id).to_string()
}

pub(super) fn counts(runs: RunCounts) -> String {
    let [open, queued, finished, failed] =
        [runs.open, runs.queued, runs.finished, runs.failed].map(count);
    format!("{open} open   {queued} queued   {finished} finished recently ({failed} failed)")
}

pub(super) fn cells(service: &str, run: &RunInfo, now_ms: u64) -> Vec<String> {
    let mut detail = situation(run, now_ms);
    detail.extend(run.error.as_deref().map(excerpt));
    vec![
        service.to_owned(),
        excerpt(&run.key),
        run.id.clone(),
        run.workflow.clone(),
        run.status.to_string(),
        time_between(run.since_ms, now_ms),
        detail.join("; "),
    ]
}

pub(super) fn show(detail: &RunDetail) -> String {
    let RunDetail { run, now_ms, .. } = detail;
    let age = time_between(run.since_ms, *now_ms);
    let since = if run.status.is_finished() { format!("{age} ago") } else { format!("for {age}") };
    let mut status = vec![format!("{} {since}", run.status)];
    status.extend(situation(run, *now_ms));
    let mut lines = vec![
        format!(
            "run {}  key={}  {}  started {}",
            run.id,
            run.key,
            run.workflow,
            time_text(run.started_ms)
        ),
        status.join("; "),
    ];
    lines.extend(run.error.iter().map(|error| format!("error: {error}")));
    lines.extend(
        run.event.iter().map(|it| format!("event: {}@{}  {}", it.topic, it.offset, it.kind)),
    );
    lines.extend(detail.input.iter().map(|json| format!("input: {json}")));
    lines.extend(detail.result.iter().map(|json| format!("result: {json}")));
    if !detail.receives.is_empty() && !run.status.is_finished() {
        lines.push(format!("receives: {}", signal_types(&detail.receives)));
    }
    if detail.unreceived_signals > 0 {
        lines.push(format!(
            "ended without receiving {}",
            count_noun(detail.unreceived_signals, "signal")
        ));
    }
    lines.extend(detail.restarted_as.iter().map(|id| format!("restarted as run {id}")));
    if detail.generation > 0 {
        lines.push(format!("continued as new {}", count_noun(detail.generation, "time")));
    }
    if detail.omitted_operations > 0 {
        lines.push(format!(
            "not shown: {}",
            count_noun(detail.omitted_operations, "earlier operation")
        ));
    }
    let lines: Vec<_> = lines.iter().map(|line| printable(line)).collect();
    let mut paragraphs = vec![lines.join("\n")];
    if !detail.timeline.is_empty() {
        paragraphs.push(table(&TIMELINE_HEADER, detail.timeline.iter().map(operation_cells)));
    }
    if !detail.signals.is_empty() {
        let rows = detail.signals.iter().map(|signal| {
            let data = signal.data.as_ref().map(|json| excerpt(json.get()));
            vec![signal.kind.clone(), time_text(signal.arrived_ms), data.unwrap_or_default()]
        });
        paragraphs.push(table(&SIGNAL_HEADER, rows));
    }
    paragraphs.join("\n\n")
}

/// What a restart has begun, or would begin.
pub(super) fn restart(done: &RestartedRunInfo) -> String {
    let id = printable(&done.id);
    let kept = count_noun(done.kept, "operation");
    let mut paragraphs = vec![match &done.new_id {
        Some(new_id) => {
            format!("restarted run {id} as run {}, which replays {kept}", printable(new_id))
        }
        None => format!("a restart of run {id} would replay {kept}"),
    }];
    if !done.repeated.is_empty() {
        let rows = done.repeated.iter().map(|operation| {
            let effect = match operation.kind {
                OperationKind::Step if operation.outcome_unknown => {
                    "is called again, with its old idempotency key"
                }
                OperationKind::Step => "is called again, with a new idempotency key",
                OperationKind::Once => "changes state, emits or replies again",
                OperationKind::Receive if operation.event_type.is_some() => "gets its signal again",
                OperationKind::Ask => "sends new requests",
                _ => "waits again",
            };
            vec![
                operation.kind.to_string(),
                operation.name.clone(),
                operation.state.to_string(),
                effect.to_owned(),
            ]
        });
        paragraphs.push(table(&RESTART_HEADER, rows));
    }
    if done.omitted > 0 {
        paragraphs.push(format!("not shown: {}", count_noun(done.omitted, "later operation")));
    }
    paragraphs.join("\n\n")
}

pub(super) fn signal_types(receives: &[SignalTypeInfo]) -> String {
    receives.iter().map(|it| it.kind.as_str()).collect::<Vec<_>>().join(", ")
}

/// What a run does or waits for.
fn situation(run: &RunInfo, now_ms: u64) -> Vec<String> {
    let waits = run.wait.iter().chain(&run.other_waits);
    let mut parts = Vec::from_iter(waits.map(|wait| wait_text(wait, now_ms)));
    parts.extend(run.behind.iter().map(|id| format!("behind run {id}")));
    if let Some(event) = &run.event {
        parts.extend(event.instance.iter().map(|instance| format!("on {instance}")));
        parts.extend(activity(event.progress.as_ref(), event.step.as_deref()));
        if let Some(at_ms) = event.retry_at_ms.filter(|&at_ms| at_ms > now_ms) {
            parts.push(format!("next attempt in {}", time_between(now_ms, at_ms)));
        } else if run.status != RunStatus::Paused {
            parts.extend(event.waits_for.iter().map(|wait| format!("waits for {}", wait.text)));
        }
    }
    parts
}

fn wait_text(wait: &RunWaitInfo, now_ms: u64) -> String {
    let what = match (&wait.kind, &wait.service) {
        (OperationKind::Sleep, _) => "sleeps".to_owned(),
        (_, Some(service)) => format!("waits for {service} to reply"),
        _ => format!("waits for {}", wait.types.join(" or ")),
    };
    let left = match wait.until_ms {
        Some(until_ms) if until_ms < now_ms => ", overdue".to_owned(),
        Some(until_ms) => format!(", {} left", time_between(now_ms, until_ms)),
        None => String::new(),
    };
    format!("{}: {what}{left}", wait.name)
}

fn operation_cells(operation: &OperationInfo) -> Vec<String> {
    let mut value = Vec::from_iter(operation.event_type.clone());
    value.extend(operation.value.iter().map(|json| excerpt(json.get())));
    value.extend(operation.error.as_deref().map(excerpt));
    value.extend(
        operation.omitted_bytes.map(|n_bytes| format!("({})", count_noun(n_bytes, "byte"))),
    );
    if operation.outcome_unknown {
        value.push("(may have taken effect)".to_owned());
    }
    vec![
        time_text(operation.started_ms),
        operation.kind.to_string(),
        operation.name.clone(),
        operation.state.to_string(),
        time_between(0, operation.duration_ms),
        value.join(" "),
    ]
}

/// Keeps the two largest units, because a run can wait for months.
fn time_between(from_ms: u64, to_ms: u64) -> String {
    let ms = to_ms.saturating_sub(from_ms);
    let minutes = ms / 60_000;
    match minutes {
        _ if ms < 1_000 => format!("{ms}ms"),
        ..60 => duration(Duration::from_millis(ms)),
        60..1_440 => format!("{}h {}m", minutes / 60, minutes % 60),
        _ => format!("{}d {}h", minutes / 1_440, minutes / 60 % 24),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_run_says_what_it_waits_for_and_since_when() {
        let hour = 3_600_000;
        let wait = json!({"name": "decision", "kind": "receive", "started_ms": 0, "until_ms": 72 * hour, "types": ["decide.v1"]});
        let run = json!({
            "key": "\u{1b}ann", "id": "c1", "workflow": "claim.v1", "topic": "claims", "status": "waiting",
            "started_ms": 0, "since_ms": 0, "wait": wait,
        });
        let run = serde_json::from_value(run).unwrap();
        let shown = show(&RunDetail { run, now_ms: 2 * hour, ..RunDetail::default() });
        let expected = [
            r"run c1  key=\u{1b}ann  claim.v1  started 1970-01-01T00:00:00.000Z",
            "waiting for 2h 0m; decision: waits for decide.v1, 2d 22h left",
        ];
        assert_eq!(shown, expected.join("\n"));
    }
}
