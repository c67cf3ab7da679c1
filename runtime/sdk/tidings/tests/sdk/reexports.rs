//! Uses the stable items that other crates define, because cargo-semver-checks does not follow re-exports.
//!
//! The check is that this file compiles. A change that needs an edit of an existing line breaks services too.
#![expect(dead_code, unused_imports, reason = "the compiler makes the check")]

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
// The tool checks the fields of the settings in the crate that defines them.
use tidings::config::{
    BrokerConfig, CellConfig, ClusterConfig, Config, ConnectionConfig, DeliveryConfig, HttpConfig,
    InstancesConfig, LogConfig, LogFormat, NodeConfig, NodeId, ReplicaConfig, RetentionConfig,
    Secret, TimeoutProfile,
};
use tidings::error::ServiceFailure;
use tidings::failure::{DeadReason, FinalError};
use tidings::plan::{OnMaxAttempts, Priority, Restart, Strategy};
use tidings::query::ReadStateError;
use tidings::testkit::{DeadLetterReason, TestNode};
use tidings::workflow::{RunLookupError, RunStatus};
use tidings::{Offset, RetryClass};

fn is_plain(_: impl Copy + Debug + Eq + Send + Sync) {}
fn is_number(_: impl Copy + Display + Ord + Hash + Serialize + DeserializeOwned) {}
fn is_error(_: impl Error + Clone + Eq + Send + Sync) {}

/// A service may match these enums without a wildcard, so a new variant would break it.
fn closed_enums(restart: Restart, strategy: Strategy, class: RetryClass) {
    use RetryClass::{AfterRefresh, Never, SameRequest, Unknown};
    let (Restart::Permanent | Restart::Transient | Restart::Temporary) = restart;
    let (Strategy::OneForOne | Strategy::OneForAll | Strategy::RestForOne) = strategy;
    let (Never | SameRequest | AfterRefresh | Unknown) = class;
    is_plain((Restart::default(), Strategy::default(), class, class.as_str()));
}

fn priorities(priority: Priority) {
    let (Priority::Low | Priority::Normal | Priority::High) = priority;
    is_plain(priority.max(Priority::default()));
}

fn workflow_runs(status: &RunStatus, error: RunLookupError) -> bool {
    use RunLookupError::{Forbidden, NotFound, Unavailable};
    use RunStatus::{
        Cancelled, Cancelling, Completed, Failed, Paused, Queued, Retrying, Running, Waiting,
    };
    is_error(error);
    status.is_finished()
}

fn open_enums() {
    use DeadReason::{
        AttemptsExhausted, Fatal, Operator, ProcessCrashed, Undecodable, WaitedTooLong, WrongTopic,
    };
    is_plain([Fatal, AttemptsExhausted, Undecodable, Operator]);
    is_plain([ProcessCrashed, WaitedTooLong, WrongTopic].map(DeadReason::as_str));
    is_plain([OnMaxAttempts::DeadLetter, OnMaxAttempts::PauseKey, OnMaxAttempts::default()]);
}

fn numbers(node: NodeId) -> Option<u64> {
    is_number(node);
    is_plain(NodeId::new(node.get()));
    is_number(Offset::new(Offset::ZERO.next().plus(1).since(Offset::default())));
    Offset::ZERO.checked_plus(1).map(Offset::get)
}

fn errors(limit: Duration) {
    let text = String::new;
    is_error(ServiceFailure::Escalated { group: text(), limit, reason: text() });
    is_error(ServiceFailure::GroupDeleted { group: text() });
    is_error(ServiceFailure::WrongCell { reason: text() });
    is_error(ServiceFailure::Hangs { group: text() });
    is_error(ReadStateError::NotStateful);
    is_error(ReadStateError::Forbidden);
    is_error(ReadStateError::OwnerUnavailable { partition: 0, reason: text() });
    is_error(ReadStateError::Unavailable { reason: text() });
    let error = FinalError::new(DeadReason::Fatal, text());
    let _: (String, DeadReason, String) = (error.to_string(), error.reason, error.message);
}

async fn dead_letters(node: &TestNode) {
    for dead in node.dead_letters().await {
        let event = dead.event;
        let _: [String; 4] = [dead.service, dead.topic, dead.message, dead.dead_at];
        let _: DeadLetterReason = dead.reason;
        let _: (u32, u32, u64) = (dead.attempts, event.partition, event.offset);
        let _: [String; 3] = [event.id, event.kind, event.time];
        let _: [Option<String>; 2] = [event.key, event.data_base64];
        let _: Option<&str> = event.data.as_ref().map(|data| data.get());
        let _: Vec<(String, String)> = event.headers;
    }
}
