//! The analytics service: counts sign-ups per day and per mail domain, and mails.
//!
//! ```text
//!   topic users ──┐
//!                 ├──▶ Analytics (a projection) ──▶ analytics.redb ──▶ GET /analytics/signups
//!   topic mail  ──┘
//! ```
//!
//! - Events are delivered at least once, but a counter must count each event once. So the
//!   projection stores the ids of counted events in the same transaction as the counts.
//! - The service handles batches: one transaction and one sync for up to 64 events.
//! - It runs is_broadcast: each process counts all events in its own file and answers queries from
//!   it.

// Each module uses only those above it.
pub mod event;

pub mod counts;

pub mod service;

pub mod routes;

#[cfg(test)]
mod service_test;

use tidings::prelude::Node;

use crate::counts::Counts;
use crate::routes::routes;
use crate::service::Analytics;

/// Adds the service and its route to a node.
#[must_use]
pub fn add_to(node: Node) -> Node {
    let counts = Counts::at(node.services_dir().join("analytics.redb"));
    let shown = counts.clone();
    node.service_with(move |_| {
        let counts = counts.clone();
        async move {
            counts.open()?;
            Ok(Analytics::new(counts))
        }
    })
    .routes(move |_| routes(shown))
}
