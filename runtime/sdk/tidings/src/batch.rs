//! Batches: handlers that take several events of one type at once.

use std::any::Any;
use std::ops::Deref;
use std::path::Path;
use std::slice::Iter;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::vec::IntoIter;

use serde::Serialize;
use tidings_actors::delivery::progress::ProgressReporter;
use tidings_types::seam::millis;

use crate::actor::ChildActor;
use crate::codec::to_json;
use crate::context::ServiceContext;
use crate::emit::Emitted;
use crate::event::Event;
use crate::failure::{Failure, Handled};
use crate::metadata::Metadata;
use crate::publish::Publisher;
use crate::reply::{ReplyStatus, Ticket};
use crate::returned::LazyReply;

/// Several events of one type, in order. Use it for sinks that commit once per batch.
///
/// It holds up to 64 events, unless [`Plan::batch`](crate::plan::Plan::batch) sets another size. If the handler fails
/// the whole batch, each event is retried alone. `retry_in` then applies to each event; `fatal` and `skip` apply only
/// to a batch of one, and otherwise count as a failed attempt.
///
/// If the events are [requests](crate::publish::Request), the handler returns `Handled<Vec<T>>` with their replies or
/// tickets in the order of the events. It may leave out all the events that it has [failed](BatchCx::fail).
///
/// ```
/// # use tidings::prelude::*;
/// # #[derive(Event, Serialize, Deserialize)]
/// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
/// # struct OrderPlaced { id: u64 }
/// # struct Ledger;
/// # impl Ledger {
/// async fn placed(&mut self, orders: Batch<OrderPlaced>, cx: &mut BatchCx) -> Handled {
///     for item in &orders {
///         if item.event.id == 0 {
///             cx.fail(item.idx(), Failure::fatal("no order has the id 0")); // the other events succeed
///         }
///     }
///     Ok(())
/// }
/// # }
/// # impl Service for Ledger {
/// #     const NAME: &'static str = "ledger";
/// #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::placed) }
/// # }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// #     let node = tidings::testkit::TestNode::start(|| Ledger).await;
/// #     node.publisher().publish_all(&[0, 1, 2].map(|id| OrderPlaced { id })).await.unwrap();
/// #     node.wait_until_settled("ledger").await;
/// #     assert_eq!(node.dead_letters().await.len(), 1);
/// # }
/// ```
#[derive(Debug)]
pub struct Batch<E> {
    pub(crate) items: Vec<Item<E>>,
    #[cfg_attr(
        not(feature = "projection"),
        expect(dead_code, reason = "only projections read it")
    )]
    pub(crate) context: Arc<ServiceContext>,
}

impl<E> Batch<E> {
    /// Pairs decoded events with their metadata in `cx`.
    pub(crate) fn new(events: Vec<Box<dyn Any + Send>>, cx: &BatchCx) -> Self
    where
        E: 'static,
    {
        let mut items = Vec::with_capacity(events.len());
        for (event, outcome) in events.into_iter().zip(&cx.item_outcomes) {
            let event = *event.downcast().expect("the same handler decoded the event");
            items.push(Item { event, idx: items.len(), metadata: outcome.metadata.clone() });
        }
        Self { items, context: Arc::clone(&cx.context) }
    }

    /// Number of events, at least 1.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Always `false`: a batch has at least one event.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Iterates over the events in order.
    pub fn iter(&self) -> Iter<'_, Item<E>> {
        self.items.iter()
    }
}

impl<E> IntoIterator for Batch<E> {
    type Item = Item<E>;
    type IntoIter = IntoIter<Item<E>>;

    fn into_iter(self) -> IntoIter<Item<E>> {
        self.items.into_iter()
    }
}

impl<'a, E> IntoIterator for &'a Batch<E> {
    type Item = &'a Item<E>;
    type IntoIter = Iter<'a, Item<E>>;

    fn into_iter(self) -> Iter<'a, Item<E>> {
        self.items.iter()
    }
}

/// One event of a batch, with its [`Metadata`].
#[derive(Debug)]
pub struct Item<E> {
    /// The event.
    pub event: E,
    pub(crate) idx: usize,
    pub(crate) metadata: Metadata,
}

impl<E> Item<E> {
    /// Index of the event in its batch, for [`BatchCx::fail`] and [`BatchCx::emit`].
    pub const fn idx(&self) -> usize {
        self.idx
    }
}

impl<E> Deref for Item<E> {
    type Target = Metadata;

    fn deref(&self) -> &Metadata {
        &self.metadata
    }
}

/// The context for a batch handler call: per-event results, `emit` and the publisher.
#[derive(Debug)]
pub struct BatchCx {
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) item_outcomes: Vec<ItemOutcome>,
    pub(crate) reporter: ProgressReporter,
}

/// Events emitted for one event of a batch, and its own failure.
#[derive(Debug)]
pub(crate) struct ItemOutcome {
    pub(crate) metadata: Metadata,
    pub(crate) emitted: Emitted,
    pub(crate) failure: Option<Failure>,
}

impl BatchCx {
    /// Fails one event of the batch. The handler's result applies to the others.
    ///
    /// Later events with the same key in this batch are redelivered after the failed one.
    ///
    /// # Panics
    /// If the batch has no event with this index.
    pub fn fail(&mut self, idx: usize, failure: impl Into<Failure>) {
        self.item_outcome(idx).failure = Some(failure.into());
    }

    /// Runs blocking code, and keeps the batch open until it returns. See [`Cx::blocking`](crate::cx::Cx::blocking).
    pub fn blocking<F, T>(&self, call: F) -> impl Future<Output = T> + Send + use<F, T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        self.context.blocking_calls.clone().run(call)
    }

    /// Reports progress to operators: `done` out of `total` units of work. It is shown on every event in the batch. See
    /// [`Cx::progress`](crate::cx::Cx::progress).
    pub fn progress(&self, done: u64, total: u64) {
        self.reporter.set_progress(done, total);
    }

    /// The current cluster time, which the nodes agree on even if one clock is wrong. In a `TestNode` it is virtual, as
    /// are event timestamps.
    pub fn now(&self) -> SystemTime {
        self.context.now()
    }

    /// Publishes an event if, and only if, the event `idx` succeeds. Both are committed together.
    ///
    /// # Panics
    /// If the batch has no event with this index.
    pub fn emit<E: Event>(&mut self, idx: usize, event: E) {
        let context = Arc::clone(&self.context);
        let ItemOutcome { metadata, emitted, .. } = self.item_outcome(idx);
        emitted.push(&event, None, metadata, &context);
    }

    /// Publishes an event after `delay` if, and only if, the event `idx` succeeds. See
    /// [`Cx::emit_in`](crate::cx::Cx::emit_in).
    ///
    /// # Panics
    /// If the batch has no event with this index.
    pub fn emit_in<E: Event>(&mut self, idx: usize, delay: Duration, event: E) {
        let context = Arc::clone(&self.context);
        let at_ms = context.publisher().wall_ms().saturating_add(millis(delay));
        let ItemOutcome { metadata, emitted, .. } = self.item_outcome(idx);
        emitted.push(&event, Some(at_ms), metadata, &context);
    }

    /// The ticket of the event `idx`. See [`Cx::ticket`](crate::cx::Cx::ticket).
    ///
    /// # Panics
    /// If the batch has no event with this index.
    pub fn ticket<T>(&mut self, idx: usize, within: Duration) -> Ticket<T> {
        self.ticket_for(idx, std::iter::empty::<&str>(), within)
    }

    /// The ticket of the event `idx`, which these services may answer too. See
    /// [`Cx::ticket_for`](crate::cx::Cx::ticket_for).
    ///
    /// # Panics
    /// If the batch has no event with this index.
    pub fn ticket_for<T>(
        &mut self,
        idx: usize,
        groups: impl IntoIterator<Item: AsRef<str>>,
        within: Duration,
    ) -> Ticket<T> {
        let context = Arc::clone(&self.context);
        let ItemOutcome { metadata, emitted, .. } = self.item_outcome(idx);
        Ticket::new(emitted.ticket(groups, within, metadata, &context))
    }

    /// Answers a ticket's request if, and only if, the event `idx` succeeds. See
    /// [`Cx::reply_to`](crate::cx::Cx::reply_to).
    ///
    /// # Panics
    /// If the batch has no event with this index.
    pub fn reply_to<T: Serialize>(
        &mut self,
        idx: usize,
        ticket: Ticket<T>,
        reply: T,
    ) -> ReplyStatus {
        let context = Arc::clone(&self.context);
        let ItemOutcome { metadata, emitted, .. } = self.item_outcome(idx);
        emitted.reply_to(ticket.request, || to_json(&reply), metadata, &context)
    }

    /// Takes the replies that the handler has returned: one for each event, or for each event that has not failed.
    pub(crate) fn set_replies(&mut self, replies: Vec<LazyReply>) -> Handled {
        let n_replies = replies.len();
        let n_events = self.item_outcomes.len();
        let has_reply = |outcome: &ItemOutcome| n_replies == n_events || outcome.failure.is_none();
        if self.item_outcomes.iter().filter(|it| has_reply(it)).count() != n_replies {
            return Err(Failure::unstorable(format!(
                "the handler has returned {n_replies} replies for {n_events} events"
            )));
        }
        let outcomes = self.item_outcomes.iter_mut().filter(|it| has_reply(it));
        for (ItemOutcome { metadata, emitted, .. }, reply) in outcomes.zip(replies) {
            emitted.reply(reply, metadata, &self.context);
        }
        Ok(())
    }

    /// The service's child actor of this type. See [`Cx::actor`](crate::cx::Cx::actor).
    pub fn actor<A: ractor::Actor>(&self) -> ChildActor<A> {
        let attempts = self.item_outcomes.iter().map(|item| item.metadata.attempt());
        ChildActor::for_attempt(&self.context.actors, attempts.max().unwrap_or(1))
    }

    /// Returns the publisher, which publishes immediately, whether or not the handler succeeds.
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

    fn item_outcome(&mut self, idx: usize) -> &mut ItemOutcome {
        let n_events = self.item_outcomes.len();
        let outcome = self.item_outcomes.get_mut(idx);
        outcome.unwrap_or_else(|| panic!("batch of {n_events} has no event {idx}"))
    }
}
