//! Parses published events: one JSON object, one per line, or CloudEvents.
//!
//! Text borrows from the body, and an event's data is stored as the bytes that were sent: checked
//! to be JSON that consumers can decode, and never encoded again.

use std::borrow::Cow;

use axum::http::HeaderMap;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::error::Category;
use tidings_api::error_codes;
use tidings_api::{EventBody, Text};
use tidings_cloudevents::attribute::TRACE_CONTEXT;
use tidings_cloudevents::{BadCloudEvent, Binding, CloudEvent, Fields};
use tidings_config::quantity::{TIME_MS_MAX, parse_time_ms};
use tidings_types::duplicate::DuplicateCheck;
use tidings_types::event::{ID_BYTES, NewEvent};
use tidings_types::layout::headers::{self, ReplyAddress};
use tidings_types::name::GroupName;

use crate::limits::{REQUEST_ENCODED_BYTES_MAX, TRACE_HEADER_BYTES_MAX};
use crate::payload::payload;
use crate::problem::Problem;
use crate::time_spec::TimeSpec;

/// A parsed event that still borrows from the body.
#[derive(Debug)]
pub(crate) struct EventRequest<'a> {
    /// Line in the body or place in a batch of CloudEvents, from 1; 0 if the body is one event.
    pub(crate) line: usize,
    /// The id of the event; absent if the client sent none.
    pub(crate) id: Option<Text<'a>>,
    kind: Text<'a>,
    key: Text<'a>,
    time_ms: Option<u64>,
    /// When the event is appended to its topic, if that is later.
    pub(crate) deliver_at: Option<TimeSpec>,
    headers: Vec<u8>,
    payload: Cow<'a, [u8]>,
}

impl EventRequest<'_> {
    fn of_cloud_event(event: CloudEvent, line: usize) -> Self {
        let Fields { id, kind, key, time_ms, headers, payload } = event.into_fields();
        let [id, kind, key] = [id, kind, key].map(|text| Text(text.into()));
        let payload = Vec::from(payload).into();
        Self { line, id: Some(id), kind, key, time_ms, deliver_at: None, headers, payload }
    }

    /// Converts to the log's form; `id` and `now_ms` are the defaults for the fields that the
    /// client left out.
    pub(crate) fn as_new<'b>(&'b self, id: &'b str, now_ms: u64) -> NewEvent<'b> {
        NewEvent {
            id: self.id.as_ref().map_or(id, |id| &id.0),
            kind: &self.kind.0,
            key: self.key.0.as_bytes(),
            time_ms: self.time_ms(now_ms),
            headers: &self.headers,
            payload: &self.payload,
        }
    }

    /// The groups that its headers name as its emitter.
    pub(crate) fn claimed_emitters(&self) -> Vec<GroupName> {
        headers::claimed_emitters(&headers::parse(&self.headers).unwrap_or_default())
    }

    /// Makes the event a request. A new id counts as chosen, because the caller may repeat the request with it.
    pub(crate) fn ask(&mut self, address: ReplyAddress<'_>, new_id: impl FnOnce() -> String) {
        self.headers = address.before(&self.headers);
        self.id.get_or_insert_with(|| Text(new_id().into()));
    }

    pub(crate) fn kind(&self) -> &str {
        &self.kind.0
    }

    pub(crate) const fn duplicate_check(&self) -> DuplicateCheck {
        DuplicateCheck::of_id(self.id.is_some())
    }

    /// The event's time: when it is delivered, if that is later.
    pub(crate) fn time_ms(&self, now_ms: u64) -> u64 {
        let deliver_at_ms = self.deliver_at.map(|time| time.future_ms(now_ms));
        deliver_at_ms.or(self.time_ms).unwrap_or(now_ms)
    }

    /// When the event is expected to reach its topic, which is not the `time` that its sender gave it.
    ///
    /// # Errors
    /// If a delay ends after the year 9999.
    pub(crate) fn appended_ms(&self, now_ms: u64) -> Result<u64, Problem> {
        let at_ms = self.deliver_at.map_or(now_ms, |time| time.future_ms(now_ms));
        if at_ms > TIME_MS_MAX {
            let detail = "deliver_at: the delay ends after the year 9999";
            return Err(self.blame(Problem::new(error_codes::BAD_EVENT, detail)));
        }
        Ok(at_ms.max(now_ms))
    }

    /// Adds this event's line to a problem.
    pub(crate) fn blame(&self, problem: Problem) -> Problem {
        if self.line == 0 { problem } else { problem.at_line(self.line) }
    }
}

/// Parses a body of one event.
pub(crate) fn read_one(body: &[u8]) -> Result<EventRequest<'_>, Problem> {
    read_object(without_mark(utf8(body, false)?), 0)
}

/// Parses a body of one event per line and skips empty lines.
///
/// # Errors
/// On the first bad line; then no event of the body is accepted.
pub(crate) fn read_lines(body: &[u8]) -> Result<Vec<EventRequest<'_>>, Problem> {
    /// No stored event is shorter, so a batch with more events is too large whatever they are.
    const EVENTS_MAX: usize = REQUEST_ENCODED_BYTES_MAX / 16;
    let mut events = Vec::new();
    for (line, at) in utf8(body, true)?.split('\n').map(without_mark).zip(1..) {
        if line.trim_ascii().is_empty() {
            continue;
        }
        if events.len() == EVENTS_MAX {
            let detail =
                format!("the batch exceeds {REQUEST_ENCODED_BYTES_MAX} bytes when it is stored");
            return Err(Problem::new(error_codes::BATCH_TOO_LARGE, detail));
        }
        events.push(read_object(line, at)?);
    }
    if events.is_empty() {
        return Err(Problem::new(error_codes::WRONG_SHAPE, "body has no event"));
    }
    Ok(events)
}

/// Parses a request in the binary, structured or batched mode of CloudEvents.
pub(crate) fn read_cloud_events(
    headers: &HeaderMap,
    body: &Bytes,
    is_batch: bool,
) -> Result<Vec<EventRequest<'static>>, Problem> {
    let mut pairs = Vec::new();
    for (name, value) in headers {
        match str::from_utf8(value.as_bytes()) {
            Ok(value) => pairs.push((name.to_string(), value.to_owned())),
            Err(_) if Binding::HTTP.attribute(name.as_str()).is_none() => {}
            Err(_) => return Err(cloud_event_problem(BadCloudEvent::Encoding(name.to_string()))),
        }
    }
    let events = Binding::HTTP.read(&pairs, body).map_err(cloud_event_problem)?;
    let numbered = events.into_iter().zip(usize::from(is_batch)..);
    Ok(numbered.map(|(event, line)| EventRequest::of_cloud_event(event, line)).collect())
}

fn cloud_event_problem(error: BadCloudEvent) -> Problem {
    match error {
        BadCloudEvent::InBatch { number, cause } => cloud_event_problem(*cause).at_line(number),
        BadCloudEvent::Envelope(error) => json_problem(&error),
        BadCloudEvent::Format(_) => Problem::new(error_codes::CONTENT_TYPE, error.to_string()),
        BadCloudEvent::BatchTooLarge { .. } => {
            Problem::new(error_codes::BATCH_TOO_LARGE, error.to_string())
        }
        _ => Problem::new(error_codes::BAD_EVENT, error.to_string()),
    }
}

/// A request's W3C Trace Context. A value is empty if it is absent or unusable.
#[derive(Debug, Default)]
pub(crate) struct TraceContext {
    parent: String,
    state: String,
}

impl TraceContext {
    pub(crate) fn new(parent: Option<String>, state: Option<String>) -> Self {
        let usable = |value: Option<String>| {
            value.filter(|it| is_usable_trace_header(it)).unwrap_or_default()
        };
        Self { parent: usable(parent), state: usable(state) }
    }

    pub(crate) fn of(request: &HeaderMap) -> Self {
        let [parent_name, state_name] = TRACE_CONTEXT;
        let values = |name| request.get_all(name).iter().filter_map(|value| value.to_str().ok());
        let Some(parent) = values(parent_name).find(|it| is_usable_trace_header(it)) else {
            return Self::default();
        };
        Self::new(Some(parent.to_owned()), Some(values(state_name).collect::<Vec<_>>().join(",")))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers().find(|(own, _)| *own == name).map(|(_, value)| value)
    }

    fn headers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let values = [self.parent.as_str(), self.state.as_str()];
        TRACE_CONTEXT.into_iter().zip(values).filter(|(_, value)| !value.is_empty())
    }
}

fn is_usable_trace_header(value: &str) -> bool {
    (1..=TRACE_HEADER_BYTES_MAX).contains(&value.len())
        && value.bytes().all(|byte| matches!(byte, b'\t' | b' '..=b'~'))
}

/// Gives the W3C Trace Context of a request to each of its events that has none of its own, as far as the
/// event and the batch have capacity for it.
pub(crate) fn inherit_trace_context(events: &mut [EventRequest<'_>], trace: &TraceContext) {
    if trace.parent.is_empty() {
        return;
    }
    let [parent_name, _] = TRACE_CONTEXT;
    let mut context = Vec::new();
    for (name, value) in trace.headers() {
        headers::put(&mut context, name, value);
    }
    let new_id = "0".repeat(ID_BYTES);
    let mut n_bytes: usize = events.iter().map(|it| it.as_new(&new_id, 0).encoded_bytes()).sum();
    for event in events {
        let own = headers::parse(&event.headers).unwrap_or_default();
        if own.iter().any(|(name, _)| name.eq_ignore_ascii_case(parent_name)) {
            continue;
        }
        n_bytes += context.len();
        if n_bytes > REQUEST_ENCODED_BYTES_MAX {
            return;
        }
        event.headers.extend(&context);
        if event.as_new(&new_id, 0).check().is_err() {
            event.headers.truncate(event.headers.len() - context.len());
        }
    }
}

/// Stores the name of the publisher with each event, as far as the event and the batch have capacity for it.
pub(crate) fn name_publisher(events: &mut [EventRequest<'_>], publisher: &str) {
    let new_id = "0".repeat(ID_BYTES);
    let mut n_bytes: usize = events.iter().map(|it| it.as_new(&new_id, 0).encoded_bytes()).sum();
    for event in events {
        let headers = headers::with_publisher(&event.headers, publisher);
        n_bytes += headers.len() - event.headers.len();
        let named = NewEvent { headers: &headers, ..event.as_new(&new_id, 0) };
        if n_bytes <= REQUEST_ENCODED_BYTES_MAX && named.check().is_ok() {
            event.headers = headers;
        }
    }
}

/// JSON from a file that was saved on Windows may start with a byte order mark.
fn without_mark(json: &str) -> &str {
    json.trim_start_matches('\u{feff}')
}

fn utf8(body: &[u8], has_lines: bool) -> Result<&str, Problem> {
    str::from_utf8(body).map_err(|error| {
        let n_valid = error.valid_up_to();
        let before = body.get(..n_valid).unwrap_or_default();
        let line = 1 + before.iter().filter(|&&byte| byte == b'\n').count();
        let detail = format!("byte {n_valid} of the body is not UTF-8");
        let problem = Problem::new(error_codes::NOT_UTF8, detail);
        if has_lines { problem.at_line(line) } else { problem }
    })
}

/// The member by which a CloudEvent is recognized.
#[derive(Deserialize)]
struct Envelope {
    #[serde(rename = "specversion")]
    _version: IgnoredAny,
}

fn read_object(json: &str, line: usize) -> Result<EventRequest<'_>, Problem> {
    let at_line = |problem: Problem| if line == 0 { problem } else { problem.at_line(line) };
    let body: EventBody<'_> = match serde_json::from_str(json) {
        Ok(body) => body,
        Err(_) if serde_json::from_str::<Vec<IgnoredAny>>(json).is_ok() => {
            let detail = "an event must be a JSON object, not a list; send a batch as application/x-ndjson, with one event on each line";
            return Err(at_line(Problem::new(error_codes::WRONG_SHAPE, detail)));
        }
        // `specversion` is no field of an event, so only CloudEvents are parsed twice.
        Err(_) if serde_json::from_str::<Envelope>(json).is_ok() => {
            let event = tidings_cloudevents::json::from_str(json);
            let event = event.map_err(|error| at_line(cloud_event_problem(error)))?;
            return Ok(EventRequest::of_cloud_event(event, line));
        }
        Err(error) => return Err(at_line(json_problem(&error))),
    };
    let time_ms = body.time.as_ref().map(|time| time_ms(&time.0)).transpose().map_err(at_line)?;
    let deliver_at = body.deliver_at.map(|text| TimeSpec::try_from(text.0.into_owned()));
    let deliver_at = deliver_at.transpose().map_err(|why| {
        at_line(Problem::new(error_codes::BAD_EVENT, format!("deliver_at: {why}")))
    })?;
    if time_ms.is_some() && deliver_at.is_some() {
        let detail = "an event with deliver_at cannot also have time; omit time";
        return Err(at_line(Problem::new(error_codes::BAD_EVENT, detail)));
    }
    let data_base64 = body.data_base64.as_ref().map(|text| &*text.0);
    let payload = payload(body.data, data_base64).map_err(at_line)?;
    let pairs = body.headers.iter().flat_map(|pairs| &pairs.0);
    let pairs = pairs.map(|(name, value)| (&*name.0, &*value.0));
    Ok(EventRequest {
        line,
        id: body.id,
        kind: body.kind,
        key: body.key.unwrap_or_default(),
        time_ms,
        deliver_at,
        headers: headers::encode(pairs).map_err(|error| at_line(error.into()))?,
        payload,
    })
}

/// Parses a request body that must be a JSON object.
pub(crate) fn parse_object<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    let body = without_mark(utf8(body, false)?);
    // serde would take a list for the fields in their order.
    if body.trim_ascii_start().starts_with('[') {
        let detail = "the body must be a JSON object, not a list";
        return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
    }
    serde_json::from_str(body).map_err(|error| json_problem(&error))
}

/// Distinguishes invalid JSON from valid JSON with unexpected fields.
pub(crate) fn json_problem(error: &serde_json::Error) -> Problem {
    let code = match error.classify() {
        Category::Data => error_codes::WRONG_SHAPE,
        Category::Syntax | Category::Eof | Category::Io => error_codes::NOT_JSON,
    };
    Problem::new(code, error.to_string())
}

fn time_ms(time: &str) -> Result<u64, Problem> {
    parse_time_ms(time).map_err(|why| Problem::new(error_codes::BAD_EVENT, format!("time: {why}")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{Strategy as _, any, prop_assert_eq, proptest};
    use serde_json::json;
    use tidings_api::json::DEPTH_MAX;
    use tidings_types::limits::HEADERS_BYTES_MAX;

    use super::*;

    #[test]
    fn a_list_is_not_taken_for_the_fields_of_an_object() {
        #[derive(Debug, serde::Deserialize)]
        struct Body {
            name: String,
        }
        assert_eq!(parse_object::<Body>(br#" {"name": "a"}"#).unwrap().name, "a");
        let problem = parse_object::<Body>(br#" ["a"]"#).unwrap_err();
        assert_eq!(problem.code().code, error_codes::WRONG_SHAPE.code);
    }

    fn code(result: Result<EventRequest<'_>, Problem>) -> &'static str {
        result.unwrap_err().code().code
    }

    /// Only data that no consumer can decode is refused: brackets in strings do not count.
    #[test]
    fn data_that_cannot_be_decoded_is_refused() {
        let nested = |n: usize| format!("{}{}", r#"{"a]\\":["#.repeat(n / 2), "]}".repeat(n / 2));
        let body = |data: &str| format!(r#"{{"type":"a","data":{data}}}"#);
        let list = |n| format!("{}{}", "[".repeat(n), "]".repeat(n));
        for data in [list(DEPTH_MAX), nested(126), json!("[{".repeat(500)).to_string()] {
            assert!(serde_json::from_str::<serde_json::Value>(&data).is_ok());
            assert!(read_one(body(&data).as_bytes()).is_ok(), "{data}");
        }
        for data in [list(DEPTH_MAX + 1), nested(128), list(100_000)] {
            assert!(serde_json::from_str::<serde_json::Value>(&data).is_err());
            assert_eq!(code(read_one(body(&data).as_bytes())), "T0120");
        }
    }

    #[test]
    fn an_event_is_taken_as_it_came() {
        let body = r#"{"id":"e-1","type":"user.signed_up.v1","key":"u\"1",
            "time":"2026-01-02T03:04:05.678Z","headers":[["a","b"]],"data":{"x": [1, 2.50]},
            "partition":3,"offset":7}"#;
        let request = read_one(body.as_bytes()).unwrap();
        let event = request.as_new("unused", 1);
        assert_eq!((event.id, event.kind), ("e-1", "user.signed_up.v1"));
        assert_eq!(event.key, b"u\"1");
        assert_eq!(event.time_ms, 1_767_323_045_678);
        assert_eq!(headers::parse(event.headers), Ok(vec![("a", "b")]));
        // The data keeps every byte: 2.50 stays 2.50.
        assert_eq!(event.payload, br#"{"x": [1, 2.50]}"#);
        assert!(matches!(&request.id, Some(Text(Cow::Borrowed(_)))));
    }

    #[test]
    fn the_name_of_the_publisher_makes_no_event_too_large() {
        let value = "x".repeat(HEADERS_BYTES_MAX - 5);
        let body = json!({"type": "a", "data": 1, "headers": [["h", value]]}).to_string();
        let mut events = read_lines(body.as_bytes()).unwrap();
        name_publisher(&mut events, "shop");
        assert!(events[0].as_new("e-1", 0).check().is_ok());
    }

    #[test]
    fn what_is_absent_stands_in() {
        let request = read_one(br#"{"type":"a","data":null,"key":null}"#).unwrap();
        let event = request.as_new("fresh", 5);
        assert_eq!((event.id, event.key, event.time_ms), ("fresh", &b""[..], 5));
        assert_eq!((event.headers, event.payload), (&b""[..], &b"null"[..]));
    }

    #[test]
    fn bad_objects_are_told_apart() {
        for not_json in [
            "",
            "{",
            "[",
            "{\"type\":\"a\",\"data\":{}",
            r#"{"type":"a","data":1} {}"#,
            "{\"data\":tru}",
        ] {
            assert_eq!(code(read_one(not_json.as_bytes())), "T0201", "{not_json}");
        }
        for wrong_shape in [
            "[]",
            "7",
            "{}",
            r#"{"data":1}"#,
            r#"{"type":7,"data":1}"#,
            r#"{"type":"a","data":1,"tpye":1}"#,
            r#"{"type":"a","type":"b","data":1}"#,
            r#"{"type":"a","data":1,"key":5}"#,
        ] {
            assert_eq!(code(read_one(wrong_shape.as_bytes())), "T0203", "{wrong_shape}");
        }
        let refused = read_one(br#"{"type":"a","data":1,"headers":{"a":"b"}}"#).unwrap_err();
        assert!(refused.detail().contains("headers as a list of pairs"), "{}", refused.detail());
        for time in ["yesterday", "2026-01-02", "1969-12-31T23:59:59Z", ""] {
            let body = json!({"type": "a", "data": 1, "time": time}).to_string();
            assert_eq!(code(read_one(body.as_bytes())), "T0120", "{time}");
        }
        let long = "x".repeat(HEADERS_BYTES_MAX);
        let body = json!({"type": "a", "data": 1, "headers": [["a", long]]}).to_string();
        assert_eq!(code(read_one(body.as_bytes())), "T0120");
        assert_eq!(code(read_one(b"{\"type\":\"a\",\"data\":\"\xc0\xa0\"}")), "T0202");
        // Deeply nested JSON is refused without recursion.
        let bomb = format!("{{\"type\":\"a\",\"data\":{}", "[".repeat(1_000_000));
        assert_eq!(code(read_one(bomb.as_bytes())), "T0201");
    }

    /// A batch is all or nothing, and the error names the line: line 7 of 10 is bad here.
    #[test]
    fn the_bad_line_is_named() {
        let good = r#"{"type":"a","data":1}"#;
        let mut lines = [good; 10];
        let body = lines.join("\n") + "\r\n\n";
        let events = read_lines(body.as_bytes()).unwrap();
        assert_eq!(
            events.iter().map(|event| event.line).collect::<Vec<_>>(),
            (1..11).collect::<Vec<_>>()
        );

        for (bad, status) in [("{\"type\":", 400), ("{\"data\":1}", 422), ("x", 400)] {
            lines[6] = bad;
            let problem = read_lines(lines.join("\n").as_bytes()).unwrap_err();
            assert_eq!(problem.status(), status, "{bad}");
            assert_eq!(problem.line(), Some(7), "{}", problem.detail());
        }
        lines[6] = good;
        let mut bytes = lines.join("\n").into_bytes();
        bytes[6 * (good.len() + 1) + 3] = 0xff;
        let problem = read_lines(&bytes).unwrap_err();
        assert_eq!(problem.status(), 400);
        assert_eq!(problem.line(), Some(7), "{}", problem.detail());
        assert_eq!(read_lines(b" \n\n").unwrap_err().code(), error_codes::WRONG_SHAPE);
    }

    proptest! {
        /// Arbitrary bytes give a result and never a panic.
        #[test]
        fn any_bytes_are_answered(bytes in any::<Vec<u8>>()) {
            let _ = read_one(&bytes);
            let _ = read_lines(&bytes);
        }

        /// Published events are read back with the same content.
        #[test]
        fn events_round_trip(
            words in proptest::collection::vec(any::<String>(), 3),
            data in any::<f64>().prop_filter("JSON has no such number", |n| n.is_finite()),
        ) {
            let body = json!({"id": words[0], "type": words[1], "key": words[2], "data": data});
            let body = body.to_string();
            let request = read_one(body.as_bytes()).expect("made by serde_json");
            let event = request.as_new("", 0);
            prop_assert_eq!(event.id, &words[0]);
            prop_assert_eq!(event.kind, &words[1]);
            prop_assert_eq!(event.key, words[2].as_bytes());
            prop_assert_eq!(event.payload, serde_json::to_vec(&data).expect("a number"));
        }
    }
}
