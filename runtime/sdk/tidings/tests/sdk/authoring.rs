//! The parts of the author's API that surround a handler: headers, logs, hooks, start and stop.

mod blocking;
mod broadcasts;
mod databases;
mod enums;
mod headers;
mod hooks;
mod lifecycle;
mod publish_rate;
mod renamed_fields;
mod signatures;
mod versions;
mod waiting;

use std::sync::{Arc, Mutex};

use tidings::prelude::*;
use tidings::testkit::TestNode;
use tidings_admin::NodeInternals;
use tokio::time::{Instant, sleep};

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "orders", type = "order.placed.v1", key = id)]
struct Placed {
    id: String,
}

fn placed(id: &str) -> Placed {
    Placed { id: id.to_owned() }
}

/// Lines that a service writes and a test reads.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Vec<String>>>);

impl Notes {
    fn add(&self, line: impl Into<String>) {
        self.0.lock().expect("no test panics with the lock").push(line.into());
    }

    fn all(&self) -> Vec<String> {
        self.0.lock().expect("no test panics with the lock").clone()
    }
}
