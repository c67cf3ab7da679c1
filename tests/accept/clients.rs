//! The official SDKs of CloudEvents and the real clients of brokers, as senders and as readers.
//!
//! The programs in `clients/` make the checks. `.ci/install-tools` installs their packages.

use crate::harness::*;

/// Runs a program of `clients/`, which fails if a reader does not get the message that was sent. It needs both
/// SDKs, and these further packages for Python.
#[track_caller]
pub(crate) fn check_with(program: &str, packages: &str, url: &str) {
    let sdk =
        tool("node", "apt-get install nodejs").args(["-e", "require('cloudevents')"]).try_text();
    assert!(
        sdk.is_ok(),
        "this test needs an SDK; run `npm install cloudevents`, and set NODE_PATH"
    );
    let program = in_repository("tests/accept/clients").join(program);
    print!("{}", python(&format!("cloudevents {packages}")).arg("-B").arg(program).arg(url).text());
}

#[test]
#[ignore = "acceptance"]
fn the_sdks_publish_and_read_over_http() {
    let node = Node::started(tidings("serve --quiet"));
    node.run("topic create orders");
    check_with("over_http.py", "", &format!("{}/v1/topics/orders/events", node.url()));
}
