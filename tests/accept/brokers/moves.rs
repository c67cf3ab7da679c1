//! Partitions move between cells of one node each, with everything that belongs to their keys.

use std::ops::Range;

use serde_json::{Value, json};

use crate::brokers::any_cell::{errand, memo};
use crate::brokers::cells::{assert_both_have, assert_has, keys, mark, publish};
use crate::brokers::nats::{request, try_request};
use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind};
use crate::harness::*;

const ALL: [u16; 6] = [0, 1, 2, 3, 4, 5];
/// After this move, the cells own the same keys as two founders.
const MOVE_HALF: &str = "cell move --to 2 --partitions 1,3,5";

impl Node {
    #[track_caller]
    pub(super) fn partitions_become(&self, expected: Value) {
        becomes(PATIENCE, expected, || self.json("/v1/status")["cell"]["partitions"].take());
    }

    /// Waits until this cell knows so many cells, and the last of them is ready for a move.
    #[track_caller]
    pub(super) fn wait_for_cells(&self, n_cells: usize) {
        let n_running = || {
            let listed = self.json("/v1/cells");
            let cells = listed["cells"].as_array().into_iter().flatten();
            cells.filter(|it| it["cell"]["state"] == "running").count()
        };
        becomes(PATIENCE, n_cells, n_running);
        let words = format!("cell move --to {n_cells} --count 1 --dry-run");
        wait_until(PATIENCE, || !self.command(&words).end().stderr.contains("just started"));
    }
}

/// Cell 1 owns all partitions.
pub(super) fn first_and_empty_cell(kind: Kind) -> (Broker, [Node; 2]) {
    let broker = Broker::own(kind, "");
    let cells = ["1/1", "2/1"].map(|cell| broker.start_cell(cell));
    cells[0].wait_for_cells(2);
    (broker, cells)
}

/// Waits until this cell reads exactly these numbers for each key, whichever cell owns it.
#[track_caller]
pub(super) fn assert_all_read(cell: &Node, numbers: Range<u64>) {
    let numbers: Value = numbers.collect();
    keys().for_each(|key| becomes(PATIENCE, numbers.clone(), || cell.state_of("marks", &key)));
}

#[test]
#[ignore = "broker"]
fn a_plain_cluster_becomes_a_cell_and_its_partitions_move_there_and_back() {
    assert_cluster_splits_and_joins(Kind::chosen_with_log());
}

/// Each move follows a publish at once, so some events are still on their way.
pub(super) fn assert_cluster_splits_and_joins(kind: Kind) {
    let broker = Broker::own(kind, "");
    let mut one = Node::new();
    one.start(relaxed(test_node("marks", one.folder.path())));
    publish(&one, 0..20);
    one.start(broker.cell_command(&one, "marks", "1/1"));
    let two = broker.start_cell("2/1");
    one.wait_for_cells(2);

    publish(&one, 20..40);
    one.run(MOVE_HALF);
    publish(&one, 40..60);
    assert_both_have(&broker, [&one, &two], 0..60);
    // A repeat finds the move done, whichever cell is asked.
    two.run(MOVE_HALF);
    two.partitions_become(json!([1, 3, 5]));

    publish(&two, 60..80);
    two.run("cell move --to 1 --count 3");
    publish(&two, 80..100);
    assert_has(&one, &keys().collect::<Vec<_>>(), 0..100);
    assert_has(&two, &[], []);
    one.partitions_become(json!(ALL));
}

/// The old cell has no space to hand over the backlog. Later, the topic's publishers are still stopped in both cells,
/// which must not stop the move that frees the space.
#[test]
#[ignore = "broker"]
fn a_full_topic_moves_out_of_its_cell_once_its_backlog_is_handled() {
    let broker = Broker::own(Kind::Nats, "");
    let disk = SmallDisk::with_mib(200);
    let mut one = Node::new();
    one.data = disk.join("data");
    one.start(broker.cell_command(&one, "marks", "1/1"));
    let two = broker.start_cell("2/1");
    one.wait_for_cells(2);
    one.run("service pause marks");
    let key = broker.keys_of(2).remove(0);
    let padding = noise(700_000);
    let mut stored = Vec::new();
    for number in 0..300 {
        let mut event = mark(&key, number);
        event["data"]["padding"] = json!(padding);
        if one.post_events("marks", [event]).is_err() {
            break;
        }
        stored.push(number);
    }
    two.status_shows(&["marks has used up its disk quota in cell 1"]);

    let refusal = one.command(&format!("{MOVE_HALF} --dry-run")).error();
    assert_contains(&refusal, "MiB on the disk of cell 1");

    one.run("service resume marks");
    let moving = [key];
    assert_has(&one, &moving, stored.clone());
    one.run(MOVE_HALF);
    assert_has(&two, &moving, stored);
}

/// After such a move, the totals of the moved keys would start again from zero in the other cell.
#[test]
#[ignore = "broker"]
fn a_move_is_rejected_while_a_moving_service_emits_to_state_that_stays() {
    let (_broker, cells) = first_and_empty_cell(Kind::Nats);
    let post = |cell: &Node, path: &str, body: Value| -> Value {
        cell.post(path, "application/json", body.to_string()).unwrap().json().unwrap()
    };
    let lease = |cell: &Node, service: &str, topic: &str, plan: Value, wait_ms: u64| {
        let request = json!({ "topics": [topic], "plan": plan, "wait_ms": wait_ms });
        post(cell, &format!("/v1/services/{service}/lease"), request)
    };
    for cell in &cells {
        cell.run("topic create counted");
        lease(cell, "counter", "marks", json!({}), 0);
        lease(cell, "totals", "counted", json!({ "state_version": 1 }), 0);
    }
    let [one, _] = &cells;
    one.post_events("counted", [mark("a", 0)]).unwrap();
    one.run(&format!("{MOVE_HALF} --dry-run"));

    one.post_events("marks", [mark("a", 1)]).unwrap();
    let token = lease(one, "counter", "marks", json!({}), 30_000)["events"][0]["token"].take();
    let emit = json!([{ "topic": "counted", "type": "counted.v1", "key": "a", "data": 1 }]);
    let outcome = json!({ "token": token, "outcome": "ack", "emit": emit });
    post(one, "/v1/services/counter/report", json!({ "outcomes": [outcome] }));
    becomes(PATIENCE, 2, || one.events("counted").len());

    let rejection = one.command(MOVE_HALF).error();
    assert_contains(&rejection, "the service totals keeps state and reads the topic counted");
}

#[test]
#[ignore = "broker"]
fn a_move_carries_everything_that_belongs_to_a_key() {
    assert_move_carries_everything(Kind::chosen_with_log());
}

/// Only cell 1 is blocked, so the work that fails there succeeds after the move.
pub(super) fn assert_move_carries_everything(kind: Kind) {
    let broker = Broker::own(kind, "");
    let [one, two] = ["1/1", "2/1"].map(|cell| broker.start_errands(cell));
    one.wait_for_cells(2);
    one.folder.write("blocked", "");
    let mut with_id = errand("id", json!({ "note": "once" }));
    with_id["id"] = "click-1".into();
    let put_memo = |text: &str| {
        let partition = broker.partition_of("ingress").into();
        let data = memo("ingress", text)["data"].to_string();
        broker.load("put", "memos", partition).args(["ingress", &data]).text();
    };

    one.post_events("memos", [memo("state", "a"), memo("state", "b")]).unwrap();
    one.post_events("errands", [&with_id]).unwrap();
    one.bridge_becomes("cell.memos", json!({ "state": "running" }));
    put_memo("before");
    one.assert_lines("ingress", &["before"]);
    one.open_ask("asker", "helper");
    one.send_errand("dead", "risk");
    wait_until(PATIENCE, || one.list("dead ls errands").len() == 1);
    one.send_errand("failing", "try");
    one.send_errand("failing", json!({ "note": "behind" }));
    one.wait_for_text("service show errands", "blocked in attempt");
    one.run("schedule run chimes.new-year");
    one.wait_for_text("service show chimes", "blocked");
    one.send_errand("timers", json!({ "timer": 3_600 }));
    one.send_errand("timers", json!({ "timer": 4 }));
    wait_until(PATIENCE, || !one.list("state ls errands --timers --this-cell").is_empty());

    one.run("cell move --to 2 --partitions 0-5");
    two.partitions_become(json!(ALL));

    two.assert_lines("state", &["a", "b"]);
    assert_eq!(two.list("state entries errands state notes").len(), 2);
    becomes(PATIENCE, json!(["a", "b", "before"]), || two.json("/overview"));
    two.assert_lines("failing", &["step saw true", "retried true", "behind"]);
    two.assert_lines("chimes", &["tick"]);
    two.run("schedule run chimes.new-year");
    two.assert_lines("chimes", &["tick", "tick"]);

    one.release("helper");
    two.assert_lines("asker", &["answer Ok(7)"]);

    assert_eq!([&one, &two].map(|cell| cell.list("dead ls errands").len()), [0, 1]);
    two.run("dead redrive errands --all");
    two.assert_lines("dead", &["risked"]);

    two.post_events("errands", [with_id, errand("id", json!({ "note": "next" }))]).unwrap();
    two.assert_lines("id", &["once", "next"]);
    put_memo("after");
    two.assert_lines("ingress", &["before", "after"]);

    two.assert_lines("timers", &["timer 4"]);
    assert_eq!(
        [&one, &two].map(|cell| cell.list("state ls errands --timers --this-cell").len()),
        [0, 1]
    );
}

/// Cell 1 must still own all partitions, and handle their events.
#[track_caller]
fn assert_nothing_has_moved(one: &Node, two: &Node, n_published: u64) {
    one.partitions_become(json!(ALL));
    two.partitions_become(json!([]));
    publish(one, n_published..n_published + 1);
    assert_has(one, &keys().collect::<Vec<_>>(), 0..=n_published);
}

#[test]
#[ignore = "broker"]
fn a_dry_run_says_which_order_is_lost_and_changes_nothing() {
    let (_broker, [one, two]) = first_and_empty_cell(Kind::Nats);
    publish(&one, 0..1);
    assert_contains(&one.printed(&format!("{MOVE_HALF} --dry-run")), "no order between senders");
    assert_nothing_has_moved(&one, &two, 1);
}

/// The broker has capacity only for the check of the move and not for its data, so the move is certainly under way.
#[test]
#[ignore = "broker"]
fn an_aborted_move_leaves_the_partitions_where_they_were_and_can_begin_again() {
    const STREAM: &str = "tidings-moves-2";
    let (broker, [one, two]) = first_and_empty_cell(Kind::Nats);
    let set_limit = |n_bytes: i64| {
        let mut config = eventually(PATIENCE, || {
            let mut info = try_request(&broker, &format!("$JS.API.STREAM.INFO.{STREAM}"), &[], "");
            Some(info["config"].take()).filter(Value::is_object).ok_or(info)
        });
        config["max_msg_size"] = n_bytes.into();
        request(&broker, &format!("$JS.API.STREAM.UPDATE.{STREAM}"), &[], &config.to_string());
    };
    publish(&one, 0..5);
    set_limit(1_000);
    let mut moving = Process::start(one.command(MOVE_HALF), one.folder.join("move.log"));
    moving.wait_until(PATIENCE, || one.json("/v1/status")["cell"]["moves"] != json!([]));
    one.run("cell move --abort");
    assert!(!moving.wait(PATIENCE).success(), "{}", moving.log());
    set_limit(-1);
    assert_nothing_has_moved(&one, &two, 5);

    one.run(MOVE_HALF);
    assert_both_have(&broker, [&one, &two], 0..6);
}

#[test]
#[ignore = "broker"]
fn a_move_to_a_cell_without_the_service_is_refused() {
    let broker = Broker::own(Kind::Nats, "");
    let one = broker.start_cell("1/1");
    let mut two = Node::new();
    two.start(broker.cell_command(&two, "payment-with-bridges", "2/1"));
    one.wait_for_cells(2);
    publish(&one, 0..1);
    assert_contains(&one.command(MOVE_HALF).error(), "service marks");
    assert_contains(&one.command("cell move --to 3 --count 1").error(), "cell 3");
    assert_nothing_has_moved(&one, &two, 1);
}

#[test]
#[ignore = "broker"]
fn a_move_to_a_cell_without_capacity_is_refused() {
    let broker = Broker::own(Kind::Nats, "");
    let disk = SmallDisk::with_mib(150);
    let one = broker.start_cell("1/1");
    let mut two = Node::new();
    two.data = disk.join("data");
    two.start(broker.cell_command(&two, "marks", "2/1"));
    one.wait_for_cells(2);
    publish(&one, 0..1);
    disk.fill(1 << 20);
    one.wait_for_text(&format!("{MOVE_HALF} --dry-run"), "MiB to spare");
    assert_contains(&one.command(MOVE_HALF).error(), "MiB to spare");
    assert_nothing_has_moved(&one, &two, 1);
}
