//! Handles one request to a node: access control, routing, audit records and metrics.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tidings_actors::cluster::BoxFuture;
use tidings_admin::Admin;
use tidings_api::{Permission, error_codes};
use tidings_http::connections::Connection;
use tidings_http::responder::{Audience, Client, Responder, Upgraded};
use tidings_http::routers::{Routers, check_permit, is_own};
use tidings_link::instances::Secret;
use tidings_types::quota::Quota;

use crate::access::{AccessControl, Target, authorize};
use crate::api::Api;
use crate::audit::{self, RecentBackups};
use crate::availability::{check_disk, explain_stall};
use crate::forward;
use crate::local_accounts::LocalAccounts;
use crate::node_urls::{NODE_URLS, NodeUrls};
use crate::problem::Problem;
use crate::response_memory::answer_within_memory;
use crate::routes::{DirectCall, Matched, router};
use crate::socket;
use crate::ui;
use crate::ui_failover::{self, NodeOrigins};

/// Metrics label of all users' routes, whose patterns are not known here.
const USERS: &str = "user";

/// The id of the cluster, in every response. In a request, it is the cluster that the caller means.
const CLUSTER: HeaderName = HeaderName::from_static("tidings-cluster");

/// Handles every request of the gateway.
#[derive(Debug)]
pub(crate) struct RequestHandler {
    cluster: HeaderValue,
    access: AccessControl,
    origins: NodeOrigins,
    node_urls: NodeUrls,
    api: Api,
    admin: Arc<Admin>,
    backups: RecentBackups,
    routers: Routers,
}

impl RequestHandler {
    pub(crate) fn new(
        access: AccessControl,
        origins: NodeOrigins,
        admin: Arc<Admin>,
        users: Router,
    ) -> Self {
        let api = Api::new(Arc::clone(&admin));
        let node = admin.node();
        let cluster = node.cluster_id().try_into().expect("an id has only hexadecimal digits");
        let routers = Routers::new(router(api.clone()), users, node.services_runtime().clone());
        let node_urls = NodeUrls::new(node);
        Self {
            cluster,
            access,
            origins,
            node_urls,
            api,
            admin,
            backups: RecentBackups::default(),
            routers,
        }
    }

    /// Answers a request that another node has sent to this node.
    pub(crate) async fn answer_forwarded(&self, request: Bytes) -> Vec<u8> {
        forward::answer(self.routers.own().clone(), request).await
    }

    /// Answers a request of a client, and counts it.
    async fn answer_client(&self, request: Request, client: Client<'_>) -> Response {
        let began = Instant::now();
        let (mut head, body) = request.into_parts();
        let is_operator = client.audience == Audience::Operators;
        let origin = if is_operator { self.origins.origin_of(&head.headers) } else { None };
        if head.method == Method::OPTIONS
            && let Some(origin) = origin
        {
            return ui_failover::preflight(origin);
        }
        let is_ui = is_operator && head.uri.path().starts_with("/ui/");
        let ui_host = if is_ui { head.headers.get(header::HOST).cloned() } else { None };
        let matched = Matched::of(&head.method, head.uri.path());
        let access = if is_operator {
            let admitted = self.admit(&mut head, matched, client.connection).await;
            admitted.inspect_err(|_| client.connection.give_up_permit())
        } else {
            Ok(())
        };
        // The libraries ask for them over plain HTTP. Anybody may call a probe, and must not learn them.
        let wants_urls =
            head.headers.contains_key(NODE_URLS) && matched.permission != Permission::Public;
        let node_urls = if wants_urls { self.node_urls.for_request(&head.headers) } else { None };
        let request = Request::from_parts(head, body);
        let path = request.uri().path();
        let is_own = is_own(path, client.audience);
        let label = if is_own { matched.pattern } else { USERS };
        let is_start_page =
            is_operator && path == "/" && matches!(*request.method(), Method::GET | Method::HEAD);
        let query = request.uri().query().filter(|_| is_own);
        let access = access.and_then(|()| matched.check_query(query));
        let is_refused = access.is_err();
        let access = access.and_then(|()| Ok(check_permit(path, client)?));
        let access = access.and_then(|()| match matched.route {
            Some(route) if is_own => check_disk(self.admin.node(), route),
            _ => Ok(()),
        });
        let mut response = match access {
            Err(problem) => problem.into_response(),
            Ok(()) if is_own => {
                let answer = |request| self.answer_admitted(matched, request);
                answer_within_memory(&self.api, matched, request, answer).await.into_response()
            }
            Ok(()) => self.routers.answer_users(request).await,
        };
        if is_operator && !is_refused {
            response = explain_stall(self.admin.node(), response);
            response.headers_mut().insert(CLUSTER, self.cluster.clone());
            if let Some(Ok(urls)) = node_urls.map(|urls| urls.join(" ").try_into()) {
                response.headers_mut().insert(NODE_URLS, urls);
            }
        }
        // People open the node's address in a browser. A service can have that route for itself.
        if is_start_page && (is_refused || response.status() == StatusCode::NOT_FOUND) {
            response = ui::redirect();
        }
        if let Some(origin) = origin {
            ui_failover::allow(origin, response.headers_mut());
        }
        if let Some(host) = ui_host {
            self.origins.announce(&host, response.headers_mut());
        }
        self.admin.gauges().count_request(label, response.status().as_u16(), began.elapsed());
        response
    }

    /// Checks the caller, and notes it in the request and in its connection.
    async fn admit(
        &self,
        head: &mut Parts,
        matched: Matched,
        connection: &Connection,
    ) -> Result<(), Problem> {
        let node = self.admin.node();
        let find_account = |accounts: &LocalAccounts| {
            connection.local_account(|client, server| accounts.owner_of(client, server))
        };
        let caller = self.access.check(matched.permission, &head.headers, find_account)?;
        let (caller, identity) =
            authorize(&caller, Target::of(matched, head.uri.path()), node).await?;
        if head.headers.get(CLUSTER).is_some_and(|meant| *meant != self.cluster) {
            let cluster = node.cluster_id();
            let detail = format!("the header {CLUSTER} names a cluster other than {cluster}");
            return Err(Problem::new(error_codes::OTHER_HISTORY, detail));
        }
        if let Some(secret) = caller.sent_secret() {
            connection.assign_to(secret, |n_permits| {
                let mut quota =
                    node.quotas().reservation(secret.name(), Quota::Connections, n_permits);
                quota.grow(1).map(|()| quota)
            })?;
        }
        head.extensions.insert(caller);
        head.extensions.insert(identity);
        Ok(())
    }

    /// Answers a request to the node's own routes, and records it if it is a change or a backup.
    async fn answer_admitted(&self, matched: Matched, request: Request) -> Response {
        let answer = |request| self.routers.answer_own(request);
        let recorded = matched.route.filter(|route| {
            audit::needs_record(self.admin.node(), &self.backups, *route, &request)
        });
        let direct = DirectCall::of(matched, request.uri().path());
        match (recorded, direct) {
            // Boxed, because most requests are no changes, and their futures should stay small.
            (Some(route), _) => {
                Box::pin(audit::recorded(&self.api, route, request, answer)).await.into_response()
            }
            (None, Some(direct)) => direct.answer(self.api.clone(), request).await,
            (None, None) => answer(request).await,
        }
    }
}

impl Responder for RequestHandler {
    fn answer<'a>(&'a self, request: Request, client: Client<'a>) -> BoxFuture<'a, Response> {
        Box::pin(self.answer_client(request, client))
    }

    fn serve_upgraded<'a>(&'a self, upgraded: Upgraded, client: Client<'a>) -> BoxFuture<'a, ()> {
        Box::pin(socket::serve(&self.api, self, client, upgraded))
    }

    fn revoked<'a>(&'a self, secret: &'a Secret) -> BoxFuture<'a, ()> {
        Box::pin(self.admin.node().revoked(secret))
    }

    /// Waits until the consumers have reported on all their events. Otherwise every restart would repeat those.
    fn drained(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.api.leases().drained())
    }

    fn close_streams(&self) {
        self.api.live().close();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Body;
    use tidings_admin::Recorder;
    use tidings_node::testkit::{TestCore, TestOptions};
    use tidings_types::limits::DUPLICATE_WINDOW;
    use tidings_types::name::TopicName;
    use tokio::time::{advance, sleep};

    use super::*;

    /// No task runs while the clock jumps, as in a suspension. A request that the node reads afterwards may be as old
    /// as the suspension, and its client may have stored the event through another node since.
    #[tokio::test(start_paused = true)]
    async fn a_node_that_was_suspended_for_longer_than_ids_are_remembered_refuses_them_at_first() {
        let core = TestCore::start(TestOptions::default()).await.unwrap();
        let admin = Admin::start(&core.handle, Arc::<Recorder>::default());
        core.handle.catch_up().await.unwrap();
        core.handle.publisher().topic(&TopicName::new("users").unwrap()).await.unwrap();
        let routers =
            Routers::new(router(Api::new(admin)), Router::new(), core.handle.core().clone());
        let publish = async |content_type: &str, event: &'static str| {
            let request = Request::post("/v1/topics/users/events");
            let request = request.header("content-type", content_type).body(Body::from(event));
            routers.answer_own(request.unwrap()).await.status()
        };
        let with_id = r#"{"id":"a","type":"a.v1","data":1}"#;

        advance(Duration::from_secs(60)).await;
        assert_eq!(publish("application/json", with_id).await, 201);

        advance(DUPLICATE_WINDOW).await;
        assert_eq!(publish("application/json", with_id).await, 503);
        assert_eq!(publish("application/x-ndjson", with_id).await, 503);
        assert_eq!(publish("application/json", r#"{"type":"a.v1","data":1}"#).await, 201);

        sleep(Duration::from_secs(15)).await;
        assert_eq!(publish("application/json", with_id).await, 201);
    }
}
