//! The cells that earlier releases have written with `tests/fixtures/make.py`, with the messages at their broker.

use serde_json::json;

use crate::brokers::route::PATIENCE;
use crate::brokers::server::Broker;
use crate::harness::*;
use crate::upgrade::fixtures::Fixture;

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
            let [one, two] = ["1", "2"].map(|number| {
                let mut command = tidings("serve");
                command.env("TIDINGS_CELL__URL", &broker.url).env("TIDINGS_CELL__NUMBER", number);
                command.env("TIDINGS_CELL__TOPICS", SHARED_TOPICS);
                command.env("TIDINGS_CELL__PARTITIONS", "4");
                let mut node = Node::new();
                node.data = folder.join(number);
                node.start(command);
                node
            });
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
