//! Consumers in any language: `POST /v1/groups/{group}/lease` and `POST /v1/leases/{lease}`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use axum::http::header::USER_AGENT;
use serde_json::Value;
use tidings_api::routes::{Lease, Report};
use tidings_api::{
    EventInfo, LeaseInfo, LeaseRequest, LeaseStateInfo, LeasedEventInfo, OutcomeKind,
    ReportRequest, ReportedOutcome,
};
use tidings_node::http_consumers::{
    EventOutcome, Interest, LeaseError, LeaseId, LeaseState, LeaseTerms, LeasedEvent, Outcome,
};
use tidings_types::effect::Refused;
use tidings_types::event::is_word;
use tidings_types::limits::{GROUP_SUBSCRIPTIONS_MAX, GROUP_TYPES_MAX};
use tidings_types::name::TopicName;
use tidings_types::seam::millis;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

use crate::api::{Api, ApiResult, Call, ok, untyped};
use crate::caller::{Action, Caller};
use crate::emit::Emitted;
use crate::error_codes;
use crate::limits::{
    COMMAND_BYTES_MAX, CREDENTIAL_CHECK_INTERVAL, LEASE_EVENTS, LEASE_MS, LEASE_MS_DEFAULT,
    LEASE_WAIT_MS, LEASE_WAIT_MS_DEFAULT, REPORT_EMITTED_BYTES_MAX, RETRY_DELAY_MS,
};
use crate::params::{field, group};
use crate::problem::Problem;

pub(crate) async fn lease(api: Api, call: Call<Lease>) -> ApiResult<LeaseInfo> {
    let (name, caller) = (group(call.path.group)?, call.request.caller());
    let user_agent = call.request.http.headers().get(USER_AGENT);
    let user_agent = user_agent.and_then(|it| it.to_str().ok()).map(str::to_owned);
    let note =
        |error: &_| api.admin().note_lease_error(error, caller.credential(), user_agent.as_deref());
    let (body, _memory) = api.hold_json(call.request, COMMAND_BYTES_MAX).await?;
    let terms = terms(&body)?;
    let topics: Vec<TopicName> =
        field(error_codes::WRONG_SHAPE, "topics", Value::from_iter(body.topics))?;
    let interest = Interest { topics: topics.iter().cloned().collect(), types: body.types };
    let check = || caller.check(api.handle(), Action::Consume(name.clone(), topics.clone()));
    let refusal = async {
        loop {
            sleep(CREDENTIAL_CHECK_INTERVAL).await;
            if let Err(problem) = check().await {
                return problem;
            }
        }
    };
    check().await?;
    let leasing = api.leases().lease(&name, &interest, terms, caller.secret());
    let leased = tokio::select! {
        biased;
        leased = leasing => leased.inspect_err(note)?,
        problem = refusal, if matches!(caller, Caller::Service(_)) => return Err(problem),
    };
    let Some(lease) = leased else { return ok(&LeaseInfo::default()) };
    // The credential or the topics of the group may have changed since the last check.
    if let Err(problem) = check().await {
        api.leases().give_back(&lease).await;
        return Err(problem);
    }
    let events = lease.events.iter().map(|LeasedEvent { topic, delivery }| {
        let event = EventInfo::new(delivery.offset, &delivery.event);
        LeasedEventInfo { topic, attempt: delivery.attempt, event }
    });
    let (id, expires_in_ms) = (lease.id.to_string(), Some(millis(terms.duration)));
    untyped(ok(&LeaseInfo { lease: Some(id), expires_in_ms, events: events.collect() })?)
}

pub(crate) async fn report(api: Api, call: Call<Report>) -> ApiResult<LeaseStateInfo> {
    let (lease, caller): (LeaseId, _) = (call.path.lease.parse()?, call.request.caller());
    let (report, _memory) = api.hold_json(call.request, COMMAND_BYTES_MAX).await?;
    let checking = Box::pin(check_report(&report, (&api, &caller), &lease));
    let emitted = caller.within_time_limit(api.handle(), checking).await??;
    let n_emitted = report.outcomes.iter().map(|body| body.emit.len()).sum();
    caller.count_published(api.handle(), n_emitted, Some(&lease.group)).await?;
    let (mut outcomes, mut warnings) = (Vec::new(), BTreeSet::new());
    for (body, mut emitted) in report.outcomes.into_iter().zip(emitted) {
        warnings.append(&mut emitted.warnings);
        let emitted = emitted.seal(&lease.group, (api.publisher(), &caller)).await?;
        let ReportedOutcome { topic, offset, outcome, error, delay_ms, .. } = body;
        let error = error.unwrap_or_else(|| "the consumer gave no reason".to_owned());
        let outcome = match outcome {
            OutcomeKind::Ack => Outcome::Ack { emitted },
            OutcomeKind::Retry => {
                Outcome::Retry { error, delay: delay_ms.map(Duration::from_millis) }
            }
            OutcomeKind::DeadLetter => Outcome::DeadLetter { error },
            OutcomeKind::Skip => Outcome::Skip { reason: error },
        };
        outcomes.push(EventOutcome { topic, offset, outcome });
    }
    let LeaseState { n_open, expires_in } =
        api.leases().report(&lease, outcomes, caller.secret()).await?;
    ok(&LeaseStateInfo { open: n_open, expires_in_ms: millis(expires_in), warnings })
}

fn terms(body: &LeaseRequest) -> Result<LeaseTerms, Problem> {
    if body.topics.is_empty() {
        return Err(Problem::new(error_codes::WRONG_SHAPE, "topics must name at least one topic"));
    }
    // The log would refuse them too, but only after every node has worked through them.
    if GROUP_SUBSCRIPTIONS_MAX < body.topics.len() {
        return Err(Refused::TooManySubscriptions.into());
    }
    if GROUP_TYPES_MAX < body.types.len() {
        return Err(Refused::TooManyTypes.into());
    }
    if let Some(kind) = body.types.iter().find(|kind| !is_word(kind)) {
        let detail = format!("types has {kind:?}, which is no type such as user.signed_up.v1");
        return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
    }
    let n_events_max = within("max_events", body.max_events.unwrap_or(1), LEASE_EVENTS)?;
    let wait_ms = within("wait_ms", body.wait_ms.unwrap_or(LEASE_WAIT_MS_DEFAULT), LEASE_WAIT_MS)?;
    let lease_ms = within("lease_ms", body.lease_ms.unwrap_or(LEASE_MS_DEFAULT), LEASE_MS)?;
    let [wait, duration] = [wait_ms, lease_ms].map(Duration::from_millis);
    Ok(LeaseTerms { n_events_max: n_events_max as usize, wait, duration })
}

fn within(field: &str, value: u64, range: RangeInclusive<u64>) -> Result<u64, Problem> {
    if range.contains(&value) {
        return Ok(value);
    }
    let detail = format!("{field} is {value}; it must be {} to {}", range.start(), range.end());
    Err(Problem::new(error_codes::WRONG_SHAPE, detail))
}

/// Checks the whole report without changing anything, and returns the emitted events of each outcome.
async fn check_report(
    report: &ReportRequest,
    (api, caller): (&Api, &Caller),
    lease: &LeaseId,
) -> Result<Vec<Emitted>, Problem> {
    report.outcomes.iter().try_for_each(check_fields)?;
    if report.outcomes.iter().all(|body| body.emit.is_empty()) {
        return Ok(report.outcomes.iter().map(|_| Emitted::default()).collect());
    }
    let (mut open, mut emitted) = (api.leases().open_events(lease).await?, Vec::new());
    for body @ ReportedOutcome { topic, offset, .. } in &report.outcomes {
        let Some(idx) = open.iter().position(|it| it.is_at(topic, *offset)) else {
            return Err(LeaseError::NotInLease { topic: topic.clone(), offset: *offset }.into());
        };
        emitted.push(encode_emitted(body, (api, caller), lease, &open.remove(idx)).await?);
        if REPORT_EMITTED_BYTES_MAX < emitted.iter().map(Emitted::n_bytes).sum() {
            let detail = format!(
                "the emitted events exceed {REPORT_EMITTED_BYTES_MAX} bytes; send several reports"
            );
            return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
        }
    }
    Ok(emitted)
}

/// Checks that the fields fit the outcome.
fn check_fields(body: &ReportedOutcome) -> Result<(), Problem> {
    if body.delay_ms.is_some() && body.outcome != OutcomeKind::Retry {
        return Err(Problem::new(error_codes::WRONG_SHAPE, "only a retry can have delay_ms"));
    }
    within("delay_ms", body.delay_ms.unwrap_or_default(), RETRY_DELAY_MS)?;
    if !body.emit.is_empty() && body.outcome != OutcomeKind::Ack {
        return Err(Problem::new(error_codes::WRONG_SHAPE, "only an ack can have emit"));
    }
    Ok(())
}

/// Checks and encodes the emitted events.
async fn encode_emitted(
    body: &ReportedOutcome,
    (api, caller): (&Api, &Caller),
    lease: &LeaseId,
    cause: &LeasedEvent,
) -> Result<Emitted, Problem> {
    let mut emitted = Emitted::default();
    for (number, event) in (1..).zip(&body.emit) {
        // Thousands of brief checks in a row would hold up the thread.
        consume_budget().await;
        let pushed = emitted.push(event, (&lease.group, cause), (api.handle(), caller)).await;
        pushed.map_err(|it| {
            it.at_part(&format!("emit {number} of {}@{}", body.topic, body.offset))
        })?;
    }
    Ok(emitted)
}
