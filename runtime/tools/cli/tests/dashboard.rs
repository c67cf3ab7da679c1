//! Uses the dashboard of real nodes in a real browser, as people would.
//!
//! Without Chromium the tests are skipped with a message. With `REQUIRE_BROWSER=1`, as in CI, they
//! fail instead. With `SCREENSHOTS=DIR` they save pictures of the pages.
#![expect(clippy::indexing_slicing, reason = "a missing JSON field is null, and fails the test")]

mod browser;

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};
use tidings_launcher::process::NodeProcess;

use browser::{Browser, Look};

const WIDE: Look = Look { width: 1600, height: 1000, is_dark: false };
const NARROW: Look = Look { width: 400, height: 860, is_dark: false };

/// Prints a line for people who run the tests; `println` would hide it.
macro_rules! passed {
    ($($text:tt)*) => {
        writeln!(std::io::stdout(), "ok   browser: {}", format_args!($($text)*)).expect("it is open")
    };
}

#[path = "dashboard/truth.rs"]
mod truth;

/// One test after the other, because they measure times.
static TURN: Mutex<()> = Mutex::new(());

fn browser() -> Option<Browser> {
    let browser = Browser::start();
    let is_required = std::env::var_os("REQUIRE_BROWSER").is_some();
    assert!(browser.is_some() || !is_required, "no Chromium is installed");
    if browser.is_none() {
        passed!("skipped, because no Chromium is installed");
    }
    browser
}

fn tidings(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidings"));
    // The environment of the machine must not influence a test.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TIDINGS_") {
            command.env_remove(name);
        }
    }
    // For a machine that runs other tests at the same time.
    command.env("TIDINGS_REPLICA__TIMEOUTS", "relaxed");
    command.args(args).current_dir(dir);
    command
}

fn run(dir: &Path, args: &[&str]) -> String {
    let output = tidings(dir, args).output().expect("the binary was built for this test");
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{args:?}: {told}");
    String::from_utf8(output.stdout).expect("we print UTF-8")
}

/// `tidings demo` in a directory of its own, stopped on drop.
struct Demo {
    _process: NodeProcess,
    dir: tempfile::TempDir,
    url: String,
}

impl Demo {
    fn start(options: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("the system has room for temporary files");
        let mut demo = tidings(dir.path(), &[&["demo", "--port", "0"], options].concat());
        let (stderr, writer) = std::io::pipe().expect("the system has room for a pipe");
        demo.stdout(Stdio::null()).stderr(writer);
        let process = NodeProcess::start(demo).expect("the binary was built for this test");
        let mut lines = BufReader::new(stderr).lines();
        let first = lines.next().expect("it says something").expect("we print UTF-8");
        let url = first.split_whitespace().next().expect("the address comes first").to_owned();
        assert!(url.starts_with("http://"), "{first}");
        // Nobody reads the rest, and the pipe must not fill up.
        std::thread::spawn(move || lines.for_each(drop));
        Self { _process: process, dir, url }
    }

    fn run(&self, args: &[&str]) -> String {
        run(self.dir.path(), &[args, &["--server", &self.url]].concat())
    }

    fn page(&self, hash: &str) -> String {
        format!("{}/ui/#{hash}", self.url)
    }
}

/// Saves a picture if the caller of the tests wants some.
fn picture(browser: &mut Browser, name: &str) {
    if let Some(dir) = std::env::var_os("SCREENSHOTS") {
        browser.screenshot(&PathBuf::from(dir).join(format!("{name}.png")));
    }
}

fn pictures_of_pages(browser: &mut Browser, demo: &Demo, state: &str) {
    if std::env::var_os("SCREENSHOTS").is_none() {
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
                picture(browser, &format!("{state}-{page}-{size}-{theme}"));
            }
        }
    }
}

/// The pictures in `docs/images`, with some events in the list and a failure in the charts.
fn pictures_of_the_readme(browser: &mut Browser, demo: &Demo) {
    if std::env::var_os("SCREENSHOTS").is_none() {
        return;
    }
    demo.run(&["topic", "rm", "markup"]);
    for (name, is_dark) in [("map-light", false), ("map-dark", true)] {
        browser.open(&demo.page("/"), Look { width: 1280, height: 680, is_dark });
        browser.evaluate("new Promise((resolve) => setTimeout(resolve, 8000))");
        picture(browser, name);
    }
}

/// The checks of one node follow each other, because each needs the state that the previous check
/// left.
#[test]
fn one_node_can_be_understood_and_operated() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(mut browser) = browser() else { return };
    let demo = Demo::start(&[]);
    demo.run(&["status", "--until-healthy"]);

    shows_health(&mut browser, &demo);
    pictures_of_pages(&mut browser, &demo, "healthy");
    map_is_cheap(&mut browser, &demo);
    an_event_can_be_followed(&mut browser, &demo);
    keys_and_search_work(&mut browser, &demo);
    dialogs_do_what_they_say(&mut browser, &demo);
    typed_text_survives_updates(&mut browser, &demo);
    markup_stays_text(&mut browser, &demo);
    failure_is_named_and_clears(&mut browser, &demo);
    dead_letter_can_be_mended(&mut browser, &demo);
    pages_fit_a_phone(&mut browser, &demo);
    pictures_of_the_readme(&mut browser, &demo);

    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
    let is_foreign = |url: &&String| !url.starts_with(&demo.url) && !url.starts_with("about:");
    assert_eq!(browser.requests.iter().find(is_foreign), None);
    passed!("no errors, no violations, {} own requests", browser.requests.len());
}

fn shows_health(browser: &mut Browser, demo: &Demo) {
    // The address that people are given.
    browser.open(&demo.url, WIDE);
    let headline = browser.wait_for_text("All events are handled");
    let map = browser.wait_for("document.querySelector('.service')");
    // The aim is 1.5 s, and 0.5 s for a release build, on a machine that does nothing else.
    assert!(headline < 6_000.0, "the headline took {headline} ms");
    passed!("the healthy demo says so after {headline:.0} ms, the map shows after {map:.0} ms");
}

fn map_is_cheap(browser: &mut Browser, demo: &Demo) {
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
    // The aim is 20 %, on a machine that does nothing else.
    assert!(percent < 70.0, "the map keeps the main thread busy for {percent:.1} %");
    passed!("the moving map needs {percent:.1} % of the main thread, without a GPU");
}

/// From the first event to the last one by clicks alone, through three services.
fn an_event_can_be_followed(browser: &mut Browser, demo: &Demo) {
    browser.open(&demo.page("/topics/users"), WIDE);
    browser.click("td a", "user.signed_up.v1");
    browser.wait_for_text("handled by all 3 groups");
    browser.wait_for("document.querySelectorAll('.row').length === 5");
    browser.wait_for_text("notifications");
    browser.click(".row a", "mail.sent.v1");
    browser.wait_for_text("while it handled");
    browser.wait_for_text("analytics");
    browser.click(".cause a", "user.signed_up.v1");
    browser.wait_for("document.querySelector('h1').textContent === 'user.signed_up.v1'");
    picture(browser, "event");
    passed!("an event is followed through three services and back");
}

fn keys_and_search_work(browser: &mut Browser, demo: &Demo) {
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
    passed!("keys and search lead to pages, services and rows");
}

/// Each command is confirmed in a dialog, and a search result can be clicked.
fn dialogs_do_what_they_say(browser: &mut Browser, demo: &Demo) {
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
    passed!("commands are carried out by clicks, and search results open");
}

/// The page changes every second, and must leave alone the text that a person is typing.
fn typed_text_survives_updates(browser: &mut Browser, demo: &Demo) {
    browser.open(&demo.page("/topics/users"), WIDE);
    browser.fill("input[type=search]", "user-1");
    browser.evaluate("document.querySelector('input[type=search]').setSelectionRange(1, 3)");
    browser.evaluate("new Promise((resolve) => setTimeout(resolve, 2300))");
    let field = "(({ value, selectionStart, selectionEnd }) => [value, selectionStart, selectionEnd])(document.activeElement)";
    assert_eq!(browser.evaluate(field), json!(["user-1", 1, 3]));
    browser.press(&["Enter"]);
    browser.wait_for_text("Found events");
    passed!("typed text, focus and selection survive updates; the search finds events");
}

fn markup_stays_text(browser: &mut Browser, demo: &Demo) {
    let data = json!({ "a": "<img src=x onerror=alert(1)><script>alert(2)</script>" }).to_string();
    demo.run(&["topic", "create", "markup"]);
    let args = ["publish", "markup", &data, "--type", "<b>bold</b>", "-o", "json"];
    let stored: Value = serde_json::from_str(&demo.run(&args)).expect("it prints JSON");
    let id = stored["id"].as_str().expect("it has an id");
    browser.open(&demo.page(&format!("/events/{id}")), WIDE);
    browser.wait_for_text("<b>bold</b>");
    browser.wait_for_text("<img src=x onerror=alert(1)>");
    assert_eq!(
        browser.evaluate("document.querySelector('main img, main script, main h1 b')"),
        Value::Null
    );
    passed!("markup in an event stays text");
}

fn failure_is_named_and_clears(browser: &mut Browser, demo: &Demo) {
    browser.open(&demo.page("/"), WIDE);
    browser.wait_for_text("All events are handled");
    let before = browser.evaluate("performance.now()").as_f64().expect("it is a number");
    demo.run(&["demo", "break", "notifications"]);
    let named = browser.wait_for_text("notifications is failing.") - before;
    browser.wait_for_text("Is a directory");
    assert!(named < 5_000.0, "the headline took {named} ms");
    pictures_of_pages(browser, demo, "failing");
    let status = demo.run(&["status"]);
    assert!(status.contains("notifications is failing"), "the command says the same: {status}");
    browser.open(&demo.page("/"), WIDE);
    browser.wait_for_text("notifications is failing.");
    browser.click("button", "Retry all now");
    browser.wait_for_text("retried now");
    demo.run(&["demo", "fix", "notifications"]);
    // Otherwise it takes until the next attempt, which follows by itself.
    demo.run(&["group", "retry", "notifications", "--all"]);
    browser.wait_for_text("All events are handled");
    passed!("a failing service is the headline after {named:.0} ms, until it is mended");
}

fn dead_letter_can_be_mended(browser: &mut Browser, demo: &Demo) {
    let user = "01890a5d-ac96-774b-bcce-b302099a8057";
    let data = json!({ "user_id": user, "email": "nobody", "name": "Ada" }).to_string();
    demo.run(&["publish", "users", &data, "--type", "user.signed_up.v1", "--key", user]);
    browser.open(&demo.page("/dead"), WIDE);
    browser.wait_for_text("grouped by error");
    browser.fill("textarea", "{\"user_id\":");
    browser.wait_for_text("Not valid JSON");
    browser.fill("textarea", &data.replace("nobody", "ada@example.org"));
    browser.click("button", "Save and redrive");
    browser.wait_for_text("1 event redriven to notifications");
    browser.wait_for_text("No dead letters.");
    passed!("a dead letter is edited, redriven and handled");
}

fn pages_fit_a_phone(browser: &mut Browser, demo: &Demo) {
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
    passed!("no page scrolls sideways at 400 pixels");
}

/// A cluster in which one node was killed: the other nodes say so, and go on. Answers the next
/// removal as the leader does while the new node does not have the log yet.
const REFUSE_ONCE: &str = "{
    const send = window.fetch;
    window.fetch = (path, options) => {
        if (path !== '/v1/nodes/remove') return send(path, options);
        window.fetch = send;
        const problem = { detail: 'n4 has not received the whole log yet', retry: 'same' };
        return Promise.resolve(new Response(JSON.stringify(problem), { status: 503 }));
    };
}";

#[test]
fn a_dead_node_is_named_by_the_others() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(mut browser) = browser() else { return };
    let dir = tempfile::tempdir().expect("the system has room for temporary files");
    let up = [
        "up", "-n", "3", "--port", "0", "-o", "json", "--", "tidings", "demo", "--rate", "0",
        "--quiet",
    ];
    let nodes: Value = serde_json::from_str(&run(dir.path(), &up)).expect("it prints JSON");
    let url = nodes[0]["url"].as_str().expect("it has a URL").to_owned();
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        browser.open(&url, WIDE);
        browser.wait_for_text("All events are handled");
        let text = browser.evaluate("document.querySelector('.connection').textContent");
        assert_eq!(text, "3/3");
        run(dir.path(), &["kill", "n3"]);
        browser.wait_for_text("n3 is down.");
        browser.open(&format!("{url}/ui/#/cluster"), WIDE);
        browser.wait_for_text("tidings revive n3");
        browser.wait_for_text("2 of 3 nodes are up");
        browser.wait_for_text("Not safe to stop: only 1 of 3 nodes would remain");
        browser.wait_for_text("n3 is unreachable");
        picture(&mut browser, "node-down-cluster");
        // A new node takes over the vote of the node that is down.
        run(dir.path(), &["node", "add"]);
        run(dir.path(), &["revive", "n4"]);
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
    }));
    run(dir.path(), &["down", "--wipe"]);
    if let Err(panic) = result {
        std::panic::resume_unwind(panic);
    }
    passed!("of three nodes one is killed, named by the others, and replaced by a new one");
}
