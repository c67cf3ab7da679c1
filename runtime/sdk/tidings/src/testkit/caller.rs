//! The calls of a test to its services, which panic where a program would get an error.

use std::fmt;
use std::time::Duration;

use tidings_api::ServiceInfo;

use crate::event::Event;
use crate::publish::{Published, Publisher, Request};
use crate::service::Service;
use crate::state::Stateful;
use crate::workflow::RunHandle;

/// How long a test waits for a service to settle, by the clock of its node.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long it waits while a key is paused, which only the test itself can change.
const PAUSED_TIMEOUT: Duration = Duration::from_secs(60);
/// The events that a test reads at once.
pub(super) const PAGE_EVENTS: usize = 1_000;

/// The publisher of a test.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) publisher: Publisher,
    /// How long a request waits for its handler.
    pub(super) timeout: Duration,
}

impl Caller {
    pub(super) async fn publish<E: Event>(&self, event: E) -> Published {
        let published = self.publisher.publish(&event).await;
        published.unwrap_or_else(|error| panic!("publishing {}: {error}", E::TYPE))
    }

    pub(super) async fn start_workflow<E: Event>(
        &self,
        service: &str,
        event: E,
    ) -> RunHandle<E::Reply> {
        let started = self.publisher.start_workflow(service, &event).await;
        started.unwrap_or_else(|error| panic!("starting {}: {error}", E::TYPE))
    }

    pub(super) async fn state<S: Service + Stateful>(
        &self,
        key: impl fmt::Display,
    ) -> Option<S::State> {
        self.publisher.state::<S>(key).await.unwrap_or_else(|error| panic!("{error}"))
    }

    pub(super) async fn ask<R: Request>(&self, service: &str, request: R) -> R::Reply {
        let asked = self.publisher.ask(service, &request, self.timeout).await;
        asked.unwrap_or_else(|error| panic!("{error}"))
    }
}

/// Fails a test that has waited too long for a service to settle.
pub(super) fn assert_may_settle(name: &str, service: Option<&ServiceInfo>, waited: Duration) {
    let is_paused = service.is_some_and(|service| service.paused_events > 0);
    let timeout = if is_paused { PAUSED_TIMEOUT } else { SETTLE_TIMEOUT };
    assert!(waited < timeout, "{}", describe_unsettled(name, service));
}

fn describe_unsettled(name: &str, service: Option<&ServiceInfo>) -> String {
    let cause = match service {
        Some(ServiceInfo { paused_events: 1.., last_error, .. }) => format!(
            "an event has paused its key: {}\nTo get a dead letter instead, fail it as fatal, or set \
             `.on_max_attempts(DeadLetter)`.\n",
            last_error.as_deref().unwrap_or_default()
        ),
        Some(ServiceInfo { retrying: 1.., last_error, .. }) => format!(
            "an event keeps failing: {}\nBy default it is retried for a day. To test what follows, advance the clock \
             by 25 hours, or limit its `attempts`.\n",
            last_error.as_deref().unwrap_or_default()
        ),
        _ => String::new(),
    };
    format!("service {name} is not settled: {cause}{service:?}")
}

/// Whether each event of a service is handled or a dead letter.
pub(super) const fn is_settled(service: &ServiceInfo) -> bool {
    service.lag == 0 && service.redriven == 0
}
