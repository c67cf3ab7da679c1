//! The cases about failing steps: no attempt contradicts an earlier one, and no step loses, repeats or changes work.
//!
//! A checkout runs the steps `charge`, `ship` and `confirm`. It catches every error of `ship`, runs the step `refund`,
//! and raises the error again. Its action selects the retry policy of `ship`. A payout is stateful, and catches nothing
//! from its steps `pay` and `confirm`. Both handlers have the default retry options.
//!
//! Each step calls a fake API, which notes `call NAME KEY`, and `did NAME` if it succeeds. The file `status-ID-NAME`
//! makes it fail, and `hold-ID-NAME` makes it hang.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::deployment::{Deployment, Language, PATIENCE, items};
use super::exports::noted;
use super::values::{first_error, wait_until_event_is};
use crate::harness::*;

const SHIPPED: [&str; 3] = ["charge", "ship", "confirm"];
const REFUNDED: [&str; 2] = ["charge", "refund"];

fn checkout(id: &str, action: &str) -> Value {
    json!({"type": "checkout.v1", "id": id, "key": id, "data": {"key": id, "action": action}})
}

fn payout(id: &str, action: &str) -> Value {
    json!({"type": "payout.v1", "id": id, "key": id, "data": {"key": id, "action": action}})
}

/// Sets the API's response to one step: `200`, the fatal `401`, `503` or `503 once`.
fn respond(it: &Deployment, id: &str, step: &str, status: &str) {
    it.cluster.folder.write(&format!("status-{id}-{step}"), status);
}

/// The successful calls, in order.
fn effects(it: &Deployment, id: &str) -> Vec<String> {
    noted(it, id, "did ")
}

/// The errors that handler code has seen.
fn caught(it: &Deployment, id: &str) -> Vec<String> {
    noted(it, id, "caught ")
}

/// Counts a step's calls, and checks that they share one idempotency key.
#[track_caller]
fn n_calls(it: &Deployment, id: &str, step: &str) -> usize {
    let keys = noted(it, id, &format!("call {step} "));
    assert!(keys.iter().collect::<BTreeSet<_>>().len() <= 1, "{keys:?}");
    keys.len()
}

#[track_caller]
fn redrive(it: &Deployment, id: &str) {
    let offset = it.dead_letter(id).unwrap()["event"]["offset"].take();
    it.cluster.run(&format!("dead redrive checkouts checkouts@{offset}"));
}

pub(super) fn a_503_is_retried_without_a_refund(it: &Deployment) {
    respond(it, "blip", "ship", "503 once");
    it.handle("checkouts", [checkout("blip", "")]);
    assert_eq!(effects(it, "blip"), SHIPPED);
    assert_eq!(n_calls(it, "blip", "ship"), 2);
    assert!(caught(it, "blip").is_empty());
}

/// `ship` runs inside a step that has one attempt.
pub(super) fn an_inner_503_uses_no_attempt_of_the_outer_step(it: &Deployment) {
    respond(it, "nested", "ship", "503 once");
    it.handle("checkouts", [checkout("nested", "nested")]);
    assert_eq!(effects(it, "nested"), SHIPPED);
}

/// The job scans five random pages of 900 kB, notes each page's length and end, and tolerates a failure of `mail`.
pub(super) fn large_results_survive_a_retry_and_stay_in_the_history(it: &Deployment) {
    respond(it, "scans", "mail", "401");
    respond(it, "scans", "confirm", "503 once");
    it.handle("checkouts", [checkout("scans", "scan")]);
    wait_until_event_is(it, "scans", "settled");
    let read = noted(it, "scans", "read ");
    assert_eq!(read[..5], read[5..]);

    let history = it.get("/v1/events/scans");
    let steps = items(&history["services"][0]["steps"]);
    assert_eq!(steps.len(), 7);
    for (n, step) in steps[..5].iter().enumerate() {
        assert_eq!(n_calls(it, "scans", &format!("scan-{n}")), 1);
        let (_, end) = step["result"].as_str().unwrap().split_at(900_000 - 16);
        assert_eq!(read[n], format!("900000 {end}"));
    }
    assert_eq!(steps[5]["state"], "failed");
    assert_contains(steps[5]["error"].as_str().unwrap(), "401");
}

/// The refund also fails once, so a later attempt must take the same branch.
pub(super) fn an_exhausted_retry_policy_triggers_the_refund(it: &Deployment) {
    for id in ["two_attempts", "deadline"] {
        respond(it, id, "ship", "503");
        respond(it, id, "refund", "503 once");
        it.handle("checkouts", [checkout(id, id)]);
        assert_eq!(effects(it, id), REFUNDED);
        assert_eq!(caught(it, id), ["a failure"; 2]);
        assert_contains(it.dead_letter(id).unwrap()["message"].as_str().unwrap(), "503");
    }
    assert_eq!(n_calls(it, "two_attempts", "ship"), 2);
    assert!(n_calls(it, "deadline", "ship") >= 2);
}

pub(super) fn a_timed_out_step_has_an_unknown_outcome(it: &Deployment) {
    let _hold = it.hold("hanging-ship");
    it.handle("checkouts", [checkout("hanging", "timeout")]);
    assert_eq!(effects(it, "hanging"), REFUNDED);
    assert_eq!(n_calls(it, "hanging", "ship"), 2);
    assert_eq!(caught(it, "hanging"), ["an unknown outcome"]);
}

/// The step `mail` runs beside `ship`, and is held until the failure of `ship` is recorded.
pub(super) fn a_sibling_step_finishes_before_the_retry_or_the_refund(it: &Deployment) {
    for (id, status, expected) in [
        ("sibling-retried", "503 once", "charge mail ship confirm"),
        ("sibling-refunded", "401", "charge mail refund"),
    ] {
        let hold = it.hold(&format!("{id}-mail"));
        respond(it, id, "ship", status);
        it.publish("checkouts", [checkout(id, "with_mail")]);
        wait_until(PATIENCE, || {
            let history = it.get(&format!("/v1/events/{id}"));
            items(&history["services"][0]["steps"]).iter().any(|step| step["name"] == "ship")
        });
        drop(hold);
        it.wait_until_settled("checkouts");
        assert_eq!(effects(it, id).join(" "), expected);
        assert_eq!(n_calls(it, id, "mail"), 1);
    }
}

pub(super) fn a_redrive_retries_only_the_failed_step(it: &Deployment) {
    respond(it, "unconfirmed", "confirm", "401");
    it.handle("checkouts", [checkout("unconfirmed", "")]);
    respond(it, "unconfirmed", "confirm", "200");
    redrive(it, "unconfirmed");
    it.wait_for_step("unconfirmed", "did confirm");
    assert_eq!(effects(it, "unconfirmed"), SHIPPED);
    assert_eq!(n_calls(it, "unconfirmed", "confirm"), 2);
}

/// Both APIs work again at the redrive. One refund had succeeded, and the other had failed.
pub(super) fn a_redrive_never_ships_once_the_refund_has_started(it: &Deployment) {
    for (id, refund_status) in [("refunded", "200"), ("half-refunded", "401")] {
        respond(it, id, "ship", "401");
        respond(it, id, "refund", refund_status);
        it.handle("checkouts", [checkout(id, "")]);
        respond(it, id, "ship", "200");
        respond(it, id, "refund", "200");
        let offset = &it.dead_letter(id).unwrap()["event"]["offset"];
        let shown = it.cluster.command(&format!("dead show checkouts checkouts@{offset}")).text();
        assert_eq!(shown.contains("discard the dead letter"), id == "refunded", "{shown}");
        redrive(it, id);
        becomes(PATIENCE, 2, || caught(it, id).len());
        wait_until_event_is(it, id, "dead");
        assert_eq!(effects(it, id), REFUNDED);
        assert_eq!(n_calls(it, id, "ship"), 1);
    }
}

pub(super) fn retrying_a_paused_key_retries_only_the_failed_step(it: &Deployment) {
    respond(it, "stuck", "confirm", "401");
    it.publish("payouts", [payout("stuck", "")]);
    wait_until_event_is(it, "stuck", "paused");
    respond(it, "stuck", "confirm", "200");
    let offset = it.get("/v1/events/stuck")["event"]["offset"].take();
    it.cluster.run(&format!("service retry payouts payouts@{offset}"));
    wait_until_event_is(it, "stuck", "settled");
    assert_eq!(effects(it, "stuck"), ["pay", "confirm"]);
    assert_eq!(it.get("/v1/services/payouts/state?key=stuck")["state"], 950);
}

/// After `pay`, the payout makes a mistake in a step with this name, and would ignore the error.
#[track_caller]
fn assert_rejected(it: &Deployment, mistake: &str) {
    it.publish("payouts", [payout(mistake, mistake)]);
    wait_until_event_is(it, mistake, "paused");
    assert_contains(&first_error(it, mistake), mistake);
    assert_eq!(effects(it, mistake), ["pay"]);
    assert!(caught(it, mistake).is_empty());
}

pub(super) fn a_write_inside_a_step_is_rejected(it: &Deployment) {
    assert_rejected(it, "write_map");
    // In Rust, the borrow checker rejects these.
    if it.language != Language::Rust {
        assert_rejected(it, "write_state");
        assert_rejected(it, "set_expiry");
        assert_rejected(it, "emit_event");
    }
}

/// Five failures in a row must not open the circuit breaker, because each probe would repeat the call.
pub(super) fn a_result_that_does_not_round_trip_is_rejected(it: &Deployment) {
    for n in 1..=5 {
        assert_rejected(it, &format!("lossy_result_{n}"));
    }
}

/// `ship` has had its two calls, and nothing has compensated for the second, whose outcome is unknown.
#[track_caller]
fn assert_ship_was_interrupted_for_good(it: &Deployment, id: &str) {
    let dead_letter = it.dead_letter(id).unwrap();
    assert_contains(dead_letter["message"].as_str().unwrap(), "interrupted in its last attempt");
    assert_eq!(n_calls(it, id, "ship"), 2);
    assert_eq!(n_calls(it, id, "refund"), 0);
    assert_eq!(caught(it, id), [""; 0]);
}

/// The deploy interrupts the second call of `ship`. For one checkout, that is the step's last attempt.
pub(super) fn a_deploy_never_triggers_a_compensation(language: Language) {
    let mut it = Deployment::on_one_node(language);
    it.variables.push(("TIDINGS_NODE__DRAIN_TIMEOUT", "100ms"));
    let [mut old] = it.start(["merchant"]);
    let ids = ["no_policy", "two_attempts"];
    let holds = ids.map(|id| {
        let hold = it.hold(&format!("{id}-ship"));
        respond(&it, id, "ship", "503 once");
        it.publish("checkouts", [checkout(id, id)]);
        becomes(PATIENCE, 2, || n_calls(&it, id, "ship"));
        hold
    });
    old.terminate();
    drop(holds);
    let _new = it.start(["merchant"]);
    it.wait_until_settled("checkouts");
    assert_ship_was_interrupted_for_good(&it, "two_attempts");
    redrive(&it, "two_attempts");
    it.wait_for_step("two_attempts", "did confirm");
    for id in ids {
        assert_eq!(effects(&it, id), SHIPPED, "{id}");
        assert!(caught(&it, id).is_empty(), "{id}");
    }
}

/// No call of `pay` returns, so the money may have left without a recorded result.
pub(super) fn crashes_in_the_first_step_pause_the_key(language: Language) {
    let it = Deployment::on_one_node(language);
    let [mut process] = it.start(["merchant"]);
    let _hold = it.hold("wire-pay");
    it.publish("payouts", [payout("wire", "")]);
    for n_crashes in 1..=3 {
        becomes(PATIENCE, n_crashes, || n_calls(&it, "wire", "pay"));
        drop(process);
        process = it.spawn("merchant");
    }
    wait_until_event_is(&it, "wire", "paused");
}

/// The first call fails, and the process is killed during the second. The next language reads the count.
pub(super) fn step_attempts_survive_a_crash(language: Language) {
    let mut it = Deployment::on_one_node(language);
    let [old] = it.start(["merchant"]);
    let hold = it.hold("order-ship");
    respond(&it, "order", "ship", "503 once");
    it.publish("checkouts", [checkout("order", "two_attempts")]);
    becomes(PATIENCE, 2, || n_calls(&it, "order", "ship"));
    drop(old);
    drop(hold);
    it.switch_to(language.next());
    let _new = it.start(["merchant"]);
    it.wait_until_settled("checkouts");
    assert_ship_was_interrupted_for_good(&it, "order");
}

/// `ship` has no retry policy, so the journal does not show its interrupted call.
pub(super) fn a_fatal_error_after_a_crash_has_an_unknown_outcome(language: Language) {
    let it = Deployment::on_one_node(language);
    let [old] = it.start(["merchant"]);
    let hold = it.hold("order-ship");
    it.publish("checkouts", [checkout("order", "")]);
    becomes(PATIENCE, 1, || n_calls(&it, "order", "ship"));
    drop(old);
    drop(hold);
    respond(&it, "order", "ship", "401");
    let _new = it.start(["merchant"]);
    it.wait_until_settled("checkouts");
    assert_eq!(caught(&it, "order"), ["an unknown outcome"]);
}
