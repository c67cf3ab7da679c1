//! The cases in which long jobs meet network gaps, killed nodes and dead machines.

use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use super::deployment::{Deployment, Hold, Language, PATIENCE, items};
use super::exports::{begin_export, check_export, noted, wait_for_prints, wait_for_work};
use super::operations::{Proxy, UPGRADES};
use crate::harness::*;

/// One job for each default worker.
const JOBS: [&str; 8] = ["job-a", "job-b", "job-c", "job-d", "job-e", "job-f", "job-g", "job-h"];
const GAP: Duration = secs(5);
const MINUTE: Duration = secs(60);

/// Relaxed timeouts would hide a gap of five seconds.
fn with_default_timeouts(nodes: &[&str], language: Language) -> Deployment {
    Deployment::in_cluster(Cluster::new(&[]), nodes, language)
}

fn begin_jobs(it: &Deployment) -> [Hold; 8] {
    JOBS.map(|id| begin_export(it, id, id))
}

/// Nodes do not store progress, so it can only come from a handler that still runs.
#[track_caller]
fn wait_for_progress(it: &Deployment) {
    for id in JOBS {
        wait_for_work(it, id, |job| job["step"] == "print" && job["progress"]["done"] == 2);
    }
}

#[track_caller]
fn assert_each_started_once(it: &Deployment) {
    for id in JOBS {
        check_export(it, id);
        assert_eq!(noted(it, id, "start "), ["1"], "{id}: {}", it.log("exporter"));
    }
}

fn wait_until_instance_is_dropped(it: &Deployment) {
    let has_left = |instance: &Value| items(&instance["joined_services"]).is_empty();
    wait_until(2 * MINUTE, || items(&it.get("/v1/instances")).iter().all(has_left));
}

fn revive(it: &Deployment, node: &str) {
    it.cluster.run(&format!("chaos revive {node}"));
    wait_until(PATIENCE, || it.cluster.is_ready(node));
}

pub(super) fn jobs_survive_the_kill_of_a_lone_node(language: Language) {
    let it = Deployment::on_one_node(language);
    let _exporter = it.start(["exporter"]);
    let [first, rest @ ..] = begin_jobs(&it);
    signal(it.cluster.pid(NODES[0]), Signal::KILL);
    wait_until(PATIENCE, || it.cluster.stopped() == [NODES[0]]);
    drop(first);
    revive(&it, NODES[0]);
    wait_for_work(&it, "job-h", |job| job["progress"]["done"] == 2);
    drop(rest);
    assert_each_started_once(&it);
}

/// Killing every node in turn hits both the instance's node and the leader.
pub(super) fn jobs_start_once_through_gaps_and_kills(language: Language) {
    let mut it = with_default_timeouts(&NODES, language);
    let proxy = Proxy::in_front_of(&mut it, UPGRADES);
    let mut running_proxy = proxy.start(&it);
    let _exporter = it.start(["exporter"]);
    let holds = begin_jobs(&it);
    let began = Instant::now();
    for _ in 0..3 {
        drop(running_proxy);
        sleep(GAP);
        running_proxy = proxy.start(&it);
        // Otherwise the three gaps could merge into one.
        sleep(GAP);
        wait_for_progress(&it);
    }
    for node in NODES {
        it.cluster.run(&format!("chaos kill {node}"));
        sleep(GAP);
        wait_for_progress(&it);
        revive(&it, node);
    }
    sleep(sized(Duration::ZERO, 2 * MINUTE).saturating_sub(began.elapsed()));
    drop(holds);
    assert_each_started_once(&it);
}

/// Three real crashes would dead-letter the jobs. This proxy passes no WebSockets, so the libraries use plain HTTP.
pub(super) fn gaps_that_outlast_the_lease_are_not_crashes(language: Language) {
    let mut it = with_default_timeouts(&NODES[..1], language);
    let proxy = Proxy::in_front_of(&mut it, "");
    let mut running_proxy = proxy.start(&it);
    let _exporter = it.start(["exporter"]);
    let holds = begin_jobs(&it);
    for _ in 0..3 {
        drop(running_proxy);
        wait_until_instance_is_dropped(&it);
        running_proxy = proxy.start(&it);
        wait_for_progress(&it);
    }
    drop(holds);
    assert_each_started_once(&it);
}

/// A frozen process keeps its connections open, like a machine without power. The jobs' timeout is ten minutes.
pub(super) fn a_dead_machines_jobs_move_within_a_minute(language: Language) {
    let it = with_default_timeouts(&NODES[..1], language);
    let [frozen] = it.start(["exporter"]);
    let name = it.get("/v1/instances")[0]["id"].as_str().unwrap().to_owned();
    let holds = begin_jobs(&it);
    let _substitute = it.start(["exporter"]);
    signal(frozen.pid(), Signal::STOP);
    let mut is_named = false;
    let elapsed = wait_until(MINUTE, || {
        is_named |= it.get("/v1/status")["problems"].to_string().contains(&name);
        is_named && JOBS.iter().all(|id| noted(&it, id, "print ").len() == 2)
    });
    print_figure("all jobs moved after", format!("{elapsed:.1?}"));

    // The old attempts are fenced, so only the substitute finishes the jobs.
    signal(frozen.pid(), Signal::CONT);
    drop(holds);
    for id in JOBS {
        assert_eq!(check_export(&it, id), 2);
        assert_eq!(noted(&it, id, "done with ").len(), 1, "{id}");
    }
}

pub(super) fn long_jobs_resume_together_after_a_crash(language: Language) {
    let it = with_default_timeouts(&NODES[..1], language);
    let [killed] = it.start(["exporter"]);
    let holds = begin_jobs(&it);
    drop(killed);
    let killed_at = Instant::now();
    let _substitute = it.start(["exporter"]);
    for id in JOBS {
        wait_for_prints(&it, id, 2);
    }
    let elapsed = killed_at.elapsed();
    print_figure("all jobs resumed after", format!("{elapsed:.1?}"));
    assert!(elapsed < MINUTE);
    drop(holds);
    for id in JOBS {
        assert_eq!(check_export(&it, id), 2);
    }
}

pub(super) fn a_short_job_fails_over_quickly(language: Language) {
    let it = with_default_timeouts(&NODES[..1], language);
    let exporters = it.start(["exporter", "exporter"]);
    let hold = begin_export(&it, "job", "job");
    let job = wait_for_work(&it, "job", |job| job["instance"].is_string());
    let instances = it.get("/v1/instances");
    let holder = items(&instances).iter().find(|it| it["id"] == job["instance"]).unwrap();
    let killed = exporters.iter().find(|process| holder["pid"] == process.pid()).unwrap();
    signal(killed.pid(), Signal::KILL);
    let elapsed = wait_until(secs(10), || noted(&it, "job", "print ").len() == 2);
    print_figure("the job failed over after", format!("{elapsed:.1?}"));
    drop(hold);
    assert_eq!(check_export(&it, "job"), 2);
}

/// Otherwise a rolling restart would leave all instances at one node.
pub(super) fn an_instance_returns_to_its_node_after_a_restart(language: Language) {
    let mut it = Deployment::on(&NODES, language);
    it.program_ports.truncate(1);
    let _exporter = it.start(["exporter"]);
    let holds = begin_jobs(&it);
    let hosts = || {
        let instances = it.get("/v1/instances");
        let joined =
            items(&instances).iter().filter(|it| !items(&it["joined_services"]).is_empty());
        joined.map(|instance| instance["address"] == "HTTP via n1").collect::<Vec<_>>()
    };
    signal(it.cluster.pid(NODES[0]), Signal::TERM);
    becomes(PATIENCE, vec![false], hosts);
    wait_until(PATIENCE, || it.cluster.stopped() == [NODES[0]]);
    revive(&it, NODES[0]);
    becomes(PATIENCE, vec![true], hosts);
    drop(holds);
    assert_each_started_once(&it);
}
