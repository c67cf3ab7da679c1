//! Commands, metrics and the dashboard of a real node show the maps of keys, their asks, and the answers.

use std::fs::File;

use serde_json::{Value, json};

use crate::harness::*;

/// The dead letter with the answers of the first ask that ends.
const FIRST_ANSWERS: &str = "tidings.timers.trips@0";

/// Publishes an event whose id and key are `trip`.
fn plan(node: &Node, trip: &str, hotels: &[&str], timeout_s: u64, is_noted: bool) {
    let data =
        json!({"trip": trip, "hotels": hotels, "timeout_s": timeout_s, "is_noted": is_noted});
    node.run(&format!("publish trips {data} --type trip.planned.v1 --key {trip} --id {trip}"));
}

fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// The steps follow each other, because each needs the state that the previous step left.
#[test]
#[ignore = "acceptance"]
fn operators_see_maps_asks_and_answers() {
    let mut node = Node::new();
    node.start(relaxed(test_node("trips", node.folder.path())));
    node.wait_for_text("service show hotels", "hotel.book.v1");
    a_dead_letter_shows_its_answers(&node);
    entries_are_listed(&node);
    a_key_shows_what_it_waits_for(&node);
    the_dashboard_shows_them(&mut Browser::start(), &node.url());
    late_answers_join_the_chain(&node);
    a_caller_learns_that_its_ticket_has_expired(&node);
    a_large_state_is_the_only_new_problem(&node);
    an_erasure_counts_asks_and_entries(&node);
}

fn a_dead_letter_shows_its_answers(node: &Node) {
    let further: Vec<_> = (10..32).map(|number| format!("h{number}")).collect();
    let hotels: Vec<_> =
        ["closed", "hasty"].into_iter().chain(further.iter().map(String::as_str)).collect();
    plan(node, "rome", &hotels, 3_600, true);
    let shown = node.wait_for_text(&format!("dead show trips {FIRST_ANSWERS}"), "no trip today");
    let ask = &node.run(&format!("dead show trips {FIRST_ANSWERS}"))["event"]["data"]["ask"];
    for text in [
        r#"context: "rome""#,
        "dead_letter closed for the winter",
        r#"{"hotel":"hasty"} expired"#,
        r#"2 hotels hotel.book.v1 h10 {"hotel":"h10"} replied true"#,
        &format!("tidings state answers trips {ask} --skip 20"),
    ] {
        assert_contains(&shown, text);
    }
    let page = node.run(&format!("state answers trips {ask} --skip 20 --limit 3"));
    assert_eq!((column(&page["items"], "index"), &page["next"]), (json!([20, 21, 22]), &json!(23)));

    let chain = node.printed(&format!("event show {FIRST_ANSWERS}"));
    assert_contains(&chain, "answers to hotel.book.v1 (24 requests)");
    assert_contains(&chain, "only the first 10 requests of an ask are followed");
    assert_eq!(chain.matches("asks hotels").count(), 10, "{chain}");
}

fn entries_are_listed(node: &Node) {
    node.wait_for_text("state get trips rome", "MAP ENTRIES BYTES nights 24");
    for (flags, names, hint) in [
        ("--limit 2", json!(["closed", "h10"]), "--from h11"),
        ("--prefix h2 --from h28", json!(["h28", "h29"]), "next:"),
        ("--reverse --to h31 --limit 2", json!(["h30", "h29"]), "--to h29"),
        ("--prefix x", json!([]), "no entry has a matching name"),
    ] {
        let line = format!("state entries trips rome nights {flags}");
        assert_eq!(column(&node.run(&line), "name"), names, "{flags}");
        assert_contains(&node.command(&line).exits_with(0).stderr, hint);
    }
}

/// The key `oslo` has no row, and sorts before a key that has one.
fn a_key_shows_what_it_waits_for(node: &Node) {
    plan(node, "oslo", &["h10", "silent"], 3_600, false);
    node.wait_for_text("state get trips oslo", "hotel.book.v1 1 of 2 hotels");
    node.wait_for_text("event show oslo", "asks hotels, whose ticket is open until");
    let told = node.command("state ls trips --limit 1").exits_with(0);
    assert_contains(&told.stdout, "oslo");
    let rest =
        node.run(&format!("state ls trips --cursor {}", line_after(&told.stderr, "--cursor ")));
    assert_eq!(column(&rest, "key"), json!(["rome"]));
    node.wait_for_text("service show trips", "entries in maps: 24 open asks: 1");
    node.wait_for_text("service show hotels", "open tickets: 1");
    for line in [
        r#"state_entries{service="trips"} 24"#,
        r#"open_asks{service="trips"} 1"#,
        r#"open_tickets{service="hotels"} 1"#,
    ] {
        wait_until(secs(30), || node.text("/metrics").contains(line));
    }
}

fn the_dashboard_shows_them(browser: &mut Browser, url: &str) {
    let look = Look { width: 1_300, height: 1_000, is_dark: false };
    browser.open(&format!("{url}/ui/#/keys/rome"), look);
    browser.wait_for_text("24 entries");
    browser.wait_for_text(&u64::MAX.to_string());
    browser.click(".entries button", "Next");
    browser.wait_for("document.querySelector('.entries td')?.textContent === 'h29'");
    browser.picture("key-entries");
    browser.open(&format!("{url}/ui/#/keys/oslo"), look);
    browser.wait_for_text("1 of 2");
    browser.picture("key-asks");
    browser.click(".state a", "hotel.book.v1");
    browser.wait_for_text("its ticket is open");
    browser.open(&format!("{url}/ui/#/at/{}", FIRST_ANSWERS.replace('@', "/")), look);
    browser.wait_for_text("answers to hotel.book.v1");
    browser.wait_for(
        "document.querySelector('.answers')?.textContent.includes('closed for the winter')",
    );
    browser.picture("event-answers");
    browser.open(&format!("{url}/ui/#/services/trips"), look);
    browser.wait_for_text("Open asks");
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}

fn late_answers_join_the_chain(node: &Node) {
    node.run("service pause hotels");
    plan(node, "riga", &["h10"], 0, false);
    node.wait_for_text("event show riga", "answers to hotel.book.v1 (1 request, timed out)");
    node.wait_for_text("state get trips riga", "answers come late");
    node.run("service resume hotels");
    node.wait_for_text("event show riga", "1 late answer to hotel.book.v1");
    node.wait_for_text("event show tidings.timers.trips@2", "replied true");
}

fn a_caller_learns_that_its_ticket_has_expired(node: &Node) {
    let request =
        r#"publish hotels {"hotel":"hasty"} --type hotel.book.v1 --key hasty --reply-from hotels"#;
    assert_contains(&node.command(request).exits_with(1).stderr, "which expired without a reply");
}

fn a_large_state_is_the_only_new_problem(node: &Node) {
    let large = node.folder.write("large.json", json!("x".repeat(130 << 10)).to_string());
    node.command("state set trips rome -").stdin(File::open(large).unwrap()).text();
    let status =
        node.wait_for_text("status", r#"The state of the key "rome" uses 130 of at most 256 KiB"#);
    assert_contains(&status, "tidings state get trips rome");
    let kinds = || column(&node.status()["problems"], "kind");
    becomes(secs(30), json!(["large_state", "dead_letters"]), kinds);
}

fn an_erasure_counts_asks_and_entries(node: &Node) {
    let report = |flags| {
        let printed = node.printed(&format!("erase --topic * --key rome --key oslo {flags}"));
        printed.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    assert_contains(&report("--dry-run"), "asks - trips 2");
    // Once the dead letter is gone, the leader may discard its ask before the erasure counts it.
    let erased = report("");
    for row in ["asks - trips", "entries - trips 24"] {
        assert_contains(&erased, row);
    }
    assert_contains(&node.command("state get trips oslo").error(), "does not exist");
    assert!(!node.status().to_string().contains("rome"));
}
