//! Builds a run's timeline from its journal, its open wait, and the steps since that wait.

use std::collections::VecDeque;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::value::RawValue;
use tidings_api::{
    AnswerOutcome, BufferedSignalInfo, OperationInfo, OperationKind, OperationState, RunDetail,
    RunStatus, StepInfo,
};
use tidings_node::error::ReadError;
use tidings_node::runs::status::operation_kind;
use tidings_node::runs::stored::KeyStore;
use tidings_types::workflow::{
    AskResult, JOURNAL_MAP, Operation, Outcome, Record, Run, SIGNALS_MAP, Signal, Value, Wait,
    journal_prefix,
};

use crate::admin::unreadable;
use crate::work::facts::RunningAttempt;

/// The size of the input, of the journal's values, of the live steps' results, and of the signals' payloads, each.
/// A run must fit into one message between cells.
pub(super) const VALUE_BYTES_MAX: usize = 256 << 10;
const RECORDS_MAX: usize = 1_000;
const SIGNALS_MAX: usize = 100;

pub(super) fn payload_json(payload: &[u8]) -> Option<Box<RawValue>> {
    if payload.len() > VALUE_BYTES_MAX {
        return None;
    }
    serde_json::from_slice(payload).ok()
}

/// Adds the steps of the event that has started or woken a run.
pub(super) fn add_live_steps(
    recorded: Vec<StepInfo>,
    running: Option<RunningAttempt>,
    detail: &mut RunDetail,
) {
    for step in recorded {
        detail.timeline.push(OperationInfo {
            name: step.name,
            kind: OperationKind::Step,
            // Every step state is also an operation state.
            state: step.state.as_str().into(),
            started_ms: step.started_ms,
            duration_ms: step.duration_ms,
            value: step.result.filter(|json| json.get() != "null"),
            omitted_bytes: step.omitted_bytes,
            error: step.error,
            event_type: None,
            outcome_unknown: step.outcome_unknown,
        });
    }
    let Some(RunningAttempt { step: Some(name), step_started_ms, since_ms, .. }) = running else {
        return;
    };
    let started_ms = step_started_ms.unwrap_or(since_ms);
    let call = OperationInfo {
        name,
        kind: OperationKind::Step,
        state: OperationState::Running,
        started_ms,
        duration_ms: detail.now_ms.saturating_sub(started_ms),
        ..OperationInfo::default()
    };
    match detail.timeline.iter_mut().find(|it| it.name == call.name) {
        Some(known)
            if matches!(known.state, OperationState::Running | OperationState::Retrying) =>
        {
            *known = OperationInfo { error: known.error.take(), ..call };
        }
        // The instance's report can be a second old.
        Some(_) => {}
        None => detail.timeline.push(call),
    }
}

/// Adds a run's signals, and puts its journal and its wait before the live steps. `signal` has ended that wait.
pub(super) fn add_stored(
    store: KeyStore<'_>,
    run: Option<Run>,
    signal: Option<Box<RawValue>>,
    detail: &mut RunDetail,
) -> Result<(), ReadError> {
    if !detail.run.status.is_finished() {
        add_signals(store, detail)?;
    }
    let Some(run) = run else { return Ok(()) };
    let prefix = journal_prefix(&detail.token, run.generation);
    detail.generation = run.generation;
    detail.result = run.result;
    detail.restarted_as = run.restarted_as;
    detail.unreceived_signals = run.n_unreceived.unwrap_or(0);
    if size_of_value(&run.input) <= VALUE_BYTES_MAX {
        detail.input = load(store, &prefix, run.input)?;
    }
    let mut records = VecDeque::new();
    let mut keep_latest = |page: Vec<Record>| {
        records.extend(page);
        detail.omitted_operations +=
            records.drain(..records.len().saturating_sub(RECORDS_MAX)).len() as u64;
    };
    if run.has_journal {
        store.scan(JOURNAL_MAP, &format!("{prefix}p"), "", &mut |_, page| {
            keep_latest(page);
            Ok(true)
        })?;
    }
    keep_latest(run.tail);
    let mut timeline = Vec::new();
    let mut free_bytes = VALUE_BYTES_MAX;
    // The latest values come first, because they explain where the run stands.
    for record in records.into_iter().rev() {
        timeline.push(operation(store, &prefix, record, &mut free_bytes)?);
    }
    timeline.reverse();
    timeline.sort_by_key(|operation| operation.started_ms);
    for ask in run.losing_asks {
        timeline.push(open_wait(ask, OperationState::Running, detail.now_ms));
    }
    // Which of several branches a signal has ended is known only once the function has run.
    let mut signal = signal.filter(|_| run.other_waits.is_empty());
    for wait in run.wait.into_iter().chain(run.other_waits) {
        let (state, end_ms) = match run.finished_ms {
            Some(finished_ms) => (OperationState::Cancelled, finished_ms),
            None if detail.run.wait.is_some() => (OperationState::Waiting, detail.now_ms),
            None => (OperationState::Woken, detail.run.since_ms),
        };
        timeline.push(OperationInfo { value: signal.take(), ..open_wait(wait, state, end_ms) });
    }
    detail.timeline.splice(..0, timeline);
    Ok(())
}

fn open_wait(wait: Wait, state: OperationState, end_ms: u64) -> OperationInfo {
    OperationInfo {
        name: wait.name,
        kind: operation_kind(wait.kind),
        state,
        started_ms: wait.started_ms,
        duration_ms: end_ms.saturating_sub(wait.started_ms),
        ..OperationInfo::default()
    }
}

/// A record without its value.
pub(super) fn outline(record: &Record) -> OperationInfo {
    OperationInfo {
        name: record.name.clone(),
        kind: operation_kind(record.kind),
        state: match record.outcome {
            Outcome::Succeeded => OperationState::Succeeded,
            Outcome::Failed if is_called_off(record) => OperationState::Cancelled,
            Outcome::Failed => OperationState::Failed,
            Outcome::TimedOut => OperationState::TimedOut,
            Outcome::Cancelled => OperationState::Cancelled,
        },
        started_ms: record.started_ms,
        duration_ms: record.duration_ms,
        event_type: record.event_type.clone(),
        outcome_unknown: record.outcome_unknown,
        ..OperationInfo::default()
    }
}

/// Whether a failed record is that of a race's loser, or of an ask whose requests were all cancelled.
fn is_called_off(record: &Record) -> bool {
    let (Operation::Ask, Some(Value::Json(json))) = (record.kind, &record.value) else {
        return record.is_abandoned();
    };
    let is_cancelled = |it: &AskResult| it.outcome == AnswerOutcome::Cancelled.as_str();
    serde_json::from_str::<Vec<AskResult>>(json).is_ok_and(|all| all.iter().all(is_cancelled))
}

fn operation(
    store: KeyStore<'_>,
    prefix: &str,
    record: Record,
    free_bytes: &mut usize,
) -> Result<OperationInfo, ReadError> {
    let mut info = outline(&record);
    let Some(value) = record.value else { return Ok(info) };
    let n_bytes = size_of_value(&value);
    if n_bytes <= *free_bytes {
        *free_bytes -= n_bytes;
        info.value = load(store, prefix, value)?;
    }
    if info.value.is_none() {
        info.omitted_bytes = Some(n_bytes as u64);
    } else if record.kind == Operation::Step && record.outcome != Outcome::Succeeded {
        info.error = info.value.take().and_then(|json| serde_json::from_str(json.get()).ok());
    }
    Ok(info)
}

pub(super) const fn size_of_value(value: &Value) -> usize {
    match value {
        Value::Json(text) => text.len(),
        Value::Chunks { bytes, .. } => *bytes,
    }
}

/// `None` if the value's chunks have just expired.
fn load(
    store: KeyStore<'_>,
    prefix: &str,
    value: Value,
) -> Result<Option<Box<RawValue>>, ReadError> {
    let hash = match value {
        Value::Json(text) => return Ok(RawValue::from_string(text).ok()),
        Value::Chunks { hash, .. } => hash,
    };
    let mut json = Vec::new();
    store.scan(JOURNAL_MAP, &format!("{prefix}v{hash}"), "", &mut |_, chunk: String| {
        STANDARD.decode_vec(chunk, &mut json).map_err(unreadable)?;
        Ok(json.len() < VALUE_BYTES_MAX)
    })?;
    Ok(serde_json::from_slice(&json).ok())
}

fn add_signals(store: KeyStore<'_>, detail: &mut RunDetail) -> Result<(), ReadError> {
    let is_next = detail.run.status != RunStatus::Queued || detail.run.behind.is_none();
    let mut n_bytes = 0;
    store.scan(SIGNALS_MAP, "", "", &mut |_, signal: Signal| {
        let is_for_run = match &signal.run {
            Some(run_token) => *run_token == detail.token,
            None => is_next && detail.receives.iter().any(|it| it.kind == signal.event_type),
        };
        if is_for_run {
            n_bytes += signal.json.len();
            detail.signals.push(BufferedSignalInfo {
                topic: signal.topic,
                offset: signal.offset,
                id: signal.id,
                kind: signal.event_type,
                arrived_ms: signal.arrived_ms,
                data: if n_bytes <= VALUE_BYTES_MAX {
                    RawValue::from_string(signal.json).ok()
                } else {
                    None
                },
            });
        }
        Ok(detail.signals.len() < SIGNALS_MAX)
    })
}
