//! The cases about events that a program schedules for later.

use serde_json::json;

use super::deployment::{Deployment, PATIENCE, items};
use crate::harness::*;

/// The program schedules two events. It cancels one of them twice, and then the event of an operator.
pub(super) fn a_program_cancels_only_its_own_scheduled_event(it: &Deployment) {
    it.create_topic("results");
    let data = json!({"key": "reminder", "text": "later"});
    let foreign =
        json!({"type": "done.v1", "id": "reminder/foreign", "data": data, "deliver_at": "1h"});
    it.post("/v1/topics/results/events", &foreign);
    let mut canceller = it.spawn("canceller");
    becomes(PATIENCE, 3, || it.steps("canceller").len());
    assert_eq!(it.steps("canceller"), ["cancelled", "not found", "not found"]);
    let waiting = it.get("/v1/scheduled?topic=results");
    let ids: Vec<_> = items(&waiting["events"]).iter().map(|event| &event["id"]).collect();
    assert_eq!(ids, ["reminder/foreign", "reminder/kept"]);
    canceller.terminate();
}
