//! What workflows need from outcomes: checkpoints, emitted dead letters, and reserved maps that outlive a state.

use serde_json::{Value, json};

use crate::common::{Served, pause};
use crate::leases::{publish, wait_for_group};
use crate::served;
use crate::service::{Service, column, stateful, stateless};

const STATE: &str = "/v1/services/mail/state?key=ann";
const DEAD: &str = "/v1/services/mail/dead";
const JOURNAL: &str = "tidings.journal";

fn with_timers() -> Value {
    let handlers = json!([
        {"topic": "users", "type": "a.v1"},
        {"type": "tidings.timer.v1"},
        {"type": "tidings.workflow.timer.v1"},
    ]);
    json!({"state_version": 1, "handlers": handlers})
}

fn commit(node: &Served, mail: &Service<'_>, fields: Value) {
    publish(node, &["ann"]);
    mail.lease().report(fields);
    wait_for_group(node, "lag", &json!(0));
}

/// The names in one of `ann`'s maps.
fn names(node: &Served, map: &str) -> Value {
    let body = json!({"key": "ann", "map": map}).to_string();
    column(&node.post("/v1/services/mail/state/entries", &body).json()["entries"], "name")
}

/// Lets `ann`'s state expire. The node handles an expiry only while a lease request waits.
fn expire(node: &Served, mail: &Service<'_>) {
    publish(node, &["ann"]);
    mail.lease().report(json!({"expire_in_ms": 0}));
    let request = json!({"client": {"id": "mail"}, "plan": with_timers(), "wait_ms": 100});
    assert!((0..600).any(|_| {
        node.post("/v1/services/mail/lease", &request.to_string());
        node.get(STATE).json()["version"].is_null()
    }));
}

fn erase(node: &Served) {
    let mut request = json!({"keys": ["ann"], "topics": ["users"]});
    loop {
        let answer = node.post("/v1/erasures", &request.to_string());
        if answer.status != 202 {
            return assert_eq!(answer.status, 200, "{}", answer.text());
        }
        request["cursor"] = answer.json()["cursor"].take();
    }
}

fn dead_letter(id: &str) -> Value {
    json!({"id": id, "type": "a.v1", "data": [7], "headers": {"h": "v"}, "error": "no run started"})
}

#[test]
fn only_an_erasure_removes_reserved_maps_and_timers() {
    let node = served();
    let mail = Service::start(&node, "mail", &with_timers());
    let timers = json!({"tidings.wake": 600_000});
    commit(&node, &mail, json!({"maps": {JOURNAL: {"set": {"page": 1}}}, "timers": timers}));
    let deletions: [&dyn Fn(); 3] = [
        &|| commit(&node, &mail, json!({"delete_state": true})),
        &|| expire(&node, &mail),
        &|| assert_eq!(node.ask("DELETE", STATE, "", "").status, 200),
    ];
    for (number, delete) in deletions.into_iter().enumerate() {
        let name = number.to_string();
        let maps = json!({"own": {"set": {&name: 1}}});
        commit(&node, &mail, json!({"state": 1, "maps": maps, "timers": {"own": 600_000}}));
        assert_eq!(names(&node, "own"), json!([name]));
        delete();
        assert_eq!(node.get(STATE).json()["version"], Value::Null);
        assert_eq!([names(&node, "own"), names(&node, JOURNAL)], [json!([]), json!(["page"])]);
        assert_eq!(column(&node.get(STATE).json()["timers"], "name"), json!(["tidings.wake"]));
    }
    erase(&node);
    assert_eq!(node.get(STATE).status, 404);
    commit(&node, &mail, json!({"maps": {JOURNAL: {"set": {"new": 1}}}}));
    assert_eq!(names(&node, JOURNAL), json!(["new"]));
}

#[test]
fn a_checkpoint_stores_entries_and_redelivers_its_timer_under_the_same_attempt() {
    let node = served();
    let mail = Service::start(&node, "mail", &with_timers());
    publish(&node, &["ann"]);
    mail.lease().report(json!({"state": 1, "timers": {"now": 0}}));
    let mut leased = mail.lease();
    let id = leased.event["id"].clone();
    for number in 1..=3 {
        let maps = json!({JOURNAL: {"set": {number.to_string(): 1}}});
        let with_state = json!({"outcome": "checkpoint", "maps": maps, "state": 2});
        for wrong in [json!({"outcome": "checkpoint"}), with_state] {
            assert_eq!(leased.try_report(wrong).code(), "T0203");
        }
        leased.report(json!({"outcome": "checkpoint", "maps": maps}));
        leased = mail.lease();
        let event = &leased.event;
        assert_eq!(
            json!([event["id"], event["attempt"], event["state"]["value"]]),
            json!([id, 1, 1])
        );
        assert_eq!(event["state"]["maps"][JOURNAL], number);
    }
    leased.report(json!({}));
    wait_for_group(&node, "lag", &json!(0));
    assert_eq!(names(&node, JOURNAL), json!(["1", "2", "3"]));
}

#[test]
fn emitted_dead_letters_survive_a_restart_and_can_be_redriven_and_erased() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    commit(&node, &mail, json!({"dead_letters": [dead_letter("first"), dead_letter("second")]}));
    let node = node.restart();
    let listed = node.get(DEAD).json()["dead_letters"].take();
    assert_eq!(column(&column(&listed, "event"), "id"), json!(["first", "second"]));
    assert_eq!(listed[0]["message"], "no run started");

    let mail = Service::start(&node, "mail", &stateful());
    assert_eq!(node.post(&format!("{DEAD}/redrive"), r#"{"all":true}"#).json()["redriven"], 2);
    let first = mail.lease();
    assert_eq!(
        json!(["topic", "id", "key", "data", "headers"].map(|field| &first.event[field])),
        json!(["tidings.timers.mail", "first", "ann", [7], [["h", "v"]]])
    );
    first.report(json!({}));
    mail.lease().report(json!({"dead_letters": [dead_letter("third")]}));
    assert!((0..6_000).any(|_| node.get(DEAD).text().contains("third") || pause()));
    erase(&node);
    assert_eq!(node.get(DEAD).json()["dead_letters"], json!([]));
}

#[test]
fn an_ack_waits_while_the_dead_letter_quota_is_full() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let set_quota = |size: &str| {
        let body = json!({"dead_letter_bytes": size}).to_string();
        let answer =
            node.ask("PUT", "/v1/services/mail", "content-type: application/json\r\n", &body);
        assert_eq!(answer.status, 200, "{}", answer.text());
    };
    set_quota("1MiB");
    let mut large = dead_letter("e");
    large["data"] = "x".repeat(200_000).into();
    let mut ack = json!({"dead_letters": vec![large; 3]});
    commit(&node, &mail, ack.clone());
    ack["state"] = 1.into();
    publish(&node, &["ann"]);
    mail.lease().report(ack.clone());
    let again = mail.lease();
    assert_eq!(again.event["state"].get("value"), None);
    set_quota("default");
    again.report(ack);
    wait_for_group(&node, "lag", &json!(0));
    assert_eq!(node.get(&format!("{DEAD}?limit=1")).json()["more"], 5);
}

#[test]
fn emitted_dead_letters_need_a_stateful_service_and_cannot_forge_answers() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let plain = Service::start(&node, "plain", &stateless("users"));
    publish(&node, &["ann"]);
    let forged = json!({"id": "e", "type": "tidings.answers.a.v1", "error": ""});
    for (service, dead_letter, why) in
        [(mail, forged, "reserved"), (plain, dead_letter("e"), "stateful")]
    {
        let answer = service.lease().try_report(json!({"dead_letters": [dead_letter]}));
        assert!(answer.text().contains(why), "{}", answer.text());
    }
}
