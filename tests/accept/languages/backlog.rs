//! The cases about backlogs that exceed a quota.

use std::os::unix::fs::symlink;
use std::process::Command;

use serde_json::{Value, json};

use super::deployment::{Deployment, Language, PATIENCE, event, job};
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

/// `east` and `west` ask each other for every transfer, and all their requests are behind the backlog. An open ask keeps
/// its propagated headers, so a few thousand padded transfers exceed the memory quota.
pub(super) fn a_cycle_of_spilled_asks_drains_after_a_failover(language: Language) {
    const BANKS: [&str; 2] = ["east", "west"];
    const PADDING_BYTES: u64 = 15_000;
    const N_KEYS: u64 = 50;
    const N_ROUNDS: u64 = 100;
    let it = Deployment::on(&NODES, language);
    let _banker = it.start(["banker"]);
    for bank in BANKS {
        it.cluster.run(&format!("service pause {bank}"));
    }
    for round in 0..N_ROUNDS {
        let transfers = (0..N_KEYS).map(|key| {
            let mut transfer = event("transfer.v1", &format!("{key}-{round}"), &key.to_string());
            transfer["headers"] = json!([["padding", "x".repeat(PADDING_BYTES as usize)]]);
            transfer
        });
        it.publish("banks", transfers);
    }
    let total =
        |bank, field| number(&it.get(&format!("/v1/services/{bank}"))["keyed_state"][field]);

    it.cluster.run("service resume east");
    becomes(5 * PATIENCE, N_KEYS * N_ROUNDS, || total("east", "open_asks"));
    let quota_bytes = total("east", "ask_memory_bytes_max");
    assert!(N_KEYS * N_ROUNDS * PADDING_BYTES > quota_bytes, "the asks must not fit into memory");
    assert!((quota_bytes / 2..quota_bytes).contains(&total("east", "ask_memory_bytes")));
    it.cluster.run(&format!("chaos kill {}", it.cluster.leader()));
    it.cluster.leader();
    it.cluster.run("service resume west");

    for bank in BANKS {
        for key in 0..N_KEYS {
            // Each transfer adds one reply of 1,000, and both banks' credits, because they share the topic.
            let path = format!("/v1/services/{bank}/state?key={key}");
            becomes(5 * PATIENCE, json!(N_ROUNDS * 1_002), || it.get(&path)["state"].take());
        }
        assert_eq!(total(bank, "open_asks"), 0);
    }
    assert_eq!(it.dead_letters(), [Value::Null; 0]);
}
