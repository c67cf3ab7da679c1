//! Run your existing [ractor] actors inside a service.
//!
//! [`Plan::actor`](crate::plan::Plan::actor) makes an actor a supervised child, and [`Cx::actor`](crate::cx::Cx::actor)
//! lets handlers call it. A handler acknowledges its event only after the actor replies, so the service's subscription
//! becomes the actor's persistent mailbox, with at-least-once delivery. The actor's own state stays in memory, and is lost
//! on a restart.
//!
//! tidings enables ractor's `cluster` feature, so each message type needs one line: `impl ractor::Message for Msg {}`.
//!
//! `docs/recipes/ractor.md` and `examples/ractor_actor.rs` have complete examples.

use std::any::{TypeId, type_name};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, RpcReplyPort};
use tidings_actors::service::child_actor::{ActorSlot, CallMode, NoReply};
use tidings_types::limits::HANDLER_TIMEOUT_DEFAULT;
use tokio::time::timeout;

use crate::failure::Failure;

/// A handle to a service's child actor in this process. It always reaches the current incarnation.
pub struct ChildActor<A> {
    /// `None` if the plan has no actor of this type.
    slot: Option<Arc<ActorSlot>>,
    mode: CallMode,
    timeout: Duration,
    actor: PhantomData<fn() -> A>,
}

impl<A: Actor> ChildActor<A> {
    /// The handle for this attempt, counted from 1. A retry runs alone, so that a crash has one suspect.
    pub(crate) fn for_attempt(slots: &[Arc<ActorSlot>], attempt: u32) -> Self {
        let slot = slots.iter().find(|slot| slot.actor_type() == TypeId::of::<A>()).cloned();
        let mode = if attempt > 1 { CallMode::Alone } else { CallMode::Concurrent };
        Self { slot, mode, timeout: Duration::MAX, actor: PhantomData }
    }

    /// The handle for code that has no handler timeout.
    pub(crate) fn for_task(slots: &[Arc<ActorSlot>]) -> Self {
        Self { timeout: HANDLER_TIMEOUT_DEFAULT, ..Self::for_attempt(slots, 1) }
    }

    /// Sends the message that `message` builds around a reply port, and returns the actor's reply.
    ///
    /// The handler's timeout is the call's deadline. An actor that still has not replied ten seconds after its caller
    /// gave up is considered stuck, and is restarted.
    ///
    /// # Errors
    /// Pass the [`Failure`] on with `?`, and the event is retried:
    ///
    /// - If the actor crashes on this message or drops the reply port, the event uses up one attempt. The same applies if
    ///   the plan has no actor of this type.
    /// - If the actor crashes with several calls in flight, their events are retried one at a time, and use no attempt.
    /// - If the actor cannot start, the event waits for as long as that takes.
    pub async fn call<T: Send + 'static>(
        &self,
        message: impl FnOnce(RpcReplyPort<T>) -> A::Msg,
    ) -> Result<T, Failure> {
        let actor = type_name::<A>();
        let Some(slot) = &self.slot else {
            return Err(
                format!("this service has no actor {actor}; add it with `Plan::actor`").into()
            );
        };
        let Ok(reply) = timeout(self.timeout, slot.call(self.mode, message)).await else {
            return Err(format!("actor {actor} did not reply within {:?}", self.timeout).into());
        };
        reply.map_err(|error| match error {
            NoReply::NotRunning { .. } => Failure::unavailable(error),
            NoReply::Interrupted { .. } | NoReply::Busy { .. } => {
                Failure::retryable_in(Duration::ZERO, error)
            }
            NoReply::Crashed { .. } | NoReply::PortDropped { .. } => Failure::retryable(error),
        })
    }
}

impl<A> fmt::Debug for ChildActor<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ChildActor").field(&type_name::<A>()).finish()
    }
}
