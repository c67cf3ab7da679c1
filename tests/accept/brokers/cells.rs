//! Cells of one node each: an event changes the state once, in the cell that owns its key.
//!
//! The state of a key lists the numbers of its events. To show that nothing is repeated, a test sends further
//! numbers the same way, because they arrive after any repeat.

use std::ops::Range;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};
use tidings::api::JSON;
use tidings_types::cell::Partitioner;

use crate::brokers::nats::request;
use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

/// As many as `broker-load` gives a topic of Kafka.
pub(super) const N_PARTITIONS: u16 = 6;
const N_KEYS: u64 = 12;
/// Longer than a [`Broker::forgetful`] remembers a message.
const TIME_TO_FORGET: Duration = millis(500);

fn keys() -> impl Iterator<Item = String> {
    (0..N_KEYS).map(|number| format!("k{number}"))
}

fn mark(key: &str, number: u64) -> Value {
    json!({ "type": "marks.v1", "key": key, "data": { "key": key, "number": number } })
}

impl Broker {
    /// The command for a cell that runs these services of `test-node`, and shares the topic `marks`.
    pub(super) fn cell_command(&self, node: &Node, services: &str, cell: &str) -> Command {
        let mut command = relaxed(test_node(services, node.folder.path()));
        command.env("TIDINGS_CELL__URL", &self.url).env("TIDINGS_CELL__TOPICS", "marks");
        command.env("TIDINGS_CELL__PARTITIONS", N_PARTITIONS.to_string());
        let (number, count) = cell.split_once('/').unwrap();
        command.env("TIDINGS_CELL__NUMBER", number).env("TIDINGS_CELL__COUNT", count);
        command
    }

    pub(super) fn start_cell(&self, cell: &str) -> Node {
        let mut node = Node::new();
        node.start(self.cell_command(&node, "marks", cell));
        node
    }

    pub(super) fn partition_of(&self, key: &str) -> u32 {
        Partitioner::of_url(&self.url).partition_of(key.as_bytes(), N_PARTITIONS)
    }

    /// The keys of one of two cells.
    pub(super) fn keys_of(&self, cell: u32) -> Vec<String> {
        let owned: Vec<_> = keys().filter(|key| self.partition_of(key) % 2 + 1 == cell).collect();
        assert!(!owned.is_empty());
        owned
    }

    /// Publishes as a plain client of the broker does, without headers.
    pub(super) fn put_marks(&self, partition: u32, key: &str, numbers: Range<u64>) {
        let payloads = numbers.map(|number| mark(key, number)["data"].to_string());
        self.load("put", "marks", partition.into()).arg(key).args(payloads).text();
    }
}

fn two_cells(kind: Kind) -> (Broker, [Node; 2]) {
    let broker = Broker::forgetful(kind);
    let cells = ["1/2", "2/2"].map(|cell| broker.start_cell(cell));
    (broker, cells)
}

/// Publishes each number to all keys.
#[track_caller]
fn publish(node: &Node, numbers: Range<u64>) {
    let events = numbers.flat_map(|number| keys().map(move |key| mark(&key, number)));
    node.post_events("marks", events).unwrap();
}

/// All keys of the cell with their states.
fn states(node: &Node) -> Value {
    let page = node.json("/v1/groups/marks/state/keys");
    let rows = page["keys"].as_array().unwrap().iter();
    rows.map(|row| (row["key"].as_str().unwrap(), row["state"].clone())).collect()
}

/// Waits until the cell has exactly these keys, and each of them exactly these numbers.
#[track_caller]
fn assert_has(node: &Node, keys: &[String], numbers: impl IntoIterator<Item = u64>) {
    let numbers: Value = numbers.into_iter().collect();
    let expected: Value = keys.iter().map(|key| (key.as_str(), numbers.clone())).collect();
    becomes(PATIENCE, expected, || states(node));
}

#[track_caller]
fn assert_both_have(broker: &Broker, [one, two]: [&Node; 2], numbers: Range<u64>) {
    assert_has(one, &broker.keys_of(1), numbers.clone());
    assert_has(two, &broker.keys_of(2), numbers);
}

#[track_caller]
fn status_becomes(node: &Node, field: &str, expected: u64) {
    becomes(PATIENCE, json!(expected), || node.json("/v1/status")["cell"][field].take());
}

#[track_caller]
fn assert_start_fails(node: &mut Node, command: Command, reason: &str) {
    let n_old_bytes = node.log().len();
    assert!(!node.spawn(command).wait(PATIENCE).success());
    assert_contains(&node.log()[n_old_bytes..], reason);
}

#[test]
#[ignore = "broker"]
fn events_from_any_cell_handler_or_client_count_once_and_in_order_in_their_owner() {
    assert_events_count_once_in_their_owner(Kind::chosen_with_log());
}

pub(super) fn assert_events_count_once_in_their_owner(kind: Kind) {
    let (broker, [one, two]) = two_cells(kind);
    publish(&one, 0..50);
    assert_both_have(&broker, [&one, &two], 0..50);
    publish(&two, 50..100);
    assert_both_have(&broker, [&one, &two], 0..100);

    let mut passed = mark("k0", 100);
    passed["data"]["pass_to"] = keys().skip(1).collect();
    one.post_events("marks", [passed]).unwrap();
    assert_both_have(&broker, [&one, &two], 0..101);

    [&one, &two].into_iter().for_each(|node| status_becomes(node, "unsent", 0));
    keys().for_each(|key| broker.put_marks(broker.partition_of(&key), &key, 101..103));
    assert_both_have(&broker, [&one, &two], 0..103);
}

#[test]
#[ignore = "broker"]
fn a_stopped_cell_delays_no_other_cell_and_catches_up_without_a_repeat() {
    let (broker, [one, mut two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..10);
    assert_both_have(&broker, [&one, &two], 0..10);
    two.kill();
    publish(&one, 10..20);
    assert_has(&one, &broker.keys_of(1), 0..20);
    status_becomes(&one, "unsent", 0);
    two.start(broker.cell_command(&two, "marks", "2/2"));
    assert_both_have(&broker, [&one, &two], 0..20);
}

#[test]
#[ignore = "broker"]
fn events_are_acknowledged_while_the_broker_is_away_and_arrive_later() {
    let (mut broker, [one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..5);
    assert_both_have(&broker, [&one, &two], 0..5);
    status_becomes(&one, "unsent", 0);
    broker.crash();
    publish(&one, 5..10);
    assert_has(&one, &broker.keys_of(1), 0..10);
    status_becomes(&one, "unsent", 5 * N_KEYS);
    broker.start();
    publish(&one, 10..11);
    assert_both_have(&broker, [&one, &two], 0..11);
}

#[test]
#[ignore = "broker"]
fn a_sender_that_is_moved_to_the_start_repeats_nothing() {
    let (broker, [one, mut two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..10);
    assert_both_have(&broker, [&one, &two], 0..10);
    // The receiver must know the stamps also after a crash.
    two.start(broker.cell_command(&two, "marks", "2/2"));
    sleep(TIME_TO_FORGET);
    one.run("service seek bridge.broker.marks --topic marks --to start");
    publish(&one, 10..11);
    assert_both_have(&broker, [&one, &two], 0..11);
    if broker.kind == Kind::Nats {
        let stream = request(&broker, "$JS.API.STREAM.INFO.marks", &[], "");
        assert!(number(&stream["state"]["messages"]) > 11 * N_KEYS, "no repeat was sent");
    }
}

/// Some keys get the id first in their owner, and the others first through the broker.
#[test]
#[ignore = "broker"]
fn a_chosen_id_that_is_published_to_two_cells_counts_once() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    let with_id = |key: String| {
        let mut event = mark(&key, 0);
        event["id"] = format!("click-{key}").into();
        event
    };
    one.publish_all("marks", keys().map(with_id)).unwrap();
    assert_both_have(&broker, [&one, &two], 0..1);
    sleep(TIME_TO_FORGET);
    two.publish_all("marks", keys().map(with_id)).unwrap();
    publish(&two, 1..2);
    assert_both_have(&broker, [&one, &two], 0..2);
}

#[test]
#[ignore = "broker"]
fn a_message_in_a_wrong_partition_is_kept_among_the_refused_messages() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    publish(&two, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    broker.put_marks(broker.partition_of(&broker.keys_of(1)[0]), &broker.keys_of(2)[0], 77..78);
    publish(&two, 1..2);
    assert_both_have(&broker, [&one, &two], 0..2);
    let tail = "-o jsonl tail bridge.cell.marks.refused --from start --no-follow";
    one.wait_for_text(tail, "belongs to partition");
    assert_eq!(one.events("bridge.cell.marks.refused").len(), 1);
}

#[test]
#[ignore = "broker"]
fn events_wait_if_the_broker_has_another_number_of_partitions() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let one = broker.start_cell("1/2");
    let mut two = Node::new();
    publish(&one, 0..1);
    one.bridge_becomes("broker.marks", json!({ "copied": N_KEYS }));
    let mut command = broker.cell_command(&two, "marks", "2/2");
    command.env("TIDINGS_CELL__PARTITIONS", "4");
    two.start(command);
    let failing =
        json!({ "state": "failing", "last_error": "partitions", "copied": 0, "refused": 0 });
    two.bridge_becomes("cell.marks", failing.clone());
    publish(&two, 1..2);
    two.bridge_becomes("broker.marks", failing);
    status_becomes(&two, "unsent", N_KEYS);
}

#[test]
#[ignore = "broker"]
fn a_data_directory_starts_only_as_the_cell_that_it_was() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let mut one = broker.start_cell("1/2");
    publish(&one, 0..1);
    one.run("topic create t");
    one.publish(1).unwrap();
    one.stop();
    for (setting, value, reason) in [
        ("NUMBER", "2", "belongs to cell 1/2"),
        ("COUNT", "3", "belongs to cell 1/2"),
        ("PARTITIONS", "4", "belongs to cell 1/2"),
        ("TOPICS", "marks,t", "already has events"),
    ] {
        let mut command = broker.cell_command(&one, "marks", "1/2");
        command.env(format!("TIDINGS_CELL__{setting}"), value);
        assert_start_fails(&mut one, command, reason);
    }
    assert_start_fails(&mut one, tidings("serve"), "belongs to cell 1/2");
    one.start(broker.cell_command(&one, "marks", "1/2"));
    publish(&one, 1..2);
    assert_has(&one, &broker.keys_of(1), 0..2);
}

#[test]
#[ignore = "broker"]
fn a_new_cell_that_contradicts_the_other_cells_reads_nothing() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    for (cell, reason) in [("2/3", "2 cells"), ("3/3", "2 cells"), ("2/2", "another cluster")] {
        let new = broker.start_cell(cell);
        new.bridge_becomes("cell.marks", json!({ "state": "failing", "last_error": reason }));
        assert_eq!(states(&new), json!({}));
    }
    publish(&one, 1..2);
    assert_both_have(&broker, [&one, &two], 0..2);
}

#[test]
#[ignore = "broker"]
fn requests_and_state_work_for_own_keys_and_name_the_owner_of_other_keys() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let [own, foreign] = [1, 2].map(|cell| broker.keys_of(cell).remove(0));
    let mut one = Node::new();
    let address = format!("127.0.0.1:{}", free_port());
    let mut command = broker.cell_command(&one, "marks", "1/2");
    command.env("TIDINGS_INSTANCES__LISTEN", &address);
    one.start(command);

    let path = "/v1/topics/marks/events?reply_from=marks";
    let ask = |key: &str| one.post(path, JSON, mark(key, 0).to_string()).unwrap();
    let answer: Value = ask(&own).json().unwrap();
    assert_eq!(answer["reply"], 1, "{answer}");
    let read = one.get(&format!("/v1/groups/marks/state?key={foreign}")).unwrap();
    for response in [ask(&foreign), read] {
        assert_contains(&String::from_utf8_lossy(&response.body), "belongs to cell 2");
        assert_eq!(response.status, 421);
    }
    for edit in [format!("state set marks {foreign} [1]"), format!("state rm marks {foreign}")] {
        assert_contains(&one.command(&edit).error(), "belongs to cell 2");
    }

    let secret = one.printed("credential create marks --publish marks --consume marks=marks");
    let mut instance = Node::new();
    let mut command = test_node("marks", one.folder.path());
    command.env("TIDINGS_CONNECT", &address).env("TIDINGS_CREDENTIAL", secret.trim());
    instance.spawn(command);
    wait_until(PATIENCE, || instance.get("/readyz").is_ok_and(|it| it.status == 200));
    for (program, n_events) in [(&one, "2"), (&instance, "3")] {
        for route in ["ask", "read"] {
            assert_contains(&program.text(&format!("/{route}/{foreign}")), "belongs to cell 2");
            assert_eq!(program.text(&format!("/{route}/{own}")), n_events);
        }
    }
    assert_eq!(one.events("marks").len(), 3, "a refused request was stored");
}

/// Starts a cell of `trips` and `hotels` that shares one topic, and lets a trip ask a hotel.
fn ask_in_cell(broker: &Broker, shared_topic: &str) -> Node {
    let mut node = Node::new();
    let mut command = broker.cell_command(&node, "trips", "1/2");
    command.env("TIDINGS_CELL__TOPICS", shared_topic);
    node.start(command);
    node.wait_for_text("service show hotels", "hotel.book.v1");
    node.wait_for_text("service show trips", "trip.planned.v1");
    let data = json!({ "trip": "rome", "hotels": ["ritz"], "timeout_s": 3_600, "is_noted": true });
    let planned = json!({ "type": "trip.planned.v1", "key": "rome", "data": data });
    node.post_events("trips", [planned]).unwrap();
    node
}

#[test]
#[ignore = "broker"]
fn an_ask_through_a_shared_topic_is_a_dead_letter_that_says_why() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let one = ask_in_cell(&broker, "hotels");
    let shown = one.wait_for_text("dead show trips trips@0", "asks do not cross cells yet");
    assert_contains(&shown, "cells share the topic hotels");
    assert!(one.events("hotels").is_empty(), "a request of the refused ask was stored");
    assert_eq!(one.json("/v1/groups/trips/state/keys")["keys"], json!([]));
}

/// The handler of the answers gives them up, so its dead letter shows them.
#[test]
#[ignore = "broker"]
fn an_ask_through_a_topic_of_one_cell_is_answered() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let one = ask_in_cell(&broker, "marks");
    let shown = one.wait_for_text("dead show trips tidings.timers.trips@0", "no trip today");
    assert_contains(&shown, "replied");
}

/// The new events get offsets that the other cell has already seen from this cell.
#[test]
#[ignore = "broker"]
fn a_restored_cell_gets_its_lost_events_back_and_its_new_events_count() {
    let (broker, [mut one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..3);
    one.wait_until_settled();
    one.back_up();
    publish(&one, 3..20);
    one.wait_until_settled();
    one.restore_backup();
    one.start(broker.cell_command(&one, "marks", "1/2"));
    assert_both_have(&broker, [&one, &two], 0..20);
    publish(&one, 20..23);
    assert_both_have(&broker, [&one, &two], 0..23);
}

/// The receiver has seen an ack floor above the redriven event, and must still take it.
#[test]
#[ignore = "broker"]
fn an_event_that_is_too_large_for_the_broker_arrives_when_it_is_redriven() {
    let (broker, [one, two]) = two_cells(Kind::Nats);
    let foreign = &broker.keys_of(2)[..1];
    let send = |number: u64, n_bytes: usize| {
        let mut event = mark(&foreign[0], number);
        event["data"]["padding"] = "a".repeat(n_bytes).into();
        one.post_events("marks", [event]).unwrap();
        one.wait_until_settled();
    };
    let set_limit = |n_bytes: u64| {
        let mut config = request(&broker, "$JS.API.STREAM.INFO.marks", &[], "")["config"].take();
        config["max_msg_size"] = n_bytes.into();
        request(&broker, "$JS.API.STREAM.UPDATE.marks", &[], &config.to_string());
    };
    send(0, 0);
    set_limit(2_000);
    send(1, 5_000);
    send(2, 0);
    assert_has(&two, foreign, [0, 2]);
    assert_eq!(one.list("dead ls bridge.broker.marks").len(), 1);
    set_limit(100_000);
    one.run("dead redrive bridge.broker.marks --all");
    assert_has(&two, foreign, [0, 2, 1]);
}

/// It waits for the next full minute.
#[test]
#[ignore = "broker"]
fn a_declared_schedule_ticks_in_one_cell() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let cells = ["1/2", "2/2"].map(|cell| {
        let mut node = Node::new();
        node.start(broker.cell_command(&node, "marks-and-clock", cell));
        node
    });
    let owner = &cells[broker.partition_of("k0") as usize % 2];
    wait_until(secs(90), || states(owner) != json!({}));
    // The tick of the other cell could be a little later.
    sleep(secs(1));
    for cell in &cells {
        cell.post_events("marks", [mark("k0", 1)]).unwrap();
    }
    assert_has(owner, &["k0".to_owned()], [0, 1, 1]);
}

#[test]
#[ignore = "broker"]
fn a_plain_reader_of_the_broker_sees_each_event_once() {
    let (broker, [one, two]) = two_cells(Kind::chosen_with_log());
    for (node, numbers) in [(&one, 0..5), (&two, 5..10)] {
        let events =
            |n: u64| keys().map(move |key| json!({ "type": "a.v1", "key": key, "data": n }));
        node.post_events("marks", numbers.flat_map(events)).unwrap();
        becomes(PATIENCE, json!(0), || node.json("/v1/groups/bridge.broker.marks")["lag"].take());
    }
    let expected = json!({ "read": 10 * N_KEYS, "missing": 0, "out_of_order": 0, "repeated": 0 });
    assert_eq!(broker.load("check", "marks", 10 * N_KEYS).json(), expected);
}

#[test]
#[ignore = "broker"]
fn the_status_names_the_cell_its_partitions_and_its_lag() {
    let broker = Broker::own(Kind::chosen_with_log(), "");
    let two = broker.start_cell("2/4");
    two.wait_for_text("status", "cell 2/4");
    two.run("bridge pause broker.marks");
    publish(&two, 0..2);
    status_becomes(&two, "unsent", 2 * N_KEYS);
    two.run("bridge resume broker.marks");
    // The messages of the other cells stay unread, and are no lag of this cell.
    let expected = json!({
        "number": 2, "n_cells": 4, "partitions": [1, 5], "n_partitions": 6, "lag": 0, "unsent": 0,
    });
    becomes(PATIENCE, expected, || two.status()["cell"].take());
}

#[test]
#[ignore = "broker"]
fn a_topic_that_is_no_longer_listed_is_a_problem_and_its_events_wait() {
    let (broker, [mut one, two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    let mut command = broker.cell_command(&one, "marks", "1/2");
    command.env("TIDINGS_CELL__TOPICS", "other");
    one.start(command);
    publish(&one, 1..2);
    one.status_shows(&["marks is cut off"]);
    one.start(broker.cell_command(&one, "marks", "1/2"));
    assert_both_have(&broker, [&one, &two], 0..2);
}

/// The handler runs again after the restore. Its first emissions are at the broker, and must not come back too.
#[test]
#[ignore = "broker"]
fn a_restored_cell_counts_the_events_that_it_has_emitted_to_itself_once() {
    let broker = Broker::forgetful(Kind::chosen_with_log());
    let mut only = broker.start_cell("1/1");
    let all = keys().collect::<Vec<_>>();
    publish(&only, 0..1);
    only.wait_until_settled();
    only.back_up();
    let mut passed = mark("k0", 1);
    passed["data"]["pass_to"] = keys().skip(1).collect();
    only.post_events("marks", [passed]).unwrap();
    assert_has(&only, &all, 0..2);
    only.wait_until_settled();
    only.restore_backup();
    only.start(broker.cell_command(&only, "marks", "1/1"));
    assert_has(&only, &all, 0..2);
    keys().for_each(|key| broker.put_marks(broker.partition_of(&key), &key, 2..3));
    assert_has(&only, &all, 0..3);
}

/// The owners keep all offsets above the sender's floor, so the sender must not run far ahead of a stuck event.
#[test]
#[ignore = "broker"]
fn a_sender_passes_a_stuck_event_only_within_its_window() {
    const SERVER: &str = r#"no_auth_user: all
        authorization { users: [{ user: all, password: all, permissions: { publish: { deny: "marks.*.stuck" } } }] }"#;
    let broker = Broker::own(Kind::Nats, SERVER);
    let one = broker.start_cell("1/2");
    let event = |key: &str| json!({ "type": "a.v1", "key": key, "data": 1 });
    one.post_events("marks", [event("stuck")]).unwrap();
    for _ in 0..17 {
        one.post_events("marks", (0..1_000).map(|key| event(&key.to_string()))).unwrap();
    }
    one.bridge_becomes("broker.marks", json!({ "copied": 16_383, "state": "failing" }));
    one.run("service dead-letter bridge.broker.marks marks@0 --reason stuck");
    one.bridge_becomes("broker.marks", json!({ "copied": 17_000, "lag": 0 }));
}
