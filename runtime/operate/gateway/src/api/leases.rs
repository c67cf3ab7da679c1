//! Consumers in any language ask for events and stop: `POST /v1/services/{service}/lease` and `POST /v1/clients/{client}`.

use std::sync::Arc;
use std::time::Duration;

use axum::http::header::USER_AGENT;
use serde_json::value::RawValue;
use tidings_actors::service::asks::wants_reply;
use tidings_actors::time::beat;
use tidings_api::routes::{self, StopClient};
use tidings_api::{
    AnswerPage, CrashRequest, Empty, EventInfo, GivenUpInfo, LeaseInfo, LeaseRequest,
    LeasedEventInfo, LeasedStateInfo, revision_text,
};
use tidings_node::http_consumers::{
    Consumer, Grant, Hosting, LeaseError, LeaseTerms, LeasedEvent, Notifier,
};
use tidings_types::hand_over::Resumption;
use tidings_types::layout::reply::ticket_of;
use tidings_types::layout::row::Row;
use tidings_types::offset::TopicOffset;
use tidings_types::quota::Quota;
use tidings_types::seam::millis;
use tidings_types::workflow::is_cancellation;

use crate::api::answers::FirstPages;
use crate::api::open_runs::OpenRuns;
use crate::api::{Api, ApiResult, Call, cleared, ok, ok_cleared};
use crate::caller::{Action, Caller};
use crate::consumer::{client_id, wrong};
use crate::forward::Forwardable;
use crate::lease_requests::{CheckedRequest, RawRequest, request_number};
use crate::limits::{
    BODIES_BYTES_MAX, COMMAND_BYTES_MAX, CREDENTIAL_CHECK_INTERVAL, FORWARDED_WAIT_MS, WORKER_BYTES,
};
use crate::params::{demand_json, group};
use crate::problem::Problem;

pub(crate) async fn lease(api: Api, call: Call<routes::Lease>) -> ApiResult<LeaseInfo> {
    let name = group(call.path.service)?;
    let caller = call.request.caller();
    let clearance = call.request.identity().clear_group(&name)?;
    let user_agent = call.request.http.headers().get(USER_AGENT);
    let user_agent = user_agent.and_then(|it| it.to_str().ok()).unwrap_or_default().to_owned();
    let forwardable = Forwardable::of(&call.request.http);
    let notifier = call.request.http.extensions().get::<Notifier>().cloned();
    let number = request_number(call.request.http.headers())?;
    demand_json(call.request.http.headers())?;
    // The request keeps its body while it waits, so that its memory still counts.
    let memory = api.read_body(&caller, call.request.http.into_body(), COMMAND_BYTES_MAX).await?;
    let credential = caller.credential().cloned();
    let raw = RawRequest { group: name, credential, user_agent, body: memory.bytes.clone() };
    let checked = check_request(&api, &caller, raw).await?;
    let &CheckedRequest { ref body, ref consumer, mut terms } = &*checked;
    // Clients without an id share an instance, and would end the leases of each other.
    if number.is_some() && consumer.client.id.is_none() {
        return Err(wrong("a request with a number needs client.id"));
    }
    terms.number = number;
    let cancelled = api.leases().check_held(consumer, &body.held, &body.released).await;
    if !cancelled.is_empty() {
        terms.wait = Duration::ZERO;
    }
    let hosting = if forwardable.is_some() { Hosting::AnyNode } else { Hosting::ThisNode };
    let crash = body.crash.as_ref();
    let notifier = notifier.as_ref();
    let mut granted = wait(&api, &caller, consumer, crash, terms, hosting, notifier).await?;
    if let (Err(LeaseError::HostedBy(hosts)), Some(request)) = (&granted, forwardable) {
        let wait_ms = Some(millis(terms.wait).min(FORWARDED_WAIT_MS));
        let body = LeaseRequest { wait_ms, ..body.clone() };
        for &host in hosts {
            if let Some(response) = request.send(api.handle(), host, &body).await {
                return cleared(clearance, response);
            }
        }
        granted = wait(&api, &caller, consumer, crash, terms, Hosting::ThisNode, notifier).await?;
    }
    let Grant { instance, is_catching_up, lease, guard } = granted?;
    let events = lease.as_ref().map(|lease| lease.events.as_slice()).unwrap_or_default();
    let mut pages = FirstPages::read(api.handle(), &caller, &consumer.group, events).await;
    let mut runs = OpenRuns::read(api.handle(), &caller, &consumer.group, events).await;
    let cell = api.handle().cell_number();
    let events = events.iter().enumerate();
    let info = LeaseInfo {
        instance: instance.to_string(),
        service: consumer.group.to_string(),
        now_ms: api.handle().wall_ms(),
        is_catching_up,
        lease: lease.as_ref().map(|lease| lease.id.to_string()),
        expires_in_ms: lease.as_ref().map(|_| millis(terms.duration)),
        events: events
            .map(|(idx, event)| describe(event, consumer, cell, pages.take(idx), runs.take(idx)))
            .collect(),
        cancelled,
    };
    // The type in the route table cannot borrow.
    let response = ok_cleared(clearance, &info)?;
    guard.keep();
    cleared(clearance, response)
}

pub(crate) async fn stop_client(api: Api, call: Call<StopClient>) -> ApiResult<Empty> {
    let credential = call.request.caller().credential().cloned();
    let client = client_id(&call.path.client)?;
    let forwardable = Forwardable::of(&call.request.http);
    let body = api.read_json(call.request).await?;
    for host in api.leases().stop_client(credential, client, body.state).await? {
        if let Some(request) = &forwardable {
            // The instances of a host that cannot be reached end anyway.
            request.send(api.handle(), host, &body).await;
        }
    }
    ok(&Empty {})
}

/// Parses and checks a request for a lease, unless this node remembers it.
async fn check_request(
    api: &Api,
    caller: &Caller,
    raw: RawRequest,
) -> Result<Arc<CheckedRequest>, Problem> {
    if let Some(checked) = api.lease_requests().get(&raw) {
        return Ok(checked);
    }
    let checked = caller.parse(api.handle(), raw.body.len(), || raw.check()).await?;
    api.lease_requests().insert(raw, Arc::clone(&checked));
    Ok(checked)
}

/// Waits for a lease, unless the caller loses its permission meanwhile.
async fn wait(
    api: &Api,
    caller: &Caller,
    consumer: &Consumer,
    crash: Option<&CrashRequest>,
    terms: LeaseTerms,
    hosting: Hosting,
    notifier: Option<&Notifier>,
) -> Result<Result<Grant, LeaseError>, Problem> {
    let check = || caller.check(api.handle(), Action::Consume(consumer.group.clone(), Vec::new()));
    let reserve =
        |name| api.handle().quotas().reservation(name, Quota::RequestBytes, BODIES_BYTES_MAX);
    let mut memory = caller.credential().map(reserve);
    if let Some(memory) = &mut memory {
        memory.grow(WORKER_BYTES * consumer.plan.workers.unwrap_or(terms.n_events_max))?;
    }
    let refusal = async {
        let mut credentials = api.handle().watch_credentials();
        loop {
            tokio::select! {
                Ok(()) = credentials.changed() => {}
                () = beat::wait(api.handle().now(), CREDENTIAL_CHECK_INTERVAL) => {}
            }
            if let Err(problem) = check().await {
                return problem;
            }
        }
    };
    let granted = tokio::select! {
        biased;
        granted = api.leases().lease(consumer, crash, terms, hosting, caller.secret(), notifier) => granted,
        problem = refusal, if caller.secret().is_some() => return Err(problem),
    };
    // The credential or the topics of the group may have changed since the last check.
    check().await?;
    Ok(granted)
}

fn describe<'a>(
    event: &'a LeasedEvent,
    Consumer { group, plan, .. }: &Consumer,
    cell: u16,
    answers: Option<AnswerPage>,
    open_run: Option<Box<RawValue>>,
) -> LeasedEventInfo<'a> {
    let LeasedEvent { topic, delivery, row, worker, .. } = event;
    let state = |(row, newest): (&Row, u32)| LeasedStateInfo {
        version: if row.state.is_empty() { newest } else { row.version },
        value: serde_json::from_slice(&row.state).ok(),
        open_run,
        revision: row.revision.map(revision_text),
        maps: row.maps.iter().map(|map| (map.name.clone(), map.n_entries)).collect(),
        cancellations: row
            .timers
            .iter()
            .map(|it| &it.name)
            .filter(|it| is_cancellation(it))
            .cloned()
            .collect(),
    };
    let wants_reply = wants_reply(delivery, group.as_str());
    let position = TopicOffset::new(delivery.topic, delivery.offset);
    let ticket = ticket_of(&delivery.event, position, group.as_str(), cell).filter(|_| wants_reply);
    LeasedEventInfo {
        topic,
        attempt: delivery.attempt,
        fence: delivery.fence(),
        run: plan.workers.map(|_| worker.get()),
        is_resumed: delivery.resumption == Some(Resumption::Continue),
        state: row.as_ref().zip(plan.state_version).map(state),
        given_up: delivery
            .given_up
            .as_ref()
            .map(|it| GivenUpInfo { reason: it.reason.into(), error: it.message.clone() }),
        wants_reply,
        ticket: ticket.map(|(ticket, _)| ticket.to_string()),
        asked_ms: ticket.map(|(_, asked_ms)| asked_ms),
        answers,
        has_steps: delivery.has_steps(),
        is_last_attempt: event.is_last_attempt,
        event: EventInfo::new(delivery.offset, &delivery.event),
    }
}
