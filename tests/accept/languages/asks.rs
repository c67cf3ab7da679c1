//! The cases about asks. A trip asks [hotels](super::tickets), and has the ticket of its caller as the context.
//!
//! The handler of the answers adds a summary to the state, and answers that ticket with it.

use serde_json::{Value, json};

use super::deployment::{Deployment, PATIENCE, items};
use super::tickets::{settle, ticket_of};
use crate::harness::*;

const NO_HURRY_MS: u64 = 600_000;

/// Returns the summary that the caller gets.
#[track_caller]
fn travel(it: &Deployment, key: &str, hotels: &[&str], timeout_ms: u64) -> Value {
    let data = json!({"key": key, "hotels": hotels, "timeout_ms": timeout_ms});
    let request = json!({"type": "journey.v1", "id": key, "key": key, "data": data});
    let mut answer = it.ask("trips", &request);
    assert_eq!(answer["outcome"], "replied", "{answer}");
    answer["reply"].take()
}

fn summaries(it: &Deployment, key: &str) -> Vec<Value> {
    items(&it.get(&format!("/v1/services/trips/state?key={key}"))["state"]).to_vec()
}

/// The hotel `relayed` replies through a ticket that the asking service itself answers.
pub(super) fn each_request_has_its_outcome_in_one_event(it: &Deployment) {
    let hotels = ["ritz", "skipped", "closed", "hasty-trip", "relayed"];
    let summary = travel(it, "mixed", &hotels, NO_HURRY_MS);
    assert_eq!(summary["nights"], json!([4, 100]));
    assert_eq!(
        summary["missing"],
        json!(["1 skipped no_reply", "2 closed dead_letter", "3 hasty-trip expired"])
    );
    assert_contains(summary["error"].as_str().unwrap(), "closed for the winter");
    assert_eq!(summary["is_complete"], false);
    assert_eq!(summaries(it, "mixed"), [summary]);

    let summary = travel(it, "complete", &["savoy", "ritz", "savoy"], NO_HURRY_MS);
    assert_eq!(summary["nights"], json!([5, 4, 5]));
    assert_eq!(summary["is_complete"], true);
}

pub(super) fn an_ask_without_requests_ends_at_once(it: &Deployment) {
    let summary = travel(it, "empty", &[], NO_HURRY_MS);
    assert_eq!([&summary["nights"], &summary["missing"]], [&json!([]); 2]);
    assert_eq!(summary["is_complete"], true);
}

pub(super) fn an_answer_after_the_timeout_comes_as_a_late_one(it: &Deployment) {
    let on_time = travel(it, "hurried", &["later-trip"], 20);
    assert_eq!(on_time["missing"], json!(["0 later-trip timeout"]));
    assert_eq!([&on_time["is_late"], &on_time["is_complete"]], [false, false]);

    settle(it, "belated", &ticket_of(it, "later-trip"), 7);
    becomes(PATIENCE, 2, || summaries(it, "hurried").len());
    let late = &summaries(it, "hurried")[1];
    assert_eq!([&late["nights"], &late["missing"]], [&json!([7]), &json!([])]);
    assert_eq!([&late["is_late"], &late["is_complete"]], [true, false]);
}

/// Most of its requests are beyond the part that the call emits itself, so the leader appends them.
pub(super) fn a_large_ask_is_read_in_pages(it: &Deployment) {
    let hotels: Vec<_> = (0..2_500).map(|number| format!("inn-{number}")).collect();
    let hotels: Vec<_> = hotels.iter().map(String::as_str).collect();
    let summary = travel(it, "large", &hotels, NO_HURRY_MS);
    assert_eq!(summary["nights"], hotels.iter().map(|hotel| hotel.len()).collect::<Value>());
    assert_eq!(summary["n_pages"], 3);
    assert_eq!(summary["is_complete"], true);
}

pub(super) fn a_cancelled_request_has_that_outcome(it: &Deployment) {
    it.cluster.run("service pause hotels");
    let cancel = |(), _: &dyn Fn() -> bool| {
        let target = json!({"key": "overbooked"});
        wait_until(PATIENCE, || it.cancel("hotels", &target)["cancelled"] == 1);
        it.cluster.run("service resume hotels");
    };
    meanwhile([()], cancel, || {
        let summary = travel(it, "called-off", &["overbooked", "ritz"], NO_HURRY_MS);
        assert_eq!(summary["missing"], json!(["0 overbooked cancelled"]));
        assert_eq!(summary["nights"], json!([4]));
    });
}
