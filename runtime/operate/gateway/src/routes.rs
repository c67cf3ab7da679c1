//! The table of the node's routes, and which node answers them.

use axum::Router;
use axum::http::Uri;
use axum::routing::{MethodRouter, delete, get, post, put};

use crate::api::{
    Api, backup, bridges, chain, cluster, credentials, dead_letters, events, groups, leases,
    openapi, probes, publish, scheduled, schemas, services, state, topics,
};
use crate::error_codes;
use crate::forward::AnsweredBy;
use crate::problem::Problem;
use crate::ui;

/// First path segments that are reserved for the node. All other segments belong to users' routes.
const RESERVED: [&str; 6] = ["v1", "ui", "metrics", "livez", "readyz", "startupz"];

/// Metrics label of requests to reserved paths without a route.
const NONE: &str = "none";

type Route = (&'static str, AnsweredBy, MethodRouter<Api>);

fn table() -> Vec<Route> {
    general_routes().into_iter().chain(state_routes()).chain(schema_routes()).collect()
}

#[expect(clippy::too_many_lines, reason = "one row for each route")]
fn general_routes() -> Vec<Route> {
    use AnsweredBy::{AnyNode, Leader, NodeOfLease, UpToDateNode};
    vec![
        ("/v1/topics/{topic}/events", AnyNode, post(publish::publish)),
        ("/v1/topics/{topic}/events", UpToDateNode, get(events::read)),
        ("/v1/topics/{topic}/events/{offset}", Leader, get(events::history_at)),
        ("/v1/groups/{group}/lease", AnyNode, post(leases::lease)),
        ("/v1/leases/{lease}", NodeOfLease, post(leases::report)),
        ("/livez", AnyNode, get(probes::live)),
        ("/readyz", AnyNode, get(probes::ready)),
        ("/startupz", AnyNode, get(probes::live)),
        ("/metrics", AnyNode, get(probes::metrics)),
        ("/v1/status", AnyNode, get(probes::status)),
        ("/v1/topics", UpToDateNode, get(topics::list).post(topics::create)),
        (
            "/v1/topics/{topic}",
            UpToDateNode,
            get(topics::show).put(topics::change).delete(topics::remove),
        ),
        ("/v1/groups", Leader, get(groups::list)),
        (
            "/v1/groups/{group}",
            Leader,
            get(groups::show).put(groups::change).delete(groups::remove),
        ),
        ("/v1/groups/{group}/topics/{topic}", Leader, delete(groups::unsubscribe)),
        ("/v1/groups/{group}/dead", UpToDateNode, get(dead_letters::list_of)),
        ("/v1/groups/{group}/dead/redrive", UpToDateNode, post(dead_letters::redrive)),
        ("/v1/groups/{group}/dead/discard", UpToDateNode, post(dead_letters::discard)),
        ("/v1/groups/{group}/seek", Leader, post(groups::seek)),
        ("/v1/groups/{group}/pause", Leader, post(groups::pause)),
        ("/v1/groups/{group}/resume", Leader, post(groups::resume)),
        ("/v1/groups/{group}/forget", Leader, post(groups::forget)),
        ("/v1/groups/{group}/retrying", UpToDateNode, get(groups::retrying)),
        ("/v1/groups/{group}/retry", UpToDateNode, post(groups::retry)),
        ("/v1/groups/{group}/dead-letter", UpToDateNode, post(groups::dead_letter)),
        ("/v1/groups/{group}/dead/{topic}/{offset}", Leader, get(dead_letters::show)),
        ("/v1/groups/{group}/dead/{topic}/{offset}", UpToDateNode, put(dead_letters::edit)),
        ("/v1/dead", UpToDateNode, get(dead_letters::list)),
        ("/v1/services", AnyNode, get(services::list)),
        ("/v1/services/{group}", AnyNode, get(services::show)),
        ("/v1/events/{id}", Leader, get(events::history)),
        ("/v1/chain", Leader, get(chain::show)),
        ("/v1/services/{group}/restart", AnyNode, post(services::restart)),
        ("/v1/live", AnyNode, get(cluster::live)),
        ("/v1/nodes", AnyNode, get(cluster::nodes)),
        ("/v1/nodes/remove", Leader, post(cluster::remove)),
        ("/v1/nodes/continue-without", AnyNode, post(cluster::continue_without)),
        ("/v1/nodes/{node}/drain", AnyNode, post(cluster::drain)),
        ("/v1/instances", AnyNode, get(cluster::instances)),
        ("/v1/credentials", UpToDateNode, get(credentials::list).post(credentials::create)),
        (
            "/v1/credentials/{name}",
            UpToDateNode,
            get(credentials::show).delete(credentials::revoke),
        ),
        ("/v1/credentials/{name}/permissions", UpToDateNode, put(credentials::set_permissions)),
        ("/v1/credentials/{name}/rotate", UpToDateNode, post(credentials::rotate)),
        ("/v1/history", AnyNode, get(cluster::history)),
        ("/v1/incidents", AnyNode, get(cluster::incidents)),
        ("/v1/bridges", AnyNode, get(bridges::list)),
        ("/v1/scheduled", UpToDateNode, get(scheduled::list)),
        ("/v1/scheduled/{id}", UpToDateNode, delete(scheduled::cancel)),
        ("/v1/backup/state", UpToDateNode, get(backup::state)),
        ("/v1/backup/events", UpToDateNode, get(backup::events)),
        ("/v1/backup/rows", UpToDateNode, get(backup::rows)),
        ("/v1/backup/entries", UpToDateNode, get(backup::entries)),
        ("/v1/problems/{code}", AnyNode, get(probes::problem)),
        ("/v1/openapi.json", AnyNode, get(openapi::document)),
        ("/ui", AnyNode, get(ui::redirect)),
        ("/ui/", AnyNode, get(ui::index)),
        ("/ui/{file}", AnyNode, get(ui::file)),
    ]
}

fn state_routes() -> Vec<Route> {
    use AnsweredBy::{Leader, UpToDateNode};
    vec![
        ("/v1/groups/{group}/state", UpToDateNode, get(state::show)),
        ("/v1/groups/{group}/state", Leader, put(state::set).delete(state::remove)),
        ("/v1/groups/{group}/state/keys", UpToDateNode, get(state::keys)),
        ("/v1/groups/{group}/state/timers", UpToDateNode, get(state::timers)),
        ("/v1/groups/{group}/state/reset", Leader, post(state::reset)),
    ]
}

fn schema_routes() -> Vec<Route> {
    use AnsweredBy::UpToDateNode;
    vec![
        ("/v1/schemas", UpToDateNode, get(schemas::list)),
        ("/v1/topics/{topic}/schemas", UpToDateNode, get(schemas::show)),
        (
            "/v1/topics/{topic}/schemas/{type}",
            UpToDateNode,
            put(schemas::register).delete(schemas::remove),
        ),
        ("/v1/asyncapi", UpToDateNode, get(schemas::asyncapi)),
    ]
}

/// The router with all routes of the node, and the responses for unknown paths and methods.
pub(crate) fn router(api: Api) -> Router {
    let router = table().into_iter().fold(Router::new(), |router, (pattern, by, methods)| {
        router.route(pattern, by.wrap(methods, &api))
    });
    router.fallback(no_route).method_not_allowed_fallback(no_method).with_state(api)
}

async fn no_route(uri: Uri) -> Problem {
    Problem::new(error_codes::NO_ROUTE, format!("no route for {}", shown(&uri)))
}

async fn no_method(uri: Uri) -> Problem {
    Problem::new(error_codes::METHOD, format!("method not allowed for {}", shown(&uri)))
}

fn shown(uri: &Uri) -> String {
    uri.path().chars().take(200).collect()
}

/// Whether a path belongs to the node.
pub(crate) fn is_reserved(path: &str) -> bool {
    let first = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    RESERVED.contains(&first)
}

/// The patterns of the node's routes, the most used route first.
#[derive(Debug)]
pub(crate) struct RouteLabels {
    patterns: Vec<&'static str>,
}

impl RouteLabels {
    pub(crate) fn new() -> Self {
        Self { patterns: table().into_iter().map(|(pattern, ..)| pattern).collect() }
    }

    /// The metrics label of a reserved path: its pattern, because paths would make unbounded
    /// labels.
    pub(crate) fn of(&self, path: &str) -> &'static str {
        let found = self.patterns.iter().find(|pattern| matches(pattern, path));
        found.copied().unwrap_or(NONE)
    }
}

fn matches(pattern: &str, path: &str) -> bool {
    let (mut patterns, mut parts) = (pattern.split('/'), path.split('/'));
    loop {
        match (patterns.next(), parts.next()) {
            (None, None) => return true,
            (Some(pattern), Some(part)) if pattern.starts_with('{') && !part.is_empty() => {}
            (Some(pattern), Some(part)) if pattern == part => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use axum::body::Body;
    use axum::http::{Request, header};
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;
    use tidings_admin::Admin;
    use tidings_node::testkit::{TestCore, TestOptions};

    use super::*;

    /// Every route has its own label: each pattern is turned into a path and looked up.
    #[test]
    fn labels_follow_the_table() {
        let labels = RouteLabels::new();
        for (pattern, ..) in table() {
            let path = pattern.replace(['{', '}'], "");
            assert_eq!(labels.of(&path), pattern, "{path}");
            assert!(is_reserved(&path), "{path}");
        }
        for unknown in ["/v1", "/v1/topics/", "/v1/topics//events", "/livez/x", "/v1/nothing"] {
            assert_eq!(labels.of(unknown), NONE, "{unknown}");
            assert!(is_reserved(unknown), "{unknown}");
        }
        for theirs in ["/", "/uix", "/users", "/users/v1", "/v1x", "/analytics/signups", ""] {
            assert!(!is_reserved(theirs), "{theirs}");
        }
    }

    /// The OpenAPI document has every route below `/v1` with exactly its methods, and no other route.
    #[tokio::test]
    async fn the_openapi_document_has_every_route() {
        let node = TestCore::start(TestOptions::default()).await.unwrap();
        let api = Api::new(Admin::start(&node.handle, Arc::default()));
        let mut routed = BTreeSet::new();
        for (pattern, _, methods) in table().into_iter().filter(|it| it.0.starts_with("/v1/")) {
            // The response to an unsupported method lists the supported methods.
            let request = Request::trace("/").body(Body::empty()).unwrap();
            let service = TowerToHyperService::new(methods.with_state::<()>(api.clone()));
            let response = service.call(request).await.unwrap();
            let allowed = response.headers()[header::ALLOW].to_str().unwrap().to_lowercase();
            let allowed = allowed.split(',').filter(|method| *method != "head");
            routed.extend(allowed.map(|method| format!("{method} {pattern}")));
        }
        let document: serde_json::Value = serde_json::from_str(openapi::DOCUMENT).unwrap();
        let mut described = BTreeSet::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            let methods = item.as_object().unwrap().keys().filter(|key| *key != "parameters");
            described.extend(methods.map(|method| format!("{method} {path}")));
        }
        let different: Vec<_> = routed.symmetric_difference(&described).collect();
        assert!(different.is_empty(), "openapi.json and the route table differ in {different:?}");
    }

    /// The HTTP reference has every route.
    #[test]
    fn routes_are_documented() {
        let reference = include_str!("../../../../docs/http.md");
        for (pattern, ..) in table() {
            let is_route = |text: &str| text.split(['`', ' ', '?']).any(|word| word == pattern);
            assert!(reference.lines().any(is_route), "{pattern} is not in docs/http.md");
        }
    }
}
