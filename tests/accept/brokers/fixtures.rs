//! The cells that earlier releases have written with `tests/fixtures/make.py`, with the messages at their broker.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::json;

use crate::brokers::route::PATIENCE;
use crate::brokers::server::Broker;
use crate::harness::*;
use crate::upgrade::fixtures::{Fixture, assert_includes};
use crate::upgrade::migrate::OldData;

const SHARED_TOPICS: &str =
    "cells.deposits,cells.booked,cells.reminders,cells.audits,cells.approvals";

/// The cells know their state and the owners of all keys, and go on sending where they have stopped.
#[test]
#[ignore = "broker"]
fn the_cells_of_all_versions_go_on() {
    for fixture in Fixture::all() {
        for cells in ["cells-logged", "cells-archived"] {
            let folder = fixture.folder.join(cells);
            let broker = Broker::nats_with_data(&folder.join("nats"));
            let [one, two] = ["1", "2"].map(|number| start_cell(&folder, number, &broker));
            let n_stored = || two.json("/v1/topics/cells.deposits")["end"].as_u64().unwrap();
            let n_before = n_stored();
            let deposit =
                |key| json!({"type": "deposit.v1", "key": key, "data": {"key": key, "amount": 1}});
            one.post_events("cells.deposits", ('a'..='h').map(deposit)).unwrap();
            becomes(PATIENCE, true, || n_stored() > n_before);
            fixture.assert_answers(&one, "cells.json");
        }
    }
}

/// Each key had a balance of 3, and then a request to deposit 1. Those for cell 2 were still at the broker, in the layout
/// of the old release.
#[test]
#[ignore = "broker"]
fn migrated_cells_handle_each_open_request_once() {
    let old = OldData::recorded();
    let broker = Broker::nats_with_data(&old.0.folder.join("cells/nats"));
    let cells = ["1", "2"].map(|number| {
        old.run(&format!("migrate cells/{number} --data new/{number}"));
        start_cell(&old.0.folder.join("new"), number, &broker)
    });
    let _services = cells.each_ref().map(|cell| {
        let mut program = script("tests/fixtures/deposits.py");
        program.arg("cells").env("TIDINGS_CLIENT__SERVER", cell.url());
        Process::start(program, cell.folder.join("services.log"))
    });
    let [one, two] = &cells;

    let state_of = |key| one.get(&format!("/v1/services/cells/state?key={key}"));
    for key in 'a'..='h' {
        becomes(PATIENCE, Some(json!(4)), || {
            let found: serde_json::Value = state_of(key).ok()?.json().ok()?;
            Some(found["state"]["balance"].clone())
        });
    }
    let mut requests = two.events("cells.deposits");
    requests.retain(|event| event["id"].as_str().unwrap().starts_with("unread-"));
    let keys: BTreeSet<_> = requests.iter().map(|event| event["key"].as_str()).collect();
    assert!(!keys.is_empty() && keys.len() == requests.len(), "{requests:?}");
    for request in &requests {
        assert_eq!(request["headers"], json!([["tenant", "acme"]]), "{request}");
    }
    let path = "/v1/services/cells/dead";
    assert_includes(&one.json(path), &old.answers("cells.json")[path], path);
}

fn start_cell(folder: &Path, number: &str, broker: &Broker) -> Node {
    let mut command = tidings("serve");
    command.env("TIDINGS_CELL__URL", &broker.url).env("TIDINGS_CELL__NUMBER", number);
    command.env("TIDINGS_CELL__TOPICS", SHARED_TOPICS);
    command.env("TIDINGS_CELL__PARTITIONS", "4");
    let mut node = Node::new();
    node.data = folder.join(number);
    node.start(command);
    node
}
