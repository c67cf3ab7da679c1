//! Gives each route of `tidings_api::routes` its handler and the node that answers, and finds the route of a request.

use std::pin::Pin;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::on;
use tidings_api::error_codes;
use tidings_api::routes::{self, Route};
use tidings_api::{Endpoint, Permission};
use tidings_http::routers::{answer_guarded, is_reserved};

use crate::answered_by::AnsweredBy;
use crate::api::{
    Api, Call, Reply, answers, backup, bridges, cancellations, cells, chain, cluster, credentials,
    dead_letters, entries, erasures, events, files, history, leases, probes, publish, replies,
    reports, runs, scheduled, schedules, schemas, services, socket, state, steps, supervisors,
    test_mode, topics, watch, work, workflows,
};
use crate::params::PathParams;
use crate::problem::Problem;

/// Metrics label of requests to reserved paths without a route.
pub(crate) const NONE: &str = "none";

/// The handler of a route. All handlers have this one type, so that the generic code of axum is compiled once.
type Handler = fn(Api, Vec<(String, String)>, Request) -> Answer;
type Answer = Pin<Box<dyn Future<Output = Result<Response, Problem>> + Send>>;

/// Assigns each route its handler, and the node that answers it. It compiles only if each route has a handler, with the
/// request and the response of that route.
macro_rules! handlers {
    ($($route:ident: $by:ident, $handler:path;)*) => {
        fn handler_of(route: Route) -> (AnsweredBy, Handler) {
            match route {$(
                Route::$route => (AnsweredBy::$by, |api, params, request| Box::pin(async {
                    let call = Call::<routes::$route>::new(Route::$route, params, request)?;
                    let reply: Reply<<routes::$route as Endpoint>::Response> = $handler(api, call).await?;
                    Ok(reply.into_response())
                })),
            )*}
        }
    };
}

handlers! {
    Publish: AnyNode, publish::publish;
    WaitForReply: UpToDateNode, replies::wait;
    ReadEvents: UpToDateNode, events::read;
    ShowEventAt: Leader, events::history_at;
    ListResults: Leader, work::results;
    ShowEvent: Leader, events::history;
    ShowChain: Leader, chain::show;
    ExportState: UpToDateNode, backup::state;
    ExportEvents: UpToDateNode, backup::events;
    ExportRows: UpToDateNode, backup::rows;
    ExportEntries: UpToDateNode, backup::entries;
    ExportRetractions: UpToDateNode, backup::retractions;
    RecordBackup: AnyNode, backup::record;
    ListScheduled: UpToDateNode, scheduled::list;
    CancelScheduled: UpToDateNode, scheduled::cancel;
    Lease: AnyNode, leases::lease;
    Report: AnyNode, reports::report;
    OpenSteps: AnyNode, steps::open;
    RecordStep: AnyNode, steps::record;
    ReadActivation: AnyNode, workflows::read_activation;
    // The two reads of handlers catch up by themselves, and only if they must.
    ReadAnswers: AnyNode, answers::read;
    ReadEntries: AnyNode, entries::read;
    ShowStoredTime: UpToDateNode, state::stored_time;
    StopClient: AnyNode, leases::stop_client;
    OpenSocket: AnyNode, socket::open;
    ListTopics: UpToDateNode, topics::list;
    CreateTopic: UpToDateNode, topics::create;
    ShowTopic: UpToDateNode, topics::show;
    ChangeTopic: UpToDateNode, topics::change;
    RemoveTopic: UpToDateNode, topics::remove;
    GiveUpEvents: UpToDateNode, topics::give_up;
    ListServices: Leader, services::list;
    ShowService: Leader, services::show;
    WaitUntilSettled: UpToDateNode, state::wait;
    ChangeService: Leader, services::change;
    RemoveService: Leader, services::remove;
    RenameService: Leader, services::rename;
    PauseService: Leader, services::pause;
    ResumeService: Leader, services::resume;
    Seek: Leader, services::seek;
    Unsubscribe: Leader, services::unsubscribe;
    ForgetType: Leader, services::forget;
    ListWork: Leader, work::list;
    ListRetrying: UpToDateNode, services::retrying;
    CancelEvents: AnyNode, cancellations::cancel;
    Retry: UpToDateNode, services::retry;
    ShowState: UpToDateNode, state::show;
    SetState: Leader, state::set;
    RemoveState: Leader, state::remove;
    // These four catch up by themselves.
    ReadChanges: AnyNode, history::changes;
    ShowPastState: AnyNode, history::past_state;
    WatchKey: AnyNode, watch::stream;
    WaitForUpdates: AnyNode, watch::updates;
    ReportOldReader: AnyNode, state::old_reader;
    ListStates: UpToDateNode, state::keys;
    ListTimers: UpToDateNode, state::timers;
    ResetState: Leader, state::reset;
    ListRuns: Leader, runs::list;
    ShowRun: Leader, runs::show;
    WaitForRun: UpToDateNode, runs::result;
    ResumeRun: UpToDateNode, runs::resume;
    RestartRun: UpToDateNode, runs::restart;
    AddDeadLetter: UpToDateNode, services::dead_letter;
    ListDeadLetters: UpToDateNode, dead_letters::list;
    ListServiceDeadLetters: UpToDateNode, dead_letters::list_of;
    ShowDeadLetter: Leader, dead_letters::show;
    EditDeadLetter: UpToDateNode, dead_letters::edit;
    Redrive: UpToDateNode, dead_letters::redrive;
    Discard: UpToDateNode, dead_letters::discard;
    Erase: Leader, erasures::erase;
    ListErasures: UpToDateNode, erasures::list;
    ListSupervisors: AnyNode, supervisors::list;
    ShowSupervisors: AnyNode, supervisors::show;
    RestartService: AnyNode, supervisors::restart;
    ListInstances: AnyNode, cluster::instances;
    ListBridges: AnyNode, bridges::list;
    RetryRejected: AnyNode, bridges::retry;
    ListSchedules: UpToDateNode, schedules::list;
    ShowSchedule: UpToDateNode, schedules::show;
    SetSchedule: UpToDateNode, schedules::set;
    RemoveSchedule: Leader, schedules::remove;
    RunSchedule: UpToDateNode, schedules::run;
    ShowCaller: AnyNode, credentials::caller;
    ListCredentials: UpToDateNode, credentials::list;
    CreateCredential: UpToDateNode, credentials::create;
    ShowCredential: UpToDateNode, credentials::show;
    RevokeCredential: UpToDateNode, credentials::revoke;
    SetPermissions: UpToDateNode, credentials::set_permissions;
    SetExpiry: UpToDateNode, credentials::set_expiry;
    RotateCredential: UpToDateNode, credentials::rotate;
    ListSchemas: UpToDateNode, schemas::list;
    ShowSchemas: UpToDateNode, schemas::show;
    RegisterSchema: UpToDateNode, schemas::register;
    RemoveSchemas: UpToDateNode, schemas::remove;
    DescribeEvents: UpToDateNode, schemas::asyncapi;
    ShowStatus: AnyNode, probes::status;
    Watch: AnyNode, cluster::live;
    ListNodes: AnyNode, cluster::nodes;
    DrainNode: AnyNode, cluster::drain;
    RemoveNodes: Leader, cluster::remove;
    ContinueWithout: AnyNode, cluster::continue_without;
    ShowHistory: AnyNode, cluster::history;
    ListIncidents: AnyNode, cluster::incidents;
    ExplainCode: AnyNode, probes::problem;
    DescribeApi: AnyNode, files::openapi;
    ListCells: Leader, cells::list;
    MovePartitions: Leader, cells::move_partitions;
    AbortMoves: Leader, cells::abort;
    RetireCell: Leader, cells::retire;
    AdvanceTime: AnyNode, test_mode::advance;
    Livez: AnyNode, probes::live;
    Startupz: AnyNode, probes::live;
    Readyz: AnyNode, probes::ready;
    Metrics: AnyNode, probes::metrics;
    ToDashboard: AnyNode, files::to_dashboard;
    Dashboard: AnyNode, files::dashboard;
    DashboardFile: AnyNode, files::dashboard_file;
}

/// The router with all routes of the node, and the responses for unknown paths and methods.
pub(crate) fn router(api: Api) -> Router {
    let router = Route::ALL.iter().fold(Router::new(), |router, &route| {
        let (by, handler) = handler_of(route);
        let handler = move |State(api), PathParams(params), request| handler(api, params, request);
        let method = route.method().try_into().expect("the table has only standard methods");
        router.route(route.pattern(), by.wrap(on(method, handler), &api))
    });
    router.fallback(no_route).method_not_allowed_fallback(no_method).with_state(api)
}

/// A call of a handler that skips the router. A request of a single job finds the caches of the CPU cold, and the
/// router would only find again what [`Matched`] knows.
pub(crate) struct DirectCall {
    handler: Handler,
    params: Vec<(String, String)>,
}

impl DirectCall {
    /// The call for a publish, a lease, a report, a step or a read of entries. Other requests need the router.
    pub(crate) fn of(matched: Matched, path: &str) -> Option<Self> {
        let route = matched.route?;
        let param = match route {
            Route::Publish => "{topic}",
            Route::Lease
            | Route::Report
            | Route::OpenSteps
            | Route::RecordStep
            | Route::ReadEntries
            | Route::ReadActivation => "{service}",
            _ => return None,
        };
        let value = matched.param(path, param);
        let needs_no_decoding = !value.is_empty() && !value.contains('%');
        let (by, handler) = handler_of(route);
        let params = vec![(param.trim_matches(['{', '}']).to_owned(), value.to_owned())];
        (needs_no_decoding && by == AnsweredBy::AnyNode).then_some(Self { handler, params })
    }

    pub(crate) async fn answer(self, api: Api, request: Request) -> Response {
        let Self { handler, params } = self;
        let answer =
            |request: Request| async move { handler(api, params, request).await.into_response() };
        answer_guarded(request, answer).await
    }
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

/// The facts that the route table has about a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Matched {
    /// The route; `None` for an unknown path or method.
    pub(crate) route: Option<Route>,
    /// The pattern of the path. It is also the label in metrics, because paths would make unbounded labels.
    pub(crate) pattern: &'static str,
    pub(crate) permission: Permission,
}

impl Matched {
    pub(crate) fn of(method: &Method, path: &str) -> Self {
        let table = if is_reserved(path) { Route::ALL } else { &[] };
        let mut routes = table.iter().copied().filter(|it| matches(it.pattern(), path)).peekable();
        let first = routes.peek().copied();
        let route = routes.find(|it| it.method() == method);
        let permission = match (route, first.map(Route::permission)) {
            (Some(route), _) => route.permission(),
            // Neither `HEAD /livez` nor a missing file of the dashboard needs a token.
            (None, Some(Permission::Public)) => Permission::Public,
            (None, _) if path.starts_with(Route::Dashboard.pattern()) => Permission::Public,
            (None, _) => Permission::Admin,
        };
        Self { route, pattern: first.map_or(NONE, Route::pattern), permission }
    }

    /// Whether it only looks at the cluster, and is answered also without a leader.
    pub(crate) fn is_monitoring(self) -> bool {
        self.route.is_some_and(|it| {
            it.method() == Method::GET
                && it.permission() != Permission::KeyReader
                && handler_of(it).0 == AnsweredBy::AnyNode
        })
    }

    /// The segment of the path for a parameter such as `{service}`. It is empty, and so no name, if there is none.
    pub(crate) fn param<'a>(self, path: &'a str, name: &str) -> &'a str {
        let mut segments = self.pattern.split('/').zip(path.split('/'));
        segments.find(|(own, _)| *own == name).map_or("", |(_, segment)| segment)
    }

    /// Refuses a query if the route takes none: a command must not ignore a `dry_run` or a `topic`. The other routes
    /// refuse unknown parameters when they parse their query.
    pub(crate) fn check_query(self, query: Option<&str>) -> Result<(), Problem> {
        let route = self.route.filter(|route| route.is_versioned() && !route.has_query());
        let Some((route, query)) = route.zip(query.filter(|it| !it.is_empty())) else {
            return Ok(());
        };
        let name: String =
            query.chars().take_while(|it| !matches!(it, '=' | '&')).take(80).collect();
        let route = format!("{} {}", route.method(), self.pattern);
        let detail =
            format!("unknown parameter `{name}`: {route} takes no query; nothing was done");
        Err(Problem::new(error_codes::BAD_QUERY, detail))
    }
}

/// Whether a route may wait for this node's replica, while any other node could answer it instead. Leases have their own
/// check, which also covers the requests that other nodes forward.
pub(crate) fn needs_own_replica(route: Route) -> bool {
    matches!(
        route,
        Route::Publish
            | Route::ReadAnswers
            | Route::ReadEntries
            | Route::ReadChanges
            | Route::ShowPastState
            | Route::WaitForUpdates
            | Route::CancelEvents
    ) || handler_of(route).0 == AnsweredBy::UpToDateNode
}

/// Each request tries many patterns. They begin alike, so the comparison starts at the end.
fn matches(pattern: &str, path: &str) -> bool {
    let mut patterns = pattern.as_bytes().rsplit(|&byte| byte == b'/');
    let mut parts = path.as_bytes().rsplit(|&byte| byte == b'/');
    loop {
        match (patterns.next(), parts.next()) {
            (None, None) => return true,
            // An empty name within the path matches, so that its error is about the name.
            (Some(pattern), Some(_)) if pattern.starts_with(b"{") && !path.ends_with('/') => {}
            (Some(pattern), Some(part)) if pattern == part => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;
    use crate::limits;

    /// A script with an unset variable must not be told that it needs the token of an operator.
    #[test]
    fn an_empty_name_keeps_the_permission_of_its_route() {
        let matched = Matched::of(&Method::POST, "/v1/topics//events");
        assert_eq!(matched.permission, Permission::Publisher);
    }

    #[test]
    fn only_the_plain_requests_of_a_job_skip_the_router() {
        let params = |method: Method, path: &str| {
            DirectCall::of(Matched::of(&method, path), path).map(|it| it.params)
        };
        for (path, name, value) in [
            ("/v1/topics/orders/events", "topic", "orders"),
            ("/v1/services/billing/lease", "service", "billing"),
            ("/v1/services/billing/report", "service", "billing"),
        ] {
            assert_eq!(params(Method::POST, path), Some(vec![(name.to_owned(), value.to_owned())]));
            assert_eq!(params(Method::GET, path), None, "{path}");
        }
        for path in ["/v1/topics/%6f/events", "/v1/topics//events"] {
            assert_eq!(params(Method::POST, path), None, "{path}");
        }
    }

    /// Every route has its own label: each pattern is turned into a path and looked up.
    #[test]
    fn labels_follow_the_table() {
        for pattern in Route::ALL.iter().map(|route| route.pattern()) {
            let path = pattern.replace(['{', '}'], "");
            assert_eq!(Matched::of(&Method::GET, &path).pattern, pattern, "{path}");
            assert!(is_reserved(&path), "{path}");
        }
        for unknown in ["/v1", "/v1/topics/", "/livez/x", "/v1/nothing"] {
            assert_eq!(Matched::of(&Method::GET, unknown).pattern, NONE, "{unknown}");
            assert!(is_reserved(unknown), "{unknown}");
        }
        for theirs in ["/", "/uix", "/users", "/users/v1", "/v1x", "/analytics/signups", ""] {
            assert!(!is_reserved(theirs), "{theirs}");
        }
    }

    /// The OpenAPI document has every route below `/v1` with exactly its methods, and no other route.
    #[test]
    fn the_openapi_document_has_every_route() {
        let name = |it: &Route| format!("{} {}", it.method().as_str().to_lowercase(), it.pattern());
        let routed: BTreeSet<_> =
            Route::ALL.iter().filter(|it| it.is_versioned()).map(name).collect();
        let document: Value = serde_json::from_str(files::OPENAPI).unwrap();
        let mut described = BTreeSet::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            let methods = item.as_object().unwrap().keys();
            described.extend(methods.map(|method| format!("{method} {path}")));
        }
        let different: Vec<_> = routed.symmetric_difference(&described).collect();
        assert!(different.is_empty(), "run `cargo openapi` for {different:?}");
    }

    /// Some generated clients enforce a closed schema, and would break when a newer node adds a field.
    #[test]
    fn no_response_has_a_closed_schema() {
        let document: Value = serde_json::from_str(files::OPENAPI).unwrap();
        for route in Route::ALL.iter().filter(|it| it.is_versioned()) {
            let method = route.method().as_str().to_lowercase();
            let responses = &document["paths"][route.pattern()][method]["responses"];
            for response in responses.as_object().unwrap().values() {
                let reference = &response["content"]["application/json"]["schema"]["$ref"];
                let Some(reference) = reference.as_str() else { continue };
                let schema = document.pointer(reference.trim_start_matches('#')).unwrap();
                assert_ne!(schema["additionalProperties"], false, "{reference}");
            }
        }
    }

    /// Otherwise the router could run the handler of one route with the permission of another route.
    #[test]
    fn no_path_matches_two_patterns() {
        let patterns: BTreeSet<_> = Route::ALL.iter().map(|route| route.pattern()).collect();
        for (first, second) in patterns.iter().flat_map(|a| patterns.iter().map(move |b| (a, b))) {
            let segments = first.split('/').zip(second.split('/'));
            let path: Vec<_> =
                segments.map(|(a, b)| if a.starts_with('{') { b } else { a }).collect();
            let path = path.join("/");
            assert_eq!(matches(first, &path) && matches(second, &path), first == second, "{path}");
        }
    }

    /// The attributes of utoipa take only literals, which could drift from the limits.
    #[test]
    fn the_openapi_document_has_the_real_limits() {
        let document: Value = serde_json::from_str(files::OPENAPI).unwrap();
        let field =
            |of: &str, name: &str| &document["components"]["schemas"][of]["properties"][name];
        let limit = |route: Route| {
            let parameters = document["paths"][route.pattern()]["get"]["parameters"].as_array();
            &parameters.unwrap().iter().find(|it| it["name"] == "limit").unwrap()["schema"]
        };
        for (schema, range, default) in [
            (field("LeaseRequest", "max_events"), limits::LEASE_EVENTS, None),
            (
                field("LeaseRequest", "wait_ms"),
                limits::LEASE_WAIT_MS,
                Some(limits::LEASE_WAIT_MS_DEFAULT),
            ),
            (field("LeaseRequest", "lease_ms"), limits::LEASE_MS, Some(limits::LEASE_MS_DEFAULT)),
            (field("Outcome", "delay_ms"), limits::RETRY_DELAY_MS, None),
            (
                limit(Route::ReadEvents),
                1..=limits::PAGE_EVENTS_MAX as u64,
                Some(limits::PAGE_EVENTS_DEFAULT as u64),
            ),
            (
                limit(Route::ListStates),
                1..=limits::PAGE_KEYS_MAX as u64,
                Some(limits::PAGE_KEYS_DEFAULT as u64),
            ),
        ] {
            assert_eq!(schema["minimum"], *range.start(), "{schema}");
            assert_eq!(schema["maximum"], *range.end(), "{schema}");
            let is_named = |it| schema.to_string().contains(&format!("The default is {it}."));
            assert!(default.is_none_or(is_named), "{schema}");
        }
    }

    /// The HTTP reference has every route, and no route that does not exist.
    #[test]
    fn routes_are_documented() {
        let reference = include_str!("../../../../docs/reference/http.md");
        for pattern in Route::ALL.iter().map(|route| route.pattern()) {
            let is_route = |text: &str| text.split(['`', ' ', '?']).any(|word| word == pattern);
            assert!(reference.lines().any(is_route), "{pattern} is not in docs/reference/http.md");
        }
        for (method, rest) in reference.split('`').filter_map(|code| code.split_once(" /v1/")) {
            let path = format!("/v1/{}", rest.split('?').next().unwrap());
            assert!(
                Matched::of(&method.parse().unwrap(), &path).route.is_some(),
                "{method} {path}"
            );
        }
    }
}
