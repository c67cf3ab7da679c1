//! The PubSub actor: drives the pure core of its process, and carries out the outputs.
//!
//! - Owns: its [`Role`], which has the core and a [`Driver`].
//! - Receives from: publishers, supervisors, workers, its timer, and the PubSub actors of other processes. It is the
//!   only actor that they can reach. In a node, also from the log thread and the blocking pool.
//! - Supervised by: nothing. A panic aborts the process, and a node recovers its state from disk.
//! - Loses when it crashes: nothing that was acknowledged.
//!
//! The actor never waits: in a node, the log has its own thread, and other disk work runs on the
//! blocking pool.
//!
//! It works in turns. A turn takes all inputs that are waiting, and only then delivers events, proposes an entry and
//! sends one frame to each process. So the busier the actor is, the less each event costs.
//!
//! ```text
//!   mailbox:  report  report  written  report │ EndTurn │ report …
//!             └──── the core takes them ────┘   └ deliver, propose, send
//! ```

pub mod clocks;
pub mod driver;
pub mod links;
mod outbox;

use std::marker::PhantomData;
use std::mem;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, Message};
use tidings_core::{Input, Leader, member};
use tidings_link::LinkEvent;
use tidings_types::limits::TICK;
use tidings_types::seam::TurnTime;
use tokio::task::yield_now;

use crate::actors::abort_on_panic::AbortOnPanic;
use crate::actors::pubsub::driver::Driver;
use crate::messages::to_pubsub::{CommandPort, ToPubSub};
use crate::telemetry::metrics::Metrics;

/// Longest time that delivery runs before other messages are handled. A longer slice increases
/// delivery throughput; a shorter slice decreases latency while many groups catch up.
const DELIVERY_SLICE: Duration = Duration::from_micros(200);
/// The time on messages after which the actor lets the links on its thread read and write.
const YIELD_AFTER: Duration = Duration::from_micros(500);

/// The state of the PubSub actor in an instance, or in a node.
///
/// The required methods are the ways in which the two differ. The provided methods are what both do.
pub trait Role: Send + Sized + 'static {
    /// All messages that the actor takes.
    type Msg: Message + From<ToPubSub>;
    /// All inputs that the core takes.
    type Input: From<Input<CommandPort>>;

    fn driver(&mut self) -> &mut Driver;

    /// Handles a message. Those that every process takes go to [`Self::receive_common`].
    fn receive(&mut self, message: Self::Msg);

    /// Handles news from the link to a node.
    fn link_event(&mut self, event: LinkEvent);

    /// Gives the core an input, and carries out its outputs.
    fn apply(&mut self, now: TurnTime, input: Self::Input);

    /// Lets the core deliver some events, and carries out its outputs. Returns whether there were any.
    fn deliver_some(&mut self, now: TurnTime) -> bool;

    /// Whether the core has work that waits for the end of the turn.
    fn has_deferred_work(&self) -> bool;

    /// Runs at the end of a turn, after delivery.
    fn end_turn(&mut self) {}

    /// Decides again which wall time the process uses.
    fn agree_on_time(&mut self);

    /// When the core needs [`Input::Wake`].
    fn wake_at(&self) -> Duration;

    fn leader(&self) -> Leader;

    /// Until when workers may start events.
    fn member_lease_end(&self) -> Duration;

    /// Whether a drain has ended.
    fn is_drained(&self) -> bool;

    /// Runs after each message, at this monotonic time.
    fn after_message(&mut self, _now: Duration) {}

    /// Runs when the actor has stopped.
    fn stopped(&mut self) {}

    /// Handles a message that every process takes.
    fn receive_common(&mut self, message: ToPubSub) {
        match message {
            ToPubSub::Link(event) => self.link_event(event),
            ToPubSub::AskLeader(request, port) => {
                let leader = self.leader();
                self.driver().links.ask_leader(leader, request, port);
            }
            ToPubSub::Input(input) => {
                self.driver().note_input(&input);
                self.take(input);
            }
            ToPubSub::WorkerUp { group, worker, inbox } => {
                self.driver().expect_worker(inbox);
                self.take(Input::Member(member::Input::WorkerUp { group, worker }));
            }
            ToPubSub::Drain(port) => {
                if self.driver().drain(port) {
                    self.take(Input::Member(member::Input::Drain));
                }
            }
            ToPubSub::EndTurn => {
                self.driver().is_end_queued = false;
                deliver(self);
                self.end_turn();
                self.driver().flush();
            }
        }
    }

    /// Gives the core an input.
    fn take(&mut self, input: impl Into<Self::Input>) {
        self.take_all([input.into()]);
    }

    /// Gives the core inputs that have arrived together, and sends its replies together.
    fn take_all(&mut self, inputs: impl IntoIterator<Item = Self::Input>) {
        let wake_at = self.wake_at();
        let driver = self.driver();
        let now = driver.clocks.now();
        if let Some(delay) = now.mono.checked_sub(wake_at) {
            Metrics::observe(&driver.process().metrics().timer_delay_seconds, delay);
        }
        for input in inputs {
            self.apply(now, input);
        }
        self.driver().flush();
    }
}

/// Delivers events for one time slice, then lets other messages be handled first.
fn deliver(role: &mut impl Role) {
    let mut now = role.driver().clocks.now();
    let until = now.mono + DELIVERY_SLICE;
    while role.deliver_some(now) {
        now = role.driver().clocks.now();
        if now.mono >= until {
            return;
        }
    }
}

/// Asks the linked nodes for their time, if that is due.
fn compare_clocks(role: &mut impl Role, now: Duration) {
    let driver = role.driver();
    if driver.clocks.take_due_comparison(now) {
        driver.links.ask_all_for_time(now);
        role.agree_on_time();
    }
}

/// Handles one message of the actor, and returns the monotonic time after it.
fn handle_message<R: Role>(role: &mut R, message: R::Msg, myself: &ActorRef<R::Msg>) -> Duration {
    let _guard = AbortOnPanic { actor: "pubsub" };
    // This comes first, because the message can bring events, or move the group of a read model back.
    if let Some(are_behind) = role.driver().take_change_of_read_models() {
        role.take(Input::Member(member::Input::ReadModels { are_behind }));
    }
    role.receive(message);
    if role.has_deferred_work() && !mem::replace(&mut role.driver().is_end_queued, true) {
        let queued = role.driver().process().pubsub().address.send(ToPubSub::EndTurn);
        // An actor that is stopping takes no new messages, but its last reports must still leave.
        if queued.is_err() {
            role.receive_common(ToPubSub::EndTurn);
        }
    }
    if role.is_drained() {
        role.driver().end_drain();
    }
    let leader = role.leader();
    let member_lease_end = role.member_lease_end();
    role.driver().set_leader(leader);
    role.driver().set_member_lease_end(member_lease_end);
    let now = role.driver().process().now();
    compare_clocks(role, now);
    role.after_message(now);
    let mut wake_at = role.wake_at();
    if role.driver().are_read_models_behind {
        // No message says that they have caught up.
        wake_at = wake_at.min(now + TICK);
    }
    role.driver().timer.fire_at(wake_at, now, myself, || ToPubSub::Input(Input::Wake).into());
    now
}

pub(crate) struct PubSubActor<R>(PhantomData<fn() -> R>);

impl<R> PubSubActor<R> {
    pub(crate) const fn new() -> Self {
        Self(PhantomData)
    }
}

/// Creates the state of the actor, on its thread.
pub(crate) type NewRole<R> = Box<dyn FnOnce(&ActorRef<<R as Role>::Msg>) -> R + Send>;

impl<R: Role> Actor for PubSubActor<R> {
    type Msg = R::Msg;
    type State = R;
    type Arguments = NewRole<R>;

    async fn pre_start(
        &self,
        myself: ActorRef<R::Msg>,
        new_role: NewRole<R>,
    ) -> Result<R, ActorProcessingErr> {
        let mut role = new_role(&myself);
        let process = role.driver().process();
        // Carries out the first outputs of the core, and starts the timer.
        process.pubsub().tell(Input::Wake);
        let now = process.now();
        compare_clocks(&mut role, now);
        Ok(role)
    }

    async fn handle(
        &self,
        myself: ActorRef<R::Msg>,
        message: R::Msg,
        role: &mut R,
    ) -> Result<(), ActorProcessingErr> {
        let began = role.driver().process().now();
        let ended = handle_message(role, message, &myself);
        let driver = role.driver();
        driver.unshared_time += ended.saturating_sub(began);
        if driver.unshared_time >= YIELD_AFTER {
            driver.unshared_time = Duration::ZERO;
            yield_now().await;
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<R::Msg>, role: &mut R) -> Result<(), ActorProcessingErr> {
        role.driver().refuse_open_batches();
        role.stopped();
        Ok(())
    }
}
