//! Runs the built binary as a user or a script would.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use tidings_launcher::process::NodeProcess;

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
    // The environment of the machine must not influence a test.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TIDINGS_") {
            command.env_remove(name);
        }
    }
    command.args(args);
    command
}

fn tidings(args: &[&str]) -> Output {
    command(args).output().expect("the binary was built for this test")
}

/// A node in a child process, stopped on drop.
struct Node {
    process: NodeProcess,
    url: String,
}

impl Node {
    fn serve(data: &Path, log: impl Into<Stdio>) -> Self {
        let data = data.to_string_lossy();
        let mut serve = command(&["serve", "--port", "0", "--data", &data, "-o", "json"]);
        let (stdout, writer) = std::io::pipe().expect("the system has room for a pipe");
        serve.stdout(writer).stderr(log);
        let process = NodeProcess::start(serve).expect("the binary was built for this test");
        let mut ready = String::new();
        BufReader::new(stdout).read_line(&mut ready).expect("we print UTF-8");
        let ready: serde_json::Value =
            serde_json::from_str(&ready).expect("it says when it is ready");
        let url = ready.get("url").and_then(|url| url.as_str()).expect("and where").to_owned();
        Self { process, url }
    }

    /// Runs a client command that must succeed and returns its output.
    fn ask(&self, args: &[&str]) -> String {
        let output = tidings(&[args, &["--server", &self.url]].concat());
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        stdout(&output)
    }

    /// Stops it with SIGTERM and returns its exit code.
    fn terminate(mut self) -> Option<i32> {
        let runtime = tokio::runtime::Runtime::new().expect("the system has room for threads");
        let status = runtime.block_on(self.process.stop(Duration::from_secs(60)));
        status.expect("it is our child").expect("it stops within a minute").code()
    }
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("we print UTF-8")
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("we print UTF-8")
}

#[test]
fn help_names_every_command() {
    let output = tidings(&["--help"]);
    assert!(output.status.success());
    let help = stdout(&output);
    for command in [
        "serve",
        "publish",
        "tail",
        "event",
        "topic",
        "group",
        "dead",
        "state",
        "status",
        "log",
        "config",
        "up",
        "down",
        "ps",
        "logs",
        "kill",
        "pause",
        "revive",
        "scale",
        "restart",
        "certs",
        "credential",
        "instance",
    ] {
        assert!(help.contains(&format!("\n  {command} ")), "{command} is not in\n{help}");
    }
    for tool in ["demo", "verify", "bench"] {
        let is_named = help.contains(&format!("\n  {tool} "));
        assert_eq!(is_named, cfg!(feature = "devtools"), "{tool} in\n{help}");
    }
}

/// Scripts distinguish bad usage (2) and bad configuration (78) from failure (1) by the exit code.
#[test]
fn bad_usage_and_bad_configuration_have_their_exit_codes() {
    for args in [
        &["frobnicate"][..],
        &["publish", "users"],
        &["publish", "users", "not json", "--type", "a.v1"],
        &["dead", "redrive", "mail"],
        &["dead", "show", "mail", "users"],
        &["topic", "ls", "-o", "yaml"],
        &["bench", "disk", "--size", "many"],
    ] {
        let output = tidings(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty(), "data after bad usage: {args:?}");
    }
    let output = tidings(&["status", "--server", "nowhere"]);
    assert_eq!(output.status.code(), Some(78));
    let told = stderr(&output);
    assert!(told.starts_with("error[T0501]: --server: client.server: \"nowhere\""), "{told}");
    assert!(told.contains("\n  help: "), "{told}");
}

/// The most common first error is that no node runs. The port was free a moment ago.
#[test]
fn unreachable_node_is_reported_with_help() {
    let port = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let url = format!("http://{}", port.expect("loopback has a free port"));
    for args in [&["status"][..], &["topic", "ls"], &["publish", "users", "{}", "--type", "a.v1"]] {
        let output = tidings(&[args, &["--server", &url]].concat());
        assert_eq!(output.status.code(), Some(1), "nothing was done: {args:?}");
        let told = stderr(&output);
        assert!(
            told.starts_with(&format!("error[T0601]: cannot reach a node at {url}: ")),
            "{told}"
        );
        assert!(told.contains("tidings serve"), "{told}");
        assert!(output.stdout.is_empty());
    }
}

/// A node that does not respond to a publish may have stored it.
#[test]
fn publish_without_response_is_an_unknown_outcome() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    let publish = ["publish", "users", "{}", "--type", "a.v1", "--timeout", "200ms"];
    let output = tidings(&[&publish[..], &["--server", &url]].concat());
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    assert!(stderr(&output).starts_with("error[T0602]: "), "{}", stderr(&output));
}

#[test]
#[cfg(feature = "devtools")]
fn bench_disk_ends_with_one_object() {
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let data = dir.path().to_string_lossy();
    let args =
        ["bench", "disk", "--for", "200ms", "--events", "20", "--size", "512", "--data", &data];
    let output = tidings(&[&args[..], &["-o", "json"]].concat());
    assert!(output.status.success(), "{}", stderr(&output));
    let last = stdout(&output).lines().last().map(str::to_owned).expect("there is a result");
    let measured: serde_json::Value = serde_json::from_str(&last).expect("it is JSON");
    for field in ["wall_s", "events_per_s", "p50_us", "p99_us", "p999_us"] {
        assert!(measured[field].as_f64().is_some_and(|value| value > 0.0), "{field}: {measured}");
    }
    assert!(measured["events"].as_u64().is_some_and(|n_events| (1..=20).contains(&n_events)));
    assert_eq!(measured["size"], 512);
    assert!(measured["durable"].as_str().is_some_and(|text| text.contains("fdatasync")));
    assert_eq!(dir.path().read_dir().expect("it is ours").count(), 0, "a file was left lying");
}

#[test]
fn configuration_is_shown_with_its_origin() {
    let output = tidings(&["config", "show", "--port", "7290", "-o", "jsonl"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let shown = stdout(&output);
    assert!(
        shown.contains(r#"{"key":"http.port","value":"7290","default":"7270","origin":"--port"}"#)
    );

    let reference = tidings(&["config", "reference", "-q"]);
    let file = include_str!("../../../../cluster-config/reference.toml");
    assert_eq!(stdout(&reference), file);
}

/// The first steps of a user work from end to end, and printed ids are accepted by other commands.
#[test]
fn events_go_in_and_come_out() {
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let data = dir.path().join("node");
    let node = Node::serve(&data, Stdio::null());

    // One by one and from a file; the error names the bad line, and the lines before it are stored.
    assert!(node.ask(&["topic", "create", "orders"]).contains("orders"));
    let stored = node.ask(&["publish", "orders", r#"{"n":1}"#, "--type", "order.v1", "-o", "json"]);
    let stored: serde_json::Value = serde_json::from_str(&stored).expect("it is JSON");
    assert_eq!(stored["offset"], 0);
    let file = dir.path().join("orders.jsonl");
    let lines = r#"{"type":"order.v1","key":"k","data":{"n":2}}"#.to_owned() + "\n";
    std::fs::write(&file, lines.repeat(3)).expect("the directory is ours");
    let file_arg = file.to_string_lossy();
    assert!(node.ask(&["publish", "orders", "--file", &file_arg]).starts_with("stored 3 events"));
    std::fs::write(&file, lines + "{broken\n").expect("the directory is ours");
    let args = ["publish", "orders", "--file", &file_arg, "--server", &node.url];
    let output = tidings(&args);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("line 2: not JSON"), "{}", stderr(&output));

    // All four events are read back in order, and one has a delivery history.
    let tail = node.ask(&["tail", "orders", "--from", "start", "--no-follow", "-o", "jsonl"]);
    let events: Vec<serde_json::Value> =
        tail.lines().map(|line| serde_json::from_str(line).expect("it is JSON")).collect();
    let numbers: Vec<_> = events.iter().map(|event| event["data"]["n"].clone()).collect();
    assert_eq!(numbers, [1, 2, 2, 2]);
    let id = stored["id"].as_str().expect("it has an id");
    assert!(node.ask(&["event", id]).starts_with("orders @0"));
    assert!(node.ask(&["topic", "ls"]).contains("orders"));
    assert!(node.ask(&["status"]).contains("ready"));

    // Unknown ids give a coded error, and a second process cannot use the directory.
    let output = tidings(&["topic", "show", "nothing", "--server", &node.url]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).starts_with("error[T"), "{}", stderr(&output));
    let data_arg = data.to_string_lossy();
    let second = tidings(&["serve", "--port", "0", "--data", &data_arg]);
    assert_eq!(second.status.code(), Some(78));
    assert!(stderr(&second).contains("error[T0107]"), "{}", stderr(&second));

    // The node shuts down cleanly, and its log is sound.
    assert_eq!(node.terminate(), Some(0));
    let checked = tidings(&["log", "check", &data_arg, "-o", "json"]);
    assert!(checked.status.success(), "{}", stderr(&checked));
    assert!(stdout(&checked).contains(r#""diagnosis":"sound""#), "{}", stdout(&checked));
}

/// The output of `tail` must give the same events when it is published, whatever their payloads
/// are, and so must the events in an export of dead letters.
#[test]
fn printed_events_can_be_published_again() {
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let node = Node::serve(&dir.path().join("node"), Stdio::null());
    let file = dir.path().join("events.jsonl");
    let publish = |topic: &str, lines: &str| {
        std::fs::write(&file, lines).expect("the directory is ours");
        node.ask(&["publish", topic, "--file", &file.to_string_lossy()]);
    };
    let tail = |topic: &str| {
        let printed = node.ask(&["tail", topic, "--from", "start", "--no-follow", "-o", "jsonl"]);
        printed.replace(&format!(r#"{{"topic":"{topic}","#), r#"{"topic":"any","#)
    };
    for topic in ["first", "second", "third"] {
        node.ask(&["topic", "create", topic]);
    }
    let numbers = r#"{"b":340282366920938463463374607431768211455,"a":2.0,"b":1e2}"#;
    for data in [numbers, "{\n  \"pretty\": true\r\n}", "null"] {
        node.ask(&["publish", "first", data, "--type", "a.v1", "--key", "ü \"k\""]);
    }
    publish("second", &tail("first"));
    assert_eq!(tail("second"), tail("first"));
    let binary = r#"{"type":"a.v1","headers":[["a","1"],["a","2"]],"data_base64":"AP8K"}"#;
    publish("first", binary);
    let printed = tail("first");
    assert!(printed.contains(numbers) && printed.contains(r#""data_base64":"AP8K""#), "{printed}");

    let dead_letter = |event: &str| {
        format!(r#"{{"group":"mail","dead_at":"2026-01-02T03:04:05Z","event":{event}}}"#) + "\n"
    };
    publish("third", &printed.lines().map(dead_letter).collect::<String>());
    assert_eq!(tail("third"), printed);

    let cloud_events =
        |topic| node.ask(&["tail", topic, "--from", "start", "--no-follow", "--cloudevents"]);
    let printed = cloud_events("first");
    assert!(printed.contains(numbers) && printed.contains(r#""source":"first""#), "{printed}");
    node.ask(&["topic", "create", "fourth"]);
    publish("fourth", &printed);
    assert_eq!(cloud_events("fourth"), printed);
}

/// A log file on a full disk must not stop the node, nor keep events from being handled.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "writes to /dev/full")]
fn node_works_without_its_log() {
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let full =
        std::fs::File::options().write(true).open("/dev/full").expect("Linux has this device");
    let node = Node::serve(&dir.path().join("node"), full);
    node.ask(&["topic", "create", "orders"]);
    node.ask(&["publish", "orders", r#"{"n":1}"#, "--type", "order.v1"]);
    assert_eq!(node.terminate(), Some(0));
}

/// A publisher wants to require a new field and to drop a field that one of two groups needs.
#[test]
fn schema_check_tries_stored_events_and_names_the_affected_groups() {
    let dir = tempfile::tempdir().expect("the system has a folder for tests");
    let node = Node::serve(&dir.path().join("data"), Stdio::null());
    let file = |required: &[&str]| {
        let properties: serde_json::Map<_, _> = required
            .iter()
            .map(|&name| (name.to_owned(), serde_json::json!({"type": "integer"})))
            .collect();
        let schema = serde_json::json!({
            "x-topic": "parcels", "x-type": "booked.v1", "type": "object", "required": required, "properties": properties,
        });
        let path = dir.path().join(required.concat() + ".json");
        std::fs::write(&path, schema.to_string()).expect("the folder is ours");
        path.to_string_lossy().into_owned()
    };
    node.ask(&["schema", "put", "parcels", "booked.v1", &file(&["id", "grams"])]);
    node.ask(&["publish", "parcels", r#"{"id":1,"grams":2}"#, "--type", "booked.v1"]);
    for (group, field) in [("billing", "grams"), ("mail", "id")] {
        let consume = ["consume", group, "--topic", "parcels", "-n", "1", "--server", &node.url];
        assert!(
            command(&consume).args(["--", "true"]).output().is_ok_and(|it| it.status.success())
        );
        node.ask(&["schema", "put", "parcels", "booked.v1", &file(&[field]), "--group", group]);
    }
    assert!(node.ask(&["schema", "ls"]).contains("billing, mail"));
    assert_eq!(node.ask(&["schema", "check"]).matches("compatible").count(), 2);
    assert_eq!(
        node.ask(&["schema", "check", &file(&["id", "grams"])]).matches("compatible").count(),
        4
    );
    node.ask(&["schema", "check", "--consumer", &file(&["id"])]);

    let output = tidings(&["schema", "check", &file(&["id", "cents"]), "--server", &node.url]);
    let (table, error) = (stdout(&output), stderr(&output));
    assert!(table.contains("it refuses 1; in parcels@0, #/data/cents is required"), "{table}");
    assert!(error.contains("3 breaking, 0 unknown; affected groups: billing\n"), "{table}{error}");
    assert_eq!(output.status.code(), Some(1));
}

/// Each of these schemas has the same fields as the registered schema.
#[test]
fn schema_check_finds_another_version_key_or_topic() {
    let dir = tempfile::tempdir().expect("the system has a folder for tests");
    let node = Node::serve(&dir.path().join("data"), Stdio::null());
    let file = |[topic, event_type, key]: [&str; 3]| {
        let schema = serde_json::json!({"x-topic": topic, "x-type": event_type, "x-key": key, "type": "object"});
        let path = dir.path().join("schema.json");
        std::fs::write(&path, schema.to_string()).expect("the folder is ours");
        path.to_string_lossy().into_owned()
    };
    node.ask(&["schema", "put", "parcels", "booked.v1", &file(["parcels", "booked.v1", "/a"])]);
    node.ask(&["publish", "parcels", r#"{"a":1}"#, "--type", "booked.v1"]);
    let consume = ["consume", "billing", "--topic", "parcels", "--type", "booked.v1", "-n", "1"];
    let output = tidings(&[&consume[..], &["--server", &node.url, "--", "true"]].concat());
    assert!(output.status.success(), "{}", stderr(&output));
    for (names, expected) in [
        (["parcels", "booked.v2", "/a"], "it handles only other versions"),
        (["parcels", "booked.v1", "/b"], "its field is no longer /a"),
        (["parcel", "booked.v1", "/a"], "the type is known on parcels"),
    ] {
        let output = tidings(&["schema", "check", &file(names), "--server", &node.url]);
        assert!(stdout(&output).contains(expected), "{}", stdout(&output));
        assert!(stderr(&output).contains("affected groups: billing"), "{}", stderr(&output));
    }
    let misspelled = file(["parcel", "booked.v1", "/a"]);
    let output =
        tidings(&["schema", "put", "parcels", "booked.v1", &misspelled, "--server", &node.url]);
    assert!(stderr(&output).contains("its x-topic is \"parcel\""), "{}", stderr(&output));
}

#[test]
fn a_file_waits_for_the_publish_rate_of_its_credential() {
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let node = Node::serve(&dir.path().join("data"), Stdio::null());
    let [token, file] = ["token", "events"].map(|it| dir.path().join(it).display().to_string());
    let secret =
        node.ask(&["credential", "create", "c", "--publish", "t", "--publish-rate", "800"]);
    std::fs::write(&token, secret).expect("the folder is ours");
    std::fs::write(&file, "{\"type\":\"a.v1\",\"data\":1}\n".repeat(2_001))
        .expect("the folder is ours");
    let printed =
        node.ask(&["--token-file", &token, "publish", "t", "--file", &file, "-o", "json"]);
    assert!(printed.contains(r#""events":2001"#), "{printed}");
}
