//! The history of a run: one line of JSON per observation, in order.
//!
//! The history is written by one process with one monotonic clock, and never to a disk of the
//! system under test. Names are numbers, so that a simulator can write millions of lines.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::program::ProgramSummary;

pub mod jsonl;

/// Number of an event. The publisher chooses it and writes it into the payload; it is unique in a
/// run.
pub type Event = u64;

/// The publisher of the events that the run does not publish itself: those of a user's load, of handlers and of timers.
///
/// Nobody sees such a call. Its [`HistoryEvent::Publish`] stands at a time before which the event cannot have been in
/// the log, and it has no result. The event counts as acknowledged if the log of any node has it.
pub const PROGRAMS: u32 = u32::MAX;

/// The partition of an offset. If a topic has partitions, the upper 24 bits of its offsets say which.
pub(crate) const fn partition_of(offset: u64) -> u64 {
    offset >> 40
}

/// One line of the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Microseconds since the start of the run; never decreases.
    pub at_us: u64,
    #[serde(flatten)]
    pub seen: HistoryEvent,
}

/// One observation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "seen", rename_all = "snake_case")]
pub enum HistoryEvent {
    /// The run starts. Always the first line.
    Run(RunInfo),
    /// A publisher sends events.
    Publish {
        /// Id of the call.
        op: u64,
        publisher: u32,
        /// The events with their keys, in the order in which they are to be stored.
        events: Vec<(Event, Key)>,
        topic: u32,
        /// Sequence number in the pipeline of one producer, which stores its calls in this order.
        /// Calls without one are ordered by time alone.
        place: Option<u64>,
    },
    /// Result of a call: all its events are stored.
    Published {
        op: u64,
        /// Offset of the first event; the other events follow.
        first: u64,
    },
    /// Result of a call: no event is stored.
    Refused {
        op: u64,
        /// Error code.
        error: String,
    },
    /// Result of a call: no response, or an inconclusive response.
    Unknown {
        op: u64,
        /// Error code.
        error: String,
    },
    /// An event became durable on a node: the fdatasync that covers it returned.
    Durable { node: u32, event: Event },
    /// A node assigned offsets to events. Recorded on every node, each time that it happens, and in
    /// the order of the log across all topics.
    Placed {
        node: u32,
        topic: u32,
        /// Offset of the first event.
        first: u64,
        events: Vec<Event>,
    },
    /// A handler starts on an event.
    Started {
        group: u32,
        /// The node of the worker.
        node: u32,
        worker: u64,
        topic: u32,
        offset: u64,
        /// The number of the event, as read from the payload.
        event: Event,
        /// The key of the event, as read from the payload.
        key: Key,
        /// Whether the payload is intact.
        is_whole: bool,
        /// Number of the attempt, from 1.
        attempt: u32,
        /// Fencing epoch of the group, if the handler knows it.
        epoch: Option<u64>,
    },
    /// A handler ended.
    Ended {
        group: u32,
        /// Node of the worker.
        node: u32,
        worker: u64,
        topic: u32,
        offset: u64,
        outcome: HandlerOutcome,
    },
    /// A group passed over an event, because it has no handler for its type.
    Ignored { group: u32, topic: u32, offset: u64 },
    /// A version of a client has no handler for these events. A client never gets such an event, so each of them
    /// counts as ignored unless a handler has started it.
    Ignorable { group: u32, events: Vec<Event> },
    /// A worker ended, with every handler that it was running.
    WorkerGone { group: u32, node: u32, worker: u64 },
    /// An outcome of a group was committed: these events are never delivered to it again.
    Settled {
        group: u32,
        topic: u32,
        /// Offset of the first event.
        first: u64,
        /// Number of events.
        n_events: u64,
        /// Whether they became dead letters.
        is_dead: bool,
    },
    /// The failure of an attempt was committed, and does not count against the maximum of attempts.
    /// A history with [`HistoryEvent::Settled`] has this line for each such failure.
    /// A recorded step causes it for all earlier attempts of its event.
    Uncounted {
        group: u32,
        topic: u32,
        offset: u64,
        /// Number of the attempt, from 1.
        attempt: u32,
    },
    /// An operator gave up an event for a group. A worker that has it may still handle it.
    ForcedDeadLetter { group: u32, topic: u32, offset: u64 },
    /// An event was cancelled in a group. A [`HistoryEvent::Settled`] follows, which needs no handler. A worker that has
    /// the event may still handle it, but its outcome does not count.
    Cancelled { group: u32, topic: u32, offset: u64 },
    /// A stateful group may reject the outcomes of this event and handle it again, for example because an operator has changed
    /// the state of its key, or has cancelled an earlier event of its key.
    Invalidated { group: u32, topic: u32, offset: u64 },
    /// A node reported a group's ack floor on a topic.
    Floor {
        node: u32,
        group: u32,
        topic: u32,
        /// First unsettled offset.
        floor: u64,
    },
    /// A dead letter of a group, as listed at the end.
    DeadLetter {
        group: u32,
        topic: u32,
        offset: u64,
        /// The number of the event, as read from the payload.
        event: Event,
        /// Number of attempts.
        attempts: u32,
        /// Whether it was dead-lettered before all attempts were used.
        is_fatal: bool,
    },
    /// An event was read from a node's log.
    Read {
        node: u32,
        topic: u32,
        offset: u64,
        /// The number of the event, as read from the payload.
        event: Event,
        /// Whether the payload is intact.
        is_whole: bool,
    },
    /// A node's log was read completely; the `Read` lines before this line have its events.
    ReadThrough {
        node: u32,
        topic: u32,
        /// First retained offset.
        start: u64,
        /// Next offset.
        end: u64,
    },
    /// A member was removed from a group. Outcomes of its running handlers no longer count.
    Removed { group: u32, node: u32 },
    /// Digest of a node's state after an entry.
    Digest {
        node: u32,
        /// Index of the entry.
        index: u64,
        digest: u64,
    },
    /// Progress of a replica.
    Status {
        node: u32,
        term: u64,
        leads: bool,
        /// Commit index.
        commit: u64,
        /// Index of the last applied entry.
        applied: u64,
        /// Index of the last entry.
        last: u64,
    },
    /// A node started.
    Up { node: u32 },
    /// A suspended process continues.
    Resumed { node: u32 },
    /// A node stopped, for any reason.
    Down {
        node: u32,
        /// Upper bound of the deliveries in flight to its workers, all of which may be redelivered.
        in_flight: u64,
    },
    /// A node's disk is lost permanently; a new node replaces it.
    DiskLost { node: u32 },
    /// A node was removed from the cluster. The entries that it had applied do not matter any more.
    Left { node: u32 },
    /// A fault was injected.
    Fault {
        /// A description, for display only.
        what: String,
        /// Set for the faults that reports treat specially.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        impact: Option<Impact>,
        /// The affected node, if it is a single one.
        node: Option<u32>,
        /// Whether it took effect.
        installed: Installed,
    },
    /// A part of a node panicked or failed an assertion without an injected fault.
    Panicked {
        node: u32,
        /// The message.
        message: String,
    },
    /// When the run stopped waiting for a group, this many of a topic's events below `end` were unsettled.
    Backlog { group: u32, topic: u32, end: u64, n_unsettled: u64 },
    /// A process did not start, stop or resume in time.
    TimedOut { message: String },
    /// The machine was too overloaded to judge progress. Losses and wrong results still count.
    Starved {
        /// The part of the run during which it was overloaded.
        percent: u8,
    },
    /// A summary of the services of a user's program for the whole run.
    Program(ProgramSummary),
    /// There are no more faults from here on.
    Healed,
    /// The run ends normally. Missing in a truncated history.
    End,
}

/// If the machine was starved, the reason why a lack of progress proves nothing.
pub fn starvation(lines: &[Line]) -> Option<String> {
    lines.iter().rev().find_map(|line| match line.seen {
        HistoryEvent::Starved { percent } => {
            Some(format!("the machine was starved of CPU for {percent}% of the run"))
        }
        _ => None,
    })
}

/// An event's key, as a number; events of one key are handled in order.
pub type Key = u64;

/// Settings of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunInfo {
    /// The seed that repeats the run as far as possible.
    pub seed: u64,
    /// Number of voting replicas.
    pub n_voters: u32,
    /// Each group with its topics.
    pub groups: Vec<(u32, Vec<u32>)>,
    /// Counted attempts before an event is dead-lettered.
    pub attempts_max: u32,
    /// Whether the history has no [`HistoryEvent::Removed`]. A member may have been removed in each epoch in which it
    /// started no handler.
    #[serde(default)]
    pub shows_removals_by_epoch: bool,
    /// Whether another broker stores the topics. They have no common order, and each partition has epochs of its own.
    #[serde(default)]
    pub has_broker: bool,
    /// Whether a handler may take several events at once, in their order.
    #[serde(default)]
    pub has_batches: bool,
    /// The number of the first instance: all processes from it on are instances. The crash of an instance can cost an
    /// event an attempt whose handler never started. `None` if no attempt is hidden in this way.
    #[serde(default)]
    pub first_instance: Option<u32>,
    /// The processes that lease their events over HTTP. A node is the member of the group for them.
    #[serde(default)]
    pub clients: BTreeSet<u32>,
    /// The group whose handler fails only while its database does, so that all its events are good.
    #[serde(default)]
    pub dependent_group: Option<u32>,
    /// The programs of the project that are not started, each with the reason.
    #[serde(default)]
    pub programs_left_out: BTreeMap<String, String>,
    /// The faults that were asked for and do not occur, such as `kill:15s`.
    #[serde(default)]
    pub faults_without_effect: Vec<String>,
    /// Those of them without which the run is inconclusive.
    #[serde(default)]
    pub required_faults_missed: Vec<String>,
    /// Most events that are redelivered after a crash of one worker.
    pub worker_in_flight_max: u64,
    /// Acknowledged publishes below which the run is inconclusive.
    pub acknowledged_min: u64,
    /// Effective faults, each close to an acknowledged publish, below which the run is
    /// inconclusive.
    pub faults_min: u64,
}

impl RunInfo {
    /// Why the run is inconclusive, if it lacks a fault that it must have.
    pub fn doubt_about_faults(&self) -> Option<String> {
        let fault = self.required_faults_missed.first()?;
        Some(format!("the fault {fault} never happened, because the run is too short for it"))
    }
}

/// How a handler ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandlerOutcome {
    Done,
    /// The event failed and will be retried.
    Again,
    /// The event failed, and its worker gave the event up. An open circuit breaker can overrule
    /// that.
    Dead,
    /// Unknown or void: its process ended first, or its batch made the event come again.
    Lost,
}

/// What a fault disrupts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Impact {
    /// A process is killed, upgraded or rolled back, so the others must take over.
    Failover,
    /// Handlers cannot use their database.
    Database,
    /// A new version of a program starts, in a deploy or as a canary.
    NewVersion,
}

/// Whether a fault took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Installed {
    Yes,
    /// The event was skipped.
    Skipped,
    /// It is unknown whether the fault took effect.
    Unclear,
}
