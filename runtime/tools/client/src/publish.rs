//! Publishes over a connection, and tells whether the events are stored, not stored, or perhaps stored.

use tidings_api::routes::Publish;
use tidings_api::{JSON, NDJSON, Problem, PublishedInfo, RetryAdvice};
use tidings_types::offset::EventPosition;

use crate::connection::Connection;
use crate::error::{ClientError, parse_problem};

/// The outcome of a publish.
#[derive(Debug, PartialEq, Eq)]
pub enum PublishOutcome {
    /// All events are stored, from this offset on.
    Stored { first: u64 },
    /// No event is stored: the node has said so, or the request was not sent.
    Refused { error: String },
    /// The events may be stored or not.
    Unknown { error: String },
}

impl Connection {
    /// Posts one event, or a batch with one event per line, to a topic.
    pub async fn publish(&mut self, topic: &str, is_batch: bool, body: String) -> PublishOutcome {
        match self.post(&Publish::path(topic), if is_batch { NDJSON } else { JSON }, body).await {
            Ok(response) => outcome(response.status, &response.body),
            Err(error @ ClientError::Unreachable { .. }) => {
                PublishOutcome::Refused { error: error.to_string() }
            }
            Err(error) => PublishOutcome::Unknown { error: error.to_string() },
        }
    }
}

/// What a response says about the events of a publish. Only explicit statements of the node count: after any other
/// response the events may be stored.
fn outcome(status: u16, body: &[u8]) -> PublishOutcome {
    if status == 201 {
        let first = serde_json::from_slice(body).ok().and_then(|it: PublishedInfo| {
            Some(EventPosition::new(it.result.partition, it.result.offset.or(it.first_offset)?))
        });
        return match first {
            Some(first) => PublishOutcome::Stored { first: first.number() },
            None => PublishOutcome::Unknown { error: "201 without an offset".to_owned() },
        };
    }
    let Problem { code, retry, .. } = parse_problem(status, body);
    if code.is_empty() || retry.as_str().is_empty() {
        return PublishOutcome::Unknown { error: format!("{status} no code") };
    }
    let error = format!("{status} {code}");
    if matches!(status, 400..500 | 503) && retry != RetryAdvice::Unknown {
        PublishOutcome::Refused { error }
    } else {
        PublishOutcome::Unknown { error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Inconclusive responses count as unknown: as a refusal they would make a stored event look
    /// made up, and as an acknowledgement they would make a missing event look lost.
    #[test]
    fn only_plain_words_are_believed() {
        let of = |status, body: &str| outcome(status, body.as_bytes());
        assert_eq!(
            of(201, r#"{"id":"x","topic":"t","offset":7}"#),
            PublishOutcome::Stored { first: 7 }
        );
        assert_eq!(
            of(201, r#"{"topic":"t","first_offset":3,"count":2}"#),
            PublishOutcome::Stored { first: 3 }
        );
        let busy = r#"{"code":"T0123","retry":"same"}"#;
        let open = r#"{"code":"T0127","retry":"unknown"}"#;
        for (status, body) in [(429, busy), (503, busy), (404, busy)] {
            assert!(matches!(of(status, body), PublishOutcome::Refused { .. }), "{status}");
        }
        for (status, body) in [
            (201, "{}"),
            (504, open),
            (503, open),
            (503, "down"),
            (503, "{}"),
            (500, busy),
            (200, busy),
        ] {
            assert!(matches!(of(status, body), PublishOutcome::Unknown { .. }), "{status} {body}");
        }
    }
}
