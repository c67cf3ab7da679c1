//! Consumers in any language: `POST /v1/groups/{group}/lease` and `POST /v1/leases/{lease}`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::header::USER_AGENT;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tidings_api::EventInfo;
use tidings_node::http_consumers::{
    EventOutcome, Interest, LeaseError, LeaseId, LeaseState, LeaseTerms, LeasedEvent, Outcome,
};
use tidings_types::effect::Refused;
use tidings_types::event::is_word;
use tidings_types::limits::{GROUP_SUBSCRIPTIONS_MAX, GROUP_TYPES_MAX};
use tidings_types::name::TopicName;
use tidings_types::offset::Offset;
use tidings_types::seam::millis;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

use crate::api::{Api, ApiResult, ok};
use crate::caller::{Action, Caller};
use crate::emit::Emitted;
use crate::error_codes;
use crate::limits::{
    COMMAND_BYTES_MAX, CREDENTIAL_CHECK_INTERVAL, LEASE_EVENTS, LEASE_MS, LEASE_MS_DEFAULT,
    LEASE_WAIT_MS, LEASE_WAIT_MS_DEFAULT, REPORT_EMITTED_BYTES_MAX, RETRY_DELAY_MS,
};
use crate::params::{PathParams, group, null_as_default};
use crate::problem::Problem;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LeaseBody {
    topics: BTreeSet<TopicName>,
    #[serde(default, deserialize_with = "null_as_default")]
    types: BTreeSet<String>,
    max_events: Option<u64>,
    wait_ms: Option<u64>,
    lease_ms: Option<u64>,
}

#[derive(Default, Serialize)]
struct LeaseResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_in_ms: Option<u64>,
    events: Vec<EventResponse<'a>>,
}

#[derive(Serialize)]
struct EventResponse<'a> {
    topic: &'a str,
    attempt: u32,
    #[serde(flatten)]
    event: EventInfo,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportBody {
    #[serde(default, deserialize_with = "null_as_default")]
    outcomes: Vec<OutcomeBody>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OutcomeBody {
    topic: TopicName,
    offset: Offset,
    outcome: OutcomeKind,
    error: Option<String>,
    delay_ms: Option<u64>,
    #[serde(default, deserialize_with = "null_as_default")]
    emit: Vec<Box<RawValue>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum OutcomeKind {
    Ack,
    Retry,
    DeadLetter,
    Skip,
}

#[derive(Serialize)]
struct ReportResponse {
    open: usize,
    expires_in_ms: u64,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    warnings: BTreeSet<String>,
}

pub(crate) async fn lease(
    State(api): State<Api>,
    PathParams(name): PathParams<String>,
    request: Request,
) -> ApiResult {
    let (name, caller) = (group(name)?, Caller::of(request.extensions()));
    let user_agent =
        request.headers().get(USER_AGENT).and_then(|it| it.to_str().ok()).map(str::to_owned);
    let note =
        |error: &_| api.admin().note_lease_error(error, caller.credential(), user_agent.as_deref());
    let (body, _memory) = api.hold_json::<LeaseBody>(request, COMMAND_BYTES_MAX).await?;
    let (terms, topics) = (body.terms()?, Vec::from_iter(body.topics.clone()));
    let interest = Interest { topics: body.topics, types: body.types };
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
    let Some(lease) = leased else { return ok(&LeaseResponse::default()) };
    // The credential or the topics of the group may have changed since the last check.
    if let Err(problem) = check().await {
        api.leases().give_back(&lease).await;
        return Err(problem);
    }
    ok(&LeaseResponse {
        lease: Some(lease.id.to_string()),
        expires_in_ms: Some(millis(terms.duration)),
        events: lease.events.iter().map(EventResponse::new).collect(),
    })
}

pub(crate) async fn report(
    State(api): State<Api>,
    PathParams(lease): PathParams<String>,
    request: Request,
) -> ApiResult {
    let (lease, caller): (LeaseId, _) = (lease.parse()?, Caller::of(request.extensions()));
    let (report, _memory) = api.hold_json::<ReportBody>(request, COMMAND_BYTES_MAX).await?;
    let checking = Box::pin(report.check((&api, &caller), &lease));
    let emitted = caller.within_time_limit(api.handle(), checking).await??;
    let n_emitted = report.outcomes.iter().map(|body| body.emit.len()).sum();
    caller.count_published(api.handle(), n_emitted, Some(&lease.group)).await?;
    let (mut outcomes, mut warnings) = (Vec::new(), BTreeSet::new());
    for (body, mut emitted) in report.outcomes.into_iter().zip(emitted) {
        warnings.append(&mut emitted.warnings);
        let emitted = emitted.seal(&lease.group, (api.publisher(), &caller)).await?;
        let OutcomeBody { topic, offset, outcome, error, delay_ms, .. } = body;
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
    ok(&ReportResponse { open: n_open, expires_in_ms: millis(expires_in), warnings })
}

impl LeaseBody {
    fn terms(&self) -> Result<LeaseTerms, Problem> {
        if self.topics.is_empty() {
            return Err(Problem::new(
                error_codes::WRONG_SHAPE,
                "topics must name at least one topic",
            ));
        }
        // The log would refuse them too, but only after every node has worked through them.
        if GROUP_SUBSCRIPTIONS_MAX < self.topics.len() {
            return Err(Refused::TooManySubscriptions.into());
        }
        if GROUP_TYPES_MAX < self.types.len() {
            return Err(Refused::TooManyTypes.into());
        }
        if let Some(kind) = self.types.iter().find(|kind| !is_word(kind)) {
            let detail = format!("types has {kind:?}, which is no type such as user.signed_up.v1");
            return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
        }
        let n_events_max = within("max_events", self.max_events.unwrap_or(1), LEASE_EVENTS)?;
        let wait_ms =
            within("wait_ms", self.wait_ms.unwrap_or(LEASE_WAIT_MS_DEFAULT), LEASE_WAIT_MS)?;
        let lease_ms = within("lease_ms", self.lease_ms.unwrap_or(LEASE_MS_DEFAULT), LEASE_MS)?;
        let [wait, duration] = [wait_ms, lease_ms].map(Duration::from_millis);
        Ok(LeaseTerms { n_events_max: n_events_max as usize, wait, duration })
    }
}

fn within(field: &str, value: u64, range: RangeInclusive<u64>) -> Result<u64, Problem> {
    if range.contains(&value) {
        return Ok(value);
    }
    let detail = format!("{field} is {value}; it must be {} to {}", range.start(), range.end());
    Err(Problem::new(error_codes::WRONG_SHAPE, detail))
}

impl ReportBody {
    /// Checks the whole report without changing anything, and returns the emitted events of each outcome.
    async fn check(
        &self,
        (api, caller): (&Api, &Caller),
        lease: &LeaseId,
    ) -> Result<Vec<Emitted>, Problem> {
        self.outcomes.iter().try_for_each(OutcomeBody::check_fields)?;
        if self.outcomes.iter().all(|body| body.emit.is_empty()) {
            return Ok(self.outcomes.iter().map(|_| Emitted::default()).collect());
        }
        let (mut open, mut emitted) = (api.leases().open_events(lease).await?, Vec::new());
        for body @ OutcomeBody { topic, offset, .. } in &self.outcomes {
            let Some(idx) = open.iter().position(|it| it.is_at(topic, *offset)) else {
                return Err(LeaseError::NotInLease { topic: topic.clone(), offset: *offset }.into());
            };
            emitted.push(body.emitted((api, caller), lease, &open.remove(idx)).await?);
            if REPORT_EMITTED_BYTES_MAX < emitted.iter().map(Emitted::n_bytes).sum() {
                let detail = format!(
                    "the emitted events exceed {REPORT_EMITTED_BYTES_MAX} bytes; send several reports"
                );
                return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
            }
        }
        Ok(emitted)
    }
}

impl OutcomeBody {
    /// Checks that the fields fit the outcome.
    fn check_fields(&self) -> Result<(), Problem> {
        if self.delay_ms.is_some() && self.outcome != OutcomeKind::Retry {
            return Err(Problem::new(error_codes::WRONG_SHAPE, "only a retry can have delay_ms"));
        }
        within("delay_ms", self.delay_ms.unwrap_or_default(), RETRY_DELAY_MS)?;
        if !self.emit.is_empty() && self.outcome != OutcomeKind::Ack {
            return Err(Problem::new(error_codes::WRONG_SHAPE, "only an ack can have emit"));
        }
        Ok(())
    }

    /// Checks and encodes the emitted events.
    async fn emitted(
        &self,
        (api, caller): (&Api, &Caller),
        lease: &LeaseId,
        cause: &LeasedEvent,
    ) -> Result<Emitted, Problem> {
        let mut emitted = Emitted::default();
        for (number, event) in (1..).zip(&self.emit) {
            // Thousands of brief checks in a row would hold up the thread.
            consume_budget().await;
            let pushed = emitted.push(event, (&lease.group, cause), (api.handle(), caller)).await;
            pushed.map_err(|it| {
                it.at_part(&format!("emit {number} of {}@{}", self.topic, self.offset))
            })?;
        }
        Ok(emitted)
    }
}

impl<'a> EventResponse<'a> {
    fn new(LeasedEvent { topic, delivery }: &'a LeasedEvent) -> Self {
        let event = EventInfo::new(delivery.offset, &delivery.event);
        Self { topic, attempt: delivery.attempt, event }
    }
}
