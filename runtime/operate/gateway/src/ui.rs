//! The dashboard: static files that are part of the program.
//!
//! The files contain no data, so they need no token. The page asks for the token and reads `/v1`
//! like any other client.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::sync::LazyLock;

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use tidings_api::error_codes;

use crate::problem::Problem;

/// Where browsers are sent to from `/` and `/ui`. It is relative, so it keeps the path prefix of a reverse proxy.
const HOME: &str = "ui/";
pub(crate) const INDEX: &str = "index.html";

/// The content security policy of the dashboard. The page may load only its own files, and may not turn text into HTML
/// or code. So markup in an event stays text, even if the page has a defect.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    font-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

struct UiFile {
    name: &'static str,
    content_type: &'static str,
    bytes: &'static [u8],
    /// The compressed content, unless compression saves nothing.
    gzip: Option<Bytes>,
    etag: HeaderValue,
}

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_bytes!(concat!("../ui/", $name)).as_slice())),*]
    };
}

static FILES: LazyLock<Vec<UiFile>> = LazyLock::new(|| {
    let files = files![
        "index.html",
        "icon.svg",
        "app.css",
        "pages.css",
        "work.css",
        "runs.css",
        "app.js",
        "answers-view.js",
        "backlog-view.js",
        "bridge-view.js",
        "cells-view.js",
        "chain-view.js",
        "chart.js",
        "cluster-page.js",
        "dead-letters-page.js",
        "dialogs.js",
        "dom.js",
        "event-names.js",
        "event-page.js",
        "failovers-view.js",
        "format.js",
        "history-view.js",
        "instances-view.js",
        "json.js",
        "key-page.js",
        "keys-view.js",
        "layout.js",
        "map-motion.js",
        "map-page.js",
        "map-selection.js",
        "map-view.js",
        "pager.js",
        "payload.js",
        "problems.js",
        "results.js",
        "run-dialogs.js",
        "run-page.js",
        "runs-view.js",
        "schedules-view.js",
        "search.js",
        "services-page.js",
        "state-view.js",
        "steps-view.js",
        "store.js",
        "time-scale.js",
        "topics-page.js",
        "tree-view.js",
        "types-view.js",
        "work-view.js",
        "code.woff2",
        "text.woff2",
    ];
    files.into_iter().map(|(name, bytes)| UiFile::new(name, bytes)).collect()
});

impl UiFile {
    fn new(name: &'static str, bytes: &'static [u8]) -> Self {
        let content_type = match name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "font/woff2",
        };
        let is_text = content_type != "font/woff2";
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        let etag = format!("\"{:016x}\"", hasher.finish());
        let etag = HeaderValue::from_str(&etag).expect("hexadecimal digits are valid in a header");
        Self { name, content_type, bytes, gzip: is_text.then(|| compress(bytes)), etag }
    }

    fn response(&self, request: &HeaderMap) -> Response {
        let header = HeaderValue::from_static;
        let headers = [
            (header::ETAG, self.etag.clone()),
            // The browser asks each time, and gets 304 until the program is updated.
            (header::CACHE_CONTROL, header("no-cache")),
            (header::VARY, header("accept-encoding")),
            (header::CONTENT_SECURITY_POLICY, header(CONTENT_SECURITY_POLICY)),
            (header::X_CONTENT_TYPE_OPTIONS, header("nosniff")),
            (header::REFERRER_POLICY, header("no-referrer")),
        ];
        if request.get(header::IF_NONE_MATCH) == Some(&self.etag) {
            return (StatusCode::NOT_MODIFIED, headers).into_response();
        }
        let content_type = [(header::CONTENT_TYPE, header(self.content_type))];
        match self.gzip.as_ref().filter(|_| accepts_gzip(request)) {
            Some(gzip) => {
                let encoding: [(HeaderName, _); 1] = [(header::CONTENT_ENCODING, header("gzip"))];
                (headers, content_type, encoding, gzip.clone()).into_response()
            }
            None => (headers, content_type, self.bytes).into_response(),
        }
    }
}

fn compress(bytes: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes).expect("writing to memory does not fail");
    encoder.finish().expect("writing to memory does not fail").into()
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let accepted = request.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    accepted.is_some_and(|accepted| accepted.split(',').any(|coding| coding.trim() == "gzip"))
}

pub(crate) fn file(name: &str, headers: &HeaderMap) -> Result<Response, Problem> {
    match FILES.iter().find(|file| file.name == name) {
        Some(file) => Ok(file.response(headers)),
        None => Err(Problem::new(error_codes::NO_ROUTE, "the dashboard has no such file")),
    }
}

/// Sends browsers to the dashboard.
pub(crate) fn redirect() -> Response {
    let headers = [(header::LOCATION, HeaderValue::from_static(HOME))];
    (StatusCode::TEMPORARY_REDIRECT, headers).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_served_compressed_and_once() {
        let gzip = HeaderMap::from_iter([(header::ACCEPT_ENCODING, "br, gzip".parse().unwrap())]);
        let response = file(INDEX, &gzip).unwrap();
        assert_eq!(response.headers()[header::CONTENT_ENCODING], "gzip");
        let etag = response.headers()[header::ETAG].clone();
        let known = HeaderMap::from_iter([(header::IF_NONE_MATCH, etag)]);
        assert_eq!(file(INDEX, &known).unwrap().status(), StatusCode::NOT_MODIFIED);
        let missing = file("../app.js", &HeaderMap::new());
        assert_eq!(missing.unwrap_err().status(), 404);
    }
}
