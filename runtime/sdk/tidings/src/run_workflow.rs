//! Handles a workflow's events: routes each to its run, calls the function if needed, and commits with one ack.

use std::mem;
use std::sync::Arc;

use serde_json::value::RawValue;
use tidings_actors::service::WorkerEvents;
use tidings_actors::service::row_edits::{RowEdits, take_fired};
use tidings_api::payload::is_tombstone;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tidings_types::layout::command::DeadReason;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::limits::TRANSACTION_BYTES_MAX;
use tidings_types::stack_trace::StackTrace;
use tidings_types::workflow::{JOURNAL_MAP, Run};
use tracing::error;

use crate::active_steps::until_stopped;
use crate::codec::DecodeError;
use crate::cx::StateCx;
use crate::emit::Emitted;
use crate::erased::{AnyValue, ErasedWorkflows, WorkflowEvent};
use crate::failure::{Failure, FailureAction, Handled};
use crate::kept_row::KeptRow;
use crate::map::call::LazyEntries;
use crate::run_stateful::{commit, end_entries, unreadable, unreadable_entry};
use crate::worker_context::WorkerContext;
use crate::workflow::activation::{Activation, Ending, unfit};
use crate::workflow::journal::Entries;
use crate::workflow::routing::Routed;
use crate::workflow::spec::CheckPayload;
use crate::workflow::store::{RunStore, SLICE_BYTES, describe};
use crate::workflow::{OnceCx, Workflow};

/// An ack above this size stores its chunks with checkpoints first. The margin covers its framing.
const ACK_BYTES_MAX: usize = TRANSACTION_BYTES_MAX - (128 << 10);

/// How an event's changes are stored.
enum Report {
    Ack,
    Checkpoint,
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
    if let WorkflowEvent::Start(check) | WorkflowEvent::Signal(check) = kind
        && let Some(rejected) = reject_invalid(check, &delivery, worker_context, events)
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
    let mut store = RunStore::new(cx, Arc::clone(&workflows.specs));
    let routed = match kind {
        WorkflowEvent::Start(_) => store.route_start().await,
        WorkflowEvent::Signal(_) => store.route_signal().await,
        WorkflowEvent::Timer => store.route_timer().await,
        WorkflowEvent::Answers => store.route_answers().await,
    };
    let mut activated = None;
    let mut ending = None;
    let report = match routed {
        Ok(Routed::Ack) => Ok(Report::Ack),
        Ok(Routed::Checkpoint) => Ok(Report::Checkpoint),
        Ok(Routed::Activate(waking)) => {
            let must_terminate = waking.must_terminate;
            let mut wf = Box::new(Workflow { activation: Activation::new(store, *waking) });
            let ended = activate(service, workflows, &mut wf, must_terminate, worker_context).await;
            store = wf.activation.store;
            activated = Some(wf.activation.run);
            ended.map(|ended| {
                ending = Some(ended);
                Report::Ack
            })
        }
        Err(failure) => Err(failure),
    };
    let stored = store_changes(store, report, &mut kept, worker_context, events).await;
    worker_context.kept_row.put(kept);
    let result = stored.unwrap_or_else(|failure| {
        worker_context.failed(&delivery, &name_run(failure, activated.as_ref()), events)
    });
    if result.is_success()
        && let (Some(run), Some(Ending::Failed(failure))) = (&activated, &ending)
    {
        error!(
            service = worker_context.context.service(),
            key = %String::from_utf8_lossy(delivery.event.key()),
            run_id = run.id,
            workflow = run.workflow,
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
fn reject_invalid(
    check: CheckPayload,
    delivery: &Delivery,
    worker_context: &WorkerContext,
    events: &WorkerEvents,
) -> Option<DeliveryResult> {
    let event = &delivery.event;
    if is_tombstone(event.payload(), event.headers()) {
        let failure = Failure::skip("the event is a tombstone, which workflows do not accept");
        return Some(worker_context.failed(delivery, &failure, events));
    }
    if event.key().is_empty() {
        let failure = Failure::fatal("the event has no key, but a workflow needs one");
        return Some(worker_context.failed(delivery, &failure, events));
    }
    let error = match serde_json::from_slice::<&RawValue>(event.payload()) {
        // An event with steps has begun an activation. That reports the error itself, and can still be terminated.
        Ok(_) if delivery.has_steps() => return None,
        Ok(_) => check(event).err()?,
        Err(error) => DecodeError::new(format_args!("a workflow's events must be JSON: {error}")),
    };
    let message = error.to_string();
    let result = if delivery.has_steps() {
        events.undecodable(delivery, message)
    } else {
        DeliveryResult::DeadLetter { reason: DeadReason::Undecodable, message, trace: None }
    };
    worker_context.log_undecodable(delivery, &result);
    Some(result)
}

async fn activate(
    service: &mut AnyValue,
    workflows: &ErasedWorkflows,
    wf: &mut Workflow,
    must_terminate: bool,
    worker_context: &WorkerContext,
) -> Handled<Ending> {
    wf.activation.load().await?;
    let ending = if must_terminate {
        wf.activation.terminate()
    } else {
        call(service, workflows, wf, worker_context).await?
    };
    wf.activation.save(&ending).await?;
    let cx = &wf.activation.store.cx;
    if let Some(probe) = cx.context.step_probe() {
        probe.activation_ended(cx.service(), cx);
    }
    Ok(ending)
}

/// Calls the run's function, inside the service's hook.
async fn call(
    service: &mut AnyValue,
    workflows: &ErasedWorkflows,
    wf: &mut Workflow,
    worker_context: &WorkerContext,
) -> Handled<Ending> {
    let Activation { store, run, .. } = &wf.activation;
    let decode = workflows.functions.get(store.spec_of(run)?.start.name);
    let decode = decode.expect("each workflow has a function");
    let function = decode(&run.workflow, wf.activation.input()?.as_bytes())
        .map_err(|error| unfit(&run.workflow, &error.reason))?;
    let mut prepared = worker_context.prepare_call(&store.cx.metadata, 1);
    let stop = &worker_context.context.stop_signal;
    let mut ending = None;
    let activation = Box::pin(async {
        let returned = until_stopped(function(service, wf), stop).await;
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
    wf.activation.store.cx.note_unreached_steps();
    Ok(ending)
}

/// Turns an event's changes into an ack, or into a checkpoint if they don't fit one.
async fn store_changes(
    store: RunStore,
    report: Handled<Report>,
    kept: &mut KeptRow,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
) -> Handled<DeliveryResult> {
    let OnceCx { mut cx, mut row, unreadable: unreadable_state, .. } = store.cx;
    let problems = end_entries(&mut cx, kept, worker_context);
    if let Some(error) = &unreadable_state {
        return Ok(unreadable(worker_context, &cx.delivery, error));
    }
    if let Some(error) = &problems.unreadable {
        return Ok(unreadable_entry(worker_context, &cx.delivery, error));
    }
    if matches!(problems.overrule(report)?, Report::Checkpoint) {
        return Ok(events.checkpoint(&cx.cx.delivery, cx.edits.entries));
    }
    if !store.chunks.is_empty() {
        for (name, chunk) in store.chunks.clone() {
            cx.edits.entries.set(JOURNAL_MAP, name, Some(chunk));
        }
        if row.n_bytes() + cx.edits.entries.n_bytes(cx.key()) + cx.emitted.n_bytes() > ACK_BYTES_MAX
        {
            return Ok(events.checkpoint(&cx.delivery, first_chunks(store.chunks, cx.key())));
        }
    }
    let writes = cx.apply_edits(&mut row, worker_context.handles_timers)?;
    // A `once` may have changed the state that an ordinary handler left decoded.
    kept.state = None;
    let cx = cx.cx;
    commit(row, writes, kept, cx.emitted, &cx.metadata.delivery, worker_context, events).await
}

/// As many chunks as one checkpoint stores.
fn first_chunks(chunks: Entries, key: &[u8]) -> EntryWrites {
    let mut writes = EntryWrites::default();
    let mut n_bytes = 0;
    for (name, chunk) in chunks {
        n_bytes += key.len() + name.len() + chunk.json.len();
        if n_bytes > SLICE_BYTES {
            break;
        }
        writes.set(JOURNAL_MAP, name, Some(chunk));
    }
    writes
}

/// Adds the run to an error that pauses its key.
fn name_run(failure: Failure, run: Option<&Run>) -> Failure {
    match (run, failure.action()) {
        (Some(run), FailureAction::Unstorable | FailureAction::StepFailed) => {
            let message = format!("{}: {failure}", describe(run));
            // Five unstorable events would open the circuit breaker, which retries them instead of pausing.
            failure.with_message(message).with_action(FailureAction::StepFailed)
        }
        _ => failure,
    }
}
