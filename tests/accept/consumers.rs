//! Consumers in other languages, and the HTTP API with TLS.
//!
//! The example in TypeScript needs Node.js 22.18.

use std::collections::BTreeMap;
use std::path::Path;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::*;

const N_KEYS: u64 = 20;

/// An example service.
#[derive(Clone, Copy)]
struct Example {
    file: &'static str,
    group: &'static str,
}

const PYTHON: Example = Example { file: "services/welcome-python/welcome.py", group: "welcome-py" };
const TYPESCRIPT: Example =
    Example { file: "services/welcome-typescript/welcome.mts", group: "welcome-ts" };

/// The number of a sign-up is in its address.
fn sign_up(n: u64) -> Value {
    let key = (n % N_KEYS).to_string();
    json!({"type": "user.signed_up.v1", "key": key, "data": {"user_id": key, "email": n.to_string()}})
}

fn welcomed(log: &Path) -> Vec<u64> {
    text_of(log).lines().filter_map(|line| line.strip_prefix("welcome ")?.parse().ok()).collect()
}

/// Checks that each key has seen all its events in order. After a kill, a key goes back to the start of its run.
#[track_caller]
fn assert_complete_and_in_order(name: &str, handled: &[u64], n_events: u64) {
    let mut latest = BTreeMap::new();
    let mut n_out_of_order = 0;
    for &n in handled {
        let before = latest.insert(n % N_KEYS, n);
        let is_next = before.map_or(n < N_KEYS, |before| n <= before + N_KEYS);
        n_out_of_order += u64::from(!is_next);
    }
    let n_missing = (0..n_events).filter(|n| !handled.contains(n)).count();
    let n_repeats = handled.len() + n_missing - n_events as usize;
    println!(
        "{name}: {n_events} events, missing {n_missing}, out of order {n_out_of_order}, repeats {n_repeats}"
    );
    assert_eq!((n_missing, n_out_of_order), (0, 0));
}

/// Runs an example with a credential of its own, and kills it while it works on each portion of events.
fn survives_kills(
    nodes: &impl Cli,
    urls: &str,
    Example { file, group }: Example,
    n_kills: u64,
    n_per_kill: u64,
) {
    let folder = Folder::new();
    let log = folder.join("consumer.log");
    let created = nodes.run(&format!("credential create {group} --consume {group}=users"));
    let start = || {
        let mut command = script(file);
        // Without a buffer, a kill could separate a line from its end.
        command.env_remove("PYTHONUNBUFFERED").env("TIDINGS_CLIENT__SERVER", urls);
        command.env("TIDINGS_CLIENT__TOKEN", created["secret"].as_str().unwrap());
        Process::start(command, log.clone())
    };
    nodes.run("topic create users");
    for first in (0..n_kills).map(|n_killed| n_killed * n_per_kill) {
        nodes.publish_all("users", (first..first + n_per_kill).map(sign_up)).unwrap();
        let n_due = welcomed(&log).len() + n_per_kill as usize / 4;
        start().wait_until(secs(60), || welcomed(&log).len() >= n_due);
    }
    let _consumer = start();
    becomes(secs(120), json!(0), || nodes.run(&format!("service show {group}"))["lag"].clone());
    assert_complete_and_in_order(group, &welcomed(&log), n_kills * n_per_kill);
}

fn node_with_sign_ups(n_events: u64) -> Node {
    let node = Node::started(tidings("serve"));
    node.run("topic create users");
    node.post_events("users", (0..n_events).map(sign_up)).unwrap();
    node
}

fn survives_one_kill(example: Example) {
    let node = Node::started(tidings("serve"));
    survives_kills(&node, &node.url(), example, 1, 400);
}

#[test]
#[ignore = "acceptance"]
fn the_python_example_survives_a_kill() {
    survives_one_kill(PYTHON);
}

#[test]
#[ignore = "acceptance"]
fn the_typescript_example_survives_a_kill() {
    survives_one_kill(TYPESCRIPT);
}

#[test]
#[ignore = "acceptance"]
fn the_books_curl_commands_handle_an_event() {
    let node = Node::started(tidings("serve"));
    let page = text_of(in_repository("docs/start/consumers.md"));
    let script: String = page.split("```").filter_map(|block| block.strip_prefix("sh\n")).collect();
    let script = script
        .replace("tidings ", &format!("'{}' --server localhost:7270 ", binary().display()))
        .replace("localhost:7270", &node.url());
    let output = isolated("sh").args(["-ec", &script]).current_dir(node.folder.path()).text();
    assert!(output.contains("ada@example.org"), "{output}");
    node.wait_until_settled();
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn both_examples_survive_ten_kills_on_three_nodes() {
        for example in [PYTHON, TYPESCRIPT] {
            let cluster = Cluster::started(&[RELAXED]);
            survives_kills(&cluster, &cluster.at(&NODES).0.join(","), example, 10, 200);
        }
    }

    /// The idle nodes must stay until the node with the lease has committed its outcome.
    #[test]
    #[ignore = "slow"]
    fn a_stop_of_all_nodes_waits_for_a_slow_consumer() {
        let cluster = Cluster::started(&[RELAXED]);
        cluster.run("topic create users");
        cluster.publish_all("users", (0..1).map(sign_up)).unwrap();
        let mut command = cluster.command("consume slow --topic users -n 1 -- sh -c");
        command.arg("echo >started; sleep 5");
        let mut consumer = Process::start(command, cluster.folder.join("consume.log"));
        consumer.wait_until(secs(60), || cluster.folder.join("started").exists());
        cluster.run("down");
        assert!(consumer.wait(secs(30)).success());
        cluster.run("up");
        assert_eq!(cluster.run("service show slow")["lag"], 0);
    }

    /// The first command outlives its lease. The second leaves a process behind that keeps standard error open
    /// until the folder of the test is removed.
    #[test]
    #[ignore = "slow"]
    fn a_command_ends_with_its_lease_and_is_not_held_up_by_its_children() {
        let mut node = node_with_sign_ups(1);
        let script = r#"linger() { for _ in $(seq 1200); do [ -e started ] || break; sleep 0.1; done; }
            if [ -e started ]; then linger & exit 0; fi
            trap 'echo >signalled; exit 1' TERM; echo >started; linger"#;
        let mut consumer = consume(&node, "--lease 6s", script);
        consumer.wait_until(secs(60), || node.folder.join("started").exists());
        signal(node.process().pid(), Signal::KILL);
        node.process().wait(secs(30));
        node.start(tidings("serve"));
        consumer.wait_until(secs(60), || node.folder.join("signalled").exists());
        becomes(secs(30), json!(0), || node.json("/v1/services/shell")["lag"].clone());
    }

    #[test]
    #[ignore = "slow"]
    fn heartbeats_keep_the_lease_of_a_slow_command() {
        let node = node_with_sign_ups(1);
        assert!(consume(&node, "-n 1 --lease 9s", "sleep 10").wait(secs(60)).success());
        node.wait_until_settled();
    }
}

/// `tidings consume` with a shell script, which runs in the folder of the node.
fn consume(node: &Node, flags: &str, script: &str) -> Process {
    let mut command = node.command(&format!("consume shell --topic users {flags} -- sh -c"));
    command.arg(script).current_dir(node.folder.path());
    Process::start(command, node.folder.join("consume.log"))
}

#[test]
#[ignore = "acceptance"]
fn the_exit_code_of_a_command_is_its_outcome() {
    let node = node_with_sign_ups(2);
    let script = r#"read -r event; case $event in
        *'"attempt":1,'*'"offset":0,'*) exit 1;;
        *'"offset":1,'*) echo first >&2; echo no address >&2; exit 65;;
        *) echo "$event" >>handled;; esac"#;
    assert!(consume(&node, "-n 3", script).wait(secs(60)).success());
    node.wait_until_settled();
    let handled: Value = serde_json::from_str(&text_of(node.folder.join("handled"))).unwrap();
    assert_eq!([&handled["attempt"], &handled["data"]["email"]], [&json!(2), &json!("0")]);
    assert_eq!(node.json("/v1/services/shell/dead/users/1")["message"], "no address");
}

#[test]
#[ignore = "acceptance"]
fn the_progress_of_a_command_is_shown_and_is_not_its_error() {
    let node = node_with_sign_ups(1);
    let script = "echo no address >&2; echo progress: 3/10 copying rows >&2
        for _ in $(seq 3000); do rm open 2>/dev/null && exit 65; sleep 0.02; done";
    let mut consumer = consume(&node, "-n 1 --lease 5m", script);
    let progress = json!({"done": 3, "total": 10, "message": "copying rows"});
    consumer.wait_until(secs(60), || {
        node.try_run("service show shell").is_ok()
            && node.json("/v1/services/shell/work")["items"][0]["progress"] == progress
    });
    node.folder.write("open", "");
    assert!(consumer.wait(secs(60)).success());
    node.wait_until_settled();
    assert_eq!(node.json("/v1/services/shell/dead/users/0")["message"], "no address");
}

#[test]
#[ignore = "acceptance"]
fn a_cancellation_ends_the_command_of_its_event() {
    let node = node_with_sign_ups(1);
    let script = "trap 'echo ended >state; exit 1' TERM; echo running >state; sleep 300 & wait";
    let mut consumer = consume(&node, "-n 1 --lease 5m", script);
    consumer.wait_until(secs(60), || text_of(node.folder.join("state")) == "running\n");
    node.run("event cancel users@0 --service shell");
    assert!(consumer.wait(secs(60)).success());
    assert_eq!(text_of(node.folder.join("state")), "ended\n");
    node.wait_until_settled();
}

#[test]
#[ignore = "acceptance"]
fn a_command_gets_events_after_its_secret_was_rotated() {
    let node = node_with_sign_ups(1);
    let write_secret = |words: &str| {
        let new = node.folder.write("secret.new", node.run(words)["secret"].as_str().unwrap());
        std::fs::rename(new, node.folder.join("secret")).unwrap();
    };
    write_secret("credential create shell --consume shell=users");
    let mut command = node.command("consume shell --topic users -n 2 -- true");
    command.env("TIDINGS_CREDENTIAL_FILE", node.folder.join("secret"));
    let mut consumer = Process::start(command, node.folder.join("consume.log"));
    consumer.wait_until(secs(60), || node.try_run("service show shell").is_ok());
    // The second rotation ends the first secret at once.
    write_secret("credential rotate shell --keep-old 1h");
    node.run("credential rotate shell --keep-old 1h");
    node.post_events("users", [sign_up(1)]).unwrap();
    assert!(consumer.wait(secs(60)).success());
    node.wait_until_settled();
}

/// The command is held while first the node and then the consumer get SIGTERM. Nothing may be repeated.
#[test]
#[ignore = "acceptance"]
fn restarts_of_the_node_and_of_the_consumer_repeat_nothing() {
    let mut node = node_with_sign_ups(3);
    let started = node.folder.join("started");
    let open = node.folder.join("open");
    let n_started = || text_of(&started).lines().count();
    let script =
        "cat >>started; for _ in $(seq 3000); do rm open 2>/dev/null && exit; sleep 0.02; done";
    let mut consumer = consume(&node, "", script);
    consumer.wait_until(secs(60), || n_started() == 1);
    signal(node.process().pid(), Signal::TERM);
    becomes(secs(30), 503, || node.get("/readyz").unwrap().status);
    std::fs::write(&open, "").unwrap();
    assert!(node.process().wait(secs(30)).success());

    node.start(tidings("serve"));
    consumer.wait_until(secs(60), || n_started() == 2);
    signal(consumer.pid(), Signal::TERM);
    consumer.wait_until(secs(30), || {
        text_of(node.folder.join("consume.log")).contains("stopping after")
    });
    std::fs::write(&open, "").unwrap();
    assert!(consumer.wait(secs(30)).success());
    becomes(secs(30), json!(1), || node.json("/v1/services/shell")["lag"].clone());
    assert_eq!(n_started(), 2);

    // A second signal cuts the command short, which the exit code must tell.
    let mut consumer = consume(&node, "", script);
    consumer.wait_until(secs(60), || n_started() == 3);
    signal(consumer.pid(), Signal::INT);
    signal(consumer.pid(), Signal::TERM);
    assert!(matches!(consumer.wait(secs(30)).code(), Some(130 | 143)));
}

#[test]
#[ignore = "acceptance"]
fn the_api_speaks_tls_to_clients_that_trust_its_certificate() {
    let mut node = Node::new();
    let [own, foreign] = ["own", "foreign"].map(|name| {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = node.folder.write(&format!("{name}.key"), made.signing_key.serialize_pem());
        (node.folder.write(&format!("{name}.crt"), made.cert.pem()), key)
    });
    let serve = |key: &Path| {
        let mut command = tidings("serve");
        command.env("TIDINGS_HTTP__TLS_CERT", &own.0).env("TIDINGS_HTTP__TLS_KEY", key);
        command
    };
    assert_eq!(node.spawn(serve(&foreign.1)).wait(secs(30)).code(), EXIT_REFUSED);

    let servers = Servers(vec![format!("https://127.0.0.1:{}", node.port)]);
    let create = |authority: &Path| {
        servers.command("topic create t").env("TIDINGS_CLIENT__CA_FILE", authority).try_text()
    };
    node.spawn(serve(&own.1)).wait_until(secs(60), || create(&own.0).is_ok());
    assert_contains(&create(&foreign.0).unwrap_err(), "invalid peer certificate");
    assert!(node.get("/livez").is_err(), "plain HTTP must not be answered");
}
