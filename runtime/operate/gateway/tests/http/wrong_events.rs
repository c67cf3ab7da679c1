//! Wrong events are refused in every form of publishing, and credentials register only their own schemas.

use serde_json::{Value, json};

use crate::common::{Answer, Served};
use crate::{EVENTS, served};

const SCHEMA: &str = "/v1/topics/users/schemas/parcel.booked.v1";
const JSON: &str = "content-type: application/json\r\n";

fn schema(grams: &str) -> String {
    let properties = json!({"id": {"type": "string"}, "grams": {"type": grams}});
    json!({"x-key": "/id", "required": ["id", "grams"], "properties": properties}).to_string()
}

fn booked(grams: impl Into<Value>) -> Value {
    json!({"type": "parcel.booked.v1", "data": {"id": "p-1", "grams": grams.into()}})
}

fn with(mut event: Value, field: &str, value: &str) -> Value {
    event[field] = value.into();
    event
}

#[track_caller]
fn pointers(answer: &Answer) -> Vec<Value> {
    assert_eq!((answer.status, answer.code().as_str()), (422, "T0129"));
    answer.json()["errors"]
        .as_array()
        .unwrap()
        .iter()
        .map(|error| error["pointer"].clone())
        .collect()
}

fn keys(node: &Served) -> Vec<Value> {
    node.get(EVENTS).json()["events"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["key"].clone())
        .collect()
}

#[test]
fn a_registration_has_warnings_and_a_refusal_has_a_pointer() {
    let node = served();
    let put = |query: &str, schema: &Value| {
        let header = "content-type: application/schema+json\r\n";
        node.ask("PUT", &format!("{SCHEMA}{query}"), header, &schema.to_string()).json()
    };
    let schema =
        json!({"properties": {"id": {"pattern": "^(?!-)"}}, "additionalProperties": false});
    let unchecked = "#/properties/id has a pattern that is not checked, because lookaround can take unbounded time";
    assert_eq!(put("", &schema)["warnings"], json!([unchecked]));
    let of_consumer = put("?service=billing", &schema)["warnings"].to_string();
    assert!(of_consumer.contains("#/additionalProperties forbids unknown fields"), "{of_consumer}");
    let refused = put("", &json!({"items": {"$ref": "other.json"}}));
    assert_eq!(refused["errors"][0]["pointer"], "#/items/$ref");
}

#[test]
fn nothing_of_a_request_with_a_wrong_event_is_stored() {
    let node = served();
    assert_eq!(node.ask("PUT", SCHEMA, JSON, r#"{"type":7}"#).code(), "T0314");
    assert_eq!(node.ask("PUT", SCHEMA, JSON, &schema("integer")).status, 200);
    let post = |event: Value| node.post(EVENTS, &event.to_string());
    let two_wrong = json!({"type": "parcel.booked.v1", "data": {"grams": "heavy"}});
    let mut wrong = pointers(&post(two_wrong));
    wrong.sort_by_key(Value::to_string);
    assert_eq!(wrong, ["#/data/grams", "#/data/id"]);
    assert_eq!(pointers(&post(with(booked(1), "key", "p-2"))), ["#/key"]);
    assert_eq!(pointers(&post(with(booked("heavy"), "deliver_at", "1h"))), ["#/data/grams"]);
    let lines = node.post_lines(EVENTS, &format!("{}\n\n{}", booked(1), booked("heavy")));
    assert_eq!((pointers(&lines), &lines.json()["line"]), (vec![json!("#/data/grams")], &json!(3)));
    assert_eq!((keys(&node).len(), &node.get("/v1/scheduled").json()["events"]), (0, &json!([])));

    assert_eq!(post(booked(1)).status, 201);
    assert_eq!(
        node.post_lines(EVENTS, &format!("{}\n{}", with(booked(1), "key", "p-1"), booked(2)))
            .status,
        201
    );
    assert_eq!(keys(&node), ["p-1"; 3]);
    assert_eq!(post(with(booked(1), "deliver_at", "1h")).status, 201);
    assert_eq!(node.get("/v1/scheduled").json()["events"][0]["key"], "p-1");
}

/// Each step asks another node, whose rules are older than the step before.
#[test]
fn both_versions_of_a_deploy_accept_at_every_node_until_the_old_one_is_removed() {
    let nodes = Served::start_cluster();
    let status = |idx: usize, event: Value| nodes[idx].post(EVENTS, &event.to_string()).status;
    assert_eq!(nodes[0].ask("PUT", SCHEMA, JSON, &schema("integer")).status, 200);
    assert_eq!(status(0, booked("1 kg")), 422);
    assert_eq!(nodes[1].ask("PUT", SCHEMA, JSON, &schema("string")).status, 200);
    assert_eq!(
        [status(0, booked("1 kg")), status(2, booked(1)), status(2, booked(true))],
        [201, 201, 422]
    );
    let removed = nodes[2].ask("DELETE", &format!("{SCHEMA}?keep_newest=true"), "", "");
    assert_eq!(removed.json(), json!({"removed": 1}));
    assert_eq!([status(2, booked("1 kg")), status(2, booked(1))], [201, 422]);
}

#[test]
fn a_removal_must_name_one_of_several_owners() {
    let node = served();
    for query in ["", "?service=mail", "?service=billing"] {
        let registered = node.ask("PUT", &format!("{SCHEMA}{query}"), JSON, &schema("integer"));
        assert_eq!(registered.status, 200, "{}", registered.text());
    }
    let remove = |query: &str| node.ask("DELETE", &format!("{SCHEMA}{query}"), "", "");
    let ambiguous = remove("");
    assert_eq!(ambiguous.code(), "T0145");
    assert!(ambiguous.text().contains("owner billing"), "{}", ambiguous.text());
    assert_eq!(remove("?owner=mail").json(), json!({"removed": 1}));
    assert_eq!(remove("?owner=*").json(), json!({"removed": 2}));
}

#[test]
fn a_wrong_emit_leaves_the_lease_open_and_a_misspelled_type_is_a_warning() {
    let node = served();
    assert_eq!(node.ask("PUT", SCHEMA, JSON, &schema("integer")).status, 200);
    assert_eq!(node.post(EVENTS, &booked(1).to_string()).json().get("warnings"), None);
    let terms =
        r#"{"topics":["users"],"types":["parcel.booked.v1"],"wait_ms":30000,"lease_ms":600000}"#;
    let lease = node.post("/v1/services/mail/lease", terms).json();
    let ack = |emit: &[Value]| {
        let emit: Vec<_> = emit.iter().map(|event| with(event.clone(), "topic", "users")).collect();
        let report = json!({"outcomes": [{"token": lease["events"][0]["token"], "outcome": "ack", "emit": emit}]});
        node.post("/v1/services/mail/report", &report.to_string())
    };
    let refused = ack(&[booked(1), booked("heavy")]);
    assert_eq!(pointers(&refused), ["#/data/grams"]);
    assert!(refused.text().contains("emit 2 of users@0: "), "{}", refused.text());

    let misspelled = with(booked(1), "type", "parcel.boked.v1");
    let warnings = json!([
        "no service handles the type parcel.boked.v1; the nearest known type is parcel.booked.v1"
    ]);
    assert_eq!(ack(&[booked(2), misspelled.clone()]).json()["warnings"], warnings);
    assert!((0..6_000).any(|_| keys(&node).len() == 3 || crate::pause()));
    assert_eq!(keys(&node), [json!("p-1"), json!("p-1"), Value::Null]);
    assert_eq!(node.post(EVENTS, &misspelled.to_string()).json()["warnings"], warnings);
    assert_eq!(node.ask("PUT", "/v1/topics/other/schemas/a.v1", JSON, "true").status, 200);
    assert!(node.get("/v1/status").text().contains("No service handles parcel.boked.v1"));

    let shown = node.get("/v1/topics/users/schemas").json();
    assert_eq!(
        (&shown["publishers"], &shown["consumers"]),
        (&json!(["http", "mail"]), &json!(["mail"]))
    );
    assert_eq!(shown["types"][0]["schemas"][0]["key"], "/id");
    let document = node.get("/v1/asyncapi").json();
    assert_eq!(
        document["operations"]["deliver.users.mail"]["messages"].as_array().unwrap().len(),
        1
    );
}

#[test]
fn a_credential_registers_schemas_only_for_its_own_topics_and_groups() {
    let node = served();
    let credential = json!({"name": "mail", "consume": {"mail": ["users"]}, "publish": ["mails"]});
    let created = node.post("/v1/credentials", &credential.to_string());
    let secret = created.json()["secret"]
        .as_str()
        .unwrap_or_else(|| panic!("{}", created.text()))
        .to_owned();
    let headers = format!("{JSON}authorization: Bearer {secret}\r\n");
    let status = |method, path: &str| node.ask(method, path, &headers, "true").status;
    assert_eq!(status("PUT", "/v1/topics/mails/schemas/sent.v1"), 200);
    assert_eq!(status("PUT", &format!("{SCHEMA}?service=mail")), 200);
    for (method, path) in [
        ("PUT", SCHEMA),
        ("PUT", &format!("{SCHEMA}?service=audit")),
        ("PUT", "/v1/topics/private/schemas/a.v1?service=mail"),
        ("DELETE", "/v1/topics/mails/schemas/sent.v1"),
        ("GET", "/v1/schemas"),
    ] {
        assert_eq!(status(method, path), 403, "{method} {path}");
    }
    assert_eq!(node.get("/v1/topics/mails/schemas").json()["publishers"], json!(["mail"]));
}
