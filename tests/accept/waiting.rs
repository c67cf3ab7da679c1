//! Commands, metrics and the dashboard of three real nodes show waiting events, and end a rollback.

use serde_json::{Value, json};

use crate::harness::*;

/// Set for a node that runs the new version of the service.
const IS_NEW: &str = "PARCELS_NEW_VERSION";
const BOOKED: &str = "parcel.booked.v1";
const REROUTED: &str = "parcel.rerouted.v1";
/// Markup, and a character that turns the direction of text.
const ODD_KEY: &str = "<b>odd\u{202e}:1";

fn event(kind: &str, key: &str) -> Value {
    json!({ "type": kind, "key": key, "data": { "parcel": key } })
}

const SHOW: &str = "service show dispatch";
const FORGET: &str = "service forget dispatch --type parcel.rerouted.v1";

/// The steps follow each other, because each needs the state that the previous step left.
#[test]
#[ignore = "acceptance"]
fn operators_see_what_waits_and_end_a_rollback() {
    let cluster = Cluster::of_test_nodes("dispatch", &[RELAXED]);
    deploy_and_roll_back(&cluster);
    keys_and_tenants_are_named(&cluster);
    the_dashboard_names_them(&mut Browser::start(), &cluster.url("n2"));

    let counted = cluster.printed(&format!("{FORGET} --dry-run"));
    assert!(counted.contains("3 events in 1 key"), "{counted}");
    cluster.wait_for_text("event show parcels@0", "dispatch: pending");
    assert!(cluster.printed(FORGET).contains("will be acknowledged unhandled"));
    cluster.wait_for_text("event show parcels@0", "dispatch: ignored");
    cluster.wait_for_text("event show parcels@2", "dispatch: handled");
    cluster.wait_for_text(FORGET, "does not remember the type");

    undecodable_events_are_a_problem(&cluster);
}

fn deploy_and_roll_back(cluster: &Cluster) {
    cluster.printed("chaos kill n1");
    cluster.command("chaos revive n1").env(IS_NEW, "1").text();
    cluster.wait_for_text(SHOW, "parcel.booked.v1 n1, n2, n3 - parcels parcel.rerouted.v1 n1 -");
    cluster.wait_for_text(FORGET, "dispatch still handles parcel.rerouted.v1 in parcels on n1");
    cluster.printed("chaos kill n1");
    cluster.printed("chaos revive n1");
    cluster.wait_for_text(SHOW, "parcel.booked.v1 n1, n2, n3 - parcels parcel.rerouted.v1 - -");
    cluster
        .publish_all("parcels", [REROUTED, REROUTED, BOOKED].map(|kind| event(kind, ODD_KEY)))
        .unwrap();
    for node in NODES {
        let problem = "PROBLEM No running version of dispatch handles parcel.rerouted.v1";
        let status = cluster.at(&[node]).wait_for_text("status", problem);
        assert!(status.contains(&format!("tidings {FORGET}")), "{status}");
    }
    cluster.wait_for_text(
        "event show parcels@0",
        "waits for an instance that handles parcel.rerouted.v1",
    );
    cluster.wait_for_text(
        "event show parcels@2",
        "waits for parcels@0, an earlier event of its key, which waits for an instance",
    );
}

fn keys_and_tenants_are_named(cluster: &Cluster) {
    cluster.publish_all("parcels", [event(BOOKED, "later:1"), event(BOOKED, "later:1")]).unwrap();
    cluster.publish_all("parcels", (0..50).map(|n| event(BOOKED, &format!("slow:{n}")))).unwrap();
    cluster.wait_for_text("service retrying dispatch", "parcels@3 1 (1 not counted)");
    let failed = format!("parcels@3 {BOOKED} later:1 retrying");
    cluster.wait_for_text("service work dispatch --state failed", &failed);
    let shown = cluster.wait_for_text(SHOW, "RUNNING slow 30 30 20");
    assert!(shown.contains(r"<b>odd\u{202e}:1 3 parcels@0 an instance that handles"), "{shown}");
    assert!(shown.contains("later:1 2 parcels@3 the end of a retry delay"), "{shown}");
    for node in NODES {
        let lines = [
            r#"tidings_tenant_waiting_events{service="dispatch",tenant="slow"} 30"#,
            r#"tidings_service_waiting_keys{service="dispatch",reason="no_handler",type="parcel.rerouted.v1",topic="parcels"} 1"#,
            r#"tidings_service_workers{service="dispatch"} 600"#,
        ];
        lines.iter().for_each(|line| cluster.wait_for_metric(node, line));
    }
}

fn the_dashboard_names_them(browser: &mut Browser, url: &str) {
    for (width, height) in [(400, 2_200), (1_600, 1_500)] {
        browser
            .open(&format!("{url}/ui/#/services/dispatch"), Look { width, height, is_dark: false });
        for text in [r"<b>odd\u{202e}:1", "Tenant at its limit", "(1 not counted)", "136 workers"] {
            browser.wait_for_text(text);
        }
        browser.picture(&format!("waiting-{width}"));
        assert_eq!(browser.evaluate("document.documentElement.scrollWidth <= innerWidth"), true);
        // Each node's 200 workers take at most eleven lines: eight busy ones, and three summaries.
        browser.wait_for(
            "[...document.querySelectorAll('.tree')].filter((it) => it.children.length <= 11).length === 3",
        );
    }
    browser.click("button", "Forget");
    browser.wait_for_text("3 events in 1 key");
    browser.picture("forget");
    browser.click("dialog button", "Cancel");
    browser.click(".backlog a", "odd");
    browser.wait_for_text("Waiting for an instance that handles parcel.rerouted.v1 in parcels.");
    browser.picture("waiting-event");
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}

/// One key keeps the events in order, and there are enough for five on one of the nodes.
fn undecodable_events_are_a_problem(cluster: &Cluster) {
    cluster
        .publish_all(
            "parcels",
            (0..15).map(|_| json!({ "type": BOOKED, "key": "old", "data": {} })),
        )
        .unwrap();
    let status =
        cluster.wait_for_text("status", "PROBLEM dispatch cannot decode parcel.booked.v1 on n");
    assert!(status.contains("missing field `parcel`"), "{status}");
    assert!(cluster.printed("status").starts_with("PROBLEM"), "the problems come first");
}
