//! The cancellations of an operator, in a test.

use std::fmt::Display;

use tidings_actors::cluster::{CancelRequest, CancelTarget, Cancelled};
use tidings_admin::NodeInternals;
use tidings_types::name::GroupName;

use super::TestNode;
use crate::publish::Position;
use crate::publish::cancel::{key_target, offset_target};

impl TestNode {
    /// Cancels an event as an operator does, so its handler need not be cancellable. To test what a publisher may do, call
    /// [`Publisher::cancel_event`](crate::publish::Publisher::cancel_event).
    ///
    /// # Panics
    /// If the service or the event does not exist.
    pub async fn cancel_event(&self, service: &str, event: impl Into<Position<'_>>) -> Cancelled {
        let target = offset_target(event.into()).unwrap_or_else(|error| panic!("{error}"));
        self.cancel_as_operator(service, target, false).await
    }

    /// As [`cancel_event`](Self::cancel_event), but settles an event with steps at once, without its compensation.
    ///
    /// # Panics
    /// If the service or the event does not exist.
    pub async fn force_cancel_event(
        &self,
        service: &str,
        event: impl Into<Position<'_>>,
    ) -> Cancelled {
        let target = offset_target(event.into()).unwrap_or_else(|error| panic!("{error}"));
        self.cancel_as_operator(service, target, true).await
    }

    /// Cancels the unsettled events of a key as an operator does.
    ///
    /// # Panics
    /// If the service does not exist, or the key is empty.
    pub async fn cancel_key(&self, service: &str, key: impl Display) -> Cancelled {
        self.cancel_as_operator(service, key_target(key), false).await
    }

    async fn cancel_as_operator(
        &self,
        service: &str,
        target: CancelTarget,
        is_forced: bool,
    ) -> Cancelled {
        let service = GroupName::new(service).unwrap_or_else(|error| panic!("{service}: {error}"));
        let request = CancelRequest {
            group: service,
            target,
            except: None,
            by: None,
            is_operator: true,
            is_forced,
            audit: None,
        };
        self.handle().cancel(request).await.unwrap_or_else(|error| panic!("{error}"))
    }
}
