//! The cases about a read model beside the other services of its process.

use serde_json::Value;

use super::deployment::{Deployment, Language, PATIENCE, event, items, job};
use crate::harness::*;

/// The jobs have waited for the process, and its read model is slow.
pub(super) fn a_process_takes_no_events_until_its_read_model_has_caught_up(language: Language) {
    let it = Deployment::on_one_node(language);
    it.create_topic("prices");
    it.create_topic("jobs");
    it.publish("prices", [event("price.v1", "price", "tea")]);
    it.publish("jobs", (0..32).map(|n| job(&format!("order-{n}"), "succeed")));
    let hold = it.hold("price");
    let _blue = it.spawn("blue");
    it.wait_for_step("price", "start 1");
    let has_waited = |group: &Value| {
        group["workers_by_node"][0]["catching_up_ms"].as_u64().is_some_and(|ms| ms > 500)
    };
    wait_until(PATIENCE, || items(&it.get("/v1/services")).iter().any(has_waited));
    assert_eq!(it.journal("order-").len(), 0);
    drop(hold);
    (0..32).for_each(|n| it.wait_for_step(&format!("order-{n}"), "end"));
}
