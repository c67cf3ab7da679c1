//! Why a request to a node failed, and whether it may have been carried out all the same.

use std::time::Duration;

use thiserror::Error;
use tidings_api::{Problem, RetryAdvice};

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

impl ClientError {
    /// Whether the response is missing, or says that the node does not know the outcome either.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::TimedOut { .. } | Self::Lost { .. } => true,
            // A reverse proxy also answers 502 if the node dies after it has got the request.
            Self::Refused(problem) => {
                problem.retry == RetryAdvice::Unknown || matches!(problem.status, 502 | 504)
            }
            Self::Unreachable { .. } | Self::NotUnderstood { .. } => false,
        }
    }
}

/// Reads the body of a response. A body in another format becomes the detail.
pub(crate) fn parse_problem(status: u16, body: &[u8]) -> Problem {
    let problem = serde_json::from_slice(body).unwrap_or_else(|_| {
        let status = hyper::StatusCode::from_u16(status).unwrap_or_default();
        let detail = match String::from_utf8_lossy(body).trim() {
            page if page.starts_with('<') => format!("{status}, from a proxy or a web server"),
            text => format!("{status}: {text}"),
        };
        Problem { detail, ..Problem::default() }
    });
    Problem { status, ..problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A proxy between client and node may respond with a body that is not one of our problems.
    #[test]
    fn foreign_errors_are_shown_as_they_are() {
        let problem = parse_problem(502, b"upstream is down\n");
        assert_eq!(problem.to_string(), "502 Bad Gateway: upstream is down");
        assert_eq!((problem.status, problem.code.as_str()), (502, ""));
        let page = ClientError::Refused(Box::new(parse_problem(502, b"<html></html>")));
        assert_eq!(page.to_string(), "502 Bad Gateway, from a proxy or a web server");
        assert!(page.is_outcome_unknown());
    }
}
