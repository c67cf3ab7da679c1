//! The case about a service whose topic has used up its disk quota.

use std::os::unix::fs::symlink;
use std::process::Command;

use serde_json::{Value, json};

use super::deployment::{Deployment, Language, PATIENCE, job};
use crate::harness::*;

/// The service is down until its topic refuses publishers. It returns, and emits a tiny job to that topic for each
/// large job.
pub(super) fn a_service_works_off_a_full_topic_to_which_it_emits(language: Language) {
    let disk = SmallDisk::with_mib(150);
    let it = Deployment::on_one_node(language);
    it.cluster.run("down");
    Command::new("mv").arg(it.cluster.file("n1", "data")).arg(disk.join("data")).text();
    symlink(disk.join("data"), it.cluster.file("n1", "data")).unwrap();
    it.cluster.run("up");
    let [mut blue] = it.start(["blue"]);
    assert!(blue.terminate().success());

    disk.fill(60 << 20);
    let port = it.cluster.port("n1");
    let padding = noise(700_000);
    let is_refused = |id: &str| {
        let mut large = job(id, "follow_up");
        large["data"]["padding"] = json!(padding);
        post_events(port, "jobs", [large]).is_err_and(|it| format!("{it:?}").contains("T0135"))
    };
    assert!((0..1_000).any(|number| is_refused(&format!("large-{number}"))));
    let n_events = || number(&it.get("/v1/topics/jobs")["end"]);
    let n_large = n_events();

    let _green = it.start(["green"]);
    becomes(3 * PATIENCE, 2 * n_large, n_events);
    it.wait_until_settled("jobs");
    assert_eq!(it.dead_letters(), [Value::Null; 0]);
    assert!(is_refused("last"), "the topic had capacity, so the case has shown nothing");
}
