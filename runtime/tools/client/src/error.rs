//! Why a request to a node failed, and whether it may have been carried out all the same.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;
use thiserror::Error;

/// Why a request failed. `server` is the URL of the node.
#[derive(Debug, Error)]
pub enum ClientError {
    /// The request was not sent, so nothing has changed.
    #[error("cannot reach a node at {server}: {reason}")]
    Unreachable { server: String, reason: String },
    /// The response did not arrive in time. A change may have been made.
    #[error("{server} did not respond within {:.1} s", waited_max.as_secs_f64())]
    TimedOut { server: String, waited_max: Duration },
    /// The connection broke after the request was sent. A change may have been made.
    #[error("connection to {server} closed before the response: {reason}")]
    Lost { server: String, reason: String },
    /// The node returned an error.
    #[error("{0}")]
    Refused(Box<Problem>),
    /// The response has a status of success, but not the expected body.
    #[error("unexpected response from {server}: {reason}")]
    NotUnderstood { server: String, reason: String },
}

/// Body of a 4xx or 5xx response (RFC 9457). `docs/http.md` describes the fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Problem {
    pub title: String,
    pub status: u16,
    pub detail: String,
    /// Empty if the response does not come from a node.
    pub code: String,
    pub retry: String,
    pub help: Option<String>,
    /// Line of the request with the error, from 1.
    pub line: Option<u64>,
    /// The first retained offset, if the requested events are deleted.
    pub start: Option<u64>,
}

impl ClientError {
    /// Whether the response is missing, or says that the node does not know the outcome either.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::TimedOut { .. } | Self::Lost { .. } => true,
            Self::Refused(problem) => problem.retry == "unknown" || problem.status == 504,
            Self::Unreachable { .. } | Self::NotUnderstood { .. } => false,
        }
    }
}

impl Problem {
    /// Reads the body of a response. A body in another format becomes the detail.
    pub(crate) fn parse(status: u16, body: &[u8]) -> Self {
        let problem = serde_json::from_slice(body).unwrap_or_else(|_| {
            let status = hyper::StatusCode::from_u16(status).unwrap_or_default();
            let detail = format!("{status}: {}", String::from_utf8_lossy(body).trim());
            Self { detail, ..Self::default() }
        });
        Self { status, ..problem }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let said = [&self.detail, &self.title].into_iter().find(|text| !text.is_empty());
        match said {
            Some(said) => f.write_str(said),
            None => write!(f, "status {}", self.status),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A proxy between client and node may respond with a body that is not one of our problems.
    #[test]
    fn foreign_errors_are_shown_as_they_are() {
        let problem = Problem::parse(502, b"upstream is down\n");
        assert_eq!(problem.to_string(), "502 Bad Gateway: upstream is down");
        assert_eq!((problem.status, problem.code.as_str()), (502, ""));
    }
}
