//! The features and settings of the streams of NATS JetStream.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::brokers::route::*;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

const FAR_SCHEDULE: &str = "Nats-Schedule: @at 2100-01-01T00:00:00Z";
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// A server, with a small client that sends headers exactly as they are given, valid or not.
struct JetStream(Broker);

impl JetStream {
    fn start(settings: &str) -> Self {
        Self(Broker::own(Kind::Nats, settings))
    }

    /// Creates a stream for the subjects that begin with its name.
    #[track_caller]
    fn create(&self, name: &str, settings: Value) {
        self.configure("CREATE", name, settings);
    }

    #[track_caller]
    fn configure(&self, verb: &str, name: &str, mut settings: Value) {
        settings["name"] = name.into();
        settings.as_object_mut().unwrap().entry("subjects").or_insert(json!([format!("{name}.>")]));
        request(&self.0, &format!("$JS.API.STREAM.{verb}.{name}"), &[], &settings.to_string());
    }

    #[track_caller]
    fn publish(&self, subject: &str, headers: &[&str]) {
        request(&self.0, subject, headers, "{}");
    }

    /// Publishes a schedule to `STREAM.NAME`, whose messages go to `STREAM.due`.
    #[track_caller]
    fn schedule(&self, stream: &str, name: &str, headers: &[&str]) {
        let target = format!("Nats-Schedule-Target: {stream}.due");
        self.publish(&format!("{stream}.{name}"), &[headers, &[&target]].concat());
    }

    fn state(&self, stream: &str, field: &str) -> u64 {
        number(&request(&self.0, &format!("$JS.API.STREAM.INFO.{stream}"), &[], "")["state"][field])
    }

    #[track_caller]
    fn wait_for_messages(&self, stream: &str, n_messages: u64) {
        becomes(PATIENCE, n_messages, || self.state(stream, "messages"));
    }

    /// The settings of a bridge that has the name of its stream.
    fn bridge(&self, direction: &str, stream: &str, topic: &str) -> String {
        bridge(stream, &self.0.url, direction, stream, topic)
    }

    /// The settings of bridges between streams and topics of the same names.
    fn bridges(&self, direction: &str, names: &[&str]) -> String {
        names.iter().map(|name| self.bridge(direction, name, name)).collect()
    }
}

/// Sends a message whose headers are lines, and returns the reply, which must not be an error.
#[track_caller]
pub(super) fn request(broker: &Broker, subject: &str, headers: &[&str], payload: &str) -> Value {
    let reply = try_request(broker, subject, headers, payload);
    assert!(reply.get("error").is_none(), "{reply}");
    reply
}

pub(super) fn try_request(
    broker: &Broker,
    subject: &str,
    headers: &[&str],
    payload: &str,
) -> Value {
    request_within(secs(20), broker, subject, headers, payload).expect("the server replies")
}

/// Like `try_request`, but it is an error if no reply comes in time.
pub(super) fn request_within(
    timeout: Duration,
    broker: &Broker,
    subject: &str,
    headers: &[&str],
    payload: &str,
) -> io::Result<Value> {
    let mut socket = TcpStream::connect(broker.url.trim_start_matches("nats://"))?;
    socket.set_read_timeout(Some(timeout))?;
    let head = [&["NATS/1.0"], headers, &["", ""]].concat().join("\r\n");
    let sizes = format!("{} {}", head.len(), head.len() + payload.len());
    let greeting = "CONNECT {\"verbose\":false,\"headers\":true}\r\nSUB reply 1\r\n";
    let message = format!("{greeting}HPUB {subject} reply {sizes}\r\n{head}{payload}\r\n");
    socket.write_all(message.as_bytes())?;

    let mut replies = BufReader::new(socket);
    let mut line = String::new();
    while !line.starts_with("MSG") {
        line = (&mut replies).lines().next().ok_or(io::ErrorKind::UnexpectedEof)??;
    }
    let size = line.rsplit(' ').next().unwrap().parse().unwrap();
    Ok(serde_json::from_reader(replies.take(size))?)
}

/// The server drops a message whose id it knows. That must only happen to repeats of the same event.
#[test]
#[ignore = "broker"]
fn different_events_with_equal_ids_are_kept_apart() {
    let nats = JetStream::start("");
    for stream in ["in1", "in2", "uuid", "slash", "plain"] {
        nats.create(stream, json!({}));
    }
    nats.create("both", json!({ "subjects": ["left.>", "right.>"] }));
    nats.publish("in1.k", &["Nats-Msg-Id: 1"]);
    nats.publish("in2.k", &["Nats-Msg-Id: 1"]);
    let settings = [
        nats.bridges("write", &["uuid", "slash", "plain"]),
        nats.bridge("read", "in1", "plain") + &nats.bridge("read", "in2", "plain"),
        nats.bridge("write", "left", "both") + &nats.bridge("write", "right", "both"),
    ];
    let node = Node::serving(&settings.concat());
    let event = |source, id| json!({ "id": id, "key": "k", "headers": [["source", source]] });
    let uuid = "01900000-0000-7000-8000-000000000000";
    node.publish_fields("uuid", ["/orders", "/billing", "/orders"].map(|it| event(it, uuid)));
    node.publish_fields("slash", [event("/a", "b/c"), event("/a/b", "c")]);
    node.publish_fields("both", [json!({})]);

    // One UUIDv7 comes from two sources, and is repeated once, which the topic does not store.
    node.bridge_becomes("uuid", json!({ "copied": 2 }));
    nats.wait_for_messages("uuid", 2);
    nats.wait_for_messages("slash", 2);
    // One id comes from two streams, without a source.
    nats.wait_for_messages("plain", 2);
    // One event goes through two bridges into one stream.
    nats.wait_for_messages("both", 2);
}

/// A field that `id_from` names need not be unique. The server must drop only the message that was sent twice.
#[test]
#[ignore = "broker"]
fn different_messages_with_one_mapped_id_all_reach_a_stream() {
    let nats = JetStream::start("");
    for stream in ["first", "second", "target"] {
        nats.create(stream, json!({}));
    }
    let placed = r#"{"order":7,"state":"placed"}"#;
    let paid = r#"{"order":7,"state":"paid"}"#;
    for payload in [placed, placed, paid] {
        request(&nats.0, "first.k", &[], payload);
        request(&nats.0, "second.k", &[], payload);
    }
    let mapping = "id_from = '/order'\n";
    let settings = [
        format!("[broker]\nurl = {:?}\ntopics = ['orders']\n", nats.0.url),
        nats.bridge("read", "first", "orders") + mapping,
        nats.bridge("read", "second", "copied") + mapping,
        nats.bridge("write", "target", "copied"),
    ];
    let node = Node::serving(&settings.concat());

    node.bridge_becomes("first", json!({ "copied": 3 }));
    nats.wait_for_messages("orders", 2);
    node.bridge_becomes("target", json!({ "copied": 2 }));
    nats.wait_for_messages("target", 2);
}

/// The registry accepts connections, and never answers. The bridge must not look healthy until each request ends.
#[test]
#[ignore = "broker"]
fn a_bridge_is_failing_while_its_registry_is_silent() {
    let nats = JetStream::start("");
    nats.create("orders", json!({}));
    request(&nats.0, "orders.k", &[], "\0\0\0\0\x01{}");
    let registry = TcpListener::bind("127.0.0.1:0").unwrap();
    let setting = format!("registry.url = 'http://{}'\n", registry.local_addr().unwrap());
    let node = Node::serving(&(nats.bridge("read", "orders", "orders") + &setting));
    let error = "the schema registry has not answered yet";
    node.bridge_becomes("orders", json!({ "state": "failing", "last_error": error, "refused": 0 }));
}

/// A schedule tells the server to publish a message later. Only that message is an event.
#[test]
#[ignore = "broker"]
fn schedules_are_not_events_and_are_never_consumed() {
    let nats = JetStream::start("");
    nats.create("once", json!({ "allow_msg_schedules": true }));
    nats.create("often", json!({ "allow_msg_schedules": true }));
    nats.create("queue", json!({ "allow_msg_schedules": true, "retention": "workqueue" }));
    nats.create("later", json!({ "retention": "interest" }));
    nats.create("target", json!({}));
    let soon = jiff::Timestamp::try_from(SystemTime::now() + secs(2)).unwrap();
    nats.schedule("once", "plan", &[FAR_SCHEDULE]);
    nats.schedule("queue", "plan", &[FAR_SCHEDULE]);
    nats.schedule("once", "soon", &[&format!("Nats-Schedule: @at {soon:.0}")]);
    nats.schedule("often", "plan", &["Nats-Schedule: @every 1s", "ce-id: tick"]);
    let readers = nats.bridges("read", &["once", "often", "queue", "later"]);
    let node = Node::serving(&(readers + &nats.bridge("write", "target", "often")));

    let keys = || node.events("once").iter().map(|event| event["key"].clone()).collect();
    becomes(PATIENCE, vec![json!("once.due")], keys);
    // Each firing has an id of its own.
    wait_until(PATIENCE, || nats.state("target", "messages") >= 3);
    let refused = json!({ "state": "failing", "last_error": "allow_msg_schedules" });
    node.bridge_becomes("queue", refused.clone());
    nats.wait_for_messages("queue", 1);

    // Schedules are allowed while the stream is read.
    node.bridge_becomes("later", json!({ "state": "running" }));
    let allowed =
        json!({ "retention": "interest", "allow_msg_schedules": true, "allow_rollup_hdrs": true });
    nats.configure("UPDATE", "later", allowed);
    nats.schedule("later", "plan", &[FAR_SCHEDULE]);
    node.bridge_becomes("later", refused);
    nats.wait_for_messages("later", 1);
}

/// A schedule can be the first message of a partition.
#[test]
#[ignore = "broker"]
fn a_topic_at_the_broker_can_have_schedules_and_consumer_limits() {
    let nats = JetStream::start("");
    let limits = json!({ "max_ack_pending": 50, "inactive_threshold": 600 * NANOS_PER_SECOND });
    nats.create("users", json!({ "allow_msg_schedules": true, "consumer_limits": limits }));
    nats.schedule("users", "plan", &[FAR_SCHEDULE]);
    let settings = format!("[broker]\nurl = {:?}\ntopics = [\"users\"]", nats.0.url);
    let mut node = Node::new();
    node.start(node.with_settings(demo(), &settings));
    assert_eq!(node.sign_up("ada@example.org"), 201);

    let expected = json!({ "state": "running", "copied": 1, "warnings": "inactive_threshold" });
    node.bridge_becomes("broker.users.notifications", expected);
    becomes(PATIENCE, 1, || node.n_counted());
}

/// Streams and servers can limit consumers, and delete messages or positions.
#[test]
#[ignore = "broker"]
fn a_reader_adapts_to_the_limits_of_its_source_or_reports_them() {
    let limits = "jetstream { limits { max_ack_pending: 200, max_request_batch: 100 } }";
    let nats = JetStream::start(limits);
    let brief = json!({ "consumer_limits": { "inactive_threshold": 2 * NANOS_PER_SECOND } });
    for (stream, settings, n_messages) in [
        ("few", json!({ "consumer_limits": { "max_ack_pending": 10 } }), 300),
        ("all", json!({}), 300),
        ("brief", brief, 1),
        ("short", json!({ "max_msgs": 3 }), 1),
    ] {
        nats.create(stream, settings);
        (0..n_messages).for_each(|_| nats.publish(&format!("{stream}.k"), &[]));
    }
    let node = Node::serving(&nats.bridges("read", &["few", "all", "brief", "short"]));
    node.bridge_becomes("few", json!({ "state": "running", "copied": 300 }));
    node.bridge_becomes("all", json!({ "state": "running", "copied": 300, "warnings": [] }));
    node.bridge_becomes("brief", json!({ "copied": 1 }));
    node.bridge_becomes("short", json!({ "copied": 1 }));

    // During a pause, the server deletes the position in one stream, and messages of the other.
    node.run("bridge pause brief");
    node.run("bridge pause short");
    becomes(PATIENCE, 0, || nats.state("brief", "consumer_count"));
    (0..10).for_each(|_| nats.publish("short.k", &[]));
    nats.publish("brief.later", &[]);
    node.run("bridge resume brief");
    node.run("bridge resume short");
    let keys = || node.events("brief").iter().map(|event| event["key"].clone()).collect();
    becomes(PATIENCE, json!(["brief.k", "brief.later"]), keys);
    node.bridge_becomes("short", json!({ "copied": 4, "warnings": "deleted up to 7 messages" }));
    node.status_shows(&["deleted up to 7 messages"]);
}

/// Streams can repeat or lose their messages, and a stream or a server may never take an event.
#[test]
#[ignore = "broker"]
fn a_writer_reports_the_limits_of_its_target() {
    const SERVER: &str = r#"max_control_line: 512
        authorization { users: [
            { user: all, password: all, permissions: { publish: { deny: "denied.secret" } } }
            { user: writer, password: writer, permissions: { publish: "hidden.>" } }
        ] }
        no_auth_user: all"#;
    let nats = JetStream::start(SERVER);
    for stream in ["plain", "line", "denied", "hidden"] {
        nats.create(stream, json!({}));
    }
    nats.create("sourced", json!({ "sources": [{ "name": "plain" }] }));
    nats.create("unheard", json!({ "retention": "interest" }));
    nats.create("silent", json!({ "no_ack": true }));
    nats.create("small", json!({ "max_bytes": 2_000 }));
    nats.create("full", json!({ "max_bytes": 2_000, "discard": "new" }));
    nats.create("partly", json!({ "subjects": ["partly.*"] }));
    let settings = [
        nats.bridges(
            "write",
            &["plain", "line", "denied", "sourced", "unheard", "silent", "partly"],
        ),
        nats.bridges("write", &["hidden"]) + "user = \"writer\"\npassword = \"writer\"\n",
        nats.bridge("write", "small", "large") + &nats.bridge("write", "full", "large"),
    ];
    let node = Node::serving(&settings.concat());
    let keyed = |key: &str| json!({ "key": key });
    for topic in ["sourced", "unheard", "silent", "hidden"] {
        node.publish_fields(topic, [json!({})]);
    }
    node.publish_fields("plain", [json!({ "headers": [["a:b", "c"]] })]);
    node.publish_fields("line", [keyed(&"a".repeat(600)), keyed("b")]);
    node.publish_fields("denied", [keyed("secret"), keyed("open")]);
    let large = json!({ "key": "k", "data": "a".repeat(5_000) });
    node.publish_fields("large", [keyed("k"), large, keyed("k")]);
    node.publish_fields("partly", [keyed("no.stream")]);

    node.bridge_becomes("sourced", json!({ "copied": 1, "warnings": "duplicate_window" }));
    node.bridge_becomes("unheard", json!({ "copied": 1, "warnings": "no consumer" }));
    let unchecked = json!({ "copied": 1, "state": "running", "warnings": "cannot be checked" });
    node.bridge_becomes("hidden", unchecked);
    node.bridge_becomes("plain", json!({ "copied": 1, "warnings": [] }));
    let stored = request(&nats.0, "$JS.API.STREAM.MSG.GET.plain", &[], r#"{"seq":1}"#);
    let headers = BASE64_STANDARD.decode(stored["message"]["hdrs"].as_str().unwrap()).unwrap();
    assert_contains(&String::from_utf8_lossy(&headers), "ce-tidingsheaders: [[%22a:b%22,%22c%22]]");
    node.bridge_becomes("silent", json!({ "state": "failing", "last_error": "no_ack" }));
    for stream in ["small", "full"] {
        node.bridge_becomes(stream, json!({ "copied": 2, "refused": 1, "lag": 0 }));
        nats.wait_for_messages(stream, 2);
    }

    // One key has no stream. The bridge is still failing after another key was copied.
    node.bridge_becomes("partly", json!({ "state": "failing" }));
    node.publish_fields("partly", [keyed("other")]);
    node.bridge_becomes("partly", json!({ "copied": 1, "state": "failing" }));
    wait_until(PATIENCE, || {
        node.text("/metrics").contains("tidings_bridge_up{bridge=\"partly\"} 0")
    });

    let denied = json!({ "copied": 1, "state": "failing", "last_error": "Permissions Violation" });
    node.bridge_becomes("denied", denied);
    node.bridge_becomes("line", json!({ "refused": 1, "lag": 0 }));
}

#[test]
#[ignore = "broker"]
fn a_work_queue_is_emptied_also_of_messages_that_cannot_become_events() {
    let nats = JetStream::start("");
    nats.create("queue", json!({ "retention": "workqueue", "first_seq": 5_000 }));
    nats.publish("queue.k", &["ce-id: "]);
    nats.publish("queue.k", &["no header"]);
    nats.publish("queue.k", &["ce-id: order 7", "ce-type: Order Placed"]);
    nats.publish("queue.k", &["Nats-Msg-Id: "]);
    let node = Node::serving(&nats.bridges("read", &["queue"]));
    // Only the message with unreadable headers is refused.
    node.bridge_becomes("queue", json!({ "copied": 3, "refused": 1 }));
    nats.wait_for_messages("queue", 0);
    node.status_shows(&["bridge.queue.refused"]);
}

/// A suspended reader wakes up with old messages.
#[test]
#[ignore = "broker"]
fn a_leader_that_wakes_up_neither_repeats_messages_nor_stops_the_next_leader() {
    let route = Route::filled_with(Broker::own(Kind::Nats, ""), 100);
    let cluster = Cluster::new(&[]);
    let settings = cluster.folder.write("bridges.toml", route.bridge_in());
    cluster.up("-n 3").env("TIDINGS_CONFIG", settings).text();
    becomes(PATIENCE, 100, || n_read(&cluster));
    let leader = cluster.leader();
    let others: Vec<_> = NODES.into_iter().filter(|node| *node != leader).collect();
    let others = cluster.at(&others);
    let suspended = cluster.pid(&leader);
    signal(suspended, Signal::STOP);
    route.broker.fill(&route.source, 100);
    becomes(secs(60), 200, || n_read(&others));

    signal(suspended, Signal::CONT);
    route.broker.fill(&route.source, 7);
    becomes(PATIENCE, 207, || n_read(&cluster.at(&[leader.as_str()])));
}
