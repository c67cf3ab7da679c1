//! The outbox of a PostgreSQL database: rows that a service has committed become events, once and in order per key.
//!
//! ```text
//!   service ─ insert ─▶ tidings.outbox ─ collect ─▶ tidings.outbox_log ─ read ─▶ events and position, in one entry
//! ```
//!
//! Each node runs this task, and it works while its node leads. The `README.md` of this crate has the reasons.

// In reading order.
mod settings;

mod row;

mod progress;

mod database;

mod floor;

mod failure;

mod clock;

mod erased;

mod batch;

mod relay;

mod sweep;

use std::sync::Arc;

use tidings_actors::service::{ServiceSpec, TaskSpec};
use tidings_config::config::OutboxConfig;
use tidings_core::supervision::Restart;
use tidings_node::handle::NodeHandle;
use tidings_node::service::node_task;

use crate::backoff::{Backoff, wall_ms};
use crate::outbox::relay::{PARKED_WARNING, Relay};
use crate::outbox::settings::Outbox;
use crate::outbox::sweep::{FORGOTTEN_WARNING, sweep_for_ever};
use crate::turns::take_turn;

/// The service that relays an outbox.
///
/// # Errors
/// The reason why the URL of the database cannot be read.
pub(crate) fn spec(name: &str, config: OutboxConfig) -> Result<ServiceSpec, String> {
    let outbox = Arc::new(Outbox::new(name, config)?);
    let group = outbox.group.clone();
    let status = Arc::clone(&outbox.status);
    let run = node_task(move |node| {
        let outbox = Arc::clone(&outbox);
        async move {
            tokio::join!(take_turns(&outbox, &node), sweep_for_ever(&outbox, &node));
        }
    });
    let task = TaskSpec { name: "relay", restart: Restart::Permanent, run };
    Ok(ServiceSpec { bridge: Some(status), ..ServiceSpec::of_task(group, task) })
}

/// Relays whenever this node leads and no operator has paused the outbox. A relay can be dropped at any moment.
async fn take_turns(outbox: &Outbox, node: &NodeHandle) {
    loop {
        take_turn(&outbox.status, node, Box::pin(relay_for_ever(outbox, node))).await;
        // The next relay counts these rows again, and the counts of all nodes are added.
        outbox.status.set_refused(0);
        outbox.status.set_warning(PARKED_WARNING, None);
        outbox.status.set_warning(FORGOTTEN_WARNING, None);
    }
}

/// Relays rows until the task is stopped. It reconnects by itself, however long the database is away.
async fn relay_for_ever(outbox: &Outbox, node: &NodeHandle) {
    let mut backoff = Backoff::new();
    loop {
        let (Err(failure), backlog) = match Relay::start(outbox, node).await {
            Ok(mut relay) => (relay.run().await, relay.backlog()),
            Err(failure) => (Err(failure), None),
        };
        // The last batch of the previous leader can arrive after this relay has asked for the position.
        if backoff.has_failed() || !failure.is_overtaken() {
            outbox.status.failed(&failure.to_string(), wall_ms());
            outbox.status.set_lag(backlog);
        }
        backoff.wait().await;
    }
}
