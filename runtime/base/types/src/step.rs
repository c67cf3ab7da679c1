//! Steps: the results that a handler records, so that later attempts of its event do not repeat their calls.
//!
//! The libraries of all languages compute [`input_hash`] and [`step_key`] in the same way, and other systems remember
//! the keys. So neither of them, nor [`KeyPrefix`], may ever change.

use std::mem;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Number, Value};
use sha2::{Digest, Sha256};
use thiserror::Error;

use crate::claim::ClientKey;
use crate::id::GroupId;
pub use crate::limits::{EVENT_STEPS_MAX, STEP_NAME_BYTES_MAX, STEP_RESULT_BYTES_MAX};
use crate::limits::{STEP_INLINE_BYTES_MAX, STEP_OVERHEAD_BYTES};
use crate::offset::TopicOffset;
use crate::retry::RetryClass;

/// The error of an [abandoned step](Step::is_abandoned). It is stored, so it must never change.
pub const ABANDONED: &str = "the handler abandoned the step before it finished";
/// The input of a workflow's `patched` that answers true, as JSON.
pub const PATCH_INPUT: &[u8] = br#""tidings.patch""#;

/// The journal's record of one step. It changes until the step [is finished](StepResult::is_finished).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// It is unique among the steps of an event.
    pub name: String,
    /// The [`input_hash`], if the handler has given the step an input.
    pub input_hash: Option<u64>,
    pub result: StepResult,
    /// When its latest call started, in milliseconds since 1970.
    pub started_ms: u64,
    pub duration_ms: u64,
    /// The attempt that has recorded it, from 1.
    pub attempt: u32,
    pub history: StepHistory,
}

/// What a step's calls have added up to, across all attempts of its event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepHistory {
    /// The number of the latest recorded call, from 1.
    pub n_calls: u32,
    /// The failed calls that count against the step's retry policy.
    pub n_failures: u32,
    /// When a call first failed, in milliseconds since 1970.
    pub failing_since_ms: Option<u64>,
    /// The earliest time for the next call, if the step has a backoff of its own.
    pub retry_at_ms: Option<u64>,
    /// Whether a call timed out or was interrupted, so that it may have taken effect.
    pub is_outcome_unknown: bool,
    /// Whether another step started after the handler saw this one fail. That step may be a compensation, so the
    /// failure is never cleared.
    pub is_handled: bool,
}

/// Where a step stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult {
    /// Its value, as JSON.
    Value(Bytes),
    /// The text of a final failure.
    Failed(String),
    /// Its event was cancelled before the step finished.
    Cancelled,
    /// A call has started.
    Running {
        /// Whether the handler saw a failure first. Recording this marks all failures as handled.
        is_after_failure: bool,
    },
    /// The latest call failed with this text, and will be retried.
    Retrying(String),
}

/// The steps that an attempt finds when it opens them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSteps {
    /// The first argument of [`step_key`].
    pub key_prefix: String,
    /// One page of the recorded steps, oldest first.
    pub steps: Vec<Step>,
    /// The number of the first step on the next page; `None` on the last page.
    pub next_step: Option<u16>,
    /// Whether the event is being cancelled, so that its next step must fail.
    pub is_cancelling: bool,
}

/// What a running attempt asks of the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRequest {
    pub group: GroupId,
    pub event: TopicOffset,
    /// The number of the attempt. It must be in flight at the sender.
    pub attempt: u32,
    pub action: StepAction,
}

/// The two kinds of [`StepRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepAction {
    /// Asks for the [`OpenSteps`], once the earlier events of the key are committed. It needs no entry in the log.
    Open {
        identity: EventIdentity,
        /// The number of the page's first step, from 0.
        from_step: u16,
    },
    /// Records a step, unless its name has a record that it does not [replace](Step::replaces).
    Record { step: Step, tag: EventTag },
}

/// A step of an attempt that the leader has checked, as the log stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRecord {
    pub group: GroupId,
    pub event: TopicOffset,
    /// The hash of the event's key, by which an erasure finds the step.
    pub key_hash: u64,
    /// The process that ran the step.
    pub client: ClientKey,
    pub tag: EventTag,
    pub step: Step,
}

/// Locates an event's journal in the store. Neither a move to another cell nor an edited payload changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventTag {
    /// The publisher's wall time, in milliseconds since 1970.
    pub time_ms: u64,
    pub id_hash: u32,
    pub has_key: bool,
    /// The event's key, or its ID if it has no key.
    pub partition_key: Bytes,
}

impl EventTag {
    /// The event's key, which is empty if it has none.
    pub fn key(&self) -> &[u8] {
        if self.has_key { &self.partition_key } else { &[] }
    }
}

/// A hash of an event that is the same for each of its copies; see [`event_identity`](crate::derived_id::event_identity).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventIdentity(pub [u8; 16]);

/// The facts from which the idempotency keys of an event derive. A restore or a broker changes none of them.
#[derive(Clone, Copy, Debug)]
pub struct KeyPrefix<'a> {
    pub service: &'a str,
    pub topic: &'a str,
    /// The event as it was published, also if an operator has edited it.
    pub event: EventIdentity,
    /// When an operator has last discarded its steps; 0 if never.
    pub discarded_ms: u64,
}

/// Why steps were not opened, or a step was not recorded.
///
/// Part of [`Refused`](crate::effect::Refused): variants may only be added at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum StepRefused {
    #[error("this attempt is stale: its event was settled or redelivered")]
    Fenced,
    #[error(
        "the service's steps have used up their memory or disk quota; capacity returns as its jobs finish"
    )]
    NoCapacity,
    #[error("the name of a step must have 1 to {STEP_NAME_BYTES_MAX} bytes")]
    BadName,
    #[error("the result of the step has {n_bytes} bytes; the limit is {STEP_RESULT_BYTES_MAX}")]
    ResultTooLarge { n_bytes: u64 },
    #[error("an event can have at most {EVENT_STEPS_MAX} steps")]
    TooMany,
    #[error(
        "the event's original payload, its edited payload and its steps would take {n_bytes} bytes in a dead letter; \
         the limit is {n_bytes_max}"
    )]
    TooLarge { n_bytes: u64, n_bytes_max: u64 },
    /// The caller opens the steps from this number to get the record that counts.
    #[error("the step already has a different record")]
    AlreadyRecorded { number: u16 },
    #[error(
        "the leader cannot read the step results; `tidings status` shows whether its store is corrupted"
    )]
    Unreadable,
}

impl Step {
    /// When its latest call ended. A handler's finished steps have distinct ends, which order a replay.
    pub const fn end_ms(&self) -> u64 {
        self.started_ms.saturating_add(self.duration_ms)
    }

    /// Turns it into the record of a call that the handler has dropped. A redrive keeps that record.
    pub fn abandon(&mut self) {
        self.result = StepResult::Failed(ABANDONED.to_owned());
        self.history.is_outcome_unknown = true;
        self.history.is_handled = true;
        self.history.retry_at_ms = None;
    }

    /// Whether the handler dropped its call, and so never saw it fail.
    pub fn is_abandoned(&self) -> bool {
        matches!(&self.result, StepResult::Failed(text) if text == ABANDONED)
    }

    /// Whether it shows that a workflow's run has taken a deploy's new branch.
    pub fn is_patch(&self) -> bool {
        matches!(&self.result, StepResult::Value(json) if json == "true")
            && self.input_hash == Some(input_hash(PATCH_INPUT))
    }

    /// The memory that it takes, which is at least its encoded size.
    pub fn n_bytes(&self) -> usize {
        STEP_OVERHEAD_BYTES + self.name.len() + self.result.as_bytes().len()
    }

    /// The size of the row that its result or error text needs; 0 if that is small enough to stay in memory.
    pub fn row_bytes(&self) -> usize {
        let n_bytes = self.result.as_bytes().len();
        if n_bytes > STEP_INLINE_BYTES_MAX { n_bytes } else { 0 }
    }

    /// Whether this record replaces an earlier one with its name. Finished records are final, and a delayed copy of an
    /// unfinished one changes nothing.
    pub fn replaces(&self, earlier: &Self) -> bool {
        if earlier.result.is_finished() {
            return false;
        }
        if self.result.is_finished() || self.history.n_calls > earlier.history.n_calls {
            return true;
        }
        self.history.n_calls == earlier.history.n_calls
            && matches!(earlier.result, StepResult::Running { .. })
            && matches!(self.result, StepResult::Retrying(_))
    }

    /// Restarts the step's retry policy for an operator's redrive, and clears its failure unless that was handled.
    /// The record keeps its size.
    pub fn redrive(&mut self) {
        let error = match &mut self.result {
            StepResult::Value(_) | StepResult::Cancelled => return,
            StepResult::Failed(_) if self.history.is_handled => return,
            StepResult::Failed(error) | StepResult::Retrying(error) => mem::take(error),
            StepResult::Running { .. } => {
                self.history.is_outcome_unknown = true;
                String::new()
            }
        };
        self.result = StepResult::Retrying(error);
        self.history.n_failures = 0;
        self.history.failing_since_ms = None;
        self.history.retry_at_ms = None;
    }

    /// Checks the sizes of its name and its result.
    ///
    /// # Errors
    /// The first limit that it exceeds.
    pub fn check(&self) -> Result<(), StepRefused> {
        if !(1..=STEP_NAME_BYTES_MAX).contains(&self.name.len()) {
            return Err(StepRefused::BadName);
        }
        let n_bytes = self.result.as_bytes().len();
        if n_bytes > STEP_RESULT_BYTES_MAX {
            return Err(StepRefused::ResultTooLarge { n_bytes: n_bytes as u64 });
        }
        Ok(())
    }
}

impl StepResult {
    /// Whether handler code may see this outcome.
    pub const fn is_finished(&self) -> bool {
        matches!(self, Self::Value(_) | Self::Failed(_) | Self::Cancelled)
    }

    /// The text of the final or latest failure.
    pub fn error(&self) -> Option<&str> {
        match self {
            Self::Failed(text) | Self::Retrying(text) => Some(text),
            Self::Cancelled => Some("the event was cancelled"),
            Self::Value(_) | Self::Running { .. } => None,
        }
    }

    /// Whether its value, if it has one, is JSON.
    pub fn is_well_formed(&self) -> bool {
        match self {
            Self::Value(json) => serde_json::from_slice::<&RawValue>(json).is_ok(),
            Self::Failed(_) | Self::Cancelled | Self::Running { .. } | Self::Retrying(_) => true,
        }
    }

    fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Value(json) => json,
            Self::Failed(text) | Self::Retrying(text) => text.as_bytes(),
            Self::Cancelled | Self::Running { .. } => &[],
        }
    }
}

impl KeyPrefix<'_> {
    /// The prefix, as 32 hex digits.
    pub fn text(self) -> String {
        let Self { service, topic, event, discarded_ms } = self;
        let names = format!("{service}\n{topic}\n{discarded_ms}\n");
        format!("{:032x}", digest(&[names.as_bytes(), event.0.as_slice()]))
    }
}

impl StepRefused {
    /// Whether the caller may retry.
    pub const fn retry(self) -> RetryClass {
        match self {
            Self::NoCapacity | Self::Unreadable => RetryClass::SameRequest,
            Self::Fenced
            | Self::AlreadyRecorded { .. }
            | Self::BadName
            | Self::ResultTooLarge { .. }
            | Self::TooMany
            | Self::TooLarge { .. } => RetryClass::Never,
        }
    }
}

/// The idempotency key of a step: the first 32 hex digits of SHA-256 of the prefix, a line feed and the name.
pub fn step_key(prefix: &str, name: &str) -> String {
    format!("{:032x}", digest(&[prefix, "\n", name].map(str::as_bytes)))
}

/// The first 8 bytes of SHA-256 of the canonical form of some JSON, big-endian.
///
/// That form has no white space, keys in the order of their code points, and numbers as JavaScript writes them, so that
/// a service may change its language. Bytes that cannot be parsed are hashed as they are.
pub fn input_hash(json: &[u8]) -> u64 {
    let canonical = serde_json::from_slice::<Value>(json).ok().map(|value| canonical(&value));
    (digest(&[canonical.as_ref().map_or(json, String::as_bytes)]) >> 64) as u64
}

fn canonical(value: &Value) -> String {
    match value {
        Value::Number(number) => canonical_number(number),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(canonical).collect();
            format!("[{}]", items.join(","))
        }
        Value::Object(fields) => {
            // A feature of serde_json, which any crate can enable, keeps the keys in their original order.
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_unstable_by_key(|&(key, _)| key);
            let fields: Vec<_> = fields
                .into_iter()
                .map(|(key, value)| format!("{}:{}", Value::from(key.as_str()), canonical(value)))
                .collect();
            format!("{{{}}}", fields.join(","))
        }
        Value::Null | Value::Bool(_) | Value::String(_) => value.to_string(),
    }
}

fn canonical_number(number: &Number) -> String {
    match number.as_f64().filter(|_| number.is_f64()) {
        None => number.to_string(),
        Some(float) if float.abs() >= 1e21 => format!("{float:e}").replace('e', "e+"),
        Some(float) if float.abs() >= 1e-6 => float.to_string(),
        Some(float) if float.abs() > 0.0 => format!("{float:e}"),
        Some(_) => "0".to_owned(),
    }
}

/// The first 16 bytes of SHA-256 of these parts, big-endian.
fn digest(parts: &[&[u8]]) -> u128 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
    }
    let hash = hasher.finalize();
    hash.iter().take(size_of::<u128>()).fold(0, |number, &byte| (number << 8) | u128::from(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_hashes_have_their_golden_values() {
        assert_eq!(step_key("prefix", "charge"), "4ca0304f5f9bfb308209069eafc58a7b");
        assert_eq!(input_hash(br#"{"a":1}"#), 0x015a_bd7f_5cc5_7a2d);
        let event = EventIdentity([7; 16]);
        let prefix = KeyPrefix { service: "billing", topic: "orders", event, discarded_ms: 0 };
        assert_eq!(prefix.text(), "7a047c7119394f8f8de29aeb02fed8b8");
    }

    #[test]
    fn the_hash_of_an_input_does_not_depend_on_its_spelling() {
        let json = r#"{ "b": [1.0, -0.0, 2.5e3, 1e21, 0.00000012, 0.5], "a": "\u00e9\n" }"#;
        let expected = r#"{"a":"é\n","b":[1,0,2500,1e+21,1.2e-7,0.5]}"#;
        assert_eq!(canonical(&serde_json::from_str(json).unwrap()), expected);
        assert_eq!(input_hash(json.as_bytes()), input_hash(expected.as_bytes()));
        assert_ne!(input_hash(b"1"), input_hash(br#""1""#));
    }
}
