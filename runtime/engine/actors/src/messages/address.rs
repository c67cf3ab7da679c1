//! The address of an actor for one kind of its messages, with requests that always have a deadline.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ractor::{ActorRef, ActorStatus, Message, RpcReplyPort};
use tidings_types::limits::CALL_TIMEOUT;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::error::CallError;

/// Sends messages of the type `M` to an actor whose own type of message includes them. So a sender need not know
/// which further messages the actor takes. It is cheap to clone.
pub struct Address<M>(Arc<dyn Recipient<M>>);

trait Recipient<M>: Send + Sync {
    fn send(&self, message: M) -> Result<(), CallError>;

    fn status(&self) -> ActorStatus;
}

impl<M, A: Message + From<M>> Recipient<M> for ActorRef<A> {
    fn send(&self, message: M) -> Result<(), CallError> {
        self.cast(message.into()).map_err(|_| CallError::Stopped)
    }

    fn status(&self) -> ActorStatus {
        self.get_status()
    }
}

impl<M> Address<M> {
    pub fn of<A: Message + From<M>>(actor: &ActorRef<A>) -> Self {
        Self(Arc::new(actor.clone()))
    }

    /// Sends a message.
    ///
    /// # Errors
    /// If the actor has stopped.
    pub fn send(&self, message: M) -> Result<(), CallError> {
        self.0.send(message)
    }

    /// Sends a message that is not needed any more once the actor has stopped.
    pub fn tell(&self, message: M) {
        let _ = self.send(message);
    }

    /// Sends a request and waits for its reply, at most [`CALL_TIMEOUT`].
    ///
    /// # Errors
    /// If the actor has stopped or does not answer.
    pub async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(RpcReplyPort<T>) -> M,
    ) -> Result<T, CallError> {
        self.call_within(CALL_TIMEOUT, request).await
    }

    /// Sends a request and waits for its reply, at most this long.
    ///
    /// # Errors
    /// If the actor has stopped or does not answer.
    pub async fn call_within<T: Send + 'static>(
        &self,
        waited_max: Duration,
        request: impl FnOnce(RpcReplyPort<T>) -> M,
    ) -> Result<T, CallError> {
        let (port, reply) = oneshot::channel();
        self.send(request(port.into()))?;
        match timeout(waited_max, reply).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(CallError::Stopped),
            Err(_) => Err(CallError::NoAnswer { waited_max }),
        }
    }

    /// Whether the actor still takes new messages.
    pub fn takes_messages(&self) -> bool {
        self.0.status() < ActorStatus::Draining
    }

    /// Whether the actor has not begun to stop.
    pub fn is_running(&self) -> bool {
        self.0.status() < ActorStatus::Stopping
    }
}

impl<M> Clone for Address<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> fmt::Debug for Address<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Address")
    }
}

/// Sends a reply. The caller may have stopped waiting, which is no error.
pub fn send_reply<T: Send + 'static>(port: RpcReplyPort<T>, value: T) {
    let _ = port.send(value);
}
