//! How workflow runs are stored: as JSON entries in reserved maps of their key, beside reserved timers.
//!
//! ```text
//!   map                entry name                        value
//!   tidings.run        run                               the key's open Run
//!   tidings.runs       TOKEN                             a queued or finished Run
//!   tidings.queue      NUMBER                            QueuedRun
//!   tidings.failed     TOKEN                             null; lets nodes count failed runs that nobody has restarted
//!   tidings.signals    NUMBER                            Signal
//!   tidings.journal    TOKEN/GENERATION/p NUMBER         a page: an array of Record
//!                      TOKEN/GENERATION/v HASH NUMBER    a chunk of a large Value, as a base64 string
//!                      unreceived/NUMBER                 how many signals a recent event has dropped
//!   tidings.expiry     DUE_MS/TOKEN/GENERATION           Expiry
//! ```
//!
//! Names have no spaces, and their numbers are [padded] so that they sort. The workflow engine writes these entries with
//! an ordinary ack, so erasure, backups and partition moves treat them like any other keyed state. All times are cluster
//! time, in milliseconds since 1970.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

pub use crate::event::WORKFLOW_TIMER_TYPE;
use crate::filter::{EventFilter, EventFilters};
use crate::step::ABANDONED;

/// Maps and timers with this prefix belong to workflows. Handlers cannot name them, and deleting a state keeps them.
pub const RESERVED_PREFIX: &str = "tidings.";

pub const OPEN_RUN_MAP: &str = "tidings.run";
/// The only entry in [`OPEN_RUN_MAP`].
pub const OPEN_RUN_ENTRY: &str = "run";
pub const RUNS_MAP: &str = "tidings.runs";
pub const QUEUE_MAP: &str = "tidings.queue";
pub const FAILED_MAP: &str = "tidings.failed";
pub const SIGNALS_MAP: &str = "tidings.signals";
pub const JOURNAL_MAP: &str = "tidings.journal";
/// Begins some entries in [`JOURNAL_MAP`]. The state machine counts the signals in each write to them.
pub const UNRECEIVED_PREFIX: &str = "unreceived/";
pub const EXPIRY_MAP: &str = "tidings.expiry";

/// Ends the open run's sleep, times out its `receive`, or begins it.
pub const WAKE_TIMER: &str = "tidings.wake";
/// Dead-letters signals whose run never started.
pub const SIGNALS_TIMER: &str = "tidings.signals";
/// Processes the due entries in [`EXPIRY_MAP`].
pub const EXPIRY_TIMER: &str = "tidings.expiry";
/// Followed by a run's token or by its [parent's](Run::parent). A node sets this timer to cancel the run.
pub const CANCEL_TIMER_PREFIX: &str = "tidings.cancel:";
/// Like [`CANCEL_TIMER_PREFIX`], but ends the run without calling its function.
pub const TERMINATE_TIMER_PREFIX: &str = "tidings.terminate:";
/// Followed by a [`Restart`].
pub const RESTART_TIMER_PREFIX: &str = "tidings.restart:";

/// Begins the error of an event whose run waits for code that fits it. Only its text is replicated.
pub const DIVERGED_PREFIX: &str = "the code does not fit its run: ";

/// The request type under which all asks of workflows are answered.
pub const WORKFLOW_ASK_TYPE: &str = "tidings.workflow.v1";
/// The event type of their answers.
pub const WORKFLOW_ANSWERS_TYPE: &str = "tidings.answers.tidings.workflow.v1";
/// On a request: the [token](Wait::token) of the workflow ask that sent it.
pub const PARENT_HEADER: &str = "workflowparent";
/// On a signal: the token of the only run that may receive it.
pub const RUN_HEADER: &str = "workflowrun";
/// On a start event: the run's [caller](Run::caller). Whoever sets it can only give their own result away.
pub const CALLER_HEADER: &str = "workflowcaller";
/// Begins a [caller](Run::caller) that is a service. No credential's name has a colon.
pub const SERVICE_CALLER_PREFIX: &str = "service:";

const HOUR_MS: u64 = 3_600_000;
/// The allowed times in a [`Retention`]. A topic rejects a repeated ID for ten minutes anyway.
pub const RETENTION_MS: RangeInclusive<u64> = HOUR_MS / 6..=365 * 24 * HOUR_MS;
/// How long after a run's expiry a key still rejects the run's late signals.
pub const TOMBSTONE_KEPT_MS: u64 = 90 * 24 * HOUR_MS;
/// How long a signal waits for its run to start.
pub const EARLY_SIGNAL_KEPT_MS: u64 = HOUR_MS;

/// Queued runs per key.
pub const QUEUED_RUNS_MAX: u64 = 10_000;
/// Buffered signals per key.
pub const SIGNALS_MAX: u64 = 1_000;
/// The size of a buffered [`Signal`], and of all that a restart buffers again.
pub const SIGNAL_BYTES_MAX: usize = 240 << 10;
/// The signals that one event passes on to queued runs.
pub const MOVED_SIGNALS_BYTES_MAX: usize = 256 << 10;
/// The signals of earlier generations whose IDs a run remembers.
pub const EARLIER_SIGNALS_MAX: usize = 256;
/// The branches of a `select` or `join`, and also a run's losing asks.
pub const BRANCHES_MAX: usize = 64;
/// Records per generation.
pub const RECORDS_MAX: usize = 10_000;
/// Pages and chunks per generation.
pub const JOURNAL_BYTES_MAX: usize = 64 << 20;

/// A [tail](Run::tail) that exceeds this size becomes pages.
pub const TAIL_BYTES_MAX: usize = 4 << 10;
pub const PAGE_BYTES_MAX: usize = 192 << 10;
/// Larger values are stored as chunks.
pub const INLINE_VALUE_BYTES_MAX: usize = 16 << 10;
/// Once an activation has inlined this many bytes, its other values are stored as chunks.
pub const INLINE_TOTAL_BYTES_MAX: usize = 128 << 10;
/// The size of a chunk before base64.
pub const CHUNK_BYTES: usize = 96 << 10;

/// The events that drive one workflow of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredWorkflow {
    pub start: EventFilter,
    /// Its signals.
    pub receives: EventFilters,
}

impl DeclaredWorkflow {
    pub fn is_started_by(&self, topic: &str, event_type: &str) -> bool {
        self.start.kind() == event_type && self.start.topic.includes(topic)
    }

    /// The start filter and the signal filters.
    pub fn filters(&self) -> impl Iterator<Item = &EventFilter> {
        std::iter::once(&self.start).chain(self.receives.iter())
    }
}

/// Counts the starts and signals of these workflows. A shared signal counts once per workflow.
pub fn n_workflow_filters(workflows: &[DeclaredWorkflow]) -> usize {
    workflows.iter().map(|workflow| 1 + workflow.receives.len()).sum()
}

/// What the engine must know about one workflow of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkflowSpec {
    /// The start event's topic.
    pub topic: String,
    /// The versions of the start type, newest first.
    pub starts: Vec<String>,
    /// The versions of each signal type.
    pub signals: Vec<Vec<String>>,
    /// Whether a start is skipped instead of queued while its key has an open run.
    pub skips_starts: bool,
    pub retention: Retention,
}

/// How long a workflow's finished runs are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// A run keeps its ID, result and timeline for this long.
    pub keep_for_ms: u64,
    /// A failed run stays visible for at least this long, unless a new run takes its ID.
    pub keep_failed_for_ms: u64,
}

impl WorkflowSpec {
    /// The newest version of the start type.
    pub fn start_type(&self) -> &str {
        self.starts.first().expect("a workflow has a start type")
    }

    pub fn starts_with(&self, event_type: &str) -> bool {
        self.starts.iter().any(|version| version == event_type)
    }

    pub fn receives(&self, event_type: &str) -> bool {
        !self.signal_versions(event_type).is_empty()
    }

    /// All versions of this signal type, or none if the workflow does not receive it.
    pub fn signal_versions(&self, event_type: &str) -> &[String] {
        let is_match =
            |versions: &&Vec<String>| versions.iter().any(|version| version == event_type);
        self.signals.iter().find(is_match).map_or(&[], Vec::as_slice)
    }
}

impl Default for Retention {
    fn default() -> Self {
        Self { keep_for_ms: 24 * HOUR_MS, keep_failed_for_ms: 7 * 24 * HOUR_MS }
    }
}

/// One execution of a workflow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The start event's ID.
    pub id: String,
    /// The start event's type, which names the workflow.
    pub workflow: String,
    /// The start event's topic.
    pub topic: String,
    /// Distinguishes this run from all others in idempotency keys and ask tokens.
    pub seed: String,
    /// The start event's [identity](crate::derived_id::event_identity), which tells apart runs that reuse an ID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub origin: String,
    pub state: RunState,
    /// The start event's payload, or the argument of the latest `continue_as_new`.
    pub input: Value,
    /// When the start event was handled.
    pub started_ms: u64,
    /// When it left the queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dequeued_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_ms: Option<u64>,
    /// The start event's [`PARENT_HEADER`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Who has started it, and so may read its result. Absent if an older library or node was involved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller: Option<String>,
    /// The callers that wait for the result.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tickets: Vec<String>,
    /// The callers of received signals that have no reply yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signal_tickets: Vec<String>,
    /// How often it has called `continue_as_new`.
    #[serde(default)]
    pub generation: u64,
    /// Whether this generation has entries in [`JOURNAL_MAP`].
    #[serde(default)]
    pub has_journal: bool,
    /// The newest records, which follow the pages. They save short runs a read and a write.
    #[serde(default)]
    pub tail: Vec<Record>,
    /// An open run without a wait is about to begin its generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
    /// The further unfinished branches of its `select` or `join`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_waits: Vec<Wait>,
    /// The open asks that it does not await. Their answers are recorded without waking it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losing_asks: Vec<Wait>,
    /// The earliest deadline of the sleeps that have lost a `select`, and are neither awaited nor recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loser_due_ms: Option<u64>,
    /// The [hashes](Signal::hash) of the latest signals that earlier generations received.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_signals: Vec<String>,
    /// The idempotency keys that a restart has fixed, by step name. These steps may run before the kept ones are reached.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub step_keys: BTreeMap<String, String>,
    /// Whether it began with another run's records, so that a cancellation may have something to undo.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restart: bool,
    /// The ID of the run that has restarted this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_as: Option<String>,
    /// Whether this generation has taken a patch's new branch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_patch: bool,
    /// The signals that were dropped at its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n_unreceived: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancellation: Option<Cancellation>,
    /// A completed run's return value. Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Box<RawValue>>,
    /// Why it failed or was cancelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    Queued,
    Open,
    Completed,
    Failed,
    Cancelled,
}

/// How far a run's cancellation has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cancellation {
    Requested,
    /// The function has seen it, so everything that follows is compensation.
    Raised,
}

/// A sleep, a receive or an ask that has begun and not ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    pub name: String,
    pub kind: Operation,
    pub started_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// The event types that it receives, or the request types that it has asked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<String>,
    /// The service that it has asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Identifies an ask, as its context and in its requests' [`PARENT_HEADER`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The sorted, distinct keys of an ask's requests, as a JSON array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<Value>,
    /// While an ask passes a cancellation on in slices: how many of its sorted, distinct keys have got it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n_cancelled_keys: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Step,
    /// Code that commits with the next wait: a state change, an emitted event or a reply to a signal.
    Once,
    Sleep,
    Receive,
    Ask,
    Select,
}

/// A finished operation, which every replay finds by its name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    pub name: String,
    pub kind: Operation,
    pub outcome: Outcome,
    pub started_ms: u64,
    pub duration_ms: u64,
    /// The result of a step or a `once`, a signal's payload, an array of [`AskResult`], or the name of a `select`'s
    /// winner. A failed step has its error text here. Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// A received signal's type.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub event_type: Option<String>,
    /// A received signal's caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// A received signal's [hash](Signal::hash).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal_hash: Option<String>,
    /// What it leaves unfinished: a `select`'s losers with a deadline, or an ask whose requests may still be running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<Wait>,
    /// A step's input hash or an ask's [`keys_hash`], as 16 hex digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_hash: Option<String>,
    /// Whether a failed or cancelled step may have taken effect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outcome_unknown: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Succeeded,
    /// A step failed, or one of an ask's requests got no reply.
    Failed,
    /// A `receive` got no signal in time.
    TimedOut,
    Cancelled,
}

/// JSON of any size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Value {
    /// The JSON text. It is a string, so that no language rounds its numbers while it rewrites a run.
    Json(String),
    /// The [token] and the size of a JSON text that is stored in [`JOURNAL_MAP`].
    Chunks { hash: String, bytes: usize },
}

/// How one request of an ask has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AskResult {
    /// `replied`, or another answer outcome of the HTTP API.
    pub outcome: String,
    /// Absent for `null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply: Option<Box<RawValue>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A run's place in its key's queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedRun {
    /// The run's token.
    pub run: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Its start event's type. Absent if an older library queued it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workflow: Option<String>,
}

/// An event that no `receive` has taken yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signal {
    pub topic: String,
    pub offset: u64,
    pub id: String,
    #[serde(rename = "type")]
    pub event_type: String,
    /// The payload as JSON text.
    pub json: String,
    pub arrived_ms: u64,
    /// The event's [`RUN_HEADER`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// Set if it arrived before its run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
    /// When its first run ended without it. Only a run that had started by then may take it, and only with a filter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_ms: Option<u64>,
    /// Present if its type also starts its workflow, so that it begins the next run unless it is received.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<Starter>,
}

/// What a run keeps of its start event besides the ID, the type and the payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starter {
    pub origin: String,
    pub caller: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
}

/// A request to start a new run from a finished one. It reaches their key as a timer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart {
    /// The finished run's token.
    pub run_token: String,
    /// How many of its records the new run begins with.
    pub n_kept: usize,
    /// When it was requested, which makes the new run's ID unique.
    pub at_ms: u64,
}

/// What to do when an entry in [`EXPIRY_MAP`] is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expiry {
    /// A finished run, with its journal.
    Run,
    /// The journal of a generation that `continue_as_new` has ended.
    Journal,
    /// Cancels the children of a run that has failed or was cancelled, from the key with this number on.
    Children { n_cancelled: usize },
    /// Only this entry, which shows that the key has had a run.
    Tombstone,
}

/// The number of stored runs, which follows from the sizes of their maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunTotals {
    pub n_open: u64,
    pub n_queued: u64,
    pub n_failed: u64,
    /// Includes the failed runs.
    pub n_finished: u64,
}

impl Run {
    /// Replaces the waking event's prefix in the idempotency keys of steps.
    pub fn key_prefix(&self) -> String {
        format!("{}/{}", self.seed, self.generation)
    }

    /// From this and an operation's name derive the IDs of that operation's requests and emitted events.
    pub fn id_prefix(&self) -> String {
        format!("{}/{}", self.key_prefix(), self.origin)
    }

    /// The waits that wake it when they end.
    pub fn awaited(&self) -> impl Iterator<Item = &Wait> {
        self.wait.iter().chain(&self.other_waits)
    }

    /// Whether the libraries of format 1 would misread it.
    pub fn needs_newer_reader(&self) -> bool {
        self.has_patch
            || self.is_restart
            || !self.other_waits.is_empty()
            || !self.losing_asks.is_empty()
    }
}

/// Names the run in an error.
impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "run {:?} of workflow {}", self.id, self.workflow)
    }
}

impl Wait {
    /// The error for a function that has arrived at `place` without passing this open wait.
    pub fn missed_at(&self, place: &str) -> String {
        format!(
            "it is waiting at {:?}, but the function reached {place} without that wait; restore the wait, or guard the \
             change with `patched`",
            self.name
        )
    }
}

impl Record {
    /// The record of an operation that has succeeded at once, without a value.
    pub const fn new(name: String, kind: Operation, started_ms: u64) -> Self {
        Self {
            name,
            kind,
            outcome: Outcome::Succeeded,
            started_ms,
            duration_ms: 0,
            value: None,
            event_type: None,
            ticket: None,
            signal_hash: None,
            left: Vec::new(),
            input_hash: None,
            outcome_unknown: false,
        }
    }

    /// Its value's JSON.
    ///
    /// # Panics
    /// If the value's chunks have not been read.
    pub fn json(&self) -> &str {
        match &self.value {
            None => "null",
            Some(Value::Json(json)) => json,
            Some(Value::Chunks { .. }) => {
                unreachable!("an activation's records have inline values")
            }
        }
    }

    /// The error text of a step that has not succeeded.
    pub fn step_error(&self) -> String {
        serde_json::from_str(self.json()).unwrap_or_else(|_| self.json().to_owned())
    }

    pub const fn end_ms(&self) -> u64 {
        self.started_ms.saturating_add(self.duration_ms)
    }

    /// Whether it is the record of an [abandoned step](crate::step::Step::is_abandoned).
    pub fn is_abandoned(&self) -> bool {
        let has_its_text =
            matches!(&self.value, Some(Value::Json(json)) if json.trim_matches('"') == ABANDONED);
        self.kind == Operation::Step && self.outcome == Outcome::Failed && has_its_text
    }
}

impl Signal {
    /// Identifies it among a run's signals, also if it is published again.
    pub fn hash(&self) -> String {
        keys_hash(&[self.topic.clone(), self.event_type.clone(), self.id.clone()])
    }
}

impl Restart {
    /// The restart that a timer with this name requests.
    pub fn of_timer(name: &str) -> Option<Self> {
        let (run_token, numbers) = name.strip_prefix(RESTART_TIMER_PREFIX)?.split_once(':')?;
        let (n_kept, at_ms) = numbers.split_once(':')?;
        let n_kept = n_kept.parse().ok()?;
        let at_ms = at_ms.parse().ok()?;
        Some(Self { run_token: run_token.to_owned(), n_kept, at_ms })
    }

    pub fn timer_name(&self) -> String {
        format!("{RESTART_TIMER_PREFIX}{}:{}:{}", self.run_token, self.n_kept, self.at_ms)
    }

    /// The new run's ID, given the finished run's.
    pub fn new_id(&self, id: &str) -> String {
        format!("{id}+{}", self.at_ms)
    }

    /// Whether the new run has this ID.
    pub fn starts(&self, new_id: &str) -> bool {
        new_id
            .rsplit_once('+')
            .is_some_and(|(id, _)| token(id) == self.run_token && self.new_id(id) == new_id)
    }
}

impl Value {
    /// A record's value for this JSON.
    pub fn of_json(json: String) -> Option<Self> {
        (json != "null").then_some(Self::Json(json))
    }
}

impl RunTotals {
    pub fn include(&mut self, other: Self) {
        self.replace(Self::default(), other);
    }

    /// Counts the replacement of some runs by others.
    pub const fn replace(&mut self, old: Self, new: Self) {
        self.n_open = self.n_open.saturating_add(new.n_open).saturating_sub(old.n_open);
        self.n_queued = self.n_queued.saturating_add(new.n_queued).saturating_sub(old.n_queued);
        self.n_failed = self.n_failed.saturating_add(new.n_failed).saturating_sub(old.n_failed);
        self.n_finished =
            self.n_finished.saturating_add(new.n_finished).saturating_sub(old.n_finished);
    }
}

/// The first 32 hex digits of a text's SHA-256. A run's token is that of its ID.
pub fn token(text: &str) -> String {
    let digest = Sha256::digest(text);
    let first = digest.first_chunk().expect("SHA-256 has 32 bytes");
    format!("{:032x}", u128::from_be_bytes(*first))
}

/// The [input hash](Record::input_hash) of an ask whose requests have these keys.
pub fn keys_hash(keys: &[String]) -> String {
    let mut hash = token(&keys.join("\n"));
    hash.truncate(16);
    hash
}

/// A number as it appears in entry names.
pub fn padded(number: u64) -> String {
    format!("{number:014}")
}

/// The prefix of all entries that one generation of a run has in [`JOURNAL_MAP`].
pub fn journal_prefix(run_token: &str, generation: u64) -> String {
    format!("{run_token}/{}/", padded(generation))
}

/// Whether a map or a timer belongs to workflows.
pub fn is_reserved(name: &str) -> bool {
    name.starts_with(RESERVED_PREFIX)
}

/// Whether a timer cancels, terminates or restarts runs. Only the leader sets these.
pub fn is_run_command(timer_name: &str) -> bool {
    [CANCEL_TIMER_PREFIX, TERMINATE_TIMER_PREFIX, RESTART_TIMER_PREFIX]
        .iter()
        .any(|prefix| timer_name.starts_with(prefix))
}
