//! Handles a workflow's events: lets the engine route each, calls the function if needed, and commits with one ack.

use std::collections::BTreeMap;
use std::mem;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use tidings_actors::service::WorkerEvents;
use tidings_actors::service::row_edits::{RowEdits, take_fired, unreadable_state};
use tidings_api::payload::is_tombstone;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::stack_trace::StackTrace;
use tidings_workflow::{Changes, Children, Routed, route};
use tracing::error;

use crate::cx::StateCx;
use crate::driver::awaits_anything;
use crate::emit::Emitted;
use crate::erased::{AnyValue, ErasedWorkflows, WorkflowEvent};
use crate::failure::{Failure, FailureAction, Handled};
use crate::kept_row::KeptRow;
use crate::map::call::LazyEntries;
use crate::run_stateful::{commit, end_entries, unreadable, unreadable_entry};
use crate::worker_context::WorkerContext;
use crate::workflow::activation::{Activation, Ending};
use crate::workflow::host::Host;
use crate::workflow::spec::CheckPayload;
use crate::workflow::waits::unfit;
use crate::workflow::{OnceCx, Workflow};

/// A run whose function the event has called.
struct Activated {
    id: String,
    workflow: String,
    /// The run's name in an error.
    description: String,
    /// The error with which the run fails.
    failure: Option<Failure>,
}

/// Handles one event.
pub(crate) async fn handle(
    service: &mut AnyValue,
    workflows: &ErasedWorkflows,
    kind: WorkflowEvent,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    if let WorkflowEvent::Published(check) = kind
        && let Some(rejected) = reject_undecodable(check, &delivery, worker_context)
    {
        return rejected;
    }
    let mut kept = worker_context.kept_row.take_for(&delivery);
    let mut row = kept.row.clone();
    if matches!(kind, WorkflowEvent::Timer)
        && let Err(skipped) = take_fired(&mut row, &delivery)
    {
        worker_context.kept_row.put(kept);
        return skipped;
    }
    let running = worker_context.started(&delivery, events);
    let cx = StateCx {
        cx: worker_context.new_cx(events, delivery.clone(), Emitted::default()),
        edits: RowEdits::default(),
        entries: LazyEntries::begin(mem::take(&mut kept.entries)),
    };
    let cx = OnceCx::new(cx, row, workflows.service_type, worker_context.handles_timers);
    let mut host = Host::new(cx, Arc::clone(&workflows.specs));
    let mut activated = None;
    let changes = match route(host.context()).await {
        Ok(Routed::Done(changes)) => {
            host.add(&changes, "", BTreeMap::new());
            Ok(*changes)
        }
        Ok(Routed::Activate(engine)) => {
            let activation = Activation::new(host, *engine);
            let (used, run, changes) =
                Box::pin(activate(service, workflows, activation, worker_context)).await;
            host = used;
            activated = Some(run);
            changes
        }
        Err(error) => Err(host.fail(error)),
    };
    let steps = host.cx.steps.get().cloned();
    let stored = store_changes(host, changes, &mut kept, worker_context, events).await;
    worker_context.kept_row.put(kept);
    if let Some(steps) = steps
        && !stored.as_ref().is_ok_and(DeliveryResult::is_success)
    {
        // If this fails too, the retry repeats the call with the same idempotency key.
        _ = steps.commit_last_step().await;
    }
    let result = stored.unwrap_or_else(|failure| {
        worker_context.failed(&delivery, &name_run(failure, activated.as_ref()), events)
    });
    if result.is_success()
        && let Some(Activated { id, workflow, failure: Some(failure), .. }) = &activated
    {
        error!(
            service = worker_context.context.service(),
            key = %String::from_utf8_lossy(delivery.event.key()),
            run_id = id,
            workflow,
            error = %failure,
            exception = failure.error(),
            trace = failure.trace().as_ref().map(StackTrace::as_str),
            "workflow run failed"
        );
    }
    if let Some(running) = running {
        running.end(&result);
    }
    result
}

/// Dead-letters a start or signal that no run can take. Pausing its key would also stop the open run.
fn reject_undecodable(
    check: CheckPayload,
    delivery: &Delivery,
    worker_context: &WorkerContext,
) -> Option<DeliveryResult> {
    let event = &delivery.event;
    // An event with steps has begun an activation. That reports the error itself, and can still be terminated.
    if delivery.has_steps() || is_tombstone(event.payload(), event.headers()) {
        return None;
    }
    let message = check(event).err()?.to_string();
    let result =
        DeliveryResult::DeadLetter { reason: DeadReason::Undecodable, message, trace: None };
    worker_context.log_undecodable(delivery, &result);
    Some(result)
}

/// Calls the function, and adds what the engine makes of its turn to the host.
async fn activate(
    service: &mut AnyValue,
    workflows: &ErasedWorkflows,
    activation: Activation,
    worker_context: &WorkerContext,
) -> (Host, Activated, Handled<Changes>) {
    let run = activation.engine.run();
    let mut activated = Activated {
        id: run.id.clone(),
        workflow: run.workflow.clone(),
        description: run.to_string(),
        failure: None,
    };
    let mut wf = Workflow { activation };
    let turn = match call(service, workflows, &mut wf, worker_context).await {
        Ok(ending) => {
            if let Ending::Failed(failure) = &ending {
                activated.failure = Some(failure.copy_for_event());
            }
            wf.activation.turn(ending).await
        }
        Err(failure) => Err(failure),
    };
    let Activation { mut host, engine, waits, .. } = wf.activation;
    let id_prefix = engine.run().id_prefix();
    let changes = match turn {
        Ok(turn) => {
            Box::pin(engine.finish(host.context(), turn)).await.map_err(|error| host.fail(error))
        }
        Err(failure) => Err(failure),
    };
    if let Ok(changes) = &changes {
        host.add(changes, &id_prefix, waits.take_new_asks());
        if let Some(probe) = host.cx.context.step_probe() {
            probe.activation_ended(host.cx.service(), &host.cx);
        }
    }
    (host, activated, changes)
}

/// Calls the run's function, inside the service's hook.
async fn call(
    service: &mut AnyValue,
    workflows: &ErasedWorkflows,
    wf: &mut Workflow,
    worker_context: &WorkerContext,
) -> Handled<Ending> {
    let input = wf.activation.load().await?;
    let workflow = &wf.activation.engine.run().workflow;
    let decode = workflows.functions.get(wf.activation.start_type());
    let decode = decode.expect("each workflow has a function");
    let function =
        decode(workflow, input.as_bytes()).map_err(|error| unfit(workflow, &error.reason))?;
    let mut prepared = worker_context.prepare_call(&wf.activation.host.cx.metadata, 1);
    let waits = Arc::clone(&wf.activation.waits);
    let mut ending = None;
    let activation = Box::pin(async {
        // Fused, because a function whose timer has beaten its wait may have returned.
        let mut called = function(service, wf).fuse();
        let running = AssertUnwindSafe(worker_context.context.driver.run(&mut called));
        let returned = match running.catch_unwind().await {
            Ok(returned) => returned,
            Err(panic) => {
                _ = waits.steps.commit_last_step().await;
                resume_unwind(panic)
            }
        };
        if waits.is_waiting() && (called.is_terminated() || awaits_anything(&mut called)) {
            waits.reject_race();
        }
        drop(called);
        match ending.insert(wf.activation.conclude(returned)) {
            Err(failure) | Ok(Ending::Failed(failure)) => Err(failure.copy_for_event()),
            Ok(_) => Ok(()),
        }
    });
    // A hook may ask for a retry. It may not settle the event, because nothing else would wake the run.
    if let Err(failure) = prepared.run(activation).await
        && !failure.is_fatal()
        && failure.action() != FailureAction::Skip
    {
        return Err(failure);
    }
    let ending = ending.ok_or_else(|| {
        Failure::unstorable(
            "the hook ended the call early; let it await `next.run()` for workflows",
        )
    })??;
    wf.activation.host.cx.note_unreached_steps();
    Ok(ending)
}

/// Turns an event's changes into an ack, or into a checkpoint if they don't fit one.
async fn store_changes(
    host: Host,
    changes: Handled<Changes>,
    kept: &mut KeptRow,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
) -> Handled<DeliveryResult> {
    let OnceCx { mut cx, mut row, unreadable: unreadable_value, .. } = host.cx;
    let problems = end_entries(&mut cx, kept, worker_context);
    if let Some(error) = &unreadable_value {
        return Ok(unreadable(worker_context, &cx.delivery, error));
    }
    if let Some(error) = &problems.unreadable {
        return Ok(unreadable_entry(worker_context, &cx.delivery, error));
    }
    if let Some(error) = &host.unreadable {
        let result = unreadable_state(&cx.delivery, error);
        // The error text may quote the entry.
        let shown = "a run of the key cannot be read; see `tidings service show` for the reason";
        worker_context.log(&cx.delivery, &result, Some(shown));
        return Ok(result);
    }
    let changes = problems.overrule(changes)?;
    let n_bytes = row.n_bytes() + cx.edits.entries.n_bytes(cx.key()) + cx.emitted.n_bytes();
    if let Some(writes) = changes.checkpoint(cx.key(), n_bytes) {
        return Ok(events.checkpoint(&cx.delivery, writes));
    }
    if let Some(steps) = cx.steps.get()
        && (cx.emitted.has_asks() || !changes.is_sure_to_commit(cx.key()))
    {
        steps.commit_last_step().await?;
    }
    for Children { service, token, keys } in &changes.cancelled {
        let cancelled = cx.publisher().handle.cancel_children(service, token, keys, None).await;
        cancelled.map_err(Failure::unavailable)?;
    }
    // Each `once` has applied its own timers, so these are only the engine's, which have their handler.
    cx.edits.extend(EntryWrites::default(), changes.timers);
    let writes = cx.apply_edits(&mut row, &kept.row.state, true)?;
    // A `once` may have changed the state that an ordinary handler left decoded.
    kept.state = None;
    let cx = cx.cx;
    let delivery = &cx.metadata.delivery;
    let result = commit(row, writes, kept, cx.emitted, delivery, worker_context, events).await?;
    Ok(match (result, changes.skip_reason) {
        (DeliveryResult::Done, Some(reason)) => DeliveryResult::Skipped { reason },
        (result, _) => result,
    })
}

/// Adds the run to an error that pauses its key.
fn name_run(failure: Failure, run: Option<&Activated>) -> Failure {
    match (run, failure.action()) {
        (Some(run), FailureAction::Unstorable | FailureAction::StepFailed) => {
            let message = format!("{}: {failure}", run.description);
            // Five unstorable events would open the circuit breaker, which retries them instead of pausing.
            failure.with_message(message).with_action(FailureAction::StepFailed)
        }
        (Some(run), FailureAction::Diverged) => {
            let message = format!("{}: {failure}", run.description);
            failure.with_message(message)
        }
        _ => failure,
    }
}
