//! Parses path parameters, query parameters and media types.

use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Uri, header};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tidings_api::error_codes::{self, ErrorCode};
use tidings_cloudevents::json as envelope;
use tidings_types::name::{BadName, CredentialName, GroupName, ScheduleName, TopicName};
use tidings_types::offset::EventPosition;

use crate::page::Format;
use crate::problem::Problem;

/// The parameters of a path, percent-decoded.
pub(crate) struct PathParams<T>(pub(crate) T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for PathParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let path: Result<Path<T>, PathRejection> = Path::from_request_parts(parts, state).await;
        match path {
            Ok(Path(segments)) => Ok(Self(segments)),
            Err(error) => Err(Problem::new(error_codes::BAD_PATH, error.body_text())),
        }
    }
}

/// Parses the query parameters.
pub(crate) fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Problem> {
    match Query::try_from_uri(uri) {
        Ok(Query(asked)) => Ok(asked),
        Err(error) => Err(Problem::new(error_codes::BAD_QUERY, error.body_text())),
    }
}

/// Parses a name or a time in a query or a body. Clients send any text, so that only nodes need the rules.
pub(crate) fn field<T: DeserializeOwned>(
    code: &'static ErrorCode,
    name: &str,
    text: impl Into<Value>,
) -> Result<T, Problem> {
    T::deserialize(text.into()).map_err(|error| Problem::new(code, format!("{name}: {error}")))
}

pub(crate) fn topic(name: String) -> Result<TopicName, Problem> {
    TopicName::new(name).map_err(|error| bad_name("topic", &error))
}

pub(crate) fn group(name: String) -> Result<GroupName, Problem> {
    GroupName::new(name).map_err(|error| bad_name("service", &error))
}

pub(crate) fn schedule(name: String) -> Result<ScheduleName, Problem> {
    ScheduleName::new(name).map_err(|error| bad_name("schedule", &error))
}

pub(crate) fn credential(name: String) -> Result<CredentialName, Problem> {
    CredentialName::new(name).map_err(|error| bad_name("credential", &error))
}

fn bad_name(what: &str, error: &BadName) -> Problem {
    Problem::new(error_codes::BAD_PATH, format!("{what} {error}"))
}

pub(crate) fn position(text: &str) -> Result<EventPosition, Problem> {
    text.parse().map_err(|_| {
        let shown: String = text.chars().take(40).collect();
        Problem::new(
            error_codes::BAD_PATH,
            format!("offset {shown:?} is not a non-negative integer or PARTITION:OFFSET"),
        )
    })
}

/// The format of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishFormat {
    One,
    /// One event per line.
    Lines,
    /// In binary or structured mode.
    CloudEvent,
    CloudEventBatch,
}

/// Determines the format of a publish from its headers.
pub(crate) fn publish_content(headers: &HeaderMap) -> Result<PublishFormat, Problem> {
    let found = media_type(headers)?;
    if found.eq_ignore_ascii_case(envelope::BATCH) {
        return Ok(PublishFormat::CloudEventBatch);
    }
    // Binary mode can have any content type, or none. Browsers let other sites send neither this
    // header nor the content type of an envelope (CSRF).
    if headers.contains_key("ce-specversion") || envelope::is_envelope(found) {
        return Ok(PublishFormat::CloudEvent);
    }
    if found.eq_ignore_ascii_case("application/json") {
        return Ok(PublishFormat::One);
    }
    if found.eq_ignore_ascii_case("application/x-ndjson") {
        return Ok(PublishFormat::Lines);
    }
    let wanted = "application/json for one event, application/x-ndjson for many, or CloudEvents";
    Err(content_problem(found, wanted))
}

/// Requires a JSON content type. Browsers do not let other sites send one (CSRF), so such pages
/// cannot command a node on loopback.
pub(crate) fn demand_json(headers: &HeaderMap) -> Result<(), Problem> {
    let found = media_type(headers)?;
    if ["application/json", "application/schema+json"]
        .iter()
        .any(|it| found.eq_ignore_ascii_case(it))
    {
        return Ok(());
    }
    Err(content_problem(found, "application/json"))
}

fn media_type(headers: &HeaderMap) -> Result<&str, Problem> {
    if let Some(coding) = text(headers, header::CONTENT_ENCODING)
        && !coding.eq_ignore_ascii_case("identity")
    {
        let detail = "content-encoding is not supported; send the body uncompressed";
        return Err(Problem::new(error_codes::CONTENT_TYPE, detail));
    }
    if headers.get_all(header::CONTENT_TYPE).iter().count() > 1 {
        return Err(Problem::new(
            error_codes::CONTENT_TYPE,
            "content-type was sent twice; send it once",
        ));
    }
    let found = text(headers, header::CONTENT_TYPE).unwrap_or_default();
    Ok(found.split(';').next().unwrap_or_default().trim())
}

fn content_problem(found: &str, wanted: &str) -> Problem {
    let shown: String = found.chars().take(80).collect();
    let shown = if shown.is_empty() { "no content-type".to_owned() } else { format!("{shown:?}") };
    Problem::new(error_codes::CONTENT_TYPE, format!("{shown} was sent; send {wanted}"))
}

/// The format that the client accepts for a page.
pub(crate) fn page_format(headers: &HeaderMap) -> Format {
    let accepted = text(headers, header::ACCEPT).unwrap_or_default();
    let ranges = accepted.split(',').map(|range| range.split(';').next().unwrap_or_default());
    let is_accepted = |format: &Format| {
        ranges.clone().any(|range| range.trim().eq_ignore_ascii_case(format.media_type()))
    };
    [Format::Lines, Format::CloudEvents].into_iter().find(is_accepted).unwrap_or(Format::Json)
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// The size of a page, from the query parameter `limit`.
pub(crate) fn page_limit(
    limit: Option<usize>,
    default: usize,
    max: usize,
) -> Result<usize, Problem> {
    let limit = limit.unwrap_or(default);
    if !(1..=max).contains(&limit) {
        let detail = format!("`limit` is {limit}; choose 1 to {max}");
        return Err(Problem::new(error_codes::BAD_QUERY, detail));
    }
    Ok(limit)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    fn with(name: HeaderName, value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_static(value))])
    }

    #[test]
    fn content_types_are_matched_by_their_essence() {
        for (value, expected) in [
            ("application/json", Some(PublishFormat::One)),
            ("Application/JSON; charset=utf-8", Some(PublishFormat::One)),
            ("application/x-ndjson", Some(PublishFormat::Lines)),
            ("Application/CloudEvents+JSON; charset=utf-8", Some(PublishFormat::CloudEvent)),
            ("application/cloudevents-batch+json", Some(PublishFormat::CloudEventBatch)),
            ("application/x-www-form-urlencoded", None),
            ("text/plain", None),
            ("", None),
        ] {
            let found = publish_content(&with(header::CONTENT_TYPE, value));
            assert_eq!(found.ok(), expected, "{value}");
        }
        assert_eq!(publish_content(&HeaderMap::new()).unwrap_err().status(), 415);
        let mut zipped = with(header::CONTENT_TYPE, "application/json");
        zipped.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        assert_eq!(publish_content(&zipped).unwrap_err().status(), 415);
        assert_eq!(demand_json(&zipped).unwrap_err().status(), 415);
    }

    #[test]
    fn pages_are_lines_for_those_who_ask() {
        for (value, expected) in [
            ("application/x-ndjson", Format::Lines),
            ("text/html, application/x-ndjson;q=0.9", Format::Lines),
            ("*/*", Format::Json),
            ("application/json", Format::Json),
        ] {
            assert_eq!(page_format(&with(header::ACCEPT, value)), expected, "{value}");
        }
    }

    #[test]
    fn names_and_offsets_are_checked_at_the_edge() {
        for bad in ["", "Users", "../x", "a\0", "a/b"] {
            assert_eq!(topic(bad.to_owned()).unwrap_err().status(), 400, "{bad}");
            assert_eq!(group(bad.to_owned()).unwrap_err().status(), 400, "{bad}");
        }
        assert_eq!(position("17"), Ok(EventPosition::new(0, 17)));
        assert_eq!(position("3:17"), Ok(EventPosition::new(3, 17)));
        for bad in ["", "-1", "1.5", "18446744073709551616", "x", "3:", ":3", "1:2:3"] {
            assert_eq!(position(bad).unwrap_err().status(), 400, "{bad}");
        }
    }
}
