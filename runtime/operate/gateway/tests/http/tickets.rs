//! A consumer keeps a request open with a ticket, and a later handler answers it.

use serde_json::{Value, json};
use tidings_types::limits::{REPLY_BYTES_MAX, TICKET_GROUPS_MAX};
use tidings_types::ticket::VOID_TICKET;

use crate::common::Served;
use crate::leases::{publish, wait_for_group};
use crate::service::{Service, stateless};
use crate::{EVENTS, served};

/// Publishes the first event of `users` as a request to `mail`.
fn request(node: &Served) {
    let event = r#"{"id":"e","type":"a.v1","key":"ann","data":1}"#;
    assert_eq!(node.post(&format!("{EVENTS}?reply_from=mail&wait_ms=0"), event).status, 202);
}

fn answer(node: &Served, wait_ms: u64) -> Value {
    node.get(&format!("{EVENTS}/0/reply?reply_from=mail&id=e&wait_ms={wait_ms}")).json()
}

#[test]
fn the_first_reply_of_a_named_group_reaches_the_caller_at_any_node() {
    let nodes = Served::start_cluster();
    let mail = Service::start(&nodes[0], "mail", &stateless("users"));
    let orders = Service::start(&nodes[1], "orders", &stateless("orders"));
    request(&nodes[2]);
    let failed = mail.lease();
    failed.report(json!({"outcome": "retry", "delay_ms": 0}));
    let first = mail.lease();
    assert_eq!(first.event["ticket"], failed.event["ticket"]);

    let deadline_ms = first.event["asked_ms"].as_u64().unwrap() + 600_000;
    let ticket = format!("{}.{deadline_ms}", first.event["ticket"].as_str().unwrap());
    first.report(json!({
        "reply_later": {"within_ms": 600_000, "services": ["orders"]},
        "emit": [{"topic": "orders", "type": "a.v1", "data": ticket}],
    }));
    let second = orders.lease();
    assert_eq!(second.event.get("ticket"), None);
    assert_eq!(answer(&nodes[2], 0)["outcome"], "pending");

    let replies =
        ["first", "second"].map(|it| json!({"ticket": second.event["data"], "reply": it}));
    second.report(json!({"ticket_replies": replies}));
    for node in &nodes {
        assert_eq!(answer(node, 30_000)["reply"], "first");
    }
}

#[test]
fn a_ticket_expires_and_a_reply_to_it_is_dropped_with_a_warning() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateless("users"));
    request(&node);
    let first = mail.lease();
    first.report(json!({"reply_later": {"within_ms": 0}}));
    assert_eq!(answer(&node, 30_000)["outcome"], "expired");

    publish(&node, &["ann"]);
    let expired =
        format!("{}.{}", first.event["ticket"].as_str().unwrap(), first.event["asked_ms"]);
    let replies = [expired.as_str(), VOID_TICKET].map(|it| json!({"ticket": it, "reply": 1}));
    // No caller waits for this event, so its `reply_later` is dropped too.
    let fields = json!({"ticket_replies": replies, "reply_later": {"within_ms": 600_000}});
    let warning = "mail has dropped a reply to a ticket: the ticket has expired";
    assert_eq!(mail.lease().report(fields)["warnings"], json!([warning]));
    wait_for_group(&node, "lag", &json!(0));
    assert_eq!(answer(&node, 30_000)["outcome"], "expired");
}

#[test]
fn a_wrong_ticket_is_refused_and_changes_nothing() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateless("users"));
    request(&node);
    let leased = mail.lease();
    let text = leased.event["ticket"].as_str().unwrap();
    let reply_to =
        |ticket: &str, reply: &str| json!({"ticket_replies": [{"ticket": ticket, "reply": reply}]});
    let later_for =
        |groups: Vec<String>| json!({"reply_later": {"within_ms": 1, "services": groups}});
    let too_many = (0..=TICKET_GROUPS_MAX).map(|number| format!("g{number}")).collect();
    for (fields, code, detail) in [
        (reply_to(&text[..text.len() - 1], ""), "T0321", "is not a ticket"),
        (reply_to(text, &"a".repeat(REPLY_BYTES_MAX)), "T0205", "ticket reply 1 of users@0"),
        (later_for(too_many), "T0321", "names 9 services"),
        (later_for(vec!["No Name".to_owned()]), "T0321", "reply_later of users@0"),
        (
            json!({"reply": 1, "reply_later": {"within_ms": 1}}),
            "T0203",
            "both reply and reply_later",
        ),
        (json!({"outcome": "skip", "reply_later": {"within_ms": 1}}), "T0203", "only an ack"),
    ] {
        let refused = leased.try_report(fields);
        assert_eq!(refused.code(), code, "{}", refused.text());
        assert!(refused.text().contains(detail), "{}", refused.text());
    }
    leased.report(json!({"reply": 7}));
    assert_eq!(answer(&node, 30_000)["reply"], 7);
}

#[test]
fn failures_reach_the_caller_directly_and_through_tickets() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateless("users"));
    let cases = [("failed", false), ("failed", true), ("cancelled", false), ("cancelled", true)];
    for (offset, (outcome, has_ticket)) in cases.into_iter().enumerate() {
        let event = json!({"id": offset.to_string(), "type": "a.v1", "data": 1});
        node.post(&format!("{EVENTS}?reply_from=mail&wait_ms=0"), &event.to_string());
        let leased = mail.lease();
        let failure = json!({"outcome": outcome, "error": "e".repeat(REPLY_BYTES_MAX + 1)});
        assert_eq!(
            leased.try_report(json!({"reply": 1, "reply_failure": failure})).code(),
            "T0203"
        );
        if has_ticket {
            let replies = json!([{"ticket": leased.event["ticket"], "failure": failure}]);
            leased
                .report(json!({"reply_later": {"within_ms": 600_000}, "ticket_replies": replies}));
        } else {
            leased.report(json!({"reply_failure": failure}));
        }
        let path = format!("{EVENTS}/{offset}/reply?reply_from=mail&id={offset}&wait_ms=30000");
        let answer = node.get(&path).json();
        assert_eq!(answer["outcome"], outcome);
        assert_eq!(answer["error"], json!((outcome == "failed").then(|| "e".repeat(512))));
    }
}
