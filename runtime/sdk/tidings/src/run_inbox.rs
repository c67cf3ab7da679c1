//! Runs the handlers and reactions of a service with a database, each call in one transaction.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tidings_actors::service::WorkerEvents;
use tidings_core::worker_batches::{Delivery, DeliveryResult};
use tokio::time::{self, sleep};
use tokio_postgres::error::SqlState;

use crate::cx::{Cx, DbCx};
use crate::emit::Emitted;
use crate::erased::{AnyValue, ErasedStateless};
use crate::failure::{Failure, FailureExt, Handled};
use crate::postgres::inbox::{Claim, InboxRow};
use crate::postgres::stored_replies::replay;
use crate::worker_context::WorkerContext;

/// How often one attempt repeats its transaction after a conflict with another transaction.
const REPEATS_MAX: u32 = 4;
/// The least time that a commit gets, however short the handler's timeout is.
const COMMIT_WAIT_MIN: Duration = Duration::from_secs(1);

/// Handles one event.
pub(crate) async fn handle(
    service: &mut AnyValue,
    handler: &ErasedStateless,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    if let Err(error) = handler.decode_transactional(&delivery.event) {
        return worker_context.undecodable(&delivery, &error, events);
    }
    let mut cx = worker_context.new_cx(events, delivery, Emitted::default());
    let running = worker_context.started(&cx.delivery, events);
    let handled = run(service, handler, worker_context, events, &mut cx).await;
    let result =
        worker_context.result(events, &cx.metadata.delivery, &mut cx.emitted, handled).await;
    if let Some(running) = running {
        running.end(&result);
    }
    result
}

/// Reacts to an event that is about to become a dead letter.
pub(crate) async fn react(
    service: &mut AnyValue,
    reaction: &ErasedStateless,
    worker_context: &mut WorkerContext,
    events: &WorkerEvents,
    delivery: Delivery,
) -> DeliveryResult {
    if reaction.decode_transactional(&delivery.event).is_err() {
        return worker_context.unfit_reaction(events, &delivery).await;
    }
    let mut cx = worker_context.new_cx(events, delivery, Emitted::for_dead_letter());
    let reacted = run(service, reaction, worker_context, events, &mut cx).await;
    worker_context.reaction(events, &cx.metadata.delivery, cx.emitted, reacted).await
}

/// Repeats the transaction after conflicts. After a success, only the replies are left in `cx.emitted`.
async fn run(
    service: &mut AnyValue,
    handler: &ErasedStateless,
    worker_context: &WorkerContext,
    events: &WorkerEvents,
    cx: &mut Cx,
) -> Handled {
    let timeout = events.timeout(&cx.delivery);
    let mut n_repeats = 0;
    loop {
        match run_transaction(service, handler, worker_context, timeout, cx).await {
            Err(failure) if is_conflict(&failure) && n_repeats < REPEATS_MAX => n_repeats += 1,
            handled => return handled,
        }
        cx.emitted.clear();
        // The transaction that has won may not have committed yet.
        sleep(Duration::from_millis(1 << n_repeats)).await;
    }
}

async fn run_transaction(
    service: &mut AnyValue,
    handler: &ErasedStateless,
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
    let row = InboxRow { group: context.service(), event: &event };
    let claim = row.claim(database, cx.emitted.is_for_dead_letter, timeout).await?;
    let (transaction, source) = match claim {
        Claim::New { transaction, source } => (transaction, source),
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
    let handled = call(service, handler, worker_context, &mut db_cx).await;
    cx.emitted = db_cx.cx.emitted;
    let has_succeeded = handled.is_ok();
    let finishing =
        row.finish(*db_cx.transaction, &source, handled, &mut cx.emitted, context.publisher());
    if !has_succeeded {
        return finishing.await;
    }
    // The handler was in time, so a slow commit is the database's fault. It may still take effect, which the retry finds.
    let limit = timeout.max(COMMIT_WAIT_MIN);
    let finished = worker_context.commits.track(time::timeout(limit, finishing)).await;
    finished.map_err(|_| {
        Failure::unavailable(format!("{}: waited {limit:?} for the commit", database.name()))
    })?
}

/// Calls a handler or a reaction. A call consumes its event, so each transaction decodes it again.
async fn call(
    service: &mut AnyValue,
    handler: &ErasedStateless,
    worker_context: &WorkerContext,
    cx: &mut DbCx,
) -> Handled {
    let call = handler.decode_transactional(&cx.delivery.event).fatal()?;
    if cx.emitted.is_for_dead_letter {
        // Reactions bypass the hook, and do not count as attempts.
        let mut spans = worker_context.spans(&cx.delivery, 1);
        return spans.around(call(service, cx)).await.map(drop);
    }
    let mut prepared = worker_context.prepare_call(&cx.metadata, 1);
    let handled = prepared.run(call(service, cx)).await;
    cx.conclude(handled)
}

fn is_conflict(failure: &Failure) -> bool {
    let conflicts = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
    failure.sql_state.as_ref().is_some_and(|state| conflicts.contains(state))
}
