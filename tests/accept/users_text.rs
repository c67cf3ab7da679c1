//! Users' keys, IDs and files reach a node unchanged, and never control an operator's terminal or shell.

use std::io::Write;
use std::process::Stdio;

use serde_json::json;
use tidings_client::JSON;

use crate::harness::*;

fn node_with_topic() -> Node {
    let node = Node::started(tidings("serve"));
    node.run("topic create t");
    node
}

#[test]
#[ignore = "acceptance"]
fn a_suggested_command_works_when_it_is_pasted() {
    let node = node_with_topic();
    for id in ["-Nabc", "-1001234567890", "--help", "it's$x;`y`"] {
        let mut publish = node.command("publish t {} --type a.v1");
        let hint = publish.arg(format!("--id={id}")).exits_with(0).stderr;
        let suggested = hint.lines().find_map(|line| line.strip_prefix("next:  tidings")).unwrap();
        let mut shell = isolated("bash");
        shell.args(["-c", &format!(r#""$0" {suggested}"#)]).arg(binary());
        shell.env("TIDINGS_CLIENT__SERVER", node.url());
        assert_contains(&shell.text(), id);
    }
}

#[test]
#[ignore = "acceptance"]
fn no_error_or_result_passes_control_characters_on() {
    let node = node_with_topic();
    let folder = Folder::new();
    let text = "\u{1b}[2J\r\u{9b}2J";
    let file = folder.write("events", json!({ "type": "a.v1", "data": 1, text: 1 }).to_string());
    let rejected = node.command("publish t --file").arg(file).error();

    node.post_events("t", [json!({ "type": "a.v1", "id": "e", "data": text })]).unwrap();
    let lease = node.post("/v1/services/s/lease", JSON, r#"{"topics":["t"]}"#).unwrap();
    let token = &lease.json::<serde_json::Value>().unwrap()["events"][0]["token"];
    let outcome = json!({ "token": token, "outcome": "dead_letter", "error": text, "trace": text });
    node.post("/v1/services/s/report", JSON, json!({ "outcomes": [outcome] }).to_string()).unwrap();
    let shown = eventually(secs(30), || node.command("dead show s t@0").try_text());

    let misused = node.command("state get s k").arg(text).exits_with(2).stderr;
    assert!(!misused.contains(['\u{1b}', '\r', '\u{9b}']), "{misused:?}");
    for output in [rejected, shown] {
        assert_contains(&output, r"\u{1b}[2J");
        assert!(!output.contains(['\u{1b}', '\r', '\u{9b}']), "{output:?}");
    }
}

#[test]
#[ignore = "acceptance"]
fn a_file_saved_on_windows_gives_the_clean_result_or_its_cause() {
    let node = node_with_topic();
    let folder = Folder::new();
    let line = "\u{feff}{\"type\":\"a.v1\",\"data\":\"Zoë\"}\r\n";
    let utf16: Vec<_> = line.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for joined in [line.as_bytes().repeat(2), utf16.repeat(2)] {
        node.command("publish t --file").arg(folder.write("events", joined)).text();
    }
    let mut piped = node.command("publish t - --type a.v1").stdin(Stdio::piped()).spawn().unwrap();
    piped.stdin.take().unwrap().write_all("\u{feff}\"Zoë\"\r\n".as_bytes()).unwrap();
    assert!(piped.wait().unwrap().success());
    node.post("/v1/topics/t/events", JSON, line).unwrap();
    let events = node.try_events("t").unwrap();
    assert_eq!(events.iter().map(|event| &event["data"]).collect::<Vec<_>>(), ["Zoë"; 6]);

    let schema = folder.write("schema", "\u{feff}{\"type\":\"string\"}");
    node.command("schema put t a.v1").arg(schema).text();
    let flawed: [(&[u8], _); 3] = [
        (b"[\r\n{\"type\":\"a.v1\",\"data\":\"a\"}]", "this is a JSON array"),
        (b"{\r\n\"type\":\"a.v1\"}", "spans several lines"),
        (b"{\"type\":\"a.v1\",\"data\":\"Zo\xeb\"}", "line 1 is not UTF-8"),
    ];
    for (content, cause) in flawed {
        let file = folder.write("events", content);
        assert_contains(&node.command("publish t --file").arg(file).error(), cause);
    }
}
