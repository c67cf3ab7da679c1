//! The stack trace of a failed attempt, which its dead letter keeps.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits::{STACK_TRACE_BYTES_MAX, STACK_TRACE_BYTES_MIN};

/// Stands for the middle of a trace that is too long.
const CUT_NOTE: &str = "\n[the trace is too long; its middle is left out]\n";

const _: () = assert!(2 * CUT_NOTE.len() <= STACK_TRACE_BYTES_MIN, "a cut trace keeps some text");

/// A stack trace in the format of its language, of at most [`STACK_TRACE_BYTES_MAX`] bytes. Clones share the text.
///
/// It can quote payloads, so it is as personal as its event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct StackTrace(Arc<str>);

impl StackTrace {
    /// Takes a text. A longer text loses its middle: Python ends with the innermost call, and other languages begin
    /// with it.
    pub fn new(text: &str) -> Self {
        Self::within(text, STACK_TRACE_BYTES_MAX)
    }

    /// Cuts the trace to `n_bytes_max`, but not below [`STACK_TRACE_BYTES_MIN`].
    pub fn shorten(&mut self, n_bytes_max: usize) {
        if self.n_bytes() > n_bytes_max {
            *self = Self::within(&self.0, n_bytes_max.max(STACK_TRACE_BYTES_MIN));
        }
    }

    fn within(text: &str, n_bytes_max: usize) -> Self {
        if text.len() <= n_bytes_max {
            return Self(text.into());
        }
        let half = (n_bytes_max - CUT_NOTE.len()) / 2;
        let head = (0..=half).rev().find_map(|end| text.get(..end));
        let tail = (text.len() - half..=text.len()).find_map(|start| text.get(start..));
        Self([head.unwrap_or_default(), CUT_NOTE, tail.unwrap_or_default()].concat().into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn n_bytes(&self) -> usize {
        self.0.len()
    }
}

impl From<String> for StackTrace {
    fn from(text: String) -> Self {
        Self::new(&text)
    }
}

impl From<StackTrace> for String {
    fn from(trace: StackTrace) -> Self {
        trace.as_str().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    #[test]
    fn a_long_trace_keeps_both_ends_and_says_that_it_was_cut() {
        let longest = "x".repeat(STACK_TRACE_BYTES_MAX);
        assert_eq!(StackTrace::new(&longest).as_str(), longest);

        let mut trace = StackTrace::new(&format!("first{}last", "€".repeat(20_000)));
        for n_bytes_max in [STACK_TRACE_BYTES_MAX, 1_001, STACK_TRACE_BYTES_MIN] {
            trace.shorten(n_bytes_max);
            let text = trace.as_str();
            assert!((n_bytes_max - 8..=n_bytes_max).contains(&text.len()), "{}", text.len());
            assert!(text.starts_with("first€") && text.ends_with("€last"));
            assert_eq!(text.matches(CUT_NOTE).count(), 1);
        }
    }

    /// An instance must not get a longer trace into the log.
    #[test]
    fn a_decoded_trace_keeps_the_limit() {
        let sent = codec::encode(&"x".repeat(2 * STACK_TRACE_BYTES_MAX));
        let trace: StackTrace = codec::decode(&sent).unwrap();
        assert!(trace.n_bytes() <= STACK_TRACE_BYTES_MAX);
    }
}
