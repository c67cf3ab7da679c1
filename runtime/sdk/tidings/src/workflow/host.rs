//! Hosts the [workflow engine](tidings_workflow) in a worker: answers its reads, and adds its changes to the ack.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidings_actors::cluster::{BoxFuture, ReadStateError};
use tidings_core::worker_batches::entry_view::NameRange;
use tidings_types::ask::{AnswersPage, AnswersQuery};
use tidings_types::layout::entries::MapEntry;
use tidings_types::limits::REQUEST_OPEN_MAX;
use tidings_types::step::Step;
use tidings_types::ticket::Ticket;
use tidings_types::workflow::WorkflowSpec;
use tidings_workflow::{Changes, Context, EngineError, EntryPage, PageReader, Reader, SentAsk};

use crate::cx::Cx;
use crate::failure::Failure;
use crate::workflow::new_ask::NewAsk;
use crate::workflow::once_cx::OnceCx;

type Read<'a, T> = BoxFuture<'a, Result<T, EngineError>>;

/// One event of a service's workflows.
pub(crate) struct Host {
    pub(crate) cx: OnceCx,
    pub(super) specs: Arc<[WorkflowSpec]>,
    /// The steps of earlier attempts, once the function has stopped.
    pub(super) steps: Option<Vec<Step>>,
    /// Why a stored run cannot be read. The key then waits for an upgrade.
    pub(crate) unreadable: Option<String>,
    ticket: Option<Ticket>,
}

impl Host {
    pub(crate) fn new(mut cx: OnceCx, specs: Arc<[WorkflowSpec]>) -> Self {
        let ticket = cx.ticket::<()>(REQUEST_OPEN_MAX).request;
        Self { cx, specs, steps: None, unreadable: None, ticket }
    }

    pub(crate) fn context(&self) -> Context<'_> {
        let delivery = &self.cx.metadata.delivery;
        Context {
            service: self.cx.service(),
            original_service: self.cx.context.original_name(),
            specs: &self.specs,
            topic: self.cx.topic(),
            position: delivery.address(),
            event: &delivery.event,
            ticket: self.ticket,
            has_steps: delivery.has_steps(),
            timers: &self.cx.row.timers,
            now_ms: self.now_ms(),
            reader: self,
        }
    }

    pub(super) fn event_cx(&mut self) -> &mut Cx {
        &mut self.cx
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.cx.publisher().wall_ms()
    }

    /// The failure of the attempt after an error of the engine.
    pub(crate) fn fail(&mut self, error: EngineError) -> Failure {
        match error {
            EngineError::Skip(reason) => Failure::skip(reason),
            EngineError::DeadLetter(reason) => Failure::fatal(reason),
            EngineError::Retry(reason) => Failure::retryable(reason),
            EngineError::Pause(reason) => Failure::unstorable(reason),
            EngineError::Diverged(reason) => Failure::diverged(reason),
            EngineError::Unavailable(reason) => Failure::unavailable(reason),
            EngineError::Unreadable(reason) => {
                Failure::unavailable(self.unreadable.insert(reason).clone())
            }
        }
    }

    /// Adds all but the timers to the call's own effects. `asks` are those that the function has begun.
    pub(crate) fn add(
        &mut self,
        changes: &Changes,
        id_prefix: &str,
        mut asks: BTreeMap<String, NewAsk>,
    ) {
        self.cx.entries.open().write(&changes.entries);
        let Cx { emitted, metadata, context, .. } = self.event_cx();
        for SentAsk { name, token } in &changes.asks {
            let NewAsk { service, requests, timeout } =
                asks.remove(name).expect("a new ask has its requests");
            emitted.enter_operation(id_prefix, name);
            emitted.ask_for_workflow(&service, &requests, timeout, token, metadata, context);
        }
        for reply in &changes.replies {
            emitted.push_reply(Ok(reply.clone()), metadata);
        }
        for expired in &changes.dead_letters {
            let event = expired.event(metadata.key());
            emitted.dead_letter(metadata.delivery.topic, &event, &expired.error);
        }
    }
}

impl PageReader for Host {
    fn page(&self, map: &'static str, range: NameRange) -> Read<'_, EntryPage> {
        Box::pin(async move { self.cx.raw_map(map).page(range).await.map_err(unavailable) })
    }
}

impl Reader for Host {
    fn get<'a>(&'a self, map: &'static str, name: &'a str) -> Read<'a, Option<MapEntry>> {
        Box::pin(async move { self.cx.raw_map(map).get(name).await.map_err(unavailable) })
    }

    fn count(&self, map: &'static str) -> Read<'_, u64> {
        Box::pin(async move { self.cx.raw_map(map).len().await.map_err(unavailable) })
    }

    fn answers(&self, query: AnswersQuery) -> Read<'_, AnswersPage> {
        let context = &self.cx.context;
        Box::pin(async move {
            let page = context.publisher().handle.read_answers(context.group.clone(), query).await;
            page.map_err(|error| {
                let reason = format!("the answers cannot be read: {error}");
                match error {
                    ReadStateError::AskGone => EngineError::Pause(reason),
                    _ => EngineError::Unavailable(reason),
                }
            })
        })
    }

    fn steps(&self) -> Read<'_, Vec<Step>> {
        Box::pin(async move {
            match &self.steps {
                Some(steps) => Ok(steps.clone()),
                None => Ok(self.cx.step_log.open().await.map_err(unavailable)?.steps),
            }
        })
    }
}

fn unavailable(error: impl ToString) -> EngineError {
    EngineError::Unavailable(error.to_string())
}
