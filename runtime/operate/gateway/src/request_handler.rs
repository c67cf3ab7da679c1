//! Handles one request: access control, routing, metrics, and a response even after a panic.

use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tidings_actors::instance::handle::InstanceHandle;
use tidings_actors::process::ProcessHandle;
use tidings_admin::Admin;
use tidings_api::routes::Route;

use crate::access::{AccessControl, authorize};
use crate::api::Api;
use crate::audit::{self, RecentBackups};
use crate::connections::Connection;
use crate::error_codes;
use crate::forward;
use crate::instance;
use crate::problem::Problem;
use crate::routes::{Matched, is_reserved, router};
use crate::ui;
use crate::user_routes::{UserRoutes, trace_parent};

/// Metrics label of all users' routes, whose patterns are not known here.
const USERS: &str = "user";

/// The id of the cluster, in every response. In a request, it is the cluster that the caller means.
const CLUSTER: HeaderName = HeaderName::from_static("tidings-cluster");

/// Routes that are answered even if the node has no room for more clients: they say why.
const MONITORING: [Route; 5] =
    [Route::Livez, Route::Readyz, Route::Startupz, Route::Metrics, Route::ShowStatus];

/// The clients that can reach the port that a request came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Programs and people with access to the node's own API.
    Operators,
    /// Everybody. They get only users' routes.
    Everybody,
}

/// Handles every request of the gateway.
#[derive(Debug)]
pub(crate) struct RequestHandler {
    /// The API of a node. `None` in an instance, whose probes and routes are open to everybody who reaches the port.
    api: Option<NodeApi>,
    ours: TowerToHyperService<Router>,
    users: UserRoutes,
}

/// The parts that only the gateway of a node has.
#[derive(Debug)]
struct NodeApi {
    cluster: HeaderValue,
    access: AccessControl,
    handlers: Api,
    admin: Arc<Admin>,
    backups: RecentBackups,
}

impl NodeApi {
    /// Checks the caller, and notes it in the request and in its connection.
    async fn admit(
        &self,
        head: &mut Parts,
        matched: Matched,
        connection: &Connection,
    ) -> Result<(), Problem> {
        let caller = self.access.check(matched.permission, &head.headers)?;
        let (caller, identity) = authorize(caller, matched, &head.uri, self.admin.node()).await?;
        if head.headers.get(CLUSTER).is_some_and(|meant| *meant != self.cluster) {
            let cluster = self.admin.node().cluster_id();
            let detail = format!("the header {CLUSTER} names another cluster than {cluster}");
            return Err(Problem::new(error_codes::OTHER_HISTORY, detail));
        }
        if let Some(secret) = caller.sent_secret() {
            connection.assign_to(secret, self.admin.node().shares())?;
        }
        head.extensions.insert(caller);
        head.extensions.insert(identity);
        Ok(())
    }
}

impl RequestHandler {
    pub(crate) fn new(access: AccessControl, admin: Arc<Admin>, users: Router) -> Self {
        let api = Api::new(Arc::clone(&admin));
        let node = admin.node().clone();
        let cluster = node.cluster_id().try_into().expect("an id has only hexadecimal digits");
        let backups = RecentBackups::default();
        let parts = NodeApi { cluster, access, handlers: api.clone(), admin, backups };
        Self { api: Some(parts), ..Self::with(router(api), &node, users) }
    }

    pub(crate) fn of_instance(instance: &InstanceHandle, users: Router) -> Self {
        Self::with(instance::router(instance.clone()), instance, users)
    }

    fn with(ours: Router, process: &ProcessHandle, users: Router) -> Self {
        let users = UserRoutes::new(users, process.services_runtime().clone());
        Self { api: None, ours: TowerToHyperService::new(ours), users }
    }

    /// Answers a request that another node has sent to this node.
    pub(crate) async fn answer_forwarded(&self, request: Bytes) -> Vec<u8> {
        forward::answer(self.ours.clone(), request).await
    }

    /// Waits until the consumers of a draining node have reported on all their events.
    pub(crate) async fn wait_for_reports(&self) {
        if let Some(api) = &self.api {
            api.handlers.leases().drained().await;
        }
    }

    /// Resolves when a connection has ended with its credential.
    pub(crate) async fn revoked(&self, connection: &Connection) {
        match &self.api {
            Some(api) => connection.revoked(api.admin.node()).await,
            None => std::future::pending().await,
        }
    }

    /// Ends responses that would never end by themselves.
    pub(crate) fn close_streams(&self) {
        self.api.iter().for_each(|api| api.handlers.live().close());
    }

    /// Answers a request to the node's own routes, and records it if it is a change or a backup.
    async fn answer_admitted(&self, matched: Matched, request: Request) -> Response {
        let answer = |request| answer_ours(&self.ours, request);
        let recorded = self.api.as_ref().zip(matched.route).filter(|(api, route)| {
            audit::needs_record(api.admin.node(), &api.backups, *route, &request)
        });
        match recorded {
            // Boxed, because most requests are no changes, and their futures should stay small.
            Some((api, route)) => Box::pin(audit::recorded(&api.handlers, route, request, answer))
                .await
                .into_response(),
            None => answer(request).await,
        }
    }

    /// Answers a request, and always gives a response. On a connection without a permit, only monitoring is served.
    pub(crate) async fn answer(
        &self,
        request: hyper::Request<Incoming>,
        audience: Audience,
        connection: &Connection,
        has_permit: bool,
    ) -> Response {
        let began = Instant::now();
        let (mut head, body) = request.into_parts();
        let api = self.api.as_ref().filter(|_| audience == Audience::Operators);
        let matched = Matched::of(&head.method, head.uri.path());
        let access = match api {
            Some(api) => api
                .admit(&mut head, matched, connection)
                .await
                .inspect_err(|_| connection.give_up_permit()),
            None => Ok(()),
        };
        let request = Request::from_parts(head, Body::new(body));
        let path = request.uri().path();
        let is_ours = audience == Audience::Operators && is_reserved(path);
        let label = if is_ours { matched.pattern } else { USERS };
        let is_start_page =
            api.is_some() && path == "/" && matches!(*request.method(), Method::GET | Method::HEAD);
        let query = request.uri().query().filter(|_| is_ours);
        let access = access.and_then(|()| matched.check_query(query));
        let is_refused = access.is_err();
        let mut response = match access {
            Err(problem) => problem.into_response(),
            Ok(())
                if !(has_permit || is_ours && MONITORING.map(Route::pattern).contains(&path)) =>
            {
                let detail =
                    "the node has no free connection or file descriptor for another client";
                Problem::new(error_codes::TOO_MANY_REQUESTS, detail).into_response()
            }
            Ok(()) if is_ours => self.answer_admitted(matched, request).await,
            Ok(()) => self.users.answer(request).await,
        };
        if let Some(api) = api.filter(|_| !is_refused) {
            response.headers_mut().insert(CLUSTER, api.cluster.clone());
        }
        // People open the node's address in a browser. A service can have that route for itself.
        if is_start_page && (is_refused || response.status() == StatusCode::NOT_FOUND) {
            response = ui::redirect();
        }
        if let Some(api) = &self.api {
            api.admin.count_request(label, response.status().as_u16(), began.elapsed());
        }
        response
    }
}

async fn answer_ours(ours: &TowerToHyperService<Router>, request: Request) -> Response {
    let may_have_stored = request.method() == Method::POST;
    match unless_panic(trace_parent(&request).around(pin!(ours.call(request)))).await {
        Some(Ok(response)) => response,
        None if may_have_stored => {
            let detail = "node panicked on this request; it may have been carried out";
            Problem::new(error_codes::NO_ANSWER, detail).into_response()
        }
        None => {
            Problem::new(error_codes::DEFECT, "panic while handling the request").into_response()
        }
    }
}

/// Awaits a future, and returns `None` if it panics. It is not polled again, so its inconsistent state is never seen.
async fn unless_panic<T>(
    future: impl Future<Output = Result<T, Infallible>>,
) -> Option<Result<T, Infallible>> {
    let mut future = pin!(future);
    std::future::poll_fn(|ctx| {
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(ctx)));
        match polled {
            Ok(poll) => poll.map(Some),
            Err(_) => Poll::Ready(None),
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::routing::post;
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
        let ours = TowerToHyperService::new(router(Api::new(admin)));
        let publish = async |content_type: &str, event: &'static str| {
            let request = Request::post("/v1/topics/users/events");
            let request = request.header("content-type", content_type).body(Body::from(event));
            answer_ours(&ours, request.unwrap()).await.status()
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

    /// A panic in our code gets a response too, which after a POST does not claim "not stored".
    #[tokio::test]
    async fn panics_are_answered() {
        async fn panics() -> &'static str {
            tokio::task::yield_now().await;
            panic!("a defect")
        }
        let ours = TowerToHyperService::new(Router::new().route("/", post(panics).get(panics)));
        for (request, status) in [(Request::post("/"), 504), (Request::get("/"), 500)] {
            let response = answer_ours(&ours, request.body(Body::empty()).unwrap()).await;
            assert_eq!(response.status(), status);
        }
    }
}
