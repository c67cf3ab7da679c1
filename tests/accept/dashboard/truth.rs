//! The dashboard must show and send the real data: payloads, results, keys, lines and problems.

use serde_json::json;

use crate::dashboard::{NARROW, WIDE, start_demo};
use crate::harness::*;

const USER: &str = "01890a5d-ac96-774b-bcce-b302099a8057";
/// Fields that would not survive a round trip through JavaScript's values.
const FRAGILE: &str = r#""account":1234567890123456789,"rate":2.0,"size":1e3,"zero":-0,"2":"b","1":"a","twice":1,"twice":2,"text":"\u00e9\/  \"}","data":{"events":[]}"#;

/// Runs a check on a demo without traffic.
fn with_demo(check: impl FnOnce(&mut Browser, &Node)) {
    let mut browser = Browser::start();
    let demo = start_demo("--rate 0");
    check(&mut browser, &demo);
    // The browser also logs each response with the status 404.
    browser.errors.retain(|error| !error.contains("status of 404"));
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}

/// Returns the id of the event.
fn publish(demo: &Node, topic: &str, kind: &str, key: &str, data: &str) -> String {
    let stored =
        demo.command("-o json publish").args([topic, data, "--type", kind, "--key", key]).json();
    stored["id"].as_str().expect("it has an id").to_owned()
}

/// The body of a response, as the node sent it.
fn fetch(browser: &mut Browser, path: &str) -> String {
    let text = browser.evaluate(&format!("fetch({}).then((it) => it.text())", json!(path)));
    text.as_str().expect("it is text").to_owned()
}

fn field(browser: &mut Browser, selector: &str, property: &str) -> String {
    let field = format!("document.querySelector({})?.{property}", json!(selector));
    browser.wait_for(&field);
    browser.evaluate(&field).as_str().expect("it is text").to_owned()
}

/// The payload that the dead letter had must come back byte for byte, except for the typed change.
#[test]
#[ignore = "acceptance"]
fn an_edit_changes_only_what_was_typed() {
    with_demo(|browser, demo| {
        let dense = format!(r#"{{"user_id":"{USER}","email":"nobody","name":"Ada",{FRAGILE}}}"#);
        for (offset, data) in [dense.clone(), dense.replace(",\"", ",\n\t\"")].iter().enumerate() {
            publish(demo, "users", "user.signed_up.v1", USER, data);
            browser.open(&demo.page(&format!("/dead/notifications/users/{offset}")), WIDE);
            let edited = field(browser, "textarea", "value").replace("nobody", "still nobody");
            browser.fill("textarea", &edited);
            browser.wait_for_text("tidings dead edit");
            let command = field(browser, ".sheet .command", "textContent");
            browser.picture(&format!("dead-letter-edited-{offset}"));
            browser.click("button", "Save and redrive");
            browser.wait_for_text("1 event redriven");
            // The address is still wrong, so the event comes back with the error that its handler
            // got.
            browser.open(&demo.page(&format!("/dead/notifications/users/{offset}")), WIDE);
            browser.wait_for_text("As published");
            let stored = fetch(browser, &format!("/v1/services/notifications/dead/users/{offset}"));
            let expected = data.replace("nobody", "still nobody");
            assert!(stored.contains(&expected), "{stored}");
            assert!(command.contains(&expected), "{command}");
            browser.wait_for_text(FRAGILE);
        }
    });
}

#[test]
#[ignore = "acceptance"]
fn payloads_are_shown_and_published_as_they_were_sent() {
    with_demo(|browser, demo| {
        demo.printed("topic create values");
        let id = publish(demo, "values", "null.v1", "k", "null");
        browser.open(&demo.page(&format!("/events/{id}")), WIDE);
        assert_eq!(field(browser, "pre.data", "textContent"), "null");

        let data = format!("{{{FRAGILE}}}");
        let id = publish(demo, "values", "fragile.v1", "k", &data);
        browser.open(&demo.page(&format!("/events/{id}")), WIDE);
        let shown = field(browser, "pre.data", "textContent");
        let joined: String = shown.lines().map(str::trim_start).collect();
        assert_eq!(joined.replace("\": ", "\":"), data);
        browser.open(&demo.page("/topics/values"), WIDE);
        browser.wait_for_text(&data);

        // The dialog offers the last event of the topic.
        browser.click("button", "Publish an event");
        assert!(field(browser, "dialog .command", "textContent").contains(&data));
        browser.picture("publish");
        browser.click("dialog button", "Publish");
        browser.wait_for_text("Stored as values@2");
        let stored = fetch(browser, "/v1/topics/values/events?from=2");
        assert!(stored.contains(&data), "{stored}");
    });
}

/// An offset above 2^53 must reach the node, and come back from it, with all its digits.
#[test]
#[ignore = "acceptance"]
fn big_offsets_keep_their_digits() {
    const OFFSET: &str = "9007199254740993";
    with_demo(|browser, demo| {
        browser.open(&demo.page("/services/notifications"), WIDE);
        browser.click("button", "Seek");
        browser.fill("dialog input", OFFSET);
        browser.wait_for("document.querySelector('dialog p.warn')?.textContent.includes('900719')");
        let refusal = field(browser, "dialog p.warn", "textContent");
        assert!(refusal.contains(OFFSET), "{refusal}");
        let round_trip = format!(
            "Promise.all([import('./json.js'), import('./format.js')]).then(([json, format]) => {{
                const event = json.parseResponse('{{\"offset\":{OFFSET}}}');
                return [format.position('t', event), json.stringify(event)];
            }})"
        );
        let expected = json!([format!("t@{OFFSET}"), format!("{{\"offset\":{OFFSET}}}")]);
        assert_eq!(browser.evaluate(&round_trip), expected);
    });
}

#[test]
#[ignore = "acceptance"]
fn an_ignored_event_is_never_called_handled() {
    with_demo(|browser, demo| {
        let id = publish(demo, "users", "user.misspelled.v1", USER, "{}");
        browser.open(&demo.page(&format!("/events/{id}")), WIDE);
        browser.wait_for("document.querySelector('h1 + span').textContent.includes('all 3')");
        assert_eq!(field(browser, "h1 + span", "textContent"), "ignored by all 3 services");
        assert_eq!(field(browser, "h1 + span", "className"), "soft");
        browser.picture("event-ignored");
        assert!(demo.command("event show").arg(&id).text().contains("notifications: ignored"));

        // Rates cover ten seconds, which a busy machine may need for a page.
        for page in ["/", "/services/notifications"] {
            browser.open(&demo.page(page), WIDE);
            browser.wait_for("document.querySelector('.service, .facts')");
            publish(demo, "users", "user.misspelled.v1", USER, "{}");
            browser.wait_for_text("no handler for the type");
            browser.picture(&format!("ignored{}", page.replace('/', "-")));
        }
        assert!(field(browser, ".facts", "innerText").starts_with("Handled\n0/s\nIgnored"));
        browser.open(&demo.page("/"), WIDE);
        browser.wait_for("document.querySelectorAll('.latest .result.ignored').length === 9");
        assert!(!field(browser, ".band", "innerText").contains("each"), "a handler time is shown");

        // These events arrive between two updates of the page, and the list must not leave one out.
        let line = json!({ "type": "user.misspelled.v1", "key": USER, "data": {} });
        demo.publish_all("users", [&line; 3]).unwrap();
        browser.wait_for("document.querySelectorAll('.latest .result.ignored').length === 18");
        browser.picture("latest-events");
    });
}

/// The outcome must outlive the discarded dead letter.
#[test]
#[ignore = "acceptance"]
fn an_event_that_an_operator_gave_up_is_never_called_handled() {
    with_demo(|browser, demo| {
        demo.printed("service pause notifications");
        let data = json!({ "user_id": USER, "email": "ada@example.org", "name": "Ada" });
        let id = publish(demo, "users", "user.signed_up.v1", USER, &data.to_string());
        demo.command("service dead-letter notifications users@0 --reason").arg("she left").text();
        browser.open(&demo.page("/dead"), WIDE);
        browser.wait_for_text("notifications: dead-lettered by an operator");
        demo.printed("dead discard notifications users@0");
        browser.open(&demo.page(&format!("/events/{id}")), WIDE);
        browser.wait_for_text("dead-lettered in notifications; handled by ");
        browser.picture("event-discarded");
    });
}

/// Adds two problems of kinds that do not exist to each tick.
const NEW_PROBLEMS: &str = "import('./store.js').then(({ state }) => {
    const problems = [
        { severity: 'critical', kind: 'on_fire', title: 'n1 is on fire', node: 'n1', error: 'smoke at 451 F',
          detail: 'Run `tidings node drain n1` first.', command: 'tidings extinguish n1' },
        { severity: 'warning', kind: 'too_cold', title: 'analytics is cold', base_service: 'analytics',
          detail: 'Warm it.', command: '' },
    ];
    let tick = state.tick;
    Object.defineProperty(state, 'tick', { get: () => tick, set: (next) => { tick = { ...next, problems }; } });
})";

/// Every problem that the node reports must be readable in full, with its command.
#[test]
#[ignore = "acceptance"]
fn problems_of_unknown_kinds_are_shown_in_full() {
    with_demo(|browser, demo| {
        for (size, look) in [("wide", WIDE), ("narrow", NARROW)] {
            browser.open(&demo.page("/"), look);
            browser.wait_for_text("All events are handled");
            browser.evaluate(NEW_PROBLEMS);
            browser.wait_for_text("n1 is on fire.");
            browser.picture(&format!("new-problem-map-{size}"));
            browser.click("a", "Show details");
            browser.wait_for_text("Workers by node");
            let page = field(browser, "main", "innerText");
            for text in
                ["smoke at 451 F", "Run tidings node drain n1 first", "tidings extinguish n1"]
            {
                assert!(page.contains(text), "no {text:?} in {page}");
            }
            browser.picture(&format!("new-problem-cluster-{size}"));
            browser.click("td a", "analytics");
            browser.wait_for_text("Warm it.");
            assert_eq!(field(browser, "h1 + span", "textContent"), "too cold");
        }
    });
}

#[test]
#[ignore = "acceptance"]
fn a_topic_shows_its_types_with_their_schemas_and_consumers() {
    with_demo(|browser, demo| {
        for (size, look) in [("wide", WIDE), ("narrow", NARROW)] {
            browser.open(&demo.page("/topics/users"), look);
            browser.wait_for_text("for analytics, notifications, users");
            let summary = field(browser, ".types summary", "textContent");
            assert!(summary.contains("validated against the schema from"), "{summary}");
            browser.evaluate("document.querySelector('.types details').open = true");
            browser.wait_for_text("\"x-key\": \"/user_id\"");
            browser.picture(&format!("types-{size}"));
        }
    });
}

/// A group starts after an erasure, and its cluster is then restored from a backup.
#[test]
#[ignore = "acceptance"]
fn a_restore_and_the_missing_events_of_a_group_are_shown() {
    let mut old = Node::started(tidings("serve"));
    old.run("topic create orders");
    for key in ["ann", "bob", "ann"] {
        publish(&old, "orders", "a.v1", key, "{}");
    }
    old.run("erase --topic * --key ann");
    let lease = json!({"topics": ["orders"], "wait_ms": 30_000});
    old.post("/v1/services/audit/lease", "application/json", lease.to_string()).unwrap();
    becomes(secs(30), json!(2), || {
        old.json("/v1/services/audit")["subscriptions"][0]["missing"].clone()
    });
    let backups = old.folder.join("backups");
    old.command("backup").arg(&backups).text();
    old.kill();
    let mut new = Node::new();
    tidings("backup restore").arg(&backups).arg("--data").arg(&new.data).text();
    new.start(tidings("serve"));

    let mut browser = Browser::start();
    browser.open(&new.page("/cluster"), WIDE);
    let status = new.json("/v1/status");
    for name in ["from_cluster", "erasures_known_until"] {
        browser.wait_for_text(status["restored"][name].as_str().expect("it is text"));
    }
    browser.picture("restored");
    browser.click("td a", "audit");
    browser.wait_for_text("Some events are missing");
    assert_eq!(field(&mut browser, ".intro + table td:last-child", "textContent"), "2");
    browser.picture("missing-events");
}

mod slow {
    use super::*;

    /// Enter comes at once, before the node has said which kind of name the text is.
    #[test]
    #[ignore = "slow"]
    fn enter_on_a_key_opens_its_events() {
        with_demo(|browser, demo| {
            let search = |browser: &mut Browser, text: &str| {
                browser.open(&demo.page("/cluster"), WIDE);
                browser.wait_for_text("Workers by node");
                browser.press(&["/"]);
                browser.fill("dialog input", text);
                browser.press(&["Enter"]);
            };
            demo.printed("topic create parcels");
            // One key looks like an id, one is a part of other names, and one needs escaping.
            for key in [USER, "s", "Shop/7 #ä%"] {
                publish(demo, "parcels", "parcel.booked.v1", key, "{}");
                let id = publish(demo, "users", "user.seen.v1", key, "{}");
                publish(
                    demo,
                    "parcels",
                    "parcel.other.v1",
                    "other",
                    &json!({ "of": key }).to_string(),
                );
                search(browser, key);
                browser.wait_for_text("2 events, newest first");
                assert_eq!(field(browser, "h1", "textContent"), format!("Key {key}"));
                browser.picture("key");
                search(browser, &id);
                browser.wait_for("document.querySelector('h1').textContent === 'user.seen.v1'");
            }
            // A key that the dialog has not found is taken for an id at first.
            browser.open(&demo.page(&format!("/events/{USER}")), WIDE);
            browser.wait_for_text("2 events, newest first");
            search(browser, &USER.replace('a', "b"));
            browser.wait_for_text("This event was not found.");
        });
    }

    #[test]
    #[ignore = "slow"]
    fn lines_never_run_through_boxes() {
        with_demo(|browser, demo| {
            browser.open(&demo.page("/cluster"), WIDE);
            browser.wait_for_text("Workers by node");
            let check = include_str!("map-geometry.js").trim_end().trim_end_matches(';');
            let wrong = browser.evaluate(&format!("import('./layout.js').then({check}\n)"));
            assert_eq!(wrong, json!([]));
        });
    }
}
