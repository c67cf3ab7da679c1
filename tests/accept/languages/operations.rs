//! The cases about several processes, deploys and crashes.

use std::collections::BTreeSet;
use std::time::Instant;

use rustix::process::Signal;
use serde_json::{Value, json};
use tidings_types::limits::BREAKER_EVENTS;

use super::deployment::{Deployment, Language, PATIENCE, deposit, event, items, job};
use super::hosts::errand;
use crate::harness::*;

/// The processes in which handlers have ended for the events whose ids have this prefix.
fn processes_of(it: &Deployment, prefix: &str) -> Vec<String> {
    let ends = it.journal(prefix).into_iter().filter(|line| line.step == "end");
    let mut processes: Vec<_> = ends.map(|line| line.process).collect();
    processes.sort();
    processes
}

pub(super) fn the_status_names_each_process(it: &Deployment) {
    let instances = it.get("/v1/instances");
    let printed = it.cluster.printed("status");
    let versions: BTreeSet<_> = items(&instances).iter().map(|it| it["version"].as_str()).collect();
    assert_eq!(versions, ["blue", "green"].map(Some).into());
    let members = it.get("/v1/services/jobs")["members"].take();
    for instance in items(&instances) {
        let [id, version, program, host] =
            ["id", "version", "program", "host"].map(|field| instance[field].as_str().unwrap());
        assert!(!program.is_empty() && !host.is_empty(), "{instance}");
        assert_eq!(instance["credential"], "cases");
        assert!(items(&members).contains(&instance["id"]), "{id} is not in {members}");
        let is_its_row = |line: &str| [id, program, version].iter().all(|it| line.contains(it));
        assert!(printed.lines().any(is_its_row), "{id} is not in\n{printed}");
    }
}

pub(super) fn a_broadcast_reaches_each_process(it: &Deployment) {
    it.publish("prices", [event("price.v1", "price", "a")]);
    becomes(PATIENCE, "blue green".to_owned(), || processes_of(it, "price").join(" "));
}

/// The group may run two events at a time, and each tenant one.
pub(super) fn limits_of_concurrency_hold_across_processes(it: &Deployment) {
    let keys = ["tenant-a:1", "tenant-a:2", "tenant-b:1", "tenant-c:1"];
    let holds = keys.map(|key| it.hold(key));
    it.publish("calls", keys.map(|key| event("call.v1", key, key)));
    wait_until(PATIENCE, || it.journal("tenant-").len() >= 2);
    it.wait_for_backlog("limited", "tenant_limit", 1);
    // Meanwhile, the rate alone would let further events start.
    std::thread::sleep(millis(150));
    it.wait_for_backlog("limited", "service_limit", 1);
    assert_eq!((it.journal("tenant-").len(), it.journal("tenant-a").len()), (2, 1));
    drop(holds);
    it.wait_until_settled("limited");
}

/// The group may start 20 events in a second.
pub(super) fn a_rate_limit_holds_across_processes(it: &Deployment) {
    let began = Instant::now();
    let keys = (0..10).map(|n| format!("rate-{n}"));
    it.publish("calls", keys.map(|key| event("call.v1", &key, &key)));
    it.wait_until_settled("limited");
    assert!(began.elapsed() > millis(400));
    assert_eq!(processes_of(it, "rate-").len(), 10);
}

/// The canary converts the state from euros to cents. The old version must neither read that state, nor skip the
/// canary's type, nor stop. A review changes only the account of `ann`, so the key that it has only read goes on.
pub(super) fn a_withdrawn_canary_stops_only_its_own_type_and_state(language: Language) {
    let it = Deployment::on_one_node(language);
    let _blue = it.start(["blue"]);
    it.handle("accounts", [deposit("in-euros", "ann", 5), deposit("before", "cyd", 1)]);
    let [mut canary] = it.start(["canary"]);
    let reading = event("review.v1", "reading", "cyd");
    it.handle("accounts", [event("review.v1", "review-1", "ann"), reading]);
    let account = it.account("ann");
    assert_eq!((&account["state"], number(&account["version"])), (&json!({"balance": 501}), 2));
    assert!(canary.terminate().success());
    it.handle("accounts", [deposit("after", "cyd", 2)]);
    assert_eq!(it.account("cyd")["state"]["balance"], 3);

    it.publish("accounts", [deposit("in-cents", "ann", 7), event("review.v1", "review-2", "bob")]);
    it.publish_series(0..20);
    it.wait_for_group("accounts", |group| group["lag"] == 2 && group["retrying"] == 1);
    it.wait_for_backlog("accounts", "no_handler", 1);

    let _canary = it.start(["canary"]);
    assert_eq!(it.check_series(20), 0);
    assert_eq!(processes_of(&it, "review-"), ["canary"; 2]);
    assert_eq!(processes_of(&it, "in-cents"), ["canary"]);
    assert_eq!(it.account("ann")["state"]["balance"], 508);
}

/// There are more migrated keys than may be ready for one version at a time.
pub(super) fn a_migrated_key_goes_straight_to_the_new_version(language: Language) {
    let it = Deployment::on_one_node(language);
    let _canary = it.start(["canary"]);
    let keys = Vec::from_iter((0..300).map(|number| format!("key-{number}")));
    it.handle("accounts", keys.iter().map(|key| deposit(&format!("first-{key}"), key, 1)));
    let _old = it.start(["blue", "green", "red"]);
    let deposits = keys.iter().flat_map(|key| {
        [
            deposit(&format!("new-{key}"), key, 1),
            deposit(&format!("old-{key}"), &format!("old-{key}"), 1),
        ]
    });
    it.handle("accounts", deposits);
    assert_eq!(processes_of(&it, "new-"), ["canary"; 300]);
    let steps: BTreeSet<_> = it.journal("new-").into_iter().map(|line| line.step).collect();
    assert_eq!(steps, ["start 1", "end"].map(str::to_owned).into());
    assert!(processes_of(&it, "old-").iter().any(|process| process != "canary"));
    assert!(!it.get("/v1/instances").to_string().contains("tidings.state"));
}

/// A job has only three attempts, a few milliseconds apart.
pub(super) fn a_broken_process_beside_a_healthy_one_costs_no_dead_letter(language: Language) {
    let it = Deployment::on_one_node(language);
    let _processes = it.start(["blue", "broken"]);
    let n_runs_at = |process| processes_of(&it, "job-").iter().filter(|it| *it == process).count();
    // A library registers its schemas after its first request, and the other process can finish a round in that time.
    let mut n_jobs = 0;
    wait_until(PATIENCE, || {
        it.handle("jobs", (n_jobs..n_jobs + 100).map(|n| job(&format!("job-{n}"), "succeed")));
        n_jobs += 100;
        n_runs_at("broken") >= BREAKER_EVENTS
    });
    assert_eq!(it.dead_letters(), [Value::Null; 0]);
    assert_eq!(n_runs_at("blue"), n_jobs);
    let instances = it.get("/v1/instances");
    let broken = items(&instances).iter().find(|it| it["version"] == "broken").unwrap();
    it.wait_for_group("jobs", |it| it["backlog"]["unhealthy_members"][0]["node"] == broken["id"]);
}

/// The signal comes while one handler runs and further events of its key wait.
pub(super) fn sigterm_repeats_nothing(language: Language) {
    let it = Deployment::on_one_node(language);
    let [mut blue] = it.start(["blue"]);
    let hold = it.hold("series-50");
    it.publish_series(0..300);
    it.wait_for_step("series-50", "start 1");
    signal(blue.pid(), Signal::TERM);
    it.wait_for_group("accounts", |group| group["backlog"]["workers"] == 0);
    drop(hold);
    assert!(blue.wait(PATIENCE).success());
    becomes(PATIENCE, json!([]), || it.get("/v1/instances"));
    let _green = it.start(["green"]);
    assert_eq!(it.check_series(300), 0);
    assert_eq!(processes_of(&it, "series-50"), ["blue"]);
    assert!(it.journal("").iter().all(|line| ["start 1", "end"].contains(&line.step.as_str())));
}

pub(super) fn sigkill_loses_nothing(language: Language) {
    let it = Deployment::on_one_node(language);
    let [blue] = it.start(["blue"]);
    let hold = it.hold("series-50");
    it.publish_series(0..200);
    it.wait_for_step("series-50", "start 1");
    drop((blue, hold));
    let _green = it.start(["green"]);
    it.check_series(200);
    assert_eq!(processes_of(&it, "series-50"), ["green"]);
}

/// Kills a node while a handler runs, and checks the series up to `first + 200`.
fn kill_during_series(it: &Deployment, node: &str, first: u64) {
    let held = format!("series-{}", first + 50);
    let hold = it.hold(&held);
    it.publish_series(first..first + 100);
    it.wait_for_step(&held, "start 1");
    it.cluster.run(&format!("chaos kill {node}"));
    drop(hold);
    it.publish_series(first + 100..first + 200);
    it.check_series(first + 200);
}

/// The node is the leader, and the first node in the settings of the program.
pub(super) fn the_kill_of_a_node_loses_nothing(language: Language) {
    let mut it = Deployment::on(&NODES, language);
    let leader = it.cluster.leader();
    it.program_ports.rotate_left(NODES.iter().position(|node| *node == leader).unwrap());
    let _blue = it.start(["blue"]);
    kill_during_series(&it, &leader, 0);
}

/// The rules with which nginx passes WebSockets on. Without them, the libraries use plain HTTP.
pub(super) const UPGRADES: &str = "proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; \
                        proxy_set_header Connection upgrade;";

/// The configuration of an nginx that sends each request, socket or connection to the next node.
pub(super) struct Proxy {
    blocks: String,
}

impl Proxy {
    /// Routes the processes that start from now on through the proxy.
    pub(super) fn in_front_of(it: &mut Deployment, http_rules: &str) -> Self {
        let port = free_port();
        let servers =
            it.program_ports.iter().map(|port| format!("server 127.0.0.1:{port} max_fails=0;"));
        let upstream = format!("upstream nodes {{ {} }}", servers.collect::<Vec<_>>().join(" "));
        let rules = match it.language {
            Language::Rust => "proxy_pass nodes;".to_owned(),
            Language::Python | Language::TypeScript => {
                let forward = "proxy_pass http://nodes; proxy_set_header Host $host;";
                format!("location / {{ {forward} {http_rules} }}")
            }
        };
        it.program_ports = vec![port];
        Self { blocks: format!("{upstream} server {{ listen 127.0.0.1:{port}; {rules} }}") }
    }

    pub(super) fn start(&self, it: &Deployment) -> Process {
        match it.language {
            Language::Rust => tcp_proxy(&it.cluster.folder, &self.blocks),
            Language::Python | Language::TypeScript => http_proxy(&it.cluster.folder, &self.blocks),
        }
    }
}

fn behind_a_proxy(language: Language, http_rules: &str) -> (Deployment, Process) {
    let mut it = Deployment::on(&NODES, language);
    let proxy = Proxy::in_front_of(&mut it, http_rules).start(&it);
    (it, proxy)
}

pub(super) fn a_round_robin_proxy_repeats_nothing(language: Language) {
    let (it, _proxy) = behind_a_proxy(language, "");
    let [mut blue] = it.start(["blue"]);
    it.publish_series(0..100);
    assert_eq!(it.check_series(100), 0);
    assert_eq!(items(&it.get("/v1/instances")).len(), 1);
    assert!(blue.terminate().success());
    becomes(PATIENCE, json!([]), || it.get("/v1/instances"));
}

pub(super) fn kills_of_all_nodes_behind_a_proxy_lose_nothing(language: Language) {
    let (it, _proxy) = behind_a_proxy(language, UPGRADES);
    let _processes = it.start(["blue", "green"]);
    for (round, node) in (0..).zip(NODES) {
        kill_during_series(&it, node, round * 200);
        it.cluster.run(&format!("chaos revive {node}"));
    }
}

/// The test restarts the process as a service manager would.
pub(super) fn an_event_that_kills_its_process_becomes_the_only_dead_letter(language: Language) {
    let it = Deployment::on_one_node(language);
    let [mut process] = it.start(["blue"]);
    let nth = |n| job(&format!("job-{n}"), if n == 10 { "crash" } else { "succeed" });
    it.publish("jobs", (0..20).map(nth));
    wait_until(3 * PATIENCE, || {
        if process.ended().is_some() {
            process = it.spawn("blue");
        }
        it.get("/v1/services/jobs")["lag"] == 0
    });
    assert_eq!(it.dead_letters().len(), 1);
    assert_eq!(it.dead_letter("job-10").unwrap()["reason"], "process_crashed");
    assert!(processes_of(&it, "job-10").len() <= 3);
    (0..20).for_each(|n| it.wait_for_step(&format!("job-{n}"), "end"));
}

/// The node is the first in the settings of the program. Its handlers publish, so its client must move on too.
pub(super) fn a_process_leaves_a_node_whose_disk_hangs(language: Language) {
    let strace = Strace::new();
    let mut it = Deployment::on(&NODES, language);
    let follower = it.cluster.with_role("follower");
    it.program_ports.rotate_left(NODES.iter().position(|node| *node == follower).unwrap());
    let _process = it.start(["blue"]);
    it.handle("jobs", [errand("before", "publish")]);
    it.publish_series(0..10);

    let _tracer = strace.attach(it.cluster.pid(&follower), "fdatasync:delay_enter=600000000");
    wait_until(PATIENCE, || {
        it.publish_series(10..20);
        !it.cluster.is_ready(&follower)
    });
    it.publish_series(20..30);
    it.handle("jobs", [errand("after", "publish")]);
    assert!(!it.results("after").is_empty());
    it.check_series(30);
}
