//! Workflows: one function that sleeps, waits for events and awaits other actors, for seconds or for months.
//!
//! A waiting run holds no worker, and its key keeps handling other events. This approval sends up to three mails, a
//! day apart:
//!
//! ```
//! use tidings::prelude::*;
//! use tidings::testkit::TestNode;
//!
//! #[derive(Event, Serialize, Deserialize)]
//! #[event(topic = "claims", type = "claim.filed.v1", key = id, reply = bool)]
//! struct Claim { id: u64 }
//!
//! #[derive(Event, Serialize, Deserialize)]
//! #[event(topic = "claims", type = "claim.decided.v1", key = id)]
//! struct Decide { id: u64, is_approved: bool }
//!
//! # async fn mail_reviewer(_: u64, _: String) -> Handled { Ok(()) }
//! struct Approval;
//!
//! impl Approval {
//!     async fn claim(&mut self, claim: Claim, wf: &mut Workflow) -> Handled<bool> {
//!         for n in 0..3 {
//!             wf.step(format!("mail {n}"), |key| mail_reviewer(claim.id, key)).await?;
//!             let decision = wf.receive::<Decide>(format!("decision {n}")).timeout(1.days());
//!             if let Some(decision) = decision.await? {
//!                 return Ok(decision.is_approved);
//!             }
//!         }
//!         Ok(false)
//!     }
//! }
//!
//! impl Service for Approval {
//!     const NAME: &'static str = "approval";
//!
//!     fn plan(plan: Plan<Self>) -> Plan<Self> {
//!         plan.workflow(Self::claim.receives::<Decide>())
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> anyhow::Result<()> {
//! let node = TestNode::builder().service(|| Approval).crash_after_each_step().start().await;
//! let run = node.start_workflow("approval", Claim { id: 7 }).await;
//! node.advance(36.hours()).await;
//! run.signal(Decide { id: 7, is_approved: true }).await?;
//! assert!(run.result(1.mins()).await?);
//! assert_eq!(node.steps().len(), 2);
//! # Ok(())
//! # }
//! ```
//!
//! # Replay
//!
//! **A wait is a commit.** It stores the run's journal, state changes and emitted events, and drops the function's
//! future. The waking event calls the function again from its top, and each finished operation returns its recorded
//! result, which is found by name.
//!
//! So code outside operations runs many times, and must take the same branches each time:
//!
//! - Call other systems in a [`step`](Workflow::step).
//! - Read and change the key's state in a [`once`](Workflow::once).
//! - Get the time and random values from [`now`](Workflow::now), [`random`](Workflow::random) and [`uuid`](Workflow::uuid).
//! - Restart an endless loop with [`continue_as_new`](Workflow::continue_as_new). A journal holds up to 10,000
//!   operations and 64 MiB, and there may be 1,000 steps between two waits.
//!
//! **Destructors run at every wait**, retry and shutdown, not only at the run's end. Never compensate in `Drop`, and
//! acquire locks, transactions and temporary files inside a step. An `emit` or `reply` in a destructor has no effect
//! while the future is being dropped.
//!
//! # Select and join
//!
//! [`select`](Workflow::select) waits for the first of several operations, and [`join`](Workflow::join) for all of them:
//!
//! ```
//! # use tidings::prelude::*;
//! # #[derive(Event, Serialize, Deserialize)]
//! # #[event(topic = "quotes", type = "quote.wanted.v1", key = id, reply = u64)]
//! # struct Quote { id: u64 }
//! # #[derive(Event, Serialize, Deserialize)]
//! # #[event(topic = "orders", type = "order.withdrawn.v1", key = id)]
//! # struct Withdraw { id: u64 }
//! # async fn example(wf: &mut Workflow) -> Handled<Option<u64>> {
//! let quote = wf.ask("quote", "pricing", Quote { id: 7 });
//! let withdrawn = wf.receive::<Withdraw>("withdrawn");
//! match wf.select("outcome", (&quote, withdrawn, wf.sleep("deadline", 1.days()))).await? {
//!     Winner::First(cents) => Ok(Some(cents)),
//!     Winner::Second(_) | Winner::Third(()) => {
//!         quote.cancel().await;
//!         Ok(None)
//!     }
//! }
//! # }
//! ```
//!
//! A loser can be awaited again: a sleep keeps its deadline, a receive has taken no signal, and an ask continues. Steps
//! can race only other steps, whose losers are [abandoned](crate::step#concurrent-steps).
//!
//! Tokio's `timeout`, `select!` and `join!` work on steps. Around a wait they pause the run, because they are dropped with
//! the function.
//!
//! # Starting
//!
//! Publishing the start event begins a run, and asking with it also waits for the result.
//! [`start_workflow`](crate::publish::Publisher::start_workflow) returns a [`RunHandle`] to fetch the result later.
//! A key has one open run, and [queues or skips](IfRunning) further starts. A repeated event ID refers to the first
//! run until a day after it has finished, [by default](crate::handler::WorkflowExt::keep_for).
//!
//! # Signals
//!
//! A signal is an event with the run's key. It is buffered until a [`receive`](Workflow::receive) takes it. A key
//! buffers 1,000 signals of up to 240 KiB, and dead-letters others. A signal that precedes its key's first run waits an
//! hour for it, and then becomes a dead letter. What a run leaves at its end passes to the runs that are queued by then,
//! but only a receive with a [`filter`](Receive::filter) takes it. `tidings status` counts the signals that no run took.
//!
//! A workflow may receive its own start type. Such an event signals the key's open run, or else starts one.
//!
//! # Failures
//!
//! | the function returns | effect |
//! |---|---|
//! | `Ok` | the run completes, with a result of up to 64 KiB |
//! | an ordinary error | the activation is retried, and finally pauses its key |
//! | a fatal error, or a skip | the run fails |
//! | a step's or ask's failure, after compensating with any other operation | the run fails |
//! | a step's or ask's failure, right away | the key pauses until an operator resumes or cancels the run |
//!
//! A mistake such as a repeated name also pauses the key. The function cannot catch it, and the run resumes after a fix.
//!
//! # Cancellation
//!
//! A cancelled run's next step or wait fails once, with [`is_cancelled`](crate::failure::StepFailed::is_cancelled).
//! Later operations work normally, so one branch compensates for failures and cancellations alike:
//!
//! ```
//! # use tidings::prelude::*;
//! # async fn call(_: &str, _: String) -> Handled { Ok(()) }
//! # async fn example(wf: &mut Workflow) -> Handled {
//! let booked = async {
//!     wf.step("reserve", |key| call("/reservations", key)).await?;
//!     wf.sleep("cooling off", 14.days()).await?;
//!     wf.step("confirm", |key| call("/confirmations", key)).await
//! };
//! if let Err(failure) = booked.await {
//!     wf.step("release", |key| call("/releases", key)).await?;
//!     return Err(failure);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! An open ask cancels its children and waits for them first. After any failure, steps and asks are shielded from
//! cancellation until the next sleep or receive, because they may be a compensation.
//!
//! # Deploys
//!
//! A deploy may remove and reorder steps. If a run meets a new step, `once` or wait at a place that it has already passed,
//! it pauses before any effect, and resumes by itself once fitting code returns. So mark a step that such runs should
//! make up for as [`added`](crate::step::Step::added), and branch on [`patched`](Workflow::patched) for other changes:
//!
//! ```
//! # use tidings::prelude::*;
//! # async fn example(wf: &mut Workflow) -> Handled {
//! if wf.patched("has grace period").await? {
//!     wf.sleep("grace period", 3.days()).await?;
//! }
//! # Ok(())
//! # }
//! ```

pub(crate) mod activation;
mod ask_result;
mod context;
mod handle;
pub(crate) mod host;
mod new_ask;
mod once_cx;
pub(crate) mod spec;
pub(crate) mod waits;

pub use ask_result::AskFailed;
pub use context::{
    Ask, Branch, Branches, Either, Receivable, Receive, ReceiveWithin, Signal, Sleep, Winner,
    Workflow,
};
pub use handle::{RunError, RunHandle};
pub use once_cx::OnceCx;
pub use spec::IfRunning;
pub use tidings_actors::cluster::RunLookupError;
pub use tidings_api::RunStatus;
