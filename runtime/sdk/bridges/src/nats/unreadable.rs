//! Reads messages with headers or a subject that the client cannot parse.
//!
//! The client closes the connection at each of them, and never gets to the messages behind it. So after a
//! connection that brought nothing, the next messages are read one by one, in a way that leaves their headers to
//! the bridge.

use std::iter::once;

use async_nats::HeaderName;
use async_nats::jetstream::{Context, ErrorCode};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tidings_config::quantity::parse_time_ms;

use super::connection::unreachable;
use super::{PULL_MESSAGES, Source, new_message};
use crate::broker::BrokerError;
use crate::message::Message;

const REQUESTS_MAX: usize = 100;
/// The bytes that are on their way at a time, as far as the last message predicts them. That shortens the search among
/// large messages, but those before an unreadable one arrive as usual, so the bridge comes close enough to it.
const REQUESTED_BYTES_MAX: usize = 256 << 10;

/// The messages after `floor` up to the first message that the client cannot parse, each with its
/// sequence. Empty if there is no such message among the messages that the client requests
/// together.
pub(super) async fn read_unreadable(
    context: &Context,
    source: &Source,
    floor: u64,
) -> Result<Vec<(Message, u64)>, BrokerError> {
    let Source { stream, subjects, .. } = source;
    let mut read = Vec::new();
    let mut next = floor + 1;
    let subjects = subjects.as_deref().unwrap_or(">");
    let is_wanted = |subject: &str| subject.starts_with(subjects.trim_end_matches('>'));
    for _ in 0..PULL_MESSAGES / REQUESTS_MAX {
        // Any number of messages before it can be deleted, or belong to other partitions.
        let first = get(context, stream, json!({ "seq": next, "next_by_subj": subjects })).await?;
        let Some(first @ (_, start)) = first else { break };
        let n_requests = (REQUESTED_BYTES_MAX / first.0.payload.len().max(1)).min(REQUESTS_MAX);
        next = start + 1 + n_requests as u64;
        let requests =
            (start + 1..next).map(|sequence| get(context, stream, json!({ "seq": sequence })));
        let found = once(first).chain(try_join_all(requests).await?.into_iter().flatten());
        for (message, sequence) in found.filter(|(message, _)| is_wanted(&message.key)) {
            let is_last = message.error.is_some();
            read.push((message, sequence));
            if is_last {
                return Ok(read);
            }
        }
    }
    Ok(Vec::new())
}

/// A message and its sequence; `None` if there is no such message.
pub(super) async fn get(
    context: &Context,
    stream: &str,
    request: Value,
) -> Result<Option<(Message, u64)>, BrokerError> {
    let response = context.request(format!("STREAM.MSG.GET.{stream}"), &request).await;
    let response: Value = response.map_err(unreachable)?;
    let Some(found) = message_of(&response)? else { return Ok(None) };
    let text = |name: &str| found.get(name).and_then(Value::as_str).unwrap_or_default();
    let bytes = |name: &str| BASE64_STANDARD.decode(text(name)).map_err(unreachable);
    let sequence = found.get("seq").and_then(Value::as_u64);
    let sequence =
        sequence.ok_or_else(|| unreachable("the server sent a message without a sequence"))?;
    let is_bad = |it: char| it.is_whitespace() || it == char::REPLACEMENT_CHARACTER;
    let (headers, error) = match parse(&bytes("hdrs")?) {
        Ok(headers) => (
            headers,
            text("subject").contains(is_bad).then(|| "its subject is not valid".to_owned()),
        ),
        Err(error) => (Vec::new(), Some(error)),
    };
    let time_ms = parse_time_ms(text("time")).unwrap_or_default();
    let payload = bytes("data")?.into();
    let message = new_message(stream, sequence, text("subject"), time_ms, headers, payload);
    Ok(Some((Message { error, ..message }, sequence)))
}

/// The message in a response of the server. `None` skips the message, so it is returned only for "no message found".
fn message_of(response: &Value) -> Result<Option<&Value>, BrokerError> {
    let is_deleted =
        response.pointer("/error/err_code") == Some(&json!(ErrorCode::NO_MESSAGE_FOUND));
    match response.get("message") {
        None if !is_deleted => Err(unreachable(format!("reading a message: {response}"))),
        found => Ok(found),
    }
}

/// Parses the headers as the client does.
fn parse(headers: &[u8]) -> Result<Vec<(String, String)>, String> {
    let text = str::from_utf8(headers).map_err(|_| "headers are not UTF-8".to_owned())?;
    let mut parsed: Vec<(String, String)> = Vec::new();
    for line in text.lines().skip(1).filter(|line| !line.is_empty()) {
        match (line.split_once(':'), parsed.last_mut()) {
            (_, Some((_, value))) if line.starts_with(char::is_whitespace) => value.push_str(line),
            (Some((name, value)), _) if name.parse::<HeaderName>().is_ok() => {
                parsed.push((name.to_owned(), value.trim().to_owned()));
            }
            _ => return Err(format!("{line:?} is not a header")),
        }
    }
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_error_is_not_a_deleted_message() {
        assert_eq!(message_of(&json!({ "error": { "code": 404, "err_code": 10037 } })), Ok(None));
        assert!(message_of(&json!({ "error": { "code": 503, "err_code": 10008 } })).is_err());
    }

    #[test]
    fn headers_are_judged_as_by_the_client() {
        let headers = parse(b"NATS/1.0\r\na: b\r\nc:d\r\n e\r\n\r\n").unwrap();
        let headers: Vec<_> = headers.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(headers, [("a", "b"), ("c", "d e")]);
        assert_eq!(parse(b""), Ok(Vec::new()));
        let bad: [&[u8]; 3] =
            [b"NATS/1.0\r\na: \xe9\r\n", b"NATS/1.0\r\nab\r\n", b"NATS/1.0\r\na b: c\r\n"];
        for bad in bad {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }
}
