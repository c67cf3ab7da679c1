//! Webhooks over real connections: to the official libraries of Standard Webhooks, and to receivers that misbehave.
//!
//! `runtime/sdk/bridges/src/webhook/delivery_test.rs` tests outages, limits and retries in virtual time.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;
use std::thread;

use serde_json::{Value, json};

use crate::harness::*;

fn new_secret() -> String {
    tidings("bridge webhook-secret").text().trim().to_owned()
}

/// The settings of a webhook for the topic `t`, whose secrets are in the node's file `secrets`.
fn webhook(node: &Node, name: &str, url: &str, more: &str) -> String {
    let file = node.folder.join("secrets");
    format!(
        "[webhook.{name}]\nurl = {url:?}\ntopics = ['t']\nstart = 'earliest'\nsecret_file = {file:?}\n{more}\n"
    )
}

fn serve(node: &Node, webhooks: &[String]) -> Command {
    let mut command = tidings("serve");
    command.arg("--config").arg(node.folder.write("node.toml", webhooks.concat()));
    command.env("NO_PROXY", "127.0.0.1");
    command
}

/// Waits until a program of `webhooks/` has printed the request for the event with this id.
fn request_for(receiver: &Process, id: &str) -> Value {
    eventually(secs(90), || {
        let log = receiver.log();
        let mut requests = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        requests.find(|request| request["event"]["id"] == id).ok_or(log)
    })
}

/// Both libraries raise on a signed body that is not JSON, which the receivers assert at their start. And they name
/// asymmetric signatures otherwise than the specification does, so we send only `v1`.
#[test]
#[ignore = "acceptance"]
fn standardwebhooks_1_4_2_verifies_json_binary_data_and_a_rotation_over_https() {
    let mut node = Node::new();
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let certificate = node.folder.write("receiver.crt", own.cert.pem());
    let key = node.folder.write("receiver.key", own.signing_key.serialize_pem());
    let old = new_secret();
    let new = new_secret();
    let mut webhooks = Vec::new();
    let receivers = ["py", "cjs"].map(|name| {
        let port = free_port().to_string();
        let mut command = script(&format!("tests/accept/webhooks/receiver.{name}"));
        command.arg(&port).args([&certificate, &key]).args([&old, &new]);
        let url = format!("https://127.0.0.1:{port}/hooks");
        let more = format!("ca_file = {certificate:?}\nheaders.authorization = 'Bearer token'");
        webhooks.push(webhook(&node, name, &url, &more));
        let receiver = Process::start(command, node.folder.join(format!("{name}.log")));
        becomes(secs(60), "listening\n".to_owned(), || receiver.log());
        (receiver, url)
    });
    let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let more = format!("ca_file = {:?}", node.folder.write("other.crt", other.cert.pem()));
    webhooks.push(webhook(&node, "untrusted", &receivers[1].1, &more));
    node.folder.write("secrets", &old);
    node.start(serve(&node, &webhooks));

    for (id, secrets, (member, data), verified) in [
        ("json", old.clone(), ("data", json!({"name": "Zoë 🦀"})), [true, false]),
        ("binary", old.clone(), ("data_base64", json!("/wD+")), [true, false]),
        ("rotating", format!("{new}\n{old}\n"), ("data", json!(1)), [true, true]),
        ("rotated", new, ("data", json!(2)), [false, true]),
    ] {
        node.folder.write("secrets", secrets);
        node.post_events("t", [json!({"id": id, "type": "a.v1", member: data})]).unwrap();
        for (receiver, _) in &receivers {
            let request = request_for(receiver, id);
            assert_eq!(
                (&request["verified"], &request["event"][member]),
                (&json!(verified), &data)
            );
            assert_eq!(request["event"]["tidingstopic"], "t");
            let header = |name: &str| request["headers"][name].as_str().unwrap();
            assert_eq!(
                ["authorization", "content-type"].map(header),
                ["Bearer token", "application/json"]
            );
            assert!(header("webhook-signature").split(' ').all(|it| it.starts_with("v1,")));
        }
    }
    node.wait_for_text("bridge show untrusted", "invalid peer certificate");
    node.folder.write("secrets", "");
    node.publish(3).unwrap();
    node.wait_for_text("bridge show py", "secrets: it has 0 secrets");
}

/// Starts a server that takes one connection, and keeps it open until the client closes it. `answer` gets the head
/// of the request. Returns the server's address.
fn answering(answer: fn(&str) -> String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        stream.write_all(answer(&head.join("\n")).as_bytes())?;
        io::copy(&mut stream, &mut io::sink())
    });
    address
}

/// An answer without a length, so its body does not end while the connection is open.
fn answer(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\n\r\n{body}\n")
}

#[test]
#[ignore = "acceptance"]
fn failures_are_shown_with_the_answer_and_without_credentials() {
    /// `me:sesame1` in base64.
    const BASIC: &str = "bWU6c2VzYW1lMQ";
    let mut node = Node::new();
    let secret = new_secret();
    node.folder.write("secrets", &secret);
    let echo = answering(|head| {
        let quoted = head.lines().filter(|line| line.contains("sesame") || line.contains(BASIC));
        answer("404 Not Found", &format!("no route for {}", quoted.collect::<Vec<_>>().join(" ")))
    });
    let proxy = answering(|head| {
        if head.starts_with("POST http://crm.invalid/") {
            answer("200 OK", "")
        } else {
            answer("502 Bad Gateway", "")
        }
    });
    let cases = [
        ("echo", echo, "404 Not Found no route for POST /***?***=***"),
        (
            "moved",
            answering(|_| answer("307 Moved\r\nlocation: /new", "")),
            "do not follow redirects",
        ),
        ("busy", answering(|_| answer("503 Busy\r\nretry-after: 900", "back soon")), "back soon"),
        ("silent", answering(|_| String::new()), "has not answered within 3s"),
        ("down", format!("127.0.0.1:{}", free_port()), "Connection refused"),
        ("wordy", answering(|_| answer("200 OK", &"a".repeat(1 << 20))), "1 event "),
        ("proxied", "crm.invalid".to_owned(), "1 event "),
    ];
    let webhooks = cases.each_ref().map(|(name, address, _)| {
        let timeout = if *name == "silent" { "3s" } else { "5m" };
        let more = format!("timeout = '{timeout}'\nretry_for = '0s'\nheaders.x-key = 'sesame4'");
        webhook(&node, name, &format!("http://me:sesame1@{address}/sesame2?key=sesame3"), &more)
    });
    let mut command = serve(&node, &webhooks);
    command.env("HTTP_PROXY", format!("http://{proxy}")).env("TIDINGS_LOG__LEVEL", "debug");
    node.start(command);
    node.publish(1).unwrap();

    let show = |(name, _, expected)| node.wait_for_text(&format!("bridge show {name}"), expected);
    let mut shown = cases.map(show).concat();
    shown += &node.wait_for_text("status", "503 Service Unavailable back soon");
    shown += &node.wait_for_text("status", "3 dead letters");
    shown += &node.wait_for_text("-o json dead ls", "404 Not Found");
    wait_until(secs(60), || node.log().contains("problem: bridge.busy is failing"));
    shown += &node.log();
    for credential in ["sesame", BASIC, &secret] {
        assert!(!shown.contains(credential), "{credential} is in {shown}");
    }
    for excerpt in ["no route for", "back soon"] {
        assert!(!node.log().contains(excerpt), "an answer can quote its event");
    }
}

#[test]
fn a_node_does_not_start_with_a_malformed_secret() {
    let mut node = Node::new();
    node.folder.write("secrets", "sesame");
    let command = serve(&node, &[webhook(&node, "crm", "http://127.0.0.1:1", "")]);
    let process = node.spawn(command);
    assert!(!process.wait(secs(60)).success());
    assert_contains(line_after(&process.log(), "webhook.crm: secret_file"), "a secret is whsec_");
    assert!(!process.log().contains("sesame"));
}
