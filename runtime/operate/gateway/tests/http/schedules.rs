//! Operators set, run and remove cron schedules, and wrong schedules are refused with advice.

use serde_json::{Value, json};

use crate::common::{Answer, Served};
use crate::leases::LEASE;
use crate::served;

const JSON: &str = "content-type: application/json\r\n";
const REPORT: &str = "/v1/schedules/report";

/// Sets a schedule that is due once in 28 years, with these further fields.
fn set(node: &Served, path: &str, fields: &Value) -> Answer {
    let mut body = json!({"cron": "0 2 * FEB MON#5", "zone": "Asia/Tokyo", "topic": "reports", "type": "due.v1"});
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    node.ask("PUT", path, JSON, &body.to_string())
}

#[test]
fn an_operator_sets_runs_and_removes_a_schedule() {
    let node = served();
    let fields = json!({"data": {"pages": 3}});
    let first = set(&node, REPORT, &fields).json();
    assert!(first["next_at"].as_str().unwrap().ends_with("-02-29T02:00:00+09:00"), "{first}");
    assert_eq!(set(&node, REPORT, &fields).json(), first);

    let run = node.post(&format!("{REPORT}/run"), "{}").json();
    assert_eq!((&run["next_at"], &run["last_tick"]["offset"]), (&first["next_at"], &json!(0)));
    let tick = &node.get("/v1/topics/reports/events?from=0").json()["events"][0];
    assert_eq!(
        json!([tick["type"], tick["key"], tick["data"]]),
        json!(["due.v1", "report", {"pages": 3}])
    );

    let paths = [
        "/v1/topics/reports?dry_run=true",
        "/v1/topics/reports",
        REPORT,
        REPORT,
        "/v1/topics/reports",
    ];
    assert_eq!(
        paths.map(|path| node.ask("DELETE", path, "", "").status),
        [409, 409, 200, 404, 200]
    );
    assert_eq!(node.post(&format!("{REPORT}/run"), "{}").status, 404);
}

#[test]
fn removing_a_topic_names_its_schemas_with_and_without_a_dry_run() {
    let node = served();
    node.ask("PUT", "/v1/topics/reports/schemas/strict.v1", JSON, r#"{"required":["pages"]}"#);
    for path in ["/v1/topics/reports?dry_run=true", "/v1/topics/reports"] {
        let removed = node.ask("DELETE", path, "", "").json();
        assert_eq!(removed["also_discards"], json!([{"kind": "schemas", "count": 1}]));
    }
}

#[test]
fn a_wrong_schedule_is_refused_with_its_reason() {
    let node = served();
    let schema =
        node.ask("PUT", "/v1/topics/reports/schemas/strict.v1", JSON, r#"{"required":["pages"]}"#);
    assert_eq!(schema.status, 200);
    let lease = |handler| node.post(LEASE, &json!({"plan": {"handlers": [handler]}}).to_string());
    for (answer, status, reason) in [
        (set(&node, REPORT, &json!({"cron": "0/15 * * * *"})), 422, "*/15 * * * *"),
        (set(&node, REPORT, &json!({"zone": "Tokio"})), 422, "Asia/Tokyo"),
        (set(&node, REPORT, &json!({"type": "strict.v1"})), 422, "pages"),
        (set(&node, REPORT, &json!({"data": "x".repeat(1_024)})), 422, "exceeds 1024 bytes"),
        (set(&node, REPORT, &json!({"topic": "tidings.schedules.mail"})), 403, "is closed"),
        (set(&node, "/v1/schedules/mail.report", &json!({})), 422, "belongs to a service"),
        (lease(json!({"schedule": {"name": "a", "cron": "0 0 2 * * ?"}})), 422, "0 2 * * *"),
        (lease(json!({"schedule": {"name": "a.b", "cron": "@daily"}})), 422, "its name"),
        (lease(json!({"topic": "tidings.schedules"})), 422, "with a schedule"),
    ] {
        assert!(answer.status == status && answer.text().contains(reason), "{}", answer.text());
    }
    assert_eq!(node.get("/v1/schedules").json(), json!([]));
    assert_eq!(node.get("/v1/services/mail").status, 404);
}
