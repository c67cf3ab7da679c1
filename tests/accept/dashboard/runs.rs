//! Workflow runs can be watched, signalled, resumed and cancelled in the dashboard.

use serde_json::json;

use crate::dashboard::{NARROW, WIDE, assert_fits, count, go_to, wait_for_one};
use crate::harness::*;

/// A key that needs escaping in links and queries.
const ODD_KEY: &str = "a/b &c+%";

fn open_runs_do_not_look_done(browser: &mut Browser) {
    browser.wait_for_text("3 workflow runs are open.");
    wait_for_one(browser, ".service", &["approval", "3 open runs"]);
    wait_for_one(browser, ".latest tr", &["claims@0", "run waiting"]);
    browser.click("a", "Show the runs");
    let waiting = ["ann", "Waiting for claim.decided.v1", "decision", "Times out in", " ago"];
    wait_for_one(browser, ".runs tr", &waiting);
    browser.picture("runs");
    go_to(browser, "services/approval");
    wait_for_one(browser, ".facts", &["Open runs3"]);
    wait_for_one(browser, ".runs tr", &waiting);
    go_to(browser, "at/claims/0");
    browser.wait_for_text("run waiting in approval");
}

fn send_signal(browser: &mut Browser, key: &str) {
    wait_for_one(browser, ".run details", &["receive", "decision", "waiting"]);
    browser.click("button", "Send a signal");
    browser.wait_for_text(&format!(r#"{{"claim":"{key}","approved":false}}"#));
    browser.click("dialog button", "Send");
    browser.wait_for_text("Signal published");
}

fn a_signal_completes_a_run(browser: &mut Browser) {
    browser.click("a", "Show the run");
    send_signal(browser, "ann");
    wait_for_one(browser, ".run .title", &["completed"]);
    wait_for_one(browser, ".run details", &["mail", "mail sent"]);
    wait_for_one(browser, ".run details", &["decision", "claim.decided.v1", "approved"]);
    wait_for_one(browser, ".run details", &["pay", "receipt 7"]);
    assert_eq!(count(browser, ".run .title button"), 0);
    browser.picture("run");
}

fn a_paused_run_resumes(browser: &mut Browser) {
    go_to(browser, "keys/broke");
    browser.click(".runs td a", "broke");
    send_signal(browser, "broke");
    go_to(browser, "");
    browser.click("a", "Show stuck runs");
    browser.wait_for("document.querySelectorAll('.runs tbody tr').length === 1");
    wait_for_one(browser, ".runs tr", &["paused", "the account is empty"]);
    assert_fits(browser);
    browser.click(".runs td a", "broke");
    wait_for_one(browser, ".run details", &["pay", "failed", "the account is empty"]);
    assert_fits(browser);
    browser.click("button", "Resume");
    browser.click("dialog button", "Resume");
    wait_for_one(browser, ".run .title", &["completed"]);
}

fn a_run_is_cancelled(browser: &mut Browser) {
    go_to(browser, "runs");
    browser.click(".tabs button", "Completed");
    wait_for_one(browser, ".runs tr", &["completed", "ann"]);
    browser.click(".tabs button", "Waiting");
    browser.click(".runs td a", ODD_KEY);
    browser.click(".run button", "Cancel");
    browser.click("dialog button", "Cancel the run");
    wait_for_one(browser, ".run .title", &[ODD_KEY, "cancelled"]);
    go_to(browser, "");
    browser.wait_for_text("All events are handled");
}

fn milliseconds_show_beside_a_week(browser: &mut Browser) {
    let widths = browser.evaluate(
        "import('./time-scale.js').then(({ timeScale }) => {
            const week = 7 * 86400e3;
            const { place } = timeScale([[0, 2], [week, week + 8]]);
            const bars = [place(0, 2), place(2, week), place(week, week + 8)];
            return bars.map((it) => Math.round(parseFloat(it.width)));
        })",
    );
    assert_eq!(widths, json!([13, 33, 53]));
}

#[test]
#[ignore = "acceptance"]
fn runs_are_watched_signalled_resumed_and_cancelled() {
    let node = Node::started(relaxed(tidings("serve")));
    node.printed("topic create claims");
    let mut approvals = script("tests/accept/dashboard/approvals.mts");
    approvals.env("TIDINGS_CLIENT__SERVER", node.url());
    let _approvals = Process::start(approvals, node.folder.join("approvals.log"));
    let mut browser = Browser::start();
    node.wait_for_text("service ls", "approval");
    for key in ["ann", "broke", ODD_KEY] {
        let data = json!({ "claim": key }).to_string();
        node.command("publish claims --type claim.filed.v1").arg(data).args(["--key", key]).text();
    }

    browser.open(&node.page("/"), WIDE);
    open_runs_do_not_look_done(&mut browser);
    a_signal_completes_a_run(&mut browser);
    milliseconds_show_beside_a_week(&mut browser);
    browser.open(&node.page("/"), NARROW);
    browser.wait_for_text("2 workflow runs are open.");
    a_paused_run_resumes(&mut browser);
    a_run_is_cancelled(&mut browser);
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
}
