//! Tells clients the URLs of all nodes, so that they survive the replacement of the nodes that they were given.
//!
//! Only a client that uses a node's own address learns them. Behind a proxy, the proxy follows the cluster, and the
//! nodes may be unreachable or private.

use axum::http::header::HOST;
use axum::http::{HeaderMap, HeaderName};
use tidings_actors::messages::peer_message::Endpoints;
use tidings_node::handle::NodeHandle;
use tidings_node::peers::endpoints::KnownEndpoints;
use tidings_types::id::NodeId;
use tokio::sync::watch;

/// Lists the URLs, separated by spaces.
pub(crate) const NODE_URLS: HeaderName = HeaderName::from_static("tidings-node-urls");

#[derive(Clone, Debug)]
pub(crate) struct NodeUrls {
    own: NodeId,
    endpoints: watch::Receiver<KnownEndpoints>,
}

impl NodeUrls {
    pub(crate) fn new(node: &NodeHandle) -> Self {
        Self { own: node.id(), endpoints: node.endpoints() }
    }

    /// The URLs for the sender of a request; `None` if it has used another address than this node's own.
    pub(crate) fn for_request(&self, request: &HeaderMap) -> Option<Vec<String>> {
        let known = self.endpoints.borrow();
        let (scheme, own) = known.get(&self.own)?.url.as_deref()?.split_once("://")?;
        if !is_same_address(request.get(HOST)?.to_str().ok()?, own, scheme) {
            return None;
        }
        // A client that uses TLS must not send its secret without it.
        let url_of = |endpoints: &Endpoints| {
            let url = endpoints.url.as_ref()?;
            (url.split_once("://")?.0 == scheme).then(|| url.clone())
        };
        Some(known.values().filter_map(url_of).collect())
    }

    /// Waits until the URLs may have changed.
    pub(crate) async fn changed(&mut self) {
        if self.endpoints.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

fn is_same_address(host_header: &str, own: &str, scheme: &str) -> bool {
    let default_port = if scheme == "https" { ":443" } else { ":80" };
    let [asked, own] = [host_header, own].map(|address| {
        let address = address.strip_suffix(default_port).unwrap_or(address);
        address.to_ascii_lowercase().replacen("localhost", "127.0.0.1", 1)
    });
    asked == own
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn only_a_direct_client_learns_urls_and_only_those_of_its_scheme() {
        let urls = ["https://127.0.0.1:443", "https://b:7270", "http://c:7270"];
        let endpoints = (1..).map(NodeId::new).zip(urls).map(|(node, url)| {
            (node, Endpoints { url: Some(url.to_owned()), instances_address: None })
        });
        let (_sender, endpoints) = watch::channel(Arc::new(endpoints.collect()));
        let node_urls = NodeUrls { own: NodeId::new(1), endpoints };
        let learned_at = |host| {
            node_urls.for_request(&HeaderMap::from_iter([(HOST, HeaderValue::from_static(host))]))
        };
        for direct in ["127.0.0.1", "localhost:443"] {
            assert_eq!(learned_at(direct).unwrap(), urls[..2]);
        }
        for proxied in ["example.org", "127.0.0.1:8443", "b:7270"] {
            assert_eq!(learned_at(proxied), None);
        }
    }
}
