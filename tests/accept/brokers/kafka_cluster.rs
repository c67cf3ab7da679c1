//! What Apache Kafka does to its clients: nothing may be lost or skipped silently, and a fault that waits names itself.
//!
//! All orders have one key, so the numbers that the service `payment` has handled show losses, repeats and order.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};

use crate::brokers::kafka::KafkaCluster;
use crate::brokers::route::bridge;
use crate::brokers::server::write_certificates;
use crate::harness::*;

/// Kafka needs 9 s to replace a broker, and the client asks for new leaders every 10 s.
const PATIENCE: Duration = secs(90);
const NEW_PROTOCOL: &str = "options = { \"group.protocol\" = \"consumer\" }\n";

impl KafkaCluster {
    /// Runs an action of `clients/kafka_admin.py`.
    #[track_caller]
    fn admin(&self, words: &str) -> Value {
        let mut command = python("confluent-kafka");
        command.arg(in_repository("tests/accept/clients/kafka_admin.py")).arg(self.bootstrap());
        command.args(words.split_whitespace()).json()
    }

    /// Writes orders to partition 0.
    #[track_caller]
    fn put(&self, topic: &str, numbers: Range<u64>, settings: &str) {
        self.admin(&format!("put {topic} 0 {} {} {settings}", numbers.start, numbers.end));
    }

    /// Waits until exactly these brokers have all of partition 0. There are none while it has no leader.
    #[track_caller]
    fn wait_for_in_sync(&self, topic: &str, brokers: &[u32]) {
        becomes(PATIENCE, json!(brokers), || self.admin(&format!("in_sync {topic}")));
    }

    /// Waits until the topic has these numbers, whose first copies must be in order.
    #[track_caller]
    fn assert_has(&self, topic: &str, numbers: Range<u64>) {
        becomes(PATIENCE, numbers.collect::<Vec<_>>(), || {
            let records = self.admin(&format!("records {topic}"));
            let records = records.as_array().unwrap().iter();
            first_copies(records.map(|it| number(&it["value"]["number"])))
        });
    }
}

fn first_copies(numbers: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut firsts = Vec::new();
    for number in numbers {
        if !firsts.contains(&number) {
            firsts.push(number);
        }
    }
    firsts
}

/// The ways from a topic of Kafka to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Bridge,
    Cell,
    /// The topic is at the broker.
    Direct,
    /// A bridge copies it to another topic at the broker.
    Relay,
}

const ALL_WAYS: [Way; 4] = [Way::Bridge, Way::Cell, Way::Direct, Way::Relay];

/// A node whose service `payment` gets the orders of a topic of Kafka.
struct Reader {
    node: Node,
    way: Way,
    settings: String,
}

impl Reader {
    /// `access` has further settings of each connection.
    fn start(way: Way, url: &str, topic: &str, access: &str) -> Self {
        let shared = |table: &str, place: &str| {
            format!(
                "[{table}]\nurl = {url:?}\ntopics = [\"orders={place}\"]\npartitions = 1\n{access}"
            )
        };
        let inbound = bridge("in", url, "read", topic, "orders") + access;
        let settings = match way {
            Way::Bridge => inbound,
            Way::Cell => shared("cell", topic) + "number = 1\n",
            Way::Direct => shared("broker", topic),
            Way::Relay => {
                inbound + "group = \"relay\"\n" + &shared("broker", &format!("{topic}-copy"))
            }
        };
        let mut reader = Self { node: Node::new(), way, settings };
        reader.restart();
        reader
    }

    fn restart(&mut self) {
        self.node.start_payment(&self.settings);
    }

    /// The bridge that reads the topic.
    fn bridge(&self) -> Value {
        let name = match self.way {
            Way::Bridge | Way::Relay => "in",
            Way::Cell => "cell.orders",
            Way::Direct => "broker.orders.payment",
        };
        self.node.try_run(&format!("bridge show {name}")).unwrap_or_default()
    }

    fn handled(&self) -> Vec<u64> {
        text_of(self.node.folder.join("handled")).lines().map(|it| it.parse().unwrap()).collect()
    }

    #[track_caller]
    fn assert_handled(&self, numbers: impl Iterator<Item = u64>) {
        becomes(PATIENCE, (self.way, numbers.collect()), || (self.way, self.handled()));
    }

    /// Like `assert_handled`, where orders may be repeated.
    #[track_caller]
    fn assert_handled_at_least_once(&self, numbers: impl Iterator<Item = u64>) {
        let firsts = || (self.way, first_copies(self.handled().into_iter()));
        becomes(PATIENCE, (self.way, numbers.collect()), firsts);
    }

    #[track_caller]
    fn assert_lag(&self, lag: u64) {
        becomes(PATIENCE, (self.way, json!(lag)), || (self.way, self.bridge()["lag"].take()));
    }

    #[track_caller]
    fn assert_shows(&self, part: &str) {
        println!("{:?}", self.way);
        assert_shows(&self.node, part);
    }

    #[track_caller]
    fn assert_no_warning(&self) {
        let warnings = || (self.way, self.bridge()["warnings"].take());
        becomes(PATIENCE, (self.way, json!([])), warnings);
    }
}

/// A reader for each way, once it has handled the orders below 5.
fn start_readers(kafka: &KafkaCluster, topic: &str) -> [Reader; 4] {
    kafka.put(topic, 0..5, "");
    let readers = ALL_WAYS.map(|way| Reader::start(way, &kafka.url, topic, ""));
    readers.iter().for_each(|reader| reader.assert_handled(0..5));
    readers
}

/// Waits until `tidings status` has this text, and prints the problem.
#[track_caller]
fn assert_shows(node: &Node, part: &str) {
    let problem = eventually(PATIENCE, || {
        let problems = node.status()["problems"].take();
        let mut each = problems.as_array().into_iter().flatten();
        each.find(|it| it.to_string().contains(part)).cloned().ok_or_else(|| problems.to_string())
    });
    println!("{} | {} | {}", problem["title"], problem["detail"], problem["error"]);
}

fn publish_orders(node: &Node, numbers: Range<u64>, n_padding_bytes: usize) {
    let padding = "x".repeat(n_padding_bytes);
    let order = |number: u64| {
        let data = json!({ "number": number, "harm": "none", "padding": padding });
        json!({ "type": "order.placed.v1", "key": "k", "data": data })
    };
    node.post_events("orders", numbers.map(order)).unwrap();
}

fn start_writer(url: &str, topic: &str, access: &str) -> Node {
    Node::serving(&(bridge("out", url, "write", topic, "orders") + access))
}

#[test]
#[ignore = "broker"]
fn all_compressions_are_read_and_written() {
    let kafka = KafkaCluster::start("");
    kafka.admin("create source 1 1");
    let reader = Reader::start(Way::Bridge, &kafka.url, "source", "");
    for (end, codec) in (5..).step_by(5).zip(["gzip", "snappy", "lz4", "zstd"]) {
        kafka.put("source", end - 5..end, &format!("compression.type={codec}"));
        reader.assert_handled(0..end);

        // The broker compresses again, with its Java library.
        kafka.admin(&format!("create {codec} 1 1 compression.type={codec}"));
        let access = "options = { \"compression.type\" = \"zstd\" }\n";
        let writer = start_writer(&kafka.url, codec, access);
        publish_orders(&writer, 0..5, 200);
        Reader::start(Way::Bridge, &kafka.url, codec, "").assert_handled(0..5);
    }
}

#[test]
#[ignore = "broker"]
fn only_committed_transactions_count_and_their_markers_are_neither_lag_nor_loss() {
    let kafka = KafkaCluster::start("");
    kafka.admin("create source 1 1");
    let mut readers = start_readers(&kafka, "source");
    kafka.put("source", 100..110, "transaction=abort");
    kafka.put("source", 5..10, "transaction=commit");
    readers.iter().for_each(|reader| reader.assert_handled(0..10));

    // An open transaction holds back the records of other producers.
    kafka.put("source", 200..203, "transaction=open");
    kafka.put("source", 10..15, "");
    for reader in &readers {
        reader.assert_shows("A transaction is open at offset 22 in partition 0");
        reader.assert_lag(8);
    }
    kafka.put("source", 300..310, "transaction=abort");
    for reader in &readers {
        reader.assert_handled(0..15);
        reader.assert_lag(0);
        reader.assert_no_warning();
    }
    for group in ["tidings-in", "tidings-payment", "relay"] {
        becomes(PATIENCE, json!(0), || kafka.admin(&format!("lag source {group}")));
    }

    // Retention deletes the offsets after the last order, which no reader has got.
    readers.iter_mut().for_each(|reader| reader.node.stop());
    kafka.admin("purge source 0");
    kafka.put("source", 15..20, "");
    for reader in &mut readers {
        reader.restart();
        reader.assert_handled(0..20);
        reader.assert_no_warning();
    }
}

#[test]
#[ignore = "broker"]
fn deleted_records_and_a_new_topic_are_reported() {
    let kafka = KafkaCluster::start("");
    kafka.admin("create source 1 1");
    let mut readers = start_readers(&kafka, "source");
    readers.iter_mut().for_each(|reader| reader.node.stop());
    kafka.put("source", 5..15, "");
    kafka.admin("purge source 3");
    for reader in &mut readers {
        reader.restart();
        reader.assert_handled((0..5).chain(12..15));
        reader.assert_shows("has lost messages at its broker");
    }

    // A cell and a service create a missing topic by themselves.
    kafka.admin("delete source");
    eventually(PATIENCE, || kafka.admin("topics").to_string().find("\"source\"").ok_or("missing"));
    kafka.put("source", 15..40, "");
    for reader in &readers {
        reader.assert_handled((0..5).chain(12..40));
    }
}

/// The cleaner removes the last record that was read, by which a source offset recognizes its partition.
#[test]
#[ignore = "broker"]
fn compaction_is_no_loss() {
    let kafka = KafkaCluster::start("log.cleaner.backoff.ms=200");
    kafka.admin(
        "create source 1 1 cleanup.policy=compact segment.ms=100 min.cleanable.dirty.ratio=0",
    );
    let mut readers = start_readers(&kafka, "source");
    readers.iter_mut().for_each(|reader| reader.node.stop());
    kafka.put("source", 5..10, "");
    // The cleaner leaves the newest segment alone.
    kafka.put("source", 10..11, "");
    kafka.assert_has("source", 9..11);
    for reader in &mut readers {
        reader.restart();
        reader.assert_handled((0..5).chain(9..11));
        reader.assert_lag(0);
        if reader.way == Way::Cell {
            reader.assert_shows("is compacted");
        } else {
            reader.assert_no_warning();
        }
    }
}

#[test]
#[ignore = "broker"]
fn added_partitions_are_read_from_their_start_with_a_warning() {
    let kafka = KafkaCluster::start("");
    kafka.admin("create source 1 1");
    let readers = start_readers(&kafka, "source");
    kafka.admin("grow source 2");
    kafka.admin("put source 1 5 10");
    for reader in &readers {
        if reader.way == Way::Cell {
            reader.assert_shows("has 2 partitions at the broker");
        } else {
            reader.assert_handled(0..10);
            reader.assert_shows("now has more partitions");
        }
    }
}

/// The second process has no partition until the first one stops.
#[test]
#[ignore = "broker"]
fn groups_work_with_the_protocol_that_kafka_4_has_added() {
    let kafka = KafkaCluster::start("");
    kafka.admin("create source 1 1");
    kafka.put("source", 0..5, "");
    let start = |way| Reader::start(way, &kafka.url, "source", NEW_PROTOCOL);
    for way in [Way::Bridge, Way::Cell, Way::Relay] {
        let mut reader = start(way);
        reader.assert_handled(0..5);
        reader.node.stop();
    }
    let mut first = start(Way::Direct);
    first.assert_handled(0..5);
    let second = start(Way::Direct);
    let both = json!({ "protocol": "consumer", "count": 2 });
    becomes(PATIENCE, both, || kafka.admin("members tidings-payment"));
    first.node.stop();
    kafka.put("source", 5..10, "");
    second.assert_handled(5..10);
    assert_eq!(second.bridge()["last_error"], Value::Null);
}

/// The console producer is Java's client. A cell refuses a key that it expects in another partition.
#[test]
#[ignore = "broker"]
fn bridges_and_cells_choose_partitions_as_java_does() {
    const N_KEYS: usize = 300;
    let kafka = KafkaCluster::start("");
    kafka.admin("create source 7 1");
    kafka.admin("create target 7 1");
    let line = |n: usize| format!("{}{n}\t{n}\n", "ü-k".repeat(n % 5));
    let folder = Folder::new();
    let lines = folder.write("lines", (0..N_KEYS).map(line).collect::<String>());
    let mut producer = kafka.tool("console-producer --topic source --property parse.key=true");
    producer.env("LC_ALL", "C.UTF-8").stdin(File::open(lines).unwrap()).text();

    let url = &kafka.url;
    let cell =
        format!("[cell]\nurl = {url:?}\ntopics = [\"marks=source\"]\npartitions = 7\nnumber = 1\n");
    let inbound = bridge("in", url, "read", "source", "orders");
    let node = Node::serving(&(inbound + &bridge("out", url, "write", "target", "orders") + &cell));
    let partitions = |topic: &str| -> BTreeMap<String, u64> {
        let records = kafka.admin(&format!("records {topic}"));
        let records = records.as_array().unwrap().iter();
        records.map(|it| (it["key"].to_string(), number(&it["partition"]))).collect()
    };
    let of_java = partitions("source");
    assert_eq!(of_java.len(), N_KEYS);
    becomes(PATIENCE, of_java, || partitions("target"));
    node.bridge_becomes("cell.marks", json!({ "copied": N_KEYS, "refused": 0 }));
}

/// Kafka would create it for a producer, with its default partitions and replicas.
#[test]
#[ignore = "broker"]
fn a_misspelled_topic_is_not_created() {
    let kafka = KafkaCluster::start("auto.create.topics.enable=true");
    let writer = start_writer(&kafka.url, "traget", "");
    publish_orders(&writer, 0..5, 0);
    assert_shows(&writer, "create the topic traget");
    assert_eq!(kafka.admin("topics"), json!([]));
    kafka.admin("create traget 1 1");
    kafka.assert_has("traget", 0..5);
}

/// The clients use TLS and SCRAM. Each permission is granted only once the status has asked for it.
#[test]
#[ignore = "broker"]
fn a_wrong_password_and_each_missing_permission_are_named() {
    let folder = Folder::new();
    let [ca, cert, key] = write_certificates(&folder);
    let both = folder.write("tls.pem", text_of(&key) + &text_of(&cert));
    let kafka = KafkaCluster::start(&format!(
        "--tls {} --scram ada:secret super.users=User:ANONYMOUS \
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        both.display()
    ));
    let url = kafka.tls_url();
    let with_password = |password: &str| {
        let options = "options = { \"sasl.mechanism\" = \"SCRAM-SHA-512\" }";
        format!("user = \"ada\"\npassword = {password:?}\nca_file = {ca:?}\n{options}\n")
    };
    let allow = |words: &str| kafka.admin(&format!("allow ada {words}"));
    kafka.admin("create source 1 1");
    kafka.put("source", 0..5, "");
    {
        let reader = Reader::start(Way::Bridge, &url, "source", &with_password("wrong"));
        let writer = start_writer(&url, "source", &with_password("wrong"));
        publish_orders(&writer, 0..1, 0);
        reader.assert_shows("invalid credentials");
        assert_shows(&writer, "invalid credentials");
    }

    let access = with_password("secret");
    let readers = [Way::Bridge, Way::Direct].map(|way| Reader::start(way, &url, "source", &access));
    readers.iter().for_each(|it| it.assert_shows("allow the user to Read the topic source"));
    allow("read topic source");
    for (reader, group) in readers.iter().zip(["tidings-in", "tidings-payment"]) {
        reader.assert_shows(&format!("allow the user to Read the group {group}"));
        allow(&format!("read group {group}"));
        reader.assert_handled(0..5);
    }

    // A user who may write no topic gets no id as an idempotent producer either.
    let writer = start_writer(&url, "target", &format!("{access}create = true\n"));
    publish_orders(&writer, 0..5, 0);
    allow("describe topic target");
    assert_shows(&writer, "allow the user to Create it");
    allow("create topic target");
    assert_shows(&writer, "allow the user to Write the topic target");
    allow("write topic other");
    let stranger = start_writer(&url, "source", &access);
    publish_orders(&stranger, 0..1, 0);
    assert_shows(&stranger, "allow the user to Write the topic source");
    allow("write topic target");
    kafka.assert_has("target", 0..5);
    assert_eq!(writer.list("dead ls bridge.out"), Vec::<Value>::new());
}

#[test]
#[ignore = "broker"]
fn quotas_are_named_and_lose_nothing() {
    let kafka = KafkaCluster::start("");
    let change = |words: &str| {
        kafka
            .tool(&format!("configs --alter --entity-type clients --entity-name tidings {words}"))
            .text()
    };
    change("--add-config producer_byte_rate=20000,consumer_byte_rate=20000");
    kafka.admin("create source 1 1");
    kafka.admin("create target 1 1");
    kafka.put("source", 0..200, "padding=10000");
    let reader = Reader::start(Way::Bridge, &kafka.url, "source", "");
    let writer = start_writer(&kafka.url, "target", "");
    (0..4).for_each(|n| publish_orders(&writer, n * 50..(n + 1) * 50, 10_000));
    reader.assert_shows("quota");
    assert_shows(&writer, "quota");
    change("--delete-config producer_byte_rate,consumer_byte_rate");
    reader.assert_handled(0..200);
    kafka.assert_has("target", 0..200);
}

/// Three brokers need the whole machine.
mod alone {
    use super::*;

    /// Broker 2 misses the orders from 50 on, and then leads. More orders than were lost take their offsets, so the
    /// positions of all readers exist again.
    fn assert_follows_unclean_election(is_stopped: bool) {
        // The groups must work while only broker 3 runs.
        let mut kafka = KafkaCluster::of_three("--separate-controller min.insync.replicas=1");
        kafka.admin("create source 1 1,2 min.insync.replicas=1");
        let mut readers = start_readers(&kafka, "source");
        kafka.put("source", 5..50, "");
        kafka.kill(2);
        kafka.put("source", 50..55, "");
        readers.iter().for_each(|it| it.assert_handled_at_least_once(0..55));
        for position in ["source tidings-payment", "source relay", "source-copy tidings-payment"] {
            becomes(PATIENCE, json!(0), || kafka.admin(&format!("lag {position}")));
        }
        // The end of broker 2 may have repeated orders too, such as those that the relay was writing.
        let n_earlier_repeats = readers.each_ref().map(|reader| reader.handled().len() - 55);
        if is_stopped {
            readers.iter_mut().for_each(|reader| reader.node.stop());
        }
        kafka.kill(1);
        kafka.wait_for_in_sync("source", &[]);
        if !is_stopped {
            readers.iter().for_each(|reader| reader.assert_shows("has no leader"));
        }
        kafka.revive(&[2]);
        kafka.admin("elect source");
        kafka.put("source", 55..70, "");
        kafka.revive(&[1]);
        for (reader, n_earlier_repeats) in readers.iter_mut().zip(n_earlier_repeats) {
            if is_stopped {
                reader.restart();
            }
            reader.assert_handled_at_least_once(0..70);
            reader.assert_shows("has lost messages at its broker");
            let n_repeats = reader.handled().len() - 70 - n_earlier_repeats;
            println!("{n_earlier_repeats} repeats before the election, and {n_repeats} after it");
            assert!(n_repeats < 40, "the partition was read from its start");
        }
    }

    #[test]
    #[ignore = "broker"]
    fn running_readers_report_an_unclean_election_and_skip_no_new_record() {
        assert_follows_unclean_election(false);
    }

    #[test]
    #[ignore = "broker"]
    fn stopped_readers_report_an_unclean_election_and_skip_no_new_record() {
        assert_follows_unclean_election(true);
    }

    #[test]
    #[ignore = "broker"]
    fn a_writer_names_missing_replicas_and_controllers_and_goes_on() {
        let mut kafka = KafkaCluster::of_three("--separate-controller");
        kafka.admin("create target 1 1,2 min.insync.replicas=2");
        kafka.admin(
            "create risky 1 1,2,3 min.insync.replicas=1 unclean.leader.election.enable=true",
        );
        let risky = start_writer(&kafka.url, "risky", "");
        publish_orders(&risky, 0..1, 0);
        assert_shows(&risky, "min.insync.replicas=1");
        assert_shows(&risky, "unclean.leader.election.enable=true");

        let writer = start_writer(&kafka.url, "target", "");
        publish_orders(&writer, 0..5, 0);
        kafka.assert_has("target", 0..5);
        kafka.kill(2);
        kafka.wait_for_in_sync("target", &[1]);
        publish_orders(&writer, 5..10, 0);
        assert_shows(&writer, "1 of 2 replicas in sync, and min.insync.replicas is 2");
        kafka.revive(&[2]);
        kafka.assert_has("target", 0..10);

        // Without a controller, partitions keep their leaders, but nobody replaces one or creates a topic.
        kafka.kill(0);
        publish_orders(&writer, 10..15, 0);
        kafka.assert_has("target", 0..15);
        let creator = start_writer(&kafka.url, "new", "create = true\n");
        publish_orders(&creator, 0..5, 0);
        assert_shows(&creator, "a majority of Kafka's controllers");
        kafka.freeze(1);
        publish_orders(&writer, 15..20, 0);
        assert_shows(&writer, "a majority of Kafka's controllers");
        kafka.revive(&[0]);
        kafka.thaw(1);
        kafka.assert_has("target", 0..20);
        kafka.assert_has("new", 0..5);
    }

    /// The connections to a frozen broker stay open, so only timeouts tell the clients to ask another broker.
    #[test]
    #[ignore = "broker"]
    fn readers_and_writers_leave_a_frozen_leader() {
        let kafka = KafkaCluster::of_three("");
        kafka.admin("create source 1 1,2,3");
        let readers = start_readers(&kafka, "source");
        let writer = start_writer(&kafka.url, "source", "");
        publish_orders(&writer, 5..10, 0);
        readers.iter().for_each(|reader| reader.assert_handled(0..10));
        kafka.freeze(1);
        publish_orders(&writer, 10..15, 0);
        let pause = wait_until(PATIENCE, || readers.iter().all(|it| it.handled().contains(&14)));
        println!("all readers went on after {pause:?}");
        kafka.thaw(1);
        publish_orders(&writer, 15..20, 0);
        for reader in &readers {
            reader.assert_handled_at_least_once(0..20);
            reader.assert_no_warning();
        }
    }
}
