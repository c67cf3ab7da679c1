//! The entries of a key commit with its ack, and are read by name or by range at any node.

use serde_json::{Value, json};
use tidings_types::limits::{
    KEY_BYTES_MAX, STATE_BYTES_MAX, STORE_PAGE_BYTES_MAX, STORE_PAGE_ITEMS_MAX,
};

use crate::common::{Answer, Served};
use crate::leases::{publish, wait_for_group};
use crate::roles::Person;
use crate::served;
use crate::service::{Service, column, stateful, stateless};

const ENTRIES: &str = "/v1/services/mail/state/entries";

/// Reads the map `open` of the key `ann`, unless the fields name others.
fn read(node: &Served, fields: &Value) -> Answer {
    let mut body = json!({"key": "ann", "map": "open"});
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    node.post(ENTRIES, &body.to_string())
}

/// Lets the key `ann` handle an event with an ack of these fields. Returns the `state` that came with the event.
fn commit(node: &Served, mail: &Service<'_>, fields: Value) -> Value {
    publish(node, &["ann"]);
    let leased = mail.lease();
    leased.report(fields);
    wait_for_group(node, "lag", &json!(0));
    leased.event["state"].clone()
}

#[test]
fn entries_are_read_by_names_and_ranges_with_the_state_of_their_moment() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let open = json!({"version": 2, "set": {"a": 1, "b/1": null, "b/2": [3], "c": 4}});
    let maps = json!({"open": open, "other": {"set": {"a": 5}}});
    assert_eq!(commit(&node, &mail, json!({"state": 7, "maps": maps})), json!({"version": 1}));
    let mut missing: Vec<_> = (0..100).map(|number| format!("missing {number}")).collect();
    missing.push("c".to_owned());
    for (fields, names, more) in [
        (json!({}), json!(["a", "b/1", "b/2", "c"]), false),
        (json!({"names": ["c", "x", "a"]}), json!(["c", "a"]), false),
        (json!({"names": missing}), json!(["c"]), false),
        (json!({"limit": 2}), json!(["a", "b/1"]), true),
        (json!({"from": "b/1\u{0}", "to": "c"}), json!(["b/2"]), false),
        (json!({"reverse": true, "to": "c", "limit": 2}), json!(["b/2", "b/1"]), true),
        (json!({"prefix": "b/", "reverse": true}), json!(["b/2", "b/1"]), false),
        (json!({"prefix": "b/", "from": "b/2", "to": "z"}), json!(["b/2"]), false),
        (json!({"from": "c", "to": "a"}), json!([]), false),
        (json!({"limit": 0}), json!([]), false),
    ] {
        let page = read(&node, &fields).json();
        assert_eq!(column(&page["entries"], "name"), names, "{fields}");
        assert_eq!(
            json!([page["more"], page["count"], page["state"]]),
            json!([more, 4, null]),
            "{fields}"
        );
    }
    let page = read(&node, &json!({"names": ["b/1"], "with_state": true})).json();
    assert_eq!(page["entries"], json!([{"name": "b/1", "version": 2, "value": null}]));
    assert_eq!(page["state"], json!({"version": 1, "value": 7}));
    let shown = node.get("/v1/services/mail/state?key=ann").json();
    assert_eq!(column(&shown["maps"], "entries"), json!([4, 1]));

    let maps = json!({"open": {"remove": ["a", "x"]}, "other": {"clear": true, "set": {"b": 6}}});
    let state = commit(&node, &mail, json!({"maps": maps}));
    assert_eq!(
        [&state["revision"], &state["maps"]],
        [&page["revision"], &json!({"open": 4, "other": 1})]
    );
    assert_eq!(read(&node, &json!({})).json()["count"], 3);
    assert_eq!(
        column(&read(&node, &json!({"map": "other"})).json()["entries"], "name"),
        json!(["b"])
    );

    commit(&node, &mail, json!({"delete_state": true, "maps": {"open": {"set": {"new": 1}}}}));
    assert_eq!(column(&read(&node, &json!({})).json()["entries"], "name"), json!(["new"]));
    commit(&node, &mail, json!({"delete_state": true}));
    let empty = json!({"entries": [], "more": false, "count": 0, "revision": null});
    assert_eq!(read(&node, &json!({})).json(), empty);
}

#[test]
fn a_handler_reads_only_the_revisions_of_its_run_at_every_node() {
    let nodes = Served::start_cluster();
    let mail = Service::start(&nodes[0], "mail", &stateful());
    let set = |value: u32| json!({"maps": {"open": {"set": {"a": value}}}});
    commit(&nodes[0], &mail, set(1));
    let delivered = commit(&nodes[0], &mail, set(2))["revision"].take();
    for node in &nodes {
        let page = read(node, &json!({"revision": delivered, "changes": 1})).json();
        assert_eq!(page["count"], 1, "{page}");
        // A read without a revision lets this node catch up.
        assert_eq!(read(node, &json!({})).json()["entries"][0]["value"], 2);
        assert_eq!(read(node, &json!({"revision": delivered})).code(), "T0317");
    }
    assert_eq!(nodes[0].ask("DELETE", "/v1/services/mail/state?key=ann", "", "").status, 200);
    for node in &nodes {
        assert_eq!(read(node, &json!({})).json()["count"], 0);
        assert_eq!(read(node, &json!({"revision": delivered, "changes": 9})).code(), "T0317");
    }
}

/// The read of a handler needs no leader. A query must not pass old entries off as the newest.
#[test]
fn a_node_without_a_leader_answers_only_for_the_revision_that_it_has() {
    let mut nodes = Served::start_cluster();
    let node = nodes.swap_remove(nodes.iter().position(|it| !it.admin.node().is_leader()).unwrap());
    let mail = Service::start(&node, "mail", &stateful());
    commit(&node, &mail, json!({"maps": {"open": {"set": {"a": 1}}}}));
    let revision = read(&node, &json!({})).json()["revision"].take();
    drop(nodes);
    assert_eq!(read(&node, &json!({"revision": revision})).json()["entries"][0]["value"], 1);
    std::thread::scope(|scope| {
        for fields in [json!({}), json!({"revision": "0".repeat(32)})] {
            let node = &node;
            scope.spawn(move || assert_eq!(read(node, &fields).code(), "T0305", "{fields}"));
        }
    });
}

#[test]
fn a_page_ends_at_its_size_and_a_too_large_entry_pauses_its_key() {
    let node = served();
    let mail = Service::start(&node, "mail", &stateful());
    let value = "x".repeat(STORE_PAGE_BYTES_MAX * 2 / 3);
    commit(&node, &mail, json!({"maps": {"open": {"set": {"a": value, "b": value, "c": 1}}}}));
    for fields in [json!({}), json!({"names": ["a", "b", "c"]})] {
        let page = read(&node, &fields).json();
        assert_eq!(column(&page["entries"], "name"), json!(["a", "b"]));
        assert_eq!(page["more"], true);
    }

    let set = json!({"d": 1, "e": "x".repeat(STATE_BYTES_MAX)});
    publish(&node, &["ann"]);
    mail.lease().report(json!({"state": 1, "maps": {"open": {"set": set}}}));
    wait_for_group(&node, "paused_events", &json!(1));
    let error = node.get("/v1/services/mail").json()["last_error"].take();
    assert!(error.as_str().unwrap().contains(r#"the entry "e" of the map open"#), "{error}");
    let page = read(&node, &json!({"from": "d", "with_state": true})).json();
    assert_eq!(json!([page["entries"], page["count"], page["state"]]), json!([[], 3, null]));
}

#[test]
fn wrong_reads_and_writes_are_refused() {
    let node = served();
    assert_eq!(read(&node, &json!({})).code(), "T0307");
    let mail = Service::start(&node, "mail", &stateful());
    for fields in [
        json!({"names": ["a"], "prefix": "a"}),
        json!({"names": vec!["a"; STORE_PAGE_ITEMS_MAX + 1]}),
        json!({"limit": STORE_PAGE_ITEMS_MAX + 1}),
        json!({"revision": "7"}),
        json!({"map": ""}),
        json!({"map": "m".repeat(300)}),
        json!({"key": "k".repeat(KEY_BYTES_MAX + 1)}),
    ] {
        assert_eq!(read(&node, &fields).code(), "T0203", "{fields}");
    }
    let plain = Service::start(&node, "plain", &stateless("users"));
    publish(&node, &["ann"]);
    let both = json!({"maps": {"open": {"set": {"a": 1}, "remove": ["a"]}}});
    assert_eq!(mail.lease().try_report(both).code(), "T0203");
    assert_eq!(
        plain.lease().try_report(json!({"maps": {"open": {"clear": true}}})).code(),
        "T0203"
    );
}

#[test]
fn a_read_of_entries_leaves_no_audit_record() {
    let node = served();
    Service::start(&node, "mail", &stateful());
    let ann = Person::new(&node, "ann", "admin", None);
    assert_eq!(ann.ask(&node, &format!("POST {ENTRIES}"), r#"{"key":"k","map":"m"}"#).status, 200);
    let audit = node.get("/v1/topics/tidings.audit/events");
    assert!(audit.text().contains("create credential") && !audit.text().contains("read entries"));
}
