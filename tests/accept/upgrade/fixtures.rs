//! The data directories and backups that earlier releases have written with `tests/fixtures/make.py`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use tidings_types::version::ClusterVersion;

use crate::harness::*;

#[test]
#[ignore = "acceptance"]
fn the_data_and_the_backups_of_all_versions_are_read() {
    check_all(tidings);
}

/// The answers of a node, by their paths.
type Answers = BTreeMap<String, Value>;

/// The files of one folder in `tests/fixtures`, unpacked.
pub(crate) struct Fixture {
    source: PathBuf,
    pub(crate) folder: Folder,
}

impl Fixture {
    /// The fixtures that a node opens without a migration: one for each cluster version.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let versions = ClusterVersion::FIRST.get()..=ClusterVersion::NEWEST.get();
        versions.map(|version| Self::named(&version.to_string()))
    }

    pub(crate) fn named(name: &str) -> Self {
        Self::with_archive(name, "files.tar.gz")
    }

    pub(super) fn with_archive(name: &str, archive: &str) -> Self {
        let source = in_repository("tests/fixtures").join(name);
        let fixture = Self { source, folder: Folder::new() };
        fixture.unpack(archive);
        fixture
    }

    pub(super) fn unpack(&self, archive: &str) {
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(self.source.join(archive)).current_dir(self.folder.path()).text();
    }

    pub(super) fn json(&self, file: &str) -> Value {
        serde_json::from_str(&text_of(self.source.join(file))).unwrap()
    }

    /// The node gives the answers that the writer of the fixture has kept in this file.
    pub(crate) fn assert_answers(&self, node: &Node, file: &str) {
        let answers: Answers = serde_json::from_value(self.json(file)).unwrap();
        for (path, answer) in &answers {
            assert_includes(&node.json(path), answer, path);
        }
    }

    pub(crate) fn serve(&self, data: &str, command: Command) -> Node {
        let mut node = Node::new();
        node.data = self.folder.join(data);
        node.start(command);
        node
    }
}

/// `program` makes the command of a release from its arguments.
pub(super) fn check_all(program: impl Fn(&str) -> Command) {
    for fixture in Fixture::all() {
        let run = |words: &str| program(words).current_dir(fixture.folder.path()).text();
        // A cell starts only with its broker, as in `brokers::fixtures`. A recovery reads its checkpoint, its log and
        // its events all the same.
        for (number, cell) in
            ["logged/1", "logged/2", "archived/1", "archived/2"].iter().enumerate()
        {
            run(&format!("node recover cells-{cell} --data recovered-{number}"));
        }
        run("backup restore backups --data restored");
        for data in ["data", "restored"] {
            let node = fixture.serve(data, program("serve"));
            fixture.assert_answers(&node, "answers.json");
            check(&node, &text_of(fixture.folder.join("secret")));
        }
        for data in ["rare-logged", "rare-archived"] {
            fixture.assert_answers(&fixture.serve(data, program("serve")), "rare.json");
        }
    }
}

/// The node continues the work of the release that has written its data.
pub(crate) fn check(node: &Node, secret: &str) {
    let mut whoami = node.command("-o json credential whoami --token-file");
    assert_eq!(whoami.arg(node.folder.write("secret", secret)).json()["name"], "logged");
    for prefix in ["archived", "logged"] {
        // The scheduled event and the timer were pending, and have long been due.
        becomes(secs(60), 1, || node.events(&format!("{prefix}.later")).len());
        becomes(secs(60), json!(1), || {
            node.run(&format!("service show {prefix}-reminders"))["lag"].clone()
        });
        check_entries(node, prefix);
        check_open_requests(node, prefix);
        check_jobs(node, prefix);
        node.run(&format!("dead redrive {prefix} --all"));
        assert_eq!(node.run(&format!("service show {prefix}"))["redriven"], 2);
    }
}

fn check_entries(node: &Node, prefix: &str) {
    let entries = node.list(&format!("state entries {prefix} ada amounts"));
    let amounts: Vec<_> = entries.iter().map(|entry| entry["value"].clone()).collect();
    assert_eq!(amounts, [5, 7, 1, 1, 1, 1]);
}

/// A ticket and an ask were open, and their deadlines have long passed.
fn check_open_requests(node: &Node, prefix: &str) {
    let reply = format!(
        "/v1/topics/{prefix}.approvals/events/0/reply?id=open&reply_from={prefix}-approvals"
    );
    becomes(secs(60), json!("expired"), || node.json(&reply)["outcome"].clone());

    let timer_topic = format!("tidings.timers.{prefix}-audits");
    let ended = || node.events(&timer_topic).into_iter().find(|event| event["key"] == "bob");
    becomes(secs(60), true, || ended().is_some());
    let ask = ended().unwrap()["data"]["ask"].clone();
    let path = format!("/v1/services/{prefix}-audits/asks/{ask}/answers");
    let items = json!([
        {"key": "ada", "outcome": "replied", "reply": {"balance": 16}},
        {"key": "bob", "outcome": "timeout"},
    ]);
    assert_includes(&node.json(&path), &json!({"context": "bob", "items": items}), &path);
}

/// A publisher can still cancel a job, and the job that has begun keeps its steps and its idempotency keys.
fn check_jobs(node: &Node, prefix: &str) {
    let topic = format!("{prefix}.jobs");
    let secret = node.command(&format!("-q credential rotate {prefix} --keep-old 1h")).text();
    let words = format!("-o json event cancel {topic}@3 --service {prefix}-jobs --token-file");
    let mut cancel = node.command(&words);
    assert_eq!(cancel.arg(node.folder.write("publisher", secret.trim())).json()["cancelled"], 1);

    let post = |path: &str, body: Value| -> Value {
        node.post(path, "application/json", body.to_string()).unwrap().json().unwrap()
    };
    let lease = || {
        let grant = post(&format!("/v1/services/{prefix}-jobs/lease"), json!({"topics": [topic]}));
        grant["events"].get(0).cloned().ok_or(grant)
    };
    let event = eventually(secs(60), lease);
    assert_eq!(event["offset"], 2);
    let open =
        post(&format!("/v1/services/{prefix}-jobs/steps/open"), json!({"token": event["token"]}));
    assert!(open["key_prefix"].is_string(), "{open}");
    assert_eq!(open["steps"][0]["result"], open["key_prefix"]);
}

/// A newer release may answer with further fields.
pub(crate) fn assert_includes(found: &Value, expected: &Value, place: &str) {
    match (found, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, value) in fields {
                assert_includes(&found[name], value, &format!("{place} {name}"));
            }
        }
        (Value::Array(found), Value::Array(items)) if found.len() == items.len() => {
            found.iter().zip(items).for_each(|(found, item)| assert_includes(found, item, place));
        }
        _ => assert_eq!(found, expected, "{place}"),
    }
}
