//! An expired credential ends like a revoked one, the status warns before that, and a rotation renews it.

use serde_json::{Value, json};
use tidings_types::credential::Expiry;
use tidings_types::layout::command::{Command, CredentialChange};
use tidings_types::name::CredentialName;

use crate::common::{Served, pause};
use crate::leases::{LEASE, ONE_EVENT, leased, publish};
use crate::roles::Person;
use crate::served;

const DAY_MS: u64 = 24 * 3_600 * 1_000;

fn expire_in(node: &Served, name: &str, lifetime_ms: Option<u64>) -> Value {
    let body =
        json!({"expires_in_ms": lifetime_ms, "cancel_expiry": lifetime_ms.is_none()}).to_string();
    let path = format!("/v1/credentials/{name}/expiry");
    node.ask("PUT", &path, "content-type: application/json\r\n", &body).json()
}

fn problems(node: &Served) -> Vec<String> {
    let status = node.get("/v1/status").json();
    let all = status["problems"].as_array().unwrap().iter();
    let own = all.filter(|it| it["kind"].as_str().unwrap().starts_with("credential_"));
    own.map(|it| it["title"].as_str().unwrap().to_owned()).collect()
}

/// The lifetime is set while the stream and the lease are open, so that no slow machine misses it.
#[test]
fn requests_streams_and_leases_end_when_time_runs_out() {
    let node = served();
    let ann = Person::new(&node, "ann", "team", Some(("mail", "users")));
    publish(&node, &["k"]);
    leased(&ann.ask(&node, &format!("POST {LEASE}"), ONE_EVENT));
    let mut ticks = ann.watch(&node).filter(|line| line.starts_with("data:"));
    assert!(ticks.next().is_some());

    let expires_at = expire_in(&node, "ann", Some(500))["expires_at"].take();
    assert!(ticks.nth(30).is_none());
    assert_eq!(leased(&node.post(LEASE, ONE_EVENT)).1.0, 0, "another client gets the event");
    for request in ["GET /v1/status", "GET /v1/topics", "POST /v1/topics/users/events"] {
        let refusal = ann.ask(&node, request, "");
        assert_eq!(refusal.status, 401, "{request}");
        let reason = format!("expired at {}", expires_at.as_str().unwrap());
        assert!(refusal.text().contains(&reason), "{}", refusal.text());
    }
    assert_eq!(expire_in(&node, "ann", None)["expires_at"], Value::Null);
    assert_eq!(ann.ask(&node, "GET /v1/topics", "").status, 200);
}

#[test]
fn the_status_warns_before_the_expiry_and_a_rotation_renews_the_lifetime() {
    let node = served();
    let now_ms = node.admin.node().wall_ms();
    // Nodes distrust a jump of their clock, so the credential gets older instead.
    let set_age = |n_days: u64| {
        let expiry = Expiry::after(now_ms - n_days * DAY_MS, 90 * DAY_MS);
        let name = CredentialName::new("ann").unwrap();
        let change = CredentialChange::SetExpiry(Some(expiry));
        let changing = node.admin.node().run(Command::ChangeCredential { name, change });
        node.services_runtime.block_on(changing).unwrap();
    };
    let wait_for_problems = |expected: &[&str]| {
        assert!(
            (0..3_000).any(|_| problems(&node) == expected || pause()),
            "{:?}",
            problems(&node)
        );
    };
    let ann = Person::with(&node, "ann", json!({"role": "viewer", "expires_in_ms": 90 * DAY_MS}));
    let first_end = ann.ask(&node, "GET /v1/whoami", "").json()["expires_at"].take();
    assert!(first_end.is_string() && problems(&node).is_empty());

    set_age(75);
    assert!(problems(&node).is_empty());
    set_age(77);
    wait_for_problems(&["Credential ann expires soon"]);
    assert_eq!(ann.ask(&node, "GET /v1/topics", "").status, 200);
    set_age(91);
    wait_for_problems(&["Credential ann has expired"]);
    assert_eq!(ann.ask(&node, "GET /v1/topics", "").status, 401);

    let keep_old = json!({"keep_old_ms": DAY_MS}).to_string();
    let rotated = node.post("/v1/credentials/ann/rotate", &keep_old).json();
    assert!(rotated["expires_at"].as_str() >= first_end.as_str());
    wait_for_problems(&[]);
    assert_eq!(ann.ask(&node, "GET /v1/topics", "").status, 401, "the old secret stays expired");
    let renewed = format!("authorization: Bearer {}\r\n", rotated["secret"].as_str().unwrap());
    assert_eq!(node.ask("GET", "/v1/topics", &renewed, "").status, 200);
}
