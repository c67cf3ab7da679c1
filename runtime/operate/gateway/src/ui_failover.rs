//! Lets an open dashboard switch to another node when its own node dies.
//!
//! To a browser, each node is a separate origin. So the page's content security policy allows the cluster's nodes, and
//! each node answers cross-origin requests from those nodes' pages only. Such requests are authenticated like any other.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_MAX_AGE, CONTENT_SECURITY_POLICY, ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

/// Lists the origins, separated by spaces. It comes with each of the dashboard's files.
const NODES: HeaderName = HeaderName::from_static("tidings-nodes");

/// The origins at which browsers reach the cluster's nodes.
#[derive(Debug)]
pub(crate) struct NodeOrigins(Vec<String>);

impl NodeOrigins {
    pub(crate) fn new(origins: &[String]) -> Self {
        let mut all = origins.to_vec();
        for origin in origins {
            if let Some((scheme, port)) = origin.split_once("://127.0.0.1:") {
                all.push(format!("{scheme}://localhost:{port}"));
            }
        }
        Self(all)
    }

    /// The request's origin, if it comes from a node's dashboard.
    pub(crate) fn origin_of(&self, request: &HeaderMap) -> Option<HeaderValue> {
        let origin = request.get(ORIGIN)?;
        self.0.iter().any(|known| origin == known).then(|| origin.clone())
    }

    /// Tells a dashboard about the nodes, and lets it connect to them. A page that was loaded through a proxy learns
    /// nothing: the proxy does the failover, and the nodes' addresses may be private.
    pub(crate) fn announce(&self, host: &HeaderValue, response: &mut HeaderMap) -> Option<()> {
        let policy = response.get(CONTENT_SECURITY_POLICY)?.to_str().ok()?;
        let authority = format!("://{}", host.to_str().ok()?);
        if !self.0.iter().any(|origin| origin.ends_with(&authority)) {
            return None;
        }
        let origins = self.0.join(" ");
        let policy = policy.replace("connect-src", &format!("connect-src {origins}"));
        response.insert(CONTENT_SECURITY_POLICY, policy.try_into().ok()?);
        response.insert(NODES, origins.try_into().ok()?);
        Some(())
    }
}

/// Answers a browser that asks whether this origin may send a request.
pub(crate) fn preflight(origin: HeaderValue) -> Response {
    let headers = [
        (ACCESS_CONTROL_ALLOW_METHODS, "*"),
        (ACCESS_CONTROL_ALLOW_HEADERS, "authorization, content-type"),
        (ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    let mut response = (StatusCode::NO_CONTENT, headers).into_response();
    allow(origin, response.headers_mut());
    response
}

/// Lets a page from this origin read the response.
pub(crate) fn allow(origin: HeaderValue, response: &mut HeaderMap) {
    response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response.append(VARY, HeaderValue::from_static("origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origins() -> NodeOrigins {
        NodeOrigins::new(&["http://127.0.0.1:7270".to_owned()])
    }

    #[test]
    fn only_the_nodes_own_pages_may_call_across_origins() {
        let is_allowed = |origin| {
            let request = HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static(origin))]);
            origins().origin_of(&request).is_some()
        };
        assert!(is_allowed("http://127.0.0.1:7270") && is_allowed("http://localhost:7270"));
        for other in
            ["http://127.0.0.1:727", "http://localhost:3000", "https://example.org", "null"]
        {
            assert!(!is_allowed(other), "{other}");
        }
    }

    #[test]
    fn a_page_behind_a_proxy_learns_no_addresses() {
        let policy = HeaderValue::from_static("connect-src 'self'");
        let mut response = HeaderMap::from_iter([(CONTENT_SECURITY_POLICY, policy)]);
        origins().announce(&HeaderValue::from_static("example.org"), &mut response);
        assert!(!response.contains_key(NODES));
        origins().announce(&HeaderValue::from_static("localhost:7270"), &mut response);
        assert!(response.contains_key(NODES));
    }
}
