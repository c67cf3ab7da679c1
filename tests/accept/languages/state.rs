//! The cases about keyed state, timers, schedules and replies.

use serde_json::{Value, json};

use super::deployment::{Deployment, PATIENCE, deposit, event, items};
use crate::harness::*;

fn change(key: &str, action: &str) -> Value {
    let id = format!("{key}-{action}");
    json!({"type": "change.v1", "id": id, "key": key, "data": {"key": key, "action": action}})
}

/// The handlers change the state before they skip or fail.
pub(super) fn only_successes_change_the_state(it: &Deployment) {
    let [first, overdraft, last] = [5, -100, 2].map(|n| deposit(&format!("ann{n}"), "ann", n));
    it.handle("accounts", [first, change("ann", "skip"), overdraft, last]);
    let account = it.account("ann");
    assert_eq!((&account["state"], number(&account["version"])), (&json!({"balance": 7}), 1));
}

/// The timer `bonus` is due at once, and the timer `fee` in an hour.
pub(super) fn timers_fire_unless_they_are_cancelled(it: &Deployment) {
    it.handle("accounts", [change("bob", "set_timers")]);
    becomes(PATIENCE, json!({"balance": 10}), || it.account("bob")["state"].clone());
    let timers = || -> Vec<_> {
        items(&it.account("bob")["timers"]).iter().map(|timer| timer["name"].clone()).collect()
    };
    assert_eq!(timers(), ["fee"]);
    it.handle("accounts", [change("bob", "cancel_fee")]);
    assert!(timers().is_empty());
    assert_eq!(it.account("bob")["state"]["balance"], 10);
}

/// The deadline `bonus` has passed, and replaces a timer that is due in an hour.
pub(super) fn a_deadline_is_exact_and_may_have_passed(it: &Deployment) {
    it.handle("accounts", [change("zed", "set_deadlines")]);
    becomes(PATIENCE, json!({"balance": 10}), || it.account("zed")["state"].clone());
    let account = it.account("zed");
    let [fee] = items(&account["timers"]) else { panic!("{account}") };
    assert_contains(&fee.to_string(), "2100-01-01T00:00:00");
}

/// Only the first key was binary at Kafka. The handler of each timer emits an event with its key.
pub(super) fn a_timer_passes_on_the_encoding_of_its_key(it: &Deployment) {
    let encoding = json!(["kafka-key-encoding", "hex"]);
    let mut binary = change("00ff", "remind");
    binary["headers"] = json!([encoding]);
    it.publish("accounts", [binary, change("cafe", "remind")]);
    let has_encoding = |key: &str| {
        let reminder = eventually(PATIENCE, || it.results(key).pop().ok_or("no timer has fired"));
        items(&reminder["headers"]).contains(&encoding)
    };
    assert_eq!(["00ff", "cafe"].map(has_encoding), [true, false]);
}

/// Both processes declare the schedule, which is due once in 28 years. Its handler adds the length of its name.
pub(super) fn processes_share_a_schedule_and_its_tick(it: &Deployment) {
    let schedules = it.cluster.list("schedule ls");
    let [schedule] = schedules.as_slice() else { panic!("{schedules:?}") };
    assert!(schedule["next_at"].as_str().unwrap().ends_with("-02-29T02:00:00+09:00"), "{schedule}");
    assert_eq!(it.cluster.run("schedule run accounts.interest")["next_at"], schedule["next_at"]);
    it.wait_until_settled("accounts");
    assert_eq!(it.account("interest")["state"], json!({"balance": 8}));
}

pub(super) fn state_can_be_deleted_or_expire(it: &Deployment) {
    let [before, after] = [5, 1].map(|n| deposit(&format!("cyd{n}"), "cyd", n));
    it.handle("accounts", [before, change("cyd", "delete"), after]);
    assert_eq!(it.account("cyd")["state"]["balance"], 1);
    it.handle("accounts", [change("cyd", "expire")]);
    becomes(PATIENCE, Value::Null, || it.account("cyd"));
}

pub(super) fn a_repeated_request_gets_the_same_reply(it: &Deployment) {
    let reply = |id| it.ask("accounts", &deposit(id, "dan", 5))["reply"]["balance"].clone();
    assert_eq!(["dan-1", "dan-2", "dan-1"].map(reply), [5, 10, 5]);
    assert_eq!(it.steps("dan-1"), ["start 1", "end"]);
    assert_eq!(it.ask("accounts", &change("dan", "cancel_fee"))["outcome"], "no_reply");
    for _ in 0..2 {
        let answer = it.ask("accounts", &deposit("dan-3", "dan", -100));
        assert_eq!(answer["outcome"], "dead_letter");
        assert_contains(answer["error"].as_str().unwrap(), "the account is overdrawn");
    }
}

pub(super) fn a_request_that_times_out_is_still_handled(it: &Deployment) {
    let hold = it.hold("eve");
    let request = deposit("eve", "eve", 5);
    assert_eq!(it.ask_within("accounts", &request, 50)["outcome"], "pending");
    drop(hold);
    it.wait_until_settled("accounts");
    assert_eq!(it.ask("accounts", &request)["reply"], json!({"balance": 5}));
    assert_eq!(it.steps("eve"), ["start 1", "end"]);
}

/// The caller repeats its first request, overdraws its account, and waits by position after a timeout.
pub(super) fn a_caller_tells_replies_timeouts_and_dead_letters_apart(it: &Deployment) {
    let hold = it.hold("ask-late");
    let mut caller = it.spawn("caller");
    it.wait_for_step("caller", "timeout");
    drop(hold);
    becomes(PATIENCE, 5, || it.steps("caller").len());
    let expected = ["balance 5", "balance 5", "dead letter", "timeout", "balance 7"];
    assert_eq!(it.steps("caller"), expected);
    caller.terminate();
}

/// The timer's plan sets neither attempts nor a last resort. It fails 21 times, and then exceeds its wait limit.
pub(super) fn a_timer_outlasts_twenty_attempts_and_then_pauses_its_key(it: &Deployment) {
    it.publish("chores", [event("chore.v1", "endless", "endless")]);
    becomes(PATIENCE, json!(1), || it.get("/v1/services/chores")["paused_events"].take());
    assert_contains(&it.get("/v1/services/chores")["last_error"].to_string(), "not yet");
    assert_contains(&it.cluster.command("state get chores endless").text(), "(overdue)");
    it.cluster.run("event cancel --key endless --service chores");
}
