//! The OpenAPI document as other tools use it: they validate it, generate clients, and check real responses.
//!
//! The programs in `openapi/` make the checks. `.ci/install-tools` installs their packages.

use std::env::var_os;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use crate::harness::*;

/// A node with the topic `orders`. Its folder has the document that it serves.
fn node_with_document() -> Node {
    let node = Node::started(tidings("serve --quiet"));
    node.run("topic create orders");
    node.folder.write("openapi.json", node.text("/v1/openapi.json"));
    node
}

fn program(name: &str) -> PathBuf {
    in_repository("tests/accept/openapi").join(name)
}

/// Both clients publish an order, and acknowledge it with an emitted invoice.
fn assert_order_is_billed(node: &Node) {
    becomes(secs(60), 0, || number(&node.run("service show billing")["lag"]));
    let invoices = node.events("invoices");
    assert_eq!(invoices.iter().map(|it| number(&it["data"]["cents"])).collect::<Vec<_>>(), [950]);
}

#[test]
#[ignore = "acceptance"]
fn the_document_is_valid() {
    let node = node_with_document();
    tool("openapi-spec-validator", "pip install openapi-spec-validator")
        .args(["--schema", "3.1"])
        .arg(node.folder.join("openapi.json"))
        .text();
}

#[test]
#[ignore = "acceptance"]
fn a_generated_python_client_publishes_leases_and_reports() {
    let node = node_with_document();
    tool("openapi-python-client", "pip install openapi-python-client==0.29.1")
        .args(["generate", "--path", "openapi.json", "--meta", "none", "--fail-on-warning"])
        .current_dir(node.folder.path())
        .text();
    python("attrs httpx")
        .arg(program("client.py"))
        .arg(node.url())
        .env("PYTHONPATH", node.folder.path())
        .text();
    assert_order_is_billed(&node);
}

#[test]
#[ignore = "acceptance"]
fn a_generated_typescript_client_publishes_leases_and_reports() {
    let modules = PathBuf::from(var_os("NODE_PATH").unwrap_or_default());
    for package in ["openapi-typescript@7.13.0", "openapi-fetch@0.17.0", "typescript@5.9.3"] {
        let is_there = modules.join(package.split_once('@').unwrap().0).is_dir();
        assert!(
            is_there,
            "this test needs a package; run `npm install {package}`, and set NODE_PATH"
        );
    }
    let node = node_with_document();
    // Neither `import` nor the compiler reads NODE_PATH.
    symlink(modules, node.folder.join("node_modules")).unwrap();
    fs::copy(program("client.mts"), node.folder.join("client.mts")).unwrap();
    for line in [
        "node_modules/.bin/openapi-typescript openapi.json --output api.ts",
        "node_modules/.bin/tsc --strict --skipDefaultLibCheck --module nodenext client.mts",
        &format!("client.mjs {}", node.url()),
    ] {
        tool("node", "apt-get install nodejs")
            .args(line.split(' '))
            .current_dir(node.folder.path())
            .text();
    }
    assert_order_is_billed(&node);
}

#[test]
#[ignore = "acceptance"]
fn the_responses_of_all_operations_match_their_schemas() {
    let folder = Folder::new();
    let node = Node::started(test_node("carts", folder.path()));
    print!("{}", python("jsonschema").arg(program("responses.py")).arg(node.url()).text());
}
