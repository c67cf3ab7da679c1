//! Checks the recorded history of a run for lost, altered, reordered and duplicate events.
//!
//! A run is recorded as a [`history`]: the requests and responses of publishers, the calls of
//! handlers, the log of each replica, and the faults. The [`verdict`] depends on the history alone.
//! It knows nothing about how tidings works inside, and can be computed again from the file.
//!
//! In the following history an event was acknowledged, and the log that was read at the end is
//! empty:
//!
//! ```
//! use tidings_checker::history::jsonl;
//! use tidings_checker::verdict::{Judgement, check};
//! use tidings_checker::violation::Invariant;
//!
//! let file = r#"
//! {"at_us":0,"seen":"run","seed":1,"n_voters":1,"groups":[],"attempts_max":20,"worker_in_flight_max":64,"acknowledged_min":1,"faults_min":0}
//! {"at_us":120,"seen":"publish","op":7,"publisher":0,"events":[[901,4]],"topic":1,"place":0}
//! {"at_us":480,"seen":"published","op":7,"first":0}
//! {"at_us":900,"seen":"read_through","node":1,"topic":1,"start":0,"end":0}
//! {"at_us":950,"seen":"end"}
//! "#;
//! let lines = jsonl::load(file.trim_start().as_bytes())?.lines;
//! let verdict = check(&lines);
//!
//! assert_eq!((verdict.judgement, verdict.exit_code()), (Judgement::Invalid, 1));
//! let lost = verdict.violation(Invariant::I1).expect("an event is lost");
//! assert_eq!(lost.witness.event, Some(901));
//! assert_eq!(
//!     lost.what,
//!     "acknowledged event 901 is missing in the log of node 1; 1 of 1 are missing there (all of them)"
//! );
//! assert_eq!((verdict.stats.acknowledged, verdict.stats.missing), (1, 1));
//! # Ok::<(), jsonl::ReadError>(())
//! ```
//!
//! There are three verdicts. *Invalid*: an [invariant](violation::Invariant) is violated; the
//! [witness](violation::Witness) shows the event, its lines, the nearest faults and the events that
//! each node has there. *Unknown*: no violation, but too little was observed to prove anything;
//! this counts as a failure. *Valid*: everything else. Invariants that a history has no lines for
//! are listed as not checked and never pass silently.
//!
//! Rules for writing a history:
//! - Lines are in the order in which things were observed.
//! - A handler's `Started` and `Ended` precede the lines that the node derives from them:
//!   `Settled`, and a `Floor`
//!   that passes the event.
//! - `Read` lines precede their `ReadThrough`; if a node is read twice, the second read counts.
//! - Events that a handler emits are a `Publish` too, without a sequence number and, if nobody waits for
//!   it, without a result. If the writer sees only the stored event, its publisher is [`history::PROGRAMS`].
//! - Two handlings of one event that may overlap never have the same node and worker.
//! - Dead letters are listed once, completely, and at the end.
//! - Ends are recorded: without `Down`, `WorkerGone` or `Removed` a handler is assumed to run for ever.
//! - `End` is written only after the last handler.

pub mod program;

pub mod history;

pub mod violation;

mod facts;

pub mod stats;

mod findings;

mod invariant;

pub mod verdict;

#[cfg(test)]
mod verdict_test;
