//! The rules of workflows, tried with the interpreter in `scripted_workflow.*`.
//!
//! A run executes the operations in its start event, and returns their outputs. After a failure or a cancellation, it
//! executes its `undo` operations. Files steer it: `deploy-KEY` replaces its operations, and `hold-`, `down-` and
//! `refuse-KEY-STEP` make a step hang, fail, or fail fatally.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::deployment::{Deployment, Language, PATIENCE};
use crate::harness::*;

const SERVICE: &str = "scripts";

struct Script<'a> {
    it: &'a Deployment,
    key: &'a str,
    id: String,
}

fn operations(text: &str) -> Vec<&str> {
    text.split_terminator(", ").collect()
}

impl<'a> Script<'a> {
    /// The first run of a key.
    fn new(it: &'a Deployment, key: &'a str) -> Self {
        Self { it, key, id: format!("{key}-first") }
    }

    fn next(&self) -> Self {
        Self { id: format!("{}-next", self.id), ..*self }
    }

    fn start_event(&self, ops: &str, undo: &str) -> Value {
        let data = json!({"key": self.key, "ops": operations(ops), "undo": operations(undo)});
        json!({"type": "script.run.v1", "id": self.id, "key": self.key, "data": data})
    }

    fn start(self, ops: &str) -> Self {
        self.start_saga(ops, "")
    }

    fn start_saga(self, ops: &str, undo: &str) -> Self {
        self.it.publish(SERVICE, [self.start_event(ops, undo)]);
        self
    }

    fn event(&self, name: &str, text: &str) -> Value {
        let key = self.key;
        let data =
            if text.is_empty() { json!({"key": key}) } else { json!({"key": key, "text": text}) };
        let id = format!("{key}-{name}-{text}");
        json!({"type": format!("script.{name}.v1"), "id": id, "key": key, "data": data})
    }

    fn signal(&self, text: &str) {
        self.it.publish(SERVICE, [self.event("signal", text)]);
    }

    fn deploy(&self, ops: &str) {
        let ops = json!(operations(ops)).to_string();
        self.it.cluster.folder.write(&format!("deploy-{}", self.key), ops);
    }

    fn cancel(&self, force: bool) {
        self.it.cancel(SERVICE, &json!({"key": self.key, "run": self.id, "force": force}));
    }

    fn resume(&self) {
        self.it.post("/v1/services/scripts/run/resume", &json!({"key": self.key, "id": self.id}));
    }

    /// Returns the run's page as text.
    #[track_caller]
    fn wait_until_it_is(&self, status: &str) -> String {
        let query = format!("key={}&id={}", self.key, self.id);
        let result = format!("/v1/services/scripts/run/result?{query}&wait_ms=0");
        becomes(PATIENCE, json!(status), || self.it.get(&result)["status"].take());
        self.it.get(&format!("/v1/services/scripts/run?{query}")).to_string()
    }

    #[track_caller]
    fn result(&self) -> Value {
        self.wait_until_it_is("completed");
        self.it.finished_run(SERVICE, self.key, &self.id)["result"].take()
    }

    /// The step calls of all the key's runs, without consecutive retries.
    fn calls(&self) -> Vec<String> {
        let mut lines = self.it.steps(self.key);
        lines.dedup();
        lines.iter().filter_map(|line| Some(line.split_once(" #")?.0.to_owned())).collect()
    }

    #[track_caller]
    fn wait_for_call(&self, name: &str) {
        wait_until(PATIENCE, || self.calls().iter().any(|call| call == name));
    }

    fn emitted(&self) -> Vec<Value> {
        self.it.results(self.key).iter().map(|event| event["data"]["text"].clone()).collect()
    }
}

pub(super) fn a_wait_commits_and_frees_the_key(it: &Deployment) {
    let run = Script::new(it, "free").start("step a, add b, emit c, receive d 0, add e, sleep f 1");
    run.wait_until_it_is("waiting");
    assert_eq!(run.emitted(), ["c"]);
    it.publish(SERVICE, [run.event("add", ""), run.event("signal", "go")]);
    assert_eq!(run.result(), json!(["a", "1", "c", "go", "102", "f"]));
    assert_eq!(it.steps("free").len(), 1);
    assert_eq!(run.emitted(), ["c"]);
}

pub(super) fn deleting_the_state_keeps_the_run(it: &Deployment) {
    let run = Script::new(it, "forgetful").start("add a, receive b 0, add c");
    it.publish(SERVICE, [run.event("forget", ""), run.event("signal", "go")]);
    assert_eq!(run.result(), json!(["1", "go", "1"]));
}

pub(super) fn signals_are_buffered_and_filtered(it: &Deployment) {
    let run = Script::new(it, "picky");
    run.signal("early");
    let run = run.start("receive a 0 last, receive b 0, receive c 0, receive d 1");
    run.signal("middle");
    let last = json!({"key": "picky", "text": "last"});
    it.cluster.run(&format!("workflow signal scripts picky {last} --type script.signal.v1"));
    assert_eq!(run.result(), json!(["last", "early", "middle", "timeout"]));
}

pub(super) fn a_double_click_never_reaches_the_next_run(it: &Deployment) {
    let first = Script::new(it, "clicks").start("receive a 0 yes");
    let queued = first.next().start("receive a 1");
    queued.wait_until_it_is("queued");
    it.publish(SERVICE, ["unread", "yes", "again"].map(|text| first.event("signal", text)));
    assert_eq!(first.result(), json!(["yes"]));
    assert_eq!(queued.result(), json!(["timeout"]));
    first.signal("late");
    assert_eq!(queued.next().start("receive a 1").result(), json!(["timeout"]));
}

pub(super) fn a_signal_can_be_a_request(it: &Deployment) {
    let run = Script::new(it, "curious").start("receive a 0 now, receive b 0");
    let buffered = run.event("question", "later");
    assert_eq!(it.ask_within(SERVICE, &buffered, 1)["outcome"], "pending");
    assert_eq!(it.ask(SERVICE, &run.event("question", "now"))["reply"], "re: now");
    assert_eq!(it.ask(SERVICE, &buffered)["reply"], "re: later");
    assert_eq!(it.ask(SERVICE, &run.event("question", "too-late"))["outcome"], "failed");
}

pub(super) fn a_full_signal_buffer_keeps_the_run(language: Language) {
    let it = &Deployment::on_one_node(language);
    let _process = it.start(["scripted"]);
    let run = Script::new(it, "flooded").start("ask a dam receive b 0, receive c 0 999");
    it.publish(SERVICE, (0..=1_000).map(|n| run.event("signal", &n.to_string())));
    let dead = eventually(3 * PATIENCE, || it.dead_letter("flooded-signal-1000").ok_or("none"));
    assert_contains(&dead.to_string(), &run.id);
    Script::new(it, "dam").signal("open");
    assert_eq!(run.result(), json!(["open", "999"]));
}

pub(super) fn an_outage_never_lets_a_timeout_overtake_a_step(it: &Deployment) {
    let outage = it.flag("down-outage-confirm");
    let run = Script::new(it, "outage");
    run.signal("yes");
    let run = run.start("sleep a 1, receive b 1, uuid c, step pay, step confirm, sleep d 1");
    run.wait_until_it_is("retrying");
    drop(outage);
    assert_eq!(run.result()[1], "yes");
    let lines = it.steps("outage");
    assert_eq!(lines.iter().filter(|line| line.starts_with("pay")).count(), 1);
    // One UUID, and one idempotency key per step.
    assert_eq!(lines.iter().collect::<BTreeSet<_>>().len(), 3, "{lines:?}");
}

pub(super) fn an_unhandled_failure_pauses_until_it_is_resumed(it: &Deployment) {
    let refusal = it.flag("refuse-unhandled-ship");
    let run = Script::new(it, "unhandled").start("step pay, sleep a 1, step ship");
    assert_contains(&run.wait_until_it_is("paused"), "ship is refused");
    assert_contains(&it.cluster.command("workflow list --status paused").text(), &run.id);
    assert_contains(&it.cluster.command("workflow show scripts unhandled").text(), "in step ship");
    assert!(!it.cluster.command("state get scripts unhandled").text().contains("tidings."));
    drop(refusal);
    it.cluster.run("workflow resume scripts unhandled");
    assert_eq!(run.result(), json!(["pay", "a", "ship"]));
    assert_eq!(run.calls(), ["pay", "ship"]);
    assert_contains(&it.cluster.command("workflow result scripts unhandled").text(), "ship");
}

pub(super) fn a_failed_child_triggers_the_compensation(it: &Deployment) {
    let run = Script::new(it, "parent");
    let ops = "ask a good-child sleep x 1, ask b bad-child sleep x 1;fatal sold-out, step never";
    let answer = it.ask(SERVICE, &run.start_event(ops, "sleep c 1, step refund, emit undone"));
    assert_eq!(answer["outcome"], "failed");
    assert_contains(&answer.to_string(), "sold-out");
    assert_eq!(run.calls(), ["refund"]);
    assert_eq!(run.emitted(), ["undone"]);
    assert_eq!(run.next().start("step a").result(), json!(["a"]));
}

pub(super) fn a_cancelled_run_compensates(it: &Deployment) {
    let _outage = it.flag("down-retrying-b");
    let _hold = it.hold("running-b");
    for (status, op) in [("running", "step b"), ("retrying", "step b"), ("waiting", "receive b 0")]
    {
        let ops = format!("step a, {op}, step never");
        let run = Script::new(it, status).start_saga(&ops, "sleep c 1, step refund");
        run.wait_for_call(if status == "waiting" { "a" } else { "b" });
        run.wait_until_it_is(status);
        it.cluster.run(&format!("workflow cancel scripts {status}"));
        run.wait_until_it_is("cancelled");
        let mut calls = run.calls();
        calls.retain(|call| call != "b");
        assert_eq!(calls, ["a", "refund"], "{status}");
    }
}

pub(super) fn a_parent_compensates_after_its_cancelled_child(it: &Deployment) {
    let hold = it.hold("ward-undo");
    let run =
        Script::new(it, "guardian").start_saga("ask a ward step x;receive y 0", "step refund");
    let child = Script::new(it, "ward");
    child.wait_for_call("x");
    run.cancel(false);
    child.wait_for_call("undo");
    assert!(run.calls().is_empty());
    drop(hold);
    run.wait_until_it_is("cancelled");
    assert_eq!(run.calls(), ["refund"]);
}

pub(super) fn queued_and_forced_cancellations_run_no_code(it: &Deployment) {
    let first = Script::new(it, "forced").start_saga("receive a 0", "step refund");
    let second = first.next().start_saga("step never", "step refund");
    let third = second.next().start("step last");
    third.wait_until_it_is("queued");
    second.cancel(false);
    second.wait_until_it_is("cancelled");
    first.wait_until_it_is("waiting");
    first.cancel(true);
    assert_eq!(third.result(), json!(["last"]));
    assert_eq!(first.calls(), ["last"]);
}

pub(super) fn a_deploy_may_add_and_reorder_steps(it: &Deployment) {
    let run = Script::new(it, "reordered").start("step a, step b, receive c 0");
    run.wait_until_it_is("waiting");
    run.deploy("step b, added new, patched p, receive c 0, patched q, step a");
    run.signal("go");
    assert_eq!(run.result(), json!(["b", "new", "false", "go", "true", "a"]));
    assert_eq!(run.calls(), ["a", "b", "new"]);
}

pub(super) fn a_mistake_pauses_the_run_until_it_is_fixed(it: &Deployment) {
    let mut mistakes = vec![
        ("repeated", "receive culprit 0, sleep culprit 1"),
        ("renamed", "receive other 0"),
        ("removed", "emit never"),
    ];
    // Rust's borrow checker rejects two waits at once.
    if it.language != Language::Rust {
        mistakes.push(("concurrent", "receive culprit 0, both x y"));
    }
    for (key, ops) in mistakes {
        let run = Script::new(it, key).start("receive culprit 0");
        run.wait_until_it_is("waiting");
        run.deploy(ops);
        run.signal("kept");
        run.wait_until_it_is("paused");
        assert_contains(&it.get("/v1/services/scripts/retrying").to_string(), &run.id);
        run.deploy("receive culprit 0");
        run.resume();
        assert_eq!(run.result(), json!(["kept"]), "{key}");
        assert!(run.emitted().is_empty());
    }
}

pub(super) fn continue_as_new_keeps_the_caller_and_the_signals(it: &Deployment) {
    let run = Script::new(it, "endless");
    run.signal("kept");
    let answer = it.ask(SERVICE, &run.start_event("step a, continue, step a, receive b 0", ""));
    assert_eq!(answer["reply"], json!(["a", "kept"]));
    assert_eq!(run.calls(), ["a", "a"], "each generation has its own idempotency keys");
}

pub(super) fn results_may_exceed_one_commit(it: &Deployment) {
    let run = Script::new(it, "large").start("big a 1000000, big b 300000, emit c, sleep d 1");
    assert_eq!(run.result(), json!(["1000000", "300000", "c", "d"]));
    assert_eq!(it.steps("large").len(), 2);
    assert_eq!(run.emitted(), ["c"]);
}

/// The node remembers no ID that it has generated, so a request with such an ID reaches the library.
pub(super) fn a_result_is_private_to_its_caller(it: &Deployment) {
    let [ada, bob] = ["ada", "bob"].map(|name| {
        let secret = it.cluster.printed(&format!("credential create {name} --publish scripts"));
        move |path: &str, body: Option<&Value>| it.call_as(secret.trim(), path, body)
    });
    let events = "/v1/topics/scripts/events";
    for (key, other, status, outcome) in
        [("adas", &ada, "completed", "replied"), ("not-bobs", &bob, "", "failed")]
    {
        let mut run = Script::new(it, key);
        let mut start = run.start_event("step a", "");
        start.as_object_mut().unwrap().remove("id");
        start["id"] = ada(events, Some(&start))["id"].take();
        run.id = start["id"].as_str().unwrap().to_owned();
        run.result();

        let read = other(&format!("/v1/services/scripts/run/result?key={key}&id={}", run.id), None);
        assert_eq!(read["status"].as_str().unwrap_or_default(), status, "{read}");
        let answer = other(&format!("{events}?reply_from=scripts&wait_ms=30000"), Some(&start));
        assert_eq!(answer["outcome"], outcome, "{answer}");
    }
}

/// The three libraries must agree on every part of the stored format.
pub(super) fn a_run_continues_in_another_language(language: Language) {
    let mut it = Deployment::on_one_node(language);
    let [mut old] = it.start(["scripted"]);
    let run = Script::new(&it, "polyglot");
    run.signal("early");
    let ops = "now t, big a 9000, big b 150000, add c, ask d helper step x, receive e 1 none, \
               step f, receive g 0 go, receive h 0";
    let run = run.start(ops);
    run.next().start("add a");
    run.wait_for_call("f");
    run.wait_until_it_is("waiting");
    assert!(old.terminate().success());

    it.switch_to(language.next());
    let _new = it.start(["scripted"]);
    let run = Script::new(&it, "polyglot");
    run.signal("go");
    let time = &it.steps("polyglot")[0];
    assert_eq!(
        run.result(),
        json!([time, "9000", "150000", "1", "x", "timeout", "f", "go", "early"])
    );
    assert_eq!(run.calls(), ["a", "b", "f"]);
    assert_eq!(run.next().result(), json!(["2"]));
}

/// A library that is rolled back must leave the entries of a newer one alone.
pub(super) fn a_newer_entry_stops_only_its_key(language: Language) {
    // Each map is also the key that gets newer entries in it.
    const MAPS: &[&str] = &["tidings.run", "tidings.journal", "tidings.signals"];
    let it = &Deployment::on_one_node(language);
    let [mut process] = it.start(["scripted"]);
    let ops = "big a 9000, receive b 0 go, step c";
    let runs: Vec<_> = MAPS.iter().map(|key| Script::new(it, key).start(ops)).collect();
    for run in &runs {
        run.signal("buffered");
    }
    it.wait_until_settled(SERVICE);
    assert!(process.terminate().success());
    for run in &runs {
        raise_entry_versions(run, run.key);
    }
    let stored = || runs.iter().map(|run| entries(run, run.key)).collect::<Vec<_>>();
    let before = stored();

    let _process = it.start(["scripted"]);
    for run in &runs {
        run.signal("go");
    }
    it.wait_for_group(SERVICE, |group| group["keyed_state"]["unreadable"]["keys"] == MAPS.len());
    assert_eq!(Script::new(it, "bystander").start("step a").result(), json!(["a"]));
    let error = it.get("/v1/services/scripts")["keyed_state"]["unreadable"]["error"].to_string();
    assert_contains(&error, "has version 3");
    assert_contains(&error, "upgrade tidings");
    assert_eq!(stored(), before);
    for run in &runs {
        assert_eq!(run.calls(), ["a"], "{}", run.key);
    }
}

fn entries(run: &Script<'_>, map: &str) -> Value {
    let query = json!({"key": run.key, "map": map});
    run.it.post("/v1/services/scripts/state/entries", &query)["entries"].take()
}

/// Stores a map's entries again with version 3, as a newer engine would.
fn raise_entry_versions(run: &Script<'_>, map: &str) {
    let mut set = json!({});
    for entry in entries(run, map).as_array().unwrap() {
        set[entry["name"].as_str().unwrap()] = entry["value"].clone();
    }
    run.it.publish(SERVICE, [run.event("add", "")]);
    let plan =
        json!({"state_version": 1, "handlers": [{"topic": SERVICE, "type": "script.add.v1"}]});
    let token = eventually(PATIENCE, || {
        let grant = run.it.post("/v1/services/scripts/lease", &json!({"plan": plan}));
        grant["events"][0].get("token").cloned().ok_or(grant)
    });
    let ack = json!({"token": token, "outcome": "ack", "maps": {map: {"version": 3, "set": set}}});
    run.it.post("/v1/services/scripts/report", &json!({"outcomes": [ack]}));
    becomes(PATIENCE, json!(3), || entries(run, map)[0]["version"].take());
}
