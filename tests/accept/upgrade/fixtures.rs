//! The data directories and backups that earlier releases have written with `tests/fixtures/make.py`.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::{Value, json};
use tidings_types::version::ClusterVersion;

use crate::harness::*;

#[test]
#[ignore = "acceptance"]
fn the_data_and_the_backups_of_all_versions_are_read() {
    check_all(tidings);
}

/// `program` makes the command of a release from its arguments.
pub(super) fn check_all(program: impl Fn(&str) -> Command) {
    for version in ClusterVersion::FIRST.get()..=ClusterVersion::NEWEST.get() {
        let fixture = in_repository(&format!("tests/fixtures/{version}"));
        let folder = Folder::new();
        Command::new("tar")
            .arg("-xzf")
            .arg(fixture.join("files.tar.gz"))
            .current_dir(folder.path())
            .text();
        let answers = serde_json::from_str(&text_of(fixture.join("answers.json"))).unwrap();
        // A cell starts only with its broker. A recovery reads its checkpoint, its log and its events all the same.
        for words in
            ["backup restore backups --data restored", "node recover cell --data recovered"]
        {
            program(words).current_dir(folder.path()).text();
        }
        for data in ["data", "restored"] {
            let mut node = Node::new();
            node.data = folder.join(data);
            node.start(program("serve"));
            check(&node, &answers, &text_of(folder.join("secret")));
        }
    }
}

/// The node gives the answers of the release that has written its data, and continues the work of that release.
fn check(node: &Node, answers: &BTreeMap<String, Value>, secret: &str) {
    for (path, answer) in answers {
        assert_includes(&node.json(path), answer, path);
    }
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
    let path = format!("/v1/groups/{prefix}-audits/asks/{ask}/answers");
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
        let grant = post(&format!("/v1/groups/{prefix}-jobs/lease"), json!({"topics": [topic]}));
        grant["lease"].as_str().map(str::to_owned).ok_or(grant)
    };
    let lease = eventually(secs(60), lease);
    let open =
        post(&format!("/v1/leases/{lease}/steps/open"), json!({"topic": topic, "offset": 2}));
    assert!(open["key_prefix"].is_string(), "{open}");
    assert_eq!(open["steps"][0]["result"], open["key_prefix"]);
}

/// A newer release may answer with further fields.
fn assert_includes(found: &Value, expected: &Value, place: &str) {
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
