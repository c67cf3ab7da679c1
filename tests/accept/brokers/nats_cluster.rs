//! A cluster of three NATS servers: tidings must need none of them more than the cluster does.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::brokers::nats::request_within;
use crate::brokers::route::bridge;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

/// Enough for elections and new connections on a busy machine. The client of NATS by itself needs three minutes to
/// leave a frozen server, and never leaves a server that is cut off.
const FAILOVER_MAX: Duration = secs(120);
const DEAD_LETTERS: &str = "orders-payment-dead";
const PASSWORD: &str = "shared";

pub(super) struct NatsCluster {
    pub(super) servers: [Broker; 3],
    route_ports: [u16; 3],
    /// The server that the test itself talks to.
    healthy_idx: usize,
}

impl NatsCluster {
    pub(super) fn start() -> Self {
        let route_ports = [free_port(), free_port(), free_port()];
        let start = |idx| Broker::own(Kind::Nats, &server_settings(idx, route_ports, PASSWORD));
        let cluster = Self { servers: [0, 1, 2].map(start), route_ports, healthy_idx: 1 };
        // This succeeds once the leader knows all servers.
        cluster.create("ready", json!({ "num_replicas": 3 }));
        cluster
    }

    pub(super) fn url(&self) -> String {
        self.servers.each_ref().map(|server| server.url.as_str()).join(",")
    }

    /// Repeats a request until it succeeds.
    #[track_caller]
    fn request(&self, subject: &str, headers: &[&str], payload: &str) -> Value {
        let server = &self.servers[self.healthy_idx];
        eventually(FAILOVER_MAX, || {
            match request_within(secs(2), server, subject, headers, payload) {
                Ok(reply) if reply.get("error").is_none() => Ok(reply),
                failed => Err(format!("{subject}: {failed:?}")),
            }
        })
    }

    /// Creates a stream, by default for the subjects that begin with its name.
    #[track_caller]
    fn create(&self, name: &str, mut settings: Value) {
        settings["name"] = name.into();
        settings.as_object_mut().unwrap().entry("subjects").or_insert(json!([format!("{name}.>")]));
        self.request(&format!("$JS.API.STREAM.CREATE.{name}"), &[], &settings.to_string());
    }

    /// Waits until the stream exists.
    #[track_caller]
    fn stream(&self, name: &str) -> Value {
        self.request(&format!("$JS.API.STREAM.INFO.{name}"), &[], "")
    }

    /// Waits until the consumer exists.
    #[track_caller]
    fn consumer(&self, stream: &str, name: &str) -> Value {
        self.request(&format!("$JS.API.CONSUMER.INFO.{stream}.{name}"), &[], "")
    }

    #[track_caller]
    fn publish_order(&self, subject: &str, number: u64, harm: &str) {
        let id = format!("Nats-Msg-Id: {number}");
        let headers = [id.as_str(), "ce-type: order.placed.v1"];
        let order = json!({ "number": number, "harm": harm });
        self.request(&format!("{subject}.{number}"), &headers, &order.to_string());
    }

    /// The settings for the topic `orders` at this cluster. Further lines may be appended.
    fn broker_table(&self) -> String {
        format!("[broker]\nurl = {:?}\ntopics = [\"orders\"]\npartitions = 1\n", self.url())
    }

    /// A bridge that has the name of its stream, and creates it. Further lines may be appended.
    fn bridge(&self, direction: &str, stream: &str) -> String {
        bridge(stream, &self.url(), direction, stream, "copied") + "create = true\n"
    }

    /// With another password, the server and its peers refuse each other. Its clients stay connected.
    fn set_route_password(&self, idx: usize, password: &str) {
        self.servers[idx].reload(&server_settings(idx, self.route_ports, password));
    }
}

fn server_settings(idx: usize, route_ports: [u16; 3], password: &str) -> String {
    let routes = route_ports.map(|port| format!("nats://peer:{password}@127.0.0.1:{port}"));
    format!(
        "server_name: s{idx}
        server_tags: [s{idx}]
        authorization {{ users: [
            {{ user: all, password: all }}
            {{ user: limited, password: limited, permissions: {{ publish: {{ deny: \"$JS.API.INFO\" }} }} }}
        ] }}
        no_auth_user: all
        cluster {{
            name: test
            listen: \"127.0.0.1:{}\"
            authorization {{ user: peer, password: {password} }}
            routes: {routes:?}
        }}",
        route_ports[idx]
    )
}

#[track_caller]
fn wait_until_handled(node: &Node, numbers: impl IntoIterator<Item = u64>) {
    becomes(FAILOVER_MAX, BTreeSet::from_iter(numbers), || {
        text_of(node.folder.join("handled")).lines().map(|line| line.parse().unwrap()).collect()
    });
}

/// Each server fails in turn, so each connection and each leader is hit. Meanwhile a service must handle an event
/// of a topic at the broker, and two bridges must carry an event from one stream to another.
fn assert_each_server_can_fail(
    fail: fn(&mut NatsCluster, usize),
    heal: fn(&mut NatsCluster, usize),
) {
    let mut cluster = NatsCluster::start();
    let mut node = Node::new();
    let bridges = cluster.bridge("read", "source") + &cluster.bridge("write", "target");
    node.start_payment(&(cluster.broker_table() + &bridges));
    let assert_events_flow = |cluster: &NatsCluster, number: u64| {
        cluster.publish_order("orders.0", number, "none");
        cluster.publish_order("source", number, "none");
        let service_time = wait_until(FAILOVER_MAX, || {
            text_of(node.folder.join("handled")).lines().any(|line| line == number.to_string())
        });
        let last = json!({ "last_by_subj": format!("target.source.{number}") }).to_string();
        cluster.request("$JS.API.STREAM.MSG.GET.target", &[], &last);
        println!("event {number} was handled {service_time:?} after it was stored");
    };
    assert_events_flow(&cluster, 0);
    for idx in 0..3 {
        cluster.healthy_idx = (idx + 1) % 3;
        fail(&mut cluster, idx);
        assert_events_flow(&cluster, idx as u64 + 1);
        heal(&mut cluster, idx);
    }
    wait_until_handled(&node, 0..4);
}

#[test]
#[ignore = "broker"]
fn services_and_bridges_leave_a_frozen_server() {
    assert_each_server_can_fail(
        |cluster, idx| cluster.servers[idx].signal(Signal::STOP),
        |cluster, idx| cluster.servers[idx].signal(Signal::CONT),
    );
}

#[test]
#[ignore = "broker"]
fn services_and_bridges_leave_a_killed_server() {
    assert_each_server_can_fail(
        |cluster, idx| cluster.servers[idx].crash(),
        |cluster, idx| cluster.servers[idx].start(),
    );
}

/// The server loses some or all of its routes. It still answers pings, so the client has no reason to leave it.
#[test]
#[ignore = "broker"]
fn services_and_bridges_leave_a_server_that_is_cut_off_from_its_cluster() {
    assert_each_server_can_fail(
        |cluster, idx| cluster.set_route_password(idx, "other"),
        |cluster, idx| cluster.set_route_password(idx, PASSWORD),
    );
}

/// The server complains of each forbidden request, and a reader stops at other complaints.
#[test]
#[ignore = "broker"]
fn a_user_who_may_not_ask_for_the_leader_reads_without_interruption() {
    let cluster = NatsCluster::start();
    cluster.create("source", json!({ "num_replicas": 3 }));
    let user = "user = \"limited\"\npassword = \"limited\"\n";
    let node = Node::serving(&(cluster.bridge("read", "source") + user));
    let has_complained = |server: &Broker| server.log().contains("Publish Violation");
    wait_until(FAILOVER_MAX, || cluster.servers.iter().any(has_complained));

    cluster.publish_order("source", 0, "none");
    node.bridge_becomes("source", json!({ "state": "running", "copied": 1 }));
    assert!(!node.log().contains("Violation"), "{}", node.log());
}

#[test]
#[ignore = "broker"]
fn new_streams_and_consumers_are_replicated_and_a_single_replica_is_reported() {
    let cluster = NatsCluster::start();
    let n_replicas = |stream| number(&cluster.stream(stream)["config"]["num_replicas"]);
    let n_followers = |stream, consumer| {
        cluster.consumer(stream, consumer)["cluster"]["replicas"].as_array().map_or(0, Vec::len)
    };
    let mut node = Node::new();
    let mut cell = Node::new();
    let settings = [
        cluster.broker_table(),
        cluster.bridge("read", "source"),
        cluster.bridge("write", "target"),
        cluster.bridge("read", "single-in") + "replicas = 1\n",
        cluster.bridge("write", "single-out") + "replicas = 1\n",
        cluster.bridge("read", "five") + "replicas = 5\n",
    ];
    node.start_payment(&settings.concat());
    cell.start(cluster.servers[0].cell_command(&cell, "marks", "1/1"));
    cluster.publish_order("source", 0, "none");

    assert_eq!(["orders", DEAD_LETTERS, "source", "target", "marks"].map(n_replicas), [3; 5]);
    assert_eq!(["tidings-packs-0", "tidings-cell-1"].map(n_replicas), [3; 2]);
    assert_eq!(n_followers("orders", "tidings-payment-0"), 2);
    assert_eq!(n_followers("source", "tidings-source"), 2);
    node.status_shows(&["stream single-in has one replica", "stream single-out has one replica"]);
    assert_eq!(node.status().to_string().matches("has one replica").count(), 2);
    let refused = "stream five cannot be created with replicas = 5";
    node.bridge_becomes("five", json!({ "state": "failing", "last_error": refused }));

    // The warning ends with its cause.
    let mut config = cluster.stream("single-in")["config"].take();
    config["num_replicas"] = 3.into();
    cluster.request("$JS.API.STREAM.UPDATE.single-in", &[], &config.to_string());
    node.bridge_becomes("single-in", json!({ "warnings": [] }));
}

#[test]
#[ignore = "broker"]
fn dead_letters_get_the_replicas_of_their_topic_and_services_and_cells_report_a_single_one() {
    let cluster = NatsCluster::start();
    cluster.create("orders", json!({ "subjects": ["orders.0.>"], "num_replicas": 1 }));
    let mut node = Node::new();
    let mut cell = Node::new();
    node.start_payment(&cluster.broker_table());
    let mut command = cluster.servers[0].cell_command(&cell, "marks", "1/1");
    command.env("TIDINGS_CELL__REPLICAS", "1");
    cell.start(command);

    assert_eq!(cluster.stream(DEAD_LETTERS)["config"]["num_replicas"], 1);
    node.status_shows(&["stream orders has one", "stream orders-payment-dead has one"]);
    assert_contains(&node.log(), "stream orders has one replica");
    cell.status_shows(&["stream marks has one replica", "begins with tidings-"]);
}

/// An operator has given the dead letters one replica, and its server is down when the service starts.
#[test]
#[ignore = "broker"]
fn a_missing_stream_for_dead_letters_delays_only_dead_letters() {
    let mut cluster = NatsCluster::start();
    cluster.create("orders", json!({ "subjects": ["orders.0.>"], "num_replicas": 3 }));
    let subjects = [format!("{DEAD_LETTERS}.0.>")];
    cluster.create(DEAD_LETTERS, json!({ "subjects": subjects, "placement": { "tags": ["s0"] } }));
    cluster.servers[0].crash();
    let mut node = Node::new();
    node.start_payment(&cluster.broker_table());
    let n_unacked = |cluster: &NatsCluster| {
        number(&cluster.consumer("orders", "tidings-payment-0")["num_ack_pending"])
    };

    cluster.publish_order("orders.0", 0, "fatal");
    wait_until(FAILOVER_MAX, || node.list("dead ls payment").len() == 1);
    (1..4).for_each(|number| cluster.publish_order("orders.0", number, "none"));
    wait_until_handled(&node, 1..4);
    becomes(FAILOVER_MAX, 1, || n_unacked(&cluster));
    let failing = json!({ "state": "failing", "last_error": "stream orders-payment-dead" });
    node.bridge_becomes("broker.orders.payment.dead", failing);
    assert_eq!(n_unacked(&cluster), 1, "the broker does not have the dead letter yet");

    cluster.servers[0].start();
    // A server that has just started can answer with zeros, so the number of unacknowledged events would not do.
    becomes(FAILOVER_MAX, json!(4), || {
        cluster.consumer("orders", "tidings-payment-0")["ack_floor"]["stream_seq"].take()
    });
    assert_eq!(cluster.stream(DEAD_LETTERS)["state"]["messages"], 1);
}
