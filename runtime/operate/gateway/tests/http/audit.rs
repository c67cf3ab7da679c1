//! Each change by an operator is recorded with a name, and nobody can forge or remove a record.

use serde_json::{Value, json};
use tidings_api::routes::Route;
use tidings_node::credentials::quotas::AUDIT_BYTES_MAX;
use tidings_types::layout::command::Command;
use tidings_types::name::{CredentialName, TopicName};
use tidings_types::retention::{Retention, TopicRetention};

use crate::common::{Served, pause};
use crate::leases::LEASE;
use crate::roles::{Person, request_of};
use crate::served;

const AUDIT: &str = "/v1/topics/tidings.audit/events?limit=1000";

/// The records that were stored before the changes of a credential, or else after them.
fn records(node: &Served, by: &str, is_answered: bool) -> Vec<Value> {
    let page = node.get(AUDIT).json();
    let all = page["events"].as_array().unwrap().iter().map(|event| event["data"].clone());
    all.filter(|it| it["by"] == by && it["status"].is_number() == is_answered).collect()
}

#[test]
fn every_route_that_changes_the_cluster_is_recorded_without_data() {
    let node = served();
    let ann = Person::new(&node, "ann", "admin", None);
    let unrecorded = [
        Route::Publish,
        Route::Lease,
        Route::Report,
        Route::OpenSteps,
        Route::RecordStep,
        Route::ReadActivation,
        Route::StopClient,
        Route::ReportOldReader,
        Route::AdvanceTime,
    ];
    let changes = Route::ALL.iter().filter(|it| !it.is_read() && !unrecorded.contains(it));
    let body =
        r#"{"keys":["Zoe"],"data":"Zoe","state":"Zoe","reason":"Zoe","where":{"error":"Zoe"}}"#;
    for (n_before, &route) in changes.enumerate() {
        let query =
            if matches!(route, Route::SetState | Route::RemoveState) { "?key=Zoe" } else { "" };
        let status = ann.ask(&node, &(request_of(route) + query), body).status;
        assert!(
            (0..3_000).any(|_| records(&node, "ann", true).len() > n_before || pause()),
            "{route:?}"
        );
        assert_eq!(records(&node, "ann", true)[n_before]["status"], status, "{route:?}");
    }
    let all = node.get(AUDIT);
    assert!(!all.text().contains("Zoe") && !all.text().contains("tidings:"), "{}", all.text());
}

#[test]
fn a_change_is_recorded_once_at_any_node_and_a_dry_run_is_not() {
    let nodes = Served::start_cluster();
    assert_eq!(nodes[0].post("/v1/topics", r#"{"name":"users"}"#).status, 201);
    assert_eq!(nodes[0].post(LEASE, r#"{"topics":["users"],"wait_ms":0}"#).status, 200);
    let bob = Person::new(&nodes[0], "bob", "team", Some(("mail", "users*")));
    let seek = r#"{"topic":"users","to":"end","dry_run":true}"#;
    for node in &nodes {
        assert_eq!(bob.ask(node, "POST /v1/services/mail/pause", "{}").status, 200);
        assert_eq!(bob.ask(node, "POST /v1/services/mail/seek", seek).status, 200);
    }
    for (request, body, status) in [
        ("POST /v1/topics", r#"{"name":"users.eu"}"#, 201),
        ("PUT /v1/topics/users.eu?dry_run=true", r#"{"age":"2h"}"#, 200),
        ("PUT /v1/topics/users.eu", r#"["3h",null,null,null]"#, 422),
        ("PUT /v1/topics/users.eu", r#"{"age":"1h"}"#, 200),
        ("DELETE /v1/topics/users.eu", r#"{"dry_run":true}"#, 422),
        ("DELETE /v1/topics/users.eu", "", 200),
    ] {
        assert_eq!(bob.ask(&nodes[1], request, body).status, status, "{request} {body}");
    }
    let brief = |it: Value| json!([it["action"], it["target"], it["arguments"]]);
    let paused = json!(["pause service", "mail", {}]);
    let expected = json!([
        paused,
        paused,
        paused,
        ["create topic", "users.eu", {}],
        ["change topic", "users.eu", {"age": "1h"}],
        ["remove topic", "users.eu", {}],
    ]);
    assert_eq!(
        records(&nodes[2], "bob", false).into_iter().map(brief).collect::<Value>(),
        expected
    );
    let is_named = || nodes[2].get("/v1/incidents").text().contains("bob: pause service mail");
    assert!((0..3_000).any(|_| is_named() || pause()));
    assert!(!nodes[2].get("/v1/incidents").text().contains("create topic"), "that is routine work");
}

/// Bob reads pages without the first request of a backup.
#[test]
fn each_backup_is_recorded_once_and_so_are_pages_alone() {
    let node = served();
    let [ann, bob] = ["ann", "bob"].map(|name| Person::new(&node, name, "admin", None));
    let page = format!("GET /v1/backup/rows?cluster={}", node.admin.node().cluster_id());
    for _ in 0..2 {
        for (person, request) in [(&ann, "GET /v1/backup/state"), (&ann, &page), (&bob, &page)] {
            assert_eq!(person.ask(&node, request, "").status, 200, "{request}");
        }
    }
    for (by, expected) in [("ann", &["export state"; 2][..]), ("bob", &["export rows"])] {
        let actions =
            || Vec::from_iter(records(&node, by, true).iter().map(|it| it["action"].clone()));
        assert!((0..3_000).any(|_| actions() == expected || pause()), "{:?}", actions());
    }
}

#[test]
fn not_even_an_administrator_can_write_or_shorten_the_audit_topic() {
    let node = served();
    let ann = Person::new(&node, "ann", "admin", None);
    let first = node.get(AUDIT).json()["events"][0].clone();
    let tick = r#"{"cron":"@daily","topic":"tidings.audit","type":"forged"}"#;
    for (request, body) in [
        ("POST /v1/topics/tidings.audit/events", r#"{"type":"forged","data":1}"#),
        ("POST /v1/topics/tidings.audit/events", r#"{"type":"forged","data":1,"deliver_at":"1s"}"#),
        ("PUT /v1/schedules/forge", tick),
        ("PUT /v1/topics/tidings.audit/schemas/forged", "{}"),
        ("POST /v1/services/spy/lease", r#"{"topics":["tidings.audit"]}"#),
        ("PUT /v1/topics/tidings.audit", r#"{"age":"1s"}"#),
        ("PUT /v1/topics/tidings.audit", r#"{"compact":true}"#),
        ("DELETE /v1/topics/tidings.audit", ""),
    ] {
        let answer = ann.ask(&node, request, body);
        assert!((400..500).contains(&answer.status), "{request}: {}", answer.text());
        let is_explained =
            ["is closed", "the audit topic"].iter().any(|it| answer.text().contains(it));
        assert!(is_explained, "{request}: {}", answer.text());
    }
    let mut erase = json!({"keys": [first["id"], "ann"], "topics": ["tidings.audit"]});
    loop {
        let answer = node.post("/v1/erasures", &erase.to_string());
        if answer.status != 202 {
            assert_eq!(answer.status, 200, "{}", answer.text());
            break;
        }
        erase["cursor"] = answer.json()["cursor"].clone();
    }

    // The state machine protects the topic also from commands that do not come over HTTP.
    let handle = node.admin.node();
    let topic = handle.publisher().known_topic(&TopicName::audit()).unwrap();
    let run = |command| node.services_runtime.block_on(handle.run(command));
    run(Command::RemoveTopic { topic }).unwrap_err();
    run(Command::SetRetention { topic, retention: TopicRetention::default() }).unwrap_err();
    run(Command::Trim { retention: Retention { bytes: 1, ..Retention::NONE } }).unwrap();
    let events = node.get(AUDIT).json()["events"].clone();
    assert_eq!(events[0], first);
    assert!(events.as_array().unwrap().iter().all(|event| event["type"] != "forged"));
}

#[test]
fn neither_escapes_nor_deep_json_disguise_a_record() {
    let node = served();
    let ann = Person::new(&node, "ann", "admin", None);
    let deep = format!(r#"{{"role":{}{}}}"#, "[".repeat(126), "]".repeat(126));
    assert_eq!(ann.ask(&node, "POST /v1/services/%6dail/pause", &deep).status, 422);
    let found = records(&node, "ann", false);
    assert_eq!(found[0]["target"], "mail");
    assert_eq!(found[0]["arguments"], json!({"role": "(252 bytes)"}));
}

#[test]
fn a_team_that_floods_the_audit_topic_stops_only_its_own_changes() {
    let node = served();
    let people = [("ann", "admin"), ("bob", "team"), ("cy", "team")];
    let [ann, bob, cy] =
        people.map(|(name, role)| Person::new(&node, name, role, Some(("mail", "users"))));
    for name in ["ann", "bob"] {
        let name = CredentialName::new(name).unwrap();
        node.admin.node().quotas().count_audit(&name, AUDIT_BYTES_MAX - 20_000).unwrap();
    }
    let large = json!({"age": "x".repeat(8_000)}).to_string();
    for (person, expected) in [(&bob, [422, 429]), (&ann, [422, 422]), (&cy, [422, 422])] {
        let statuses = [(); 2].map(|()| person.ask(&node, "PUT /v1/topics/users", &large).status);
        assert_eq!(statuses, expected);
    }
    assert_eq!(records(&node, "bob", false).len(), 1);
}
