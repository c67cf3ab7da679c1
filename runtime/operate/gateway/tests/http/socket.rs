//! The socket keeps its protocol, gives each request the checks of HTTP, and holds no more than its caller's quota.

use std::io::Write;
use std::iter::repeat_with;
use std::time::{Duration, Instant};

use axum::Router;
use serde_json::{Value, json};
use tidings_gateway::limits::{
    BODIES_BYTES_MAX, BODY_BYTES_MAX, LISTED_TOKEN_BYTES, SOCKET_LAZY_WAIT,
    SOCKET_MESSAGE_BYTES_MAX, SOCKET_REQUESTS_MAX,
};

use crate::clients::wait_for;
use crate::common::{Served, pause};
use crate::frames::{EVENT, SUBSCRIPTION, Worker, ack, expect_first_attempt, program};
use crate::leases::{LEASE, publish, wait_for_group};
use crate::reconnects::n_crash_suspects;
use crate::roles::Person;
use crate::service::{Service, stateful, stateless};
use crate::socket_client::{
    BINARY, CLOSE, PING, PONG, Socket, TEXT, UPGRADE, frame, get, message, native, post,
};
use crate::{EVENTS, end_of, served};

const WHOAMI: &str = "/v1/whoami";
const QUOTA_BYTES: usize = BODIES_BYTES_MAX / 4;

fn event_of(n_bytes: usize) -> String {
    json!({"type": "a.v1", "data": "x".repeat(n_bytes)}).to_string()
}

/// Publishes a request to `mail`, and returns the path that waits for its reply.
fn unanswered_request(node: &Served) -> String {
    let event = r#"{"id":"e","type":"a.v1"}"#;
    assert_eq!(node.post(&format!("{EVENTS}?reply_from=mail&wait_ms=0"), event).status, 202);
    format!("{EVENTS}/0/reply?reply_from=mail&id=e&wait_ms=30000")
}

#[track_caller]
fn wait_for_line(node: &Served, path: &str, line: &str) {
    assert!((0..3_000).any(|_| node.get(path).text().contains(line) || pause()), "{line}");
}

#[track_caller]
fn wait_for_sockets(node: &Served, n_sockets: usize) {
    wait_for_line(node, "/metrics", &format!("\ntidings_http_sockets {n_sockets}\n"));
}

#[test]
fn an_upgrade_is_refused_like_any_request_and_to_the_pages_of_other_sites() {
    let node = served();
    assert_eq!(node.get("/v1/socket").code(), "T0219");
    assert_eq!(Socket::refusal(&node, &UPGRADE.replace("tidings.v1", "tidings.v0")).status, 426);
    for origin in ["https://evil.example", "http://127.0.0.1:1", "null"] {
        let headers = format!("{UPGRADE}origin: {origin}\r\n");
        assert_eq!(Socket::refusal(&node, &headers).code(), "T0220", "{origin}");
    }
    Socket::open(&node, &format!("origin: http://{}\r\n", node.addr));

    let guarded = Served::start(Router::new(), Some("0123456789abcdef"));
    assert_eq!(Socket::refusal(&guarded, UPGRADE).code(), "T0212");
    let mut socket = Socket::open(&guarded, "authorization: Bearer 0123456789abcdef\r\n");
    socket.send(&get(1, "/v1/topics"));
    socket.expect(1, 200);
}

#[test]
fn requests_run_concurrently_and_are_counted_like_those_of_http() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateless("users"));
    let mut socket = Socket::open_with(&node, "", &get(1, &unanswered_request(&node)));
    let request = mail.lease();
    socket.send(&frame(BINARY, br#"{"id":2,"method":"GET","path":"/v1/whoami","novelty":1}"#));
    let response = socket.read();
    assert_eq!((response.kind, response.head), (BINARY, json!({"id": 2, "status": 200})));

    let head =
        json!({"id": 3, "path": EVENTS, "headers": {"Content-Type": "application/x-ndjson"}});
    socket.send(&message(&head, &format!("{EVENT}\n{EVENT}")));
    let published = socket.read();
    assert_eq!((published.kind, &published.body["count"]), (TEXT, &json!(2)));
    request.report(json!({"reply": 7}));
    assert_eq!(socket.expect(1, 200)["reply"], 7);

    let counted = r#"tidings_http_requests_total{route="/v1/whoami",code="200"} 1"#;
    wait_for_line(&node, "/metrics", counted);
    wait_for_sockets(&node, 1);
    drop(socket);
    wait_for_sockets(&node, 0);
}

#[test]
fn each_request_has_the_role_of_the_upgrade_also_if_another_node_answers() {
    let nodes = Served::start_cluster();
    let node = nodes.iter().find(|it| !it.admin.node().is_leader()).unwrap();
    assert_eq!(node.post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    assert_eq!(node.post(LEASE, r#"{"topics":["users"],"wait_ms":0}"#).status, 200);
    let team = Person::new(node, "bob", "team", Some(("mail", "users")));
    let mut socket = Socket::open(node, &team.headers);
    socket.send(&get(1, "/v1/credentials"));
    assert_eq!(socket.expect(1, 403)["code"], "T0218");
    socket.send(&post(2, "/v1/services/mail/pause", "{}"));
    socket.expect(2, 200);
    wait_for_line(node, "/v1/topics/tidings.audit/events", r#""by":"bob""#);

    let path = "/v1/credentials/bob/permissions";
    let viewer = r#"{"consume":{},"publish":[],"role":"viewer"}"#;
    let changed = node.ask("PUT", path, "content-type: application/json\r\n", viewer);
    assert_eq!(changed.status, 200);
    socket.send(&post(3, "/v1/services/mail/resume", "{}"));
    socket.expect(3, 403);
}

#[test]
fn a_wrong_request_gets_a_problem_and_leaves_the_socket_open() {
    let node = served();
    let mut socket = Socket::open(&node, "");
    for (id, (mut head, code)) in [
        (json!({"path": "/metrics"}), "T0221"),
        (json!({"path": "http://localhost/v1/topics"}), "T0221"),
        (json!({"path": LEASE}), "T0221"),
        (json!({"path": "/v1/a b"}), "T0221"),
        (json!({"path": "/v1/live", "method": "GET"}), "T0221"),
        (json!({"path": "/v1/socket", "method": "GET"}), "T0221"),
        (json!({"path": "/v1/backup/state", "method": "GET"}), "T0221"),
        (json!({"path": EVENTS, "method": "A B"}), "T0221"),
        (json!({"path": EVENTS, "headers": {"Authorization": "Bearer other"}}), "T0221"),
        (json!({"path": EVENTS, "headers": {"a": "b\nc"}}), "T0221"),
        (json!({"path": EVENTS, "headers": {"tidings-cluster": "0"}}), "T0146"),
        (json!({"path": "/v1/nothing"}), "T0210"),
        (json!({"path": format!("{EVENTS}?novelty=1")}), "T0208"),
    ]
    .into_iter()
    .enumerate()
    {
        head["id"] = id.into();
        socket.send(&message(&head, EVENT));
        let response = socket.read();
        assert_eq!([&response.head["id"], &response.body["code"]], [&json!(id), &json!(code)]);
    }
    socket.send(&post(20, EVENTS, &" ".repeat(BODY_BYTES_MAX + 1)));
    assert_eq!(socket.expect(20, 413)["code"], "T0205");
    socket.send(&post(21, EVENTS, EVENT));
    assert_eq!(socket.expect(21, 201)["offset"], 0);
}

#[test]
fn a_message_that_cannot_be_answered_closes_the_socket_with_a_reason() {
    let node = served();
    let long_head = json!({"id": 1, "path": EVENTS, "padding": "x".repeat(16 << 10)});
    let half = vec![b' '; SOCKET_MESSAGE_BYTES_MAX / 2 + 1];
    for (bytes, code, reason) in [
        (frame(TEXT, b"hello"), 1008, "invalid head"),
        (message(&json!({"id": "é".repeat(100)}), ""), 1008, "invalid head"),
        (message(&json!({"id": 1}), ""), 1008, "id and path"),
        (message(&long_head, ""), 1008, "16384 bytes"),
        (native(1, "subscribe", "mail", SUBSCRIPTION).repeat(2), 1008, "the ID 1"),
        (native(1, "novelty", "mail", ""), 1008, "invalid head"),
        (message(&json!({"id": 1, "op": "publish", "path": EVENTS}), ""), 1008, "id and op"),
        (message(&json!({"id": 1, "op": "publish", "headers": {"a": "b"}}), ""), 1008, "headers"),
        (frame(TEXT, &half.repeat(2)), 1009, ""),
        ([frame(0x01, &half), frame(0x80, &half)].concat(), 1009, ""),
        (frame(TEXT, b"\xff"), 1007, ""),
        (vec![TEXT, 2, b'{', b'}'], 1002, ""),
    ] {
        let mut socket = Socket::open(&node, "");
        socket.send(&bytes);
        let given = socket.expect_close(code);
        assert!(given.contains(reason), "{given}");
    }
}

/// The read buffer is replaced after each large message, which must lose no byte of the next one.
#[test]
fn large_and_fragmented_messages_can_follow_each_other_closely() {
    let node = served();
    let mut socket = Socket::open(&node, &program(&node, "ann").headers);
    let text = format!("{}\n{}", json!({"id": 1, "path": EVENTS}), event_of(40_000));
    let (first, rest) = text.as_bytes().split_at(30_000);
    let fragments =
        [frame(0x01, first), frame(PING, b"between"), frame(0x00, rest), frame(0x80, b"")];
    let sizes = [1, 100_000, 33_000, 1, 900_000, 32_700, 1];
    let whole = (2..).zip(sizes).map(|(id, n_bytes)| post(id, EVENTS, &event_of(n_bytes)));
    socket.send(&fragments.into_iter().chain(whole).collect::<Vec<_>>().concat());
    assert_eq!(socket.read_frame(), (PONG, b"between".to_vec()));
    for _ in 0..=sizes.len() {
        assert_eq!(socket.read().head["status"], 201);
    }
}

#[test]
fn a_lazy_response_waits_for_the_next_write_or_for_a_moment() {
    let node = served();
    let mut socket = Socket::open(&node, "");
    let lazy =
        |id: usize| message(&json!({"id": id, "method": "GET", "path": WHOAMI, "lazy": true}), "");
    let sent_at = Instant::now();
    socket.send(&lazy(1));
    socket.expect(1, 200);
    assert!(sent_at.elapsed() >= SOCKET_LAZY_WAIT);

    // A busy machine can delay some responses, but not all of them.
    let failing = message(&json!({"id": 4, "path": "/v1/nothing", "lazy": true}), "");
    let is_prompt = |socket: &mut Socket| {
        let sent_at = Instant::now();
        socket.send(&[lazy(2), get(3, WHOAMI)].concat());
        socket.expect(2, 200);
        socket.expect(3, 200);
        socket.send(&failing);
        socket.expect(4, 404);
        sent_at.elapsed() < SOCKET_LAZY_WAIT
    };
    assert!((0..600).any(|_| is_prompt(&mut socket)));
}

#[test]
fn a_cancelled_subscription_gets_no_response_and_keeps_no_event() {
    let node = served();
    let mut socket = Worker::subscribe(&node, "").socket;
    wait_for_group(&node, "members", &json!(["i1"]));
    socket.send(&[frame(TEXT, br#"{"cancel":0}"#), frame(TEXT, br#"{"cancel":99}"#)].concat());
    socket.sync();
    publish(&node, &["ann"]);
    expect_first_attempt(&node, 0);
    socket.sync();
}

#[test]
fn a_socket_has_a_limit_of_open_requests() {
    let node = served();
    let mut socket = Socket::open(&node, "");
    Service::start(&node, "mail", &stateless("users"));
    let path = unanswered_request(&node);
    let requests = (0..=SOCKET_REQUESTS_MAX).map(|id| get(id, &path));
    socket.send(&requests.collect::<Vec<_>>().concat());
    assert_eq!(socket.expect(SOCKET_REQUESTS_MAX, 429)["code"], "T0214");
    socket.send(&[frame(TEXT, br#"{"cancel":0}"#), get(2_000, WHOAMI)].concat());
    socket.expect(2_000, 200);
}

#[test]
fn the_changes_before_a_close_frame_are_carried_out() {
    let node = served();
    publish(&node, &["ann"]);
    let mut worker = Worker::subscribe(&node, &program(&node, "ann").headers);
    let report = native(1, "report", "mail", &ack(&worker.event()));
    let close = frame(CLOSE, &1000_u16.to_be_bytes());
    let event = r#"{"type":"a.v1","key":"ann"}"#;
    worker.socket.send(
        &[report, post(2, EVENTS, event), native(3, "publish", "users", event), close].concat(),
    );
    wait_for_sockets(&node, 0);
    assert_eq!(end_of(&node, "users"), 3);
    wait_for_group(&node, "lag", &json!(2));
    expect_first_attempt(&node, 1);
}

/// The client reads nothing, so the grant waits behind pages that fill the connection.
#[test]
fn a_lease_that_cannot_be_written_is_given_back_without_costing_an_attempt() {
    let (node, socket) = (0..10).find_map(|_| with_unwritten_push()).expect("nothing was pushed");
    drop(socket);
    expect_first_attempt(&node, 0);
    assert_eq!(n_crash_suspects(&node), 0, "the lease has expired instead");
}

/// Returns `None` if the node paused the silent subscriber first, or had only been slow to read.
fn with_unwritten_push() -> Option<(Served, Socket)> {
    let node = served();
    assert_eq!(node.post("/v1/topics", r#"{"name":"large"}"#).status, 201);
    assert_eq!(node.post("/v1/topics/large/events", &event_of(900_000)).status, 201);
    let mut socket = Worker::subscribe(&node, "").socket;
    let counted = |route: &str, n: usize| format!(r#"{route}",code="200"}} {n}"#);
    let has_read = |n: usize| node.get("/metrics").text().contains(&counted("/report", n));
    // Once the connection is full, the node stops reading heartbeats.
    let unread = (1..100).find(|&n: &usize| {
        socket.send(&get(2 * n, "/v1/topics/large/events"));
        wait_for_line(&node, "/metrics", &counted("/events", n));
        socket.send(&native(2 * n + 1, "report", "mail", "{}"));
        !(0..3).any(|_| has_read(n) || pause())
    })?;
    publish(&node, &["ann"]);
    // Only a leased event keeps a worker running.
    let is_leased =
        || node.get("/v1/supervisors/mail").json()[0]["children"][0]["running"]["offset"] == 0;
    wait_for(&node, "/v1/services/mail", |service| {
        service["backlog"]["workers"] == 0 || is_leased()
    });
    let is_unwritten = is_leased() && !has_read(unread);
    is_unwritten.then_some((node, socket))
}

#[test]
fn half_sent_messages_hold_only_the_quota_of_their_credential_and_further_ones_are_refused() {
    let node = served();
    let [noise, quiet] = ["noise", "quiet"].map(|name| program(&node, name));
    let large = frame(TEXT, &vec![b' '; QUOTA_BYTES / 8]);
    let begin = |_| Socket::open_with(&node, &noise.headers, &large[..1_000]);
    let stalled: Vec<_> = (0..40).map(begin).collect();
    wait_for_line(&node, "/v1/status", "Credential noise has reached its quota");
    let mut refused = Socket::open(&node, &noise.headers);
    refused.send(&[post(1, EVENTS, &event_of(QUOTA_BYTES / 8)), get(2, WHOAMI)].concat());
    refused.expect(1, 429);
    refused.expect(2, 200);
    refused.send(&native(0, "publish", "users", &event_of(QUOTA_BYTES / 8)));
    refused.expect(0, 429);

    let mut other = Socket::open(&node, &quiet.headers);
    other.send(&post(1, EVENTS, &event_of(900_000)));
    assert_eq!(other.expect(1, 201)["offset"], 0);

    drop(stalled);
    let is_taken = |id| {
        refused.send(&post(id, EVENTS, &event_of(40_000)));
        refused.read().head["status"] == 201 || pause()
    };
    assert!((3..6_000).any(is_taken));
}

/// Half-sent messages leave quota for only three of the four token lists.
#[test]
fn a_subscription_frees_the_quota_of_its_holding_list() {
    let node = served();
    let ann = program(&node, "ann");
    let mut worker = Worker::subscribe(&node, &ann.headers);
    publish(&node, &["ann"]);
    let event = worker.event();
    worker.expect("report", &ack(&event), 200);
    let holding = vec![&event["token"]; 1_000];
    assert_eq!(json!(holding).to_string().len() / holding.len(), LISTED_TOKEN_BYTES);

    let large = frame(TEXT, &vec![b' '; (QUOTA_BYTES - 3_500 * LISTED_TOKEN_BYTES) / 8]);
    let _stalled = [(); 8].map(|()| Socket::open_with(&node, &ann.headers, &large[..1_000]));
    let mut socket = Socket::open(&node, &ann.headers);
    for id in 0..4 {
        let mut request: Value = SUBSCRIPTION.parse().unwrap();
        request["client"]["id"] = id.to_string().into();
        request["holding"] = json!(holding);
        socket.send(&native(id, "subscribe", "mail", &request.to_string()));
        assert_eq!(socket.pushed(id)["fenced"][0], event["token"]);
    }
}

#[test]
fn unread_responses_hold_only_the_quota_of_their_credential() {
    const N_PAGES: usize = 60;
    let node = served();
    assert_eq!(node.post(EVENTS, &event_of(1_000_000)).status, 201);
    let mut socket = Socket::open(&node, &Person::new(&node, "ann", "reader", None).headers);
    socket.send(&(0..N_PAGES).flat_map(|id| get(id, EVENTS)).collect::<Vec<_>>());
    let answered = format!(r#"{{route="/v1/topics/{{topic}}/events",code="200"}} {N_PAGES}"#);
    wait_for_line(&node, "/metrics", &answered);

    let statuses: Vec<_> = (0..N_PAGES).map(|_| socket.read().head["status"].clone()).collect();
    let count = |status: u16| statuses.iter().filter(|it| **it == status).count();
    assert_eq!(count(200) + count(429), N_PAGES);
    // The kernel takes a few pages too.
    assert!((16..N_PAGES / 2).contains(&count(200)), "{statuses:?}");
    socket.send(&get(N_PAGES, EVENTS));
    socket.expect(N_PAGES, 200);
}

#[test]
fn the_node_stops_reading_pings_whose_pongs_nobody_reads() {
    let node = served();
    let mut socket = Socket::open(&node, "");
    let pings = frame(PING, &[0; 125]).repeat(8_000);
    let stream = socket.0.get_mut();
    stream.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    assert!((0..BODIES_BYTES_MAX / pings.len()).any(|_| stream.write_all(&pings).is_err()));
    assert_eq!(node.post(EVENTS, EVENT).status, 201);
}

#[test]
fn a_revoked_credential_loses_its_sockets_also_the_idle_ones() {
    let node = served();
    let ann = program(&node, "ann");
    let admin = Person::new(&node, "root", "admin", None);
    let idle = Socket::open(&node, &ann.headers);
    let mut waiting = Worker::subscribe(&node, &ann.headers).socket;
    let mut other = Socket::open(&node, &admin.headers);
    other.send(&message(&json!({"id": 1, "method": "DELETE", "path": "/v1/credentials/ann"}), ""));
    other.expect(1, 200);

    assert_eq!(waiting.expect(0, 401)["code"], "T0212");
    for socket in [idle, waiting] {
        assert!(socket.expect_close(1008).contains("revoked"));
    }
    other.sync();
}

#[test]
fn a_drain_is_announced_and_a_stop_does_not_wait_for_idle_sockets() {
    let mut node = served();
    let mut early = Socket::open(&node, "");
    early.sync();
    node.admin.node().condition().set_draining();
    assert_eq!(early.read().head, json!({"notice": "draining"}));
    let mut late = Socket::open(&node, "");
    late.sync();

    node.end();
    let stopped = node.running.take().unwrap().ended();
    let in_time = async { tokio::time::timeout(Duration::from_secs(50), stopped).await };
    node.services_runtime.block_on(in_time).unwrap();
    assert_eq!(late.read().head, json!({"notice": "draining"}));
    for socket in [early, late] {
        socket.expect_close(1001);
    }
}

#[test]
fn a_stop_ends_subscriptions() {
    let mut node = served();
    let mut socket = Worker::subscribe(&node, "").socket;
    node.end();
    assert_eq!(socket.expect(0, 503)["code"], "T0126");
    assert_eq!(socket.read().head, json!({"notice": "draining"}));
    socket.expect_close(1001);
}

#[test]
fn a_stop_answers_the_open_requests_and_refuses_new_ones() {
    // Eight of these reads at a time wait for 3 s, so together they outlast the test.
    const N_READS: usize = 160;
    let mut node = served();
    Service::start(&node, "mail", &stateful());
    publish(&node, &["ann"]);
    let mut socket = Socket::open(&node, "");
    let path = "/v1/services/mail/state?key=ann&after=users@0";
    socket.send(&(0..N_READS).flat_map(|id| get(id, path)).collect::<Vec<_>>());
    socket.send(&native(N_READS, "report", "mail", "{}"));
    while socket.read().head["id"] != N_READS {}
    node.end();
    while socket.read().head["notice"] != "draining" {}

    socket.send(&[post(1_000, EVENTS, EVENT), native(1_001, "publish", "users", EVENT)].concat());
    for id in [1_000, 1_001] {
        let response = repeat_with(|| socket.read()).find(|it| it.head["id"] == id).unwrap();
        assert_eq!(response.body["code"], "T0126");
    }
    socket
        .send(&(0..N_READS).flat_map(|id| message(&json!({"cancel": id}), "")).collect::<Vec<_>>());
    let (_, close) = repeat_with(|| socket.read_frame()).find(|(kind, _)| *kind == CLOSE).unwrap();
    assert!(close.starts_with(&1001_u16.to_be_bytes()));
}
