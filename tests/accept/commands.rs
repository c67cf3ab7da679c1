//! Runs the built binary as a user or a script would.

use std::net::TcpListener;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::*;

fn serve() -> Node {
    Node::started(relaxed(tidings("serve")))
}

/// The command with a redirection of the shell.
fn redirected(redirection: &str, words: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!(r#"exec "$@" {redirection}"#), "sh"]);
    through(shell, &relaxed(tidings(words)))
}

#[test]
fn help_names_every_command() {
    let help = tidings("--help").text();
    for command in [
        "serve",
        "publish",
        "tail",
        "event",
        "topic",
        "service",
        "dead",
        "state",
        "workflow",
        "status",
        "node",
        "config",
        "up",
        "down",
        "ps",
        "logs",
        "chaos",
        "scale",
        "restart",
        "credential",
        "demo",
        "verify",
        "bench",
    ] {
        assert!(help.contains(&format!("\n  {command} ")), "{command} is not in\n{help}");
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
        assert_eq!(tidings("").args(args).exits_with(2).stdout, "", "{args:?}");
    }
    let told = tidings("status --server nowhere").exits_with(78).stderr;
    assert!(told.starts_with("error[T0501]: --server: client.server: \"nowhere\""), "{told}");
    assert!(told.contains("\n  help: "), "{told}");
}

/// The most common first error is that no node runs.
#[test]
fn unreachable_node_is_reported_with_help() {
    let node = Node::new();
    for words in ["status", "topic ls", "publish users {} --type a.v1"] {
        let ended = node.command(words).exits_with(1);
        let expected = format!("error[T0601]: cannot reach a node at {}: ", node.url());
        assert!(ended.stderr.starts_with(&expected), "{ended:?}");
        assert_contains(&ended.stderr, "tidings serve");
        assert_eq!(ended.stdout, "");
    }
}

/// A node that does not respond to a publish may have stored it.
#[test]
fn publish_without_response_is_an_unknown_outcome() {
    let node = Node::new();
    let _silent = TcpListener::bind(("127.0.0.1", node.port)).unwrap();
    let told = node.command("publish users {} --type a.v1 --timeout 1s").exits_with(4).stderr;
    assert!(told.starts_with("error[T0602]: "), "{told}");
}

#[test]
fn configuration_is_shown_with_its_origin() {
    assert_contains(
        &tidings("config show --port 7290 -o jsonl").text(),
        r#"{"key":"http.port","value":"7290","default":"7270","origin":"--port"}"#,
    );
    let file = include_str!("../../cluster-config/reference.toml");
    assert_eq!(tidings("config reference -q").text(), file);
}

#[test]
fn a_node_tells_scripts_the_port_that_it_has_chosen() {
    let mut node = Node::new();
    node.spawn(redirected("2>/dev/null", "serve --port 0 -o json"));
    let ready: Value = eventually(secs(60), || serde_json::from_str(&node.log()));
    Servers(vec![ready["url"].as_str().unwrap().to_owned()]).run("topic create t");
}

/// The first steps of a user work from end to end, and printed ids are accepted by other commands.
#[test]
fn events_go_in_and_come_out() {
    let mut node = serve();

    // One by one and from a file; the error names the bad line.
    assert_contains(&node.printed("topic create orders"), "orders");
    let stored = node.run(r#"publish orders {"n":1} --type order.v1"#);
    assert_eq!(stored["offset"], 0);
    let line = r#"{"type":"order.v1","key":"k","data":{"n":2}}"#.to_owned() + "\n";
    let mut publish = node.command("publish orders --file");
    publish.arg(node.folder.write("orders.jsonl", line.repeat(3)));
    assert!(publish.text().starts_with("stored 3 events"));
    node.folder.write("orders.jsonl", line + "{broken\n");
    assert_contains(&publish.exits_with(1).stderr, "line 2: not JSON");

    // All four events are read back in order, and one has a delivery history.
    let numbers: Vec<_> = node.events("orders").iter().map(|it| number(&it["data"]["n"])).collect();
    assert_eq!(numbers, [1, 2, 2, 2]);
    assert!(
        node.command("event show")
            .arg(stored["id"].as_str().unwrap())
            .text()
            .starts_with("orders @0")
    );
    assert_contains(&node.printed("topic ls"), "orders");
    let status = node.printed("status");
    assert!(status.contains("ready") && !status.contains("incarnation"), "{status}");
    assert_contains(&node.printed("status --details"), "incarnation");

    // Unknown ids give a coded error, and a second process cannot use the directory.
    let told = node.command("topic show nothing").exits_with(1).stderr;
    assert!(told.starts_with("error[T"), "{told}");
    let second = tidings("serve --port 0 --data").arg(&node.data).exits_with(78);
    assert_contains(&second.stderr, "error[T0107]");

    // The node shuts down cleanly, and its log is sound.
    node.stop();
    let checked = tidings("node check -o json").arg(&node.data).text();
    assert_contains(&checked, r#""diagnosis":"sound""#);
}

/// The output of `tail` must give the same events when it is published, whatever their payloads
/// are, and so must the events in an export of dead letters.
#[test]
fn printed_events_can_be_published_again() {
    let node = serve();
    let publish = |topic: &str, lines: &str| {
        let file = node.folder.write("events.jsonl", lines);
        node.command(&format!("publish {topic} --file")).arg(file).text();
    };
    let tail = |topic: &str| {
        let printed = node.printed(&format!("tail {topic} --from start --no-follow -o jsonl"));
        printed.replace(&format!(r#"{{"topic":"{topic}","#), r#"{"topic":"any","#)
    };
    for topic in ["first", "second", "third"] {
        node.command("topic create").arg(topic).text();
    }
    let numbers = r#"{"b":340282366920938463463374607431768211455,"a":2.0,"b":1e2}"#;
    for data in [numbers, "{\n  \"pretty\": true\r\n}", "null"] {
        node.command("publish first").args([data, "--type", "a.v1", "--key", "ü \"k\""]).text();
    }
    publish("second", &tail("first"));
    assert_eq!(tail("second"), tail("first"));
    let binary = r#"{"type":"a.v1","headers":[["a","1"],["a","2"]],"data_base64":"AP8K"}"#;
    publish("first", binary);
    let printed = tail("first");
    assert!(printed.contains(numbers) && printed.contains(r#""data_base64":"AP8K""#), "{printed}");

    let dead_letter = |event: &str| {
        format!(r#"{{"service":"mail","dead_at":"2026-01-02T03:04:05Z","event":{event}}}"#) + "\n"
    };
    publish("third", &printed.lines().map(dead_letter).collect::<String>());
    assert_eq!(tail("third"), printed);

    let cloud_events =
        |topic| node.printed(&format!("tail {topic} --from start --no-follow --cloudevents"));
    let printed = cloud_events("first");
    assert!(printed.contains(numbers) && printed.contains(r#""source":"first""#), "{printed}");
    node.printed("topic create fourth");
    publish("fourth", &printed);
    assert_eq!(cloud_events("fourth"), printed);
}

/// A log file on a full disk must not stop the node, nor keep events from being handled.
#[test]
#[cfg(target_os = "linux")]
fn node_works_without_its_log() {
    let mut node = Node::started(redirected("2>/dev/full", "serve"));
    node.run("topic create t");
    node.publish(1).unwrap();
    node.stop();
}

/// A command whose last argument is a file with this schema.
fn with_schema(node: &Node, words: &str, schema: &Value) -> Command {
    let mut command = node.command(&format!("schema {words}"));
    command.arg(node.folder.write("schema.json", schema.to_string()));
    command
}

/// A publisher wants to require a new field and to drop a field that one of two groups needs.
#[test]
fn schema_check_tries_stored_events_and_names_the_affected_groups() {
    let node = serve();
    let schema = |words: &str, required: &[&str]| {
        let properties: Value =
            required.iter().map(|&name| (name, json!({"type": "integer"}))).collect();
        let schema = json!({
            "x-topic": "parcels", "x-type": "booked.v1",
            "type": "object", "required": required, "properties": properties,
        });
        with_schema(&node, words, &schema)
    };
    schema("put parcels booked.v1", &["id", "grams"]).text();
    node.run(r#"publish parcels {"id":1,"grams":2} --type booked.v1"#);
    for (group, field) in [("billing", "grams"), ("mail", "id")] {
        node.printed(&format!("consume {group} --topic parcels -n 1 -- true"));
        schema(&format!("put --service {group} parcels booked.v1"), &[field]).text();
    }
    assert_contains(&node.printed("schema ls"), "billing, mail");
    assert_eq!(node.printed("schema check").matches("compatible").count(), 2);
    assert_eq!(schema("check", &["id", "grams"]).text().matches("compatible").count(), 4);
    schema("check --handles-only", &["id"]).text();

    let ended = schema("check", &["id", "cents"]).exits_with(1);
    assert_contains(&ended.stdout, "it rejects 1; in parcels@0, #/data/cents is required");
    assert_contains(&ended.stderr, "3 breaking, 0 unknown; affected services: billing\n");
}

/// Each of these schemas has the same fields as the registered schema.
#[test]
fn schema_check_finds_another_version_key_or_topic() {
    let node = serve();
    let schema = |words, [topic, event_type, key]: [&str; 3]| {
        let schema =
            json!({"x-topic": topic, "x-type": event_type, "x-key": key, "type": "object"});
        with_schema(&node, words, &schema)
    };
    schema("put parcels booked.v1", ["parcels", "booked.v1", "/a"]).text();
    node.run(r#"publish parcels {"a":1} --type booked.v1"#);
    node.printed("consume billing --topic parcels --type booked.v1 -n 1 -- true");
    for (names, expected) in [
        (["parcels", "booked.v2", "/a"], "it handles only other versions"),
        (["parcels", "booked.v1", "/b"], "its field is no longer /a"),
        (["parcel", "booked.v1", "/a"], "the type is known on parcels"),
    ] {
        let ended = schema("check", names).end();
        assert_contains(&ended.stdout, expected);
        assert_contains(&ended.stderr, "affected services: billing");
    }
    let told = schema("put parcels booked.v1", ["parcel", "booked.v1", "/a"]).error();
    assert_contains(&told, "its x-topic is \"parcel\"");
}

#[test]
fn a_file_waits_for_the_publish_rate_of_its_credential() {
    let node = serve();
    node.run("topic create t");
    node.folder.write("token", node.printed("credential create c --publish t --publish-rate 800"));
    node.folder.write("events", "{\"type\":\"a.v1\",\"data\":1}\n".repeat(2_001));
    let mut publish = node.command("--token-file token publish t --file events -o json");
    assert_eq!(publish.current_dir(node.folder.path()).json()["events"], 2_001);
}
