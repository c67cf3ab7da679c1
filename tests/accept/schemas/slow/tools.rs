//! The schemas of real tools register unchanged, accept their valid payloads, and name the field of a wrong payload.
//!
//! The programs in the folder above print the cases. `.ci/install-tools --full` installs their packages.

use std::process::Command;

use serde_json::value::to_raw_value;
use serde_json::{Value, json};
use tidings::api::routes::RegisterSchema;
use tidings::api::{JsonSchema, RegisterQuery};
use tidings::prelude::Deserialize;
use tidings_client::{Connection, JSON};

use crate::harness::*;

#[derive(Deserialize)]
struct Case {
    name: String,
    schema: Value,
    valid: Vec<Value>,
    /// Each payload has the beginning of the pointer to its wrong field.
    wrong: Vec<(Value, String)>,
}

/// Checks the cases that a program prints, and returns their number.
fn check_cases(mut program: Command, tool: &str) -> usize {
    let node = Node::started(tidings("serve --quiet"));
    let printed = program.arg(tool).text();
    let cases: Vec<Case> = printed.lines().map(|it| serde_json::from_str(it).unwrap()).collect();
    cases.iter().for_each(|case| check(&node, case));
    let n_valid: usize = cases.iter().map(|case| case.valid.len()).sum();
    let n_wrong: usize = cases.iter().map(|case| case.wrong.len()).sum();
    println!("{tool}: {} schemas, {n_valid} payloads accepted, {n_wrong} refused", cases.len());
    assert!(n_valid > 0 && n_wrong > 0);
    cases.len()
}

fn check(node: &Node, Case { name, schema, valid, wrong }: &Case) {
    let schema = JsonSchema(to_raw_value(schema).unwrap());
    let request = RegisterSchema::request(
        "cases",
        name,
        &RegisterQuery { service: None, all_cells: false },
        &schema,
    );
    if let Err(error) = RUNTIME.block_on(Connection::local(node.port).call(request)) {
        panic!("{name}: {error}");
    }
    let publish = |data: &Value| {
        let event = json!({"type": name, "data": data}).to_string();
        let response = node.post("/v1/topics/cases/events", JSON, event).unwrap();
        (response.status, serde_json::from_slice::<Value>(&response.body).unwrap())
    };
    for (status, body) in valid.iter().map(publish) {
        assert_eq!(status, 201, "{name}: {body}");
    }
    for (data, expected) in wrong {
        let (status, body) = publish(data);
        let pointer = body["errors"][0]["pointer"].as_str().unwrap_or_default();
        assert!(status == 422 && pointer.starts_with(expected), "{name}: {body}");
    }
}

#[test]
#[ignore = "slow"]
fn all_schemas_of_github_judge_its_examples_as_another_validator_does() {
    let n_schemas = |kind| check_cases(script("tests/accept/schemas/of_github.py"), kind);
    assert_eq!(["actions", "events"].map(n_schemas), [224, 53]);
}

#[test]
#[ignore = "slow"]
fn the_schemas_of_pydantic_zod_and_typebox_agree_with_their_models() {
    check_cases(script("tests/accept/schemas/of_pydantic.py"), "pydantic");
    for tool in ["zod3", "zod4", "typebox"] {
        check_cases(script("tests/accept/schemas/of_javascript.cjs"), tool);
    }
}
