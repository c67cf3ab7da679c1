//! `tidings migrate` with the backups of release `c044f262`, which `tests/upgrade/migration/record.py` describes.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::fixtures::{Fixture, assert_includes, check};
use crate::backup::{files, flip_byte};
use crate::harness::*;

/// The data of `c044f262`, with a command that runs beside it.
pub(crate) struct OldData(pub(crate) Fixture);

impl OldData {
    /// The release's own data directories and backups.
    fn released() -> Self {
        Self(Fixture::named("tdgs"))
    }

    /// The backups that were recorded with its binary.
    pub(crate) fn recorded() -> Self {
        Self(Fixture::with_archive("tdgs", "backups.tar.gz"))
    }

    fn serve(&self, data: &str) -> Node {
        self.0.serve(data, tidings("serve"))
    }

    /// The answers that the old release gave, by their paths, under the names of today's API.
    pub(crate) fn answers(&self, file: &str) -> BTreeMap<String, Value> {
        let mut answers = self.0.json(file).to_string();
        for (old, new) in [
            ("/v1/groups/", "/v1/services/"),
            (r#""group":"#, r#""service":"#),
            (r#""groups":"#, r#""services":"#),
            ("answer_bytes", "ask_bytes"),
            ("topics_without_room", "topics_without_capacity"),
        ] {
            answers = answers.replace(old, new);
        }
        serde_json::from_str(&answers).unwrap()
    }

    fn assert_answers(&self, node: &Node, file: &str) {
        for (path, answer) in &self.answers(file) {
            assert_includes(&node.json(path), answer, path);
        }
    }
}

impl Cli for OldData {
    fn command(&self, words: &str) -> Command {
        let mut command = tidings(words);
        command.current_dir(self.0.folder.path());
        command
    }
}

#[test]
#[ignore = "acceptance"]
fn a_migrated_backup_reads_the_same_and_its_work_continues() {
    let old = OldData::released();
    let before = files(&old.0.folder.join("backups"));
    assert_eq!(old.run("migrate backups --data new")["backup"], 2);
    assert!(files(&old.0.folder.join("backups")) == before, "the old backup has changed");

    let mut node = old.serve("new");
    old.assert_answers(&node, "answers.json");
    check(&node, &text_of(old.0.folder.join("secret")));

    // The request was answered before the backup.
    let request = &node.json("/v1/topics/logged.deposits/events/6")["event"];
    let id = request["id"].as_str().unwrap();
    let reply = format!("/v1/topics/logged.deposits/events/6/reply?id={id}&reply_from=logged");
    assert_eq!(node.json(&reply)["reply"], json!({"balance": 13}));

    // Each total must match its rows, or removing the rows would leave a rest.
    node.run("dead discard logged-jobs --all");
    assert_eq!(node.run("service show logged-jobs")["dead_letter_bytes"], 0);
    node.stop();
    old.printed("node check new");
}

#[test]
#[ignore = "acceptance"]
fn outbox_cancellations_are_listed_and_dropped_only_on_request() {
    let old = OldData::recorded();
    let error = old.command("migrate rare-logged --data logged").error();
    assert_contains(&error, "in topic replayed, for service replayed");
    assert_contains(&error, "--drop-outbox-cancellations");
    for (backups, data) in [("rare-logged", "logged"), ("rare-archived", "archived")] {
        old.run(&format!("migrate {backups} --data {data} --drop-outbox-cancellations"));
        old.assert_answers(&old.serve(data), "rare.json");
    }

    // The cancellation of the row `now` has taken effect, so it stays.
    let error = old.command("migrate outbox --data new").error();
    assert_contains(&error, "event later in topic orders, for service mail");
    assert!(!error.contains("event now"), "{error}");
    old.run("migrate outbox --data new --drop-outbox-cancellations");
    let node = old.serve("new");
    let headers = json!([["source", "shop"]]);
    assert_includes(&node.events("orders")[0], &json!({"id": "now", "headers": headers}), "event");
    let dead_letter = &node.json("/v1/services/billing/dead")["dead_letters"][0];
    assert_eq!(dead_letter["event"]["headers"], headers);
    node.run("dead redrive billing --all");
    node.run("service pause mail");
    node.run("service seek mail --reset-state");
    let history = node.json("/v1/topics/orders/events/0");
    let mail =
        history["services"].as_array().unwrap().iter().find(|service| service["service"] == "mail");
    assert_eq!(mail.unwrap()["settled_as"], "cancelled");
}

/// Ada was erased before the second backup, Bob before an export beside it, and Cy before an export elsewhere.
#[test]
#[ignore = "acceptance"]
fn later_erasures_and_revocations_stay_in_force() {
    let old = OldData::recorded();
    let result = old.run("migrate erasures --backup 1 --exports later-exports --data new");
    let retracted = json!({
        "erasures": 3, "credentials": {"revoked": ["ada", "bob", "cy"]}, "unusable": [],
    });
    assert_includes(&result["retracted"], &retracted, "retracted");
    for (path, bytes) in files(&old.0.folder.join("new")) {
        for key in ["ada", "bob", "cy"] {
            let has_secret = String::from_utf8_lossy(&bytes).contains(&format!("secret of {key}"));
            assert!(!has_secret, "{} has the data of {key}", path.display());
        }
    }

    let node = old.serve("new");
    let keys = |items: &[Value]| items.iter().map(|item| item["key"].clone()).collect::<Vec<_>>();
    assert_eq!(keys(&node.events("people")), ["di", "di", "ed", "ed"]);
    let states = node.json("/v1/services/people/state/keys");
    assert_eq!(keys(states["keys"].as_array().unwrap()), ["di", "ed"]);
    let dead_letters = json!({"dead_letters": [{"event": {"key": "di", "data": "secret of di"}}]});
    assert_includes(&node.json("/v1/services/people/dead"), &dead_letters, "dead letters");
    let reply = node.json("/v1/topics/people/events/7/reply?id=di&reply_from=people");
    assert_eq!(reply["error"], "secret of di");

    // Ed's request was redriven, so the state has its own copy of that event.
    node.run("service resume people");
    let lease = json!({"topics": ["people"], "plan": {"state_version": 1}, "wait_ms": 30_000});
    let grant = node.post("/v1/services/people/lease", "application/json", lease.to_string());
    let redriven = json!({"events": [{"id": "ed", "data": "secret of ed", "wants_reply": true}]});
    assert_includes(&grant.unwrap().json().unwrap(), &redriven, "lease");
}

#[test]
#[ignore = "acceptance"]
fn what_cannot_be_converted_is_rejected_with_a_way_forward() {
    let old = OldData::recorded();
    let error = old.command("migrate reserved --data new").error();
    assert_contains(&error, r#"key "k" of service clocks has a timer or map named "tidings.tick""#);
    let error = old.command("migrate moving --data new").error();
    assert_contains(&error, "tidings cell move --abort");
    assert_contains(
        &old.command("migrate outbox --data outbox/new").error(),
        "must stay unchanged",
    );

    let (file, _) = files(&old.0.folder.join("erasures/states")).pop_first().unwrap();
    flip_byte(&file, 0);
    let errors =
        [1, 2].map(|n| old.command(&format!("migrate erasures --backup {n} --data {n}")).end());
    let name = file.file_name().unwrap().to_str().unwrap();
    assert!(errors.iter().any(|ended| ended.code == Some(1) && ended.stderr.contains(name)));
    assert_eq!(files(&old.0.folder.join("new")).len(), 2, "LOCK and .gitignore");
}

#[test]
#[ignore = "acceptance"]
fn each_rejection_of_old_data_names_the_migration() {
    let old = OldData::released();
    let before = files(&old.0.folder.join("rare-logged/log"));
    for words in [
        &format!("serve --data rare-logged --port {}", free_port()),
        "node check rare-logged",
        "node recover rare-logged --data new",
        "migrate rare-logged --data new",
    ] {
        let error = old.command(words).error();
        assert_contains(&error, "`tidings backup DIR`");
        assert_contains(&error, "`tidings migrate DIR --data ");
    }
    assert!(files(&old.0.folder.join("rare-logged/log")) == before);

    let old = OldData::recorded();
    for words in
        ["backup restore erasures --data new", "backup check erasures", "backup ls erasures"]
    {
        assert_contains(&old.command(words).error(), "`tidings migrate erasures --data NEW`");
    }
}

/// The old release must still start its cluster afterwards, because only it can take the backup.
#[test]
#[ignore = "acceptance"]
fn an_old_local_cluster_is_rejected_and_keeps_its_settings() {
    let cluster = Cluster::started(&[]);
    cluster.run("down");
    let old = OldData::released();
    for node in ["n1", "n2", "n3"] {
        for name in ["IDENTITY", "IDENTITY.copy"] {
            let identity = old.0.folder.join("data").join(name);
            fs::copy(identity, cluster.file(node, "data").join(name)).unwrap();
        }
        fs::write(cluster.file(node, "node.toml"), "# The old settings.\n").unwrap();
    }
    for mut command in [cluster.up(""), cluster.command("status")] {
        assert_contains(&command.error(), "`tidings migrate DIR --data NEW`");
    }
    assert_eq!(text_of(cluster.file("n1", "node.toml")), "# The old settings.\n");
}

/// The first attempts are killed at one of their syncs, from the first file to the last.
#[test]
#[ignore = "acceptance"]
fn an_interrupted_migration_can_be_repeated() {
    let old = OldData::recorded();
    let words = "migrate erasures --backup 1 --data new";
    let strace = Strace::new();
    // The conversion itself is the first to write to its scratch files.
    let mut converting = strace.around(&tidings(words), "pwrite64:signal=KILL:when=2", None);
    assert_eq!(converting.current_dir(old.0.folder.path()).end().code, None);
    assert!(!fs::exists(old.0.folder.join("new/IDENTITY")).unwrap());
    assert_contains(&old.command("node check new").error(), "run that command again");

    for number in [1, 2, 5, 10, 20] {
        let fault = format!("fsync,fdatasync:signal=KILL:when={number}");
        let mut killed = strace.around(&tidings(words), &fault, None);
        assert_eq!(killed.current_dir(old.0.folder.path()).end().code, None, "{fault}");
    }
    assert_contains(&old.command("node check new").error(), "run that command again");

    // Only what an attempt has written may be removed.
    let notes = old.0.folder.write("new/notes", "mine");
    assert_contains(&old.command(words).error(), "new is not empty");
    fs::remove_file(notes).unwrap();
    old.run(words);

    // A node ignores the marker's temporary file, so that file says nothing about the directory.
    old.0.folder.write("new/RESTORING.tmp", "");
    assert_contains(&old.command(words).error(), "new is not empty");
    assert_eq!(old.serve("new").events("people").len(), 6);
}

#[test]
#[ignore = "acceptance"]
fn a_backup_in_a_current_format_is_restored() {
    let data = OldData(Fixture::named("1"));
    data.run("migrate backups --data new");
    data.0.assert_answers(&data.serve("new"), "answers.json");
}
