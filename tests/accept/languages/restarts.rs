//! The cases in which an instance or a node stops while an [export](super::exports) is in its last step.

use std::time::Duration;

use rustix::process::Signal;

use super::deployment::{Deployment, Language, PATIENCE};
use super::exports::{
    begin_export, check_export, check_records, export, noted, wait_for_prints, wait_for_work,
};
use crate::harness::*;

const DRAIN_TIMEOUT: &str = "TIDINGS_NODE__DRAIN_TIMEOUT";
const DEFAULT_DRAIN: Duration = secs(10);

/// The next language finds the records of this one. It has the same hash of the input, and gives the same key to `print`.
pub(super) fn a_job_outlasts_a_short_drain_and_goes_on_in_another_language(language: Language) {
    let mut it = Deployment::on_one_node(language);
    it.variables.push((DRAIN_TIMEOUT, "100ms"));
    let [mut old] = it.start(["exporter"]);
    assert_eq!(it.get("/v1/instances")[0]["drain_timeout_ms"], 100);
    let hold = begin_export(&it, "job", "job");
    signal(old.pid(), Signal::TERM);
    old.wait(DEFAULT_DRAIN - secs(1));
    drop(hold);
    let history = it.get("/v1/topics/exports/events/0");
    check_records(&it, "job", &history["services"][0]["steps"]);

    it.switch_to(language.next());
    let _new = it.start(["exporter"]);
    assert_eq!(check_export(&it, "job"), 2);
}

/// The job outlasts the default time to drain, and records its last step during the drain.
pub(super) fn a_long_drain_spares_a_job(language: Language) {
    let mut it = Deployment::on_one_node(language);
    it.variables.push((DRAIN_TIMEOUT, "2m"));
    let [mut exporter] = it.start(["exporter"]);
    let hold = begin_export(&it, "job", "job");
    signal(exporter.pid(), Signal::TERM);
    std::thread::sleep(DEFAULT_DRAIN + secs(2));
    assert_eq!(exporter.ended(), None);
    drop(hold);
    assert!(exporter.wait(PATIENCE).success());
    assert_eq!(check_export(&it, "job"), 1);
    assert_eq!(noted(&it, "job", "start "), ["1"]);
}

pub(super) fn steps_outlast_the_kill_of_their_instance(language: Language) {
    let it = Deployment::on_one_node(language);
    let [old] = it.start(["exporter"]);
    let hold = begin_export(&it, "job", "job");
    drop(old);
    let _new = it.start(["exporter"]);
    wait_for_prints(&it, "job", 2);
    drop(hold);
    assert_eq!(check_export(&it, "job"), 2);
}

/// The leader is also the first node in the settings of the program.
pub(super) fn steps_outlast_the_kill_of_the_leader(language: Language) {
    let mut it = Deployment::on(&NODES, language);
    let leader = it.cluster.leader();
    it.program_ports.rotate_left(NODES.iter().position(|node| *node == leader).unwrap());
    let _exporter = it.start(["exporter"]);
    let hold = begin_export(&it, "job", "job");
    it.cluster.run(&format!("chaos kill {leader}"));
    check_records(&it, "job", &it.get("/v1/topics/exports/events/0")["services"][0]["steps"]);
    drop(hold);
    assert_eq!(check_export(&it, "job"), 1);
}

pub(super) fn a_graceful_restart_of_a_lone_node_ends_no_job(language: Language) {
    restart_during_a_job(&NODES[..1], language);
}

pub(super) fn graceful_restarts_of_three_nodes_end_no_job(language: Language) {
    restart_during_a_job(&NODES, language);
}

/// A second instance is idle, and would take the job or the next event of its key if it could.
fn restart_during_a_job(nodes: &[&str], language: Language) {
    let it = Deployment::on(nodes, language);
    let _exporters = it.start(["exporter", "exporter"]);
    let hold = begin_export(&it, "job", "job");
    it.publish("exports", [export("job-next", "job", "")]);
    for &node in nodes {
        signal(it.cluster.pid(node), Signal::TERM);
        wait_until(PATIENCE, || it.cluster.stopped() == [node]);
        it.cluster.run(&format!("chaos revive {node}"));
        wait_until(PATIENCE, || it.cluster.is_ready(node));
        // No node stores the progress, so it comes from the handler that has kept running.
        wait_for_work(&it, "job", |it| it["step"] == "print" && it["progress"]["done"] == 2);
    }
    assert!(it.steps("job-next").is_empty());
    drop(hold);
    assert_eq!(check_export(&it, "job"), 1);
    assert_eq!(noted(&it, "job", "start "), ["1"]);
    assert_eq!(check_export(&it, "job-next"), 1);
}
