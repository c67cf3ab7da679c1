//! Steps: calls whose results are committed, so that a later attempt does not repeat them.
//!
//! A handler that calls three APIs is retried as a whole when the third call fails. With [`cx.step`](crate::cx::Cx::step),
//! the retry gets the results of the first two calls from the log, also after a crash, a deploy or a redrive.
//!
//! ```
//! use tidings::prelude::*;
//! use tidings::testkit::TestNode;
//!
//! #[derive(Event, Serialize, Deserialize)]
//! #[event(topic = "orders", type = "order.placed.v1", key = id)]
//! struct Order { id: u64, cents: u64 }
//!
//! #[derive(Event, Serialize, Deserialize)]
//! #[event(topic = "parcels", type = "parcel.labelled.v1", key = order)]
//! struct Labelled { order: u64, receipt: String, label: u32 }
//!
//! # struct Bank;
//! # impl Bank {
//! #     async fn charge(&self, _: u64, key: String) -> std::io::Result<String> { Ok(key) }
//! # }
//! # struct Post;
//! # impl Post {
//! #     async fn print(&self, _: &Order, _: String) -> std::io::Result<u32> { Ok(7) }
//! # }
//! struct Shop { bank: Bank, post: Post }
//!
//! impl Shop {
//!     async fn placed(&mut self, order: Order, cx: &mut Cx) -> Handled {
//!         let receipt = cx.step("charge", |key| self.bank.charge(order.cents, key)).await?;
//!         let label = cx.step("label", |key| self.post.print(&order, key)).await?;
//!         cx.emit(Labelled { order: order.id, receipt, label });
//!         Ok(())
//!     }
//! }
//!
//! impl Service for Shop {
//!     const NAME: &'static str = "shop";
//!
//!     fn plan(plan: Plan<Self>) -> Plan<Self> {
//!         plan.on(Self::placed)
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! let shop = || Shop { bank: Bank, post: Post };
//! let node = TestNode::builder().service(shop).crash_after_each_step().start().await;
//! node.publish(Order { id: 1, cents: 950 }).await;
//! node.wait_until_settled("shop").await;
//! assert_eq!(node.attempts(), 3);
//! assert_eq!(node.step_calls("charge"), 1);
//! assert_eq!(node.published::<Labelled>().await.len(), 1);
//! # }
//! ```
//!
//! # Rules
//!
//! - **Results are looked up by step name.** The code between steps is unrestricted, and a deploy can add, remove and
//!   reorder steps. In a loop, give each iteration its own name, such as `format!("page-{n}")`.
//! - **A call can still run twice,** if its process crashes before the commit. It therefore receives an idempotency
//!   key, which is the same on every attempt. Pass it to the system that you call. If that system takes none, set
//!   [`attempts(1)`](Step::attempts).
//! - **Only the result is kept.** Return what you need from the call, and change the state or emit events after the
//!   step. Doing either inside a step does not compile, and a write to a map or the inbox transaction fails the
//!   attempt.
//! - **A finished step resets its event's attempt budget.** The handler's timeout covers all steps in one attempt.
//! - Steps end with the ack. To wait for hours or for a person, use a [workflow](crate::workflow).
//! - Batch handlers and dead-letter reactions cannot use steps.
//!
//! # Borrowed keys, and calls with several statements
//!
//! The key is a `String`. An async closure can lend it, and can use `?`. Its last line then names the error type with
//! `Handled::Ok`.
//!
//! ```
//! # use tidings::prelude::*;
//! # #[derive(Event, Serialize, Deserialize)]
//! # #[event(topic = "orders", type = "order.placed.v1", key = id)]
//! # struct Order { id: u64, cents: u64 }
//! # struct Api;
//! # impl Api {
//! #     async fn charge(&self, _: u64, _: String) -> Handled<u64> { Ok(1) }
//! #     async fn reserve(&self, _: &Order, _: &str) -> std::io::Result<u32> { Ok(1) }
//! #     async fn quote(&self, _: &Order) -> std::io::Result<u64> { Ok(1) }
//! # }
//! # struct Shop { stock: Api }
//! # impl Shop {
//! async fn placed(&mut self, order: Order, cx: &mut Cx) -> Handled {
//!     let reserve = cx.step("reserve", async |key| {
//!         let shelf = self.stock.reserve(&order, &key).await?;
//!         Handled::Ok(format!("shelf {shelf}"))
//!     });
//!     println!("order {} is on {}", order.id, reserve.await?);
//!     Ok(())
//! }
//! # }
//! # impl Service for Shop {
//! #     const NAME: &'static str = "shop";
//! #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::placed) }
//! # }
//! ```
//!
//! # Concurrent steps
//!
//! Steps are futures that share the context, so `join!` and `try_join!` run them together, and `select!` races them.
//! Every attempt sees them finish in the same order. A step returns its failure only once its siblings have finished.
//! A step that the handler drops is *abandoned*: once another step has started, it is never called again.
//!
//! A step can also contain steps, or a race of plain calls:
//!
//! ```
//! # use tidings::prelude::*;
//! # #[derive(Event, Serialize, Deserialize)]
//! # #[event(topic = "orders", type = "order.placed.v1", key = id)]
//! # struct Order { id: u64, cents: u64 }
//! # struct Api;
//! # impl Api {
//! #     async fn charge(&self, _: u64, _: String) -> Handled<u64> { Ok(1) }
//! #     async fn reserve(&self, _: &Order, _: &str) -> std::io::Result<u32> { Ok(1) }
//! #     async fn quote(&self, _: &Order) -> std::io::Result<u64> { Ok(1) }
//! # }
//! # struct Shop { bank: Api, rail: Api, road: Api }
//! # impl Shop {
//! async fn placed(&mut self, order: Order, cx: &mut Cx) -> Handled {
//!     let charge = cx.step("charge", |key| self.bank.charge(order.cents, key));
//!     let first_quote = cx.step("quote", |_| async {
//!         tokio::select! {
//!             quote = self.rail.quote(&order) => quote,
//!             quote = self.road.quote(&order) => quote,
//!         }
//!     });
//!     let (receipt, quote) = tokio::join!(charge, first_quote);
//!     println!("receipt {}, freight {}", receipt?, quote?);
//!     Ok(())
//! }
//! # }
//! # impl Service for Shop {
//! #     const NAME: &'static str = "shop";
//! #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::placed) }
//! # }
//! ```
//!
//! # Failures
//!
//! **The runtime retries a step, and the handler sees only its final outcome.** A failure is final if the error is
//! [fatal](crate::failure::Failure::fatal), or if the step runs out of [attempts](Step::attempts) or
//! [time](Step::retry_for). It is recorded first, so every later attempt takes the same branch. Compensate with a step:
//!
//! ```
//! # use tidings::prelude::*;
//! # async fn call(_: &str, _: String) -> Handled { Ok(()) }
//! # async fn placed(cx: &mut Cx) -> Handled {
//! cx.step("charge", |key| call("/charges", key)).await?;
//! let shipped = cx.step("ship", |key| call("/parcels", key)).retry_for(1.hours()).await;
//! if let Err(failure) = shipped {
//!     cx.step("refund", |key| call("/refunds", key)).await?;
//!     return Err(failure);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A failure that the handler returns without running another step pauses a stateful key, and dead-letters any other
//! event. A redrive then calls that step again.
//!
//! For a retry, the handler's future is dropped at the step's `.await`, and the next attempt starts from the top. So
//! destructors run at every retry and shutdown: never compensate in `Drop`, and acquire resources inside steps.
//!
//! A step cannot change the state, because a replay would skip that change:
//!
//! ```compile_fail,E0594
//! # use tidings::prelude::*;
//! # async fn paid(balance: &mut u64, cx: &mut Cx) -> Handled {
//! cx.step("credit", |_| async { Handled::Ok(*balance += 950) }).await
//! # }
//! ```
//!
//! These mistakes end the attempt like an unhandled failure, and the handler never sees them:
//!
//! - A name does not have 1 to 128 bytes, or one attempt uses it twice.
//! - The event would have more than 1,000 steps.
//! - A step was recorded with another [input](Step::input), or its recorded result does not fit its type.
//! - A result does not round-trip through JSON or exceeds 1 MiB. The call's side effect has already happened, and the
//!   error says so.
//!
//! If the cluster cannot record a step right now, the attempt fails without being counted.

pub(crate) mod call;
mod commits;
mod guard;
pub(crate) mod replay;
pub(crate) mod run;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_types::backoff::Backoff;
use tidings_types::step::input_hash;

use crate::codec::to_json;
use crate::failure::Handled;
use crate::step::run::{PlannedStep, Purpose, StepFn, StepOptions};

/// A durable step in a handler, from [`Cx::step`](crate::cx::Cx::step). Its output is the recorded result.
///
/// It borrows the context, so it cannot outlive its handler. Dropping it [abandons](crate::step#concurrent-steps) its call.
///
/// # Panics
/// Setting an option panics once the step has been polled.
#[must_use = "a step runs only if it is awaited"]
pub struct Step<'a, T> {
    /// The step until its first poll.
    planned: Option<(PlannedStep<'a>, StepFn<'a>)>,
    running: Option<BoxFuture<'a, Handled<T>>>,
}

impl<'a, T> Step<'a, T> {
    pub(crate) const fn new(planned: PlannedStep<'a>, call: StepFn<'a>) -> Self {
        Self { planned: Some((planned, call)), running: None }
    }

    /// Ties the result to the call's arguments by recording a hash of them.
    ///
    /// If a later attempt has a different input, for example after a deploy or an edit of the payload, the event
    /// becomes a dead letter. Without an input, that attempt would get a result that belongs to other arguments.
    ///
    /// ```
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "orders", type = "order.placed.v1", key = id)]
    /// # struct Order { id: u64, cents: u64 }
    /// # async fn charge(_: u64, key: String) -> Handled<String> { Ok(key) }
    /// # async fn example(order: Order, cx: &mut Cx) -> Handled {
    /// let receipt = cx.step("charge", |key| charge(order.cents, key)).input(&order.cents).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The input is compared as JSON, so the order of a `HashSet` would matter.
    pub fn input(mut self, input: &(impl Serialize + ?Sized)) -> Self {
        self.options().input_hash = Some(to_json(&input).map(|json| input_hash(&json)));
        self
    }

    /// Limits the step to this many calls, including those that time out or are interrupted. Errors that are
    /// [`unavailable`](crate::failure::FailureExt::unavailable) or [`retry_in`](crate::failure::FailureExt::retry_in)
    /// don't count.
    ///
    /// If the last call fails, so does the step. If a deploy, a crash or the handler's timeout interrupts it, the key
    /// pauses or the event becomes a dead letter, and the handler sees no failure to compensate for.
    ///
    /// # Panics
    /// If `attempts` is 0.
    #[track_caller]
    pub fn attempts(mut self, attempts: u32) -> Self {
        assert!(attempts > 0, "a step needs at least one attempt");
        self.options().policy.attempts = Some(attempts);
        self
    }

    /// Fails the step if it is still failing this long after its first error, of whatever kind.
    pub fn retry_for(mut self, total: Duration) -> Self {
        self.options().policy.retry_for = Some(total);
        self
    }

    /// Sets the delay between calls, which doubles from `min` to `max`. Jitter shortens it by up to half.
    ///
    /// The default is 1 s to 60 s for a step with [`attempts`](Self::attempts) or [`retry_for`](Self::retry_for), and
    /// otherwise the event's backoff.
    ///
    /// # Panics
    /// If `min` exceeds `max`.
    #[track_caller]
    pub fn backoff(mut self, min: Duration, max: Duration) -> Self {
        assert!(min <= max, "a step's backoff starts at {min:?}, above its maximum of {max:?}");
        self.options().policy.backoff = Some(Backoff::new(min, max));
        self
    }

    /// Drops a call that takes longer. That is an ordinary error with an unknown outcome. The handler's timeout is
    /// postponed if it would come first. A running [`cx.blocking`](crate::cx::Cx::blocking) extends both.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.options().timeout = Some(limit);
        self
    }

    /// Lets a workflow's open runs make this call although they have passed its place. Without it, they
    /// [pause](crate::workflow#deploys), because the step may be an old one with a new name.
    pub fn added(self) -> Self {
        self.with_purpose(Purpose::AddedEffect)
    }

    pub(crate) fn with_purpose(mut self, purpose: Purpose) -> Self {
        self.options().purpose = purpose;
        self
    }

    /// It is empty once the step has started.
    pub(crate) fn name(&self) -> &str {
        self.planned.as_ref().map_or("", |(step, _)| &step.name)
    }

    fn options(&mut self) -> &mut StepOptions {
        let (step, _) = self.planned.as_mut().expect("a step's options are set before it starts");
        &mut step.options
    }
}

impl<'a, T: Serialize + DeserializeOwned + Send + 'a> Future for Step<'a, T> {
    type Output = Handled<T>;

    fn poll(self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<Handled<T>> {
        let Self { planned, running } = self.get_mut();
        let running = running.get_or_insert_with(|| {
            let (step, call) = planned.take().expect("a step is planned until it runs");
            Box::pin(step.run(call))
        });
        running.as_mut().poll(ctx)
    }
}

impl<T> fmt::Debug for Step<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Step").finish_non_exhaustive()
    }
}
