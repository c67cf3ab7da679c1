//! Handler contexts: [`Cx`], and its extensions for keyed state and databases.
//!
//! A handler declares the context that it needs, and the compiler checks that its service can provide it. Each
//! extension dereferences to `Cx`, so a helper function that takes `&mut Cx` works with all of them.

mod asks;
mod cancel;
mod history;
mod missing;
mod progress;
mod replies;
mod steps;
mod stored_time;

use std::mem;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tidings_actors::service::row_edits::{RowEdit, RowEdits};
use tidings_actors::service::steps::StepLog;
use tidings_types::derived_id::timer_token;
use tidings_types::layout::entries::EntryWrites;
use tidings_types::layout::row::Row;
use tidings_types::seam::millis;
use tidings_types::workflow::is_reserved;

use crate::actor::ChildActor;
use crate::context::ServiceContext;
use crate::emit::Emitted;
use crate::event::Event;
use crate::failure::Failure;
use crate::map::call::LazyEntries;
use crate::map::raw::RawMap;
use crate::map::{Map, MapHandle};
use crate::metadata::Metadata;
use crate::outbox::OutboxRow;
#[cfg(feature = "postgres")]
use crate::postgres::transaction::Transaction;
use crate::publish::{Publisher, wall_ms};
use crate::step::call::CallSteps;

pub use asks::Ask;

/// Context of one delivery: the event's [`Metadata`], `emit`, `step` and the publisher.
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
/// # struct OrderPlaced { id: u64 }
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "payments", type = "payment.requested.v1", key = order)]
/// # struct PaymentRequested { order: u64 }
/// # struct Payments;
/// # impl Payments {
/// async fn placed(&mut self, order: OrderPlaced, cx: &mut Cx) -> Handled {
///     let tenant = cx.header("tenant").unwrap_or("none");
///     println!("attempt {} of {}, for {tenant}", cx.attempt(), cx.event_id());
///     cx.emit(PaymentRequested { order: order.id });
///     Ok(())
/// }
/// # }
/// # impl Service for Payments {
/// #     const NAME: &'static str = "payments";
/// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::placed) }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// #     let node = tidings::testkit::TestNode::start(|| Payments).await;
/// #     node.publish(OrderPlaced { id: 7 }).await;
/// #     node.wait_until_settled("payments").await;
/// #     assert_eq!(node.published::<PaymentRequested>().await.len(), 1);
/// # }
/// ```
#[derive(Debug)]
pub struct Cx {
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) metadata: Metadata,
    pub(crate) emitted: Emitted,
    pub(crate) step_log: StepLog,
    /// Empty until the first step, so that other calls allocate nothing.
    pub(crate) steps: OnceLock<Arc<CallSteps>>,
}

impl Cx {
    /// The current cluster time, which the nodes agree on even if one clock is wrong. In a `TestNode` it is virtual, as
    /// are event timestamps.
    pub fn now(&self) -> SystemTime {
        self.context.now()
    }

    /// Publishes an event if, and only if, this handler call succeeds. It is committed together
    /// with the ack, or with the transaction if the service has a database.
    ///
    /// Unless the event [has an ID](Event::with_id), its ID is derived from the handled event, so it stays the same
    /// when that event is handled again after a restore or a seek.
    ///
    /// The event inherits the headers `traceparent`, `tracestate`, `correlationid` and the headers that the plan
    /// [propagates](crate::plan::Plan::propagate), unless it [sets them itself](Event::with_header). If it has the same
    /// key as the handled event, it also inherits the headers that record the key's bytes in Kafka.
    ///
    /// The handled event becomes a dead letter, or [pauses its key](crate::handler::HandlerExt::on_max_attempts), in these cases:
    /// - The call's events exceed 1 MiB in total, or one event's headers exceed 16 KiB.
    /// - The event cannot be encoded, for example because a float in it is NaN.
    /// - The event sets the header `causationid`, `causationrounds` or `source`.
    pub fn emit<E: Event>(&mut self, event: E) {
        self.emitted.push(&event, None, &self.metadata, &self.context);
    }

    /// Publishes an event after `delay` if, and only if, this handler call succeeds: for reminders and
    /// timeouts. It is stored together with the ack, and restarts neither lose nor repeat it.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "orders", type = "order.unpaid.v1", key = order_id)]
    /// # struct OrderUnpaid { order_id: Uuid }
    /// # fn example(cx: &mut Cx, order_id: Uuid) {
    /// cx.emit_in(30.mins(), OrderUnpaid { order_id });
    /// # }
    /// ```
    pub fn emit_in<E: Event>(&mut self, delay: Duration, event: E) {
        self.emitted.push(&event, Some(self.due_ms(delay)), &self.metadata, &self.context);
    }

    /// Takes the events that this call has emitted so far, as rows that you insert in your own transaction. The ack
    /// then does not publish them. This is for an inbox with a driver such as sqlx; see `docs/recipes/inbox.md`.
    ///
    /// # Errors
    /// A fatal failure in the cases that [`emit`](Self::emit) lists.
    pub async fn take_outbox_rows(&mut self) -> Result<Vec<OutboxRow>, Failure> {
        self.emitted.take_rows(self.context.publisher()).await
    }

    fn due_ms(&self, delay: Duration) -> u64 {
        self.context.publisher().wall_ms().saturating_add(millis(delay))
    }

    /// Runs blocking code on tokio's blocking pool, and returns its result.
    ///
    /// Prefer it to `spawn_blocking`. A thread cannot be cancelled, so a timeout that expires during `call` starts over
    /// when it returns, and the handler can still succeed. In an inbox transaction, the timeout rolls back instead.
    ///
    /// If the handler is cancelled or drops this future, the event stays open until `call` returns. Neither its retry
    /// nor its key's next event overlaps the call. The key continues anyway ten minutes after the timeout or
    /// cancellation, or if the handler panics.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # async fn example(cx: &mut Cx) -> Handled {
    /// cx.blocking(|| std::fs::copy("report.pdf", "archive/report.pdf")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Panics
    /// If `call` panics.
    pub fn blocking<F, T>(&self, call: F) -> impl Future<Output = T> + Send + use<F, T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        self.context.blocking_calls.clone().run(call)
    }

    /// The service's [child actor](crate::actor) of this type, which [`Plan::actor`](crate::plan::Plan::actor) added.
    pub fn actor<A: ractor::Actor>(&self) -> ChildActor<A> {
        ChildActor::for_attempt(&self.context.actors, self.attempt())
    }

    /// Returns the publisher. Unlike `emit`, it publishes immediately, whether or not this handler call succeeds.
    pub fn publisher(&self) -> &Publisher {
        self.context.publisher()
    }

    /// Directory for data that services derive from events.
    pub fn data_dir(&self) -> &Path {
        self.context.data_dir()
    }

    /// The service's name. For a broadcast service, it ends in the node's name.
    pub fn service(&self) -> &str {
        self.context.service()
    }
}

impl Deref for Cx {
    type Target = Metadata;

    fn deref(&self) -> &Metadata {
        &self.metadata
    }
}

/// The context for a handler that takes [its key's state](crate::state::Stateful): a [`Cx`] that can also open the
/// key's maps, set timers and delete the state.
#[derive(Debug)]
pub struct StateCx {
    pub(crate) cx: Cx,
    pub(crate) edits: RowEdits,
    pub(crate) entries: LazyEntries,
}

impl StateCx {
    /// Opens one of this key's maps, without reading anything. The handle does not borrow the context, so a handler can
    /// hold several maps and still emit. It is valid only during this handler call.
    pub fn map<K, V>(&self, map: Map<K, V>) -> MapHandle<K, V> {
        MapHandle { map, raw: self.raw_map(map.name) }
    }

    pub(crate) fn raw_map(&self, name: &'static str) -> RawMap {
        RawMap {
            name,
            key: Bytes::copy_from_slice(self.cx.metadata.delivery.event.key()),
            context: Arc::clone(&self.cx.context),
            entries: self.entries.open(),
        }
    }

    /// Sets a timer for this key, if this handler call succeeds. After `delay`, the service's handler for
    /// [`Timer`](crate::state::Timer) receives it with the key's state.
    ///
    /// It replaces a timer with the same name. A timer takes effect exactly once and never early, even if a process is
    /// killed. It can be replaced or cancelled until its handler starts, even after it is due.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # fn example(cx: &mut StateCx) {
    /// cx.set_timer("unpaid", 10.mins());
    /// # }
    /// ```
    ///
    /// The handled event [pauses its key](crate::handler::HandlerExt::on_max_attempts) in these cases:
    /// - The name is not 1 to 128 bytes long, or the key would have more than 16 timers, counting its expiry.
    /// - The name starts with `tidings.`, which is reserved for workflows.
    /// - The plan has no handler for `Timer`.
    pub fn set_timer(&mut self, name: impl Into<String>, delay: Duration) {
        let name = self.timer_name(name.into());
        self.edits.push(RowEdit::SetTimer { name, due_ms: self.due_ms(delay) });
    }

    /// Like [`set_timer`](Self::set_timer), for a deadline by the cluster's clock. If `time` has passed, as after an
    /// outage, the timer is due at once.
    pub fn set_timer_at(&mut self, name: impl Into<String>, time: SystemTime) {
        let name = self.timer_name(name.into());
        let due_ms = wall_ms(time).max(self.due_ms(Duration::ZERO));
        self.edits.push(RowEdit::SetTimer { name, due_ms });
    }

    /// Cancels this key's timer with this name, if it exists and this handler call succeeds.
    pub fn cancel_timer(&mut self, name: impl Into<String>) {
        let name = self.timer_name(name.into());
        self.edits.push(RowEdit::CancelTimer { name });
    }

    /// Fails the call if the name is reserved.
    fn timer_name(&mut self, name: String) -> String {
        if is_reserved(&name) {
            self.emitted.refuse(format!(
                "the timer name {name:?} is reserved for workflows; choose one that does not start with `tidings.`"
            ));
        }
        name
    }

    /// Deletes this key's state, map entries and timers after `delay`, if this handler call succeeds. It replaces any
    /// earlier expiry, and later state changes do not postpone it. No handler runs when the key expires.
    pub fn expire_in(&mut self, delay: Duration) {
        self.edits.push(RowEdit::SetExpiry { due_ms: Some(self.due_ms(delay)) });
    }

    /// Undoes [`expire_in`](Self::expire_in), if this handler call succeeds.
    pub fn cancel_expiry(&mut self) {
        self.edits.push(RowEdit::SetExpiry { due_ms: None });
    }

    /// Deletes this key's state if this handler call succeeds, regardless of any changes that the handler makes to it.
    /// It also removes the key's existing map entries, history and timers. The key's next event starts from `Default`. The key's
    /// workflow runs are not affected.
    pub fn delete_state(&mut self) {
        self.edits.push(RowEdit::Delete);
        self.entries.clear_all();
    }

    /// Gives a row with its new state its new timers, history and revision, and returns the writes of entries.
    pub(crate) fn apply_edits(
        &mut self,
        row: &mut Row,
        state_before: &[u8],
        handles_timers: bool,
    ) -> Result<EntryWrites, Failure> {
        let Self { cx, edits, .. } = self;
        if edits.sets_timer() && !handles_timers {
            return Err(Failure::unstorable(
                "the handler has set a timer, but the plan has no handler that takes a `Timer`",
            ));
        }
        let Metadata { topic, delivery } = &cx.metadata;
        if !edits.changes.values.is_empty() {
            cx.publisher()
                .handle
                .catalog()
                .check_upgraded("a history")
                .map_err(Failure::unavailable)?;
        }
        edits.append_changes(row, state_before, delivery).map_err(Failure::unstorable)?;
        let token = || timer_token(cx.context.original_name(), topic, &delivery.event);
        mem::take(edits).apply(row, delivery.revision_origin(), token).map_err(Failure::unstorable)
    }
}

impl Deref for StateCx {
    type Target = Cx;

    fn deref(&self) -> &Cx {
        &self.cx
    }
}

impl DerefMut for StateCx {
    fn deref_mut(&mut self) -> &mut Cx {
        &mut self.cx
    }
}

/// The context for a handler or reaction in a service with a [database](crate::plan::Plan::database): a [`Cx`] that
/// also holds the call's transaction.
#[cfg(feature = "postgres")]
#[derive(Debug)]
pub struct DbCx {
    pub(crate) cx: Cx,
    pub(crate) transaction: Box<Transaction>,
}

#[cfg(feature = "postgres")]
impl DbCx {
    /// The connection that holds this call's transaction.
    ///
    /// tidings commits the transaction if the handler returns `Ok(())`, and otherwise rolls it back. Running `commit`
    /// yourself fails. Any SQL error fails the attempt, even if the handler ignores it, unless the handler rolls back
    /// to a savepoint.
    ///
    /// Using it inside a [step](crate::step) fails the attempt, because the step would commit without the transaction.
    pub fn db(&self) -> &Transaction {
        &self.transaction
    }
}

#[cfg(feature = "postgres")]
impl Deref for DbCx {
    type Target = Cx;

    fn deref(&self) -> &Cx {
        &self.cx
    }
}

#[cfg(feature = "postgres")]
impl DerefMut for DbCx {
    fn deref_mut(&mut self) -> &mut Cx {
        &mut self.cx
    }
}
