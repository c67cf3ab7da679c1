//! Consumers in any language lease events, subscribe to them on a socket, and announce that they stop.

use std::pin::pin;

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use bytes::Bytes;
use serde_json::value::RawValue;
use tidings_actors::service::asks::wants_reply;
use tidings_actors::time::beat;
use tidings_api::routes::{self, StopClient};
use tidings_api::{
    AnswerPage, EmptyResult, EventInfo, GivenUpInfo, LeaseInfo, LeaseRequest, LeasedEventInfo,
    LeasedStateInfo, revision_text,
};
use tidings_node::credentials::quotas::Reservation;
use tidings_node::handle::NodeHandle;
use tidings_node::http_consumers::{
    Consumer, Grant, GrantGuard, Hosting, LeaseCall, LeaseError, LeasedEvent, Notifier, Pulse,
    Subscription, Token,
};
use tidings_types::filter::is_internal_type;
use tidings_types::key::UncheckedKey;
use tidings_types::layout::reply::{asked_name, caller_of, ticket_of};
use tidings_types::layout::row::Row;
use tidings_types::name::GroupName;
use tidings_types::offset::TopicOffset;
use tidings_types::seam::millis;
use tidings_types::workflow::is_run_command;

use crate::api::answers::FirstPages;
use crate::api::open_runs::OpenRuns;
use crate::api::service_call::ServiceCall;
use crate::api::workflows::Activations;
use crate::api::{Api, ApiResult, Call, Content, cleared, ok, ok_cleared};
use crate::body::HeldMemory;
use crate::consumer::{client_id, consumer, lease_call, wrong};
use crate::event_request::parse_object;
use crate::forward::Forwardable;
use crate::limits::{
    CREDENTIAL_CHECK_INTERVAL, FORWARDED_WAIT_MS, LEASE_REQUEST_BYTES_MAX, LISTED_TOKEN_BYTES,
    WORKER_BYTES,
};
use crate::problem::Problem;

/// A subscription, whose grants a socket pushes to its client.
pub(crate) struct Feed {
    request: CheckedRequest,
    subscription: Subscription,
    _plan_memory: HeldMemory,
}

/// A lease response. Its events are released unless the guard is kept.
pub(crate) struct EncodedGrant {
    pub(crate) content: Content,
    pub(crate) guard: GrantGuard,
}

/// A valid lease request.
struct CheckedRequest {
    call: ServiceCall,
    consumer: Consumer,
    lease: LeaseCall,
    /// The part of the caller's memory quota that its workers use.
    _workers: Option<Reservation>,
}

pub(crate) async fn lease(api: Api, call: Call<routes::Lease>) -> ApiResult<LeaseInfo> {
    let user_agent = user_agent(call.request.http.headers()).to_owned();
    let forwardable = Forwardable::of(&call.request.http);
    let call =
        ServiceCall::read(&api, call.path.service, call.request, LEASE_REQUEST_BYTES_MAX).await?;
    let clearance = call.clearance()?;
    let request = CheckedRequest::new(&api, call, &user_agent).await?;
    let mut granted = request.wait(&api, request.call.hosting).await?;
    if let (Err(LeaseError::HostedBy(hosts)), Some(forwardable)) = (&granted, forwardable) {
        let mut body: LeaseRequest = request.call.parse(&api).await?;
        body.wait_ms = Some(millis(request.lease.terms.wait).min(FORWARDED_WAIT_MS));
        for &host in hosts {
            if let Some(response) = forwardable.send(api.handle(), host, &body).await {
                return cleared(clearance, response);
            }
        }
        granted = request.wait(&api, Hosting::ThisNode).await?;
    }
    let EncodedGrant { content, guard } = request.encode(&api, granted?).await?;
    guard.keep();
    cleared(clearance, content)
}

pub(crate) async fn stop_client(api: Api, call: Call<StopClient>) -> ApiResult<EmptyResult> {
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
    ok(&EmptyResult {})
}

impl Feed {
    /// Subscribes at this node. `headers` are those of the socket's upgrade.
    pub(crate) async fn subscribe(
        api: &Api,
        call: ServiceCall,
        headers: &HeaderMap,
        notifier: Notifier,
    ) -> Result<Self, Problem> {
        let mut request = CheckedRequest::new(api, call, user_agent(headers)).await?;
        if request.lease.holding.is_none() {
            return Err(wrong("a subscription needs client.id, plan.workers and sequence"));
        }
        let subscription = {
            let subscribing =
                pin!(api.leases().subscribe(&request.consumer, &request.lease, notifier));
            request.while_allowed(api, subscribing).await??
        };
        let plan_memory = request.keep_only_plan(api)?;
        Ok(Self { request, subscription, _plan_memory: plan_memory })
    }

    /// The service as the client names it.
    pub(crate) const fn service(&self) -> &GroupName {
        &self.request.call.service
    }

    pub(crate) fn pulse(&self) -> Pulse {
        self.subscription.pulse()
    }

    /// Waits for the next grant. Returns `None` when the client must subscribe again.
    pub(crate) async fn next(&mut self, api: &Api) -> Result<Option<EncodedGrant>, Problem> {
        let next = self.request.while_allowed(api, pin!(self.subscription.next())).await??;
        let Some(grant) = next else { return Ok(None) };
        self.request.encode(api, grant).await.map(Some)
    }
}

impl CheckedRequest {
    async fn new(api: &Api, call: ServiceCall, user_agent: &str) -> Result<Self, Problem> {
        let ServiceCall { service, caller, body, .. } = &call;
        let parser = || {
            let body = parse_object(&body.bytes)?;
            let consumer =
                consumer(service.clone(), &body, caller.credential().cloned(), user_agent)?;
            Ok((consumer, lease_call(&body, caller.secret())?))
        };
        let (consumer, lease) = caller.parse(api.handle(), body.bytes.len(), parser).await?;
        let mut workers = api.quota_of(caller);
        if let Some(workers) = &mut workers {
            workers
                .grow(WORKER_BYTES * consumer.plan.workers.unwrap_or(lease.terms.n_events_max))?;
        }
        Ok(Self { call, consumer, lease, _workers: workers })
    }

    /// Frees the body and its tokens, which would otherwise use the caller's quota for as long as it stays subscribed.
    /// Returns the memory that the plan still counts for.
    fn keep_only_plan(&mut self, api: &Api) -> Result<HeldMemory, Problem> {
        let ServiceCall { caller, body, .. } = &mut self.call;
        let n_tokens = self.lease.holding.take().map_or(0, |it| it.tokens.len());
        let n_plan_bytes = body.bytes.len().saturating_sub(n_tokens * LISTED_TOKEN_BYTES);
        *body = api.memory_of(caller).hold(Bytes::new(), 0)?;
        let mut memory = api.memory_of(caller);
        memory.grow(n_plan_bytes)?;
        Ok(memory)
    }

    async fn wait(
        &self,
        api: &Api,
        hosting: Hosting,
    ) -> Result<Result<Grant, LeaseError>, Problem> {
        self.while_allowed(api, pin!(api.leases().lease(&self.consumer, &self.lease, hosting)))
            .await
    }

    /// Awaits `waiting`, unless the caller loses its permission meanwhile.
    async fn while_allowed<T>(
        &self,
        api: &Api,
        waiting: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        let caller = &self.call.caller;
        if caller.sent_secret().is_none() {
            return Ok(waiting.await);
        }
        let node = api.handle();
        let check = || caller.recheck_consumer(node, &self.consumer.group);
        let refusal = async {
            let mut credentials = node.watch_credentials();
            loop {
                tokio::select! {
                    Ok(()) = credentials.changed() => {}
                    () = beat::wait(node.now(), CREDENTIAL_CHECK_INTERVAL) => {}
                }
                if let Err(problem) = check().await {
                    return problem;
                }
            }
        };
        let result = tokio::select! {
            biased;
            result = waiting => result,
            problem = refusal => return Err(problem),
        };
        // The credential or the group's topics may have changed since the last check.
        check().await?;
        Ok(result)
    }

    async fn encode(&self, api: &Api, grant: Grant) -> Result<EncodedGrant, Problem> {
        let Self { call, consumer, lease, .. } = self;
        let Grant { instance, is_catching_up, mut events, fenced, guard } = grant;
        let node = api.handle();
        let mut activations = Activations::route(api, call, &mut events).await?;
        let mut pages = FirstPages::read(node, &call.caller, &consumer.group, &events).await;
        let mut runs = OpenRuns::read(node, &call.caller, consumer, &events).await;
        let mut stored_times = Vec::new();
        // Deadlines belong to keys, so other services are spared the lookup. They can still ask for the time.
        if consumer.plan.state_version.is_some() {
            for event in &events {
                stored_times.push(node.known_stored_ms(&event.delivery).await);
            }
        }
        let info = LeaseInfo {
            instance: instance.to_string(),
            service: consumer.group.as_str().to_owned(),
            now_ms: node.wall_ms(),
            is_catching_up,
            expires_in_ms: (!events.is_empty()).then(|| millis(lease.terms.duration)),
            events: events
                .iter()
                .enumerate()
                .map(|(idx, event)| {
                    let mut info = describe(event, consumer, node, pages.take(idx), runs.take(idx));
                    info.activation = activations.take(idx);
                    info.stored_ms = stored_times.get(idx).copied().flatten();
                    // No client needs it, and a timer's 64-bit token makes JavaScript parse the whole lease slowly.
                    if event.is_routed && is_internal_type(event.delivery.event.kind()) {
                        info.event.data = None;
                    }
                    info
                })
                .collect(),
            fenced: fenced.iter().map(Token::to_string).collect(),
        };
        Ok(EncodedGrant { content: ok_cleared(call.clearance()?, &info)?.into_content(), guard })
    }
}

fn user_agent(headers: &HeaderMap) -> &str {
    headers.get(USER_AGENT).and_then(|it| it.to_str().ok()).unwrap_or_default()
}

fn describe<'a>(
    event: &'a LeasedEvent,
    Consumer { group, plan, .. }: &Consumer,
    node: &NodeHandle,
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
            .filter(|it| is_run_command(it))
            .cloned()
            .collect(),
    };
    let former_names = node.catalog().groups.former_names(group.as_str());
    let wants_reply = wants_reply(delivery, group.as_str(), &former_names);
    let asked = asked_name(&delivery.event, group.as_str(), &former_names);
    let position = TopicOffset::new(delivery.topic, delivery.offset);
    let ticket =
        ticket_of(&delivery.event, position, asked, node.cell_number()).filter(|_| wants_reply);
    let is_start =
        plan.workflows.iter().any(|workflow| workflow.is_started_by(topic, delivery.event.kind()));
    LeasedEventInfo {
        token: event.token.to_string(),
        topic,
        attempt: delivery.attempt,
        fence: delivery.fence(),
        run: plan.workers.map(|_| worker.get()),
        state: row.as_ref().zip(plan.state_version).map(state),
        given_up: delivery
            .given_up
            .as_ref()
            .map(|it| GivenUpInfo { reason: it.reason.into(), error: it.message.clone() }),
        original_service: former_names.as_slice().first().map(ToString::to_string),
        caller: is_start.then(|| caller_of(&delivery.event)),
        wants_reply,
        ticket: ticket.map(|(ticket, _)| ticket.to_string()),
        asked_ms: ticket.map(|(_, asked_ms)| asked_ms),
        answers,
        activation: None,
        stored_ms: None,
        has_steps: delivery.has_steps(),
        is_last_attempt: event.is_last_attempt,
        unchecked_key: match delivery.event.unchecked_key() {
            _ if plan.state_version.is_none() || delivery.given_up.is_some() => None,
            Some(UncheckedKey::Address) => Some("address"),
            Some(UncheckedKey::Producer) => Some("producer"),
            None => None,
        },
        event: EventInfo::new(delivery.offset, &delivery.event),
    }
}
