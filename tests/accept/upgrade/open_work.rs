//! Today's node and libraries finish the workflow runs and the spilled asks of `tests/fixtures/make_work.py`.
//!
//! These tests use only documented APIs, so that they can judge a new workflow engine. Deadlines keep passing while
//! the fixtures age, so work with a deadline has two endings, and the date decides which one is right.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::fixtures::Fixture;
use crate::harness::*;
use crate::languages::deployment::Language;

const PATIENCE: Duration = secs(120);
/// Recording takes a while, so a deadline is known only this exactly.
const DEADLINE_MARGIN: Duration = secs(300);
const SERVICE: &str = "/v1/services/scripts";

#[test]
#[ignore = "acceptance"]
fn the_runs_of_rust_finish() {
    finish_runs(Language::Rust, "rust");
}

#[test]
#[ignore = "acceptance"]
fn the_runs_of_python_finish() {
    finish_runs(Language::Python, "python");
}

#[test]
#[ignore = "acceptance"]
fn the_runs_of_typescript_finish() {
    finish_runs(Language::TypeScript, "typescript");
}

/// How the release itself has finished one language's runs.
#[derive(Deserialize)]
struct RecordedRuns {
    recorded_ms: u64,
    runs: Vec<RecordedRun>,
    /// For each key, the steps that were still called, with their idempotency keys.
    calls: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize)]
struct RecordedRun {
    key: String,
    id: String,
    /// Its status in the fixture.
    status: String,
    /// What it needs to go on: `signal`, or a subcommand of `tidings workflow`.
    action: Option<String>,
    /// Its final status and result.
    ending: Value,
    deadline: Option<RecordedDeadline>,
}

#[derive(Deserialize)]
struct RecordedDeadline {
    after_s: u64,
    /// The run's final status after the deadline. Without one, the run has expired.
    status: Option<String>,
}

#[derive(Deserialize)]
struct RecordedAsks {
    recorded_ms: u64,
    /// The first asks already have their answers.
    n_answered: usize,
    timeouts_s: Vec<u64>,
}

impl RecordedRuns {
    /// Whether this key's parent may have failed at its deadline, and so may cancel it at any moment.
    fn may_be_orphan(&self, key: &str) -> bool {
        let parent = self.runs.iter().find(|run| key.strip_suffix("-child") == Some(&run.key));
        parent.and_then(|run| run.deadline.as_ref()).is_some_and(|deadline| {
            Deadline::new(self.recorded_ms, deadline.after_s).0 < SystemTime::now()
        })
    }
}

/// Calls `finish` with each version's recording of this name: once with its data directory, and once with its backup.
fn for_each_copy<T: DeserializeOwned>(name: &str, finish: impl Fn(&T, Node)) {
    for fixture in Fixture::all() {
        fixture.unpack("work.tar.gz");
        let recorded = T::deserialize(&fixture.json("work.json")[name]).unwrap();
        let folder = fixture.folder.join(name);
        tidings("backup restore backups --data restored").current_dir(&folder).text();
        for data in ["data", "restored"] {
            println!("finishing the work in {}", folder.join(data).display());
            let mut node = Node::new();
            node.data = folder.join(data);
            finish(&recorded, node);
        }
    }
}

fn finish_runs(language: Language, name: &str) {
    for_each_copy(name, |recorded: &RecordedRuns, mut node| {
        let began = SystemTime::now();
        let instances = format!("127.0.0.1:{}", free_port());
        let mut serve = relaxed(tidings("serve"));
        serve.env("TIDINGS_INSTANCES__LISTEN", &instances);
        node.start(serve);
        let mut program = scripted_workflow(language, &node, &instances);
        program.env("TIDINGS_CREDENTIAL_FILE", node.data.with_file_name("secret"));
        let _program = start_beside(&node, program);

        let runs = || recorded.runs.iter().filter(|run| !recorded.may_be_orphan(&run.key));
        for run in runs() {
            act(&node, run);
        }
        for run in runs() {
            let mut endings = vec![run.ending.clone()];
            if let Some(RecordedDeadline { after_s, status }) = &run.deadline {
                let deadline = Deadline::new(recorded.recorded_ms, *after_s);
                endings = deadline.endings(began, run.ending.clone(), json!({"status": status}));
            }
            eventually(PATIENCE, || match outcome_of(&node, run) {
                outcome if endings.contains(&outcome) => Ok(()),
                outcome => Err(format!("{} is {outcome}, and not in {endings:?}", run.key)),
            });
        }
        node.wait_until_settled();
        for (key, calls) in recorded.calls.iter().filter(|(key, _)| !recorded.may_be_orphan(key)) {
            assert_eq!(&calls_of(&node, key), calls, "the steps of {key}");
        }
        assert_eq!(node.json("/v1/dead")["dead_letters"], json!([]));
    });
}

fn scripted_workflow(language: Language, node: &Node, instances: &str) -> Command {
    let mut command = match language {
        Language::Rust => test_node("cases", ".".as_ref()),
        Language::Python => script("tests/accept/languages/scripted_workflow.py"),
        Language::TypeScript => script("tests/accept/languages/scripted_workflow.mts"),
    };
    if language == Language::Rust {
        command.env("TIDINGS_CONNECT", instances);
    } else {
        command.env("TIDINGS_CLIENT__SERVER", node.url());
    }
    command.env("TIDINGS_PROGRAM_VERSION", "scripted");
    command
}

fn start_beside(node: &Node, mut program: Command) -> Process {
    program.current_dir(node.folder.path());
    Process::start(program, node.folder.join("program.log"))
}

/// Checks that a run still waits as it did, and gives it what it waits for.
fn act(node: &Node, run: &RecordedRun) {
    let RecordedRun { key, status, action: Some(action), .. } = run else { return };
    becomes(PATIENCE, (key, json!({"status": status})), || (key, outcome_of(node, run)));
    if action == "signal" {
        let data = json!({"key": key, "text": "go"});
        node.run(&format!("publish scripts {data} --type script.signal.v1 --key {key}"));
    } else {
        node.run(&format!("workflow {action} scripts {key}"));
    }
}

/// A run's status, with its result if it has one. The status of a run that doesn't exist is `null`.
fn outcome_of(node: &Node, RecordedRun { key, id, .. }: &RecordedRun) -> Value {
    let response = node.get(&format!("{SERVICE}/run/result?key={key}&id={id}&wait_ms=0")).unwrap();
    if response.status == 404 {
        return json!({"status": null});
    }
    let run: Value = response.json().unwrap();
    match &run["result"] {
        Value::Null => json!({"status": run["status"]}),
        result => json!({"status": run["status"], "result": result}),
    }
}

/// The steps that the program has called for a key. A step may be retried until its result is recorded.
fn calls_of(node: &Node, key: &str) -> Vec<String> {
    let mut calls = Vec::new();
    for line in text_of(node.folder.join("handled")).lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        if line["id"] == key {
            calls.push(line["step"].as_str().unwrap().to_owned());
        }
    }
    calls.dedup();
    calls
}

/// Each ask gets its own answer once: in time, or late after a timeout.
#[test]
#[ignore = "acceptance"]
fn the_spilled_asks_complete() {
    for_each_copy("asks", |recorded: &RecordedAsks, mut node| {
        let began = SystemTime::now();
        let mut serve = relaxed(tidings("serve"));
        // With more memory, the node would load all asks before their answers arrive.
        serve.env("TIDINGS_NODE__MEMORY", "256MiB");
        node.start(serve);
        let mut program = script("tests/fixtures/quotes.py");
        program.env("TIDINGS_CLIENT__SERVER", node.url());
        let _program = start_beside(&node, program);
        node.run("service resume slow-seller");

        let open_asks = || node.json("/v1/services/buyer")["keyed_state"]["open_asks"].take();
        becomes(PATIENCE, json!(0), open_asks);
        node.wait_until_settled();
        let mut answers = serde_json::Map::new();
        for key in node.json("/v1/services/buyer/state/keys")["keys"].as_array().unwrap() {
            answers.extend(key["state"]["answers"].as_object().unwrap().clone());
        }
        assert_eq!(answers.len(), recorded.timeouts_s.len());
        for (number, &timeout_s) in recorded.timeouts_s.iter().enumerate() {
            let price = 2 * number;
            let timely = json!([price.to_string()]);
            let endings = if number < recorded.n_answered {
                vec![timely]
            } else {
                let late = json!(["timeout", format!("late {price}")]);
                Deadline::new(recorded.recorded_ms, timeout_s).endings(began, timely, late)
            };
            let found = &answers[&number.to_string()];
            assert!(endings.contains(found), "order {number} has {found}, not one of {endings:?}");
        }
    });
}

struct Deadline(SystemTime);

impl Deadline {
    fn new(recorded_ms: u64, after_s: u64) -> Self {
        Self(SystemTime::UNIX_EPOCH + millis(recorded_ms) + secs(after_s))
    }

    /// The right endings for a test that began at this time. Only close to the deadline are both right.
    fn endings(&self, began: SystemTime, timely: Value, late: Value) -> Vec<Value> {
        if SystemTime::now() + DEADLINE_MARGIN < self.0 {
            vec![timely]
        } else if self.0 + DEADLINE_MARGIN < began {
            vec![late]
        } else {
            vec![timely, late]
        }
    }
}
