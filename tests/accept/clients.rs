//! The official SDKs of CloudEvents and the real clients of brokers, as senders and as readers.
//!
//! The programs in `clients/` make the checks. `docs/proof.md` says how to install their packages.

use std::path::Path;
use std::process::Command;

use crate::harness::*;

/// Whether both SDKs and these Python modules are installed. If they are not, the current test is
/// reported as skipped.
pub(crate) fn has_clients(modules: &str) -> bool {
    let check = format!(
        "python3 -c 'import cloudevents.core, {modules}' && node -e \"require('cloudevents')\""
    );
    let is_there = Command::new("sh").args(["-c", &check]).try_text().is_ok();
    if !is_there {
        skip(&format!("it needs {modules} for Python, and cloudevents for Python and Node.js"));
    }
    is_there
}

/// Runs a program of `clients/`, which fails if a reader does not get the message that was sent.
#[track_caller]
pub(crate) fn check_with(program: &str, url: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/accept/clients");
    print!("{}", Command::new("python3").arg("-B").arg(folder.join(program)).arg(url).text());
}

#[test]
#[ignore = "needs the SDKs of CloudEvents"]
fn the_sdks_publish_and_read_over_http() {
    if has_clients("urllib") {
        let node = Node::started(tidings("serve --quiet"));
        node.run("topic create orders");
        check_with(
            "over_http.py",
            &format!("http://127.0.0.1:{}/v1/topics/orders/events", node.port),
        );
    }
}
