//! Request and reply between actors, always with a deadline.

use std::time::Duration;

use ractor::{ActorRef, Message, RpcReplyPort};
use tidings_types::limits::CALL_TIMEOUT;

use crate::error::CallError;

/// Sends a request and waits for its reply, at most [`CALL_TIMEOUT`].
pub(crate) async fn call<M: Message, T: Send + 'static>(
    actor: &ActorRef<M>,
    request: impl FnOnce(RpcReplyPort<T>) -> M,
) -> Result<T, CallError> {
    call_within(CALL_TIMEOUT, actor, request).await
}

/// Sends a request and waits for its reply, at most this long.
pub(crate) async fn call_within<M: Message, T: Send + 'static>(
    waited_max: Duration,
    actor: &ActorRef<M>,
    request: impl FnOnce(RpcReplyPort<T>) -> M,
) -> Result<T, CallError> {
    let (port, reply) = tokio::sync::oneshot::channel();
    actor.cast(request(port.into())).map_err(|_| CallError::Stopped)?;
    match tokio::time::timeout(waited_max, reply).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(_)) => Err(CallError::Stopped),
        Err(_) => Err(CallError::NoAnswer { waited_max }),
    }
}

/// Sends a reply. The caller may have stopped waiting, which is no error.
pub(crate) fn send_reply<T: Send + 'static>(port: RpcReplyPort<T>, value: T) {
    let _ = port.send(value);
}
