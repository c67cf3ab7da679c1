//! Uses the dashboard of real nodes in a real browser, as people would.

mod proxy;
mod runs;
mod truth;
mod work;

use serde_json::{Value, json};

use crate::harness::*;

const WIDE: Look = Look { width: 1600, height: 1000, is_dark: false };
const NARROW: Look = Look { width: 400, height: 860, is_dark: false };

/// A healthy `tidings demo`.
fn start_demo(flags: &str) -> Node {
    let demo = Node::started(relaxed(tidings(&format!("demo --nodes 1 {flags}"))));
    demo.printed("status --until-healthy");
    let first_word = || demo.log().split_whitespace().next().map(str::to_owned);
    becomes(secs(30), Some(demo.url()), first_word);
    demo
}

impl Node {
    fn page(&self, hash: &str) -> String {
        format!("{}/ui/#{hash}", self.url())
    }
}

fn go_to(browser: &mut Browser, page: &str) {
    browser.evaluate(&format!("location.hash = '#/{page}'"));
}

/// Waits until one element has all these texts.
fn wait_for_one(browser: &mut Browser, selector: &str, texts: &[&str]) {
    let has_all =
        format!("(it) => {}.every((text) => it.textContent.includes(text))", json!(texts));
    browser
        .wait_for(&format!("[...document.querySelectorAll({})].some({has_all})", json!(selector)));
}

fn count(browser: &mut Browser, selector: &str) -> u64 {
    number(&browser.evaluate(&format!("document.querySelectorAll({}).length", json!(selector))))
}

fn assert_fits(browser: &mut Browser) {
    let overflow =
        "(({ scrollWidth, clientWidth }) => scrollWidth - clientWidth)(document.documentElement)";
    assert_eq!(browser.evaluate(overflow), 0, "the page scrolls sideways");
}

fn pictures_of_pages(browser: &mut Browser, demo: &Node, state: &str) {
    if !wants_pictures() {
        return;
    }
    let pages =
        ["", "topics", "topics/users", "services", "services/notifications", "dead", "cluster"];
    for page in pages {
        for (size, look) in [("wide", WIDE), ("narrow", NARROW)] {
            for (theme, is_dark) in [("light", false), ("dark", true)] {
                browser.open(&demo.page(&format!("/{page}")), Look { is_dark, ..look });
                browser.wait_for("document.querySelector('main > :not([class=soft])')");
                browser.evaluate("new Promise((resolve) => setTimeout(resolve, 1200))");
                let page = if page.is_empty() { "map" } else { page }.replace('/', "-");
                browser.picture(&format!("{state}-{page}-{size}-{theme}"));
            }
        }
    }
}

/// The pictures in `docs/images`, which end below the map so that the README stays short.
fn pictures_of_the_readme(browser: &mut Browser, demo: &Node) {
    if !wants_pictures() {
        return;
    }
    demo.printed("topic rm markup");
    for (name, is_dark) in [("map-light", false), ("map-dark", true)] {
        browser.open(&demo.page("/"), Look { width: 1280, height: 436, is_dark });
        browser.evaluate("new Promise((resolve) => setTimeout(resolve, 8000))");
        browser.picture(name);
    }
}

fn shows_health(browser: &mut Browser, demo: &Node) {
    // The address that people are given.
    browser.open(&demo.url(), WIDE);
    let headline = browser.wait_for_text("All events are handled");
    browser.wait_for("document.querySelector('.service')");
    print_figure("headline ms", headline);
}

fn measure_map_load(browser: &mut Browser, demo: &Node) {
    browser.open(&demo.page("/"), WIDE);
    browser.wait_for("document.querySelector('.service')");
    let busy = |browser: &mut Browser| {
        let metrics = browser.call("Performance.getMetrics", &json!({}));
        let all = metrics["metrics"].as_array().expect("it lists them").clone();
        let busy = all.iter().find(|metric| metric["name"] == "TaskDuration");
        busy.and_then(|metric| metric["value"].as_f64()).expect("it is measured")
    };
    let before = busy(browser);
    browser.evaluate("new Promise((resolve) => setTimeout(resolve, 4000))");
    let percent = (busy(browser) - before) / 4.0 * 100.0;
    print_figure("main thread %", percent);
}

/// From the first event to the last one by clicks alone, through three services.
fn an_event_can_be_followed(browser: &mut Browser, demo: &Node) {
    browser.open(&demo.page("/topics/users"), WIDE);
    browser.click("td a", "user.signed_up.v1");
    browser.wait_for_text("handled by all 3 services");
    browser.wait_for("document.querySelectorAll('.step .result').length === 4");
    browser.wait_for_text("notifications");
    browser.click(".step a", "mail.sent.v1");
    browser.wait_for_text("while it handled");
    browser.wait_for_text("analytics");
    browser.click(".cause a", "user.signed_up.v1");
    browser.wait_for("document.querySelector('h1').textContent === 'user.signed_up.v1'");
    browser.picture("event");
}

fn keys_and_search_work(browser: &mut Browser, demo: &Node) {
    browser.open(&demo.page("/"), WIDE);
    browser.wait_for("document.querySelector('.service')");
    browser.press(&["g", "c"]);
    browser.wait_for_text("Workers by node");
    browser.press(&["/"]);
    browser.wait_for("document.activeElement.matches('dialog input')");
    browser.call("Input.insertText", &json!({ "text": "notif" }));
    browser.wait_for("document.querySelector('dialog [aria-selected=true]')");
    browser.press(&["Enter"]);
    browser.wait_for("location.hash === '#/services/notifications'");
    browser.wait_for("!document.querySelector('dialog')");
    browser.press(&["Escape"]);
    browser.wait_for("document.querySelector('h1').textContent === 'Services'");
    browser.press(&["j"]);
    browser.wait_for("document.activeElement.matches('td a')");
}

/// Each command is confirmed in a dialog, and a search result can be clicked.
fn dialogs_do_what_they_say(browser: &mut Browser, demo: &Node) {
    browser.open(&demo.page("/services/notifications"), WIDE);
    browser.click("button", "Pause");
    browser.click("dialog button", "Pause");
    browser.wait_for_text("notifications is paused.");
    browser.click("button", "Resume");
    browser.wait_for_text("notifications resumed.");
    browser.open(&demo.page("/"), WIDE);
    browser.click("button", "Publish an event");
    browser.click("dialog button", "Publish");
    browser.wait_for("location.hash.startsWith('#/events/') && !document.querySelector('dialog')");
    browser.press(&["/"]);
    browser.wait_for("document.activeElement.matches('dialog input')");
    browser.call("Input.insertText", &json!({ "text": "analyt" }));
    browser.click("dialog a", "analytics");
    browser.wait_for("location.hash === '#/services/analytics'");
}

/// The page changes every second, and must leave alone the text that a person is typing.
fn typed_text_survives_updates(browser: &mut Browser, demo: &Node) {
    browser.open(&demo.page("/topics/users"), WIDE);
    browser.fill("input[type=search]", "user-1");
    browser.evaluate("document.querySelector('input[type=search]').setSelectionRange(1, 3)");
    browser.evaluate("new Promise((resolve) => setTimeout(resolve, 2300))");
    let field = "(({ value, selectionStart, selectionEnd }) => [value, selectionStart, selectionEnd])(document.activeElement)";
    assert_eq!(browser.evaluate(field), json!(["user-1", 1, 3]));
    browser.press(&["Enter"]);
    browser.wait_for_text("Search results");
}

fn markup_stays_text(browser: &mut Browser, demo: &Node) {
    let data = json!({ "a": "<img src=x onerror=alert(1)><script>alert(2)</script>" }).to_string();
    demo.printed("topic create markup");
    let stored = demo.command("-o json publish markup --type <b>bold</b>").arg(data).json();
    let id = stored["id"].as_str().expect("it has an id");
    browser.open(&demo.page(&format!("/events/{id}")), WIDE);
    browser.wait_for_text("<b>bold</b>");
    browser.wait_for_text("<img src=x onerror=alert(1)>");
    assert_eq!(
        browser.evaluate("document.querySelector('main img, main script, main h1 b')"),
        Value::Null
    );
}

fn failure_is_named_and_clears(browser: &mut Browser, demo: &Node) {
    browser.open(&demo.page("/"), WIDE);
    browser.wait_for_text("All events are handled");
    let before = browser.evaluate("performance.now()").as_f64().expect("it is a number");
    demo.printed("demo break notifications");
    let named = browser.wait_for_text("notifications is failing.") - before;
    browser.wait_for_text("Is a directory");
    print_figure("failure shown ms", named);
    pictures_of_pages(browser, demo, "failing");
    let status = demo.printed("status");
    assert!(status.contains("notifications is failing"), "the command says the same: {status}");
    demo.wait_for_text("service ls", "notifications failing");
    browser.open(&demo.page("/"), WIDE);
    browser.wait_for_text("notifications is failing.");
    browser.click("button", "Retry all now");
    browser.wait_for_text("in notifications now.");
    demo.printed("demo fix notifications");
    // Otherwise it takes until the next attempt, which follows by itself.
    demo.printed("service retry notifications --all");
    browser.wait_for_text("All events are handled");
    println!("a failing service is the headline after {named:.0} ms, until it is fixed");
}

fn dead_letter_can_be_fixed(browser: &mut Browser, demo: &Node) {
    let user = "01890a5d-ac96-774b-bcce-b302099a8057";
    let data = json!({ "user_id": user, "email": "nobody", "name": "Ada" }).to_string();
    demo.command("publish users")
        .args([&data, "--type", "user.signed_up.v1", "--key", user])
        .text();
    browser.open(&demo.page("/dead"), WIDE);
    browser.wait_for_text("grouped by error");
    browser.fill("textarea", "{\"user_id\":");
    browser.wait_for_text("Not valid JSON");
    browser.fill("textarea", &data.replace("nobody", "ada@example.org"));
    browser.click("button", "Save and redrive");
    browser.wait_for_text("1 event redriven to notifications");
    browser.wait_for_text("No dead letters.");
}

fn pages_fit_a_phone(browser: &mut Browser, demo: &Node) {
    for page in [
        "",
        "topics",
        "topics/users",
        "services",
        "services/users",
        "dead",
        "cluster",
        "at/users/3",
    ] {
        browser.open(&demo.page(&format!("/{page}")), NARROW);
        browser.wait_for("document.querySelector('main > :not([class=soft])')");
        let fits = "(({ scrollWidth, clientWidth }) => scrollWidth <= clientWidth)(document.documentElement)";
        assert_eq!(browser.evaluate(fits), true, "{page} scrolls sideways");
    }
}

/// Answers the next removal as the leader does while the new node does not have the log yet.
const REFUSE_ONCE: &str = "{
    const send = window.fetch;
    window.fetch = (path, options) => {
        if (!path.endsWith('/v1/nodes/remove')) return send(path, options);
        window.fetch = send;
        const problem = { detail: 'n4 has not received the whole log yet', retry: 'same' };
        return Promise.resolve(Response.json(problem, { status: 503 }));
    };
}";

#[test]
#[ignore = "acceptance"]
fn a_dead_node_is_named_by_the_others() {
    let mut browser = Browser::start();
    let cluster = Cluster::new(&[RELAXED]);
    cluster.up("-n 3 -- tidings demo --nodes 1 --rate 0 --quiet").text();
    let url = cluster.url("n1");
    browser.open(&url, WIDE);
    browser.wait_for_text("All events are handled");
    let text = browser.evaluate("document.querySelector('.connection').textContent");
    assert_eq!(text, "3/3");
    cluster.run("chaos kill n3");
    browser.wait_for_text("n3 is down.");
    browser.open(&format!("{url}/ui/#/cluster"), WIDE);
    browser.wait_for_text("tidings chaos revive n3");
    browser.wait_for_text("2 of 3 nodes are up");
    browser.wait_for_text("Not safe to stop: only 1 of 3 nodes would remain");
    browser.wait_for_text("n3 is unreachable");
    browser.picture("node-down-cluster");
    // A new node takes over the vote of the node that is down.
    cluster.run("node add");
    cluster.run("chaos revive n4");
    browser.wait_for_text("learner");
    browser.click("button", "Replace");
    browser.wait_for_text("Replace n3 with n4?");
    browser.evaluate(REFUSE_ONCE);
    browser.click("dialog button", "Replace");
    browser.wait_for_text("n3 was replaced by n4.");
    browser.wait_for_text("3 of 3 nodes are up");
    browser.click("button", "Drain");
    browser.click("dialog button", "Drain");
    browser.wait_for_text("drained");
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
    cluster.run("down --wipe");
}

#[test]
#[ignore = "acceptance"]
fn the_page_outlives_its_own_node() {
    let mut browser = Browser::start();
    let cluster = Cluster::new(&[RELAXED]);
    cluster.up("-n 3 -- tidings demo --nodes 1 --rate 0 --quiet").text();
    let leader = cluster.leader();
    browser.open(&cluster.url(&leader), WIDE);
    browser.wait_for_text("All events are handled");
    cluster.run(&format!("chaos kill {leader}"));
    browser.wait_for_text(" took over");
    browser.picture("failover-map");

    // Reads and changes now go to another origin.
    browser.evaluate("location.hash = '#/services/notifications'");
    browser.wait_for_text(&format!("{leader} supervisor unreachable"));
    browser.wait_for("document.querySelectorAll('.supervisor').length === 3");
    browser.picture("failover-service");
    browser.click("button", "Pause");
    browser.click("dialog button", "Pause");
    cluster.wait_for_text("service ls", "paused");

    cluster.run(&format!("chaos revive {leader}"));
    browser.evaluate("location.hash = '#/'");
    browser.wait_for_text(&format!("{leader} recovered"));
}

mod alone {
    use super::*;

    /// The checks of one node follow each other, because each needs the state that the previous check
    /// left.
    #[test]
    #[ignore = "acceptance"]
    fn one_node_can_be_understood_and_operated() {
        let mut browser = Browser::start();
        let demo = start_demo("");

        shows_health(&mut browser, &demo);
        pictures_of_pages(&mut browser, &demo, "healthy");
        measure_map_load(&mut browser, &demo);
        an_event_can_be_followed(&mut browser, &demo);
        keys_and_search_work(&mut browser, &demo);
        dialogs_do_what_they_say(&mut browser, &demo);
        typed_text_survives_updates(&mut browser, &demo);
        markup_stays_text(&mut browser, &demo);
        failure_is_named_and_clears(&mut browser, &demo);
        dead_letter_can_be_fixed(&mut browser, &demo);
        pages_fit_a_phone(&mut browser, &demo);
        pictures_of_the_readme(&mut browser, &demo);

        assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
        let is_foreign =
            |url: &&String| !url.starts_with(&demo.url()) && !url.starts_with("about:");
        assert_eq!(browser.requests.iter().find(is_foreign), None);
        println!("no errors, no violations, {} own requests", browser.requests.len());
    }
}
