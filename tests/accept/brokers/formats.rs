//! Records of Confluent's clients and of Debezium reach typed handlers in all languages, with equal values.
//!
//! Kafka, Kafka Connect, Debezium, Apicurio's registry and PostgreSQL are the real programs. The producers, the
//! connectors and the handlers in Python and TypeScript are in `formats/`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use tidings_client::Connection;

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::route::bridge;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;
use crate::postgres::Postgres;

/// How long a program in Java may take to download, to start, and to do its work.
const JAVA_PATIENCE: Duration = secs(400);
const FILES: &str = "tests/accept/brokers/formats";
/// The time of every item, in milliseconds since 1970.
const TIME_MS: u64 = 1_772_368_200_250;

/// The settings work without Kafka too, and a message that lacks their places holds up no other.
#[test]
#[ignore = "broker"]
fn envelopes_at_nats_are_unwrapped() {
    let broker = Broker::own(Kind::Nats, "");
    let mapping = r#"create = true
        type_from = "header:eventType"
        id_from = "/meta/id"
        key_from = ["payload:/id"]
        payload_from = "/data"
    "#;
    let outbound = bridge("out", &broker.url, "write", "foreign", "sent") + "create = true\n";
    let inbound = bridge("in", &broker.url, "read", "foreign", "shop") + mapping;
    let shop = Shop::start(&(outbound + &inbound));
    let envelope = |id: &str, order: u64| {
        let data = json!({"meta": {"id": id}, "data": {"id": order, "total": "0.10"}});
        json!({"key": "a", "headers": [["eventType", "OrderPlaced"]], "data": data})
    };
    let lacking = json!({"key": "a", "data": {"meta": {}}});
    shop.node
        .publish_fields("sent", [envelope("e1", 7), lacking, envelope("e1", 7), envelope("e2", 8)]);

    shop.handles(&["placed 7 0.10".to_owned(), "placed 8 0.10".to_owned()]);
    let id_and_key = |event: &Value| json!([event["id"], event["key"]]);
    let stored: Vec<_> = shop.node.events("shop").iter().map(id_and_key).collect();
    assert_eq!(stored, [json!(["e1", "7"]), json!(["e2", "8"])]);
    let [report] = shop.node.events("bridge.in.refused").try_into().unwrap();
    assert_contains(&report["data"]["reason"].to_string(), "payload_from is /data");
    assert_eq!(report["data"]["start"], r#"{"meta":{}}"#);

    // Nobody knows whose message that is, so an erasure names its report until that is erased too.
    let warning = shop.node.command("erase --key 7 --topic shop --discard-unhandled").exits_with(0);
    assert_contains(&warning.stderr, "bridge.in.refused keeps 1 event with the bytes");
    let unknown_keys =
        |flags: &str| shop.node.run(&format!("erase {flags}"))["unknown_keys"].take();
    let remaining = json!([{"topic": "bridge.in.refused", "count": 1, "first_offset": 0}]);
    assert_eq!(unknown_keys("--key 8 --dry-run --topic *"), remaining);
    assert_eq!(unknown_keys("--key 8 --dry-run --topic sent"), json!([]));
    let key = report["key"].as_str().unwrap();
    assert_eq!(unknown_keys(&format!("--key {key} --topic bridge.in.refused")), json!([]));
    assert!(shop.node.events("bridge.in.refused").is_empty());
    assert_eq!(unknown_keys("--key 8 --dry-run --topic *"), json!([]));
}

#[test]
#[ignore = "broker"]
fn records_of_confluents_clients_reach_typed_handlers() {
    let registry = Apicurio::start();
    let kafka = KafkaCluster::start("");
    let mut produce = python("confluent-kafka fastavro protobuf");
    produce.arg(file("produce.py")).args([kafka.bootstrap(), &registry.api(), "items"]).text();

    // The registry is silent at first, so the bridge must wait, and say why.
    signal(registry.process.pid(), Signal::STOP);
    let mapping = "type_from = \"schema\"\nkey_from = [\"key\"]\n";
    let settings = [
        bridge("in", &kafka.url, "read", "items", "shop") + mapping + &registry.settings("in"),
        bridge("out", &kafka.url, "write", "decoded", "shop") + "create = true\n",
    ];
    let mut shop = Shop::start(&settings.concat());
    shop.node
        .bridge_becomes("in", json!({"state": "failing", "last_error": "the schema registry at"}));
    shop.node.status_shows(&["the schema registry at"]);
    assert!(shop.node.events("shop").is_empty());
    signal(registry.process.pid(), Signal::CONT);

    let large = 1 << 53;
    let ids: [u64; 6] = [large + 1, large + 3, large + 5, 4, 5, large + 7];
    shop.handles(&ids.map(|id| format!("item {id} Zoë -12.34 {TIME_MS}")));
    let mut expected = ids.map(|id| format!("shop.Item.v1 {id}")).to_vec();
    expected.push("shop.v1 4 tombstone".to_owned());
    assert_eq!(shop.wait_for_events("shop", "in", expected.len()), expected);

    // The broken record is kept with its bytes, under the key by which an erasure finds it.
    let [report] = shop.node.events("bridge.in.refused").try_into().unwrap();
    assert_contains(&report["data"]["reason"].to_string(), "the Avro record with schema");
    assert_eq!((&report["key"], &report["data"]["bytes"]), (&json!("9"), &json!(8)));

    // A reader behind the outbound bridge needs no registry, and gets the same key as text.
    let mut consumer =
        kafka.tool("console-consumer --topic decoded --from-beginning --max-messages 7");
    let read =
        consumer.args(["--timeout-ms", "120000", "--formatter-property", "print.key=true"]).text();
    assert_contains(
        &read,
        &format!("{0}\t{{\"id\":{0},\"name\":\"Zoë\",\"price\":\"-12.34\"", large + 1),
    );
    assert_contains(&read, "4\tnull");

    // Without the registry, the bytes pass unchanged, unless a schema of the topic refuses them.
    shop.node.run("topic create typed");
    shop.node.command("schema put typed typed.v1").arg(file("item.json")).text();
    let settings = ["bytes", "typed"].map(|name| bridge(name, &kafka.url, "read", "items", name));
    shop.restart(&settings.concat());
    shop.wait_for_events("bytes", "bytes", 8);
    assert_eq!(shop.node.events("bytes")[1]["data_base64"], report["data"]["start_base64"]);
    shop.node.wait_for_text("bridge show bytes", "set the bridge's registry.url");
    for format in ["Avro or Protobuf", "JSON"] {
        let advice = format!("the value is {format} with schema");
        let reports =
            shop.node.wait_for_text("tail bridge.typed.refused --from start --no-follow", &advice);
        assert_contains(&reports, "registry.url");
    }
}

/// Debezium is killed before it has stored its position, so it sends each change twice. The changes of a table are
/// repeated in their order, and the rows of an outbox count once.
#[test]
#[ignore = "broker"]
fn changes_and_outbox_of_debezium_reach_typed_handlers() {
    let registry = Apicurio::start();
    let kafka = KafkaCluster::start("");
    let postgres = Postgres::with_settings(&["wal_level=logical"]);
    let database = postgres.session();
    database.run(&text_of(file("tables.sql")));

    let reading = |name: &str, place: &str, format: &str| {
        bridge(name, &kafka.url, "read", place, "shop")
            + &format!("create = true\nformat = {format:?}\n")
    };
    let settings = [
        reading("json", "json.public.items", "debezium"),
        reading("bare", "bare.public.items", "debezium"),
        reading("avro", "avro.public.items", "debezium") + &registry.settings("avro"),
        reading("table", "json.public.outbox", "debezium-outbox"),
        reading("router", "outbox.event.orders", "debezium-outbox"),
    ];
    let shop = Shop::start(&settings.concat());
    let of_items = ["json", "bare", "avro"];
    let of_outbox = ["table", "router"];
    let wait_for = |n_changes: usize, n_orders: usize| {
        let changes = of_items.map(|bridge| shop.wait_for_events("shop", bridge, n_changes));
        let orders = of_outbox.map(|bridge| shop.wait_for_events("shop", bridge, n_orders));
        (changes, orders)
    };
    let folder = Folder::new();
    let start_debezium = || {
        let mut command = beside_kafka("connect", &folder);
        let names = ["worker", "json", "bare", "avro", "router"];
        command.args(names.map(|name| file(&format!("{name}.properties"))));
        command.env("BROKERS", kafka.bootstrap()).env("REGISTRY", registry.url());
        command.env("POSTGRES_PORT", postgres.port.to_string());
        Process::start(command, folder.join("connect.log"))
    };
    let order = |id: u64| {
        let payload = json!({"id": id, "total": "9999999999.99"});
        format!(
            "insert into outbox (aggregateid, type, payload) values ('{id}', 'OrderPlaced', '{payload}')"
        )
    };

    // A graceful stop stores the position after the snapshot.
    let mut debezium = start_debezium();
    wait_for(1, 1);
    debezium.terminate();

    // The row comes back after its deletion, so it would be fatal to store only the older repeats.
    let large = (1_u64 << 53) + 1;
    let insert =
        format!("insert into items values ({large}, 'Zoë', -12.34, '2026-03-01 12:30:00.25Z')");
    database.run("truncate items");
    database.run(&insert);
    database.run("update items set price = 9999999999.99");
    database.run("delete from items");
    database.run(&insert);
    database.run(&format!("{}; delete from outbox", order(large)));
    let debezium = start_debezium();
    wait_for(7, 2);
    drop(debezium);

    database.run(&format!("update items set name = 'last'; {}", order(8)));
    let _debezium = start_debezium();
    let repeated = [
        "items.truncated.v1".to_owned(),
        format!("items.created.v1 {large}"),
        format!("items.updated.v1 {large}"),
        format!("items.deleted.v1 {large}"),
        format!("items.deleted.v1 {large} tombstone"),
        format!("items.created.v1 {large}"),
    ];
    let mut expected = vec!["items.read.v1 1".to_owned()];
    expected.extend_from_slice(&repeated);
    expected.extend(repeated);
    expected.push(format!("items.updated.v1 {large}"));
    let (changes, orders) = wait_for(expected.len(), 3);
    changes.iter().for_each(|found| assert_eq!(*found, expected));
    let expected = [7, large, 8].map(|id| format!("OrderPlaced.v1 {id}"));
    orders.iter().for_each(|found| assert_eq!(*found, expected));
    for bridge in of_items.into_iter().chain(of_outbox) {
        let shown = shop.node.bridge_becomes(bridge, json!({"state": "running", "refused": 0}));
        if of_outbox.contains(&bridge) {
            assert!(number(&shown["repeated"]) > 0, "Debezium has repeated nothing: {shown}");
        }
    }

    let repeated = [
        format!("created {large} Zoë -12.34 {TIME_MS}"),
        format!("updated {large} Zoë 9999999999.99 {TIME_MS}"),
        format!("deleted {large}"),
        format!("created {large} Zoë -12.34 {TIME_MS}"),
    ];
    let mut changes = vec![format!("read 1 Ada 0.10 {TIME_MS}")];
    changes.extend_from_slice(&repeated);
    changes.extend(repeated);
    changes.push(format!("updated {large} last -12.34 {TIME_MS}"));
    let orders = ["7 0.10", &format!("{large} 9999999999.99"), "8 9999999999.99"];
    let orders = orders.map(|order| format!("placed {order}"));
    let mut lines = of_items.map(|_| changes.clone()).concat();
    lines.extend(of_outbox.map(|_| orders.clone()).concat());
    shop.handles(&lines);
}

/// A node with bridges, and the same typed handlers for the topic `shop` in each language.
struct Shop {
    _programs: [Process; 2],
    node: Node,
}

impl Shop {
    fn start(settings: &str) -> Self {
        let mut node = Node::new();
        Self::start_node(&mut node, settings);
        let programs = ["handlers.py", "handlers.mts"].map(|name| {
            let mut command = script(&format!("{FILES}/{name}"));
            command.env("TIDINGS_CLIENT__SERVER", node.url());
            Process::start(command, node.folder.join(format!("{name}.log")))
        });
        Self { _programs: programs, node }
    }

    fn restart(&mut self, settings: &str) {
        Self::start_node(&mut self.node, settings);
    }

    fn start_node(node: &mut Node, settings: &str) {
        let mut command = relaxed(test_node("formats", node.folder.path()));
        command.env("TIDINGS_CONFIG", node.folder.write("node.toml", settings));
        node.start(command);
    }

    /// Waits until the handlers of each language have printed these lines, in any order.
    #[track_caller]
    fn handles(&self, lines: &[String]) {
        let mut expected = lines.to_vec();
        expected.sort();
        for log in ["handled", "handlers.py.log", "handlers.mts.log"] {
            becomes(secs(120), (log, expected.clone()), || {
                let text = text_of(self.node.folder.join(log));
                let lines = text.lines().filter_map(|line| line.strip_prefix("handled "));
                let mut lines: Vec<_> = lines.map(str::to_owned).collect();
                lines.sort();
                (log, lines)
            });
        }
        assert_eq!(self.node.json("/v1/dead")["dead_letters"], json!([]));
    }

    /// Waits until a bridge has stored at least this many events, and returns the type and the key of each.
    #[track_caller]
    fn wait_for_events(&self, topic: &str, bridge: &str, n_events: usize) -> Vec<String> {
        let source = json!(["source", format!("bridge.{bridge}")]);
        let is_of_bridge =
            |event: &&Value| event["headers"].as_array().is_some_and(|it| it.contains(&source));
        let show = |event: &Value| {
            let tombstone = (event["data_base64"] == "").then_some("tombstone");
            let words = [event["type"].as_str(), event["key"].as_str(), tombstone];
            words.into_iter().flatten().collect::<Vec<_>>().join(" ")
        };
        eventually(JAVA_PATIENCE, || {
            let page = self.node.get(&format!("/v1/topics/{topic}/events?from=0&limit=100"));
            let page: Value = page.and_then(|it| it.json()).map_err(|error| error.to_string())?;
            let events = page["events"].as_array().into_iter().flatten();
            let found: Vec<_> = events.filter(is_of_bridge).map(show).collect();
            if found.len() >= n_events {
                Ok(found)
            } else {
                Err(format!("{bridge} has stored {found:?}"))
            }
        })
    }
}

/// Apicurio's schema registry.
struct Apicurio {
    process: Process,
    port: u16,
    _folder: Folder,
}

impl Apicurio {
    fn start() -> Self {
        let folder = Folder::new();
        let port = free_port();
        let mut command = beside_kafka("apicurio", &folder);
        command.arg(port.to_string());
        let mut process = Process::start(command, folder.join("apicurio.log"));
        process.wait_until(JAVA_PATIENCE, || {
            let answer = RUNTIME.block_on(Connection::local(port).get("/apis/ccompat/v7/subjects"));
            answer.is_ok_and(|it| it.status == 200)
        });
        Self { process, port, _folder: folder }
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The URL of Confluent's API.
    fn api(&self) -> String {
        self.url() + "/apis/ccompat/v7"
    }

    /// The table with which a bridge uses it.
    fn settings(&self, bridge: &str) -> String {
        format!("[bridge.{bridge}.registry]\nurl = {:?}\n", self.api())
    }
}

fn beside_kafka(program: &str, folder: &Folder) -> Command {
    let mut command = Command::new(in_repository("tests/kafka/serve"));
    command.arg(program).current_dir(folder.path());
    command
}

fn file(name: &str) -> PathBuf {
    in_repository(FILES).join(name)
}
