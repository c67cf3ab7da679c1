//! A service inside one worker: creates its value, and passes each delivered event to the matching handler.

use std::sync::Arc;

use tidings_actors::cluster::BoxFuture;
#[cfg(feature = "postgres")]
use tidings_actors::delivery::blocking_calls::BlockingCalls;
use tidings_actors::service::{Handler, NewHandler, WorkerEvents};
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::timer::TIMER_TYPE;

use crate::context::{Probes, ServiceContext};
use crate::erased::{AnyValue, ErasedSingle};
use crate::erased_plan::{ErasedPlan, HandlerMatch};
use crate::failure::{FinalError, Handled};
use crate::mixed_batch::run_mixed_batch;
use crate::projection_check::{IN_CONSTRUCTOR, ProjectionCheck, outlives_process};
use crate::publish::IN_WORKER;
use crate::worker_context::WorkerContext;
use crate::{run, run_key_by, run_stateful, run_workflow};

/// Creates and stops the values of one service type.
pub(crate) struct Lifecycle {
    pub(crate) start: Box<StartFn>,
    pub(crate) stop: StopFn,
}

type StartFn = dyn Fn(ServiceContext) -> BoxFuture<'static, Handled<Box<AnyValue>>> + Send + Sync;
type StopFn = fn(&mut AnyValue) -> BoxFuture<'_, ()>;

/// The factory that a worker calls each time it starts.
pub(crate) fn new_handler(
    plan: Arc<ErasedPlan>,
    lifecycle: Lifecycle,
    probes: Probes,
) -> NewHandler {
    let Lifecycle { start, stop } = lifecycle;
    let projection_check = Arc::<ProjectionCheck>::default();
    Arc::new(move |env| {
        let mut context = ServiceContext::new(env, probes.clone())
            .for_worker(&plan.propagated)
            .with_answer_handlers(plan.answer_handlers());
        context.has_cancellable_handler =
            plan.handlers.iter().any(|it| it.is_cancellable && !it.is_for_workflows());
        if plan.needs_projection() && outlives_process(context.service()) {
            context.projection_check = Some(Arc::clone(&projection_check));
        }
        let plan = Arc::clone(&plan);
        let check = context.projection_check.clone();
        let starting = IN_CONSTRUCTOR.sync_scope(check.clone(), || start(context.clone()));
        Box::pin(async move {
            let service = match IN_CONSTRUCTOR.scope(check, starting).await {
                Ok(service) => service,
                Err(failure) => {
                    return Err(format!("service {} cannot be created: {failure}", plan.name));
                }
            };
            let handles_timers = plan.handlers.iter().any(|planned| planned.kind() == TIMER_TYPE);
            let worker_context =
                WorkerContext::new(context, plan.hooks.first().cloned(), handles_timers);
            #[cfg(feature = "postgres")]
            let worker_context = worker_context.with_database(
                plan.database
                    .as_ref()
                    .map(|find| find(&*service).for_service(plan.name, plan.workers)),
            );
            Ok(Box::new(ServiceHandler { service, stop, plan, worker_context }) as Box<dyn Handler>)
        })
    })
}

/// The service's value and plan in one worker.
struct ServiceHandler {
    service: Box<AnyValue>,
    stop: StopFn,
    plan: Arc<ErasedPlan>,
    worker_context: WorkerContext,
}

impl Handler for ServiceHandler {
    fn run<'a>(&'a mut self, events: &'a mut WorkerEvents) -> BoxFuture<'a, ()> {
        Box::pin(IN_WORKER.scope((), self.run_all(events)))
    }

    #[cfg(feature = "postgres")]
    fn commits(&self) -> Option<BlockingCalls> {
        let WorkerContext { database, commits, .. } = &self.worker_context;
        if database.is_some() { Some(commits.clone()) } else { None }
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        (self.stop)(&mut *self.service)
    }
}

impl ServiceHandler {
    /// Handles events until the worker has none left.
    async fn run_all(&mut self, events: &mut WorkerEvents) {
        let mut next = events.next();
        while let Some(mut delivery) = next {
            if let Some(error) = delivery.given_up.take() {
                let result = Box::pin(self.react(events, delivery, error)).await;
                self.worker_context.context.blocking_calls.finished().await;
                next = events.finish(result);
                continue;
            }
            let Self { service, plan, worker_context, .. } = self;
            let topic = worker_context.topic(delivery.topic, events);
            next = match plan.find(&topic, delivery.event.kind()) {
                HandlerMatch::Single { kind, handler } => {
                    run_same_type(&mut **service, kind, handler, worker_context, events, delivery)
                        .await
                }
                HandlerMatch::Batch(..) => {
                    run_mixed_batch(&mut **service, plan, worker_context, events, delivery).await;
                    events.next()
                }
                HandlerMatch::OtherVersion(known) => {
                    events.finish(worker_context.unknown_version(&delivery, known, events))
                }
                HandlerMatch::OtherTopic(declared) => {
                    events.finish(worker_context.wrong_topic(&delivery, &topic, declared, events))
                }
                HandlerMatch::Unknown => {
                    worker_context.ignored(&delivery, events);
                    events.finish(DeliveryResult::Ignored)
                }
            };
        }
        self.worker_context.kept_row.clear_after_batch(events);
    }

    /// Runs the plan's reaction to a dead letter, if it has one for this event type.
    async fn react(
        &mut self,
        events: &WorkerEvents,
        delivery: Delivery,
        error: Arc<FinalError>,
    ) -> DeliveryResult {
        let topic = self.worker_context.topic(delivery.topic, events);
        let Some(planned) = self.plan.reaction(&topic, delivery.event.kind()) else {
            return DeliveryResult::Reacted(Vec::new());
        };
        let reaction = (planned.bind)(error);
        run::react(&mut *self.service, &reaction, &mut self.worker_context, events, delivery).await
    }
}

/// Handles `delivery` and all following events of the type `kind` in its topic, which saves a plan lookup for each.
/// Returns the first other event, which has already started.
async fn run_same_type(
    service: &mut AnyValue,
    kind: &str,
    handler: &ErasedSingle,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    mut delivery: Delivery,
) -> Option<Delivery> {
    let topic = delivery.topic;
    // An earlier version may come from a topic where the newest version is not allowed.
    let is_newest_version = delivery.event.is_kind(kind);
    loop {
        let result = match handler {
            ErasedSingle::Stateless(handler) => {
                run::handle(service, handler, worker_context, events, delivery).await
            }
            ErasedSingle::Workflow(workflows, kind) => {
                let handling = run_workflow::handle(
                    service,
                    workflows,
                    *kind,
                    worker_context,
                    events,
                    delivery,
                );
                Box::pin(handling).await
            }
            ErasedSingle::Stateful(handler) => {
                run_stateful::handle(service, handler, worker_context, events, delivery).await
            }
            ErasedSingle::KeyBy(key_of) => {
                run_key_by::handle(key_of, worker_context, events, &delivery).await
            }
            ErasedSingle::Expiry => run_stateful::expire(worker_context, events, &delivery),
        };
        worker_context.context.blocking_calls.finished().await;
        delivery = events.finish(result)?;
        let is_same_type =
            is_newest_version && delivery.topic == topic && delivery.event.is_kind(kind);
        if !is_same_type || delivery.given_up.is_some() {
            return Some(delivery);
        }
    }
}
