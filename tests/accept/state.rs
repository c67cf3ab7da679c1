//! Commands, metrics and the dashboard of three real nodes read, repair, reset and remove keyed state.

use std::fs::File;
use std::thread;

use serde_json::{Value, json};

use crate::harness::*;

/// Set for a node that runs no service.
const IS_RETIRED: &str = "CARTS_RETIRED";
/// Paths and queries give a meaning to these keys. They are in the order of their bytes.
const ODD_KEYS: [&str; 4] = [".", "..", "a/../b", "a?b=c&d+e %2F#ü"];
const SHOW: &str = "service show carts";

fn add(cluster: &Cluster, carts: &[&str]) {
    let event = |cart| json!({ "type": "item.added.v1", "key": cart, "data": { "cart": cart } });
    cluster.publish_all("items", carts.iter().map(event)).unwrap();
}

#[track_caller]
fn assert_prints(cluster: &Cluster, line: &str, expected: &str) {
    assert_contains(&cluster.printed(line), expected);
}

#[track_caller]
fn assert_refused(cluster: &Cluster, line: &str, expected: &str) {
    assert_contains(&cluster.command(line).error(), expected);
}

/// The steps follow each other, because each needs the state that the previous step left.
#[test]
#[ignore = "acceptance"]
fn operators_read_repair_reset_and_remove_state() {
    let cluster = Cluster::of_test_nodes("carts", &[RELAXED]);
    cluster.wait_for_text(SHOW, "tidings.expiry.v1 n1, n2, n3");
    assert_refused(&cluster, r#"publish items {"cart":"a"} --type item.added.v1"#, "add --key");
    keys_are_read_and_listed(&cluster);
    every_node_takes_edits(&cluster);
    bad_edits_are_refused(&cluster);
    a_credential_only_reads_keys(&cluster);
    the_dashboard_shows_a_key(&mut Browser::start(), &cluster.url("n2"));
    unreadable_state_is_a_problem(&cluster);
    seeks_need_a_decision(&cluster);
    removal_needs_a_decision(&cluster);
}

#[test]
#[ignore = "acceptance"]
fn a_watch_of_a_quiet_key_reports_no_outage() {
    let cluster = Cluster::of_test_nodes("carts", &[RELAXED]);
    cluster.wait_for_text(SHOW, "tidings.expiry.v1 n1, n2, n3");
    let ended = thread::scope(|scope| {
        let watching = scope.spawn(|| cluster.command("state watch carts quiet -n 2").end());
        // A node answers a watcher after five seconds without a change.
        thread::sleep(secs(7));
        while !watching.is_finished() {
            add(&cluster, &["quiet"]);
            thread::sleep(millis(200));
        }
        watching.join().unwrap()
    });
    assert_eq!((ended.stdout.lines().count(), ended.stderr.as_str()), (2, ""));
}

fn keys_are_read_and_listed(cluster: &Cluster) {
    add(cluster, &[&ODD_KEYS[..], &["hasty"]].concat());
    for (offset, key) in ODD_KEYS.into_iter().enumerate() {
        let found = cluster
            .command(&format!("-o json state get carts --after items@{offset}"))
            .arg(key)
            .json();
        assert_eq!((&found["key"], &found["state"]), (&json!(key), &json!({ "items": 1 })));
        assert_eq!([0, 1].map(|idx| found["timers"][idx]["name"].as_str()), [Some("remind"), None]);
    }
    cluster.wait_for_text("event show tidings.timers.carts@0", "carts: handled");
    let shown = cluster.wait_for_text(SHOW, "9 timers");
    assert!(shown.contains("state: 5 keys"), "{shown}");
    cluster.wait_for_metric("n3", r#"state_keys{service="carts"} 5"#);

    let keys_of = |line: &str| {
        let list = cluster.run(line);
        Value::from_iter(list.as_array().unwrap().iter().map(|item| item["key"].clone()))
    };
    assert_eq!(keys_of("state ls carts --limit 4"), json!(ODD_KEYS));
    assert_eq!(keys_of("state ls carts --prefix ."), json!([".", ".."]));
    assert_eq!(keys_of("state ls carts --prefix b"), json!([]));
    assert_eq!(keys_of("state ls carts --timers --prefix a/"), json!(["a/../b", "a/../b"]));
    for (list, n_items) in [("state ls carts", 5), ("state ls carts --timers --prefix a", 4)] {
        let told = cluster.command(&format!("{list} --limit 1")).exits_with(0).stderr;
        let cursor = line_after(&told, "--cursor ");
        let all = keys_of(list);
        let rest = keys_of(&format!("{list} --cursor {cursor}"));
        assert_eq!(all.as_array().unwrap().len(), n_items);
        assert_eq!(all.as_array().unwrap()[1..], rest.as_array().unwrap()[..]);
    }
    assert_refused(cluster, "state get carts nobody", "does not exist");
    assert_refused(cluster, "state get carts . --after items@99", "event items@99");
    cluster.printed("service pause carts");
    add(cluster, &["."]);
    assert_refused(cluster, "state get carts . --after items@5", "has not settled items@5");
    cluster.printed("service resume carts");
    assert_prints(cluster, "state get carts . --after items@5", r#"{"items":2}"#);
}

/// A state keeps its digits, its spaces and the order of its fields.
fn every_node_takes_edits(cluster: &Cluster) {
    for (idx, node) in NODES.into_iter().enumerate() {
        let state = format!(r#"{{"z": 2.0,"items":900719925474099{idx}3}}"#);
        cluster.at(&[node]).command("state set carts ..").arg(&state).text();
        assert_contains(&cluster.at(&[NODES[(idx + 1) % 3]]).printed("state get carts .."), &state);
    }
    assert_prints(cluster, "state get carts ..", "remind");
    assert_prints(cluster, "state set carts new -1", "created, with version 1");
    assert_prints(cluster, "state set carts new null --version 7", "replaced, with version 7");
    assert_contains(&cluster.command("state set carts new").arg("[\n1]").text(), "with version 7");
    assert_prints(cluster, "state get carts new -o json", r#""state":[ 1]"#);
    cluster.printed("state rm carts new");
    assert_refused(cluster, "state rm carts new", "does not exist");
    cluster.printed("state rm carts a/../b");
    assert_prints(cluster, "state ls carts --timers --prefix a/ -o json", "[]");
}

fn bad_edits_are_refused(cluster: &Cluster) {
    assert_refused(cluster, "state set carts k {", "the state is not JSON");
    assert_refused(cluster, "state set carts k 1e999", "T0313");
    assert_contains(
        &cluster.command("state set carts").args(["", "1"]).error(),
        "the key is 0 bytes",
    );
    assert_refused(cluster, &format!("state set carts {} 1", "k".repeat(1_025)), "1 to 1024");
    assert_refused(cluster, "state set nobody k 1", "service nobody does not exist");
    let large = cluster.folder.write("large.json", json!("x".repeat(256 * 1_024 - 1)).to_string());
    let mut set = cluster.command("state set carts k -");
    assert_contains(
        &set.stdin(File::open(large).unwrap()).error(),
        "262145 bytes; the limit is 262144",
    );
    assert_refused(cluster, "state get carts k", "does not exist");
}

fn a_credential_only_reads_keys(cluster: &Cluster) {
    let with = |secret: &Value, line| {
        let mut command = cluster.command(line);
        command.env("TIDINGS_CLIENT__TOKEN", secret["secret"].as_str().unwrap());
        command
    };
    let own = cluster.run("credential create own --consume carts=items");
    let other = cluster.run("credential create other --consume mail=items");
    with(&own, "state get carts .").text();
    with(&own, "state ls carts").text();
    assert_contains(&with(&other, "state get carts .").error(), "T0218");
    for line in [
        "state set carts . 1",
        "state rm carts .",
        "state ls carts --timers",
        "service seek carts --reset-state",
    ] {
        assert_contains(&with(&own, line).error(), "T0218");
    }
}

fn the_dashboard_shows_a_key(browser: &mut Browser, url: &str) {
    let look = Look { width: 1_300, height: 800, is_dark: false };
    browser.open(&format!("{url}/ui/#/"), look);
    browser.wait_for_text("24 workers");
    browser.picture("state-map");
    browser.press(&["/"]);
    browser.fill("dialog input", "..");
    browser.click("dialog a", "its state and events");
    for text in ["State in carts", "90071992547409923", "2.0", "remind", "item.added.v1"] {
        browser.wait_for_text(text);
    }
    browser.picture("state-key");
    browser.click(".state a", "carts");
    browser.wait_for_text("Keys with state");
    browser.picture("state-service");
    browser.click("button", "Seek");
    browser.wait_for_text("--topic items --to 10m --keep-state");
    assert_eq!(browser.evaluate("document.querySelectorAll('dialog option').length"), 1);
    browser.wait_for_text("handled before will emit nothing");
    browser.picture("state-seek");
    browser.click("dialog label", "Emit again");
    browser.wait_for_text("--keep-state --emit-again");
    browser.click("dialog button", "Reset the state instead");
    browser.wait_for_text("Deletes 4 keys and 0 dead letters");
    browser.wait_for_text("--reset-state --emit-again");
    browser.picture("state-reset");
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}

/// Five failed events in a row would otherwise mean that the service is failing.
fn unreadable_state_is_a_problem(cluster: &Cluster) {
    let keys = ["u1", "u2", "u3", "u4", "u5"];
    for key in keys {
        cluster.command("state set carts").args([key, r#"{"items":10}"#, "--version", "2"]).text();
    }
    add(cluster, &keys);
    for node in NODES {
        let status = cluster.at(&[node]).wait_for_text("status", "At least 5 keys wait");
        for text in ["carts cannot read the state", "has version 2", "tidings state get carts u1"] {
            assert!(status.contains(text), "{text}: {status}");
        }
        assert!(!status.contains("is failing"), "{status}");
    }
    assert_prints(cluster, SHOW, "cannot be read; u1: the state has version 2");
    cluster.printed(r#"state set carts u1 {"items":10} --version 1"#);
    for key in &keys[1..] {
        cluster.command("state rm carts").arg(key).text();
    }
    cluster.printed("service retry carts --all");
    cluster.wait_for_text("state get carts u1", r#"{"items":11}"#);
    cluster.wait_for_text("service show carts -o json", r#""unreadable":null"#);
    assert!(!cluster.printed("status").contains("cannot read the state"));
}

fn seeks_need_a_decision(cluster: &Cluster) {
    cluster.wait_for_text(SHOW, "items 11 11 0");
    let back = "service seek carts --topic items --to 5";
    assert_refused(cluster, back, "redelivered events (6) would change a second time");
    assert_refused(
        cluster,
        "service seek carts --topic tidings.timers.carts --to end",
        "could lose",
    );
    assert_prints(cluster, "service seek carts --topic items --to end", "0 settled events");
    cluster.printed(&format!("{back} --keep-state"));
    cluster.wait_for_text("state get carts . --after items@5", r#"{"items":3}"#);

    let reset = "service seek carts --reset-state";
    assert_prints(cluster, &format!("{reset} --dry-run"), "items: 11 events would be delivered");
    assert_prints(cluster, "state get carts .", r#"{"items":3}"#);
    let loud = format!("{reset} --emit-again --dry-run");
    assert_prints(cluster, &loud, "Handlers would emit again");
    cluster.printed("service pause carts");
    assert_prints(cluster, reset, "11 events handled before will emit nothing");
    cluster.wait_for_text(SHOW, "items: replaying up to offset 11");
    cluster.printed("service resume carts");
    cluster.wait_for_text(SHOW, "items 11 11 0");
    assert_prints(cluster, "state get carts .", r#"{"items":2}"#);
    assert_prints(cluster, "state get carts u1", r#"{"items":1}"#);
    cluster.printed("topic set items --age 1s");
    cluster.wait_for_text(&format!("{reset} --dry-run"), "erasure removed 11 events");
    assert_refused(cluster, reset, "--accept-gap");
}

fn removal_needs_a_decision(cluster: &Cluster) {
    assert_refused(cluster, "service rm carts --delete-state", "T0307");
    cluster.printed("chaos kill n1 n2 n3");
    let mut revive = cluster.command("chaos revive n1 n2 n3");
    revive.env(IS_RETIRED, "1").text();
    cluster.wait_for_text("service rm carts", "keeps state per key (keys: 10,");
    add(cluster, &["."]);
    assert_refused(cluster, "service forget carts --type tidings.expiry.v1", "deletes the expired");
    assert_prints(
        cluster,
        "service rm carts --delete-state --dry-run",
        "would also discard:\n  timers:",
    );
    assert_prints(cluster, "service rm carts --delete-state", "with the state of 10 keys");
    assert!(!cluster.printed("topic ls").contains("tidings.timers.carts"));
}
