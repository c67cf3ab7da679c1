//! Generated clients send `null`, an empty collection or nothing for an unset field. All three must mean the same.

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tidings_api as api;

use crate::common::{Answer, Served};
use crate::leases::{publish, wait_for_group};
use crate::service::{Service, column, stateful, stateless};
use crate::{EVENTS, served};

const STATE: &str = "/v1/services/mail/state?key=ann";

/// The OpenAPI document, from which the tests learn every request field.
struct Document(Value);

/// An optional field in a sample request.
struct OptionalField {
    /// A JSON Pointer to the object that contains the field.
    parent: String,
    name: String,
    /// The empty list or map, if the field is one.
    empty: Option<Value>,
}

impl Document {
    fn read() -> Self {
        Self(serde_json::from_str(include_str!("../../openapi.json")).unwrap())
    }

    fn schema(&self, name: &str) -> &Value {
        &self.0["components"]["schemas"][name]
    }

    /// Builds a value with every field set, and collects its optional fields at any depth.
    fn sample(&self, schema: &Value, at: &str, optional: &mut Vec<OptionalField>) -> Value {
        match schema_name(schema) {
            // A report keeps these as text, and later parses them as `NewEvent`.
            Some("EmittedEvent" | "AskedEvent") => return json!({}),
            Some(name) => return self.sample(self.schema(name), at, optional),
            None => {}
        }
        if let Some(variants) = schema["oneOf"].as_array() {
            let variant = variants.iter().find(|it| it["type"] != "null").unwrap();
            return self.sample(variant, at, optional);
        }
        if let Some(fields) = schema["properties"].as_object() {
            let mut object = Map::new();
            for (name, field) in fields {
                object.insert(name.clone(), self.sample(field, &format!("{at}/{name}"), optional));
                if !schema["required"].as_array().is_some_and(|it| it.contains(&json!(name))) {
                    optional.push(OptionalField {
                        parent: at.to_owned(),
                        name: name.clone(),
                        empty: empty_collection(field),
                    });
                }
            }
            return object.into();
        }
        match type_name(schema) {
            Some("object") => {
                json!({"a": self.sample(&schema["additionalProperties"], &format!("{at}/a"), optional)})
            }
            // Two items also make a header pair.
            Some("array") => {
                vec![self.sample(&schema["items"], &format!("{at}/0"), optional); 2].into()
            }
            Some("string") => {
                schema["enum"][0].as_str().or(schema["examples"][0].as_str()).unwrap_or("a").into()
            }
            Some("boolean") => true.into(),
            _ => 1.into(),
        }
    }

    /// Two outcomes with nothing set: one with only nulls, and one with empty collections too.
    fn unset_outcomes(&self) -> [Value; 2] {
        let mut nulls = json!({});
        let mut empties = json!({});
        for (name, field) in self.schema("Outcome")["properties"].as_object().unwrap() {
            nulls[name] = Value::Null;
            empties[name] = empty_collection(field).unwrap_or_default();
        }
        [nulls, empties]
    }
}

fn schema_name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

fn type_name(schema: &Value) -> Option<&str> {
    schema["type"].as_str().or(schema["type"][0].as_str())
}

fn empty_collection(schema: &Value) -> Option<Value> {
    match type_name(schema)? {
        "array" => Some(json!([])),
        "object" => Some(json!({})),
        _ => None,
    }
}

/// Parses a request body as the node does, and prints the result.
fn parsed(schema: &str, body: &Value) -> String {
    fn print<T: DeserializeOwned + Debug>(json: &str) -> String {
        let request: T =
            serde_json::from_str(json).unwrap_or_else(|error| panic!("{json}: {error}"));
        format!("{request:?}")
    }
    let json = &body.to_string();
    match schema {
        "AdvanceRequest" => print::<api::AdvanceRequest>(json),
        "CancellationRequest" => print::<api::CancellationRequest>(json),
        "DeadLetterRequest" => print::<api::DeadLetterRequest>(json),
        "DeadLetterSelection" => print::<api::SelectionRequest>(json),
        "EntriesRequest" => print::<api::EntriesRequest>(json),
        "EraseRequest" => print::<api::EraseRequest>(json),
        "ForgetRequest" => print::<api::ForgetRequest>(json),
        "ServiceLimits" => print::<api::ServiceLimits>(json),
        "LeaseRequest" => print::<api::LeaseRequest>(json),
        "LostEvents" => print::<api::LostEvents>(json),
        "MoveRequest" => print::<api::MoveRequest>(json),
        "CredentialInput" => print::<api::NewCredential>(json),
        "ExpiryInput" => print::<api::NewExpiry>(json),
        "PayloadInput" => print::<api::NewPayload>(json),
        "PermissionsInput" => print::<api::NewPermissions>(json),
        "ScheduleInput" => print::<api::NewSchedule>(json),
        "StateInput" => print::<api::NewState>(json),
        "NodeRemoval" => print::<api::NodeRemoval>(json),
        "OpenStepsRequest" => print::<api::OpenStepsRequest>(json),
        "PauseRequest" => print::<api::PauseRequest>(json),
        "RecordStepRequest" => print::<api::RecordStepRequest>(json),
        "Report" => print::<api::ReportRequest>(json),
        "ResetRequest" => print::<api::ResetRequest>(json),
        "RestartRunRequest" => print::<api::RestartRunRequest>(json),
        "RetireRequest" => print::<api::RetireRequest>(json),
        "RetryRejectedRequest" => print::<api::RetryRejectedRequest>(json),
        "RetryRequest" => print::<api::RetryRequest>(json),
        "RunSelector" => print::<api::RunSelector>(json),
        "SeekRequest" => print::<api::SeekRequest>(json),
        "TopicSettings" => print::<api::TopicSettings>(json),
        "EventInput" => {
            let mut event: api::EventBody<'_> = serde_json::from_str(json).unwrap();
            event.headers.take_if(|pairs| pairs.0.is_empty());
            format!("{event:?}")
        }
        _ => panic!("add the request type of {schema} here"),
    }
}

fn put(node: &Served, path: &str, body: &Value) -> Answer {
    node.ask("PUT", path, "content-type: application/json\r\n", &body.to_string())
}

/// Acknowledges a new event of the key `ann` with these fields, and returns the key afterwards.
fn commit(node: &Served, mail: &Service<'_>, fields: Value) -> Value {
    publish(node, &["ann"]);
    mail.lease().report(fields);
    wait_for_group(node, "lag", &json!(0));
    node.get(STATE).json()
}

#[test]
fn null_and_empty_mean_absent_in_every_optional_field_of_every_request() {
    let document = Document::read();
    let paths = document.0["paths"].as_object().unwrap().values();
    let mut n_fields = 0;
    for operation in paths.flat_map(|path| path.as_object().unwrap().values()) {
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        let Some(request) = schema_name(schema) else { continue };
        let mut optional = Vec::new();
        let sample = document.sample(schema, "", &mut optional);
        for OptionalField { parent, name, empty } in optional {
            let mut body = sample.clone();
            body.pointer_mut(&parent).unwrap().as_object_mut().unwrap().remove(&name);
            let absent = parsed(request, &body);
            // An erasure rejects an empty list, because a missing one is derived from the other.
            let empty = empty.filter(|_| request != "EraseRequest");
            for unset in empty.into_iter().chain([Value::Null]) {
                body.pointer_mut(&parent).unwrap()[&name] = unset;
                assert_eq!(parsed(request, &body), absent, "{request}{parent}/{name}");
            }
            n_fields += 1;
        }
    }
    println!("checked {n_fields} optional fields");
    assert!(n_fields > 150, "found only {n_fields} optional fields");
}

#[test]
fn only_explicit_fields_clear_state_timers_and_expiry() {
    let node = served();
    let handlers = json!([{"topic": "users"}, {"type": "tidings.timer.v1"}]);
    let mail = Service::start(&node, "mail", &json!({"state_version": 1, "handlers": handlers}));
    let fields = json!({"state": 950, "timers": {"unpaid": 600_000}, "expire_in_ms": 900_000});
    let before = commit(&node, &mail, fields);
    for unset in Document::read().unset_outcomes() {
        assert_eq!(commit(&node, &mail, unset), before);
    }
    assert_eq!(put(&node, STATE, &json!({"state": null})).status, 422);

    let key = commit(&node, &mail, json!({"cancel_expiry": true}));
    assert_eq!(column(&key["timers"], "name"), json!(["unpaid"]));
    let key = commit(&node, &mail, json!({"cancel_timers": ["unpaid"]}));
    assert_eq!(json!([key["state"], key["timers"]]), json!([950, []]));

    publish(&node, &["ann"]);
    let leased = mail.lease();
    for ambiguous in [
        json!({"timers": {"unpaid": null}}),
        json!({"timers": {"unpaid": 1}, "cancel_timers": ["unpaid"]}),
        json!({"timers_at": {"unpaid": 1}, "cancel_timers": ["unpaid"]}),
        json!({"timers_at": {"unpaid": 1}, "timers": {"unpaid": 1}}),
        json!({"expire_in_ms": 1, "cancel_expiry": true}),
        json!({"state": 1, "state_is_null": true}),
        json!({"delete_state": true, "state_is_null": true}),
        json!({"reply": 1, "reply_is_null": true}),
        json!({"maps": {"open": {"set_null": ["a"], "remove": ["a"]}}}),
    ] {
        assert_eq!(leased.try_report(ambiguous.clone()).status, 422, "{ambiguous}");
    }
    leased.report(json!({}));
}

#[test]
fn a_stateless_service_can_retry_and_ack_with_unset_fields() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateless("users"));
    for mut unset in Document::read().unset_outcomes() {
        publish(&node, &["ann"]);
        for outcome in ["retry", "ack"] {
            unset["outcome"] = outcome.into();
            mail.lease().report(unset.clone());
        }
    }
}

#[test]
fn a_null_does_not_cancel_the_expiry_of_a_credential() {
    let node = served();
    let created =
        node.post("/v1/credentials", r#"{"name":"ann","role":"viewer","expires_in_ms":600000}"#);
    assert_eq!(created.status, 201);
    let unset = json!({"expires_in_ms": null});
    assert_eq!(put(&node, "/v1/credentials/ann/expiry", &unset).status, 422);
}

/// Gson omits every `null`, so no request here contains one.
#[test]
fn null_values_round_trip_without_a_null_in_any_request() {
    let null = Some(&Value::Null);
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let event = r#"{"id":"e","type":"a.v1","key":"ann"}"#;
    assert_eq!(node.post(&format!("{EVENTS}?reply_from=mail&wait_ms=0"), event).status, 202);
    let leased = mail.lease();
    assert_eq!([leased.event.get("data"), leased.event.get("data_base64")], [null, None]);

    let steps = "/v1/services/mail/steps";
    let mut body = json!({"token": leased.event["token"]});
    node.post(&format!("{steps}/open"), &body.to_string());
    body["step"] = json!({"name": "a", "started_ms": 1, "duration_ms": 2});
    assert_eq!(node.post(steps, &body.to_string()).status, 200);
    body["step"]["result"] = 1.into();
    assert_eq!(node.post(steps, &body.to_string()).json()["step"].get("result"), null);

    leased.report(json!({
        "state_is_null": true,
        "maps": {"open": {"set_null": ["a"]}},
        "asks": [{"type": "a.v1", "timeout_ms": 1, "context_is_null": true}],
        "reply_later": {"within_ms": 600_000},
        "ticket_replies": [{"ticket": leased.event["ticket"]}],
    }));
    let answer = node.get(&format!("{EVENTS}/0/reply?reply_from=mail&id=e&wait_ms=30000"));
    assert_eq!(answer.json().get("reply"), null);
    let answers = mail.lease();
    assert_eq!(answers.event["state"].get("value"), null);
    assert_eq!(answers.event["answers"].get("context"), null);
    answers.report(json!({}));
    let page = node.post("/v1/services/mail/state/entries", r#"{"key":"ann","map":"open"}"#);
    assert_eq!(page.json()["entries"][0].get("value"), null);
}
