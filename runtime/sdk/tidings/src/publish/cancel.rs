//! Cancels events that a service has not settled.

use std::fmt::Display;

use tidings_actors::cluster::{CancelError, CancelRequest, CancelTarget, Cancelled, SparedEvent};
use tidings_types::name::{GroupName, TopicName};

use super::{Position, Publisher};

impl Publisher {
    /// Cancels an event in the service with this [`NAME`](crate::service::Service::NAME), whose handler must be
    /// [`cancellable`](crate::handler::HandlerExt::cancellable). Other services still receive the event.
    ///
    /// ```no_run
    /// # use tidings::prelude::*;
    /// # #[derive(Event, Serialize, Deserialize)]
    /// # #[event(topic = "exports", type = "export.requested.v1", key = user)]
    /// # struct ExportRequested { user: u64 }
    /// # async fn example(publisher: Publisher) -> anyhow::Result<()> {
    /// let published = publisher.publish(&ExportRequested { user: 7 }).await?;
    /// if publisher.cancel_event("exporter", &published).await?.count == 0 {
    ///     println!("the export has ended already");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A waiting event never starts, and a running handler is dropped at an await point. A cancelled event's state
    /// changes, emitted events and reply are never committed, but its side effects on other systems remain. Repeating
    /// the call returns the same outcome while the event is among the service's latest 1,000 cancellations.
    ///
    /// An event with recorded steps is delivered again, so that its handler can compensate: its next step fails as
    /// cancelled. The outcome is then `Cancelling`, and only an operator can force it to finish.
    ///
    /// # Errors
    /// See [`CancelError`]. An instance's credential must allow it to publish the event, or to run that service.
    pub async fn cancel_event(
        &self,
        service: &str,
        event: impl Into<Position<'_>>,
    ) -> Result<Cancelled, CancelError> {
        self.cancel_except(service, offset_target(event.into())?, None).await
    }

    /// Like [`cancel_event`](Self::cancel_event), for the newest event in `topic` with this ID.
    ///
    /// # Errors
    /// See [`CancelError`].
    pub async fn cancel_event_by_id(
        &self,
        service: &str,
        topic: &str,
        id: &str,
    ) -> Result<Cancelled, CancelError> {
        self.cancel_except(service, id_target(topic, id)?, None).await
    }

    /// Like [`cancel_event`](Self::cancel_event), for all stored events with this key that the service has not settled.
    /// Events whose handlers are not cancellable are left alone, and count as [`refused`](Cancelled::refused).
    ///
    /// It scans the service's whole backlog. In a handler, call [`Cx::cancel_key`](crate::cx::Cx::cancel_key), which
    /// spares the event being handled.
    ///
    /// # Errors
    /// See [`CancelError`].
    pub async fn cancel_key(
        &self,
        service: &str,
        key: impl Display,
    ) -> Result<Cancelled, CancelError> {
        let target = key_target(key);
        self.cancel_except(service, target, None).await
    }

    pub(crate) async fn cancel_except(
        &self,
        service: &str,
        target: CancelTarget,
        except: Option<SparedEvent>,
    ) -> Result<Cancelled, CancelError> {
        self.handle.cancel(CancelRequest { except, ..cancel_request(service, target)? }).await
    }
}

/// A publisher's request to cancel `target`.
pub(crate) fn cancel_request(
    service: &str,
    target: CancelTarget,
) -> Result<CancelRequest, CancelError> {
    let missing = |_| CancelError::NotFound { what: format!("the service {service}") };
    Ok(CancelRequest {
        group: GroupName::new(service).map_err(missing)?,
        target,
        except: None,
        by: None,
        is_operator: false,
        is_forced: false,
        audit: None,
    })
}

pub(crate) fn offset_target(event: Position<'_>) -> Result<CancelTarget, CancelError> {
    Ok(CancelTarget::Offset { topic: topic_name(event.topic)?, offset: event.offset })
}

pub(crate) fn id_target(topic: &str, id: &str) -> Result<CancelTarget, CancelError> {
    Ok(CancelTarget::Id { topic: topic_name(topic)?, id: id.to_owned() })
}

pub(crate) fn key_target(key: impl Display) -> CancelTarget {
    CancelTarget::Key { topic: None, key: key.to_string() }
}

fn topic_name(topic: &str) -> Result<TopicName, CancelError> {
    TopicName::new(topic).map_err(|_| CancelError::NotFound { what: format!("the topic {topic}") })
}
