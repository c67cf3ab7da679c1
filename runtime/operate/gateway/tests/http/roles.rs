//! Each role may use exactly its routes, and sees exactly its data, also through a node that forwards the request.

use std::io::{BufRead, BufReader, Read, Write};

use axum::Router;
use serde_json::{Value, json};
use tidings_api::routes::Route::{self, *};
use tokio::sync::watch;

use crate::common::{Answer, Served, pause};
use crate::leases::{LEASE, REPORT, leased, report};
use crate::{EVENTS, obedient, served};

/// The data of the group `mail` and the topic `users`.
const PRIVATE: &str = "Secret Street";
/// The panic of the group `readers`, which is in no credential.
const PANIC: &str = "meant to happen";

/// Somebody with a credential.
pub(crate) struct Person {
    name: &'static str,
    pub(crate) headers: String,
}

impl Person {
    /// `own` is a group with the topic that it reads, and which the credential owns.
    pub(crate) fn new(
        node: &Served,
        name: &'static str,
        role: &str,
        own: Option<(&str, &str)>,
    ) -> Self {
        let mut new = json!({"role": role});
        if let Some((group, topic)) = own {
            new["consume"] = json!({group: [topic]});
            new["own"] = json!([topic]);
        }
        Self::with(node, name, new)
    }

    /// `new` has the fields of a new credential, except for its name.
    pub(crate) fn with(node: &Served, name: &'static str, mut new: Value) -> Self {
        new["name"] = name.into();
        let issued = node.post("/v1/credentials", &new.to_string()).json();
        let secret = issued["secret"].as_str().unwrap();
        let headers =
            format!("content-type: application/json\r\nauthorization: Bearer {secret}\r\n");
        Self { name, headers }
    }

    /// `request` is a method and a path.
    pub(crate) fn ask(&self, node: &Served, request: &str, body: &str) -> Answer {
        let (method, path) = request.split_once(' ').unwrap();
        node.ask(method, path, &self.headers, body)
    }

    /// The lines of the response to `GET /v1/live`.
    pub(crate) fn watch(&self, node: &Served) -> impl Iterator<Item = String> + use<> {
        let mut stream = node.connect();
        write!(stream, "GET /v1/live HTTP/1.0\r\n{}\r\n", self.headers).unwrap();
        BufReader::new(stream).lines().map(Result::unwrap)
    }

    /// Really reads. Other requests have a wrong query, so that they fail after their authorization.
    fn try_route(&self, node: &Served, route: Route) -> (u16, String) {
        if route == Watch {
            let mut lines = self.watch(node);
            let status = lines.next().unwrap()[9..12].parse().unwrap();
            return (status, lines.find(|line| line.contains('{')).unwrap());
        }
        let (query, body) = match route {
            CreateTopic => ("", r#"{"name":"users"}"#),
            RegisterSchema => ("", "{}"),
            ReadEntries => ("", r#"{"key":"k0","map":"m"}"#),
            CancelScheduled => ("?topic=users", ""),
            WaitForReply => ("?reply_from=mail&id=e1", ""),
            WaitUntilSettled => ("?event=users@99", ""),
            WaitForRun => ("?key=k0&id=e0", ""),
            ShowStoredTime => ("?event=users@0", ""),
            // A stream would never end.
            WatchKey => ("?key=k0&after=wrong", ""),
            ShowChain | ShowState | ShowRun | ReadChanges | ShowPastState | WaitForUpdates => {
                ("?key=k0", "")
            }
            _ if route.method() == "GET" => ("", ""),
            _ => ("?wrong=1", "{}"),
        };
        let answer = self.ask(node, &(request_of(route) + query), body);
        (answer.status, String::from_utf8_lossy(&answer.body).into_owned())
    }
}

/// The method and a path of the route.
pub(crate) fn request_of(route: Route) -> String {
    let value = |segment| match segment {
        "{service}" if route == ShowSupervisors => "readers",
        "{service}" => "mail",
        "{topic}" => "users",
        "{offset}" | "{ask}" | "{number}" => "1",
        "{id}" => "e1",
        "{name}" | "{client}" | "{type}" => "program",
        "{node}" => "n9",
        "{code}" => "T0218",
        "{file}" => "app.js",
        segment => segment,
    };
    let path: Vec<_> = route.pattern().split('/').map(value).collect();
    format!("{} {}", route.method(), path.join("/"))
}

/// Who may use a route, besides `admin`. It repeats the route table on purpose, and a new route must be added.
fn allowed(route: Route) -> &'static str {
    match route {
        Livez | Startupz | Readyz | ToDashboard | Dashboard | DashboardFile => {
            "anonymous program stranger metrics viewer reader owner neighbour"
        }
        ShowCaller | DescribeApi | ExplainCode | StopClient | OpenSocket | CancelEvents => {
            "program stranger metrics viewer reader owner neighbour"
        }
        Publish | WaitForReply | Lease | Report | OpenSteps | RecordStep | ReadActivation
        | CreateTopic | RegisterSchema | CancelScheduled => "program owner",
        Metrics => "metrics viewer reader owner neighbour",
        ShowService | WaitUntilSettled | ShowStoredTime => "program viewer reader owner neighbour",
        ShowState | ListStates | ReadEntries | ReadAnswers | WaitForRun | ReadChanges
        | ShowPastState | WatchKey | WaitForUpdates | ReportOldReader => "program reader owner",
        ReadEvents | ListTimers => "reader owner",
        ShowEventAt
        | ShowEvent
        | ShowChain
        | ListScheduled
        | ListTopics
        | ShowTopic
        | ListServices
        | ListWork
        | ListRuns
        | ShowRun
        | ListResults
        | ListRetrying
        | ListDeadLetters
        | ListServiceDeadLetters
        | ShowDeadLetter
        | ListErasures
        | ListSupervisors
        | ShowSupervisors
        | ListInstances
        | ListBridges
        | ListSchedules
        | ShowSchedule
        | ListSchemas
        | ShowSchemas
        | DescribeEvents
        | ShowStatus
        | Watch
        | ListNodes
        | ListCells
        | ShowHistory
        | ListIncidents => "viewer reader owner neighbour",
        ChangeTopic | RemoveTopic | RemoveSchemas | ChangeService | RemoveService
        | PauseService | ResumeService | Seek | Unsubscribe | ForgetType | Retry | SetState
        | RemoveState | ResetState | AddDeadLetter | EditDeadLetter | Redrive | Discard
        | ResumeRun | RestartRun | RestartService | RetryRejected => "owner",
        ExportState | ExportEvents | ExportRows | ExportEntries | ExportRetractions | Erase
        | SetSchedule | RemoveSchedule | RunSchedule | ListCredentials | CreateCredential
        | ShowCredential | RevokeCredential | SetPermissions | SetExpiry | RotateCredential
        | DrainNode | RemoveNodes | ContinueWithout | MovePartitions | AbortMoves | RetireCell
        | GiveUpEvents | RenameService | RecordBackup | AdvanceTime => "",
    }
}

fn is_allowed(route: Route, name: &str) -> bool {
    name == "admin" || allowed(route).split(' ').any(|it| it == name)
}

#[track_caller]
fn wait_for_text(node: &Served, path: &str, text: &str) {
    assert!((0..3_000).any(|_| node.get(path).text().contains(text) || pause()), "{path}");
}

/// Puts private data into payloads, headers, a state, an entry, a dead letter, a retry, a schedule and a panic.
fn plant_data(node: &Served, admin: &Person) {
    let change = |request: &str, body: &Value| {
        let answer = admin.ask(node, request, &body.to_string());
        assert!(answer.status < 300, "{request}: {}", answer.text());
    };
    let publish = |event: &Value| change(&format!("POST {EVENTS}"), event);
    change("POST /v1/topics", &json!({"name": "users"}));
    let plan = json!({"state_version": 1, "handlers": [{"topic": "users", "type": "a.v1"}]});
    let lease =
        json!({"client": {"id": "a"}, "plan": plan, "wait_ms": 30_000, "lease_ms": 600_000});
    let outcomes = [
        json!({"outcome": "ack", "state": PRIVATE, "maps": {"m": {"set": {"a": PRIVATE}}}, "history": {"changes": [PRIVATE]}}),
        json!({"outcome": "dead_letter", "error": PRIVATE}),
        json!({"outcome": "retry", "error": PRIVATE, "delay_ms": 3_600_000}),
    ];
    for (offset, outcome) in (0..).zip(outcomes) {
        let id = format!("e{offset}");
        let key = format!("k{}", offset / 2);
        let headers = [["street", PRIVATE]];
        publish(
            &json!({"id": id, "type": "a.v1", "key": key, "data": PRIVATE, "headers": headers}),
        );
        let (token, _) = leased(&admin.ask(node, &format!("POST {LEASE}"), &lease.to_string()));
        change(&format!("POST {REPORT}"), &report(&token, outcome).parse().unwrap());
    }
    publish(&json!({"type": "b.v1", "data": "panic once"}));
    publish(&json!({"type": "a.v1", "data": PRIVATE, "deliver_at": "1h"}));
    let schedule = json!({"cron": "@yearly", "topic": "users", "type": "b.v1", "data": PRIVATE});
    change("PUT /v1/schedules/program", &schedule);
    wait_for_text(node, "/v1/dead", PRIVATE);
    change("PUT /v1/services/mail/dead/users/1", &json!({"data": [PRIVATE]}));
    wait_for_text(node, "/v1/services/mail/retrying", PRIVATE);
    wait_for_text(node, "/v1/incidents", PANIC);
}

#[test]
fn every_route_admits_exactly_its_roles_and_shows_them_only_their_data() {
    let nodes = Served::start_cluster_with(&[obedient(watch::channel(true).1)]);
    let node = nodes.iter().find(|it| !it.admin.node().is_leader()).unwrap();
    let own = Some(("mail", "users"));
    let other = Some(("billing", "orders"));
    let people = [
        ("admin", "admin", None),
        ("program", "service", own),
        ("stranger", "service", other),
        ("metrics", "metrics", None),
        ("viewer", "viewer", None),
        ("reader", "reader", None),
        ("owner", "team", own),
        ("neighbour", "team", other),
    ];
    let people = people.map(|(name, role, own)| Person::new(node, name, role, own));
    plant_data(node, &people[0]);
    let with_data = "ReadEvents ShowEventAt ShowEvent ShowChain ListScheduled ListServices ShowService ListWork ListRetrying \
        ShowState ListStates ReadEntries ReadChanges ShowPastState WaitForUpdates ListDeadLetters ListServiceDeadLetters \
        ShowDeadLetter ListSchedules ShowSchedule Watch";
    let mut wrong = Vec::new();
    for (&route, person) in Route::ALL.iter().flat_map(|it| people.iter().map(move |by| (it, by))) {
        let name = person.name;
        let (status, text) = person.try_route(node, route);
        let is_allowed = is_allowed(route, name);
        let is_status_right = match route {
            _ if !is_allowed => status == 403 && text.contains(&format!("credential {name} ")),
            CancelScheduled | ReadAnswers | ListCells | WaitUntilSettled | ShowRun | WaitForRun => {
                status == 404
            }
            ToDashboard => status == 307,
            OpenSocket => status == 426,
            CreateTopic | RegisterSchema | ReadEntries => status == 200,
            ExportEvents | ExportRows | ExportEntries | WatchKey => status == 400,
            _ => status == if route.method() == "GET" { 200 } else { 400 },
        };
        let is_shown_rightly = |data, readers: &str, routes: &str| {
            if readers.contains(name) && is_allowed {
                text.contains(data) || routes.split(' ').all(|it| it != format!("{route:?}"))
            } else {
                !text.contains(data)
            }
        };
        if !(is_status_right
            && is_shown_rightly(PRIVATE, "admin reader owner program", with_data)
            && is_shown_rightly(PANIC, "admin reader", "ListIncidents ShowSupervisors"))
        {
            wrong.push(format!("{route:?} as {name}: {status} {text:.2000}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn without_a_token_only_probes_and_the_files_of_the_dashboard_are_open() {
    let node = Served::start(Router::new(), Some("0123456789abcdef"));
    let forged = format!("authorization: Bearer tidings:admin:{}\r\n", "0".repeat(64));
    for headers in [String::new(), forged] {
        let person = Person { name: "anonymous", headers };
        for &route in Route::ALL {
            let (status, _) = person.try_route(&node, route);
            assert_eq!(status != 401, is_allowed(route, person.name), "{route:?}: {status}");
        }
    }
}

#[test]
fn hidden_data_cannot_be_reached_by_a_search_or_through_an_own_group() {
    let node = served();
    assert_eq!(node.post(LEASE, r#"{"topics":["users"],"wait_ms":0}"#).status, 200);
    let viewer = Person::new(&node, "ann", "viewer", None);
    let owner = Person::new(&node, "bob", "team", Some(("mail", "users")));
    let without_topic = Person::new(&node, "cy", "team", Some(("mail", "orders")));
    for (person, request, status) in [
        (&viewer, "GET /v1/dead?error=S", 403),
        (&viewer, "GET /v1/services/mail/dead?error=S", 403),
        (&viewer, "GET /v1/topics/users/events?text=S", 403),
        (&viewer, "HEAD /v1/topics/users/events", 403),
        (&viewer, "GET /a-route-of-a-service", 403),
        (&owner, "GET /v1/dead?error=S", 403),
        (&owner, "GET /v1/dead?error=S&service=mail", 200),
        (&owner, "GET /v1/topics/tidings.audit/events", 403),
        (&without_topic, "POST /v1/services/mail/dead-letter", 403),
    ] {
        assert_eq!(person.ask(&node, request, "").status, status, "{request}");
    }
}

#[test]
fn a_live_stream_ends_with_its_role() {
    let node = served();
    let [ann, bob] = ["ann", "bob"].map(|name| Person::new(&node, name, "admin", None));
    let lower = r#"{"consume":{},"publish":[],"role":"viewer"}"#;
    for (request, body) in
        [("PUT /v1/credentials/ann/permissions", lower), ("DELETE /v1/credentials/ann", "")]
    {
        let mut ticks = ann.watch(&node).filter(|line| line.starts_with("data:"));
        assert!(ticks.next().is_some());
        assert_eq!(bob.ask(&node, request, body).status, 200);
        assert!(ticks.nth(30).is_none(), "{request}");
    }
}

#[test]
fn a_greedy_viewer_leaves_live_streams_for_colleagues() {
    let node = served();
    let open_all = |name, role| {
        let person = Person::new(&node, name, role, None);
        let streams = (0..100).map(|_| person.watch(&node));
        streams.map_while(|mut it| it.next()?.contains("200").then_some(it)).collect::<Vec<_>>()
    };
    let open = [open_all("ann", "viewer"), open_all("bob", "viewer"), open_all("cat", "admin")];
    assert_eq!(open.map(|streams| streams.len()), [28, 14, 22]);
}

/// Otherwise an administrator who always keeps one request open could never be locked out.
#[test]
fn a_request_that_holds_back_its_body_does_not_outlive_its_role() {
    let node = served();
    let bob = Person::new(&node, "bob", "admin", None);
    let lower = r#"{"consume":{},"publish":[],"role":"viewer"}"#;
    let heir = r#"{"name":"heir","role":"admin"}"#;
    let begin = |name, request: &str| {
        let headers = Person::new(&node, name, "admin", None).headers;
        let mut stream = node.connect();
        let n_bytes = heir.len();
        let wait = "connection: close\r\nexpect: 100-continue\r\n";
        write!(stream, "{request} HTTP/1.1\r\n{wait}content-length: {n_bytes}\r\n{headers}\r\n")
            .unwrap();
        let mut admitted = [0; 25];
        stream.read_exact(&mut admitted).unwrap();
        assert_eq!(&admitted, b"HTTP/1.1 100 Continue\r\n\r\n");
        stream
    };
    for (name, request) in
        [("ann", "POST /v1/credentials"), ("cy", "PUT /v1/services/mail/state?key=k")]
    {
        let mut stream = begin(name, request);
        let change = format!("PUT /v1/credentials/{name}/permissions");
        assert_eq!(bob.ask(&node, &change, lower).status, 200);
        stream.write_all(heir.as_bytes()).unwrap();
        assert_eq!(Answer::read(&mut stream).status, 403, "{request}");
    }
    let mut stream = begin("dan", "POST /v1/credentials");
    assert_eq!(bob.ask(&node, "DELETE /v1/credentials/dan", "").status, 200);
    assert_eq!(Answer::read(&mut stream).status, 401);
    assert_eq!(node.get("/v1/credentials/heir").status, 404);
}

#[test]
fn monitoring_needs_no_leader() {
    let mut nodes = Served::start_cluster();
    let node = nodes.swap_remove(nodes.iter().position(|it| !it.admin.node().is_leader()).unwrap());
    let viewer = Person::new(&node, "ann", "viewer", None);
    drop(nodes);
    for request in ["GET /metrics", "GET /v1/status", "GET /v1/whoami"] {
        assert_eq!(viewer.ask(&node, request, "").status, 200, "{request}");
    }
}
