//! One node: the way of a sign-up, SIGKILLs under load, bad input, and the time that a start takes.

use std::time::Instant;

use serde_json::json;

use crate::harness::*;

#[test]
fn a_sign_up_is_mailed_and_counted_and_has_a_delivery_history() {
    let mut node = Node::started(relaxed(demo()));
    let began = Instant::now();
    assert_eq!(node.sign_up("ada@example.org"), 201);
    wait_until(secs(60), || !node.mails().is_empty() && node.n_counted() == 1);
    print_figure("sign-up ms", began.elapsed().as_millis());
    assert_eq!(node.sign_up("ada"), 422);

    let [mail] = node.mails().try_into().unwrap();
    assert_eq!(mail["to"], "ada@example.org");
    node.wait_until_settled();
    let history = node.command("event show").arg(mail["event_id"].as_str().unwrap()).text();
    assert_contains(&history, "notifications");
    assert_contains(&history, "analytics");
    node.stop();
}

#[test]
fn no_acknowledged_sign_up_is_lost_when_the_node_is_killed() {
    let (n_kills, rate) = sized((3, 300), (10, 2_000));
    let mut node = Node::started(relaxed(demo()));
    let load = SignUps::start(&node, rate);
    for _ in 0..n_kills {
        load.wait_for_more(rate);
        node.kill();
        println!("ready again after {:?}", node.start(relaxed(demo())));
    }
    load.wait_for_more(rate);
    node.assert_handled(&load.stop());
    node.stop();
}

#[test]
fn each_kind_of_bad_input_has_its_own_status_and_stores_nothing() {
    let mut node = Node::started(tidings("serve"));
    node.run("topic create t");
    let post = |topic, content_type, body: &[u8]| {
        node.post(&format!("/v1/topics/{topic}/events"), content_type, body).unwrap()
    };
    let json = "application/json";
    let good = r#"{"type":"a.v1","data":{}}"#;
    let large = json!({ "type": "a.v1", "data": "x".repeat(1_100_000) }).to_string();
    assert_eq!(post("none", json, good.as_bytes()).status, 404);
    assert_eq!(post("t", json, large.as_bytes()).status, 413);
    assert_eq!(post("t", json, br#"{"type":"a.v1","key":"a\u0007","data":{}}"#).status, 422);
    assert_eq!(post("t", json, b"{\"type\":\"a.v1\",\"data\":\"\xff\"}").status, 400);
    let mut lines = [good; 10];
    lines[6] = r#"{"type":"a.v1","data":"#;
    let response = post("t", "application/x-ndjson", (lines.join("\n") + "\n").as_bytes());
    assert_eq!(response.status, 400);
    assert_contains(&String::from_utf8_lossy(&response.body), r#""line":7"#);
    assert_eq!(post("t", "text/csv", good.as_bytes()).status, 415);
    assert_eq!(post("t", json, good.as_bytes()).status, 201);

    let mut second = tidings(&format!("serve --port {} --data", free_port()));
    second.arg(&node.data);
    let mut second = Process::start(second, node.folder.join("second.log"));
    assert_eq!(second.wait(secs(60)).code(), EXIT_REFUSED);
    assert_eq!(node.json("/v1/topics/t")["end"], 1);
    node.stop();
}

#[test]
#[ignore = "acceptance"]
fn a_node_restarts_with_a_large_log() {
    // A first start mostly waits for syncs, and these also wait for the writes of earlier tests.
    let empty = (0..5).map(|_| Node::new().start(demo())).min().unwrap();
    let mut node = Node::started(demo());
    node.run("topic create filling");
    let text = noise(60 * (16 << 10));
    let event =
        |idx: usize| json!({ "type": "filling.v1", "data": text[idx * (16 << 10)..][..16 << 10] });
    let events: Vec<_> = (0..60).map(|idx| event(idx).to_string()).collect();
    let n_requests = sized(1 << 20, 2 << 30) / (60 * (16_u64 << 10));
    for _ in 0..n_requests {
        node.post_events("filling", &events).unwrap();
    }
    node.kill();
    let filled = node.start(demo());
    assert_eq!(node.json("/v1/topics/filling")["end"], n_requests * 60);
    print_figure("empty start ms", empty.as_millis());
    print_figure("restart ms", filled.as_millis());
}
