//! The cancellations that a handler asks for.

use std::fmt::Display;

use tidings_actors::cluster::{CancelError, CancelTarget, Cancelled, SparedEvent};
use tidings_actors::service::steps::StepLogError;

use super::Cx;
use crate::publish::Position;
use crate::publish::cancel::{id_target, key_target, offset_target};

impl Cx {
    /// Like [`Publisher::cancel_key`](crate::publish::Publisher::cancel_key), but spares the event being handled, so a
    /// handler can cancel the later events of its own key. In that case, it first waits until the earlier ones are
    /// committed.
    ///
    /// Unlike [`emit`](Self::emit), it acts at once, and stays in effect if the handler fails afterwards.
    ///
    /// # Errors
    /// See [`CancelError`].
    pub fn cancel_key<'a, K: Display>(
        &self,
        service: &'a str,
        key: K,
    ) -> impl Future<Output = Result<Cancelled, CancelError>> + Send + use<'a, K> {
        let key = key.to_string();
        let is_own = service == self.context.service()
            && key.as_bytes() == self.metadata.delivery.event.key();
        // The earlier events of the key are handled, but may not even be reported. Opening the steps commits them.
        let log = (is_own && !self.emitted.is_for_dead_letter).then(|| self.step_log.clone());
        let cancelling = self.cancel_target(service, Ok(key_target(key)));
        async move {
            if let Some(log) = log {
                match log.open().await {
                    Ok(_) | Err(StepLogError::NoCapacity(_)) => {}
                    Err(error) => return Err(CancelError::unfinished(error)),
                }
            }
            cancelling.await
        }
    }

    /// Like [`Publisher::cancel_event`](crate::publish::Publisher::cancel_event), and takes effect immediately. It does
    /// nothing for the event being handled.
    ///
    /// # Errors
    /// See [`CancelError`].
    pub fn cancel_event<'a, 'p, P: Into<Position<'p>>>(
        &self,
        service: &'a str,
        event: P,
    ) -> impl Future<Output = Result<Cancelled, CancelError>> + Send + use<'a, P> {
        self.cancel_target(service, offset_target(event.into()))
    }

    /// Like [`cancel_event`](Self::cancel_event), for the newest event in `topic` with this ID.
    ///
    /// # Errors
    /// See [`CancelError`].
    pub fn cancel_event_by_id<'a>(
        &self,
        service: &'a str,
        topic: &str,
        id: &str,
    ) -> impl Future<Output = Result<Cancelled, CancelError>> + Send + use<'a> {
        self.cancel_target(service, id_target(topic, id))
    }

    /// The future does not borrow the context, which need not be `Sync`.
    fn cancel_target<'a>(
        &self,
        service: &'a str,
        target: Result<CancelTarget, CancelError>,
    ) -> impl Future<Output = Result<Cancelled, CancelError>> + Send + use<'a> {
        let publisher = self.publisher().clone();
        let own = SparedEvent { topic: self.topic().to_owned(), offset: self.offset() };
        async move { publisher.cancel_except(service, target?, Some(own)).await }
    }
}
