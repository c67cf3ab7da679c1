//! Hosts the [workflow engine](tidings_workflow) for consumers in any language.
//!
//! ```text
//!   lease    route ──▶ the activation joins its event, or the node settles the event itself
//!   report   route again, and apply the turn ──▶ the changes join the ack
//! ```
//!
//! The node keeps only a copy of the open run in between. A start or a signal goes to the client even without an activation, because only
//! the client can tell whether it decodes, and whether a bridge has guessed its key correctly.

mod last_steps;
mod reader;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use tidings_actors::service::asks::ticket_within;
use tidings_actors::service::row_edits::take_fired;
use tidings_api::routes::ReadActivation;
use tidings_api::{
    ActivationInfo, ActivationPage, ActivationPageRequest, ReportedOutcome, error_codes,
};
use tidings_node::http_consumers::{
    Ack, Attempts, Hosting, LeaseError, LeasedEvent, NamedToken, Outcome,
};
use tidings_types::filter::is_internal_type;
use tidings_types::layout::row::Row;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::name::FormerNames;
use tidings_types::step::Step;
use tidings_types::workflow::WORKFLOW_TIMER_TYPE;
use tidings_workflow::{
    Activation, Changes, Children, Context, EngineError, RecordPlace, Routed, SignalPlace, route,
};
use tokio::time::{Instant, timeout};

pub(super) use self::last_steps::LastSteps;
use self::reader::KeyReader;
use self::wire::{
    PagePlace, ParsedTurn, activation_bytes, activation_info, page_of_records, page_of_signals,
};
use crate::api::service_call::{Found, ServiceCall};
use crate::api::{Api, ApiResult, Call, ok_cleared};
use crate::body::HeldMemory;
use crate::consumer::wrong;
use crate::emit::{Effects, Emitted, HandlerCall};
use crate::limits::{
    ACTIVATION_FIRST_PAGE_BYTES, ACTIVATION_PAGE_BYTES, CHECK_TIMEOUT, COMMAND_BYTES_MAX,
    LEASE_ACTIVATIONS_BYTES_MAX, LEASE_OPENING_TIMEOUT, LEASE_ROUTED_AT_ONCE,
    LEASE_ROUTING_TIMEOUT,
};
use crate::problem::Problem;

/// A leased event that the engine routes.
#[derive(Clone, Copy)]
pub(super) struct Host<'a> {
    pub(super) api: &'a Api,
    pub(super) attempts: &'a Attempts,
    /// The index of the event's token in `attempts`.
    pub(super) idx: usize,
    pub(super) call: HandlerCall<'a>,
}

/// The owner of what a [`Context`] borrows.
struct HostedEvent<'a> {
    reader: KeyReader<'a>,
    /// The key's row, without the timer that the event fires.
    row: Row,
    former_names: FormerNames,
}

/// What a lease does with a routed event.
enum Routing {
    Deliver(Option<Box<ActivationInfo>>),
    Settle(Outcome),
}

/// The activations of a lease.
#[derive(Default)]
pub(super) struct Activations {
    /// By the index of their event.
    infos: BTreeMap<usize, Box<ActivationInfo>>,
    _memory: Option<HeldMemory>,
}

/// `POST /v1/services/{service}/activation`.
pub(crate) async fn read_activation(
    api: Api,
    call: Call<ReadActivation>,
) -> ApiResult<ActivationPage> {
    let call = ServiceCall::read(&api, call.path.service, call.request, COMMAND_BYTES_MAX).await?;
    let clearance = call.clearance()?;
    let ActivationPageRequest { token, page } = call.parse(&api).await?;
    let place: PagePlace = page.parse()?;
    let token = NamedToken { token: token.parse()?, is_release: false };
    let attempts = match call.find(&api, &[token], ReadActivation::path).await? {
        Found::Here(attempts) => attempts,
        Found::Forwarded(reply) => return Ok(reply),
    };
    let host = Host::new(&api, &call, &attempts, 0).ok_or(LeaseError::Ended)?;
    let page = Box::pin(host.read_page(place));
    ok_cleared(clearance, &call.caller.within_time_limit(api.handle(), page).await??)
}

impl Activations {
    /// Routes a lease's workflow events, and removes those from `events` that the client does not need.
    pub(super) async fn route(
        api: &Api,
        call: &ServiceCall,
        events: &mut Vec<Arc<LeasedEvent>>,
    ) -> Result<Self, Problem> {
        if !events.iter().any(|event| event.is_routed) {
            return Ok(Self::default());
        }
        // Boxed, because most leases have no workflows, and their futures should stay small.
        Box::pin(Self::route_all(api, call, events)).await
    }

    async fn route_all(
        api: &Api,
        call: &ServiceCall,
        events: &mut Vec<Arc<LeasedEvent>>,
    ) -> Result<Self, Problem> {
        let named = |event: &Arc<LeasedEvent>| NamedToken { token: event.token, is_release: true };
        let tokens: Vec<_> = events.iter().map(named).collect();
        let credential = call.caller.credential();
        let attempts = match api
            .leases()
            .attempts(&call.service, credential, &tokens, Hosting::ThisNode)
            .await
        {
            Err(LeaseError::Ended) => {
                events.clear();
                return Ok(Self::default());
            }
            found => found?,
        };
        let deadline = Instant::now() + LEASE_ROUTING_TIMEOUT;
        let mut memory = api.memory_of(&call.caller);
        let mut infos = BTreeMap::new();
        let mut outcomes = Vec::new();
        let mut delivered = Vec::new();
        let mut routed = Vec::new().into_iter();
        for (idx, event) in events.drain(..).enumerate() {
            if idx % LEASE_ROUTED_AT_ONCE == 0 {
                let has_capacity =
                    memory.n_bytes() < LEASE_ACTIVATIONS_BYTES_MAX && Instant::now() < deadline;
                let mut routings = Vec::new();
                for idx in (idx..tokens.len()).take(LEASE_ROUTED_AT_ONCE) {
                    let host = Host::new(api, call, &attempts, idx);
                    routings.push(route_in_time(
                        host.filter(|it| has_capacity && it.call.cause.is_routed),
                    ));
                }
                routed = join_all(routings).await.into_iter();
            }
            let outcome = match routed.next().expect("each event is routed with its chunk") {
                _ if !event.is_routed => None,
                Routing::Deliver(None) => None,
                Routing::Deliver(Some(_)) if memory.n_bytes() >= LEASE_ACTIVATIONS_BYTES_MAX => {
                    Some(Outcome::Release)
                }
                Routing::Deliver(Some(info)) => match memory.grow(activation_bytes(&info)) {
                    Ok(()) => {
                        infos.insert(delivered.len(), info);
                        None
                    }
                    Err(problem) => Some(Outcome::WaitForCapacity(problem.detail().to_owned())),
                },
                Routing::Settle(outcome) => Some(outcome),
            };
            match outcome {
                Some(outcome) => outcomes.push((event.token, outcome)),
                None => delivered.push(event),
            }
        }
        if !outcomes.is_empty() {
            attempts.settle(outcomes);
        }
        *events = delivered;
        Ok(Self { infos, _memory: Some(memory) })
    }

    /// The activation of the event with this index in its lease.
    pub(super) fn take(&mut self, idx: usize) -> Option<ActivationInfo> {
        self.infos.remove(&idx).map(|info| *info)
    }
}

impl<'a> Host<'a> {
    /// Returns `None` if the token is stale.
    fn new(
        api: &'a Api,
        call: &'a ServiceCall,
        attempts: &'a Attempts,
        idx: usize,
    ) -> Option<Self> {
        let call = HandlerCall {
            node: api.handle(),
            caller: &call.caller,
            consumer: attempts.consumer(),
            cause: attempts.event(idx)?,
        };
        Some(Self { api, attempts, idx, call })
    }

    async fn route_for_lease(self) -> Routing {
        let hosted = self.hosted();
        let cx = hosted.context();
        let is_published = !is_internal_type(cx.event.kind());
        match route(cx).await {
            Ok(Routed::Activate(activation)) => match first_pages(&activation, cx).await {
                Ok(info) => {
                    let steps_opened = self.open_empty_steps().await;
                    Routing::Deliver(Some(Box::new(ActivationInfo { steps_opened, ..info })))
                }
                Err(error) => Routing::Settle(outcome_of(error)),
            },
            Ok(Routed::Done(_)) if is_published => Routing::Deliver(None),
            Ok(Routed::Done(changes)) => Routing::Settle(self.ack_alone(*changes).await),
            // With its true key, the event may have a run.
            Err(EngineError::Skip(_)) if cx.event.unchecked_key().is_some() => {
                Routing::Deliver(None)
            }
            Err(error) => Routing::Settle(outcome_of(error)),
        }
    }

    /// Opens the event's steps for the client, which waits for its key's earlier events. Returns whether there are none.
    async fn open_empty_steps(self) -> bool {
        if self.call.cause.delivery.has_steps() {
            return false;
        }
        let opened = timeout(LEASE_OPENING_TIMEOUT, self.attempts.read_steps(self.idx, 0)).await;
        matches!(opened, Ok(Ok(page)) if page.steps.is_empty())
    }

    /// The outcome of a timer or of answers that no function needs.
    async fn ack_alone(self, changes: Changes) -> Outcome {
        let HandlerCall { caller, consumer, cause, .. } = self.call;
        let mut emitted = Emitted::default();
        if let Err(problem) = emitted.add_changes(&changes, BTreeMap::new(), self.call).await {
            return Outcome::Retry(problem.detail().to_owned());
        }
        if let Some(checkpoint) = self.checkpoint(&changes, emitted.n_bytes()) {
            return checkpoint;
        }
        if let Err(outage) = self.cancel_children(&changes).await {
            return outage;
        }
        match emitted.seal(&consumer.group, cause, self.api.publisher(), caller).await {
            Ok(emitted) => {
                let mut ack = Ack { emitted, ..Ack::default() };
                ack.edits.extend(changes.entries, changes.timers);
                Outcome::Ack(ack)
            }
            Err(problem) => Outcome::WaitForCapacity(problem.detail().to_owned()),
        }
    }

    /// Completes the client's ack. It takes the turn, and moves a step that is not recorded into `last_step`.
    pub(super) async fn finish(
        self,
        ack: &mut ReportedOutcome,
        last_step: &mut Option<Step>,
    ) -> Result<Effects, Problem> {
        let replaced = |outcome| Ok(Effects::Replaced(Box::new(outcome)));
        let (turn, asks, onces) = match ack.turn.take() {
            Some(body) => {
                let parsed = ParsedTurn::new(*body)?;
                *last_step = parsed.last_step;
                (Some(parsed.turn), parsed.asks, parsed.onces)
            }
            None => (None, BTreeMap::new(), Vec::new()),
        };
        let hosted = self.hosted();
        let cx = hosted.context();
        let mut id_prefix = String::new();
        let changes = match (route(cx).await, turn) {
            (Ok(Routed::Activate(activation)), Some(turn)) => {
                let run = activation.run().to_string();
                id_prefix = activation.run().id_prefix();
                Box::pin(activation.finish(cx, turn)).await.map_err(|error| match error {
                    EngineError::Pause(rule) => EngineError::Pause(format!("{run}: {rule}")),
                    EngineError::Diverged(how) => EngineError::Diverged(format!("{run}: {how}")),
                    other => other,
                })
            }
            (Ok(Routed::Done(changes)), None) => Ok(*changes),
            (Ok(Routed::Activate(_)), None) => {
                return Err(wrong("an activation's ack needs a turn"));
            }
            (Ok(Routed::Done(_)), Some(_)) => {
                return Err(wrong("only an activation can have a turn"));
            }
            (Err(error), _) => Err(error),
        };
        let changes = match changes {
            Ok(changes) => changes,
            Err(error) => return replaced(outcome_of(error)),
        };
        let mut emitted = Emitted::of_turn(ack, id_prefix, &onces, self.call).await?;
        emitted.add_changes(&changes, asks, self.call).await?;
        let n_own_bytes = own_bytes(ack, cx.event.key());
        if let Some(checkpoint) = self.checkpoint(&changes, emitted.n_bytes() + n_own_bytes) {
            return replaced(checkpoint);
        }
        if let Err(outage) = self.cancel_children(&changes).await {
            return replaced(outage);
        }
        Ok(Effects::Emitted(Box::new(emitted), Some(Box::new(changes))))
    }

    /// The error is the outcome that replaces the ack.
    async fn cancel_children(self, changes: &Changes) -> Result<(), Outcome> {
        let HandlerCall { node, caller, .. } = self.call;
        for Children { service, token, keys } in &changes.cancelled {
            let cancelled = node.cancel_children(service, token, keys, caller.credential()).await;
            cancelled.map_err(|outage| Outcome::Unavailable(outage.to_string()))?;
        }
        Ok(())
    }

    async fn read_page(self, place: PagePlace) -> Result<ActivationPage, Problem> {
        let no_activation = || wrong("the event has no activation");
        if !self.call.cause.is_routed {
            return Err(no_activation());
        }
        let unavailable =
            |error: EngineError| Problem::new(error_codes::NOT_PROPOSED, error.to_string());
        let hosted = self.hosted();
        let cx = hosted.context();
        let Routed::Activate(activation) = route(cx).await.map_err(unavailable)? else {
            return Err(no_activation());
        };
        let page = match place {
            PagePlace::Records(from) => {
                activation.records(cx, from, ACTIVATION_PAGE_BYTES).await.and_then(page_of_records)
            }
            PagePlace::Signals(from) => {
                let page =
                    activation.candidates().page(cx.reader, from, ACTIVATION_PAGE_BYTES).await;
                page.and_then(page_of_signals)
            }
        };
        page.map_err(unavailable)
    }

    /// The outcome that replaces an ack, if the changes do not fit beside its other bytes.
    fn checkpoint(self, changes: &Changes, n_other_bytes: usize) -> Option<Outcome> {
        let LeasedEvent { delivery, row, .. } = self.call.cause;
        let key = delivery.event.key();
        let n_stored_bytes = row.as_ref().map_or(0, Row::n_bytes) + changes.entries.n_bytes(key);
        changes.checkpoint(key, n_stored_bytes + n_other_bytes).map(Outcome::Checkpoint)
    }

    fn hosted(self) -> HostedEvent<'a> {
        let HandlerCall { node, consumer, cause, .. } = self.call;
        let mut row = cause.row.clone().expect("a routed event has its key's row");
        if cause.delivery.event.is_kind(WORKFLOW_TIMER_TYPE) {
            // The row had the timer when the event was admitted.
            let _ = take_fired(&mut row, &cause.delivery);
        }
        let former_names = node.catalog().groups.former_names(consumer.group.as_str());
        HostedEvent { reader: KeyReader { host: self }, row, former_names }
    }
}

impl HostedEvent<'_> {
    fn context(&self) -> Context<'_> {
        let HandlerCall { node, consumer, cause, .. } = self.reader.host.call;
        let service = consumer.group.as_str();
        let delivery = &cause.delivery;
        let cell = node.cell_number();
        Context {
            service,
            original_service: self.former_names.original(service),
            specs: &consumer.plan.workflow_specs,
            topic: &cause.topic,
            position: delivery.address(),
            event: &delivery.event,
            ticket: ticket_within(REQUEST_OPEN_MAX, delivery, service, &self.former_names, cell),
            has_steps: delivery.has_steps(),
            timers: &self.row.timers,
            now_ms: node.wall_ms(),
            reader: &self.reader,
        }
    }
}

/// Releases the event if it has no `host`.
async fn route_in_time(host: Option<Host<'_>>) -> Routing {
    let Some(host) = host else { return Routing::Settle(Outcome::Release) };
    timeout(CHECK_TIMEOUT, Box::pin(host.route_for_lease())).await.unwrap_or_else(|_| {
        let reason = format!("the key's runs were not read within {CHECK_TIMEOUT:?}");
        Routing::Settle(Outcome::Unavailable(reason))
    })
}

async fn first_pages(
    activation: &Activation,
    cx: Context<'_>,
) -> Result<ActivationInfo, EngineError> {
    let start = RecordPlace::default();
    let mut records = activation.records(cx, start, ACTIVATION_FIRST_PAGE_BYTES).await?;
    // The answers of one ask can be far larger than a lease.
    if records.items.last().is_some_and(|record| record.json().len() > ACTIVATION_PAGE_BYTES) {
        records.items.clear();
        records.next = Some(start);
    }
    let candidates = activation.candidates();
    let signals =
        candidates.page(cx.reader, SignalPlace::default(), ACTIVATION_FIRST_PAGE_BYTES).await?;
    activation_info(activation, activation.input(cx).await?, records, signals, cx.now_ms)
}

/// About the size of the state and the entries that an ack writes.
fn own_bytes(ack: &ReportedOutcome, key: &[u8]) -> usize {
    let mut n_bytes = ack.state.as_ref().map_or(0, |json| json.get().len());
    for change in ack.maps.values() {
        let names = change.set.keys().chain(&change.set_null).chain(&change.remove);
        n_bytes += names.map(|name| key.len() + name.len()).sum::<usize>();
        n_bytes += change.set.values().map(|json| json.get().len()).sum::<usize>();
    }
    n_bytes
}

fn outcome_of(error: EngineError) -> Outcome {
    match error {
        EngineError::Skip(reason) => Outcome::Skip(reason),
        EngineError::DeadLetter(reason) => Outcome::DeadLetter(reason),
        EngineError::Retry(reason) => Outcome::Retry(reason),
        // Five unstorable events would open the circuit breaker, which retries them instead of pausing.
        EngineError::Pause(reason) => Outcome::StepFailed(reason),
        EngineError::Diverged(reason) => Outcome::Diverged(reason),
        EngineError::Unreadable(reason) => Outcome::UnreadableState(reason),
        EngineError::Unavailable(reason) => Outcome::Unavailable(reason),
    }
}
