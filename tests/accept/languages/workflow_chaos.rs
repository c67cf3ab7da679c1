//! Many runs of the six workflows in `typical_workflows.*` make the right calls, whatever fails meanwhile.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

use super::deployment::{Deployment, Language, PATIENCE};
use crate::harness::*;

pub(crate) const SERVICES: [&str; 9] = [
    "subscription",
    "approval",
    "checkout",
    "fanout",
    "agent",
    "tender",
    "bidders",
    "parts",
    "squares",
];

/// One run, and what it must do. Its key is also its ID.
pub(crate) struct Scenario {
    service: &'static str,
    key: String,
    /// An event that precedes the start.
    setup: Option<Value>,
    signal: Option<Value>,
    /// The calls to outside systems, in order.
    calls: &'static str,
    /// Absent if the start event takes no reply.
    result: Option<Value>,
}

impl Scenario {
    fn new(service: &'static str, variant: &str, number: u64, calls: &'static str) -> Self {
        let key = format!("{service}-{variant}-{number}");
        Self { service, key, setup: None, signal: None, calls, result: None }
    }

    fn event(&self, name: &str, value: Option<Value>) -> Value {
        let Self { service, key, .. } = self;
        let mut data = json!({"key": key});
        if let Some(value) = value {
            data["value"] = value;
        }
        let id = if name == "start" { key.clone() } else { format!("{key}-{name}") };
        json!({"type": format!("{service}.{name}.v1"), "id": id, "key": key, "data": data})
    }
}

/// A key with "long" waits an hour, so only its signal ends the wait. Other keys time out.
fn subscription(number: u64) -> Scenario {
    if number.is_multiple_of(2) {
        let calls = "welcome, charge 0 500, charge 1 500, charge 2 500, over";
        let run = Scenario::new("subscription", "repriced", number, calls);
        Scenario { setup: Some(run.event("reprice", Some(500.into()))), ..run }
    } else {
        let run = Scenario::new("subscription", "long", number, "welcome, goodbye");
        Scenario { signal: Some(run.event("cancel", None)), ..run }
    }
}

fn approval(number: u64) -> Scenario {
    let (variant, decision, calls) = match number % 3 {
        0 => ("long", Some(true), "mail 0, pay"),
        1 => ("long", Some(false), "mail 0, reject"),
        _ => ("ignored", None, "mail 0, mail 1, mail 2, expire"),
    };
    let run = Scenario::new("approval", variant, number, calls);
    let signal = decision.map(|it| run.event("decide", Some(it.into())));
    Scenario { signal, result: Some("ok".into()), ..run }
}

fn checkout(number: u64) -> Scenario {
    let (variant, calls) = match number % 4 {
        0 => ("shipped", "reserve, pay, ship"),
        1 => ("no-reserve", "reserve"),
        2 => ("no-pay", "reserve, pay, release"),
        _ => ("no-ship", "reserve, pay, ship, refund, release"),
    };
    let result = Some(Value::Bool(variant == "shipped"));
    Scenario { result, ..Scenario::new("checkout", variant, number, calls) }
}

fn fanout(number: u64) -> Scenario {
    Scenario { result: Some("ok".into()), ..Scenario::new("fanout", "ten", number, "sum 285") }
}

fn agent(number: u64) -> Scenario {
    let run = if number.is_multiple_of(2) {
        let calls = "model 0, search 0, model 2, review 2, refund 2, model 4, search 4, model 6";
        let run = Scenario::new("agent", "long", number, calls);
        Scenario { signal: Some(run.event("permit", Some(2.into()))), ..run }
    } else {
        let calls = "model 0, search 0, model 2, review 2, model 4, search 4, model 6";
        let run = Scenario::new("agent", "denied", number, calls);
        // This permit arrives early, and is for another tool call.
        Scenario { setup: Some(run.event("permit", Some(0.into()))), ..run }
    };
    Scenario { result: Some("done".into()), ..run }
}

/// Only a key with "prompt" gets its bid in time.
fn tender(number: u64) -> Scenario {
    let (variant, calls) = match number % 3 {
        0 => ("long-prompt", "invite, accept 950"),
        1 => ("long", "invite, withdraw"),
        _ => ("ignored", "invite, expire"),
    };
    let run = Scenario::new("tender", variant, number, calls);
    let signal = (variant == "long").then(|| run.event("withdraw", None));
    Scenario { signal, result: Some("ok".into()), ..run }
}

fn publish_each(it: &Deployment, runs: &[Scenario], event: impl Fn(&Scenario) -> Option<Value>) {
    for runs in runs.chunk_by(|a, b| a.service == b.service) {
        let events: Vec<_> = runs.iter().filter_map(&event).collect();
        if !events.is_empty() {
            it.publish(runs[0].service, events);
        }
    }
}

/// Starts one run of each workflow per number, and returns once some of them are under way.
pub(crate) fn start_runs(it: &Deployment, numbers: Range<u64>) -> Vec<Scenario> {
    let mut runs = Vec::new();
    for scenario in [subscription, approval, checkout, fanout, agent, tender] {
        runs.extend(numbers.clone().map(scenario));
    }
    let n_before = it.journal("").len();
    publish_each(it, &runs, |run| run.setup.clone());
    publish_each(it, &runs, |run| Some(run.event("start", None)));
    wait_until(3 * PATIENCE, || it.journal("").len() >= n_before + runs.len() / 2);
    runs
}

pub(crate) fn send_signals(it: &Deployment, runs: &[Scenario]) {
    publish_each(it, runs, |run| run.signal.clone());
}

/// Checks every run's result and calls. Keys may have moved from earlier clusters to later ones.
pub(crate) fn check_runs(clusters: &[&Deployment], runs: &[Scenario]) {
    for run in runs {
        let finished = clusters[0].finished_run(run.service, &run.key, &run.key);
        assert_eq!(finished["status"], "completed", "{}: {finished}", run.key);
        if let Some(result) = &run.result {
            assert_eq!(&finished["result"], result, "{}", run.key);
        }
    }
    let mut calls: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut n_repeats = 0;
    for it in clusters {
        it.wait_until_settled("parts");
        assert_eq!(it.dead_letters(), Vec::<Value>::new());
        // A line includes the idempotency key, so a repeat with another key counts as a second call.
        for line in it.journal("") {
            let seen = calls.entry(line.id).or_default();
            if seen.contains(&line.step) {
                n_repeats += 1;
            } else {
                seen.push(line.step);
            }
        }
    }
    for run in runs {
        let names: Vec<_> =
            calls[&run.key].iter().map(|line| line.split_once(" #").unwrap().0).collect();
        assert_eq!(names.join(", "), run.calls, "{}", run.key);
    }
    let n_calls: usize = calls.values().map(Vec::len).sum();
    print_figure("runs", format!("{} right, {n_calls} calls, {n_repeats} repeated", runs.len()));
    assert!(n_repeats < n_calls / 2, "only calls that a fault interrupts may be repeated");
}

pub(super) fn typical_workflows_survive_a_kill_and_a_deploy(language: Language) {
    let it = Deployment::on_one_node(language);
    let old = it.start(["typical"]);
    let runs = start_runs(&it, 0..4);
    drop(old);
    let _new = it.start(["typical-v2"]);
    send_signals(&it, &runs);
    check_runs(&[&it], &runs);
}

/// Each fault hits a fresh quarter of the runs, and all earlier runs that wait for a signal.
pub(super) fn typical_workflows_survive_chaos_on_three_nodes(language: Language) {
    let n_runs = sized(25, 250);
    let it = Deployment::on(&NODES, language);
    let start_quarter = |idx: u64| start_runs(&it, idx * n_runs..(idx + 1) * n_runs);
    let [killed, mut replaced] = it.start(["typical-a", "typical-b"]);

    let mut runs = start_quarter(0);
    drop(killed);

    runs.extend(start_quarter(1));
    let leader = it.cluster.leader();
    it.cluster.run(&format!("chaos kill {leader}"));
    it.cluster.run(&format!("chaos revive {leader}"));

    runs.extend(start_quarter(2));
    it.cluster.run("chaos partition leader");
    send_signals(&it, &runs);
    it.cluster.run("chaos heal");

    let last_runs = start_quarter(3);
    let _new = it.start(["typical-v2"]);
    assert!(replaced.terminate().success());
    send_signals(&it, &last_runs);
    runs.extend(last_runs);
    check_runs(&[&it], &runs);
}
