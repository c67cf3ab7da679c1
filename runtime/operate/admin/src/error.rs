//! Errors of the queries and commands of operators.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tidings_actors::error::{CallError, CommandError};
use tidings_node::error::ReadError;
use tidings_node::handle::cell_calls::CellError;
use tidings_replica::RemovalRefused;
use tidings_types::cell::moves::MoveRefused;
use tidings_types::erasure::ERASURE_KEYS_MAX;
use tidings_types::event::BadEvent;
use tidings_types::id::NodeId;
use tidings_types::limits::{KEY_BYTES_MAX, STATE_BYTES_MAX};
use tidings_types::retry::RetryClass;

/// A group, topic, event or dead letter cannot be found.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum FindError {
    /// It does not exist.
    #[error("{what} does not exist")]
    NotFound {
        /// Kind and name of the missing object, such as `group mail`.
        what: String,
    },
    /// No process that can be reached runs the service.
    #[error("the service {service} has no running instance")]
    NotRunning { service: String },
    /// The search ran out of time, so it may exist.
    #[error("the search for {what} is incomplete: it read only part of the log within {limit:?}")]
    Incomplete { what: String, limit: Duration },
    /// Several objects match. Nothing was changed.
    #[error("{what} is ambiguous: it is in {}", matches.join(", and in "))]
    Ambiguous { what: String, matches: Vec<String> },
    /// The caller remembers a position that this cluster has not given out.
    #[error("{what} is not in the history of cluster {cluster}{}", start.map(|it| format!("; read again from offset {it}")).unwrap_or_default())]
    OtherHistory {
        what: String,
        /// The id of this cluster.
        cluster: String,
        /// The first offset of the topic whose event the caller cannot know, if its history is known.
        start: Option<u64>,
    },
    /// The node did not reply.
    #[error(transparent)]
    Call(#[from] CallError),
    /// Reading the log failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A command failed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// Another cell did not answer.
    #[error(transparent)]
    Cell(#[from] CellError),
    /// `failures` names the cells. The other cells have made the change.
    #[error("the change did not reach all cells: {failures}")]
    Cells { failures: String },
    /// The credential of this name in this cell does not allow the change that another cell asks for.
    #[error("credential {credential} {reason}")]
    Forbidden { credential: String, reason: String },
}

impl FindError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NotFound { .. } | Self::NotRunning { .. } => RetryClass::AfterRefresh,
            Self::Ambiguous { .. } | Self::OtherHistory { .. } | Self::Forbidden { .. } => {
                RetryClass::Never
            }
            Self::Incomplete { .. } => RetryClass::Unknown,
            Self::Call(call) => call.retry(),
            Self::Read(read) => read.retry(),
            Self::Command(command) => command.retry(),
            Self::Cell(cell) => cell.retry(),
            Self::Cells { .. } => RetryClass::SameRequest,
        }
    }
}

/// Keys were not erased. Only after [`EraseError::Interrupted`], and in an erasure in several cells, may a part of
/// their data be gone.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum EraseError {
    #[error("an erasure takes 1 to {ERASURE_KEYS_MAX} keys, not {n_keys}")]
    KeyCount { n_keys: usize },
    #[error("a key must be 1 to {KEY_BYTES_MAX} bytes, not {n_bytes}")]
    BadKey { n_bytes: usize },
    #[error("the list `{field}` is empty; specify at least one name")]
    EmptyList { field: String },
    /// `places` says which groups have how many such events.
    #[error("events for these keys are not handled yet: {places}")]
    Unhandled { places: String },
    #[error("{n_running} erasures and dry runs are running, which is the limit")]
    Busy { n_running: usize },
    #[error("the erasure was interrupted: {reason}")]
    Interrupted { reason: String },
    /// `failures` names the cells and partitions. The other cells have done their part.
    #[error("the erasure did not reach all cells: {failures}")]
    Cells { failures: String },
    /// A topic or a group does not exist, or the search has failed.
    #[error(transparent)]
    Find(#[from] FindError),
    /// The request names neither topics nor services. The fields list the candidates.
    #[error(
        "nothing was erased, because the same key can belong to someone else in another topic; say where to erase \
         with --topic ({topics}) or --service ({services}), over HTTP `topics` or `services`; --topic '*' erases \
         everywhere, and with --dry-run shows where the keys occur"
    )]
    NoScope { topics: String, services: String },
    /// A service that the request leaves out has keyed copies of the events that it erases.
    #[error(
        "nothing was erased, because {service} keeps copies of these topics' events for its key_by handlers; add \
         --service {service} (over HTTP, add it to `services`)"
    )]
    KeyedCopies { service: String },
    /// A service may have keyed copies of the selected topics that cannot be told from others.
    #[error(
        "nothing was erased, because the copies for key_by in {service} can only be erased together with {topic}; add \
         --topic {topic} (over HTTP, add it to `topics`)"
    )]
    OtherCopies { service: String, topic: String },
}

impl EraseError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::KeyCount { .. }
            | Self::BadKey { .. }
            | Self::EmptyList { .. }
            | Self::KeyedCopies { .. }
            | Self::OtherCopies { .. }
            | Self::NoScope { .. } => RetryClass::Never,
            Self::Unhandled { .. } | Self::Busy { .. } | Self::Cells { .. } => {
                RetryClass::SameRequest
            }
            Self::Interrupted { .. } => RetryClass::Unknown,
            Self::Find(find) => find.retry(),
        }
    }
}

/// Events were not given up.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GiveUpError {
    #[error("specify 1 to {n_max} non-overlapping offset ranges in ascending order")]
    BadRanges { n_max: usize },
    #[error("{topic} retains only the offsets from {start} to before {end}")]
    NotRetained { topic: String, start: u64, end: u64 },
    #[error(
        "{node} can read {topic}@{offset}, so it is not lost; `tidings status` lists the offsets that have no good \
         copy"
    )]
    Readable { node: NodeId, topic: String, offset: u64 },
    /// `nodes` names the members that have not answered.
    #[error(
        "no answer from {nodes}, which may have a good copy; start the missing nodes, or force the loss if they are gone for good"
    )]
    Unanswered { nodes: String },
    #[error(transparent)]
    Find(#[from] FindError),
}

impl GiveUpError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::BadRanges { .. } | Self::NotRetained { .. } | Self::Readable { .. } => {
                RetryClass::Never
            }
            Self::Unanswered { .. } => RetryClass::SameRequest,
            Self::Find(find) => find.retry(),
        }
    }
}

/// Partitions have not begun to move, or their move was not aborted.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum MoveError {
    #[error("{reason}")]
    Invalid { reason: String },
    #[error(transparent)]
    Refused(#[from] MoveRefused),
    #[error("no answering cell owns the partitions {partitions}")]
    Unowned { partitions: String },
    /// The cell that has the partitions cannot reach the broker or the other cell. The move may have begun.
    #[error("cell {cell} cannot move partitions right now: {reason}")]
    Unavailable { cell: u16, reason: String },
    /// The cluster is no cell, or a cell does not answer.
    #[error(transparent)]
    Find(#[from] FindError),
}

impl MoveError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Refused(MoveRefused::NotReady { .. } | MoveRefused::Busy { .. })
            | Self::Unowned { .. }
            | Self::Unavailable { .. } => RetryClass::SameRequest,
            Self::Invalid { .. } | Self::Refused(_) => RetryClass::Never,
            Self::Find(find) => find.retry(),
        }
    }
}

/// A cell was not retired.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum RetireError {
    /// `reasons` says all that it still has or does.
    #[error("cell {cell} is still needed: {reasons}")]
    Needed { cell: u16, reasons: String },
    #[error(
        "cell {cell} does not answer, so it may still have unsent events or other data; start it, or add --force if \
         it is gone for good"
    )]
    Silent { cell: u16 },
    /// The cell does not exist, another cell does not answer, or a command failed.
    #[error(transparent)]
    Find(#[from] FindError),
}

impl RetireError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Needed { .. } | Self::Silent { .. } => RetryClass::Never,
            Self::Find(find) => find.retry(),
        }
    }
}

/// A dead letter could not be edited.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EditError {
    /// The new payload makes the event invalid.
    #[error(transparent)]
    Bad(#[from] BadEvent),
    /// The dead letter does not exist, or the command failed.
    #[error(transparent)]
    Find(#[from] FindError),
    /// The operator has not said what happens to the steps.
    #[error(
        "the dead letter has recorded steps, whose results belong to its current payload; set `steps`: `keep` reuses \
         these results in the redrive, and `discard` repeats their calls with new idempotency keys (--steps in the \
         command)"
    )]
    HasSteps,
}

impl EditError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Bad(_) | Self::HasSteps => RetryClass::Never,
            Self::Find(find) => find.retry(),
        }
    }
}

/// A group was not moved.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum SeekError {
    /// The topic has no event at this offset, and it is not the end of the topic.
    #[error("topic {topic} has no offset {to}; choose one from {start} to {end}")]
    NoSuchOffset {
        topic: String,
        /// The requested offset.
        to: u64,
        /// The first retained offset.
        start: u64,
        /// The offset of the next event.
        end: u64,
    },
    /// Handlers of the group did not finish in time. The group's position is unchanged.
    #[error(
        "service {group} was not moved: its handlers were still running after {waited_max:?}; run `tidings service \
         pause {group}` so that no new handlers start, and try again once they finish; after pausing, `tidings \
         service restart {group}` stops them immediately"
    )]
    HandlersRunning { group: String, waited_max: Duration },
    /// The seek would apply events to the state a second time, and the operator has not allowed that.
    #[error(
        "service {group} keeps state per key, which the redelivered events ({n_events}) would change a second time; \
         allow that with --keep-state, or preview rebuilding the state: `tidings service seek {group} --reset-state \
         --dry-run`"
    )]
    AppliesTwice { group: String, n_events: u64 },
    /// A reset would emit events again that the group also finds in the log.
    #[error(
        "service {group} handles events that it emitted itself, so with --emit-again they would change its state \
         twice: once from the log, and once when they are emitted again; omit that flag, or repair individual keys: \
         `tidings state set --help`"
    )]
    HandlesOwnEvents { group: String },
    /// A reset would have to make keyed copies again that other cells have counted.
    #[error(
        "service {group} uses key_by in a cell, so only a reset that emits nothing again is possible: the other cells \
         would count its events twice; if that is rejected too, rebuild the state under a new service name, or repair \
         individual keys: `tidings state set --help`"
    )]
    SharesCopies { group: String },
    /// A reset can neither repeat the emitted events nor leave them out.
    #[error(
        "service {group} cannot be reset: it must not emit again, because it handles its own events, and it cannot \
         suppress what it emits, because it no longer knows which events it has handled; repair individual keys \
         instead: `tidings state set --help`"
    )]
    CannotBeReset { group: String },
    /// A replay would send the group's requests again.
    #[error(
        "service {group} uses asks or workflows, so it cannot replay handled events, even with --emit-again: answers are not kept, \
         and every request would take effect twice; pause the service and repair its keys instead: see \
         `tidings state set --help`, and \"Repair a service that asks\" in the book"
    )]
    Asks { group: String },
    /// The group no longer knows which of the events must be silent.
    #[error(
        "service {group} no longer knows which events it handled before {topic}@{below}, because it left that topic \
         or had too many dead letters and cancellations; seek to that offset or a later one, or let all events emit a \
         second time with --emit-again, which also runs any cancelled ones"
    )]
    HandledEventsForgotten { group: String, topic: String, below: u64 },
    /// A reset would repeat the timers that fired before their keys moved to this cell.
    #[error(
        "service {group} has keys that moved here from another cell, and a reset would fire their old timers again; \
         let all events and timers emit a second time with --emit-again, which also runs cancelled timers, or repair \
         individual keys: `tidings state set --help`"
    )]
    MovedTimers { group: String },
    /// A replay skips a cancelled event, so it must not discard the dead letter that still has to compensate.
    #[error(
        "service {group} has not finished compensating for the cancelled event {event}, and a replay would drop that \
         work; let it finish with `tidings dead redrive {group} {event}`, or discard that dead letter"
    )]
    UnfinishedCompensation { group: String, event: String },
    /// A replay would run events that were cancelled.
    #[error(
        "service {group} no longer knows which events before {below} were cancelled, because it had too many dead \
         letters and cancellations, so a replay would run them; seek past them, or wait until retention deletes them"
    )]
    CancellationsForgotten { group: String, below: String },
    /// A timer fires once, so its event must not be skipped.
    #[error(
        "{topic} holds the fired timers of service {group}, which a seek could lose; move its other topics"
    )]
    TimerTopic { group: String, topic: String },
    /// The dry run before a seek in all cells has failed. `failures` names the cells.
    #[error(
        "service {group} was moved in no cell: {failures}; use --this-cell to skip the other cells"
    )]
    CellsRefuse { group: String, failures: String },
    /// `failures` names the cells. The other cells have moved the group.
    #[error("service {group} may not have been moved in all cells: {failures}")]
    CellsNotMoved { group: String, failures: String },
    /// Only a stateful group can be reset.
    #[error("service {group} keeps no state per key; move it with --topic and --to")]
    NotStateful { group: String },
    /// The group or topic does not exist, or a command failed.
    #[error(transparent)]
    Find(#[from] FindError),
    /// A reset would rebuild the state from a part of its events. `gaps` names the topics.
    #[error(
        "service {group} was not reset, because its rebuilt state would be incomplete: {gaps}; allow that with \
         --accept-gap, or repair individual keys: `tidings state set --help`"
    )]
    Gap { group: String, gaps: String },
}

impl SeekError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NoSuchOffset { .. } => RetryClass::AfterRefresh,
            Self::HandlersRunning { .. } => RetryClass::SameRequest,
            Self::AppliesTwice { .. }
            | Self::HandlesOwnEvents { .. }
            | Self::SharesCopies { .. }
            | Self::CannotBeReset { .. }
            | Self::Asks { .. }
            | Self::HandledEventsForgotten { .. }
            | Self::MovedTimers { .. }
            | Self::Gap { .. }
            | Self::UnfinishedCompensation { .. }
            | Self::CancellationsForgotten { .. }
            | Self::TimerTopic { .. }
            | Self::CellsRefuse { .. }
            | Self::CellsNotMoved { .. }
            | Self::NotStateful { .. } => RetryClass::Never,
            Self::Find(find) => find.retry(),
        }
    }
}

/// The state of a key was not read or not changed.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum StateError {
    /// The group exists, and its service is not stateful.
    #[error("service {group} keeps no state per key")]
    NotStateful { group: String },
    /// No event can have this key.
    #[error("the key is {n_bytes} bytes; it must be 1 to {KEY_BYTES_MAX}")]
    BadKey { n_bytes: usize },
    /// The new state is too large.
    #[error("the state is {n_bytes} bytes; the limit is {STATE_BYTES_MAX}")]
    TooLarge { n_bytes: usize },
    /// No service could decode the new state.
    #[error("the state cannot be decoded: {reason}")]
    BadJson { reason: String },
    /// The event that the read has waited for is still open.
    #[error(
        "service {group} has not settled {event} within {waited_max:?}; run `tidings event show {event}` to see why"
    )]
    NotSettled { group: String, event: String, waited_max: Duration },
    /// The group, the event or the key does not exist, or a read or command failed.
    #[error(transparent)]
    Find(#[from] FindError),
    /// A workflow run cannot be restarted in this way.
    #[error("run {id:?} was not restarted: {reason}")]
    NotRestarted { id: String, reason: String },
}

impl StateError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NotStateful { .. }
            | Self::BadKey { .. }
            | Self::TooLarge { .. }
            | Self::BadJson { .. }
            | Self::NotRestarted { .. } => RetryClass::Never,
            Self::NotSettled { .. } => RetryClass::SameRequest,
            Self::Find(find) => find.retry(),
        }
    }
}

impl From<ReadError> for StateError {
    fn from(error: ReadError) -> Self {
        Self::Find(error.into())
    }
}

/// A group was not removed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RemoveError {
    /// The group is stateful, and the operator has not allowed the deletion of its state.
    #[error(
        "service {group} keeps state per key (keys: {n_keys}, timers: {n_timers}); to delete it for good, add \
         --delete-state"
    )]
    HasState { group: String, n_keys: u64, n_timers: u64 },
    /// The group does not exist, a node runs it, or the command failed.
    #[error(transparent)]
    Find(#[from] FindError),
}

impl RemoveError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::HasState { .. } => RetryClass::Never,
            Self::Find(find) => find.retry(),
        }
    }
}

/// A group has not forgotten an event type.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ForgetError {
    /// The group does not remember the type, so its events do not wait for a handler.
    #[error("service {group} does not remember the type {kind}; it remembers [{}]", known.join(", "))]
    NoSuchType { group: String, kind: String, known: Vec<String> },
    /// Other nodes would acknowledge the events that these nodes can handle.
    #[error(
        "{group} still handles {kind} on {}; first deploy a version without that handler there, or \
         stop those nodes",
        nodes.join(", ")
    )]
    StillHandled { group: String, kind: String, nodes: Vec<String> },
    /// Without this type, keys would never expire.
    #[error("{kind} deletes the expired keys of {group}, and every stateful service handles it")]
    BuiltIn { group: String, kind: String },
    /// The group does not exist, or the command failed.
    #[error(transparent)]
    Find(#[from] FindError),
}

impl ForgetError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::NoSuchType { .. } => RetryClass::AfterRefresh,
            Self::StillHandled { .. } | Self::BuiltIn { .. } => RetryClass::Never,
            Self::Find(find) => find.retry(),
        }
    }
}

/// Nodes were not removed from the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MembershipError {
    /// The cluster could not go on without them.
    #[error(transparent)]
    Refused(#[from] RemovalRefused),
    /// Only a node without a vote can take over a vote.
    #[error("{node} is already a voter, so it cannot take over another node's vote; use a new one")]
    SuccessorVotes { node: NodeId },
    /// The node did not reply.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The change failed.
    #[error(transparent)]
    Command(#[from] CommandError),
}

impl MembershipError {
    /// Whether and how the caller may retry.
    pub const fn retry(&self) -> RetryClass {
        match self {
            Self::Refused(refused) => refused.retry(),
            Self::SuccessorVotes { .. } => RetryClass::Never,
            Self::Call(call) => call.retry(),
            Self::Command(command) => command.retry(),
        }
    }
}
