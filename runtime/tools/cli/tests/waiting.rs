//! Commands, metrics and the dashboard of three real nodes show waiting events, and end a rollback.
//!
//! The nodes run the ignored function of this file. Without Chromium the dashboard is left out.
//! With `SCREENSHOTS=DIR` the test saves pictures of it.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "helpers of tests")]

#[expect(dead_code, reason = "the tests of the dashboard use the rest")]
mod browser;
mod cluster;

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tidings::prelude::*;

use browser::{Browser, Look};
use cluster::Cluster;

/// Set for a node that runs the new version of the service.
const IS_NEW: &str = "PARCELS_NEW_VERSION";
const BOOKED: &str = "parcel.booked.v1";
const REROUTED: &str = "parcel.rerouted.v1";
/// Markup, and a character that turns the direction of text.
const ODD_KEY: &str = "<b>odd\u{202e}:1";

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.booked.v1", key = parcel)]
struct Booked {
    parcel: String,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "parcels", type = "parcel.rerouted.v1", key = parcel)]
struct Rerouted {
    parcel: String,
}

struct Dispatch;

impl Service for Dispatch {
    const GROUP: &'static str = "dispatch";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let plan = plan.workers(200).limit_per_key_prefix(':', Limit::concurrency(20));
        let plan = plan.on(Self::booked).timeout(Duration::from_secs(3_600));
        if std::env::var_os(IS_NEW).is_some() { plan.on(Self::rerouted) } else { plan }
    }
}

impl Dispatch {
    async fn booked(&mut self, Booked { parcel }: Booked, _: &mut Cx) -> Handled {
        match parcel.split(':').next() {
            Some("slow") => std::future::pending().await,
            Some("later") => Err(Failure::retryable_in(Duration::from_secs(600), "not yet")),
            _ => Ok(()),
        }
    }

    async fn rerouted(&mut self, _: Rerouted, _: &mut Cx) -> Handled {
        Ok(())
    }
}

#[test]
#[ignore = "not a test: the program of the nodes"]
fn program() {
    if std::env::var_os("TIDINGS_CONFIG").is_some() {
        let node = Node::from_env().unwrap().service(|| Dispatch);
        tokio::runtime::Runtime::new().unwrap().block_on(node.run()).unwrap();
    }
}

fn event(kind: &str, key: &str) -> Value {
    json!({ "type": kind, "key": key, "data": { "parcel": key } })
}

const SHOW: [&str; 3] = ["group", "show", "dispatch"];
const FORGET: [&str; 5] = ["group", "forget", "dispatch", "--type", REROUTED];

/// The steps follow each other, because each needs the state that the previous step left.
#[test]
fn operators_see_what_waits_and_end_a_rollback() {
    let cluster = Cluster::start();
    deploy_and_roll_back(&cluster);
    keys_and_tenants_are_named(&cluster);
    if let Some(mut browser) = Browser::start() {
        the_dashboard_names_them(&mut browser, &cluster.urls[1]);
    }

    let counted = cluster.run(&[&FORGET[..], &["--dry-run"]].concat());
    assert!(counted.contains("3 events in 1 key"), "{counted}");
    cluster.until(&["event", "parcels@0"], "dispatch: pending");
    assert!(cluster.run(&FORGET).contains("will be acknowledged unhandled"));
    cluster.until(&["event", "parcels@0"], "dispatch: ignored");
    cluster.until(&["event", "parcels@2"], "dispatch: handled");
    cluster.until(&FORGET, "does not remember the type");

    undecodable_events_are_a_problem(&cluster);
}

fn deploy_and_roll_back(cluster: &Cluster) {
    cluster.run(&["kill", "n1"]);
    assert!(cluster.command(&["revive", "n1"]).env(IS_NEW, "1").output().unwrap().status.success());
    cluster.until(&SHOW, "parcel.booked.v1 n1, n2, n3 - parcel.rerouted.v1 n1 -");
    cluster.until(&FORGET, "dispatch still handles parcel.rerouted.v1 on n1");
    cluster.run(&["kill", "n1"]);
    cluster.run(&["revive", "n1"]);
    cluster.until(&SHOW, "parcel.booked.v1 n1, n2, n3 - parcel.rerouted.v1 - -");
    cluster.publish("parcels", [REROUTED, REROUTED, BOOKED].map(|kind| event(kind, ODD_KEY)));
    for url in &cluster.urls {
        let problem = "PROBLEM No running node of dispatch handles parcel.rerouted.v1";
        let status = cluster.until(&["status", "--server", url], problem);
        assert!(status.contains(&format!("tidings {}", FORGET.join(" "))), "{status}");
    }
    cluster.until(&["event", "parcels@0"], "waits for a node that handles parcel.rerouted.v1");
    cluster.until(&["event", "parcels@2"], "waits for an earlier event of the same key, which");
}

fn keys_and_tenants_are_named(cluster: &Cluster) {
    cluster.publish("parcels", [event(BOOKED, "later:1"), event(BOOKED, "later:1")]);
    cluster.publish("parcels", (0..50).map(|n| event(BOOKED, &format!("slow:{n}"))));
    cluster.until(&["group", "retrying", "dispatch"], "parcels@3 1 (1 not counted)");
    let shown = cluster.until(&SHOW, "RUNNING slow 30 30 20");
    assert!(shown.contains(r"<b>odd\u{202e}:1 3 parcels@0 a node that handles"), "{shown}");
    assert!(shown.contains("later:1 2 parcels@3 the next attempt"), "{shown}");
    for url in &cluster.urls {
        let lines = [
            r#"tidings_tenant_waiting_events{group="dispatch",tenant="slow"} 30"#,
            r#"tidings_group_waiting_keys{group="dispatch",reason="no_handler",type="parcel.rerouted.v1"} 1"#,
            r#"tidings_group_workers{group="dispatch"} 600"#,
        ];
        // A busy node keeps its old gauges.
        let has_lines = || lines.iter().all(|line| cluster.metrics(url).contains(line));
        assert!((0..10).any(|_| has_lines()), "{}", cluster.metrics(url));
    }
}

fn the_dashboard_names_them(browser: &mut Browser, url: &str) {
    let picture = |browser: &mut Browser, name: &str| {
        if let Some(dir) = std::env::var_os("SCREENSHOTS") {
            browser.screenshot(&Path::new(&dir).join(format!("{name}.png")));
        }
    };
    for (width, height) in [(400, 2_200), (1_600, 1_500)] {
        browser
            .open(&format!("{url}/ui/#/services/dispatch"), Look { width, height, is_dark: false });
        for text in
            [r"<b>odd\u{202e}:1", "Tenant at its limit", "(1 not counted)", "136 more workers"]
        {
            browser.wait_for_text(text);
        }
        picture(browser, &format!("waiting-{width}"));
        assert_eq!(browser.evaluate("document.documentElement.scrollWidth <= innerWidth"), true);
        assert_eq!(browser.evaluate("document.querySelectorAll('.tree li').length <= 10"), true);
    }
    browser.click("button", "Forget");
    browser.wait_for_text("3 events in 1 key");
    picture(browser, "forget");
    browser.click("dialog button", "Cancel");
    browser.click(".backlog a", "odd");
    browser.wait_for_text("It waits for a node that handles parcel.rerouted.v1.");
    picture(browser, "waiting-event");
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}

/// One key keeps the events in order, and there are enough for five on one of the nodes.
fn undecodable_events_are_a_problem(cluster: &Cluster) {
    cluster
        .publish("parcels", (0..15).map(|_| json!({ "type": BOOKED, "key": "old", "data": {} })));
    let status = cluster.until(&["status"], "PROBLEM dispatch cannot decode parcel.booked.v1 on n");
    assert!(status.contains("missing field `parcel`"), "{status}");
}
