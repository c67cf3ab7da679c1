//! An encoded request that knows the type of its response.

use std::marker::PhantomData;

use bytes::Bytes;
use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;

/// Content type of one event, and of every other request.
pub const JSON: &str = "application/json";
/// Content type of several events, one per line.
pub const NDJSON: &str = "application/x-ndjson";
/// Content type of the parts of a backup.
pub const BINARY: &str = "application/octet-stream";

/// A request whose successful response is a `T` in JSON. `T` is `()` if the response is not JSON.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until a client sends it"]
pub struct Request<T> {
    pub method: Method,
    /// The path and the query, percent-encoded.
    pub path: String,
    /// The content type and the content.
    pub body: Option<(&'static str, Bytes)>,
    /// Whether its route changes nothing, whatever its method is.
    is_of_read_route: bool,
    response: PhantomData<fn() -> T>,
}

impl<T> Request<T> {
    /// A request to any path, such as a route of a service.
    pub const fn new(method: Method, path: String) -> Self {
        Self { method, path, body: None, is_of_read_route: false, response: PhantomData }
    }

    /// Whether it changes nothing, so that it can be repeated at any node.
    pub fn is_read(&self) -> bool {
        self.is_of_read_route || self.method.is_safe()
    }

    pub(crate) fn of_read_route(self, is_of_read_route: bool) -> Self {
        Self { is_of_read_route, ..self }
    }

    pub(crate) fn with_query(mut self, query: &impl Serialize) -> Self {
        let query = serde_urlencoded::to_string(query).expect("a query is a flat struct");
        if !query.is_empty() {
            self.path = format!("{}?{query}", self.path);
        }
        self
    }

    pub(crate) fn with_json(self, body: &impl Serialize) -> Self {
        self.with_body(JSON, serde_json::to_vec(body).expect("a body is always JSON").into())
    }

    /// Sets a body that is encoded already.
    pub fn with_body(self, content_type: &'static str, body: Bytes) -> Self {
        Self { body: Some((content_type, body)), ..self }
    }
}

/// Percent-encodes one path segment (RFC 3986).
pub fn segment(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_cannot_leave_their_path() {
        assert_eq!(segment("orders.eu"), "orders.eu");
        assert_eq!(segment("../a?b c/ü"), "..%2Fa%3Fb%20c%2F%C3%BC");
    }
}
