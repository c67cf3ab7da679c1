//! The notifications service: sends one mail per sign-up.
//!
//! ```text
//!   topic users ──▶ Notifications ──▶ Mailer: outbox.jsonl
//!                        └──────────▶ topic mail (mail.sent.v1, committed with the ack)
//! ```
//!
//! - A mail cannot be unsent, and events are delivered at least once. So the mailer uses the
//!   event's id as idempotency key and sends one mail per id, also after a restart.
//! - The mail is sent before the event is acknowledged. After a crash in between, the event is
//!   redelivered and the mailer recognises its id. In the other order, the mail would be lost.
//! - `mail.sent.v1` is emitted, not published: it is committed together with the ack. So it is
//!   published once, and only if the mail was sent.
//! - An invalid address makes the event a dead letter at once. If the mailer is down, events are
//!   retried, independently for each user.

// Each module uses only those above it.
pub mod event;

pub mod mailer;

pub mod outbox;

pub mod service;

#[cfg(test)]
mod service_test;

use tidings::prelude::Node;

use crate::outbox::Outbox;
use crate::service::Notifications;

/// Adds the service to a node. Its mails are written to `outbox.jsonl` in the node's data
/// directory.
#[must_use]
pub fn add_to(node: Node) -> Node {
    let outbox = Outbox::at(node.data_dir().join("outbox.jsonl"));
    // All workers share one outbox, because it is one file.
    node.service(move || Notifications::new(outbox.clone()))
}
