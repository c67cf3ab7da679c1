//! Commands, metrics and the dashboard of three real nodes read, repair, reset and remove keyed state.
//!
//! The nodes run the ignored function of this file. Without Chromium the dashboard is left out.
//! With `SCREENSHOTS=DIR` the test saves pictures of it.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "helpers of tests")]

mod browser;
mod cluster;

use std::io::{Seek, Write};
use std::path::Path;

use serde_json::{Value, json};
use tidings::prelude::*;

use browser::{Browser, Look};
use cluster::Cluster;

/// Set for a node that runs no service.
const IS_RETIRED: &str = "CARTS_RETIRED";
/// Paths and queries give a meaning to these keys. They are in the order of their bytes.
const ODD_KEYS: [&str; 4] = [".", "..", "a/../b", "a?b=c&d+e %2F#ü"];
const SHOW: &str = "group show carts";

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "items", type = "item.added.v1", key = cart)]
struct Added {
    cart: String,
}

#[derive(Default, Serialize, Deserialize)]
struct Cart {
    items: u64,
}

struct Carts;

impl Service for Carts {
    const GROUP: &'static str = "carts";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::added).on(Self::reminded)
    }
}

impl Stateful for Carts {
    type State = Cart;
}

impl Carts {
    async fn added(&mut self, cart: &mut Cart, added: Added, cx: &mut Cx) -> Handled {
        cart.items += 1;
        cx.set_timer("remind", if added.cart == "hasty" { 0.secs() } else { 60.mins() });
        cx.expire_in(600.mins());
        Ok(())
    }

    async fn reminded(&mut self, _: &mut Cart, _: Timer, _: &mut Cx) -> Handled {
        Ok(())
    }
}

#[test]
#[ignore = "not a test: the program of the nodes"]
fn program() {
    if std::env::var_os("TIDINGS_CONFIG").is_some() {
        let node = Node::from_env().unwrap();
        let is_retired = std::env::var_os(IS_RETIRED).is_some();
        let node = if is_retired { node } else { node.service(|| Carts) };
        tokio::runtime::Runtime::new().unwrap().block_on(node.run()).unwrap();
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn add(cluster: &Cluster, carts: &[&str]) {
    let event = |cart| json!({ "type": "item.added.v1", "key": cart, "data": { "cart": cart } });
    cluster.publish("items", carts.iter().map(event));
}

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.run(&[args, &["-o", "json"]].concat())).unwrap()
}

#[track_caller]
fn assert_prints(cluster: &Cluster, line: &str, expected: &str) {
    let printed = cluster.run(&words(line));
    assert!(printed.contains(expected), "{line}: {printed}");
}

#[track_caller]
fn assert_fails(command: &mut std::process::Command, expected: &str) {
    let output = command.output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && told.contains(expected), "{command:?}: {told}");
}

#[track_caller]
fn assert_refused(cluster: &Cluster, line: &str, expected: &str) {
    assert_fails(&mut cluster.command(&words(line)), expected);
}

/// The steps follow each other, because each needs the state that the previous step left.
#[test]
fn operators_read_repair_reset_and_remove_state() {
    let cluster = Cluster::start();
    cluster.until(&words(SHOW), "tidings.expiry.v1 n1, n2, n3");
    keys_are_read_and_listed(&cluster);
    every_node_takes_edits(&cluster);
    bad_edits_are_refused(&cluster);
    a_credential_only_reads_keys(&cluster);
    if let Some(mut browser) = Browser::start() {
        the_dashboard_shows_a_key(&mut browser, &cluster.urls[1]);
    }
    unreadable_state_is_a_problem(&cluster);
    seeks_need_a_decision(&cluster);
    removal_needs_a_decision(&cluster);
}

fn keys_are_read_and_listed(cluster: &Cluster) {
    add(cluster, &[&ODD_KEYS[..], &["hasty"]].concat());
    for (offset, key) in ODD_KEYS.into_iter().enumerate() {
        let after = format!("items@{offset}");
        let found = json_of(cluster, &["state", "get", "carts", key, "--after", &after]);
        assert_eq!((&found["key"], &found["state"]), (&json!(key), &json!({ "items": 1 })));
        assert_eq!([0, 1].map(|idx| found["timers"][idx]["name"].as_str()), [Some("remind"), None]);
    }
    cluster.until(&words("event tidings.timers.carts@0"), "carts: handled");
    let shown = cluster.until(&words(SHOW), "9 timers");
    assert!(shown.contains("state: 5 keys"), "{shown}");
    let has_gauge = || cluster.metrics(&cluster.urls[2]).contains(r#"state_keys{group="carts"} 5"#);
    assert!((0..10).any(|_| has_gauge()));

    let keys_of = |line: &str| {
        let list = json_of(cluster, &words(line));
        Value::from_iter(list.as_array().unwrap().iter().map(|item| item["key"].clone()))
    };
    assert_eq!(keys_of("state ls carts --limit 4"), json!(ODD_KEYS));
    assert_eq!(keys_of("state ls carts --prefix ."), json!([".", ".."]));
    assert_eq!(keys_of("state ls carts --prefix b"), json!([]));
    assert_eq!(keys_of("state ls carts --timers --prefix a/"), json!(["a/../b", "a/../b"]));
    for (list, n_items) in [("state ls carts", 5), ("state ls carts --timers --prefix a", 4)] {
        let told = cluster.told(&words(&format!("{list} --limit 1")));
        let cursor = told.split_once("--cursor ").unwrap().1.lines().next().unwrap();
        let (all, rest) = (keys_of(list), keys_of(&format!("{list} --cursor {cursor}")));
        assert_eq!(all.as_array().unwrap().len(), n_items);
        assert_eq!(all.as_array().unwrap()[1..], rest.as_array().unwrap()[..]);
    }
    assert_refused(cluster, "state get carts nobody", "does not exist");
    assert_refused(cluster, "state get carts . --after items@99", "event items@99");
    cluster.run(&words("group pause carts"));
    add(cluster, &["."]);
    assert_refused(cluster, "state get carts . --after items@5", "has not settled items@5");
    cluster.run(&words("group resume carts"));
    assert_prints(cluster, "state get carts . --after items@5", r#"{"items":2}"#);
}

/// A state keeps its digits, its spaces and the order of its fields.
fn every_node_takes_edits(cluster: &Cluster) {
    for (idx, url) in cluster.urls.iter().enumerate() {
        let state = format!(r#"{{"z": 2.0,"items":900719925474099{idx}3}}"#);
        cluster.run(&["state", "set", "carts", "..", &state, "--server", url]);
        let other = &cluster.urls[(idx + 1) % 3];
        assert_prints(cluster, &format!("state get carts .. --server {other}"), &state);
    }
    assert_prints(cluster, "state get carts ..", "remind");
    assert_prints(cluster, "state set carts new -1", "created, with version 1");
    assert_prints(cluster, "state set carts new null --version 7", "replaced, with version 7");
    assert_prints(cluster, "state set carts new [\n1]", "with version 7");
    assert_prints(cluster, "state get carts new -o json", r#""state":[ 1]"#);
    cluster.run(&words("state rm carts new"));
    assert_refused(cluster, "state rm carts new", "does not exist");
    cluster.run(&words("state rm carts a/../b"));
    assert_prints(cluster, "state ls carts --timers --prefix a/ -o json", "[]");
}

fn bad_edits_are_refused(cluster: &Cluster) {
    assert_refused(cluster, "state set carts k {", "the state is not JSON");
    assert_refused(cluster, "state set carts k 1e999", "T0313");
    assert_refused(cluster, "state set carts  1", "the key has 0 bytes");
    assert_refused(cluster, &format!("state set carts {} 1", "k".repeat(1_025)), "1 to 1024");
    assert_refused(cluster, "state set nobody k 1", "group nobody does not exist");
    let mut large = tempfile::tempfile().unwrap();
    write!(large, "\"{}\"", "x".repeat(256 * 1_024 - 1)).unwrap();
    large.rewind().unwrap();
    let mut set = cluster.command(&words("state set carts k -"));
    assert_fails(set.stdin(large), "262145 bytes; the limit is 262144");
    assert_refused(cluster, "state get carts k", "does not exist");
}

fn a_credential_only_reads_keys(cluster: &Cluster) {
    let with = |secret: &Value, line| {
        let mut command = cluster.command(&words(line));
        command.env("TIDINGS_CLIENT__TOKEN", secret["secret"].as_str().unwrap());
        command
    };
    let own = json_of(cluster, &words("credential create own --consume carts=items"));
    let other = json_of(cluster, &words("credential create other --consume mail=items"));
    assert!(with(&own, "state get carts .").output().unwrap().status.success());
    assert_fails(&mut with(&other, "state get carts ."), "T0218");
    for line in [
        "state set carts . 1",
        "state rm carts .",
        "state ls carts",
        "state ls carts --timers",
        "group seek carts --reset-state",
    ] {
        assert_fails(&mut with(&own, line), "T0218");
    }
}

fn the_dashboard_shows_a_key(browser: &mut Browser, url: &str) {
    let picture = |browser: &mut Browser, name: &str| {
        if let Some(dir) = std::env::var_os("SCREENSHOTS") {
            browser.screenshot(&Path::new(&dir).join(format!("state-{name}.png")));
        }
    };
    let look = Look { width: 1_300, height: 800, is_dark: false };
    browser.open(&format!("{url}/ui/#/"), look);
    browser.wait_for_text("tidings.timers.carts");
    picture(browser, "map");
    browser.press(&["/"]);
    browser.fill("dialog input", "..");
    browser.click("dialog a", "its state and events");
    for text in ["State in carts", "90071992547409923", "2.0", "remind", "item.added.v1"] {
        browser.wait_for_text(text);
    }
    picture(browser, "key");
    browser.click(".state a", "carts");
    browser.wait_for_text("Keys with state");
    picture(browser, "service");
    browser.click("button", "Seek");
    browser.wait_for_text("--topic items --to 10m --keep-state");
    assert_eq!(browser.evaluate("document.querySelectorAll('dialog option').length"), 1);
    picture(browser, "seek");
    browser.click("dialog button", "Reset the state instead");
    browser.wait_for_text("Deletes 4 keys and 0 dead letters");
    picture(browser, "reset");
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}

/// Five failed events in a row would otherwise mean that the service is failing.
fn unreadable_state_is_a_problem(cluster: &Cluster) {
    let keys = ["u1", "u2", "u3", "u4", "u5"];
    for key in keys {
        cluster.run(&["state", "set", "carts", key, r#"{"items":10}"#, "--version", "2"]);
    }
    add(cluster, &keys);
    for url in &cluster.urls {
        let status = cluster.until(&["status", "--server", url], "At least 5 keys wait");
        for text in ["carts cannot read the state", "has version 2", "tidings state get carts u1"] {
            assert!(status.contains(text), "{text}: {status}");
        }
        assert!(!status.contains("is failing"), "{status}");
    }
    assert_prints(cluster, SHOW, "cannot be read; u1: the state has version 2");
    cluster.run(&words(r#"state set carts u1 {"items":10} --version 1"#));
    for key in &keys[1..] {
        cluster.run(&["state", "rm", "carts", key]);
    }
    cluster.run(&words("group retry carts --all"));
    cluster.until(&words("state get carts u1"), r#"{"items":11}"#);
    cluster.until(&words("group show carts -o json"), r#""unreadable":null"#);
    assert!(!cluster.told(&["status"]).contains("cannot read the state"));
}

fn seeks_need_a_decision(cluster: &Cluster) {
    cluster.until(&words(SHOW), "items 11 11 0");
    let back = "group seek carts --topic items --to 5";
    assert_refused(cluster, back, "redelivered events (6) would change a second time");
    assert_refused(cluster, "group seek carts --topic tidings.timers.carts --to end", "could lose");
    assert_prints(cluster, "group seek carts --topic items --to end", "0 settled events");
    cluster.run(&words(&format!("{back} --keep-state")));
    cluster.until(&words("state get carts . --after items@5"), r#"{"items":3}"#);

    let reset = "group seek carts --reset-state";
    assert_prints(cluster, &format!("{reset} --dry-run"), "items: 11 events would be delivered");
    assert_prints(cluster, "state get carts .", r#"{"items":3}"#);
    cluster.run(&words(reset));
    cluster.until(&words(SHOW), "items 11 11 0");
    assert_prints(cluster, "state get carts .", r#"{"items":2}"#);
    assert_prints(cluster, "state get carts u1", r#"{"items":1}"#);
    cluster.run(&words("topic set items --age 1s"));
    cluster.until(&words(&format!("{reset} --dry-run")), "retention has deleted 11 earlier events");
}

fn removal_needs_a_decision(cluster: &Cluster) {
    assert_refused(cluster, "group rm carts --delete-state", "T0307");
    cluster.run(&words("kill n1 n2 n3"));
    let mut revive = cluster.command(&words("revive n1 n2 n3"));
    assert!(revive.env(IS_RETIRED, "1").output().unwrap().status.success());
    cluster.until(&words("group rm carts"), "keeps state per key (keys: 10,");
    add(cluster, &["."]);
    assert!(!cluster.run(&words(SHOW)).contains("retention can delete"));
    assert_refused(cluster, "group forget carts --type tidings.expiry.v1", "deletes the expired");
    assert_prints(cluster, "group rm carts --delete-state", "with the state of 10 keys");
    assert!(!cluster.run(&words("topic ls")).contains("tidings.timers.carts"));
}
