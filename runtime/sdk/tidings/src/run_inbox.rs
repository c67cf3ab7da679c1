//! Runs the handlers and reactions of a service with a database, each call in one transaction.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tidings_actors::cluster::BoxFuture;
use tidings_actors::service::WorkerEvents;
use tidings_core::worker_batches::DeliveryResult;
use tokio::time::sleep;
use tokio_postgres::error::SqlState;

use crate::cx::Cx;
use crate::event::{Event, decode_stored};
use crate::failure::{Failure, FailureExt, FinalError, Handled};
use crate::handler::{Handler, Reaction};
use crate::postgres::inbox::{Claim, InboxRow};
use crate::worker_context::WorkerContext;

/// How often one attempt repeats its transaction after a conflict with another transaction.
const REPEATS_MAX: u32 = 4;

/// Calls a handler or a reaction. Each call consumes its event, and so decodes it anew.
type CallFn<S> = dyn for<'a> Fn(&'a mut S, &'a WorkerContext, &'a mut Cx) -> BoxFuture<'a, Handled>
    + Send
    + Sync;

/// Handles one event.
pub(crate) async fn handle<E: Event, S: Send + 'static>(
    service: &mut S,
    handler: impl for<'a> Handler<'a, S, E>,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    mut cx: Cx,
) -> DeliveryResult {
    let call: Box<CallFn<S>> = Box::new(move |service, worker_context, cx| {
        Box::pin(async move {
            let event = decode_stored::<E>(&cx.delivery.event).fatal()?;
            let call = worker_context.prepare_call(&cx.metadata, 1);
            call.run(handler.call(service, event, cx)).await
        })
    });
    let running = worker_context.started(&cx.delivery, events);
    let handled = run(service, &*call, worker_context, events, &mut cx).await;
    let result = worker_context.result(events, &cx.metadata.delivery, cx.emitted, handled).await;
    running.into_iter().for_each(|running| running.end(&result));
    result
}

/// Reacts to one event that is given up.
pub(crate) async fn react<E: Event, S: Send + 'static>(
    service: &mut S,
    reaction: impl for<'a> Reaction<'a, S, E>,
    worker_context: &WorkerContext,
    events: &WorkerEvents,
    mut cx: Cx,
    error: Arc<FinalError>,
) -> DeliveryResult {
    let call: Box<CallFn<S>> = Box::new(move |service, worker_context, cx| {
        let error = Arc::clone(&error);
        Box::pin(async move {
            let event = decode_stored::<E>(&cx.delivery.event).fatal()?;
            let mut spans = worker_context.spans(&cx.delivery, 1);
            let call = pin!(reaction.call(service, event, &error, cx));
            spans.around(call).await
        })
    });
    let reacted = run(service, &*call, worker_context, events, &mut cx).await;
    worker_context.reaction(events, &cx.metadata.delivery, cx.emitted, reacted).await
}

/// Repeats the transaction after conflicts. After a success, only the reply is left in `cx.emitted`.
async fn run<S: Send>(
    service: &mut S,
    call: &CallFn<S>,
    worker_context: &WorkerContext,
    events: &WorkerEvents,
    cx: &mut Cx,
) -> Handled {
    let timeout = events.timeout(&cx.delivery);
    let mut n_repeats = 0;
    loop {
        match run_transaction(service, call, worker_context, timeout, cx).await {
            Err(failure) if is_conflict(&failure) && n_repeats < REPEATS_MAX => n_repeats += 1,
            handled => return handled,
        }
        cx.emitted.clear();
        // The transaction that has won may not have committed yet.
        sleep(Duration::from_millis(1 << n_repeats)).await;
    }
}

async fn run_transaction<S: Send>(
    service: &mut S,
    call: &CallFn<S>,
    worker_context: &WorkerContext,
    timeout: Duration,
    cx: &mut Cx,
) -> Handled {
    let database = worker_context.database.as_ref().expect("the caller has found a database");
    let context = &worker_context.context;
    let event = cx.metadata.clone();
    let row = InboxRow { group: context.group(), event: &event };
    match row.claim(database, cx.emitted.is_for_dead_letter, timeout).await? {
        Claim::New(transaction) => cx.transaction = Some(transaction),
        Claim::Known(None) => return Ok(()),
        Claim::Known(Some(reply)) => {
            cx.emitted.reply_with(|| Ok(reply.into_bytes()), &event, context.group());
            return Ok(());
        }
    }
    let handled = call(service, worker_context, cx).await.and_then(|()| cx.check_stateless());
    let transaction = cx.transaction.take().expect("a handler can only borrow it");
    row.finish(*transaction, handled, &mut cx.emitted, context.publisher()).await
}

fn is_conflict(failure: &Failure) -> bool {
    let conflicts = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
    failure.sql_state.as_ref().is_some_and(|state| conflicts.contains(state))
}
