//! Operators treat all cells as one system: they pause services, register schemas, retire cells and protect the broker.

use serde_json::{Value, json};

use crate::brokers::any_cell::errand;
use crate::brokers::cells::{assert_both_have, assert_has, keys, publish, two_cells};
use crate::brokers::moves::first_and_empty_cell;
use crate::brokers::route::PATIENCE;
use crate::brokers::server::{Broker, Kind, write_certificates};
use crate::harness::*;

/// The numbers of the cells that this cell lists.
fn listed(cell: &Node) -> Value {
    let list = cell.json("/v1/cells");
    list["cells"].as_array().into_iter().flatten().map(|it| it["number"].clone()).collect()
}

#[test]
#[ignore = "broker"]
fn a_pause_and_a_schema_cover_all_cells() {
    let (broker, [one, mut two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    let are_paused = || [&one, &two].map(|it| it.run("service show marks")["state"] == "paused");
    assert_eq!(one.run("service pause marks")["cells"], json!([1, 2]));
    assert_eq!(are_paused(), [true, true]);
    one.run("service resume marks --this-cell");
    assert_eq!(are_paused(), [false, true]);
    one.run("service resume marks");
    assert_eq!(are_paused(), [false, false]);

    let schema = one.folder.write("schema.json", r#"{"type":"string"}"#);
    one.run(&format!("schema put marks text.v1 {}", schema.display()));
    let wrong = json!({ "type": "text.v1", "key": "k0", "data": 1 });
    wait_until(PATIENCE, || two.post_events("marks", [&wrong]).is_err());
    assert_eq!(two.run("schema rm marks text.v1")["removed"], 2);

    two.kill();
    assert_contains(&one.command("service pause marks").error(), "cell 2 does not answer");
    assert_eq!(one.run("service show marks")["state"], "paused");
    // A service must be able to start meanwhile.
    one.run(&format!("schema put marks text.v1 {} --this-cell", schema.display()));
}

/// The state of a key lists the numbers that it has handled, so it shows where a seek has delivered events again.
#[test]
#[ignore = "broker"]
fn a_seek_covers_all_cells_or_none() {
    let (broker, [one, mut two]) = two_cells(Kind::chosen_with_log());
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    let seek = "service seek marks --topic marks --keep-state --to";
    let count = |cell: &Node, flag: &str| {
        number(&cell.run(&format!("{seek} start --dry-run {flag}"))["redelivers"])
    };
    assert_eq!(count(&one, ""), count(&one, "--this-cell") + count(&two, "--this-cell"));
    assert_eq!(one.run(&format!("{seek} start"))["cells"], json!([1, 2]));
    assert_has(&one, &broker.keys_of(1), [0, 0]);
    assert_has(&two, &broker.keys_of(2), [0, 0]);

    for words in [format!("{seek} end --this-cell"), format!("{seek} 0 --dry-run")] {
        assert_contains(&two.printed(&words), "only the keys of cell 2");
    }
    let reset = two.printed("service seek marks --reset-state --dry-run");
    assert_contains(&reset, "only the keys of cell 2");

    // The operator will repeat this command, which must not change a state once more.
    two.kill();
    assert_contains(&one.command(&format!("{seek} 1h")).error(), "was moved in no cell");
    publish(&one, 1..2);
    assert_has(&one, &broker.keys_of(1), [0, 0, 1]);
}

/// The third cell begins after the retirement, and still finds the channel of the second one at the broker.
#[test]
#[ignore = "broker"]
fn no_cell_waits_for_a_retired_cell() {
    let (broker, [one, mut two]) = first_and_empty_cell(Kind::chosen_with_log());
    publish(&two, 0..1);
    one.run("cell move --to 2 --partitions 1,3,5");
    assert_contains(&one.command("cell retire 2").error(), "owns the partitions 1,3,5");
    assert_contains(&one.command("cell retire 7").error(), "cell 7 does not exist");
    one.run("cell move --to 1 --partitions 1,3,5");
    let later = json!({ "type": "a.v1", "id": "later", "data": 1, "deliver_at": "1h" });
    two.post_events("marks", [later]).unwrap();
    one.wait_for_text("cell retire 2 --dry-run", "1 scheduled event");
    two.run("event cancel later");

    eventually(PATIENCE, || one.try_run("cell retire 2 --dry-run"));
    assert_eq!(listed(&one), json!([1, 2]));
    eventually(PATIENCE, || one.try_run("cell retire 2"));
    two.status_shows(&["Cell 2 is retired"]);
    assert_contains(&one.command("cell move --to 2 --count 1").error(), "cell 2 is retired");
    // A client that has missed the news loses nothing.
    publish(&two, 1..2);
    assert_has(&one, &keys().collect::<Vec<_>>(), 0..2);
    two.kill();
    assert_eq!(listed(&one), json!([1]));
    one.run("erase --topic * --key k0");
    one.run("cell retire 2");

    let mut three = broker.start_cell("3/1");
    becomes(PATIENCE, json!([1, 3]), || listed(&three));
    three.kill();
    assert_contains(&one.command("cell retire 3").error(), "--force");
    one.run("cell retire 3 --force");
    assert_eq!(listed(&one), json!([1]));
}

#[test]
#[ignore = "broker"]
fn a_cell_that_is_gone_with_its_partitions_cannot_be_retired() {
    let (broker, [one, mut two]) = two_cells(Kind::Nats);
    publish(&one, 0..1);
    assert_both_have(&broker, [&one, &two], 0..1);
    two.kill();
    assert_contains(&one.command("cell retire 2 --force").error(), "the partitions 1,3,5");
}

#[test]
#[ignore = "broker"]
fn the_history_of_an_event_follows_its_dead_letter_to_another_cell() {
    let broker = Broker::own(Kind::Nats, "");
    let [one, two] = ["1/1", "2/1"].map(|cell| broker.start_errands(cell));
    one.wait_for_cells(2);
    one.folder.write("blocked", "");
    let mut risk = errand("dead", "risk");
    risk["id"] = "risky".into();
    one.post_events("errands", [risk]).unwrap();
    wait_until(PATIENCE, || one.list("dead ls errands").len() == 1);
    one.run("cell move --to 2 --partitions 0-5");

    let delivery = |history: &Value| {
        let mut groups = history["services"].as_array().unwrap().iter();
        groups.find(|it| it["service"] == "errands").unwrap().clone()
    };
    let history = two.run("event show risky");
    assert_eq!(delivery(&history)["state"], "dead", "{history}");
    two.run(&format!("dead show errands errands@{}", history["event"]["offset"]));
    assert_eq!(delivery(&one.run("event show risky"))["settled_as"], "other_cell");
}

/// The user has only the permissions that the book names.
#[test]
#[ignore = "broker"]
fn cells_work_at_a_server_that_needs_tls_and_a_login() {
    let folder = Folder::new();
    let [ca, cert, key] = write_certificates(&folder);
    let settings = format!(
        r#"tls {{ cert_file: {cert:?}, key_file: {key:?} }}
        authorization {{ users: [{{
            user: cell, password: right,
            permissions: {{ publish: ["tidings.>", "$JS.API.>"], subscribe: "_INBOX.>" }}
        }}] }}"#
    );
    let mut broker = Broker::own(Kind::Nats, &settings);
    broker.url = broker.url.replace("nats://", "tls://");
    let start = |node: &mut Node, cell: &str, password: &str, ca_file: &str| {
        let mut command = broker.cell_command(node, "marks", cell);
        command.env("TIDINGS_CELL__USER", "cell").env("TIDINGS_CELL__PASSWORD", password);
        command.env("TIDINGS_CELL__CA_FILE", ca_file);
        node.start(command);
    };
    let mut one = Node::new();
    let [other_ca, ..] = write_certificates(&one.folder);
    start(&mut one, "1/1", "right", &other_ca);
    one.bridge_becomes("cell", json!({ "state": "failing", "last_error": "certificate" }));
    start(&mut one, "1/1", "wrong", &ca);
    one.bridge_becomes(
        "cell",
        json!({ "state": "failing", "last_error": "authorization violation" }),
    );

    start(&mut one, "1/1", "right", &ca);
    let mut two = Node::new();
    start(&mut two, "2/1", "right", &ca);
    one.wait_for_cells(2);
    publish(&one, 0..5);
    one.run("cell move --to 2 --partitions 1,3,5");
    publish(&one, 5..10);
    assert_both_have(&broker, [&one, &two], 0..10);
    two.bridge_becomes("cell.marks", json!({ "state": "running" }));
    assert!(!two.log().contains("Permissions Violation"), "{}", two.log());
}
