//! Bridges to any broker lose nothing and keep the order of each key, while processes are killed.

use std::fs;
use std::thread::sleep;
use std::time::Instant;

use rustix::process::Signal;
use serde_json::json;

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::route::*;
use crate::brokers::server::{Broker, Kind, new_place};
use crate::harness::*;

/// Causes a fault several times, and returns how often. A fault proves little while the bridges
/// are still connecting, so each fault waits until they copy again.
fn interrupt(route: &mut Route, node: &mut Node, fault: fn(&mut Route, &mut Node)) -> u64 {
    let n_faults = sized(3, 12);
    let mut n_while_copying = 0;
    for _ in 0..n_faults {
        route.wait_for_progress(node, n_read);
        n_while_copying += u64::from(n_written(node) < route.n_messages);
        fault(route, node);
    }
    println!("{n_while_copying} of {n_faults} faults came while the node copied");
    assert!(n_while_copying > 0 || !is_full_size());
    n_faults
}

/// Three nodes with the default timeouts, which share both bridges.
fn three_nodes(route: &Route) -> Cluster {
    let cluster = Cluster::new(&[]);
    let settings = cluster.folder.write("bridges.toml", route.bridges());
    cluster.up("-n 3").env("TIDINGS_CONFIG", settings).text();
    cluster
}

#[test]
#[ignore = "broker"]
fn nothing_is_lost_when_the_node_is_killed() {
    assert_kills_lose_nothing(Kind::chosen());
}

pub(super) fn assert_kills_lose_nothing(kind: Kind) {
    let mut route = Route::filled(Broker::any(kind));
    let mut node = Node::serving(&route.bridges());
    let n_kills = interrupt(&mut route, &mut node, |route, node| node.serve(&route.bridges()));
    let n_repeated = route.assert_copied(&node, n_kills * DUPLICATES_PER_FAULT);
    let (_, deduplicates) = route.broker.kind.replays_and_deduplicates();
    assert!(n_repeated == 0 || !deduplicates);
    // RabbitMQ gives a message without an id another position each time.
    let (has_positions, _) = route.broker.kind.replays_and_deduplicates();
    assert!(n_read(&node) == route.n_messages || !has_positions, "a message was stored twice");
}

/// An event goes out to the broker, and comes back into another topic.
#[test]
#[ignore = "broker"]
fn a_trace_continues_through_bridges() {
    let broker = Broker::any(Kind::chosen());
    let collector = Collector::start("http");
    let mut node = Node::new();
    let place = new_place();
    let settings = bridge("out", &broker.url, "write", &place, "orders")
        + "create = true\n"
        + &bridge("in", &broker.url, "read", &place, "returned");
    let mut command = node.with_settings(tidings("serve --quiet"), &settings);
    command.envs(collector.variables.clone());
    node.start(command);
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    node.publish_fields("orders", [json!({"headers": [["traceparent", traceparent]]})]);

    let expected = [
        "tidings: publish orders",
        "  tidings: process orders 1 done",
        "    tidings: publish returned",
    ];
    collector.assert_tree(&traceparent[3..35], &traceparent[36..52], &expected);
}

#[test]
#[ignore = "broker"]
fn nothing_is_lost_when_the_broker_is_killed() {
    let mut route = Route::filled(Broker::own(Kind::chosen(), ""));
    let mut node = Node::serving(&route.bridges());
    let n_kills = interrupt(&mut route, &mut node, |route, _| {
        route.broker.crash();
        route.broker.start();
    });
    route.assert_copied(&node, n_kills * DUPLICATES_PER_FAULT);
}

#[test]
#[ignore = "broker"]
fn oversized_messages_and_a_missing_target_do_not_delay_other_messages() {
    assert_refusals_delay_nothing(Kind::chosen());
}

pub(super) fn assert_refusals_delay_nothing(kind: Kind) {
    let route = Route::filled(Broker::any(kind));
    route.broker.load("large", &route.source, 3).text();
    let nowhere = bridge("nowhere", &route.broker.url, "write", "NOWHERE", "orders");
    let node = Node::serving(&(route.bridges() + &nowhere));
    route.assert_copied(&node, 0);
    // Each report is followed by its message in two pieces.
    assert_eq!(node.events("bridge.in.refused").len(), 9);
}

/// The messages are made by a bridge out of a topic without a schema.
#[test]
#[ignore = "broker"]
fn a_message_that_does_not_match_its_schema_is_kept_among_the_refused_messages() {
    let broker = Broker::any(Kind::chosen());
    let place = new_place();
    broker.fill(&place, 0);
    let out = bridge("out", &broker.url, "write", &place, "unchecked");
    let node = Node::serving(&(out + &bridge("in", &broker.url, "read", &place, "orders")));
    let schema = node.folder.write("schema.json", r#"{"properties":{"grams":{"type":"integer"}}}"#);
    node.run(&format!("schema put orders a.v1 {}", schema.display()));
    node.run("topic create unchecked");
    let event = |grams| json!({"key": "k", "data": {"grams": grams}});
    let heavy = json!("heavy".repeat(20_000));
    node.publish_fields("unchecked", [json!(1), heavy.clone(), json!(3)].map(event));

    node.bridge_becomes("in", json!({"refused": 1}));
    let grams = || node.events("orders").iter().map(|it| it["data"]["grams"].clone()).collect();
    becomes(PATIENCE, json!([1, 3]), grams);
    wait_until(PATIENCE, || node.events("bridge.in.refused").len() == 2);
    let refused = node.events("bridge.in.refused");
    let report = &refused[0]["data"];
    let whole = &refused[1];
    assert_contains(&report["reason"].to_string(), "#/data/grams is not of type");
    assert_eq!([&report["type"], &refused[0]["key"], &whole["key"]], ["a.v1", "k", "k"]);
    assert!(whole["data"]["grams"] == heavy);
}

/// The bridge copies before the service exists, as in a new project. Its message names no type.
#[test]
#[ignore = "broker"]
fn a_bridge_warns_while_no_service_handles_its_types() {
    let broker = Broker::any(Kind::chosen());
    let place = new_place();
    broker.fill(&place, 1);
    let node = Node::serving(&bridge("in", &broker.url, "read", &place, "orders"));
    node.bridge_becomes("in", json!({"copied": 1}));
    let copied = node.events("orders")[0]["type"].as_str().unwrap().to_owned();

    node.publish_fields("orders", [json!({})]);
    node.printed("consume billing --topic orders --type a.v1 -n 1 -- true");
    node.bridge_becomes("in", json!({"warnings": format!("such as {copied}.")}));
    node.status_shows(&["No service handles the types that the bridge copies", "and handle a.v1"]);

    node.printed(&format!("consume audit --topic orders --type {copied} -n 1 -- true"));
    wait_until(PATIENCE, || !node.status().to_string().contains("No service handles"));
}

/// The key of a message must not depend on when a schema was registered, so it stays. But nobody expects that.
#[test]
#[ignore = "broker"]
fn a_bridge_warns_if_a_key_differs_from_the_key_field() {
    let broker = Broker::any(Kind::chosen_with_log());
    let place = new_place();
    broker.fill(&place, 0);
    let reading = |name| bridge(name, &broker.url, "read", &place, name) + "type = \"a.v1\"\n";
    let node = Node::serving(&(reading("plain") + &reading("mapped") + "key_from = [\"/id\"]\n"));
    let schema = r#"{"x-key":"/id","properties":{"id":{"type":"string"}}}"#;
    let schema = node.folder.write("schema.json", schema);
    for topic in ["plain", "mapped"] {
        node.run(&format!("topic create {topic}"));
        node.run(&format!("schema put {topic} a.v1 {}", schema.display()));
    }
    broker.load("put", &place, 0).args(["ada", r#"{"id":"o1"}"#]).text();

    let warning = "differs from the key field of its type a.v1";
    node.bridge_becomes("plain", json!({"copied": 1, "warnings": warning}));
    node.status_shows(&[warning, "`key_from`"]);
    assert_contains(&node.events("plain")[0]["key"].to_string(), "ada");
    let mapped = node.bridge_becomes("mapped", json!({"copied": 1}));
    assert!(!mapped.to_string().contains(warning), "{mapped}");
    assert_eq!(node.events("mapped")[0]["key"], "o1");
}

/// The broker keeps the refused message, so the bridge may go on without its report.
#[test]
#[ignore = "broker"]
fn a_full_topic_for_reports_does_not_stop_other_messages() {
    let broker = Broker::any(Kind::chosen_with_log());
    let place = new_place();
    broker.fill(&place, 0);
    let disk = SmallDisk::with_mib(200);
    let mut node = Node::new();
    node.data = disk.join("data");
    let out = bridge("out", &broker.url, "write", &place, "unchecked");
    node.serve(&(out + &bridge("in", &broker.url, "read", &place, "orders")));
    let schema = node.folder.write("schema.json", r#"{"properties":{"grams":{"type":"integer"}}}"#);
    node.run(&format!("schema put orders a.v1 {}", schema.display()));
    node.run("topic create unchecked");
    node.run("topic create bridge.in.refused");
    disk.fill(50 << 20);
    let large = format!(r#"{{"type":"large.v1","data":"{}"}}"#, noise(900_000));
    let is_refused = |_: &u64| {
        let error = node.post_events("bridge.in.refused", [&large]).err();
        error.is_some_and(|error| format!("{error:?}").contains("T0135"))
    };
    (0..1_000).find(is_refused).unwrap();
    // A purge of the log must not be enough to give the topic capacity.
    disk.fill(45 << 20);

    let event = |grams| json!({"key": "k", "data": {"grams": grams}});
    node.publish_fields("unchecked", [json!(1), json!("heavy"), json!(3)].map(event));
    node.bridge_becomes("in", json!({"refused": 1, "warnings": "Reports are missing"}));
    let grams = || node.events("orders").iter().map(|it| it["data"]["grams"].clone()).collect();
    becomes(PATIENCE, json!([1, 3]), grams);
}

#[test]
#[ignore = "broker"]
fn a_new_group_reads_the_messages_that_another_group_has_acknowledged() {
    let broker = Broker::any(Kind::chosen_with_log());
    let route = Route::filled_with(broker, 20_000);
    let mut node = Node::serving(&route.bridge_in());
    route.wait_for_progress(&node, n_read);
    node.stop();
    fs::remove_dir_all(&node.data).unwrap();
    node.serve(&(route.bridge_in() + "group = \"tidings-test-replay\"\n" + &route.bridge_out()));
    route.assert_copied(&node, 0);
}

#[test]
#[ignore = "broker"]
fn bridges_report_a_wrong_password_and_work_over_tls_with_the_right_one() {
    let has_tls = Kind::chosen() != Kind::Kafka || cfg!(feature = "kafka-tls");
    assert!(has_tls, "this test needs `--features tidings-cli/kafka-tls`");
    let (broker, tls) = Broker::protected(Kind::chosen());
    let route = Route::filled(broker);
    let with_password = |password| {
        let bridges = [route.bridge_in(), route.bridge_out()];
        let bridges = bridges.map(|it| format!("{it}{}password = {password:?}\n", tls.settings));
        bridges.concat().replace(&route.broker.url, &tls.url)
    };
    let mut node = Node::serving(&with_password("wrong"));
    wait_until(PATIENCE, || node.run("bridge show in")["last_error"].is_string());
    node.stop();
    node.serve(&with_password("guest"));
    route.assert_copied(&node, 0);
}

mod alone {
    use super::*;

    /// Each of three nodes is killed, and then suspended, while messages are published.
    #[test]
    #[ignore = "broker"]
    fn another_node_takes_over_the_bridges_of_a_node_that_fails() {
        let route = Route::new(Broker::any(Kind::chosen()));
        // Kafka notices a crash after `session.timeout.ms`.
        let takeover_max = secs(if route.broker.kind == Kind::Kafka { 11 } else { 4 });
        let cluster = three_nodes(&route);
        let suspension = sized(secs(4), secs(10));
        // Messages keep coming until the last fault is over.
        let mut feeder = route.broker.load("fill", &route.source, route.n_messages);
        feeder.arg((3 * (takeover_max + suspension + secs(2))).as_secs().to_string());
        let mut feeder = Process::start(feeder, cluster.folder.join("feeder.log"));
        route.wait_for_progress(&cluster, n_read);
        for node in NODES {
            cluster.run(&format!("chaos kill {node}"));
            let began = Instant::now();
            // The events that were under way at the crash arrive within this time.
            sleep(millis(300));
            let before = n_read(&cluster);
            wait_until(PATIENCE, || n_read(&cluster) > before);
            print_figure("takeover ms", began.elapsed().as_millis());
            cluster.run(&format!("chaos revive {node}"));
        }
        for pid in NODES.map(|node| cluster.pid(node)) {
            signal(pid, Signal::STOP);
            sleep(suspension);
            signal(pid, Signal::CONT);
        }
        assert!(feeder.wait(secs(300)).success());
        route.assert_copied(&cluster, 6 * DUPLICATES_PER_FAULT);
    }

    #[test]
    #[ignore = "broker"]
    fn bridges_continue_after_the_broker_was_away() {
        let mut route = Route::filled(Broker::own(Kind::chosen(), ""));
        let mut node = Node::serving(&route.bridges());
        route.wait_for_progress(&node, n_read);
        route.broker.crash();
        // The events that wait for the broker must not be blamed for these crashes.
        for _ in 0..4 {
            sleep(secs(2));
            node.serve(&route.bridges());
        }
        sleep(sized(secs(12), secs(45)));
        route.broker.start();
        let began = Instant::now();
        route.wait_for_progress(&node, n_read);
        if n_written(&node) < n_read(&node) {
            route.wait_for_progress(&node, n_written);
        }
        print_figure("resumed ms", began.elapsed().as_millis());
        route.assert_copied(&node, DUPLICATES_PER_FAULT);
    }

    /// Messages keep coming while each broker is frozen or killed. The topic must get each of them exactly once.
    #[test]
    #[ignore = "broker"]
    fn nothing_is_lost_when_three_brokers_of_kafka_fail_in_turn() {
        let mut kafka = KafkaCluster::of_three("");
        let route = Route::new(Broker::at(Kind::Kafka, &kafka.url));
        route.broker.fill(&route.source, 0);
        let node = Node::serving(&route.bridges());
        let mut feeder = route.broker.load("fill", &route.source, route.n_messages);
        let n_outages = kafka.fail_in_turn_during(|seconds| {
            feeder.arg(seconds.to_string()).text();
        });
        route.assert_copied(&node, n_outages * DUPLICATES_PER_FAULT);
        assert_eq!(n_read(&node), route.n_messages, "a message was stored twice");
    }

    /// Each of three nodes is stopped twice while many messages wait, as for an update.
    #[test]
    #[ignore = "broker"]
    fn nothing_is_lost_in_rolling_restarts() {
        let route = Route::filled(Broker::any(Kind::chosen()));
        let cluster = three_nodes(&route);
        for node in NODES.repeat(2) {
            signal(cluster.pid(node), Signal::TERM);
            becomes(secs(60), 2, || cluster.n_running());
            cluster.run(&format!("chaos revive {node}"));
        }
        route.assert_copied(&cluster, 6 * DUPLICATES_PER_FAULT);
    }
}

mod release {
    use super::*;

    /// Also reports their throughput relative to the broker's own client.
    ///
    /// That client reads as its documentation advises, and writes the same headers. The
    /// median of three rounds counts: a round can take less than a second, and a new JVM is slow.
    #[test]
    #[ignore = "broker"]
    fn bridges_copy_a_large_backlog() {
        let mut route = Route { n_messages: 300_000, ..Route::new(Broker::any(Kind::chosen())) };
        let rounds = [(); 3].map(|()| {
            let mut node = Node::new();
            let n_messages = route.n_messages;
            let mut renew = || {
                route.source = new_place();
                route.target = new_place();
                route.broker.fill(&route.source, n_messages);
                [route.bridge_in(), route.bridge_out()]
            };
            let [bridge_in, bridge_out] = renew();
            let read = rate(&mut node, &bridge_in, "topics/orders", "/end", n_messages);
            let ack_floor = "/subscriptions/0/ack_floor";
            let written =
                rate(&mut node, &bridge_out, "services/bridge.out", ack_floor, n_messages);
            renew();
            let of_client = |action, place| {
                route.broker.load(action, place, n_messages).json()["per_s"].as_f64().unwrap()
            };
            [read, of_client("speed", &route.source), written, of_client("write", &route.target)]
        });
        println!("per second, in by bridge and client, out by bridge and client: {rounds:.0?}");
        let median = |idx: usize| {
            let mut rates = rounds.map(|round| round[idx]);
            rates.sort_by(f64::total_cmp);
            rates[1]
        };
        print_figure("read ratio", median(0) / median(1));
        print_figure("write ratio", median(2) / median(3));
    }

    /// Runs the node until a counter has reached all messages. Returns the counter's growth per
    /// second since its first sample above 0. A command for each sample would cost too much CPU time.
    fn rate(node: &mut Node, settings: &str, path: &str, pointer: &str, n_messages: u64) -> f64 {
        node.serve(settings);
        let began = Instant::now();
        let mut samples = Vec::new();
        while samples.last().is_none_or(|(n, _)| *n < n_messages) {
            assert!(began.elapsed() < secs(300), "{path} has reached {:?}", samples.last());
            sleep(millis(40));
            let shown = node.get(&format!("/v1/{path}")).unwrap().json().unwrap_or(json!({}));
            let n = shown.pointer(pointer).and_then(|n| n.as_u64()).filter(|n| *n > 0);
            samples.extend(n.map(|n| (n, Instant::now())));
        }
        node.stop();
        let [(first, began), .., (last, ended)] = samples[..] else { panic!("only one sample") };
        (last - first) as f64 / (ended - began).as_secs_f64()
    }
}
