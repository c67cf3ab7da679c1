//! Consumers in any language report their outcomes: `POST /v1/services/{service}/report`, and the native frame `report`.
//!
//! A report with a wrong ack changes nothing, so that its author can correct it. A library has the outcomes of many
//! handlers in one report and cannot correct any of them, so with `plan.workers` only that ack fails.

use std::collections::BTreeSet;
use std::mem;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tidings_actors::delivery::activity::Activity;
use tidings_actors::service::keyed_copy;
use tidings_actors::service::row_edits::{RowEdit, RowEdits};
use tidings_actors::service::steps::note_unreached;
use tidings_api::error_codes;
use tidings_api::routes::Report;
use tidings_api::{
    MapChangeRequest, OutcomeKind, RefusedAckInfo, ReportRequest, ReportResultInfo,
    ReportedOutcome, ReportedRunning,
};
use tidings_node::http_consumers::{
    Ack, Attempts, Consumer, EventOutcome, HOLDING_MAX, LeasedEvent, NamedToken, Outcome, Receipt,
    RunningHandler, Token,
};
use tidings_types::event::keyed_type;
use tidings_types::filter::is_internal_type;
use tidings_types::layout::entries::MapEntry;
use tidings_types::layout::history::NewChanges;
use tidings_types::limits::KEY_TIMERS_MAX;
use tidings_types::stack_trace::StackTrace;
use tidings_types::step::Step;
use tidings_types::workflow::{WORKFLOW_TIMER_TYPE, is_reserved};

use crate::api::service_call::{Found, ServiceCall};
use crate::api::workflows::{Host, LastSteps};
use crate::api::{Api, ApiResult, Call, ok};
use crate::caller::Caller;
use crate::consumer::{check_mistakes, within, wrong};
use crate::emit::{Effects, Emitted, HandlerCall};
use crate::limits::{REPORT_BYTES_MAX, REPORT_EMITTED_BYTES_MAX, RETRY_DELAY_MS};
use crate::payload::{into_bytes, value_or_null};
use crate::problem::Problem;

/// An outcome whose token is not stale.
struct Checked<'a> {
    /// The outcome's index in its report.
    idx: usize,
    event: &'a LeasedEvent,
    body: ReportedOutcome,
    effects: Result<Effects, Problem>,
    /// A workflow's step that the client has not recorded.
    last_step: Option<Step>,
}

pub(crate) async fn report(api: Api, call: Call<Report>) -> ApiResult<ReportResultInfo> {
    let call = ServiceCall::read(&api, call.path.service, call.request, REPORT_BYTES_MAX).await?;
    apply(&api, &call).await
}

/// Applies a report at the node that hosts its client.
pub(crate) async fn apply(api: &Api, call: &ServiceCall) -> ApiResult<ReportResultInfo> {
    let report: ReportRequest = call.parse(api).await?;
    let tokens = tokens(&report)?;
    if tokens.is_empty() {
        return ok(&ReportResultInfo { now_ms: api.handle().wall_ms(), ..Default::default() });
    }
    match call.find(api, &tokens, Report::path).await? {
        Found::Here(attempts) => ok(&apply_here(api, &call.caller, &attempts, report).await?),
        Found::Forwarded(reply) => Ok(reply),
    }
}

/// The tokens of a report's outcomes, followed by those of its running events.
pub(crate) fn tokens(report: &ReportRequest) -> Result<Vec<NamedToken>, Problem> {
    let n_tokens = report.outcomes.len() + report.running.len();
    within("the length of outcomes and running", n_tokens as u64, 0..=HOLDING_MAX as u64)?;
    let mut tokens = Vec::with_capacity(n_tokens);
    for outcome in &report.outcomes {
        let is_release = outcome.outcome == OutcomeKind::Release;
        tokens.push(NamedToken { token: outcome.token.parse()?, is_release });
    }
    for running in &report.running {
        tokens.push(NamedToken { token: running.token.parse()?, is_release: false });
    }
    Ok(tokens)
}

async fn apply_here(
    api: &Api,
    caller: &Caller,
    attempts: &Attempts,
    report: ReportRequest,
) -> Result<ReportResultInfo, Problem> {
    let Consumer { group, plan, .. } = attempts.consumer();
    let running = running_handlers(report.running, report.outcomes.len(), attempts);
    let has_effects =
        !plan.workflow_specs.is_empty() || report.outcomes.iter().any(ReportedOutcome::has_effects);
    let checking = pin!(check_report(report.outcomes, api, caller, attempts));
    // Only effects can make a check wait.
    let checked = if has_effects {
        caller.within_time_limit(api.handle(), checking).await??
    } else {
        checking.await?
    };
    let mut outcomes = Vec::with_capacity(checked.len());
    let mut warnings = BTreeSet::new();
    let mut refused = Vec::new();
    let mut unreached = Vec::new();
    let now_ms = api.handle().wall_ms();
    let mut last_steps = LastSteps::default();
    for Checked { idx, event, mut body, effects, last_step } in checked {
        let run_entry = match &effects {
            Ok(Effects::Emitted(_, Some(changes))) if last_step.is_some() => {
                LastSteps::run_entry(&body, changes, event)
            }
            _ => None,
        };
        let names = mem::take(&mut body.unreached_steps);
        if event.delivery.has_steps() && (body.steps_unopened || !names.is_empty()) {
            unreached.push((event, names));
        }
        let duration = body.duration_us.map(Duration::from_micros);
        let trace = body.trace.as_deref().filter(|it| !it.is_empty()).map(StackTrace::new);
        let mut refuse = |problem: Problem| {
            let token = event.token.to_string();
            refused.push(RefusedAckInfo { token, detail: problem.detail().to_owned() });
            problem.detail().to_owned()
        };
        let outcome = match effects {
            Ok(Effects::None) => outcome(body, Vec::new(), now_ms),
            Ok(Effects::Replaced(outcome)) => *outcome,
            Ok(Effects::Emitted(mut emitted, changes)) => {
                warnings.append(&mut emitted.warnings);
                match Box::pin(emitted.seal(group, event, api.publisher(), caller)).await {
                    Ok(sections) => {
                        let mut ack = ack(body, sections, now_ms);
                        if let Some(changes) = changes {
                            ack.edits.extend(changes.entries, changes.timers);
                            ack.skip_reason = changes.skip_reason;
                        }
                        Outcome::Ack(ack)
                    }
                    Err(problem) if plan.workers.is_none() => return Err(problem),
                    Err(problem) => Outcome::WaitForCapacity(refuse(problem)),
                }
            }
            Err(problem) if is_unstorable(&problem) => Outcome::Unstorable(refuse(problem)),
            Err(problem) => Outcome::Retry(refuse(problem)),
        };
        match (last_step, run_entry.filter(|_| matches!(outcome, Outcome::Ack(_)))) {
            (None, _) => {}
            (Some(_), Some(entry)) => last_steps.ride(api.handle(), attempts, entry),
            (Some(step), None) => last_steps.record(idx, step),
        }
        outcomes.push(EventOutcome { idx, outcome, duration, trace });
    }
    last_steps.record_others(attempts, caller).await?;
    let Receipt { cancelled, fenced } = attempts.report(outcomes, running, caller.secret())?;
    last_steps.wait_for_acks(api.handle()).await?;
    for (event, names) in unreached {
        let event = format!("{}@{}", event.topic, event.delivery.position());
        note_unreached(api.handle(), group.as_str(), &event, &names);
    }
    let [cancelled, fenced] =
        [cancelled, fenced].map(|it| it.iter().map(Token::to_string).collect());
    Ok(ReportResultInfo { now_ms, warnings, refused, cancelled, fenced })
}

/// The started handlers, whose tokens begin at `first_idx`. Long texts are truncated, because a note for operators must
/// not fail a heartbeat.
fn running_handlers(
    running: Vec<ReportedRunning>,
    first_idx: usize,
    attempts: &Attempts,
) -> Vec<RunningHandler> {
    let mut handlers = Vec::new();
    for (idx, running) in (first_idx..).zip(running) {
        let ReportedRunning { for_ms, progress, step, step_started_ms, .. } = running;
        let has_started = for_ms.is_some() || progress.is_some() || step.is_some();
        if has_started && attempts.event(idx).is_some() {
            let mut activity = Activity { progress, step, step_started_ms };
            activity.cut();
            let duration = Duration::from_millis(for_ms.unwrap_or_default());
            handlers.push(RunningHandler { idx, duration, activity });
        }
    }
    handlers
}

/// Checks all outcomes without changing anything, and drops those with stale tokens.
async fn check_report<'a>(
    outcomes: Vec<ReportedOutcome>,
    api: &Api,
    caller: &Caller,
    attempts: &'a Attempts,
) -> Result<Vec<Checked<'a>>, Problem> {
    let consumer = attempts.consumer();
    let mut checked = Vec::with_capacity(outcomes.len());
    let mut n_bytes = 0;
    for (idx, mut body) in outcomes.into_iter().enumerate() {
        let Some(event) = attempts.event(idx) else { continue };
        let call = HandlerCall { node: api.handle(), caller, consumer, cause: event };
        let mut last_step = None;
        let effects =
            check_outcome(&mut body, &mut last_step, Host { api, attempts, idx, call }).await;
        match &effects {
            Ok(Effects::Emitted(emitted, _)) => n_bytes += emitted.n_bytes(),
            Ok(_) => {}
            Err(problem) if consumer.plan.workers.is_some() && is_fault_of_handler(problem) => {}
            Err(problem) => return Err(problem.clone()),
        }
        if n_bytes > REPORT_EMITTED_BYTES_MAX {
            return Err(wrong(format!(
                "the emitted events exceed {REPORT_EMITTED_BYTES_MAX} bytes; send several reports"
            )));
        }
        checked.push(Checked { idx, event, body, effects, last_step });
    }
    Ok(checked)
}

/// Whether the handler has caused a problem. After other problems, the same report can succeed.
fn is_fault_of_handler(problem: &Problem) -> bool {
    problem.status().is_client_error() && !matches!(problem.status().as_u16(), 401 | 429)
}

/// Whether the ack breaks a fixed limit or rule. A permission or a schema may change before the next attempt.
fn is_unstorable(problem: &Problem) -> bool {
    [
        error_codes::BAD_EVENT,
        error_codes::BATCH_TOO_LARGE,
        error_codes::BODY_TOO_LARGE,
        error_codes::BAD_TICKET,
        error_codes::BAD_ASK,
    ]
    .contains(&problem.code())
}

/// Checks one outcome, and encodes its emitted events, its asks and its replies.
async fn check_outcome(
    body: &mut ReportedOutcome,
    last_step: &mut Option<Step>,
    host: Host<'_>,
) -> Result<Effects, Problem> {
    let call = host.call;
    check_fields(body, call.consumer, call.cause)?;
    if let Err(reason) = check_readiness(body, call) {
        return Ok(Effects::Replaced(Box::new(Outcome::Unavailable(reason))));
    }
    // Boxed, so that the future of a plain ack stays small.
    if call.cause.is_routed && body.outcome == OutcomeKind::Ack {
        return Box::pin(host.finish(body, last_step)).await;
    }
    if !body.has_effects() {
        return Ok(Effects::None);
    }
    Ok(Effects::Emitted(Box::new(Box::pin(Emitted::of(body, call)).await?), None))
}

/// Checks that the cluster can store the outcome now, or says why its event has to wait.
fn check_readiness(body: &ReportedOutcome, call: HandlerCall<'_>) -> Result<(), String> {
    let catalog = call.node.catalog();
    if body.copy_to_key.is_some() {
        keyed_copy::topic_of(&call.consumer.group, catalog)?;
    }
    if body.history.is_some() {
        catalog.check_upgraded("a history")?;
    }
    Ok(())
}

/// Checks that the fields fit the outcome and the plan.
fn check_fields(
    body: &ReportedOutcome,
    consumer: &Consumer,
    event: &LeasedEvent,
) -> Result<(), Problem> {
    let plan = &consumer.plan;
    within("delay_ms", body.delay_ms.unwrap_or_default(), RETRY_DELAY_MS)?;
    // A handler may cancel all timers and set as many new timers.
    let set_timers = || body.timers.keys().chain(body.timers_at.keys());
    let n_timers = set_timers().count() + body.cancel_timers.len();
    within(
        "the length of timers and cancel_timers",
        n_timers as u64,
        0..=2 * KEY_TIMERS_MAX as u64,
    )?;
    let state = value_or_null("state", body.state.as_deref(), body.state_is_null)?;
    let mut changed_names = body.maps.keys().chain(set_timers()).chain(&body.cancel_timers);
    let mistakes = [
        (
            body.delay_ms.is_some()
                && !matches!(body.outcome, OutcomeKind::Retry | OutcomeKind::StepRetry),
            "only a retry can have delay_ms",
        ),
        (
            body.outcome == OutcomeKind::Overdue && plan.workers.is_none(),
            "the outcome overdue needs plan.workers",
        ),
        (
            body.has_effects() && body.outcome != OutcomeKind::Ack,
            "only an ack can have emit, replies, asks, state, timers, maps or a turn",
        ),
        (
            body.changes_state() && plan.state_version.is_none(),
            "state, timers and maps need plan.state_version",
        ),
        (
            body.changes_state() && event.delivery.given_up.is_some(),
            "a reaction to a dead letter cannot change state, timers or maps",
        ),
        (
            body.outcome == OutcomeKind::Checkpoint && body.maps.is_empty(),
            "a checkpoint needs maps",
        ),
        (state.is_some() && body.delete_state, "an ack cannot have both state and delete_state"),
        (
            (body.reply.is_some() || body.reply_is_null) && body.reply_later.is_some(),
            "an ack cannot have both reply and reply_later",
        ),
        (
            body.reply_failure.is_some()
                && (body.reply.is_some() || body.reply_is_null || body.reply_later.is_some()),
            "an ack with reply_failure cannot have reply or reply_later",
        ),
        (
            body.ticket_replies.iter().any(|it| it.reply.is_some() && it.failure.is_some()),
            "a ticket reply cannot have both reply and failure",
        ),
        (
            body.maps.values().any(has_conflict),
            "an entry can be in only one of set, set_null and remove",
        ),
        (
            set_timers().any(|name| body.cancel_timers.contains(name)),
            "an ack cannot both set and cancel a timer",
        ),
        (
            body.timers.keys().any(|name| body.timers_at.contains_key(name)),
            "a timer can be in only one of timers and timers_at",
        ),
        (
            body.expire_in_ms.is_some() && body.cancel_expiry,
            "an ack cannot have both expire_in_ms and cancel_expiry",
        ),
        (
            set_timers().any(|name| !is_reserved(name)) && !plan.handles_timers(),
            "the handler set a timer, but the plan has no timer handler",
        ),
        (
            set_timers().any(|name| is_reserved(name)) && !plan.handles(WORKFLOW_TIMER_TYPE),
            "timer names that start with `tidings.` are reserved for workflows",
        ),
        (
            !plan.workflow_specs.is_empty() && changed_names.any(|name| is_reserved(name)),
            "map and timer names that start with `tidings.` are reserved for workflows",
        ),
        (
            body.outcome == OutcomeKind::Diverged && !event.is_routed,
            "only an activation can diverge",
        ),
        (
            (body.history.is_some() || body.copy_to_key.is_some()) && event.is_routed,
            "an activation cannot have history or copy_to_key",
        ),
        (
            body.copy_to_key.is_some() && !plan.handles(&keyed_type(event.delivery.event.kind())),
            "copy_to_key needs a handler for the type tidings.keyed.TYPE",
        ),
        (
            body.changes_state() && event.delivery.event.key().is_empty(),
            "an event without a key cannot change state, timers or maps",
        ),
        (body.turn.is_some() && !event.is_routed, "only an activation can have a turn"),
        (
            // Nothing else would wake the run.
            event.is_routed
                && is_internal_type(event.delivery.event.kind())
                && matches!(body.outcome, OutcomeKind::Skip | OutcomeKind::DeadLetter),
            "a run's timer or answers cannot be skipped or dead-lettered; end the run with a turn",
        ),
    ];
    check_mistakes(&mistakes)
}

/// Whether a map entry is changed in two different ways.
fn has_conflict(change: &MapChangeRequest) -> bool {
    let nulls: BTreeSet<_> = change.set_null.iter().collect();
    change.set.keys().any(|name| nulls.contains(name))
        || change.remove.iter().any(|name| change.set.contains_key(name) || nulls.contains(name))
}

fn outcome(mut body: ReportedOutcome, emitted: Vec<Bytes>, now_ms: u64) -> Outcome {
    let error = body.error.take();
    let error = || error.unwrap_or_else(|| "the handler gave no reason".to_owned());
    match (body.outcome, body.delay_ms) {
        (OutcomeKind::Ack, _) => Outcome::Ack(ack(body, emitted, now_ms)),
        (OutcomeKind::Checkpoint, _) => {
            Outcome::Checkpoint(ack(body, emitted, now_ms).edits.entries)
        }
        (OutcomeKind::Skip, _) => Outcome::Skip(error()),
        (OutcomeKind::Retry, None) => Outcome::Retry(error()),
        (OutcomeKind::Retry, Some(ms)) => Outcome::RetryIn(Duration::from_millis(ms), error()),
        (OutcomeKind::StepRetry, ms) => {
            Outcome::StepRetry(Duration::from_millis(ms.unwrap_or_default()), error())
        }
        (OutcomeKind::Timeout, _) => Outcome::Timeout(error()),
        (OutcomeKind::DeadLetter, _) => Outcome::DeadLetter(error()),
        (OutcomeKind::Undecodable, _) => Outcome::Undecodable(error()),
        (OutcomeKind::StepFailed, _) => Outcome::StepFailed(error()),
        (OutcomeKind::Unstorable, _) => Outcome::Unstorable(error()),
        (OutcomeKind::UnreadableState, _) => Outcome::UnreadableState(error()),
        (OutcomeKind::Diverged, _) => Outcome::Diverged(error()),
        (OutcomeKind::Unavailable, _) => Outcome::Unavailable(error()),
        (OutcomeKind::NoCapacity, _) => Outcome::WaitForCapacity(error()),
        (OutcomeKind::Release, _) => Outcome::Release,
        (OutcomeKind::Overdue, _) => Outcome::Overdue,
    }
}

fn ack(body: ReportedOutcome, emitted: Vec<Bytes>, now_ms: u64) -> Ack {
    let mut edits = RowEdits::default();
    let due = |delay_ms| now_ms.saturating_add(delay_ms);
    if body.delete_state {
        edits.push(RowEdit::Delete);
    }
    for name in body.cancel_timers {
        edits.push(RowEdit::CancelTimer { name });
    }
    for (name, delay_ms) in body.timers {
        edits.push(RowEdit::SetTimer { name, due_ms: due(delay_ms) });
    }
    for (name, time_ms) in body.timers_at {
        edits.push(RowEdit::SetTimer { name, due_ms: time_ms.max(now_ms) });
    }
    if body.expire_in_ms.is_some() || body.cancel_expiry {
        edits.push(RowEdit::SetExpiry { due_ms: body.expire_in_ms.map(due) });
    }
    for (map, change) in body.maps {
        if change.clear {
            edits.entries.clear(&map);
        }
        for name in change.remove {
            edits.entries.set(&map, name, None);
        }
        let version = change.version.unwrap_or(1);
        for (name, json) in change.set {
            edits.entries.set(&map, name, Some(MapEntry { version, json: into_bytes(json) }));
        }
        for name in change.set_null {
            edits.entries.set(&map, name, Some(MapEntry { version, json: "null".into() }));
        }
    }
    if let Some(history) = body.history {
        let version = history.version.unwrap_or(1);
        let values =
            history.changes.into_iter().map(|json| MapEntry { version, json: into_bytes(json) });
        edits.changes = NewChanges { values: values.collect(), keep: history.keep };
    }
    let state = if body.state_is_null { Some("null".into()) } else { body.state.map(into_bytes) };
    Ack { emitted, state, edits, skip_reason: None }
}
