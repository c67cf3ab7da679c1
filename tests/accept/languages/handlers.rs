//! The cases about order, failures, emitted events and subscriptions.

use std::time::Instant;

use serde_json::json;

use super::deployment::{Deployment, PATIENCE, deposit, event, items, job};
use crate::harness::*;

/// Afterwards, the schema of the program would keep the undecodable event out.
pub(super) fn publish_before_the_first_start(it: &Deployment) {
    for topic in ["jobs", "news", "orders.eu", "secrets"] {
        it.create_topic(topic);
    }
    let mut undecodable = job("undecodable", "");
    undecodable["data"]["action"] = 7.into();
    it.publish("jobs", [undecodable]);
    it.publish("news", [event("news.v1", "old-news", "a")]);
    it.publish("orders.eu", [event("placed.v1", "old-order", "a")]);
}

#[track_caller]
fn assert_dead(it: &Deployment, id: &str, reason: &str, message: &str) {
    let dead_letter = it.dead_letter(id).expect("the event must be a dead letter");
    assert_eq!(dead_letter["reason"], reason, "{dead_letter}");
    assert_contains(dead_letter["message"].as_str().unwrap(), message);
}

fn starts(it: &Deployment, id: &str) -> Vec<String> {
    it.steps(id).into_iter().filter(|step| step.starts_with("start")).collect()
}

fn result_texts(it: &Deployment, key: &str) -> Vec<String> {
    it.results(key).iter().map(|event| event["data"]["text"].as_str().unwrap().into()).collect()
}

pub(super) fn an_undecodable_event_names_its_field(it: &Deployment) {
    it.wait_until_settled("jobs");
    assert_dead(it, "undecodable", "undecodable", "action");
    assert!(it.steps("undecodable").is_empty());
}

pub(super) fn a_group_can_start_from_the_latest_event(it: &Deployment) {
    it.publish("news", [event("news.v1", "fresh-news", "a")]);
    it.wait_for_step("fresh-news", "end");
    assert!(it.steps("old-news").is_empty());
}

pub(super) fn the_events_of_a_key_are_handled_in_order(it: &Deployment) {
    it.publish_series(0..300);
    assert_eq!(it.check_series(300), 0);
}

/// The handler has been fast so far, so other keys share a batch with the slow event.
pub(super) fn a_slow_event_holds_up_no_other_key(it: &Deployment) {
    let hold = it.hold("slow");
    let others = (0..40).map(|n| deposit(&format!("beside-{n}"), &format!("beside-{n}"), 1));
    let of_slow_key = [deposit("slow", "slow", 1), deposit("behind-slow", "slow", 1)];
    it.publish("accounts", of_slow_key.into_iter().chain(others));
    it.wait_for_group("accounts", |group| group["lag"] == 2);
    assert!(it.steps("behind-slow").is_empty());
    drop(hold);
    it.wait_until_settled("accounts");
    assert_eq!(it.steps("slow"), ["start 1", "end"]);
    assert_eq!(it.account("slow")["state"]["balance"], 2);
}

/// The next event of the key waits for all attempts, and the service reacts to the dead letter.
pub(super) fn the_last_attempt_makes_a_dead_letter(it: &Deployment) {
    let mut next = job("failing", "succeed");
    next["id"] = "failing-next".into();
    it.handle("jobs", [job("failing", "fail"), next]);
    assert_eq!(starts(it, "failing"), ["start 1", "start 2", "start 3"]);
    assert_dead(it, "failing", "attempts_exhausted", "the database is down");
    assert_eq!(result_texts(it, "failing"), ["attempts_exhausted"]);
    assert_eq!(it.steps("failing-next"), ["start 1", "end"]);
    assert!(it.journal("failing").is_sorted_by_key(|line| line.id == "failing-next"));
}

pub(super) fn fatal_and_skip_end_an_event_at_once(it: &Deployment) {
    it.handle("jobs", [job("fatal", "fatal"), job("skipped", "skip")]);
    assert_eq!([starts(it, "fatal"), starts(it, "skipped")], [["start 1"]; 2]);
    assert_dead(it, "fatal", "fatal", "the job makes no sense");
    assert_eq!(it.dead_letter("skipped"), None);
    assert_contains(&it.get("/v1/events/skipped").to_string(), "the job is outdated");
}

/// The handler asks three times for 150 ms, and its policy has three attempts.
pub(super) fn retry_in_uses_no_attempt(it: &Deployment) {
    let began = Instant::now();
    it.handle("jobs", [job("waiting", "wait")]);
    assert!(began.elapsed() > millis(400));
    assert_eq!((starts(it, "waiting").len(), it.dead_letter("waiting")), (4, None));
}

pub(super) fn a_timeout_cancels_the_handler(it: &Deployment) {
    let _hold = it.hold("hurried");
    it.handle("jobs", [event("hurried.v1", "hurried", "a")]);
    it.wait_for_step("hurried", "cancelled");
    assert_eq!(it.steps("hurried"), ["start 1", "cancelled"]);
    assert_dead(it, "hurried", "attempts_exhausted", "exceeded its timeout");
}

/// The first attempt emits too, and then fails.
pub(super) fn only_the_successful_attempt_emits(it: &Deployment) {
    it.handle("jobs", [job("emitting", "emit")]);
    assert_eq!(result_texts(it, "emitting"), ["attempt 2"]);
}

/// The handler emits one event that its credential allows, and one that it does not allow.
pub(super) fn a_refused_emit_fails_the_whole_attempt(it: &Deployment) {
    it.handle("jobs", [job("leaking", "leak")]);
    assert_dead(it, "leaking", "attempts_exhausted", "secrets");
    assert_eq!(result_texts(it, "leaking"), ["attempts_exhausted"]);
    assert_eq!(it.get("/v1/topics/secrets/events?from=0")["events"], json!([]));
}

pub(super) fn emitted_events_continue_the_trace(it: &Deployment) {
    const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let passed = [["traceparent", TRACE], ["tracestate", "shop=1"], ["tenant", "acme"]];
    let mut traced = job("traced", "emit");
    traced["headers"] = json!([passed[0], passed[1], passed[2], ["password", "secret"]]);
    it.handle("jobs", [traced]);
    let headers = &it.results("traced")[0]["headers"];
    for header in passed.into_iter().chain([["causationid", "traced"]]) {
        assert!(items(headers).contains(&json!(header)), "{header:?} is not in {headers}");
    }
    assert!(items(headers).iter().all(|header| header[0] != "password"), "{headers}");
}

pub(super) fn a_pattern_includes_later_topics(it: &Deployment) {
    for topic in ["ordersx", "orders.us"] {
        it.create_topic(topic);
        it.publish(topic, [event("unheard_of.v1", topic, "a")]);
    }
    for id in ["old-order", "orders.us"] {
        becomes(PATIENCE, "start 1, end".to_owned(), || it.steps(id).join(", "));
    }
    assert!(it.steps("ordersx").is_empty());
}
