//! The cases about handlers that crash their process, hang, or go on after their timeout.

use std::thread::sleep;

use serde_json::Value;

use super::deployment::{Deployment, Language, PATIENCE, event, job};
use crate::harness::*;

fn n_starts(it: &Deployment, id: &str) -> usize {
    it.steps(id).iter().filter(|step| step.starts_with("start")).count()
}

/// The handler has a timeout of 0.1 s, and ignores it. A second process is idle.
pub(super) fn a_handler_that_succeeds_after_its_timeout_runs_once(it: &Deployment) {
    let hold = it.hold("stubborn");
    it.publish("jobs", [event("stubborn.v1", "stubborn", "stubborn")]);
    it.wait_for_step("stubborn", "start 1");
    // A retry would be due after a few milliseconds.
    sleep(secs(1));
    assert_eq!(it.steps("stubborn"), ["start 1"]);
    drop(hold);
    it.wait_until_settled("jobs");
    assert_eq!(it.steps("stubborn"), ["start 1", "end"]);
    assert_eq!(it.dead_letter("stubborn"), None);
}

/// During each run of the job, another handler succeeds, and leaves work behind that kills the process.
pub(super) fn a_healthy_job_is_not_blamed_for_the_crashes_of_others(language: Language) {
    let it = Deployment::on_one_node(language);
    let hold = it.hold("healthy");
    it.create_topic("jobs");
    it.publish("jobs", [job("healthy", "succeed")]);
    for run in 1..=2 {
        let mut process = it.spawn("blue");
        becomes(PATIENCE, run, || n_starts(&it, "healthy"));
        it.publish("jobs", [job(&format!("careless-{run}"), "crash_later")]);
        process.wait(PATIENCE);
    }
    let mut process = it.spawn("blue");
    becomes(PATIENCE, 3, || n_starts(&it, "healthy"));
    it.publish("jobs", [job("careless-3", "crash_later")]);
    sleep(secs(2));
    assert_eq!(n_starts(&it, "careless-3"), 0);
    drop(hold);
    it.wait_for_step("healthy", "end");
    process.wait(PATIENCE);
    it.wait_until_settled("jobs");
    assert_eq!(it.dead_letters(), [Value::Null; 0]);
}

/// The test restarts three processes as a service manager would. Each hang takes a minute.
pub(super) fn an_event_that_blocks_all_workers_becomes_a_dead_letter(language: Language) {
    let it = Deployment::on_one_node(language);
    let mut processes = it.start(["hog"; 3]);
    it.publish("jobs", [job("hog", "succeed")]);
    wait_until(secs(600), || {
        for process in &mut processes {
            if process.ended().is_some() {
                *process = it.spawn("hog");
            }
        }
        sleep(millis(500));
        it.dead_letter("hog").is_some()
    });
    assert_eq!(it.dead_letter("hog").unwrap()["reason"], "process_crashed");
}
