//! The cases about steps, stack traces and progress.
//!
//! An export has two attempts and three steps, whose calls write their idempotency keys to the journal. `charge` has an
//! input, `insure` fails for good, and `print` can be held or jammed.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::deployment::{Deployment, Hold, PATIENCE, items};
use crate::harness::*;

/// The start of SHA-256 of `{"cents":950,"rates":[1,1.5e-7,null,true],"user":"Zoë \"€\"\n"}`.
const INPUT_HASH: &str = "6037525a12673025";

pub(super) fn export(id: &str, key: &str, action: &str) -> Value {
    json!({"type": "export.v1", "id": id, "key": key, "data": {"key": key, "action": action}})
}

/// Publishes an export, and returns when it is held in its last step.
#[track_caller]
pub(super) fn begin_export(it: &Deployment, id: &str, key: &str) -> Hold {
    let hold = it.hold(id);
    it.publish("exports", [export(id, key, "")]);
    wait_for_prints(it, id, 1);
    hold
}

#[track_caller]
pub(super) fn wait_for_prints(it: &Deployment, id: &str, n_calls: usize) {
    wait_until(PATIENCE, || noted(it, id, "print ").len() >= n_calls);
}

/// The rest of each line of an event that has this start.
pub(super) fn noted(it: &Deployment, id: &str, start: &str) -> Vec<String> {
    it.steps(id).iter().filter_map(|line| line.strip_prefix(start)).map(str::to_owned).collect()
}

/// Waits until an export has ended with the results of its first calls. Checks that only `print` was repeated, and that
/// each step has kept a key of its own. Returns the number of calls of `print`.
#[track_caller]
pub(super) fn check_export(it: &Deployment, id: &str) -> usize {
    let [charge] = noted(it, id, "charge ").try_into().unwrap();
    it.wait_for_step(id, &format!("done with {charge} and no cover"));
    it.wait_until_settled("exports");
    let calls = ["charge ", "insure ", "print "].map(|name| noted(it, id, name));
    let keys: BTreeSet<_> = calls.iter().flatten().collect();
    let [charges, insurances, prints] = &calls;
    assert_eq!([charges.len(), insurances.len(), keys.len()], [1, 1, 3], "{calls:?}");
    assert!(keys.iter().all(|key| key.len() == 32), "{keys:?}");
    assert_eq!(it.dead_letter(id), None);
    prints.len()
}

/// Waits until the list of work shows an export in a way that fulfils a condition.
#[track_caller]
pub(super) fn wait_for_work(
    it: &Deployment,
    id: &str,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    eventually(PATIENCE, || {
        let work = it.get("/v1/services/exports/work");
        let item = items(&work["items"]).iter().find(|item| item["id"] == id && condition(item));
        item.cloned().ok_or_else(|| work.to_string())
    })
}

/// Checks the two finished steps in a dead letter or a history.
#[track_caller]
pub(super) fn check_records(it: &Deployment, id: &str, steps: &Value) {
    let finished: Vec<_> = items(steps)
        .iter()
        .filter(|step| step["state"] != "running" && step["state"] != "retrying")
        .collect();
    let [charge, insure] = finished[..] else { panic!("{id} has the steps {steps}") };
    assert_eq!([&charge["name"], &charge["input_hash"]], ["charge", INPUT_HASH]);
    assert_eq!(charge["result"], json!({"key": noted(it, id, "charge ")[0]}));
    assert_eq!([&insure["name"], &insure["error"]], ["insure", "no cover"]);
}

/// The number of lines in the log of the exporter that have this level and this text.
pub(super) fn n_logged(it: &Deployment, level: &str, text: &str) -> usize {
    it.log("exporter").lines().filter(|line| line.contains(level) && line.contains(text)).count()
}

/// Each of the first two attempts fails after a new step. So the second attempt only seems to be the last.
pub(super) fn a_retry_repeats_no_step_and_a_new_step_renews_the_attempts(it: &Deployment) {
    it.handle("exports", [export("stumbling", "stumbling", "stumble")]);
    assert_eq!(check_export(it, "stumbling"), 1);
    assert_eq!(noted(it, "stumbling", "start "), ["1", "2", "3"]);
    wait_until(PATIENCE, || n_logged(it, "WARN", "stumbling has stumbled") > 0);
    assert_eq!(n_logged(it, "ERROR", "stumbling has stumbled"), 0);
}

pub(super) fn a_dead_letter_has_its_trace_and_keeps_its_steps_for_a_redrive(it: &Deployment) {
    const ERROR: &str = "crumpled has jammed the printer";
    const SOURCE_FILE: &str = "languages/program.";
    let jam = it.jam("crumpled");
    it.handle("exports", [export("crumpled", "crumpled", "")]);
    let offset = it.dead_letter("crumpled").unwrap()["event"]["offset"].take();
    let dead_letter = it.get(&format!("/v1/services/exports/dead/exports/{offset}"));
    check_records(it, "crumpled", &dead_letter["steps"]);
    let trace = dead_letter["trace"].as_str().expect("the dead letter must have a trace");
    assert_contains(trace, ERROR);
    assert_contains(trace, SOURCE_FILE);

    becomes(PATIENCE, 1, || n_logged(it, "ERROR", ERROR));
    assert!(n_logged(it, "WARN", ERROR) > 0);
    let log = it.log("exporter");
    let mut from_error = log.lines().skip_while(|it| !(it.contains("ERROR") && it.contains(ERROR)));
    assert!(from_error.any(|line| line.contains(SOURCE_FILE)), "{log}");

    drop(jam);
    it.cluster.run("dead redrive exports --all");
    assert_eq!(check_export(it, "crumpled"), 3);
}

/// The input of the first step is the number of the attempt.
pub(super) fn another_input_makes_a_dead_letter(it: &Deployment) {
    it.handle("exports", [export("drifting", "drifting", "drift")]);
    let dead_letter = it.dead_letter("drifting").unwrap();
    assert_contains(
        dead_letter["message"].as_str().unwrap(),
        "was recorded with a different input",
    );
    assert_eq!(noted(it, "drifting", "charge ").len(), 1);
}

pub(super) fn a_running_job_shows_its_progress_and_a_waiting_one_its_reason(it: &Deployment) {
    let hold = begin_export(it, "shown", "shown");
    it.publish("exports", [export("shown-next", "shown", "")]);
    let running = wait_for_work(it, "shown", |it| it["step"] == "print");
    assert_eq!(running["state"], "running");
    assert_eq!(running["progress"], json!({"done": 2, "total": 3, "message": "printing"}));
    assert_eq!([&running["attempt"], &running["recorded_steps"]], [1, 2]);
    let instances = it.get("/v1/instances");
    let exporter = items(&instances).iter().find(|it| it["version"] == "exporter").unwrap();
    assert_eq!(running["instance"], exporter["id"]);

    let waiting = wait_for_work(it, "shown-next", |it| it["state"] == "waiting");
    assert_eq!(waiting["waits_for"]["reason"], "earlier_event");
    assert_eq!(waiting["waits_for"]["offset"], running["offset"]);

    drop(hold);
    wait_for_work(it, "shown", |it| it["state"] == "done" && it["recorded_steps"] == 3);
    it.wait_until_settled("exports");
}
