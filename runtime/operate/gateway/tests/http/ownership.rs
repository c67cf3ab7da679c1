//! A credential that may publish to a topic does not own it, and cannot speak or act for other publishers.

use serde_json::{Value, json};

use crate::common::{Served, pause};
use crate::leases::{LEASE, REPORT, leased, report};
use crate::roles::Person;
use crate::{EVENTS, served};

const PRIVATE: &str = "Secret Street";

#[track_caller]
fn set_permissions(node: &Served, name: &str, permissions: &Value) {
    let path = format!("/v1/credentials/{name}/permissions");
    let headers = "content-type: application/json\r\n";
    assert_eq!(node.ask("PUT", &path, headers, &permissions.to_string()).status, 200);
}

fn publish(node: &Served, by: &Person, event: &Value) -> u16 {
    by.ask(node, &format!("POST {EVENTS}"), &event.to_string()).status
}

#[test]
fn a_team_that_only_publishes_can_neither_read_nor_change_the_topic() {
    let node = served();
    let sender = Person::with(&node, "sender", json!({"role": "team", "publish": ["users"]}));
    let owner = Person::with(&node, "owner", json!({"role": "team", "own": ["users"]}));
    let event = json!({"id": "e", "type": "a.v1", "data": PRIVATE});
    assert_eq!([&sender, &owner].map(|by| publish(&node, by, &event)), [201, 201]);
    let later = json!({"type": "a.v1", "data": PRIVATE, "deliver_at": "1h"});
    assert_eq!(publish(&node, &owner, &later), 201);

    for request in ["GET /v1/topics/users/events/0", "GET /v1/scheduled"] {
        let is_shown = |to: &Person| to.ask(&node, request, "").text().contains(PRIVATE);
        assert_eq!([&sender, &owner].map(is_shown), [false, true], "{request}");
    }
    for (request, body) in [
        ("GET /v1/topics/users/events", ""),
        ("DELETE /v1/topics/users/schemas/a.v1", ""),
        ("PUT /v1/topics/users", r#"{"age":"1s","overrun":"drop"}"#),
        ("DELETE /v1/topics/users", ""),
    ] {
        let refusal = sender.ask(&node, request, body);
        assert_eq!(refusal.status, 403, "{request}");
        assert!(refusal.text().contains("a team that owns"), "{}", refusal.text());
        assert_eq!(owner.ask(&node, request, body).status, 200, "{request}");
    }
}

/// The owner describes one type as its publisher, and another type as its consumer.
#[test]
fn a_mere_publisher_can_neither_weaken_nor_tighten_the_schemas_of_the_owner() {
    let node = served();
    let mut permissions = json!({"consume": {"mail": ["users"]}, "publish": [], "own": ["users"]});
    let owner = Person::with(&node, "owner", permissions.clone());
    let sender = Person::with(&node, "sender", json!({"publish": ["users"]}));
    assert_eq!(
        owner.ask(&node, &format!("POST {LEASE}"), r#"{"topics":["users"],"wait_ms":0}"#).status,
        200
    );
    for (by, of, schema) in [
        (&owner, "fact.v1", r#"{"type":"integer"}"#),
        (&owner, "command.v1?service=mail", r#"{"type":"integer"}"#),
        (&sender, "fact.v1", "true"),
        (&sender, "command.v1", r#"{"type":"string"}"#),
    ] {
        let answer = by.ask(&node, &format!("PUT /v1/topics/users/schemas/{of}"), schema);
        assert_eq!(answer.status, 200, "{}", answer.text());
    }
    let statuses = || {
        let events = [("fact.v1", json!("text")), ("command.v1", json!(1))];
        events.map(|(kind, data)| publish(&node, &owner, &json!({"type": kind, "data": data})))
    };
    assert_eq!(statuses(), [422, 201]);

    // Without an owner, the publishers are equals.
    permissions["publish"] = json!(["users"]);
    permissions["own"] = json!([]);
    set_permissions(&node, "owner", &permissions);
    assert_eq!(statuses(), [201, 422]);
}

/// The owner has registered no schema, as is usual for a service in Python.
#[test]
fn a_mere_publisher_cannot_refuse_the_events_of_an_owner_without_schemas() {
    let node = served();
    let sender = Person::with(&node, "sender", json!({"publish": ["users"]}));
    let registered = sender.ask(&node, "PUT /v1/topics/users/schemas/a.v1", r#"{"type":"string"}"#);
    assert_eq!(registered.status, 200, "{}", registered.text());
    let event = json!({"type": "a.v1", "data": 1});
    assert_eq!(publish(&node, &sender, &event), 422);

    let owner = Person::with(&node, "owner", json!({"own": ["users"]}));
    assert_eq!(publish(&node, &owner, &event), 201);
}

/// The group leaves the topic when its credential is narrowed, but keeps the dead letter.
#[test]
fn a_dead_letter_of_a_withdrawn_topic_can_be_neither_read_nor_edited() {
    let node = served();
    let reading = |pattern| json!({"role": "team", "consume": {"mail": [pattern]}, "publish": []});
    let team = Person::with(&node, "team", reading("user*"));
    assert_eq!(
        node.post(EVENTS, &json!({"type": "a.v1", "data": PRIVATE}).to_string()).status,
        201
    );
    let lease = r#"{"topics":["user*"],"wait_ms":30000,"lease_ms":600000}"#;
    let (token, _) = leased(&team.ask(&node, &format!("POST {LEASE}"), lease));
    let dead = report(&token, json!({"outcome": "dead_letter", "error": "wrong"}));
    assert_eq!(team.ask(&node, &format!("POST {REPORT}"), &dead).status, 200);
    let show = || team.ask(&node, "GET /v1/services/mail/dead/users/0", "");
    assert!((0..3_000).any(|_| show().text().contains(PRIVATE) || pause()));

    set_permissions(&node, "team", &reading("user-fees"));
    let shown = show();
    assert!(shown.status == 200 && !shown.text().contains(PRIVATE), "{}", shown.text());
    let edited = team.ask(&node, "PUT /v1/services/mail/dead/users/0", r#"{"data":"new"}"#);
    assert_eq!(edited.status, 403, "{}", edited.text());
    assert_eq!(node.get("/v1/services/mail/dead/users/0").json()["event"]["data"], PRIVATE);
}

#[test]
fn no_spelling_of_the_headers_speaks_for_a_foreign_group() {
    let node = served();
    assert_eq!(node.post(LEASE, r#"{"topics":["users"],"wait_ms":0}"#).status, 200);
    let sender = Person::with(&node, "sender", json!({"publish": ["users"]}));
    for (headers, status) in [
        (json!([["causationid", "1"], ["source", "shop"]]), 201),
        (json!([["causationid", "1"], ["source", "mail"]]), 403),
        (json!([["CausationId", "1"], ["Source", "mail"]]), 403),
        (json!([["causationid", "1"], ["source", "shop"], ["source", "mail"]]), 403),
    ] {
        let event = json!({"type": "a.v1", "data": 1, "headers": headers});
        assert_eq!(publish(&node, &sender, &event), status, "{headers}");
    }
}

/// Three publishers use one id, each with its own source.
#[test]
fn a_publisher_cancels_only_its_own_scheduled_events_and_the_owner_all() {
    let node = served();
    let publisher = |name| Person::with(&node, name, json!({"role": "team", "publish": ["users"]}));
    let [ann, bob, cy] = ["ann", "bob", "cy"].map(publisher);
    let owner = Person::with(&node, "owner", json!({"role": "team", "own": ["users"]}));
    for (by, source) in [(&ann, "a"), (&bob, "b"), (&cy, "c")] {
        let headers = [["source", source]];
        let event = json!({"id": "e", "type": "a.v1", "data": source, "deliver_at": "1h", "headers": headers});
        assert_eq!(publish(&node, by, &event), 201);
    }
    for (by, query, status, waiting) in [
        (&ann, "?topic=users&source=b", 404, "abc"),
        (&ann, "", 200, "bc"),
        (&ann, "", 404, "bc"),
        (&ann, "?topic=users", 404, "bc"),
        (&owner, "?topic=users&source=b", 200, "c"),
    ] {
        let answer = by.ask(&node, &format!("DELETE /v1/scheduled/e{query}"), "");
        assert_eq!(answer.status, status, "{query}: {}", answer.text());
        let listed = node.get("/v1/scheduled").json();
        let events = listed["events"].as_array().unwrap().iter();
        assert_eq!(events.map(|it| it["data"].as_str().unwrap()).collect::<String>(), waiting);
    }
    set_permissions(&node, "cy", &json!({"consume": {}, "publish": []}));
    assert_eq!(cy.ask(&node, "DELETE /v1/scheduled/e", "").status, 404);
}

/// The other events are due earlier, and are more than the node and the leader read at once.
#[test]
fn the_scheduled_events_of_others_with_the_same_id_hide_no_event_from_its_publisher() {
    let node = served();
    let shop = Person::with(&node, "shop", json!({"publish": ["users"]}));
    let of_other = |number: u32| {
        let headers = [("source", number.to_string())];
        json!({"id": "e", "type": "a.v1", "data": 1, "deliver_at": "1h", "headers": headers})
            .to_string()
    };
    let others: Vec<_> = (0..1_100).map(of_other).collect();
    assert_eq!(node.post_lines(EVENTS, &others.join("\n")).status, 201);
    let own = json!({"id": "e", "type": "a.v1", "data": 2, "deliver_at": "2h"});
    assert_eq!(publish(&node, &shop, &own), 201);

    assert_eq!(
        shop.ask(&node, "DELETE /v1/scheduled/e", "").json(),
        json!({"outcome": "cancelled", "cancelled": 1})
    );
    assert_eq!(node.get("/v1/scheduled?limit=1").json()["more"], 1_099);
}

#[test]
fn a_credential_cannot_cancel_the_event_of_a_program_with_its_name() {
    let node = served();
    let shop = Person::with(&node, "shop", json!({"publish": ["users"]}));
    let headers = "content-type: application/json\r\nuser-agent: shop tidings-python/0.1.0\r\n";
    let event = json!({"id": "e", "type": "a.v1", "data": 1, "deliver_at": "1h"});
    assert_eq!(node.ask("POST", EVENTS, headers, &event.to_string()).status, 201);
    assert_eq!(shop.ask(&node, "DELETE /v1/scheduled/e", "").status, 404);
    assert_eq!(
        node.ask("DELETE", "/v1/scheduled/e", "", "").json(),
        json!({"outcome": "cancelled", "cancelled": 1})
    );
}
