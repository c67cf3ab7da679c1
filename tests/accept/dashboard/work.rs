//! Long jobs can be watched, cancelled and fixed in the dashboard, by those whose role allows it.

use serde_json::json;

use crate::dashboard::{NARROW, WIDE, assert_fits, count, go_to, wait_for_one};
use crate::harness::*;

const TOKEN: &str = "the-token-of-this-test";

/// A node that needs a token, with the command of its administrator.
struct Admin(Node);

impl Cli for Admin {
    fn command(&self, words: &str) -> std::process::Command {
        let mut command = self.0.command(words);
        command.env("TIDINGS_CLIENT__TOKEN", TOKEN);
        command
    }
}

impl Admin {
    fn request_export(&self, user: &str, mode: &str) {
        let data = json!({ "user": user, "mode": mode }).to_string();
        let flags = ["--type", "export.requested.v1", "--key", user];
        self.command("publish exports").arg(data).args(flags).text();
    }
}

fn sign_in(browser: &mut Browser, token: &str) {
    browser.fill("input[name=token]", token);
    browser.click("button", "Sign in");
}

fn running_and_waiting_events_differ(browser: &mut Browser) {
    browser.wait_for_text("1 event is running, and 1 is waiting.");
    browser.wait_for("document.querySelectorAll('.workers .busy').length === 1");
    browser.click("a", "Show work in exporter");
    let row = ".work tr";
    wait_for_one(browser, row, &["running", "exports@0", "3 of 4", "packing", "step zip", "i1"]);
    wait_for_one(browser, row, &["waiting", "exports@1", "waiting for exports@0"]);
    wait_for_one(browser, row, &["dead letter", "exports@2", "the archive is broken"]);
    wait_for_one(browser, ".tabs", &["Running 1", "Waiting 1", "Failed 1"]);
    browser.wait_for_text("1 event is waiting, with 1 more running.");
    browser.picture("work");
    browser.click(".tabs button", "Waiting");
    browser.wait_for("document.querySelectorAll('.work tbody tr').length === 1");

    go_to(browser, "topics/exports");
    wait_for_one(browser, "tr", &["hang", "running in exporter"]);
    wait_for_one(browser, "tr", &["fail", "dead letter in exporter"]);
}

/// The viewer has a narrow window, so that these pages are also checked for their width.
fn a_viewer_sees_neither_buttons_nor_data(browser: &mut Browser, node: &Node, token: &str) {
    browser.open(&node.page("/services/exporter"), NARROW);
    sign_in(browser, token);
    wait_for_one(browser, ".work tr", &["running", "3 of 4"]);
    assert_eq!(count(browser, ".work td button, .keys"), 0);
    assert_fits(browser);
    go_to(browser, "at/exports/0");
    wait_for_one(browser, ".timeline", &["query", "zip"]);
    assert_eq!(count(browser, ".job button"), 0);
    assert_fits(browser);
    let page = browser.evaluate("document.body.textContent").to_string();
    assert!(!page.contains("rows for") && !page.contains("packing"), "{page}");
    browser.evaluate("sessionStorage.clear()");
}

fn a_cancelled_job_frees_its_key(browser: &mut Browser) {
    go_to(browser, "at/exports/1");
    browser.click(".job a", "Show that event");
    browser.wait_for_text("Running on i1 for");
    wait_for_one(browser, ".timeline details", &["query", "rows for hang"]);
    wait_for_one(browser, ".timeline details", &["zip", "running"]);
    browser.picture("event-running");
    browser.click(".job button", "Cancel");
    browser.wait_for_text("tidings event cancel exports@0 --service exporter");
    browser.click("dialog button", "Cancel the event");
    browser.wait_for_text("Cancelled at");
    wait_for_one(browser, ".timeline details", &["zip", "cancelled", "may have taken effect"]);

    go_to(browser, "services/exporter");
    wait_for_one(browser, ".work tr", &["cancelled", "exports@0"]);
    wait_for_one(browser, ".work tr", &["handled", "exports@1", "2 steps recorded"]);
    wait_for_one(browser, ".keys tr", &["ann", r#"{"exports":1}"#]);
    wait_for_one(browser, ".keys tr", &["ann", "remind", "in 1 h"]);
}

fn an_edit_asks_about_the_steps(browser: &mut Browser) {
    go_to(browser, "at/exports/2");
    wait_for_one(browser, ".stack", &["refuseTheArchive"]);
    browser.click(".job button", "Redrive");
    browser.wait_for_text("Redrive 1 event to exporter?");
    browser.click("dialog button", "Cancel");
    browser.click(".job a", "Open the dead letter");
    wait_for_one(browser, ".sheet", &["refuseTheArchive", "rows for fail"]);
    browser.fill("textarea", r#"{"user":"bob","mode":"hang"}"#);
    browser.wait_for_text("Keep the 1 recorded step?");
    assert_eq!(count(browser, ".sheet .primary:disabled"), 1);
    browser.click(".choice label", "Discard the steps.");
    browser.wait_for_text("--steps discard");
    browser.picture("dead-letter-steps");
    browser.click("button", "Save and redrive");
    browser.wait_for_text("1 event redriven");
    // The step has run again, with the new payload.
    go_to(browser, "at/exports/2");
    wait_for_one(browser, ".timeline details", &["query", "rows for hang"]);
    // A redriven event is no part of the lag, but it is work.
    go_to(browser, "");
    browser.wait_for_text("1 event is running.");
}

fn a_whole_key_is_cancelled(browser: &mut Browser, admin: &Admin) {
    admin.request_export("bob", "finish");
    go_to(browser, "services/exporter");
    wait_for_one(browser, ".work tr", &["waiting", "exports@3"]);
    browser.click(".work td button", "Cancel");
    browser.click("dialog label", "all unfinished events for key bob");
    browser.click("dialog button", "Cancel the events");
    browser.wait_for_text("2 events cancelled in exporter.");
    go_to(browser, "");
    browser.wait_for_text("All events are handled");
    browser.wait_for_text("1 timer is pending.");
}

fn a_dead_timer_is_marked(browser: &mut Browser, admin: &Admin) {
    admin.request_export("cid", "purge");
    go_to(browser, "keys/cid");
    wait_for_one(browser, ".state tr", &["purge", "dead letter; needs a redrive"]);
    wait_for_one(browser, ".state tr", &["remind", "in "]);
    browser.picture("dead-timer");
    go_to(browser, "services/exporter");
    wait_for_one(browser, ".work tr", &["dead letter", "timer purge"]);
    wait_for_one(browser, ".facts", &["Keys with state2State size"]);
}

fn a_key_shows_its_steps_and_takes_events(browser: &mut Browser) {
    go_to(browser, "keys/cid");
    wait_for_one(browser, ".steps details", &["query", "rows for purge"]);
    wait_for_one(browser, "td a", &["timer purge"]);
    browser.click("button", "Send an event");
    browser.fill("dialog textarea", r#"{"user":"cid","mode":"finish"}"#);
    browser.wait_for_text("--type export.requested.v1 --key cid");
    browser.click("dialog button", "Publish");
    browser.wait_for_text("handled by exporter");
}

fn changes_are_no_incidents(browser: &mut Browser, admin: &Admin) {
    admin.printed("service pause exporter");
    go_to(browser, "cluster");
    wait_for_one(browser, "section", &["Changes by operators", "pause service"]);
    let incidents =
        "[...document.querySelectorAll('h2')].find((it) => it.textContent === 'Incidents')";
    let text = browser.evaluate(&format!("{incidents}.parentNode.textContent")).to_string();
    assert!(!text.contains("pause service"), "{text}");
}

#[test]
#[ignore = "acceptance"]
fn long_jobs_are_watched_cancelled_and_fixed() {
    let mut serve = relaxed(tidings("serve"));
    serve.env("TIDINGS_HTTP__TOKEN", TOKEN);
    let admin = Admin(Node::started(serve));
    let node = &admin.0;
    admin.printed("topic create exports");
    let viewer = admin.printed("credential create guest --role viewer");
    let mut jobs = script("tests/accept/dashboard/jobs.mts");
    jobs.env("TIDINGS_CLIENT__SERVER", node.url()).env("TIDINGS_CLIENT__TOKEN", TOKEN);
    let _jobs = Process::start(jobs, node.folder.join("jobs.log"));
    let mut browser = Browser::start();
    admin.wait_for_text("service ls", "exporter");
    admin.request_export("ann", "hang");
    admin.request_export("ann", "finish");
    admin.request_export("bob", "fail");

    a_viewer_sees_neither_buttons_nor_data(&mut browser, node, viewer.trim());
    browser.open(&node.page("/"), WIDE);
    sign_in(&mut browser, TOKEN);
    running_and_waiting_events_differ(&mut browser);
    a_cancelled_job_frees_its_key(&mut browser);
    an_edit_asks_about_the_steps(&mut browser);
    a_whole_key_is_cancelled(&mut browser, &admin);
    a_dead_timer_is_marked(&mut browser, &admin);
    a_key_shows_its_steps_and_takes_events(&mut browser);
    changes_are_no_incidents(&mut browser, &admin);

    // The page is refused before it has a token, and may ask once more for a dead letter that was just redriven.
    browser
        .errors
        .retain(|error| !error.contains("status of 401") && !error.contains("status of 404"));
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}
