//! A user's own ractor actor as a child of a service, and the calls that reach its current incarnation.
//!
//! An actor that crashes loses its whole mailbox, and nobody can tell which message was to blame. So a crash counts
//! against a call only if it was the only one in flight, and retries take turns. One poison message then never
//! exhausts the attempts of its neighbours.
//!
//! A call stays in flight until the actor replies or exits, even if its caller gives up. An actor that leaves such a call
//! unanswered is restarted, which also bounds its mailbox.

use std::any::TypeId;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ractor::{ActorCell, Message, RpcReplyPort, SpawnErr};
use thiserror::Error;
use tidings_core::supervision::ExitReason;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::cluster::BoxFuture;

/// The most calls in one actor's mailbox. Each holds a message that a handler has built from its event.
const CALLS_MAX: u32 = 4_096;
/// How long a call waits for the supervisor to start the actor, or to report its exit.
const SUPERVISOR_WAIT: Duration = Duration::from_secs(1);
/// How long a call queues behind retries. One of them may hang, and the queued handlers must not time out for it.
const TURN_WAIT: Duration = Duration::from_secs(5);
/// How long an actor may take to reply after its caller has given up.
const ABANDONED_CALL_GRACE: Duration = Duration::from_secs(10);

/// Resolves once an actor's `pre_start` has finished.
pub type SpawningActor = BoxFuture<'static, Result<(), SpawnErr>>;

/// One child actor in one process, across its restarts.
#[derive(Debug)]
pub struct ActorSlot {
    name: &'static str,
    actor_type: TypeId,
    current: watch::Sender<Option<Arc<Incarnation>>>,
    /// A call takes one permit, or all of them to run alone.
    permits: Arc<Semaphore>,
    /// Whether the latest call took all permits.
    is_taken_alone: AtomicBool,
}

/// Whether a call may share the actor's mailbox with other calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallMode {
    Concurrent,
    Alone,
}

/// Why a child actor did not reply.
#[derive(Debug, Error)]
pub enum NoReply {
    #[error(
        "actor {name} is still starting, or restarting after a crash; see `tidings service tree`"
    )]
    NotRunning { name: &'static str },
    #[error("actor {name} crashed: {reason}")]
    Crashed { name: &'static str, reason: String },
    /// The reason is left out, because it may quote another key's data.
    #[error("actor {name} crashed with several calls in flight")]
    Interrupted { name: &'static str },
    #[error("actor {name} is busy with another event's retry")]
    Busy { name: &'static str },
    #[error("actor {name} dropped the reply port without replying")]
    PortDropped { name: &'static str },
}

#[derive(Debug)]
struct Incarnation {
    actor: ActorCell,
    /// The supervisor's child that runs the actor.
    host: ActorCell,
    n_calls: AtomicUsize,
    has_replied: AtomicBool,
    exit: watch::Sender<Option<Exit>>,
}

#[derive(Clone, Debug)]
struct Exit {
    reason: String,
    /// The calls that were in flight.
    n_calls: usize,
}

/// A call in flight.
struct Call {
    name: &'static str,
    incarnation: Arc<Incarnation>,
    _permit: OwnedSemaphorePermit,
}

impl ActorSlot {
    pub(crate) fn new(name: &'static str, actor_type: TypeId) -> Self {
        let permits = Arc::new(Semaphore::new(CALLS_MAX as usize));
        Self {
            name,
            actor_type,
            current: watch::Sender::new(None),
            permits,
            is_taken_alone: AtomicBool::new(false),
        }
    }

    /// The type that implements `Actor`.
    pub const fn actor_type(&self) -> TypeId {
        self.actor_type
    }

    /// Sends a message to the current incarnation, and waits for its reply. The caller sets the deadline.
    ///
    /// # Errors
    /// If the actor is down, exits before it replies, or drops the reply port.
    pub async fn call<M: Message, T: Send + 'static>(
        &self,
        mode: CallMode,
        message: impl FnOnce(RpcReplyPort<T>) -> M,
    ) -> Result<T, NoReply> {
        let call = self.begin_call(mode).await?;
        let (port, reply) = oneshot::channel();
        // A failed send drops the port, which `Call::reply` notices.
        let _ = call.incarnation.actor.send_message(message(port.into()));
        let (caller, result) = oneshot::channel();
        Handle::current().spawn(call.forward_reply(reply, caller));
        result.await.unwrap_or(Err(NoReply::NotRunning { name: self.name }))
    }

    async fn begin_call(&self, mode: CallMode) -> Result<Call, NoReply> {
        // While the actor is down, calls must fail side by side instead of queueing for their turn.
        self.running().await?;
        let permit = self.take_turn(mode).await?;
        let incarnation = self.running().await?;
        incarnation.n_calls.fetch_add(1, Ordering::SeqCst);
        Ok(Call { name: self.name, incarnation, _permit: permit })
    }

    async fn take_turn(&self, mode: CallMode) -> Result<OwnedSemaphorePermit, NoReply> {
        let n_permits = match mode {
            CallMode::Concurrent => 1,
            CallMode::Alone => CALLS_MAX,
        };
        let mut acquiring = pin!(Arc::clone(&self.permits).acquire_many_owned(n_permits));
        loop {
            if let Ok(permit) = timeout(TURN_WAIT, &mut acquiring).await {
                self.is_taken_alone.store(mode == CallMode::Alone, Ordering::SeqCst);
                return Ok(permit.expect("the semaphore is never closed"));
            }
            if self.is_taken_alone.load(Ordering::SeqCst) {
                return Err(NoReply::Busy { name: self.name });
            }
        }
    }

    async fn running(&self) -> Result<Arc<Incarnation>, NoReply> {
        wait_for_supervisor(&self.current).await.ok_or(NoReply::NotRunning { name: self.name })
    }

    /// The current incarnation, once it has started.
    pub(crate) fn actor(&self) -> Option<ActorCell> {
        self.current.borrow().as_ref().map(|incarnation| incarnation.actor.clone())
    }

    pub(crate) fn started(&self, actor: ActorCell, host: ActorCell) {
        let incarnation = Incarnation {
            actor,
            host,
            n_calls: AtomicUsize::new(0),
            has_replied: AtomicBool::new(false),
            exit: watch::Sender::new(None),
        };
        self.current.send_replace(Some(Arc::new(incarnation)));
    }

    /// Fails the calls in flight. If there are any, returns the reason for the supervisor.
    pub(crate) fn exited(&self, reason: &str) -> Option<ExitReason> {
        let incarnation = self.current.send_replace(None)?;
        let n_calls = incarnation.n_calls.load(Ordering::SeqCst);
        incarnation.exit.send_replace(Some(Exit { reason: reason.to_owned(), n_calls }));
        let has_replied = incarnation.has_replied.load(Ordering::SeqCst);
        (n_calls > 0).then_some(if has_replied {
            ExitReason::OverEvent
        } else {
            ExitReason::OverFirstCall
        })
    }
}

impl Call {
    /// Passes the reply to the caller. Restarts the actor if it seems stuck.
    async fn forward_reply<T>(
        self,
        reply: oneshot::Receiver<T>,
        mut caller: oneshot::Sender<Result<T, NoReply>>,
    ) {
        let restart_if_stuck = async {
            caller.closed().await;
            sleep(ABANDONED_CALL_GRACE).await;
            let reason =
                format!("stuck: no reply {ABANDONED_CALL_GRACE:?} after its caller gave up");
            self.incarnation.host.stop(Some(reason));
            self.incarnation.actor.kill();
            wait_for_supervisor(&self.incarnation.exit).await;
        };
        tokio::select! {
            result = self.reply(reply) => {
                // This fails only if the caller has given up.
                let _ = caller.send(result);
            }
            () = restart_if_stuck => {}
        }
    }

    async fn reply<T>(&self, reply: oneshot::Receiver<T>) -> Result<T, NoReply> {
        if let Ok(reply) = reply.await {
            self.incarnation.has_replied.store(true, Ordering::SeqCst);
            return Ok(reply);
        }
        // A panic drops the port a moment before the supervisor learns of it.
        let name = self.name;
        Err(match wait_for_supervisor(&self.incarnation.exit).await {
            Some(Exit { reason, n_calls: 1 }) => NoReply::Crashed { name, reason },
            Some(_) => NoReply::Interrupted { name },
            None => NoReply::PortDropped { name },
        })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.incarnation.n_calls.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Waits up to [`SUPERVISOR_WAIT`] for a value.
async fn wait_for_supervisor<T: Clone>(value: &watch::Sender<Option<T>>) -> Option<T> {
    let mut receiver = value.subscribe();
    let value = timeout(SUPERVISOR_WAIT, receiver.wait_for(Option::is_some)).await.ok()?.ok()?;
    value.clone()
}
