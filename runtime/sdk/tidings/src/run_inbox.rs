//! Runs the handlers and reactions of a service with a database, each call in one transaction.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tidings_actors::cluster::BoxFuture;
use tidings_actors::service::WorkerEvents;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tokio::time::sleep;
use tokio_postgres::error::SqlState;

use crate::cx::{Cx, DbCx};
use crate::emit::Emitted;
use crate::failure::{Failure, FailureExt, FinalError, Handled};
use crate::given_cx::PartOf;
use crate::handler::{Handler, Reaction};
use crate::postgres::inbox::{Claim, InboxRow};
use crate::postgres::stored_replies::replay;
use crate::received::{Received, run_from};
use crate::returned::Encoder;
use crate::worker_context::WorkerContext;

/// How often one attempt repeats its transaction after a conflict with another transaction.
const REPEATS_MAX: u32 = 4;

/// Calls a handler or a reaction. Each call consumes its event, and so decodes it anew.
type CallFn<S> = dyn for<'a> Fn(&'a mut S, &'a WorkerContext, &'a mut DbCx) -> BoxFuture<'a, Handled>
    + Send
    + Sync;

/// Handles single events, as long as they have the same topic and type and are not given up.
pub(crate) async fn run_each<E: Received, S: Send + 'static, C: PartOf<DbCx>, R: Send + 'static>(
    service: &mut S,
    handler: impl for<'a> Handler<'a, S, E, C, Reply = R>,
    encode: Encoder<R>,
    worker_context: &mut WorkerContext,
    events: &mut WorkerEvents,
    mut delivery: Delivery,
) -> Option<Delivery> {
    let is_in_run = run_from::<E>(&delivery);
    loop {
        let result = handle(service, handler, encode, worker_context, events, delivery).await;
        delivery = events.finish(result)?;
        if !is_in_run(&delivery) {
            return Some(delivery);
        }
    }
}

async fn handle<E: Received, S: Send + 'static, C: PartOf<DbCx>, R: Send + 'static>(
    service: &mut S,
    handler: impl for<'a> Handler<'a, S, E, C, Reply = R>,
    encode: Encoder<R>,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    if let Err(error) = E::from_stored(&delivery.event) {
        return worker_context.undecodable(&delivery, &error, events);
    }
    let mut cx = worker_context.new_cx(events, delivery, Emitted::default());
    let call: Box<CallFn<S>> = Box::new(move |service, worker_context, cx| {
        Box::pin(async move {
            let event = E::from_stored(&cx.delivery.event).fatal()?;
            let call = worker_context.prepare_call(&cx.metadata, 1);
            let handled = call.run(handler.call(service, event, C::of(cx))).await;
            cx.conclude(handled, encode)
        })
    });
    let running = worker_context.started(&cx.delivery, events);
    let handled = run(service, &*call, worker_context, events, &mut cx).await;
    let result = worker_context.result(events, &cx.metadata.delivery, cx.emitted, handled).await;
    running.into_iter().for_each(|running| running.end(&result));
    result
}

/// Reacts to one event that is given up.
pub(crate) async fn react<E: Received, S: Send + 'static, C: PartOf<DbCx>>(
    service: &mut S,
    reaction: impl for<'a> Reaction<'a, S, E, C>,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
    error: Arc<FinalError>,
) -> DeliveryResult {
    if E::from_stored(&delivery.event).is_err() {
        return worker_context.unfit_reaction(events, &delivery).await;
    }
    let mut cx = worker_context.new_cx(events, delivery, Emitted::for_dead_letter());
    let call: Box<CallFn<S>> = Box::new(move |service, worker_context, cx| {
        let error = Arc::clone(&error);
        Box::pin(async move {
            let event = E::from_stored(&cx.delivery.event).fatal()?;
            let mut spans = worker_context.spans(&cx.delivery, 1);
            let call = pin!(reaction.call(service, event, &error, C::of(cx)));
            spans.around(call).await
        })
    });
    let reacted = run(service, &*call, worker_context, events, &mut cx).await;
    worker_context.reaction(events, &cx.metadata.delivery, cx.emitted, reacted).await
}

/// Repeats the transaction after conflicts. After a success, only the replies are left in `cx.emitted`.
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
    let database = worker_context
        .database
        .as_ref()
        .expect("the worker has the database of each plan with a transaction");
    let context = &worker_context.context;
    let event = cx.metadata.clone();
    let row = InboxRow { group: context.group(), event: &event };
    let transaction = match row.claim(database, cx.emitted.is_for_dead_letter, timeout).await? {
        Claim::New(transaction) => transaction,
        Claim::Known(None) => return Ok(()),
        Claim::Known(Some(column)) => return replay(column, &mut cx.emitted, &event, context),
    };
    let emitted = std::mem::take(&mut cx.emitted);
    // A repeated transaction opens the steps again, and so finds those that its predecessor has recorded.
    let steps = OnceLock::new();
    let step_log = cx.step_log.clone();
    let of_call =
        Cx { context: Arc::clone(context), metadata: event.clone(), emitted, step_log, steps };
    let mut db_cx = DbCx { cx: of_call, transaction };
    let handled = call(service, worker_context, &mut db_cx).await;
    cx.emitted = db_cx.cx.emitted;
    row.finish(*db_cx.transaction, handled, &mut cx.emitted, context.publisher()).await
}

fn is_conflict(failure: &Failure) -> bool {
    let conflicts = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
    failure.sql_state.as_ref().is_some_and(|state| conflicts.contains(state))
}
