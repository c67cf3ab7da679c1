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
//! #     async fn print(&mut self, _: &Order, _: String) -> std::io::Result<u32> { Ok(7) }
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
//! - **A result is found by the name of its step.** So the code between the steps is free, and a deploy can add, remove
//!   and reorder steps. In a loop, give each turn its own name, such as `format!("page-{n}")`.
//! - **A call can still run twice,** if its process crashes before the commit. So it gets an idempotency key, which is the
//!   same at each attempt. Pass it to the system that you call.
//! - **Only the result is kept.** Let the call return its findings, and change the state or emit events after the step.
//!   A later attempt would lack a change that the call has made itself. That also holds for statements in the
//!   transaction of an inbox.
//! - **A recorded step renews the attempts** of its event. The timeout of the handler covers all steps of one attempt.
//! - Steps end with the ack. To wait for hours or for a person, use [state and timers](crate::state).
//! - Handlers of batches and reactions to dead letters have no steps.
//!
//! # Borrowed keys, and calls with several statements
//!
//! The key is a `String`. An async closure can lend it, and can use `?`. Its last line then names the type of the error
//! with `Handled::Ok`.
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
//! Steps are futures that share the context, so `join!` runs them together. Prefer it to `try_join!`, which cancels the
//! other calls at the first error, so that they run again. A step can contain steps: wrap a race in a step, and each
//! attempt has the same winner.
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
//! An error of the call records nothing, and the step returns it as a [`Failure`]. A [fatal](Failure::fatal) failure is
//! final, and is recorded as its text. Each attempt then gets the same [`StepFailed`](crate::failure::StepFailed), which
//! makes the event a dead letter unless the handler goes on:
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
//! # #[derive(Event, Serialize, Deserialize)]
//! # #[event(topic = "orders", type = "order.declined.v1", key = id)]
//! # struct Declined { id: u64 }
//! # struct Shop { bank: Api }
//! # impl Shop {
//! async fn placed(&mut self, order: Order, cx: &mut Cx) -> Handled {
//!     let charged = cx.step("charge", |key| self.bank.charge(order.cents, key)).await;
//!     match charged {
//!         Ok(receipt) => println!("paid with {receipt}"),
//!         Err(failure) if failure.step_failed().is_some() => cx.emit(Declined { id: order.id }),
//!         Err(failure) => return Err(failure),
//!     }
//!     Ok(())
//! }
//! # }
//! # impl Service for Shop {
//! #     const NAME: &'static str = "shop";
//! #     fn plan(plan: Plan<Self>) -> Plan<Self> { plan.on(Self::placed) }
//! # }
//! ```
//!
//! The event becomes a dead letter, or [pauses its key](crate::handler::HandlerExt::on_max_attempts), in these cases,
//! even if the handler ignores the error:
//!
//! - A name does not have 1 to 128 bytes, or one attempt uses it twice.
//! - The event would have more than 1,000 steps.
//! - A step was recorded with another [input](Step::input), or its recorded result does not fit its type.
//! - A result cannot be encoded as JSON or exceeds 256 KiB, or the results of the event exceed 1 MiB. The call has then
//!   had its effect, and the error says so.
//!
//! If the cluster cannot take a step now, the attempt fails without being counted.

pub(crate) mod call;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tidings_actors::cluster::BoxFuture;
use tidings_types::step::input_hash;

use crate::codec::to_json;
use crate::failure::{Failure, Handled};
use crate::step::call::PlannedStep;

/// A step of a handler, from [`Cx::step`](crate::cx::Cx::step). Its output is the recorded result.
///
/// It borrows the context, so it cannot outlive its handler. Dropping it cancels its call.
#[must_use = "a step runs only if it is awaited"]
pub struct Step<'a, T> {
    /// The step until its first poll.
    planned: Option<PlannedStep<'a, T>>,
    running: Option<BoxFuture<'a, Handled<T>>>,
}

impl<'a, T> Step<'a, T> {
    pub(crate) const fn new(planned: PlannedStep<'a, T>) -> Self {
        Self { planned: Some(planned), running: None }
    }

    /// Ties the result to the arguments of the call, of which a hash is recorded.
    ///
    /// If a later attempt has another input, for example after a deploy or an edit of the payload, the event becomes a
    /// dead letter. Without an input, that attempt would get a result that belongs to other arguments.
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
    /// The input is compared as JSON, so the order of a `HashSet` would count.
    ///
    /// # Panics
    /// If the step has been polled.
    pub fn input(mut self, input: &(impl Serialize + ?Sized)) -> Self {
        let planned = self.planned.as_mut().expect("a step gets its input before it starts");
        let name = &planned.name;
        let unfit = |error| Failure::unstorable(format!("the input of the step {name:?}: {error}"));
        planned.input_hash = to_json(&input).map(|json| Some(input_hash(&json))).map_err(unfit);
        self
    }
}

impl<'a, T: Serialize + DeserializeOwned + Send + 'a> Future for Step<'a, T> {
    type Output = Handled<T>;

    fn poll(self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<Handled<T>> {
        let Self { planned, running } = self.get_mut();
        let running = running.get_or_insert_with(|| {
            Box::pin(planned.take().expect("a step is planned until it runs").run())
        });
        running.as_mut().poll(ctx)
    }
}

impl<T> fmt::Debug for Step<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Step").finish_non_exhaustive()
    }
}
